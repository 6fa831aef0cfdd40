"""The commands ``pairctl snapshot create``, ``list``, ``restore`` and ``delete``. [IO]"""

import argparse
import time

from initiator_shim.pairctl.array_view import format_table
from initiator_shim.pairctl.commands.registry import SiteRule, array_command
from storage_model.management.snapshot import (
    SNAPSHOT_CREATE,
    SNAPSHOT_DELETE,
    SNAPSHOT_LIST,
    SNAPSHOT_RESTORE,
    RestoreResult,
    SnapshotInfo,
    SnapshotList,
    SnapshotResult,
)
from storage_model.options.sizes import format_bytes

_NAME_HELP = "name of a volume, a pair or a consistency group"
_CREATE_EPILOG = """\
The snapshot is crash-consistent across all volumes of NAME, and is stored at one site only.

example:
  pairctl snapshot create shop before-upgrade"""

_RESTORE_EPILOG = """\
ALL WRITES SINCE THE SNAPSHOT ARE LOST, at both sites, unless you take another snapshot first. Run the command at the
site that has the snapshot. The volumes get new WWIDs, so detach them on the hosts first, and rescan afterwards. Pairs
are resynced from the restored replica. The reservations and all snapshots stay. After a crash, the array continues the
restore by itself.

example:
  pairctl snapshot restore shop before-upgrade --force"""


def add_names(parser: argparse.ArgumentParser) -> None:
    """Add the arguments NAME and SNAPSHOT."""
    parser.add_argument("name", metavar="NAME", help=_NAME_HELP)
    parser.add_argument("snapshot", metavar="SNAPSHOT", help="name of the snapshot")


def add_names_and_site(parser: argparse.ArgumentParser) -> None:
    add_names(parser)
    parser.add_argument("--site", help="name or serial number of the site of the snapshot (default: this one)")


def _add_restore_arguments(parser: argparse.ArgumentParser) -> None:
    add_names(parser)
    parser.add_argument("--site", help="refuse the restore unless the array is at this site; select the array with -a")
    parser.add_argument(
        "--keep-wwid", action="store_true", help="keep the WWIDs; only if no host has the disks attached"
    )
    parser.add_argument("--abort", action="store_true", help="stop the restore, and return to the other site's data")


def _format_time(snapshot: SnapshotInfo) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(snapshot.created_at))


def _add_notes(result: SnapshotResult | SnapshotList, *lines: str) -> str:
    return "\n".join((*lines, *(f"note: {note}" for note in result.notes)))


def _format_created(result: SnapshotResult) -> str:
    volumes = ", ".join(result.volumes)
    return _add_notes(result, f"snapshot {result.snapshot} of {result.name} created at {result.site}: {volumes}")


def _format_restored(result: RestoreResult) -> str:
    what = f"snapshot {result.snapshot} of {_format_time(result)}"
    lines = [f"{result.name} restored to {what}: {format_bytes(result.restored_bytes)} written"]
    if result.is_aborted:
        lines = [f"the restore of {result.name} to {what} is aborted"]
    lines += [f"  volume {name}: WWID {wwid}" for name, wwid in result.wwids.items()]
    lines += [f"  pair {name}: {state}" for name, state in result.pairs.items()]
    return _add_notes(result, *lines)


def _format_deleted(result: SnapshotResult) -> str:
    return _add_notes(result, f"snapshot {result.snapshot} of {result.name} deleted at {result.site}")


def _describe_state(snapshot: SnapshotInfo) -> str:
    kind = " (resync image)" if snapshot.kind == "resync" else ""
    kind += f", exported to {snapshot.exported_to}" if snapshot.exported_to else ""
    return f"{snapshot.state}{kind}" + (f": {snapshot.problem}" if snapshot.problem else "")


def _format_list(result: SnapshotList) -> str:
    rows = [("NAME", "SNAPSHOT", "SITE", "CREATED", "USED", "STATE")]
    for each in result.snapshots:
        used = format_bytes(each.used_bytes)
        rows.append((each.name, each.snapshot, each.site, _format_time(each), used, _describe_state(each)))
    lines = format_table(rows) if rows[1:] else ["no snapshots; take one with pairctl snapshot create NAME SNAPSHOT"]
    return _add_notes(result, "\n".join(lines))


COMMANDS = [
    array_command(
        SNAPSHOT_CREATE,
        "take a snapshot of a volume, pair or group while hosts use it",
        _format_created,
        add_names_and_site,
        epilog=_CREATE_EPILOG,
    ),
    array_command(
        SNAPSHOT_LIST,
        "list the snapshots and resync images of both sites",
        _format_list,
        lambda parser: parser.add_argument("name", metavar="NAME", nargs="?", help=f"{_NAME_HELP} (default: all)"),
        sites=SiteRule.ANY,
    ),
    array_command(
        SNAPSHOT_RESTORE,
        "return the volumes to a snapshot, and resync their pairs",
        _format_restored,
        _add_restore_arguments,
        epilog=_RESTORE_EPILOG,
    ),
    array_command(SNAPSHOT_DELETE, "delete a snapshot, and free its space", _format_deleted, add_names_and_site),
]
