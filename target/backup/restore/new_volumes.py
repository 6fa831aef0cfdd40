"""New local volumes with the data of a recovery point, for ``backup restore`` and ``backup promote``. [IO]

1. The command stores its intent. One write of the site record then adds all volumes, hidden and with their point.
2. A restore copies the point. A copy sends only the regions that differ, so one that is repeated continues. A promotion
   copies nothing, because its volumes read from the point (``target.snapshots.backed_volume``).
3. One write of the site record shows all volumes to hosts.

After an interruption, the intent repeats steps 2 and 3 for the volumes that are still hidden. It erases them instead if
its job is cancelled, or if a later attempt cannot succeed.
"""

import asyncio
import logging
import os
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractContextManager, asynccontextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from storage_model.errors import UserError
from storage_model.formats import Request
from storage_model.options.sizes import format_bytes
from storage_model.pair.restored_wwid import make_restored_wwid
from storage_model.volume import SpaceExhausted, VolumeError
from target.api.commands.volumes import VolumeResult
from target.api.plan import Loss, LossKind, Plan, SpaceNeed
from target.array.serving.served_volume import ServedVolume
from target.backup.data_path.copier import measure_data
from target.backup.data_path.images import VaultImage, VolumeImage
from target.backup.data_path.transfer import name_point
from target.backup.data_path.transport import VaultClient
from target.backup.lookup import connect, require_vault
from target.backup.model.protocol import LEASE, LIST, ListRequest, PointRequest, RecoveryPoint, VaultAccess, VolumeShape
from target.backup.model.requests import BackupRestoreResult, PromoteRequest
from target.backup.restore.recovery_points import (
    describe_point,
    download_point,
    hold_for_restore,
    is_damage_accepted,
    plan_damage,
    release_after_restore,
)
from target.backup.source.newer_backups import plan_beside_promotion
from target.backup.vault.copied_vault import CopiedVault
from target.catalog.groups import Member
from target.catalog.settings import Mode, VolumeSettings
from target.configuration.derivation import check_volume
from target.configuration.site_record import Store, VolumeRecord
from target.configuration.volumes import Pending, PointUse, SourcePoint, check_name
from target.management.commands.catalog_change import CatalogChange
from target.management.commands.snapshots import report_while
from target.management.commands.volume.grouping import find_group_fence, plan_inherited_backups
from target.management.commands.volume.lun_choice import choose_local_lun
from target.management.commands.volume.outcome import describe_result
from target.management.commands.volume.pairing import plan_inherited_hosts
from target.management.commands.volume_facts import inspect_sites, open_volume
from target.management.execution.context import Context, Wait, intent
from target.management.execution.space import list_store_needs
from target.management.reconcile.site_volume import SiteVolume, abandon_restored, create_volumes, show_restored
from target.volumes.companions.volume_identity import generate_volume_id
from target.volumes.store_access import access_store

log = logging.getLogger("pairvol.backup")

STUCK_SECONDS = 30.0
"""How long a repeated command waits for a restore whose attempts fail."""


class _Order(Request, frozen=True):
    """The intent to complete the volumes whose ``source_point`` has ``restore_id``."""

    restore_id: str
    point: RecoveryPoint
    token: str | None
    """That of the vault, or the path of its copy, or None if this array is the vault."""
    accepts_damage: bool
    ends_backup: bool
    """True if the source is lost, so that this vault is to expect no further points from it."""

    @property
    def subject(self) -> str:
        return _name_subject(self.point, self.restore_id)


def _name_subject(point: RecoveryPoint, restore_id: str) -> str:
    return f"{point.name} ({restore_id})"


