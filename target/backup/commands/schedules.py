"""The commands ``backup add``, ``remove``, ``run`` and ``list``. [IO]"""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace

from msgspec.structs import asdict

from storage_model.errors import UserError, list_names
from storage_model.options.sizes import parse_copy_rate
from storage_model.options.token import VaultToken
from storage_model.shell import format_command
from target.api.commands.schedule import ScheduleResult
from target.api.plan import Loss, LossKind, Plan
from target.api.progress import Progress
from target.api.schedule_status import ScheduleKind
from target.array.snapshot_operations import check_consistent
from target.backup.data_path.transport import TOKEN_REVOKED, VaultClient
from target.backup.lookup import check_backup_name, connect, explain_no_backup, is_own_vault, require_vault
from target.backup.model.policy import MAX_HOLDS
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
from target.backup.service import get_backups
from target.backup.source.job import BackupJob, describe_source
from target.catalog.catalog import BACKUP, BackupSchedule, Catalog, name_entry
from target.catalog.periods import format_timing, parse_interval
from target.configuration.rules import list_held
from target.configuration.volumes import check_name
from target.management.commands.catalog_change import changing_catalog
from target.management.commands.snapshot_schedules import (
    check_can_schedule,
    describe_change,
    keep_site,
    list_interval_losses,
    parse_timing,
)
from target.management.commands.snapshots import report_while
from target.management.commands.volume_facts import open_volume
from target.management.execution.context import Context, handles, step
from target.management.execution.scheduled_job import find_served, list_members


@handles(BACKUP_ADD)
async def add_backup(context: Context, request: BackupAddRequest) -> ScheduleResult:
    """Start to back up a volume or group, or change the settings of its backup."""
    name = check_name(request.name, "NAME")
    backups = context.catalog.version.catalog.backups
    old = backups.get(name)
    backup = _parse_backup(context, request, old)
    members = check_can_schedule(context, name, backups, context.catalog.version.catalog.with_backup(name, backup))
    volumes = ", ".join(describe_source(each).name for each in members)

    # Test a given token, and find out what the backup would displace at that vault.
    token = VaultToken.decode(backup.token)
    losses: list[Loss] = []
    others: list[str] = []
    if request.token is not None:
        with VaultClient(token) as vault:  # without the locks, because the vault may be slow
            inventory = await vault.call(LIST, ListRequest(name))
        backup = replace(backup, vault=inventory.site)
        if old is not None and await _is_replaced(VaultToken.decode(old.token), token):
            sharing = [other for other, each in backups.items() if each.token == old.token and other != name]
            others = await _select_continued(context, token, sharing)
        if is_own_vault(context, backup.token):
            text = f"{context.site} is its own vault, so {name} and its backups are lost together"
            losses.append(Loss(LossKind.REDUNDANCY, name, text))
        is_new_vault = old is None or VaultToken.decode(old.token).fingerprint != token.fingerprint
        if inventory.last_site and is_new_vault:
            text = f"the recovery points of an earlier {name} from {inventory.last_site} expire as new ones arrive"
            losses.append(Loss(LossKind.SNAPSHOTS, name, text))

    # Check again under the locks, because the catalog may have changed meanwhile.
    async with changing_catalog(context, needs_peer=False) as change:
        check_can_schedule(context, name, change.catalog.backups, change.catalog.with_backup(name, backup))
        entry = name_entry(BACKUP, name)
        # Both sites have defined this backup, and the conflict has paused it. This command resumes it.
        if entry in change.catalog.overridden and entry in list_held(context.array.remote.conflicts):
            text = f"any recovery points of the other site's {name} expire as new ones arrive"
            losses.append(Loss(LossKind.SNAPSHOTS, name, text))
        action = f"back up {volumes} to {backup.vault} {format_timing(backup.every_seconds, backup.at_seconds)}"
        old = change.catalog.backups.get(name)
        if old is not None and request.token is not None:
            losses += _list_replaced_backup(name, old, backup)

        backup = keep_site(context, name, backup, old)
        is_unchanged = backup == old and entry not in change.catalog.overridden
        actions = [action, *(f"use that token for {other} too" for other in others)]
        await context.present(Plan() if is_unchanged else Plan(tuple(actions), tuple(losses)))
        await change.commit(lambda catalog: _with_token(catalog, others, backup.token).with_backup(name, backup), entry)

    result = describe_change(change, ScheduleKind.BACKUP, name)
    if others:
        result = replace(result, notes=(*result.notes, f"the token has replaced that of {list_names(others)} too"))
    if old is not None and backup.every_seconds > old.every_seconds:
        note = f"{backup.vault} warns after the shorter interval, until pairvol backup expect is run there"
        result = replace(result, notes=(*result.notes, note))
    return replace(result, notes=(*result.notes, *_describe_omitted(context, name)))


async def _is_replaced(old: VaultToken, new: VaultToken) -> bool:
    """Return True if the vault that has accepted ``new`` has moved away from ``old``, or has revoked it."""
    if old == new or old.fingerprint != new.fingerprint:
        return False
    if old.secret == new.secret:
        return True
    try:
        with VaultClient(replace(old, address=new.address)) as vault:
            await vault.call(LIST, ListRequest())
    except UserError as error:
        return TOKEN_REVOKED in error.problem
    return False


async def _select_continued(context: Context, token: VaultToken, names: Sequence[str]) -> list[str]:
    """Return the backups among ``names`` whose newest point under ``token`` is from this installation.

    Any other would start a new history, or displace that of another source, so it needs a command of its own.
    """
    sites = context.site, context.array.config.peer_site_name
    with VaultClient(token) as vault:
        return [name for name in names if (await vault.call(LIST, ListRequest(name))).last_site in filter(None, sites)]


