"""The commands that change and list schedules: ``snapshot schedule``, and most of ``backup``. [IO]"""

import asyncio
from collections.abc import Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from pathlib import Path
from typing import TypeVar

from msgspec.structs import asdict

from storage_model.errors import ErrorCode, UserError
from storage_model.options.sizes import parse_copy_rate
from storage_model.options.token import VaultToken
from storage_model.snapshot import MAX_RETAINED_SNAPSHOTS, SnapshotKind
from target.api.command import Request
from target.api.commands.schedule import (
    SNAPSHOT_SCHEDULE,
    SNAPSHOT_SCHEDULES,
    ScheduleKind,
    ScheduleList,
    ScheduleRequest,
    ScheduleResult,
)
from target.api.commands.snapshot import SnapshotListRequest
from target.api.health_report import list_names
from target.api.plan import Loss, LossKind, Plan
from target.api.progress import Progress
from target.array.served_volume import ServedVolume
from target.array.snapshots.operations import check_consistent, find_volumes
from target.backup.data_path.transport import VaultClient
from target.backup.model.protocol import LIST, ListRequest, RecoveryPoint, VaultAccess
from target.backup.model.requests import (
    BACKUP_ADD,
    BACKUP_LIST,
    BACKUP_REMOVE,
    BACKUP_RUN,
    DEFAULT_INTERVAL,
    BackupAddRequest,
    BackupList,
    BackupListRequest,
    BackupRemoveRequest,
    BackupRequest,
    ListedPoint,
)
from target.backup.restore.recovery_points import list_named
from target.backup.source.job import BackupJob, describe_source, find_served, list_members
from target.backup.vault.copied_vault import CopiedVault
from target.backup.vault.service import VaultService
from target.catalog.catalog import BACKUP, SCHEDULE, BackupSchedule, Catalog, Schedule, SnapshotSchedule, name_entry
from target.catalog.periods import (
    DAY_SECONDS,
    choose_time_of_day,
    format_interval,
    format_timing,
    parse_interval,
    parse_time_of_day,
)
from target.catalog.retention import parse_retention
from target.catalog.rules import check_change, list_held
from target.configuration.volumes import check_name
from target.management.commands.catalog_change import CatalogChange, changing_catalog
from target.management.commands.snapshots import list_snapshots, report_while
from target.management.commands.volume.facts import open_volume
from target.management.execution.context import Context, handles, step

_ScheduleT = TypeVar("_ScheduleT", bound=Schedule)


@handles(SNAPSHOT_SCHEDULE)
async def schedule_snapshots(context: Context, request: ScheduleRequest) -> ScheduleResult:
    """Add, change or end the snapshot schedule of a volume or group."""
    name = check_name(request.name, "NAME")
    schedule = None
    entry = name_entry(SCHEDULE, name)
    async with changing_catalog(context, needs_peer=False) as change:
        if request.off:
            if (request.every, request.at, request.keep) != (None, None, None):
                raise UserError("--off takes none of --every, --at and --keep", fix="omit them")
            await context.present(_plan_schedule_end(context, name, change.catalog))
        else:
            old = change.catalog.schedules.get(name)
            schedule = _keep_site(context, name, _parse_schedule(context, request, old), old)
            _check_can_schedule(context, name, change.catalog.schedules, change.catalog.with_schedule(name, schedule))
            plan = await _plan_schedule(context, name, schedule, old)
            if old is not None and request.keep is not None:
                plan += Plan(losses=_list_interval_losses(LossKind.SNAPSHOTS, SCHEDULE, name, old, schedule))
            await context.present(plan)
        await change.commit(lambda catalog: catalog.with_schedule(name, schedule), entry)
    return _describe(change, ScheduleKind.SNAPSHOT, name)


def _keep_site(context: Context, name: str, new: _ScheduleT, old: _ScheduleT | None) -> _ScheduleT:
    """Return ``old`` if ``new`` only repeats it at the other site. The site matters only for a local volume."""
    is_replicated = any(each.pair for each in context.array.volumes.groups.select(name))
    return old if old is not None and is_replicated and replace(new, site=old.site) == old else new


