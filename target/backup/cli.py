"""The commands ``pairvol backup``. [IO]"""

import argparse
import os
from collections.abc import Iterator
from dataclasses import replace

from storage_model.options.sizes import format_bytes
from storage_model.quoting import escape_controls
from storage_model.shell import format_command, join_lines
from target.api.commands.schedule import ScheduleResult
from target.api.health_report import suggest_backup_repair
from target.api.prompt import read_token
from target.backup.model.protocol import RecoveryPoint
from target.backup.model.requests import (
    BACKUP_ADD,
    BACKUP_DELETE,
    BACKUP_EXPECT,
    BACKUP_HOLD,
    BACKUP_LIST,
    BACKUP_PROMOTE,
    BACKUP_RELEASE,
    BACKUP_REMOVE,
    BACKUP_RESTORE,
    BACKUP_RUN,
    BACKUP_VAULT,
    BACKUP_VERIFY,
    DEFAULT_INTERVAL,
    FIRST_SOURCE,
    LATEST,
    BackupList,
    BackupRestoreResult,
    BackupVerifyResult,
    DeleteResult,
    VaultResult,
)
from target.catalog.periods import format_timing
from target.command_framework.client import array_command
from target.command_framework.connection import SiteRule
from target.command_framework.snapshot_text import AT_HELP, KEEP_HELP, NAME_HELP, add_notes, format_restored_volumes
from target.management.pair_control.exit_codes import NOT_REACHED, OK, USER_ERROR
from target.runtime.output.blocks import BAD, GOOD, WARNING, Block, Paragraph, Styled, Table
from target.runtime.output.times import TimeForm, format_duration, format_time
from target.volumes.linux.block_device import find_stable_path

_ADD_EPILOG = """\
The first transfer starts at once, and sends all data. Later ones send only the changes. Repeat the command to change a
setting.

example:
  oslo$   pairvol init oslo --address 198.51.100.7 --vault
  berlin$ pairvol backup add shop TOKEN --every 5min"""

_RESTORE_EPILOG = """\
With --as, or if a volume no longer exists, this adds a local one. Otherwise it restores in place, like pairvol
snapshot restore: ALL WRITES SINCE THE RECOVERY POINT ARE LOST at both sites, and the volumes get new WWIDs. A volume
whose disk is lost gets a new store, and a site whose peer is lost takes over. Nothing changes until the vault has
verified the point. An interrupted restore continues by itself.

examples:
  pairvol backup restore shop 2026-12-26T03:00 --as shop-before
  pairvol backup restore shop latest
  pairvol backup restore shop latest --vault TOKEN"""

_PROMOTE_EPILOG = """\
Run this at the vault. It adds local volumes, which have new WWIDs and no reservations, and serve the recovery point at
once. Their writes never change the point. If there is room, its data is copied in the background, except with --as.

example:
  pairvol backup promote shop"""


