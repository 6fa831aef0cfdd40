"""The commands ``pairctl snapshot export`` and ``unexport``. [IO]"""

import argparse

from initiator_shim.pairctl.commands.registry import CliCommand, format_table
from initiator_shim.pairctl.commands.snapshots import add_names_and_site, build_request
from storage_model.protocol.management import JsonObject

_EXPORT_EPILOG = """\
Each volume of the snapshot gets a LUN with a WWID of its own, which only HOST sees. Repeat the command to print the
URLs again.

example:
  pairctl snapshot export shop nightly --host iqn.2026-11.org.example:backup"""


def _add_export_arguments(parser: argparse.ArgumentParser) -> None:
    add_names_and_site(parser)
    host_help = "initiator name, or its part after the colon if the host has an access rule"
    parser.add_argument("--host", dest="export_host", metavar="HOST", required=True, help=host_help)
    parser.add_argument("--writable", action="store_true", help="accept writes, and discard them at the unexport")


def _format_export(result: JsonObject) -> str:
    access = "writable" if result["writable"] else "read-only"
    rows = [("VOLUME", "LUN", "WWID", "URL")]
    for each in result["luns"]:
        rows += [(each["volume"], str(each["lun"]), each["wwid"], url) for url in each["urls"]]
    title = f"{_describe(result)} is exported to {result['host']}, {access}"
    return "\n".join((title, format_table(rows), *([f"warning: {result['warning']}"] if result["warning"] else [])))


def _describe(result: JsonObject) -> str:
    return f"snapshot {result['snapshot']} of {result['name']} at {result['site']}"


COMMANDS = [
    CliCommand(
        "snapshot export",
        "show a snapshot to one host, for a backup or a drill",
        _format_export,
        _add_export_arguments,
        lambda args: build_request(args) | {"host": args.export_host, "writable": args.writable},
        epilog=_EXPORT_EPILOG,
    ),
    CliCommand(
        "snapshot unexport",
        "remove the LUNs of an exported snapshot, and discard the writes to them",
        lambda result: f"{_describe(result)} {'is no longer' if result['luns'] else 'was not'} exported",
        add_names_and_site,
        build_request,
    ),
]