def _list_interval_losses(kind: LossKind, noun: str, name: str, old: Schedule, new: Schedule) -> tuple[Loss, ...]:
    """Return the loss by a longer interval, for a command line that may be meant to add a second schedule.

    ``--every`` alone can only mean a change, and so needs no confirmation.
    """
    text = f"{name} can have only one {noun}, so the one every {format_interval(old.every_seconds)} ends"
    return (Loss(kind, name, text),) if new.every_seconds > old.every_seconds else ()


def _plan_schedule_end(context: Context, name: str, catalog: Catalog) -> Plan:
    """Plan to end the schedule of ``name``. Raises UserError if it has none, but is unknown or has scheduled parts."""
    if name in catalog.schedules:
        return Plan((f"end the snapshot schedule of {name}, and keep its snapshots",))
    if name_entry(SCHEDULE, name) in catalog.overridden:
        return Plan((f"accept that the snapshot schedule of {name} has ended",))
    find_volumes(context.array, name)  # for its advice on an unknown name
    for member in context.array.volumes.groups.select(name):
        for other in member.names.intersection(catalog.schedules):
            raise UserError(f"the schedule of {other} includes volume {member.volume}", fix=f"give {other} instead")
    return Plan()


def _parse_timing(
    request: ScheduleRequest | BackupAddRequest,
    old: SnapshotSchedule | BackupSchedule | None,
    others: Iterable[SnapshotSchedule | BackupSchedule],
) -> tuple[int, int]:
    """Return the interval, or 0 if it is missing, and the time of day. Both are in seconds."""
    every_seconds = old.every_seconds if old else 0
    at_seconds = old.at_seconds if old else choose_time_of_day({each.at_seconds for each in others})
    if request.at is not None:
        at_seconds = parse_time_of_day(request.at, "--at")
        every_seconds = every_seconds or DAY_SECONDS
    if request.every is not None:
        every_seconds = parse_interval(request.every, "--every")
    return every_seconds, at_seconds


def _parse_schedule(context: Context, request: ScheduleRequest, old: SnapshotSchedule | None) -> SnapshotSchedule:
    every_seconds, at_seconds = _parse_timing(request, old, context.catalog.version.catalog.schedules.values())
    if str(request.keep) == "0":
        raise UserError("--keep 0 keeps no snapshot", fix="to end the schedule, use --off")
    keep = (old.keep if old else None) if request.keep is None else parse_retention(str(request.keep), "--keep")
    if not every_seconds or keep is None:
        raise UserError("a new schedule needs --every and --keep", fix="add both, such as --every 1h --keep 24")
    if (count := keep.count_most(every_seconds)) > MAX_RETAINED_SNAPSHOTS:
        raise UserError(
            f"--keep {keep} keeps {count} snapshots at this interval, and the limit is {MAX_RETAINED_SNAPSHOTS}",
            fix="shorten all:AGE, or raise --every",
        )
    return SnapshotSchedule(context.array.config.serial, every_seconds, keep, at_seconds)


async def _plan_schedule(context: Context, name: str, new: SnapshotSchedule, old: SnapshotSchedule | None) -> Plan:
    is_held = name_entry(SCHEDULE, name) in context.catalog.version.catalog.overridden  # this command ends that
    if new == old and not is_held:
        return Plan()
    listed = await list_snapshots.function(context, SnapshotListRequest(name))
    scheduled = (each for each in listed.snapshots if (each.name, each.kind) == (name, SnapshotKind.SCHEDULED.value))
    times = sorted(each.created_at for each in scheduled)
    kept_now = range(len(times)) if old is None or is_held else old.keep.select(times, old.every_seconds)
    is_replicated = any(each.pair for each in context.array.volumes.groups.select(name))
    losses = []
    if set(kept_now).difference(kept := new.keep.select(times, new.every_seconds)):
        losses.append(f"all but {len(kept)} of the {len(times)} scheduled snapshots of {name} are deleted")
    elif old is None and is_replicated and listed.notes:  # the peer's snapshots cannot be counted
        peer = context.array.config.peer_site_name
        losses.append(f"any snapshots that an earlier schedule has left at {peer} expire")
    if old and (coverage := old.keep.describe_lost_coverage(old.every_seconds, new.keep, new.every_seconds)):
        losses.append(f"the only schedule of {name} no longer keeps {coverage} (--keep takes several rules: 24,7d)")
    action = f"take a snapshot of {name} {format_timing(new.every_seconds, new.at_seconds)}, and keep {new.keep}"
    return Plan((action,), tuple(Loss(LossKind.SNAPSHOTS, name, text) for text in losses))


