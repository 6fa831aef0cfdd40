"""The commands of ``pairvol snapshot``. [IO]"""

import argparse
from collections.abc import Iterator
from typing import Any

from storage_model.errors import UserError
from storage_model.options.sizes import format_bytes
from target.api.commands.exports import SNAPSHOT_EXPORT, SNAPSHOT_UNEXPORT, ExportRequest, ExportResult, UnexportResult
from target.api.commands.schedule import SNAPSHOT_SCHEDULE, SNAPSHOT_SCHEDULES, ScheduleList, ScheduleResult
from target.api.commands.snapshot import (
    ABSENT,
    SNAPSHOT_CREATE,
    SNAPSHOT_DELETE,
    SNAPSHOT_LIST,
    SNAPSHOT_RESTORE,
    RestoreResult,
    SnapshotInfo,
    SnapshotList,
    SnapshotResult,
)
from target.command_framework.client import Call, array_command, choosing_command
from target.command_framework.connection import SiteRule
from target.command_framework.snapshot_text import AT_HELP, KEEP_HELP, NAME_HELP, add_notes, format_restored_volumes
from target.runtime.output.blocks import BAD, GOOD, WARNING, Block, Paragraph, Styled, Table
from target.runtime.output.times import format_time

_CREATE_EPILOG = """\
The snapshot is crash-consistent across all volumes of NAME, and is stored at one site only.

example:
  pairvol snapshot create shop before-upgrade"""

_RESTORE_EPILOG = """\
ALL WRITES SINCE THE SNAPSHOT ARE LOST, at both sites, unless you take another snapshot first. Run the command at the
site that has the snapshot. The volumes get new WWIDs, so detach them on the hosts first, and then run pairvol host
reattach for each host. Pairs are resynced from the restored replica. The reservations and all snapshots stay. After a
crash, the array continues the restore by itself.

example:
  pairvol snapshot restore shop before-upgrade"""


def _add_names(parser: argparse.ArgumentParser) -> None:
    """Add the arguments NAME and SNAPSHOT."""
    parser.add_argument("name", metavar="NAME", help=NAME_HELP)
    parser.add_argument("snapshot", metavar="SNAPSHOT", help="name of the snapshot")


def _add_names_and_site(parser: argparse.ArgumentParser) -> None:
    _add_names(parser)
    parser.add_argument("--site", help="the site of the snapshot (default: this one)")


def _add_restore_arguments(parser: argparse.ArgumentParser) -> None:
    _add_names(parser)
    parser.add_argument("--site", help="refuse the restore unless the array is at this site; select the array with -a")
    parser.add_argument(
        "--keep-wwid", action="store_true", help="keep the WWIDs; only if no host has the disks attached"
    )
    parser.add_argument("--abort", action="store_true", help="stop the restore, and return to the other site's data")


def _format_created(result: SnapshotResult) -> str:
    volumes = ", ".join(result.volumes)
    return add_notes(result, f"snapshot {result.snapshot} of {result.name} created at {result.site}: {volumes}")


def _format_restored(result: RestoreResult) -> str:
    what = f"snapshot {result.snapshot} of {format_time(result.created_at)}"
    title = f"{result.name} restored to {what}: {format_bytes(result.restored_bytes)} written"
    if result.is_aborted:
        title = f"the restore of {result.name} to {what} is aborted"
    return format_restored_volumes(result, title)


def _format_deleted(result: SnapshotResult) -> str:
    if result.state == ABSENT:
        return f"{result.name} has no snapshot {result.snapshot}, so nothing was deleted"
    return add_notes(result, f"snapshot {result.snapshot} of {result.name} deleted at {result.site}")


def _describe_state(snapshot: SnapshotInfo) -> Styled:
    kind = {"user": "", "resync": " (resync image)"}.get(snapshot.kind, f" ({snapshot.kind})")
    kind += f", exported to {snapshot.exported_to}" if snapshot.exported_to else ""
    text = f"{snapshot.state}{kind}" + (f": {snapshot.problem}" if snapshot.problem else "")
    return Styled(text, BAD if snapshot.problem else GOOD if snapshot.state == "valid" else WARNING)


def _format_list(result: SnapshotList) -> Iterator[Block]:
    rows = []
    for each in result.snapshots:
        used = format_bytes(each.used_bytes)
        rows.append((each.name, each.snapshot, each.site, format_time(each.created_at), used, _describe_state(each)))
    table = Table(("NAME", "SNAPSHOT", "SITE", "CREATED", "USED", "STATE"), rows, details=("CREATED", "USED"))
    yield table if rows else "no snapshots; take one with pairvol snapshot create NAME SNAPSHOT"
    yield from (Paragraph("note: ", note) for note in result.notes)