@dataclass(frozen=True, slots=True)
class NewVolumes:
    """The planned volumes of ``point``, by their new names. ``notes`` name the ways in which they differ from it."""

    point: RecoveryPoint
    shapes: dict[str, VolumeShape]
    records: dict[str, VolumeRecord]
    plan: Plan
    notes: tuple[str, ...] = ()

    def with_notes(self, notes: Sequence[str]) -> NewVolumes:
        plan = self.plan + Plan(tuple(f"accept that {each}" for each in notes))
        return replace(self, plan=plan, notes=tuple(dict.fromkeys((*self.notes, *notes))))

    def with_torn_groups(self, context: Context) -> NewVolumes:
        """Add a note for each volume that joins a group whose other volumes keep their data."""
        groups = context.array.volumes.groups.by_name
        notes = [
            f"group {group} is torn, because {name} is from another time than {', '.join(groups[group].volumes)}"
            for name, record in self.records.items()
            if (group := record.settings.group) in groups
        ]
        return self.with_notes(notes)


# The plan


def name_volumes(point: RecoveryPoint, new_name: str | None) -> dict[str, VolumeShape]:
    """Return the volumes of ``point`` by their new names. Raises UserError."""
    if new_name is None:
        return {check_name(each.name, "volume name"): each for each in point.volumes}
    prefix = check_name(new_name, "--as")
    return {
        check_name(f"{prefix}-{each.name}" if point.volumes[1:] else prefix, "--as"): each for each in point.volumes
    }


async def plan_new_volumes(
    context: Context, vault: VaultAccess, point: RecoveryPoint, request: PromoteRequest, use: PointUse
) -> NewVolumes:
    """Plan a new local volume for each volume of ``point``. Raises UserError.

    ``use`` selects whether the volumes get a copy of the data, or read it from the point on demand (a promotion or a
    drill). Only a copy needs the data to be measured, so the other plans are fast at any size.
    """
    shapes = name_volumes(point, request.new_name)
    restore_id = uuid.uuid4().hex[:12]
    records: dict[str, VolumeRecord] = {}
    needs: dict[str, tuple[SpaceNeed, ...]] = {}
    notes: list[str] = []
    newest_id = await _find_newest_id(vault, point) if use is PointUse.BACKING else ""

    # Each volume is first planned as thin. It stays hidden from hosts until it has the point's data.
    for name, shape in shapes.items():
        group = _choose_group(context, point, shape, request.new_name, notes)
        if shape.is_quorum and group not in ("", name) and _has_quorum_disk(context, group, records):
            notes.append(f"volume {name} is in no group, because {group} already has a quorum disk")
            group = ""
        _check_name_is_free(context, name, group)

        settings = replace(shape.settings.without_pair(group), is_thin=True)  # until _try_provision finds the space
        store = await _choose_store(context, name, settings, request.directory)
        source = SourcePoint(point.name, point.id, point.point, shape.name, shape.size_bytes, use, restore_id)
        records[name] = VolumeRecord(
            settings,
            store,
            pending=Pending.RESTORE,
            needs_backup=request.new_name is None,
            source_point=source,
            promoted_from=point.name if use is PointUse.BACKING else "",
            promoted_after=newest_id,
        )
        check_volume(name, records[name])  # its settings come from another machine
        needs[name] = () if source.is_backing else await _list_copy_needs(context, vault, point, shape, store)

    # Only now is the space known that all data needs. Full provisioning gets what is left.
    for name, shape in shapes.items():
        if not shape.is_thin and (reason := await _try_provision(context, name, records, needs)):
            notes.append(f"volume {name} is thin, and not fully provisioned, because {reason}")

    plan = Plan(space=tuple(need for each in needs.values() for need in each))
    for name, record in records.items():
        plan += await _plan_volume(context, point, name, record, is_renamed=request.new_name is not None)
    plan += plan_damage(point) if use is PointUse.COPY else _plan_unreadable(point)
    if use is PointUse.COPY and request.new_name is None:
        plan += await plan_beside_promotion(context, vault, point)
    return NewVolumes(point, shapes, records, plan).with_notes(notes)


async def _find_newest_id(vault: VaultAccess, point: RecoveryPoint) -> str:
    """Return the ID of the newest point of the backup that has ``point``."""
    return (point, *(await vault.call(LIST, ListRequest(point.name))).points)[-1].id