def _check_can_schedule(
    context: Context, name: str, schedules: Mapping[str, Schedule], after: Catalog
) -> list[ServedVolume]:
    """Return the volumes of ``name``. Raises UserError unless it can join the ``schedules`` of its kind.

    ``after`` is the catalog with the new schedule.
    """
    array = context.array
    find_volumes(array, name)  # for its advice on an unknown name
    members = list_members(array, name)
    is_local = array.peer is not None and all(each.pair is None for each in members)
    if is_local and name in schedules and schedules[name].site != array.config.serial:
        problem = f"a volume {name} at {array.config.peer_site_name} has this schedule"
        raise UserError(problem, fix="end that schedule first")
    inventory = array.remote.inventory
    check_change(context.catalog.version.catalog, inventory, after, inventory)
    return members


def _describe(change: CatalogChange, kind: ScheduleKind, name: str) -> ScheduleResult:
    status = next((each for each in change.context.scheduler.update() if (each.kind, each.name) == (kind, name)), None)
    note = f"{change.absent_site} is not connected, and gets this change when it is"
    return ScheduleResult(name, status, (note,) if change.absent_site else ())


@handles(SNAPSHOT_SCHEDULES)
async def list_schedules(context: Context, request: Request) -> ScheduleList:
    return ScheduleList(tuple(each for each in context.scheduler.update() if each.kind is ScheduleKind.SNAPSHOT))


@handles(BACKUP_ADD)
async def add_backup(context: Context, request: BackupAddRequest) -> ScheduleResult:
    """Start to back up a volume or group, or change the settings of its backup."""
    name = check_name(request.name, "NAME")
    backups = context.catalog.version.catalog.backups
    backup = _parse_backup(context, request, backups.get(name))
    old = backups.get(name)
    members = _check_can_schedule(context, name, backups, context.catalog.version.catalog.with_backup(name, backup))
    volumes = ", ".join(describe_source(each).name for each in members)
    token = VaultToken.decode(backup.token)
    losses: list[Loss] = []
    if request.token is not None:
        with VaultClient(token) as vault:  # without the locks, because the vault may be slow
            inventory = await vault.call(LIST, ListRequest(name))
        backup = replace(backup, vault=inventory.site)
        if _is_own_vault(context, backup.token):
            text = f"{context.site} is its own vault, so {name} and its backups are lost together"
            losses.append(Loss(LossKind.REDUNDANCY, name, text))
        if inventory.last_site and (old is None or VaultToken.decode(old.token).fingerprint != token.fingerprint):
            text = f"the recovery points of an earlier {name} from {inventory.last_site} expire as new ones arrive"
            losses.append(Loss(LossKind.SNAPSHOTS, name, text))
    async with changing_catalog(context, needs_peer=False) as change:
        _check_can_schedule(context, name, change.catalog.backups, change.catalog.with_backup(name, backup))
        entry = name_entry(BACKUP, name)
        if entry in change.catalog.overridden and entry in list_held(context.array.remote.conflicts):
            text = f"any recovery points of the other site's {name} expire as new ones arrive"
            losses.append(Loss(LossKind.SNAPSHOTS, name, text))
        action = f"back up {volumes} to {backup.vault} {format_timing(backup.every_seconds, backup.at_seconds)}"
        old = change.catalog.backups.get(name)
        if old is not None and request.token is not None:
            losses += _list_replaced_backup(name, old, backup)
        backup = _keep_site(context, name, backup, old)
        is_unchanged = backup == old and entry not in change.catalog.overridden
        await context.present(Plan() if is_unchanged else Plan((action,), tuple(losses)))
        await change.commit(lambda catalog: catalog.with_backup(name, backup), entry)
    result = _describe(change, ScheduleKind.BACKUP, name)
    if old is not None and backup.every_seconds > old.every_seconds:
        note = f"{backup.vault} warns after the shorter interval, until pairvol backup expect is run there"
        result = replace(result, notes=(*result.notes, note))
    return replace(result, notes=(*result.notes, *_describe_omitted(context, name)))


