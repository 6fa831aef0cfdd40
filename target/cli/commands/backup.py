"""The commands ``pairvol backup add``, ``run``, ``list``, ``restore``, ``promote``, ``remove`` and ``vault``. [IO]"""

import argparse
import os
import sys
from collections.abc import Iterator
from dataclasses import replace

from storage_model.options.sizes import format_bytes
from target.cli.array_view import format_table
from target.cli.client import array_command
from target.cli.commands.snapshot import NAME_HELP, add_notes, format_restored_volumes
from target.cli.connection import SiteRule
from target.model.backup.periods import format_age, format_interval
from target.model.backup.protocol import RecoveryPoint
from target.model.management.backup import (
    BACKUP_ADD,
    BACKUP_LIST,
    BACKUP_PROMOTE,
    BACKUP_REMOVE,
    BACKUP_RESTORE,
    BACKUP_RUN,
    BACKUP_VAULT,
    DEFAULT_INTERVAL,
    LATEST,
    BackupList,
    BackupRestoreResult,
    ScheduleResult,
    VaultResult,
)
from target.pair_control.exit_codes import OK, USER_ERROR

_ADD_EPILOG = """\
The first transfer starts at once, and sends all data. Later ones send only the changes. Repeat the command to change a
setting.

example:
  oslo$   pairvol init oslo --address 198.51.100.7 --vault --keep 48h,30d,12w
  berlin$ pairvol backup add shop TOKEN --every 5min"""

_RESTORE_EPILOG = """\
With --as, or if none of the volumes exists, this adds local volumes. Otherwise it restores in place, like pairvol
snapshot restore: ALL WRITES SINCE THE RECOVERY POINT ARE LOST at both sites, and the volumes get new WWIDs. Nothing
changes until the data has arrived, and its checksum is verified.

examples:
  pairvol backup restore shop 2026-12-26T03:00 --as shop-before
  pairvol backup restore shop latest --force
  pairvol backup restore shop latest --vault TOKEN"""

_PROMOTE_EPILOG = """\
Run this at the vault. It copies the recovery point to new local volumes, which have new WWIDs and no reservations. The
recovery points stay.

example:
  pairvol backup promote shop"""


def _read_token(text: str) -> str:
    return sys.stdin.read(4096) if text == "-" else text


def _add_name(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("name", metavar="NAME", help=NAME_HELP)


def _add_vault_option(parser: argparse.ArgumentParser) -> None:
    text = "use the vault of this token (-: standard input), as after the loss of both sites"
    parser.add_argument("--vault", dest="token", type=_read_token, metavar="TOKEN", help=text)


def _add_add_arguments(parser: argparse.ArgumentParser) -> None:
    _add_name(parser)
    text = "the vault's token, or - to read it from standard input"
    parser.add_argument("token", nargs="?", type=_read_token, metavar="TOKEN", help=text)
    parser.add_argument("--every", metavar="INTERVAL", help=f"such as 5min, 1h or 1d (default: {DEFAULT_INTERVAL})")
    parser.add_argument("--rate", metavar="SIZE", help="bytes per second, such as 20M (default: unlimited)")


def _add_list_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("name", nargs="?", metavar="NAME", help=f"{NAME_HELP} (default: the newest point of each)")
    _add_vault_option(parser)


def _add_promote_arguments(parser: argparse.ArgumentParser, *, needs_point: bool = False) -> None:
    _add_name(parser)
    text = f"a recovery point from pairvol backup list, the unique start of one, or {LATEST}"
    parser.add_argument("point", nargs=None if needs_point else "?", default=LATEST, metavar="POINT", help=text)
    parser.add_argument("--as", dest="new_name", metavar="NEW", help="add the volume NEW or, for a group, NEW-VOLUME")
    text = "the directory for the files of new volumes (default: the state directory)"
    parser.add_argument("--directory", type=os.path.abspath, metavar="DIR", help=text)


def _add_restore_arguments(parser: argparse.ArgumentParser) -> None:
    _add_promote_arguments(parser, needs_point=True)
    _add_vault_option(parser)


def _add_vault_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--keep", metavar="RETENTION", help="the periods that keep a point, such as 48h,30d,12w")
    parser.add_argument("--rotate", action="store_true", help="revoke the token, and print a new one")


def _format_schedule(result: ScheduleResult) -> str:
    if (status := result.schedule) is None:
        return add_notes(result, f"the backups of {result.name} have ended; the vault keeps the recovery points")
    text = f"{result.name} is backed up to {status.vault} every {format_interval(status.every_seconds)}"
    return add_notes(result, f"{text}; pairvol backup list {result.name} shows the progress")


def _format_point(point: RecoveryPoint) -> str:
    return f"recovery point {point.point} of {point.name} created: {format_bytes(point.sent_bytes)} sent"


def _format_list(result: BackupList) -> Iterator[str]:
    rows = [("NAME", "RECOVERY POINT (UTC)", "AGE", "SENT", "FROM", "VAULT", "VOLUMES", "STATE")]
    for each in result.points:
        figures = format_age(each.age_seconds), format_bytes(each.sent_bytes)
        volumes = ",".join(volume.name for volume in each.volumes)
        state = f"damaged: {each.problem}" if each.problem else "valid"
        rows.append((each.name, each.point, *figures, each.site, each.vault, volumes, state))
    if result.points:
        yield from format_table(rows)
    elif not result.errors:
        yield "no recovery points" + (" yet" if result.schedules else "; see pairvol backup add --help")
    schedules = (replace(each, problem="") if each.problem in result.errors else each for each in result.schedules)
    yield from (f"{each.name}: {each.describe()}" for each in schedules)
    yield from (f"not listed: {error}" for error in result.errors)


def _format_restored(result: BackupRestoreResult) -> str:
    point = f"recovery point {result.point.point}"
    if result.restored is not None:
        written = format_bytes(result.restored.restored_bytes)
        return format_restored_volumes(result.restored, f"{result.point.name} restored to {point}: {written} written")
    options = " ".join(f"--volume {each.name}" for each in result.added)
    lines = [
        f"{point} of {result.point.name} restored as local volumes:",
        *(f"  volume {each.name}: LUN {each.lun}, WWID {each.wwid}" for each in result.added),
        f"Give them to a host with: pairvol host add HOST {options}",
        "If this is the only site, add a second with: pairvol site token, and then pairvol witness set TOKEN",
        "With two sites, replicate each with: pairvol volume set VOLUME --active-active",
    ]
    if result.needs_backup:
        lines.append("Health warns while they have no backup. Add one with: pairvol backup add NAME TOKEN")
    return "\n".join(lines)


def _format_vault(result: VaultResult) -> str:
    return "\n".join(
        (
            f"The vault at {result.address} keeps {result.keep}. At a source, run this for each group:",
            f"  pairvol backup add NAME {result.token}",
        )
    )


COMMANDS = [
    array_command(
        BACKUP_ADD,
        "send a volume or group to a vault at intervals",
        _format_schedule,
        _add_add_arguments,
        epilog=_ADD_EPILOG,
    ),
    array_command(
        BACKUP_RUN, "add a recovery point now, and wait for it", _format_point, _add_name, sites=SiteRule.ANY
    ),
    array_command(
        BACKUP_LIST,
        "list the recovery points, and the progress of transfers",
        lambda result: "\n".join(_format_list(result)),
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
    array_command(BACKUP_REMOVE, "end the backups, and keep the recovery points", _format_schedule, _add_name),
    array_command(BACKUP_VAULT, "show or change this vault's token and retention", _format_vault, _add_vault_arguments),
]