def _choose_group(
    context: Context, point: RecoveryPoint, shape: VolumeShape, new_name: str | None, notes: list[str]
) -> str:
    """Return the group of a new volume, or "". Add to ``notes`` if it cannot have its own."""
    groups = context.array.volumes.groups
    if new_name is not None:
        group = new_name if point.volumes[1:] else ""
        is_taken = group in groups.names
    else:
        is_alone = shape.group == shape.name and not point.volumes[1:] and shape.group not in groups.by_name
        group = "" if is_alone else shape.group or ""
        is_taken = group in groups.names and group not in groups.by_name

    if is_taken:
        notes.append(f"the new volumes are in no group, because {context.site} already has a volume or group {group}")
    return "" if is_taken else group


def _has_quorum_disk(context: Context, group: str, planned: Mapping[str, VolumeRecord]) -> bool:
    """Return True if ``group`` has a quorum disk among the site's volumes, or among the ``planned`` ones."""
    members = [*context.array.volumes.groups.members.values()]
    members += [Member.of(name, record.settings) for name, record in planned.items()]
    return any(each.is_quorum and each.group == group for each in members)


def _check_name_is_free(context: Context, name: str, group: str) -> None:
    groups = context.array.volumes.groups
    if name in groups.names.difference([group]).union(groups.members, context.catalog.version.catalog.volumes):
        raise UserError(f"{context.site} already has a volume or group {name}", fix="choose another name with --as")


async def _choose_store(context: Context, name: str, settings: VolumeSettings, directory: str | None) -> Store:
    volume = open_volume(context, name)
    if directory is None:
        return await volume.choose_store(settings)
    path = Path(directory, f"{name}.img")
    if await access_store(path, partial(os.path.lexists, path)):
        raise UserError(f"{path} exists", fix="choose another --directory, or another name with --as")
    return Store(file=str(await volume.choose_file(settings, str(path))))


async def _list_copy_needs(
    context: Context, vault: VaultAccess, point: RecoveryPoint, shape: VolumeShape, store: Store
) -> tuple[SpaceNeed, ...]:
    if store.file is None:
        return ()
    scan = measure_data(VaultImage(vault, point.name, point.id, shape.name), shape.size_bytes)
    data_bytes = await report_while(context, scan, lambda: f"measuring {describe_point(point)}")
    return await list_store_needs(context.array, Path(store.file), min(data_bytes, shape.size_bytes))


async def _try_provision(
    context: Context, name: str, records: dict[str, VolumeRecord], needs: dict[str, tuple[SpaceNeed, ...]]
) -> str:
    """Make the planned volume ``name`` fully provisioned, or return the reason why it stays thin."""
    record = records[name]
    size_bytes = record.settings.size_bytes
    if record.store.file is None:
        return "a Ceph pool reserves no space"
    if record.source_point is not None and record.source_point.use is PointUse.DRILL:
        return "a drill must not fill the vault"

    full = {**needs, name: await list_store_needs(context.array, Path(record.store.file), size_bytes)}
    if not await context.has_space(need for each in full.values() for need in each):
        return f"its file system does not have {format_bytes(size_bytes)} free"
    needs.update(full)
    records[name] = replace(record, settings=replace(record.settings, is_thin=False))
    return ""


async def _plan_volume(
    context: Context, point: RecoveryPoint, name: str, record: VolumeRecord, *, is_renamed: bool
) -> Plan:
    (here,) = await inspect_sites([context], name)
    plan = Plan((f"add volume {name} in {record.store.location}, with the data of {describe_point(point)}",))
    plan += plan_inherited_hosts(CatalogChange(context, None), name, [here], here)
    if name != point.name:
        plan += plan_inherited_backups(context, name, [here], record.settings.group if is_renamed else "")
    return plan


def _plan_unreadable(point: RecoveryPoint) -> Plan:
    text = f"hosts get MEDIUM ERROR for the damaged data of {describe_point(point)} ({point.problem})"
    return Plan(losses=(Loss(LossKind.DATA, name_point(point), text),) if point.damaged else ())


# The execution