def _list_replaced_backup(name: str, old: BackupSchedule, new: BackupSchedule) -> tuple[Loss, ...]:
    """Return the protection that ends with the backup ``old``."""
    before = VaultToken.decode(old.token)
    after = VaultToken.decode(new.token)
    # A vault that has moved keeps its fingerprint, and one that was set up again has taken the old one's address.
    if before.fingerprint == after.fingerprint or before.address == after.address:
        return _list_interval_losses(LossKind.REDUNDANCY, BACKUP, name, old, new)
    text = f"{name} has only one vault, so its backups to {old.vault} end (a restore from there needs --vault TOKEN)"
    return (Loss(LossKind.REDUNDANCY, old.vault, text),)


def _describe_omitted(context: Context, name: str) -> Iterator[str]:
    """Yield a note if the backup ``name`` has only a part of a group, and no backup has the rest."""
    groups = context.array.volumes.groups
    backed_up = {each.volume for other in context.catalog.version.catalog.backups for each in groups.select(other)}
    included = {each.volume for each in groups.select(name)}
    for group in groups.by_name.values():
        if included.intersection(group.volumes) and (rest := [each for each in group.volumes if each not in backed_up]):
            yield (
                f"no backup has {list_names(rest)} of group {group.name}; for points at which all of its volumes are"
                f" consistent, remove this backup, and add one of {group.name}"
            )


def _is_own_vault(context: Context, token: str) -> bool:
    service = context.scheduler.vault_service
    return service is not None and service.settings.fingerprint == VaultToken.decode(token).fingerprint


def _parse_backup(context: Context, request: BackupAddRequest, old: BackupSchedule | None) -> BackupSchedule:
    if old is None and request.token is None:
        raise UserError("the vault's token is missing", fix="add it after NAME; pairvol backup vault prints it there")
    every_seconds, at_seconds = _parse_timing(request, old, context.catalog.version.catalog.backups.values())
    old = old or BackupSchedule("", parse_interval(DEFAULT_INTERVAL, "--every"), "", "")
    return BackupSchedule(
        context.array.config.serial,
        every_seconds or old.every_seconds,
        old.vault,
        old.token if request.token is None else VaultToken.decode(request.token).encode(),
        old.bytes_per_second if request.rate is None else parse_copy_rate(request.rate, "--rate"),
        at_seconds,
        old.restored_at,
    )


@handles(BACKUP_REMOVE)
async def remove_backup(context: Context, request: BackupRemoveRequest) -> ScheduleResult:
    """End the backups of a volume or group, or stop expecting them. The recovery points stay."""
    name = check_backup_name(request.name)
    service = context.scheduler.vault_service
    entry = name_entry(BACKUP, name)
    if request.received:
        async with context.this_site():
            await _stop_expecting(context, name)
        context.scheduler.update()
        return ScheduleResult(name, None)
    notes = []
    async with changing_catalog(context, needs_peer=False) as change:
        recovered = [each.name for each in find_served(context.array, name) if each.config.needs_backup]
        if name in change.catalog.backups:
            vault = change.catalog.backups[name].vault
            loss = Loss(LossKind.REDUNDANCY, name, f"later writes to {name} do not reach {vault}")
            job = context.scheduler.list_backups().get(name)
            suffix = job.inventory.suffix if job and job.inventory else ""
            notes.append(f"so that {vault} expects no more, run there: pairvol backup remove {name}{suffix} --received")
            await context.present(Plan((f"end the backups of {name}, and keep its recovery points",), (loss,)))
            await change.commit(lambda catalog: catalog.with_backup(name, None), entry)
        elif entry in change.catalog.overridden:
            await context.present(Plan((f"accept that the backups of {name} have ended",)))
            await change.commit(lambda catalog: catalog, entry)
        elif service is not None and name in service.vault.list_points():
            await _stop_expecting(context, name)
        elif recovered:
            await context.present(Plan((f"stop warning that {name} has no backup",)))
        elif _lacks_backup(context, name):
            await context.present(Plan())
        else:
            raise explain_no_backup(context, name, "backup", "see pairvol backup list")
        for volume in recovered:
            await open_volume(context, volume).clear_needs_backup()
    result = _describe(change, ScheduleKind.BACKUP, name)
    return replace(result, notes=(*result.notes, *notes))


