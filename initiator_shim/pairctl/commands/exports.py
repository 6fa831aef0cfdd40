"""The commands ``pairctl snapshot export`` and ``snapshot unexport``. [IO]"""

import argparse

from initiator_shim.pairctl.array_view import format_table
from initiator_shim.pairctl.commands.registry import array_command
from initiator_shim.pairctl.commands.snapshots import add_names_and_site
from storage_model.management.exports import (
    SNAPSHOT_EXPORT,
    SNAPSHOT_UNEXPORT,
    ExportRequest,
    ExportResult,
    UnexportResult,
)
from storage_model.options.sizes import format_bytes

_EXPORT_EPILOG = """\
Each volume of the snapshot gets a LUN with a WWID of its own, which only HOST sees. Writes, such as a journal replay,
change neither the snapshot nor the volume. Repeat the command to print the URLs again.

example:
  pairctl snapshot export shop nightly --host iqn.2026-11.org.example:backup"""


def _add_export_arguments(parser: argparse.ArgumentParser) -> None:
    add_names_and_site(parser)
    host_help = "initiator name, or its part after the colon if the host has an access rule"
    parser.add_argument("--host", dest="export_host", metavar="HOST", required=True, help=host_help)
    access = parser.add_mutually_exclusive_group()
    for flag, is_writable, text in (
        ("--writable", True, "accept writes, and discard them at the unexport (default, unless the host is read-only)"),
        ("--read-only", False, "reject writes; a file system that was in use then does not mount"),
    ):
        access.add_argument(flag, dest="writable", action="store_const", const=is_writable, help=text)
    quota_help = "how much of each volume the host may change (default: a tenth, and at least 1G)"
    parser.add_argument("--quota", metavar="SIZE", help=quota_help)


def _build_export_request(args: argparse.Namespace) -> ExportRequest:
    return ExportRequest(
        args.name, args.snapshot, args.site, host=args.export_host, writable=args.writable, quota=args.quota
    )


def _format_export(result: ExportResult) -> str:
    rows = [("VOLUME", "LUN", "WWID", "QUOTA", "URL")]
    for each in result.luns:
        quota = format_bytes(each.quota_bytes) if result.writable else "-"
        rows += [(each.volume, str(each.lun), each.wwid, quota, url) for url in each.urls]
    title = f"{_describe(result)} is exported to {result.host}, {'writable' if result.writable else 'read-only'}"
    return "\n".join((title, *format_table(rows), *([f"warning: {result.warning}"] if result.warning else [])))


def _describe(result: UnexportResult) -> str:
    return f"snapshot {result.snapshot} of {result.name} at {result.site}"


COMMANDS = [
    array_command(
        SNAPSHOT_EXPORT,
        "show a snapshot to one host, for a backup or a drill",
        _format_export,
        _add_export_arguments,
        _build_export_request,
        epilog=_EXPORT_EPILOG,
    ),
    array_command(
        SNAPSHOT_UNEXPORT,
        "remove the LUNs of an exported snapshot, and discard the writes to them",
        lambda result: f"{_describe(result)} {'is no longer' if result.luns else 'was not'} exported",
        add_names_and_site,
    ),
]