def _with_token(catalog: Catalog, names: Sequence[str], token: str) -> Catalog:
    for name in catalog.backups.keys() & names:
        catalog = catalog.with_backup(name, replace(catalog.backups[name], token=token))
    return catalog


def _list_replaced_backup(name: str, old: BackupSchedule, new: BackupSchedule) -> tuple[Loss, ...]:
    """Return the protection that ends with the backup ``old``."""
    before = VaultToken.decode(old.token)
    after = VaultToken.decode(new.token)
    # A vault that has moved keeps its fingerprint, and one that was set up again has taken the old one's address.
    if before.fingerprint == after.fingerprint or before.address == after.address:
        return list_interval_losses(LossKind.REDUNDANCY, BACKUP, name, old, new)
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


def _parse_backup(context: Context, request: BackupAddRequest, old: BackupSchedule | None) -> BackupSchedule:
    if old is None and request.token is None:
        raise UserError("the vault's token is missing", fix="add it after NAME; pairvol backup vault prints it there")

    others = context.catalog.version.catalog.backups.values()
    every_seconds, at_seconds = parse_timing(request.every, request.at, old, others)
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
    service = get_backups(context).vault_service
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
            # These sites send the backup.
            vault = change.catalog.backups[name].vault
            loss = Loss(LossKind.REDUNDANCY, name, f"later writes to {name} do not reach {vault}")
            job = get_backups(context).list_jobs().get(name)
            suffix = job.inventory.suffix if job and job.inventory else ""
            command = format_command("pairvol backup remove {} --received", name + suffix)
            notes.append(f"so that {vault} expects no more, run there: {command}")
            await context.present(Plan((f"end the backups of {name}, and keep its recovery points",), (loss,)))
            await change.commit(lambda catalog: catalog.with_backup(name, None), entry)
        elif entry in change.catalog.overridden:
            # A merge of the two sites' catalogs has ended it, and health reports that as a conflict.
            await context.present(Plan((f"accept that the backups of {name} have ended",)))
            await change.commit(lambda catalog: catalog, entry)
        elif service is not None and name in service.vault.list_points():
            # This site only receives it.
            await _stop_expecting(context, name)
        elif recovered:
            # The volumes were restored from a vault, so health expects a new backup of them.
            await context.present(Plan((f"stop warning that {name} has no backup",)))
        elif _lacks_backup(context, name):
            # There is no backup to remove. Succeed, so that the command can be repeated.
            await context.present(Plan())
        else:
            raise explain_no_backup(context, name, "backup", "see pairvol backup list")

        for volume in recovered:
            await open_volume(context, volume).clear_needs_backup()

    result = describe_change(change, ScheduleKind.BACKUP, name)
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
    hold = await _plan_hold(context, job)

    if job.status.is_active or link is None or link.rpc is None:
        await context.present(await context.run(_plan_run, request) + hold)
        return await _wait_for_point(context, job)

    # The connected peer may be the primary site. Its transfer can take any time.
    await context.present(await context.peer.run(_plan_run, request) + hold)
    peer = replace(context.peer, timeout_seconds=None)
    line = f"{peer.site} is backing up {job.name}; pairvol health shows the progress"
    point = await report_while(context, peer.run(_run, request), lambda: line)
    if job.status.damaged_point:
        await job.refresh_damage()
        context.scheduler.update()
    return point


async def _plan_hold(context: Context, job: BackupJob) -> Plan:
    """Return the loss if the vault cannot hold another manual point. A dry run raises UserError without the vault."""
    try:
        with job.connect() as vault:
            inventory = await vault.call(LIST, ListRequest(job.name))
    except UserError:
        if context.is_dry_run:  # the transfer would fail too, because both sites must reach the vault
            raise
        return Plan()  # the transfer reports it, also to health
    if inventory.can_hold_manual:
        return Plan()
    text = (
        f"the new point can expire like a scheduled one, because {inventory.site} holds {MAX_HOLDS} manual points of"
        f" {job.name} already (pairvol backup release ends a hold there)"
    )
    return Plan(losses=(Loss(LossKind.SNAPSHOTS, job.name, text),))


def _find_job(context: Context, name: str) -> BackupJob:
    backups = get_backups(context)
    if (job := backups.list_jobs().get(check_name(name, "NAME"))) is None:
        if backups.vault_service is not None and name in backups.vault_service.vault.list_points():
            raise UserError(f"{context.site} only receives the backups of {name}", fix="run the command at the source")
        raise explain_no_backup(
            context, name, "backup", format_command("add one with pairvol backup add {} TOKEN", name)
        )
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


@handles(BACKUP_LIST)
async def list_backups(context: Context, request: BackupListRequest) -> BackupList:
    """Return the backups with the newest recovery point of each, or all points of one backup or volume."""
    name = request.name and check_backup_name(request.name)
    errors: list[str] = []

    async def list_points(connection: AbstractContextManager[VaultAccess]) -> list[ListedPoint]:
        try:
            with connection as vault:
                inventory = await (list_named(vault, name) if name else vault.call(LIST, ListRequest()))
        except UserError as error:
            errors.append(str(error))
            return []
        return [
            ListedPoint(**asdict(point), vault=inventory.site, age_seconds=inventory.now - point.created_at)
            for point in inventory.points
        ]

    points_by_vault = await asyncio.gather(*map(list_points, connect(context, name, request.token)))
    points = tuple(point for listed in points_by_vault for point in listed)

    statuses = [each for each in context.scheduler.update() if each.kind is not ScheduleKind.SNAPSHOT]
    statuses = [each for each in statuses if name in (None, each.name)]
    if name is not None and not (points or statuses or errors):
        raise explain_no_backup(context, name, "recovery point", "omit the name to list all backups")
    return BackupList(tuple(statuses), points, tuple(errors), is_summary=name is None)