async def _stop_expecting(context: Context, name: str) -> None:
    vault = require_vault(context).vault
    if name not in vault.list_points():
        raise explain_no_backup(context, name, "received backup", "see pairvol backup list")
    await context.present(Plan((f"expect no further backups of {name}, and keep its recovery points",)))
    await vault.retire(name)


def _lacks_backup(context: Context, name: str) -> bool:
    """Return True if ``name`` is a volume or group of a source, and no backup includes any of its volumes."""
    members = find_served(context.array, name)
    backups = context.catalog.version.catalog.backups
    backed_up = [each for other in backups for each in find_served(context.array, other)]
    return bool(members) and not any(each in backed_up for each in members)


@handles(BACKUP_RUN)
async def run_backup(context: Context, request: BackupRequest) -> RecoveryPoint:
    """Add a recovery point at the primary site now, and wait for it. The transfer holds no lock."""
    job = _find_job(context, request.name)
    link = context.array.peer
    if context.is_dry_run:  # the transfer would fail without the vault, which both sites must reach
        with job.connect() as vault:
            await vault.call(LIST, ListRequest(job.name))
    if job.status.is_active or link is None or link.rpc is None:
        await context.present(await context.run(_plan_run, request))
        return await _wait_for_point(context, job)
    await context.present(await context.peer.run(_plan_run, request))
    peer = replace(context.peer, timeout_seconds=None)
    line = f"{peer.site} is backing up {job.name}; pairvol health shows the progress"
    point = await report_while(context, peer.run(_run, request), lambda: line)
    if job.status.damaged_point:
        await job.refresh_damage()
        context.scheduler.update()
    return point


def _find_job(context: Context, name: str) -> BackupJob:
    scheduler = context.scheduler
    if (job := scheduler.list_backups().get(check_name(name, "NAME"))) is None:
        if scheduler.vault_service is not None and name in scheduler.vault_service.vault.list_points():
            raise UserError(f"{context.site} only receives the backups of {name}", fix="run the command at the source")
        raise explain_no_backup(context, name, "backup", f"add one with pairvol backup add {name} TOKEN")
    return job


@step("backup.plan-run", is_read_only=True)
async def _plan_run(context: Context, request: BackupRequest) -> Plan:
    if not (job := _find_job(context, request.name)).status.is_active:
        raise UserError(f"no reachable site is the primary site of {job.name}", fix="see pairvol health")
    members = list_members(context.array, job.name)
    check_consistent(context.array, [each.name for each in members])
    for volume in members:
        describe_source(volume)  # for its refusal
    return Plan((f"send the changes of {job.name} from {context.site} to {job.schedule.vault}",))


@step("backup.run", needs_lock=False)
async def _run(context: Context, request: BackupRequest) -> RecoveryPoint:
    return await _wait_for_point(context, _find_job(context, request.name))


async def _wait_for_point(context: Context, job: BackupJob) -> RecoveryPoint:
    def describe_progress() -> Progress:
        status = job.status
        text = f"backing up {job.name}" if status.total_bytes else f"waiting for {status.vault}"
        return Progress(text, status.done_bytes, status.total_bytes or 0)

    try:
        return await report_while(context, job.run_now(), describe_progress)
    finally:
        context.scheduler.update()


def check_backup_name(text: str) -> str:
    """Return ``text`` if it is a valid ``NAME`` or, as a vault has them, ``NAME@SOURCE``. Raises UserError."""
    for part in text.split("@", 1):
        check_name(part, "NAME")
    return text


