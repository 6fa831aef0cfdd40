"""The command ``pairctl volume replace``. [IO]"""

import argparse
import os

from initiator_shim.pairctl.commands.registry import CliCommand
from storage_model.protocol.management import JsonObject

_EPILOG = """\
The replica gets a new backing store, and is copied from the other site. The WWID and the reservations stay, and the old
file is left as it is. Repeat the command to complete it after a crash.

example:
  pairctl volume replace db --site paris"""


def _add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("name", metavar="NAME", help="name of the volume")
    parser.add_argument("--site", required=True, help="name or serial number of the site whose disk is replaced")
    parser.add_argument(
        "--file", metavar="PATH", help="new file or block device; only on that site's machine (default: NAME.N.img)"
    )
    parser.add_argument("--overwrite", action="store_true", help="use --file although it has data")
    parser.add_argument("--force", action="store_true", help="accept the loss of writes that only this replica has")
    parser.add_argument("--no-wait", action="store_true", help="return as soon as the copy has started")


def _build_request(args: argparse.Namespace) -> JsonObject:
    keys = ("name", "site", "overwrite", "force", "no_wait")
    return {key: getattr(args, key) for key in keys} | {"file": args.file and os.path.abspath(args.file)}


def _format_result(result: JsonObject) -> str:
    outcome = "replaced" if result["is_changed"] else "was already replaced (to move it again, give --file)"
    lines = [f"volume {result['name']} at {result['site']} {outcome}: {result['file']}, {result['state']}"]
    if result["old"] not in (None, result["file"]):
        lines.append(f"  {result['old']} is no longer used, and was not erased")
    return "\n".join(lines)


COMMANDS = [
    CliCommand(
        "volume replace",
        "give one site's replica a new disk, and resync it",
        _format_result,
        _add_arguments,
        _build_request,
        epilog=_EPILOG,
    ),
]