def _add_name(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("name", metavar="NAME", help=NAME_HELP)


def _read_vault(text: str) -> str:
    return os.path.abspath(text) if "/" in text or os.path.isdir(text) else read_token(text)


def _add_vault_option(parser: argparse.ArgumentParser) -> None:
    text = "another vault: its token (-: standard input), or a copy of its state directory on this machine"
    parser.add_argument("--vault", dest="token", type=_read_vault, metavar="TOKEN|DIR", help=text)


def _add_add_arguments(parser: argparse.ArgumentParser) -> None:
    _add_name(parser)
    text = "the vault's token, or - to read it from standard input"
    parser.add_argument("token", nargs="?", type=read_token, metavar="TOKEN", help=text)
    parser.add_argument("--every", metavar="INTERVAL", help=f"such as 5min, 1h or 1d (default: {DEFAULT_INTERVAL})")
    parser.add_argument("--at", metavar="TIME", help=AT_HELP)
    parser.add_argument("--rate", metavar="SIZE", help="bytes per second, such as 20M (default: unlimited)")


def _add_list_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("name", nargs="?", metavar="NAME", help=f"{NAME_HELP} (default: the newest point of each)")
    _add_vault_option(parser)


def _add_promote_arguments(parser: argparse.ArgumentParser, *, needs_point: bool = False) -> None:
    _add_name(parser)
    text = f"a recovery point from pairvol backup list, the unique start of one, or {LATEST}"
    parser.add_argument("point", nargs=None if needs_point else "?", default=LATEST, metavar="POINT", help=text)
    parser.add_argument("--as", dest="new_name", metavar="NEW", help="add the volume NEW or, for a group, NEW-VOLUME")
    text = "the directory for the files of new volumes (default: the site's default store)"
    parser.add_argument("--directory", type=os.path.abspath, metavar="DIR", help=text)


def _add_restore_arguments(parser: argparse.ArgumentParser) -> None:
    _add_promote_arguments(parser, needs_point=True)
    text = "a new file or block device for the one volume that is restored in place, or whose disk is lost"
    parser.add_argument("--file", type=find_stable_path, metavar="PATH", help=text)
    text = "keep the WWIDs; only if no host has the disks attached"
    parser.add_argument("--keep-wwid", action="store_true", help=text)
    text = "confirm that the other site serves no host, if no witness shows that it is lost"
    parser.add_argument("--takeover", action="store_true", help=text)
    parser.add_argument("--abort", action="store_true", help="stop the restore, and return to the other site's data")
    _add_vault_option(parser)


def _add_verify_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("name", nargs="?", metavar="NAME", help=f"{NAME_HELP} (default: all)")
    _add_vault_option(parser)


def _add_delete_arguments(parser: argparse.ArgumentParser) -> None:
    _add_name(parser)
    parser.add_argument("point", nargs="?", metavar="POINT", help="a recovery point from pairvol backup list")
    parser.add_argument("--all", action="store_true", help="delete all points, and the data of an unfinished transfer")


def _add_remove_arguments(parser: argparse.ArgumentParser) -> None:
    _add_name(parser)
    text = "at a vault: stop expecting the backup that it receives, and continue any that it sends"
    parser.add_argument("--received", action="store_true", help=text)


def _add_vault_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--keep", metavar="RETENTION", help=KEEP_HELP)
    parser.add_argument("--hold", metavar="INTERVAL", help="how long a point from pairvol backup run is held")
    text = "the installation that the next options concern; a new name adds one (default: the first)"
    parser.add_argument("--source", default=FIRST_SOURCE, metavar="NAME", help=text)
    parser.add_argument("--quota", metavar="SIZE", help="the space that its backups may use, or unlimited")
    parser.add_argument("--rotate", action="store_true", help="revoke its token, and print a new one")
    parser.add_argument("--revoke", action="store_true", help="revoke its token, and keep its recovery points")


def _add_hold_arguments(parser: argparse.ArgumentParser) -> None:
    _add_name(parser)
    parser.add_argument("point", metavar="POINT", help=f"a recovery point from pairvol backup list, or {LATEST}")


def _add_expect_arguments(parser: argparse.ArgumentParser) -> None:
    _add_name(parser)
    parser.add_argument("--every", required=True, metavar="INTERVAL", help="such as 5min, 1h or 1d")


def _format_schedule(result: ScheduleResult) -> str:
    if (status := result.schedule) is None:
        return add_notes(result, f"the backups of {result.name} have ended; the vault keeps the recovery points")
    text = f"{result.name} is backed up to {status.vault} {format_timing(status.every_seconds, status.at_seconds)}"
    command = format_command("pairvol backup list {}", result.name)
    return add_notes(result, f"{text}; {command} shows the progress")


def _format_point(point: RecoveryPoint) -> str:
    created = f"recovery point {point.point} of {point.name} created: {format_bytes(point.sent_bytes)} sent"
    lacks = f"; it LACKS {', '.join(point.provenance.lacks)}" if point.provenance.lacks else ""
    lines = [f"{created}{lacks}; kept {_format_kept(point)}"]
    if point.problem:
        lines.append(f"DAMAGED: {point.problem}; rewrite or restore those blocks, and back up again")
    return join_lines(lines)


def _format_kept(point: RecoveryPoint) -> str:
    if not point.kept:
        return "no longer (expired)"
    if point.kept_until is None:
        return f"without limit ({point.kept})"
    until = format_time(point.kept_until, TimeForm.MINUTE, is_utc=True)
    return f"until {until} ({point.kept})"


def _format_hold(point: RecoveryPoint) -> str:
    return f"recovery point {point.point} of {point.name} is kept {_format_kept(point)}"


def _format_expected(result: ScheduleResult) -> str:
    return f"{result.name}: {result.schedule.describe() if result.schedule else 'no backup is expected'}"


def _format_list(result: BackupList) -> Iterator[Block]:
    """Yield the table of recovery points, then the state of each backup, and then the vaults that did not reply."""
    heading = ("NAME", "RECOVERY POINT (UTC)", "AGE", "SENT", "FROM", "VAULT", "VOLUMES", "KEPT", "STATE")
    rows = []
    for each in result.points:
        figures = format_duration(each.age_seconds), format_bytes(each.sent_bytes)
        volumes = ",".join(volume.name for volume in each.volumes)
        state = f"damaged: {each.problem}" if each.problem else "valid"
        state += f"; lacks {','.join(each.provenance.lacks)}" if each.provenance.lacks else ""
        styled = Styled(state, BAD if each.problem else WARNING if each.provenance.lacks else GOOD)
        rows.append((each.name, each.point, *figures, each.site, each.vault, volumes, _format_kept(each), styled))

    if result.points:
        yield Table(heading, rows, details=("VOLUMES", "KEPT"))
        if result.is_summary:
            yield Paragraph(
                "", "This is the newest point of each backup. For all points, run: pairvol backup list NAME"
            )
    elif not result.errors:
        yield "no recovery points" + (" yet" if result.schedules else "; see pairvol backup add --help")

    # An unreachable vault also fails its backups. Print that error only once.
    schedules = (replace(each, problem="") if each.problem in result.errors else each for each in result.schedules)
    yield from (Paragraph(f"{each.name}: ", each.describe()) for each in schedules)
    yield from (Paragraph(Styled("not listed: ", WARNING), error) for error in result.errors)


def _format_restored(result: BackupRestoreResult) -> str:
    missing = f"\nMISSING, because the point is damaged: {escape_controls(result.point.problem)}"
    return _format_volumes(result) + (missing if result.point.damaged else "")


def _format_volumes(result: BackupRestoreResult) -> str:
    point = f"recovery point {result.point.point}"
    origin = f" (vault {result.vault})" if result.vault else ""
    parts = []
    if result.restored is not None:
        written = format_bytes(result.restored.restored_bytes)
        title = f"{result.restored.name} restored to {point}{origin}: {written} written"
        if result.restored.is_aborted:
            title = f"the restore of {result.restored.name} to {point} is aborted"
        parts.append(format_restored_volumes(result.restored, title))
    if result.added:
        parts.append(_format_added(result, f"{point} of {result.point.name}{origin}"))
    return "\n".join(parts)


def _format_added(result: BackupRestoreResult, point: str) -> str:
    """Describe the new volumes with the data of ``point``, and the commands that put them into service."""
    options = " ".join(format_command("--volume {}", each.name) for each in result.added)
    lines = [f"{point} {'is promoted, and served' if result.is_promotion else 'restored'} as local volumes:"]
    for volume in result.added:
        lines.append(f"  volume {volume.name}: LUN {volume.lun}, WWID {volume.wwid}")
        lines += [f"    {url}" for site in volume.sites for url in site.urls]
    lines += [
        *(f"note: {each}" for each in result.notes),
        "Give them to a host with: pairvol host add HOST " + options,
        "If you keep them, replicate them with:",
    ]

    if not result.has_second_site:
        lines.append("  pairvol site token  # prints the command that joins a second site")
        lines.append("  pairvol witness set WITNESS_TOKEN")
    lines += [f"  {each}" for each in result.replicate_commands]
    if result.needs_backup:
        lines.append("Health warns while they have no backup. Add one with: pairvol backup add NAME TOKEN")
    return join_lines(lines)


def _format_verified(result: BackupVerifyResult) -> str:
    damaged = [each for each in result.points if each.problem]
    lines = [f"recovery point {each.point} of {each.name} is damaged: {each.problem}" for each in damaged]
    lines.append(f"{len(result.points) - len(damaged)} of {len(result.points)} recovery points are intact")
    newest = {each.name: each for each in result.points if each.volumes}
    for point in (each for each in newest.values() if each.damaged):  # the source has no data that only older ones have
        fix = suggest_backup_repair(point.name, point.site)
        lines.append(f"{fix.condition}: {fix.command}")
    return join_lines(lines)


def _format_deleted(result: DeleteResult) -> str:
    return f"recovery points of {result.name}: {len(result.deleted)} deleted, {result.remaining} left"


def _format_vault(result: VaultResult) -> str:
    lines = [f"The vault at {result.address} keeps {result.keep}, and holds manual points for {result.hold}."]
    for each in result.sources:
        quota = f" of {format_bytes(each.quota_bytes)}" if each.quota_bytes else ""
        lines.append(f"  source {each.name}: {format_bytes(each.used_bytes)}{quota}{'; revoked' * each.is_revoked}")
    if result.token:
        lines += [
            f"At source {result.source}, run this for each group:",
            format_command("  pairvol backup add NAME {}", result.token),
        ]
    else:
        lines.append(format_command("For a new token, run: pairvol backup vault --source {} --rotate", result.source))
    return join_lines(lines)


COMMANDS = [
    array_command(
        BACKUP_ADD,
        "send a volume or group to a vault at intervals",
        _format_schedule,
        _add_add_arguments,
        epilog=_ADD_EPILOG,
    ),
    array_command(
        BACKUP_RUN,
        "add a recovery point now, and wait for it",
        _format_point,
        _add_name,
        exit_status=lambda point: NOT_REACHED if point.problem else OK,
        sites=SiteRule.ANY,
    ),
    array_command(
        BACKUP_LIST,
        "list the recovery points, and the progress of transfers",
        _format_list,
        _add_list_arguments,
        exit_status=lambda result: USER_ERROR if result.errors else OK,
        sites=SiteRule.ANY,
    ),
    array_command(
        BACKUP_RESTORE,
        "restore a recovery point, in place or as new volumes",
        _format_restored,
        _add_restore_arguments,
        epilog=_RESTORE_EPILOG,
    ),
    array_command(
        BACKUP_PROMOTE,
        "serve a recovery point at the vault",
        _format_restored,
        _add_promote_arguments,
        epilog=_PROMOTE_EPILOG,
    ),
    array_command(
        BACKUP_VERIFY,
        "have the vault read all data, and name the damaged points and blocks",
        _format_verified,
        _add_verify_arguments,
        exit_status=lambda result: NOT_REACHED if any(each.problem for each in result.points) else OK,
        sites=SiteRule.ANY,
    ),
    array_command(BACKUP_DELETE, "delete recovery points at the vault", _format_deleted, _add_delete_arguments),
    array_command(
        BACKUP_REMOVE, "end the backups, and keep the recovery points", _format_schedule, _add_remove_arguments
    ),
    array_command(
        BACKUP_HOLD, "keep a recovery point at the vault until it is released", _format_hold, _add_hold_arguments
    ),
    array_command(BACKUP_RELEASE, "end the holds on a recovery point at the vault", _format_hold, _add_hold_arguments),
    array_command(
        BACKUP_EXPECT, "set the interval after which the vault warns", _format_expected, _add_expect_arguments
    ),
    array_command(
        BACKUP_VAULT, "show or change this vault's retention, sources and tokens", _format_vault, _add_vault_arguments
    ),
]