def explain_no_backup(context: Context, name: str, missing: str, fix: str) -> UserError:
    """Return the error that ``name`` has no ``missing`` object, or else that it is backed up with its group."""
    service = context.scheduler.vault_service
    points = {} if service is None else service.vault.list_points()
    volumes = {group: [shape.name for shape in each[-1].volumes] for group, each in points.items()}
    for group in context.catalog.version.catalog.backups:
        volumes[group] = [each.name for each in find_served(context.array, group)]
    if others := [each for each in points if each.startswith(f"{name}@")]:
        return UserError(f"the first source has no backup {name}", fix=f"give {' or '.join(others[:3])} instead")
    for group, names in volumes.items():
        if group != name and name in names:
            return UserError(f"volume {name} is backed up with its group {group}", fix=f"give {group} instead")
    if separate := [each for each in context.array.volumes.groups.expand([name]) if each != name and each in volumes]:
        problem = f"group {name} has no {missing}, because its volumes are backed up separately"
        return UserError(problem, fix=f"give one of them: {', '.join(separate)}")
    return UserError(f"there is no {missing} of {name[:80]}", fix=fix)


def connect(context: Context, name: str | None, token: str | None) -> list[AbstractContextManager[VaultAccess]]:
    """Return the vault of ``token``, or else that of the backup ``name``, or else all known ones. Raises UserError.

    Instead of a token, ``token`` can be the absolute path of a vault's directory.
    """
    if token is not None and token.startswith("/"):
        context.require_local("--vault DIRECTORY")
        return [CopiedVault(Path(token))]
    if token is not None:
        if not context.is_administrator:  # the token makes the array connect to any address
            raise UserError("--vault needs an administrator", fix="omit it", code=ErrorCode.FORBIDDEN)
        return [VaultClient(VaultToken.decode(token))]
    backups = context.catalog.version.catalog.backups
    service = context.scheduler.vault_service
    sites = {each.token: each.vault for key, each in backups.items() if name not in backups or key == name}
    own = (
        [] if service is None or name in backups or not _is_own_administrator(context) else [nullcontext(service.vault)]
    )
    if name is not None and not (own or sites):
        raise UserError(
            f"there is no backup of {name}",
            fix=f"add one with pairvol backup add {name} TOKEN, or name the vault of an earlier one with --vault TOKEN",
        )
    others = {token: site for token, site in sites.items() if not (own and _is_own_vault(context, token))}
    return [*own, *(VaultClient(VaultToken.decode(token), site) for token, site in others.items())]


@handles(BACKUP_LIST)
async def list_backups(context: Context, request: BackupListRequest) -> BackupList:
    """Return the backups with the newest recovery point of each, or all points of one backup or volume."""
    name = request.name and check_backup_name(request.name)
    errors: list[str] = []

    async def list_points(connection: AbstractContextManager[VaultAccess]) -> list[ListedPoint]:
        try:
            with connection as vault:
                found = await (list_named(vault, name) if name else vault.call(LIST, ListRequest()))
        except UserError as error:
            errors.append(str(error))
            return []
        return [
            ListedPoint(**asdict(each), vault=found.site, age_seconds=found.now - each.created_at)
            for each in found.points
        ]

    lists = await asyncio.gather(*map(list_points, connect(context, name, request.token)))
    statuses = [each for each in context.scheduler.update() if each.kind is not ScheduleKind.SNAPSHOT]
    statuses = [each for each in statuses if name in (None, each.name)]
    if name is not None and not (any(lists) or statuses or errors):
        raise explain_no_backup(context, name, "recovery point", "omit the name to list all backups")
    points = tuple(each for points in lists for each in points)
    return BackupList(tuple(statuses), points, tuple(errors), is_summary=name is None)


def require_vault(context: Context) -> VaultService:
    """Return this array's vault. Raises UserError if it has none, or if the caller may not be its administrator.

    The API's tokens are in the catalog, so a site that has joined the vault can issue one.
    """
    if (service := context.scheduler.vault_service) is None:
        raise UserError(
            f"{context.site} is not a vault", fix="run the command at the vault; pairvol init --vault sets one up"
        )
    if not _is_own_administrator(context):
        context.require_local("at a vault with a second site, this command")
    return service


def _is_own_administrator(context: Context) -> bool:
    return context.is_local or context.array.peer is None