async def add_new_volumes(
    context: Context, vault: VaultAccess, planned: NewVolumes, *, ends_backup: bool = False
) -> BackupRestoreResult:
    """Add the volumes of a plan that has been presented, and wait until hosts see them. Raises UserError."""
    async with adding_volumes(context, vault, planned, ends_backup=ends_backup) as complete:
        return await complete()


@asynccontextmanager
async def adding_volumes(
    context: Context, vault: VaultAccess, planned: NewVolumes, *, ends_backup: bool = False
) -> AsyncIterator[Callable[[], Awaitable[BackupRestoreResult]]]:
    """Store the intent and add the hidden volumes. The block must call the yielded function, which completes them."""
    source = next(iter(planned.records.values())).source_point
    assert source is not None
    accepts_damage = is_damage_accepted(context, planned.point)
    order = _Order(source.restore_id, planned.point, _find_token(vault), accepts_damage, ends_backup)

    async def complete() -> BackupRestoreResult:
        point = await _complete(context, vault, order)
        return await _describe(context, point, planned.shapes, planned.notes)

    async with context.intending(resume_restore, order.subject, order):
        try:
            async with context.this_site():
                await _create(context, planned)
            _set_problem(context, order, "")
            yield complete
        except asyncio.CancelledError:
            await _on_cancelled(context, order)
            raise


async def _on_cancelled(context: Context, order: _Order) -> None:
    if context.job.cancelled_by is not None:  # otherwise the array is stopping
        await _give_up(context, order, f"cancelled by {context.job.cancelled_by}")


def _find_token(vault: VaultAccess) -> str | None:
    if isinstance(vault, CopiedVault):
        return str(vault.path)
    return vault.token.encode() if isinstance(vault, VaultClient) else None


async def _create(context: Context, planned: NewVolumes) -> None:
    """Add the hidden volumes. Their names are checked again, because the plan was made without the lock."""
    records: dict[SiteVolume, VolumeRecord] = {}
    for name, record in planned.records.items():
        _check_name_is_free(context, name, record.settings.group)
        lun = await choose_local_lun(context, name, [each.settings.lun for each in records.values()])
        records[open_volume(context, name)] = replace(record, settings=replace(record.settings, lun=lun))
    await create_volumes(records)


def _list_volumes(context: Context, order: _Order, pending: Pending | None) -> dict[str, SourcePoint]:
    """Return the volumes of ``order`` that have the mark ``pending``, each with its point."""
    return {
        name: point
        for name, record in context.record.volumes.items()
        if (point := record.source_point) and point.restore_id == order.restore_id and record.pending is pending
    }


@intent("backup restore")
async def resume_restore(context: Context, request: _Order) -> None:
    """Complete a restore or a promotion that has added its volumes."""
    await _erase(context, request)
    if _list_volumes(context, request, Pending.RESTORE) or _list_volumes(context, request, None):
        try:
            with _connect(context, request) as vault:
                await _complete(context, vault, request)
        except asyncio.CancelledError:
            await _on_cancelled(context, request)
            raise
    elif request.token is not None:  # it has been completed or given up
        with _connect(context, request) as vault:
            await release_after_restore(vault, request.point, request.restore_id)


def _connect(context: Context, order: _Order) -> AbstractContextManager[VaultAccess]:
    if order.token is None:
        return nullcontext(require_vault(context).vault)
    return connect(context, order.point.name, order.token)[0]


async def _complete(context: Context, vault: VaultAccess, order: _Order) -> RecoveryPoint:
    """Fill and show the hidden volumes of ``order``. Return the point, with its damage. Raises UserError."""
    point = order.point
    if _list_volumes(context, order, Pending.RESTORE):
        point = await _fill_or_give_up(context, vault, order)
        async with context.this_site():
            for name in _list_volumes(context, order, Pending.RESTORE):  # so that their backups continue the history
                await context.array.volumes[name].set_wwid(make_restored_wwid(generate_volume_id()))
            await show_restored(_open_hidden(context, order))

    await release_after_restore(vault, point, order.restore_id)
    if order.ends_backup:
        await require_vault(context).vault.retire(point.name)
        context.scheduler.update()
    return point