_EXPORT_EPILOG = """\
Each volume of the snapshot gets a LUN with a WWID of its own, which only HOST sees. Writes, such as a journal replay,
change neither the snapshot nor the volume. Repeat the command to print the URLs again.

example:
  pairvol snapshot export shop nightly --host iqn.2026-11.org.example:backup"""


def _add_export_arguments(parser: argparse.ArgumentParser) -> None:
    _add_names_and_site(parser)
    host_help = "a host that may log in (see pairvol host add): its initiator name, or the part after the colon"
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


def _format_export(result: ExportResult) -> Iterator[Block]:
    rows = []
    for each in result.luns:
        quota = format_bytes(each.quota_bytes) if result.writable else "-"
        rows += [(each.volume, str(each.lun), each.wwid, quota, url) for url in each.urls]
    title = f"{_describe(result)} is exported to {result.host}, {'writable' if result.writable else 'read-only'}"
    yield Paragraph("", title)
    yield Table(("VOLUME", "LUN", "WWID", "QUOTA", "URL"), rows, details=("URL",))
    if result.warning:
        yield Paragraph(Styled("warning: ", WARNING), result.warning)


def _describe(result: UnexportResult) -> str:
    return f"snapshot {result.snapshot} of {result.name} at {result.site}"


_SCHEDULE_EPILOG = """\
The primary site takes the snapshots, also after a failover, and the schedule deletes only its own. Without options, the
command lists the schedules.

examples:
  pairvol snapshot schedule shop --every 1h --keep 24
  pairvol snapshot schedule shop --every 1h --keep 24,7d,4w
  pairvol snapshot schedule shop --at 02:30 --keep 7"""


def _add_schedule_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("name", nargs="?", metavar="NAME", help=NAME_HELP)
    parser.add_argument("--every", metavar="INTERVAL", help="such as 15min, 1h or 1d")
    parser.add_argument("--at", metavar="TIME", help=AT_HELP)
    parser.add_argument("--keep", metavar="RETENTION", help=KEEP_HELP)
    parser.add_argument("--off", action="store_true", help="end the schedule, and keep its snapshots")


def _choose_schedule_call(args: argparse.Namespace) -> Call[Any, Any]:
    """Return the call that changes a schedule or, if no setting is given, the one that lists the schedules."""

    def format_schedules(result: ScheduleList) -> str:
        lines = [f"{each.name}: {each.describe()}" for each in result.schedules if args.name in (None, each.name)]
        return "\n".join(lines) or "no schedule; add one with pairvol snapshot schedule NAME --every 1h --keep 24"

    def format_change(result: ScheduleResult) -> str:
        state = result.schedule.describe() if result.schedule else "the schedule has ended, and its snapshots stay"
        return add_notes(result, f"{result.name}: {state}")

    if (args.every, args.at, args.keep) == (None, None, None) and not args.off:
        return Call(SNAPSHOT_SCHEDULES, format_schedules)
    if args.name is None:
        raise UserError("NAME is missing", fix="give a volume or a group, as in pairvol snapshot schedule shop")
    return Call(SNAPSHOT_SCHEDULE, format_change)


COMMANDS = [
    array_command(
        SNAPSHOT_CREATE,
        "take a snapshot of a volume or group while hosts use it",
        _format_created,
        _add_names_and_site,
        epilog=_CREATE_EPILOG,
    ),
    choosing_command(
        SNAPSHOT_SCHEDULE.name,
        "take snapshots at intervals, and delete the oldest",
        _choose_schedule_call,
        _add_schedule_arguments,
        epilog=_SCHEDULE_EPILOG,
    ),
    array_command(
        SNAPSHOT_LIST,
        "list the snapshots and resync images of both sites",
        _format_list,
        lambda parser: parser.add_argument("name", metavar="NAME", nargs="?", help=f"{NAME_HELP} (default: all)"),
        sites=SiteRule.ANY,
    ),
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
        _add_names_and_site,
    ),
    array_command(
        SNAPSHOT_RESTORE,
        "return the volumes to a snapshot, and resync their pairs",
        _format_restored,
        _add_restore_arguments,
        epilog=_RESTORE_EPILOG,
    ),
    array_command(SNAPSHOT_DELETE, "delete a snapshot, and free its space", _format_deleted, _add_names_and_site),
]
