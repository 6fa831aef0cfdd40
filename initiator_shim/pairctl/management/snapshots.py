"""The commands ``pairctl snapshot create``, ``list`` and ``delete``. [IO]"""

import argparse
import time

from initiator_shim.pairctl.management.registry import CliCommand, format_table
from storage_model.options.sizes import format_bytes
from storage_model.protocol.management import JsonObject

_NAME_HELP = "name of a volume, a pair or a consistency group"
_CREATE_EPILOG = """\
The snapshot is crash-consistent across all volumes of NAME, and is stored at one site only.

example:
  pairctl snapshot create shop before-upgrade"""


def add_names(parser: argparse.ArgumentParser) -> None:
    """Add the arguments NAME and SNAPSHOT."""
    parser.add_argument("name", metavar="NAME", help=_NAME_HELP)
    parser.add_argument("snapshot", metavar="SNAPSHOT", help="name of the snapshot")


def add_names_and_site(parser: argparse.ArgumentParser) -> None:
    add_names(parser)
    parser.add_argument("--site", help="name or serial number of the site of the snapshot (default: this one)")


def build_request(args: argparse.Namespace) -> JsonObject:
    return {"name": args.name, "snapshot": args.snapshot, "site": args.site}


def _format_time(snapshot: JsonObject) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(snapshot["created_at"]))


def _format_created(result: JsonObject) -> str:
    volumes = ", ".join(result["volumes"])
    return f"snapshot {result['snapshot']} of {result['name']} created at {result['site']}: {volumes}"


def _describe_state(snapshot: JsonObject) -> str:
    kind = " (resync image)" if snapshot["kind"] == "resync" else ""
    kind += f", exported to {snapshot['exported_to']}" if snapshot.get("exported_to") else ""
    return f"{snapshot['state']}{kind}" + (f": {snapshot['problem']}" if snapshot["problem"] else "")


def _format_list(result: JsonObject) -> str:
    rows = [("NAME", "SNAPSHOT", "SITE", "CREATED", "USED", "STATE")]
    for each in result["snapshots"]:
        used = format_bytes(each["used_bytes"])
        rows.append((each["name"], each["snapshot"], each["site"], _format_time(each), used, _describe_state(each)))
    table = format_table(rows) if rows[1:] else "no snapshots; take one with pairctl snapshot create NAME SNAPSHOT"
    return "\n".join((table, *(f"note: {note}" for note in result["notes"])))


COMMANDS = [
    CliCommand(
        "snapshot create",
        "take a snapshot of a volume, pair or group while hosts use it",
        _format_created,
        add_names_and_site,
        build_request,
        epilog=_CREATE_EPILOG,
    ),
    CliCommand(
        "snapshot list",
        "list the snapshots and resync images of both sites",
        _format_list,
        lambda parser: parser.add_argument("name", metavar="NAME", nargs="?", help=f"{_NAME_HELP} (default: all)"),
        lambda args: {"name": args.name},
    ),
    CliCommand(
        "snapshot delete",
        "delete a snapshot, and free its space",
        lambda result: f"snapshot {result['snapshot']} of {result['name']} deleted at {result['site']}",
        add_names_and_site,
        build_request,
    ),
]