async def _fill_or_give_up(context: Context, vault: VaultAccess, order: _Order) -> RecoveryPoint:
    """Fill the hidden volumes. After an error, erase them if a retry cannot succeed, or else leave it to the intent."""
    try:
        return await _fill(context, vault, order)
    except (UserError, VolumeError) as error:
        failure = UserError.of(error)
        _set_problem(context, order, failure.problem)
        if isinstance(error, SpaceExhausted) or await _is_point_lost(vault, order):
            await _give_up(context, order, failure.problem)
            raise failure from None

        names = ", ".join(_list_volumes(context, order, Pending.RESTORE))
        fix = f"the restore continues by itself, and pairvol health shows its state; to give it up, remove {names}"
        raise UserError(failure.problem, fix=fix if names else failure.fix) from None


def _set_problem(context: Context, order: _Order, problem: str) -> None:
    for name in _list_volumes(context, order, Pending.RESTORE).keys() & context.array.volumes.keys():
        context.array.volumes[name].point_problem = problem


async def _is_point_lost(vault: VaultAccess, order: _Order) -> bool:
    """Return True if the vault answers, and no longer has the point, or has damage that nobody has accepted."""
    try:
        points = (await vault.call(LIST, ListRequest(order.point.name))).points
    except UserError:
        return False
    if (point := next((each for each in points if each.id == order.point.id), None)) is None:
        return True
    has_lost_data = any(each.name in point.damaged for each in order.point.volumes)
    return not order.accepts_damage if has_lost_data else bool(point.problem and not point.damaged)


@dataclass(frozen=True)
class _HiddenImage(VolumeImage):
    """The image of a volume that is being restored. It accepts no write once a removal has begun."""

    served: ServedVolume

    async def write(self, regions: list[int], data: bytes | None) -> None:
        if self.served.config.pending is not Pending.RESTORE:
            raise UserError(f"volume {self.served.name} has been removed", fix="see pairvol events")
        await super().write(regions, data)


async def _fill(context: Context, vault: VaultAccess, order: _Order) -> RecoveryPoint:
    """Durably copy the recovery point into the new volumes, which hosts cannot see yet.

    Return the point with any damage that the copy has found.
    """
    # Keep the point from expiring. Without a token, this site is the vault, where the new volumes already pin the
    # point, so the lease only checks that it still exists. A remote vault needs a hold.
    if order.token is None:
        await vault.call(LEASE, PointRequest(order.point.name, order.point.id))
    else:
        hidden = _list_volumes(context, order, Pending.RESTORE)
        # Volumes under new names (--as) need no backup. They are copies, and do not replace the originals.
        is_copy = not any(context.record.volumes[name].needs_backup for name in hidden)
        await hold_for_restore(context, vault, order.point, order.restore_id, is_copy=is_copy)

    # A promoted volume reads from the point, and needs no copy.
    targets: dict[str, _HiddenImage] = {}
    for name, source in _list_volumes(context, order, Pending.RESTORE).items():
        if (served := context.array.volumes.get(name)) is None:
            raise UserError(f"volume {name} is offline", fix="see pairvol health")
        if not source.is_backing:
            targets[source.volume] = _HiddenImage(source.size_bytes, served.filter, served)
    _set_problem(context, order, "")
    if not targets:
        return order.point

    point = await download_point(context, vault, order.point, targets, accepts_damage=order.accepts_damage)
    for target in targets.values():
        flush = target.served.flush_and_stamp(should_flush=True)
        await report_while(context, flush, lambda: "flushing the new volumes")
    return point


def _open_hidden(context: Context, order: _Order) -> list[SiteVolume]:
    return [open_volume(context, name) for name in _list_volumes(context, order, Pending.RESTORE)]


async def _give_up(context: Context, order: _Order, reason: str) -> None:
    """Erase the hidden volumes. If that is interrupted, the intent completes it."""
    if not _list_volumes(context, order, Pending.RESTORE):
        return
    log.warning("the restore of %s is given up, and its volumes are erased: %s", describe_point(order.point), reason)
    with context.job.protected(), suppress(UserError):
        async with context.this_site():
            await abandon_restored(_open_hidden(context, order))
        await _erase(context, order)


async def _erase(context: Context, order: _Order) -> None:
    """Erase those volumes of ``order`` that are being removed before any host has seen them."""
    if _list_volumes(context, order, Pending.REMOVE):
        async with context.this_site():
            for name, source in _list_volumes(context, order, Pending.REMOVE).items():
                if not source.is_backing:
                    await open_volume(context, name).remove(should_erase=True)


async def join_restore(
    context: Context, vault: VaultAccess, point: RecoveryPoint, request: PromoteRequest, rest: Plan | None = None
) -> BackupRestoreResult | None:
    """Wait for an unfinished restore that ``request`` repeats, or return None if there is none. Raises UserError.

    From now on, that restore uses ``vault``, which may have moved. ``rest`` is the plan of the caller's later steps.
    """
    shapes = name_volumes(point, request.new_name)
    records = filter(None, map(context.record.volumes.get, shapes))
    source = next((each.source_point for each in records if each.pending is Pending.RESTORE), None)
    if source is None:
        return None
    if source.id != point.id:
        raise UserError(
            f"{context.site} is still restoring {source.describe()} as {', '.join(shapes)}",
            fix=f"give {source.point} to wait for that, or first remove those volumes",
        )

    # The earlier command's stored intent completes the restore in the background. Update it with this command's vault,
    # and with whether the operator accepts damage.
    earlier = context.find_intent(resume_restore, _name_subject(point, source.restore_id))
    ends_backup = earlier is not None and earlier.ends_backup
    order = _Order(source.restore_id, point, _find_token(vault), is_damage_accepted(context, point), ends_backup)
    names = _list_volumes(context, order, Pending.RESTORE)
    plan = Plan((f"complete the restore of {source.describe()}",)) + plan_damage(point)
    await context.present(plan + (rest or Plan()))
    await context.amend_intent(resume_restore, order.subject, order)

    wait = Wait(context)
    while hidden := _list_volumes(context, order, Pending.RESTORE):
        problems = (each.point_problem for name, each in context.array.volumes.items() if name in hidden)
        # max() selects any problem over the empty string, which a volume without a problem has.
        problem = max(problems, default="its volumes are offline")
        if problem and wait.idle_seconds > STUCK_SECONDS:
            raise UserError(f"the restore cannot continue: {problem}", fix="see pairvol health")
        await wait.pause("waiting for the restore; pairvol job list shows its progress", has_advanced=not problem)

    if any(name not in context.record.volumes or context.record.volumes[name].pending for name in names):
        raise UserError("the restore was given up", fix="see pairvol events")
    point = await vault.call(LEASE, PointRequest(point.name, point.id))
    return await _describe(context, point, {name: each for name, each in shapes.items() if name in names}, ())


async def _describe(
    context: Context, point: RecoveryPoint, shapes: Mapping[str, VolumeShape], notes: tuple[str, ...]
) -> BackupRestoreResult:
    """Return the result for the new volumes ``shapes``, by name."""
    added = [describe_result(name, [], await inspect_sites([context], name)) for name in shapes]
    return BackupRestoreResult(
        point,
        tuple(added),
        needs_backup=any(each.needs_backup for name, each in context.record.volumes.items() if name in shapes),
        notes=notes,
        has_second_site=context.array.peer is not None,
        replicate_commands=tuple(_format_replicate_command(each, shapes[each.name], point) for each in added),
    )


def _format_replicate_command(volume: VolumeResult, shape: VolumeShape, point: RecoveryPoint) -> str:
    """Return the command that replicates ``volume`` as its source was, or active/active if that was local."""
    mode = Mode.ACTIVE_ACTIVE if shape.mode is Mode.LOCAL else shape.mode
    fence = find_group_fence(each.settings.fence for each in point.volumes if each.mode is shape.mode)
    settings = replace(shape.settings, mode=mode, group=volume.group or volume.name, fence=fence)
    return settings.format_set_command(volume.name)
