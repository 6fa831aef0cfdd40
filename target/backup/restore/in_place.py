"""The command ``backup restore`` for volumes that exist, in whatever state. [IO]

1. The vault verifies the point. The plan compares it with the volumes, and so knows the space for a snapshot of them.
2. The command stores its intent, and the vault holds the point. Damaged volumes get new stores or a takeover
   (``damaged_volumes``).
3. The array restores the volumes as it does for a snapshot, with the point as the source
   (``target.backup.restore.point_source``).

Once a volume has stored the restore, it serves no host until the command, or else its intent, has completed that.
"""

import logging
import uuid
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import count
from pathlib import Path

from storage_model.errors import UserError, list_names
from storage_model.formats import Request
from storage_model.options.sizes import format_exact_size
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.shell import format_command
from storage_model.snapshot import PointRestore, RestoreSize, SnapshotKind, SnapshotState
from storage_model.volume import VolumeError
from target.api.commands.snapshot import SnapshotInfo
from target.api.plan import Loss, LossKind, Plan, SpaceNeed
from target.api.progress import Progress
from target.array.array import Array
from target.array.restores.restore_sources import SnapshotSource, UnfinishedPoint, list_unfinished
from target.backup.data_path.copier import Copier, measure_data
from target.backup.data_path.images import VaultImage, VolumeImage
from target.backup.data_path.overwrite import measure_point_restore
from target.backup.data_path.transfer import explain_damage
from target.backup.lookup import connect
from target.backup.model.protocol import LIST, ListRequest, RecoveryPoint, VaultAccess, VolumeShape
from target.backup.model.requests import BackupRestoreRequest, BackupRestoreResult
from target.backup.restore.damaged_volumes import (
    Repair,
    accept_lost_writes,
    bring_online,
    get_size,
    plan_repair,
    take_over,
)
from target.backup.restore.point_source import PointOrder, PointSource
from target.backup.restore.recovery_points import (
    describe_point,
    hold_for_restore,
    plan_damage,
    release_after_restore,
    select_volumes,
    verify_with_progress,
)
from target.backup.service import get_backups
from target.backup.source.newer_backups import plan_beside_promotion
from target.configuration.site_record import Store
from target.configuration.volumes import VolumeConfig
from target.management.commands.restore import (
    RestoreOutcome,
    count_growth,
    plan_abort,
    plan_rollback,
    returning_pairs,
    run_abort,
    run_restore,
)
from target.management.commands.snapshots import list_space_needs, report_while
from target.management.commands.volume_facts import open_volume
from target.management.execution.context import Context, intent
from target.management.execution.space import list_store_needs
from target.replication.resync.images import describe_inconsistency

log = logging.getLogger("pairvol.management")

SNAPSHOT_NAME = "before-restore"
"""The name of the snapshot of the overwritten data. If it is taken, a number is appended."""


class _Order(Request, frozen=True):
    """The confirmed restore of ``point``, which has only the restored volumes. ``token`` is that of ``--vault``."""

    restore: PointOrder
    point: RecoveryPoint
    token: str | None
    stores: dict[str, Store]
    """The new stores, by volume name."""
    takeover_epochs: dict[str, int]
    """The epoch before the takeover of each pair that needs one, by volume name."""

    @property
    def subject(self) -> str:
        return _name_subject(list(self.restore.volumes))


def _name_subject(volumes: Sequence[str]) -> str:
    return " ".join(sorted(volumes))


def find_volume(context: Context, shape: VolumeShape) -> str | None:
    """Return this site's name for the volume of a point, or None if it has no such volume, not even offline."""
    members = context.array.volumes.groups.members.values()
    return next((each.volume for each in members if each.shared_name == shape.name), None)


def check_options(request: BackupRestoreRequest) -> None:
    """Raise UserError if the options that apply only in place contradict the others."""
    given = {
        "--file": request.file is not None,
        "--keep-wwid": request.keep_wwid,
        "--takeover": request.takeover,
        "--abort": request.abort,
    }
    if request.new_name is not None and (option := next((key for key in given if given[key]), None)):
        raise UserError(f"{option} applies only to a restore in place", fix="omit it, or omit --as")


async def restore_in_place(
    context: Context, vault: VaultAccess, point: RecoveryPoint, request: BackupRestoreRequest
) -> BackupRestoreResult:
    """Restore all volumes of ``point``, which must exist, and wait for the resync of their pairs."""
    array = context.array
    volumes = {each.name: _require_volume(context, point, each) for each in point.volumes}
    names = [each.name for each in volumes.values()]
    if (order := await _find_continuation(context, vault, point, names, request)) is not None:
        plan = Plan((f"continue the restore of {describe_point(point)}",))
    else:
        order, plan = await _plan(context, vault, point, volumes, request)
    await context.present(plan.for_group(request.name, names))

    # Hosts that have cached the old data must be known, but a rollback of this site's state loses their logins.
    if not request.keep_wwid:
        await _presume_attached_if_rolled_back(context, vault, point, names)

    outcome = RestoreOutcome(context, names, plan)
    ordered_point = order.point  # ``point``, as of the command that began this restore
    source = PointSource(array.volumes, vault, ordered_point, order.restore)
    # These pairs return to their present roles and states afterwards. After a takeover, none does.
    pairs = array.restores.find_pairs([] if order.takeover_epochs else names)

    # The order is stored as an intent, so `resume_in_place` completes it if this block is interrupted. The hold at the
    # vault keeps the point from expiring until then.
    async with (
        returning_pairs(context, pairs, outcome.notes),
        context.intending(resume_in_place, order.subject, order),
    ):
        await hold_for_restore(context, vault, point, order.restore.record.id)
        if source.key not in array.restores.running and not source.has_begun:
            await _prepare(context, source, order)
        outcome.restored_bytes = await _run(context, source, order)
        await release_after_restore(vault, point, order.restore.record.id)

    outcome.notes += _list_notes(context, order, source)
    restored_point = source.point  # now with the damaged ranges that were restored as zeros
    return BackupRestoreResult(restored_point, restored=outcome.describe(_describe(context, restored_point, source)))


async def _presume_attached_if_rolled_back(
    context: Context, vault: VaultAccess, point: RecoveryPoint, names: Sequence[str]
) -> None:
    """Presume that all hosts have cached the volumes ``names``, if a rollback has lost the record of their logins."""
    array = context.array
    points = (await vault.call(LIST, ListRequest(point.name))).points
    scope = point.name.partition("@")[0]  # without the vault's name for the source
    if get_backups(context).is_rolled_back(scope, points):
        for name in names:
            if (unit := array.units.get(array.volumes.groups.members[name].lun)) is not None:
                array.server.stale_hosts.presume_attached(unit)


async def abort_in_place(context: Context, request: BackupRestoreRequest) -> BackupRestoreResult:
    """Give up the unfinished restore of the volumes ``request.name``. This needs no vault. Raises UserError."""
    array = context.array
    names = {each.volume for each in array.volumes.groups.select(request.name)}
    unfinished = (each for each in list_unfinished(array.volumes) if isinstance(each, UnfinishedPoint))
    subject = next((each for each in unfinished if each.record.scope == request.name or names & {*each.volumes}), None)
    if subject is None:
        raise UserError(f"no recovery point of {request.name} is being restored", fix="see pairvol health")

    record = subject.record
    plan = plan_abort(context, subject, keeps_wwids=request.keep_wwid)
    await context.present(plan.for_group(request.name, subject.volumes))

    outcome = RestoreOutcome(context, subject.volumes, plan, is_aborted=True)
    async with returning_pairs(context, array.restores.find_pairs(subject.volumes), outcome.notes):
        await run_abort(context, subject)

    # Without the vault, only the names of the point are known.
    point = RecoveryPoint(record.scope, record.point, "", context.site, 0, 0, (), "")
    return BackupRestoreResult(point, restored=outcome.describe(_describe(context, point, subject)))


def _describe(context: Context, point: RecoveryPoint, subject: UnfinishedPoint) -> SnapshotInfo:
    return SnapshotInfo(
        site=context.site,
        name=subject.record.scope,
        snapshot=point.point,
        kind="recovery point",
        created_at=point.created_at,
        state=SnapshotState.VALID.value,
        problem=point.problem or None,
        used_bytes=0,
        exported_to=None,
        volumes=tuple(subject.volumes),
    )


def _list_notes(context: Context, order: _Order, source: PointSource) -> list[str]:
    """Return the side effects of a finished restore: zeroed damage, new stores, a takeover, and the snapshot."""
    restore = order.restore
    peer = context.array.config.peer_site_name
    notes = [loss.text for loss in plan_damage(source.point).losses]
    notes += [f"volume {name} is now in {store.location}" for name, store in order.stores.items()]
    if order.takeover_epochs:
        notes.append(
            f"{context.site} has taken over; keep hosts away from {peer}, and see pairvol health if it returns"
        )

    records = [each for each in context.array.snapshots.table.list_records() if each.volume in restore.snapshot_volumes]
    if kept := [each for each in records if each.name == restore.snapshot]:
        problem = next((each.problem for each in kept if each.problem), "")
        content = f"is invalid ({problem})" if problem else "has the overwritten data"
        command = format_command("pairvol snapshot delete {} {}", kept[0].scope, restore.snapshot)
        notes.append(f"snapshot {restore.snapshot} {content}; to free its space, run {command}")
    return notes


# Planning


def _require_volume(context: Context, point: RecoveryPoint, shape: VolumeShape) -> VolumeConfig:
    """Return the local volume that ``shape`` of ``point`` overwrites. Raises UserError if there is no suitable one."""
    array = context.array
    config = array.config
    label = describe_point(point)
    fix = "restore it as new volumes, with --as NAME"
    name = find_volume(context, shape)
    if name is None:
        raise UserError(f"{label} includes volume {shape.name}, which no longer exists", fix=fix)

    # An equal name does not prove that it is the volume that was backed up.
    member = array.volumes.groups.members[name]
    volume = open_volume(context, name).require()
    backup_name = point.name.partition("@")[0]
    if member not in array.volumes.groups.select(backup_name):
        raise UserError(f"{label} includes a volume {name}, but the present one is not in that group", fix=fix)
    backup = context.catalog.version.catalog.backups.get(backup_name)
    if not member.pair and backup is not None and backup.site != config.serial:
        raise UserError(f"{label} belongs to another volume {name}, at {config.peer_site_name}", fix=fix)

    if volume.encrypted:
        raise UserError(f"volume {name} is encrypted, and {label} is not", fix=fix)
    if config.is_shared_image(volume):  # another gateway would serve it half restored
        raise UserError(f"volume {name} is an RBD image that may have other gateways", fix=fix)
    if get_size(array, volume) < shape.size_bytes or volume.block_length != shape.block or volume.write_protected:
        needs = f"a writable volume {name} of {format_exact_size(shape.size_bytes)}, with blocks of {shape.block} bytes"
        raise UserError(f"{label} needs {needs}", fix=fix)
    return volume


async def _find_continuation(
    context: Context, vault: VaultAccess, point: RecoveryPoint, names: Sequence[str], request: BackupRestoreRequest
) -> _Order | None:
    """Return the order of an earlier command for the same point, if that has only its copy left to do."""
    array = context.array
    order = context.find_intent(resume_in_place, _name_subject(names))
    if order is None or (order.point.id, order.point.damaged) != (point.id, point.damaged):
        return None

    # A restore that is not running can continue only on the same stores, if they are intact and have its marker.
    source = PointSource(array.volumes, vault, order.point, order.restore)
    can_continue = source.key in array.restores.running
    with suppress(UserError, VolumeError):  # a new plan replaces the store
        if not can_continue and source.has_begun and request.file is None and request.directory is None:
            for name in names:
                await array.volumes.require(name).stalls.check_responds()
            has_lost_writes = any(array.volumes[each].filter.has_lost_writes for each in names)
            can_continue = not has_lost_writes and await source.is_half_restored()
    return replace(order, token=request.token or order.token) if can_continue else None


async def _plan(
    context: Context,
    vault: VaultAccess,
    point: RecoveryPoint,
    volumes: Mapping[str, VolumeConfig],
    request: BackupRestoreRequest,
) -> tuple[_Order, Plan]:
    """Plan the restore of ``volumes``, which are by their names in ``point``. This changes no volume.

    Return the order to execute and to store as the intent, and the plan for the operator. Raises UserError.
    """
    array = context.array
    names = [each.name for each in volumes.values()]
    array.volumes.check_no_operation(each for each in names if each in array.volumes)
    array.restores.check_can_replace(names)
    repair = await plan_repair(context, list(volumes.values()), request)
    if request.directory is not None and not repair.stores:
        raise UserError(
            "--directory applies only to new volumes and lost stores", fix="add --as NAME, or omit the option"
        )

    # Find all damage before anything is overwritten. The operator can accept it only if its ranges are known.
    point = select_volumes(await verify_with_progress(context, vault, point), volumes)
    if point.problem and not point.damaged:
        raise explain_damage(point, point.problem)

    # Measure the changes, and check that the stores which replace lost ones fit.
    sizes: dict[str, RestoreSize] = {}
    space: list[SpaceNeed] = []
    for shape in point.volumes:
        volume = volumes[shape.name]
        sizes[volume.name] = size = await _measure(context, vault, point, shape, volume, repair)
        if (store := repair.stores.get(volume.name)) is not None and store.file is not None:
            needed_bytes = size.growth_bytes if volume.is_thin else get_size(array, volume)
            space += await list_store_needs(array, Path(store.file), needed_bytes)
    if not await context.has_space(space):
        needs = ", ".join(f"{each.format_size()} for {each.path}" for each in space)
        raise UserError(f"not enough space: the command needs {needs}", fix="give another --directory or --file")

    kept_wwids = None
    if request.keep_wwid:
        kept_wwids = {volume.name: array.units[volume.lun].identity.serial for volume in volumes.values()}
    restore = PointOrder(
        PointRestore(uuid.uuid4().hex, request.name, point.point),
        {volume.name: name for name, volume in volumes.items()},
        rewritten=tuple(repair.rewritten),
        kept_wwids=kept_wwids,
        accepts_damage=bool(point.damaged),
    )
    restore, snapshots = await _plan_snapshots(context, restore, sizes, repair, tuple(space))
    pairs = array.restores.find_pairs(names)
    rollback = await plan_rollback(context, describe_point(point), sizes, pairs, keeps_wwids=request.keep_wwid)

    # After an interruption, these epochs show whether the takeover has happened.
    epochs = {name: array.metadata.load_pair(pair).committed.epoch for name, pair in repair.taken_over.items()}
    order = _Order(restore, point, request.token, repair.stores, epochs)
    promotion = await plan_beside_promotion(context, vault, point)
    return order, repair.plan + rollback + promotion + snapshots + plan_damage(point)


async def _measure(
    context: Context, vault: VaultAccess, point: RecoveryPoint, shape: VolumeShape, volume: VolumeConfig, repair: Repair
) -> RestoreSize:
    """Return the effect of the restore on one volume. One that cannot be read now counts as empty."""
    served = context.array.volumes.get(volume.name)
    if served is None or volume.name in repair.stores:
        scan = measure_data(VaultImage(vault, point.name, point.id, shape.name), shape.size_bytes)
        data_bytes = await report_while(context, scan, lambda: f"measuring {describe_point(point)}")
        return RestoreSize(changed_bytes=data_bytes, growth_bytes=data_bytes, is_compared=False)

    await served.stalls.check_responds()
    copier = Copier()
    is_compared = volume.name not in repair.rewritten
    image = VolumeImage(get_size(context.array, volume), served.filter)
    work = measure_point_restore(vault, point, shape.name, image, copier, is_compared=is_compared)
    text = f"comparing {volume.name} with {describe_point(point)}"
    size = await report_while(context, work, lambda: Progress(text, copier.done_bytes, copier.total_bytes))
    return replace(size, is_compared=is_compared)


async def _plan_snapshots(
    context: Context,
    restore: PointOrder,
    sizes: Mapping[str, RestoreSize],
    repair: Repair,
    space: tuple[SpaceNeed, ...],
) -> tuple[PointOrder, Plan]:
    """Plan which snapshots fit beside the restored data. Return ``restore`` with any new snapshot, and the plan.

    ``space`` is the need of the new stores. The restore fails if the copies to existing snapshots do not fit.
    """
    array = context.array
    volumes = [array.volumes[name] for name in sizes if name in array.volumes and name not in repair.stores]
    growth = {each.name: count_growth(each, sizes[each.name]) for each in volumes}
    records = [each for each in array.snapshots.table.list_records() if each.volume in growth]
    records = [each for each in records if each.is_usable and not each.kind.is_temporary]
    copies = {each.volume: sizes[each.volume].copied_bytes for each in records}

    async def list_needs(copies: Mapping[str, int]) -> tuple[SpaceNeed, ...]:
        # `copies` has the bytes that copy-before-write preserves for snapshots, by volume.
        needs = {name: size_bytes + copies.get(name, 0) for name, size_bytes in growth.items()}
        return space + await list_space_needs(context, needs, leaves_reserve=bool(copies))

    # First choice: also keep the overwritten data, as a new snapshot of each volume that can have one.
    name = _choose_snapshot_name(array)
    obstacles = {
        each: _find_snapshot_obstacle(array, each, name, repair) for each in sizes if each not in repair.stores
    }
    saved = [each for each in volumes if not obstacles[each.name]]
    overwritten = {each.name: 0 if each.config.rbd else sizes[each.name].overwritten_bytes for each in saved}
    needs = await list_needs(copies | {each: size_bytes + REGION_BYTES for each, size_bytes in overwritten.items()})
    plan = Plan()
    if saved and await context.has_space(needs):
        restore = replace(restore, snapshot=name, snapshot_volumes=tuple(overwritten))
        plan = Plan((f"keep the present data of {list_names(list(overwritten))} as the snapshot {name}",))
    else:
        # Second choice: keep only the existing snapshots.
        obstacles |= dict.fromkeys(overwritten, "there is not enough space")
        needs = await list_needs(copies)

    unsaved = (
        Loss(LossKind.DATA, volume, f"no snapshot keeps the present data of {volume}, because {obstacle}")
        for volume, obstacle in obstacles.items()
        if obstacle
    )
    return restore, plan + Plan(losses=tuple(unsaved), space=needs)


def _choose_snapshot_name(array: Array) -> str:
    taken = {each.name for each in array.snapshots.table.list_records()}
    names = (f"{SNAPSHOT_NAME}.{number}" if number > 1 else SNAPSHOT_NAME for number in count(1))
    return next(each for each in names if each not in taken)


def _find_snapshot_obstacle(array: Array, name: str, snapshot: str, repair: Repair) -> str:
    """Return the reason why the present data of a volume cannot become a snapshot, or ""."""
    if (volume := array.volumes.get(name)) is None:
        return "it is offline"
    if name in repair.rewritten:
        return "its disk has lost writes"
    if volume.unit.is_restoring:
        return "it is half restored"
    if volume.control is not None and (reason := describe_inconsistency(volume.control.replica)):
        return reason
    try:
        array.snapshots.check_can_create(name, snapshot, SnapshotKind.USER)
    except UserError as error:
        return error.problem
    return ""


# Execution


async def _prepare(context: Context, source: PointSource, order: _Order) -> None:
    """Make damaged or half-restored volumes writable for ``source``. The restore of any others stores itself."""
    array = context.array
    names = source.volumes
    is_damaged = order.stores or order.takeover_epochs or order.restore.rewritten
    if not is_damaged and all(each in array.volumes and not array.restores.find(each) for each in names):
        return

    # The hold comes first, so that no host sees an empty store or stale data.
    async with context.this_site():
        with context.job.protected():
            await array.restores.hold(source, may_lapse=order.takeover_epochs.keys())
            await bring_online(context, names, order.stores)
            await take_over(context, order.takeover_epochs.keys())


async def _run(context: Context, source: PointSource, order: _Order) -> int:
    if not source.has_begun:  # a later loss must fail the restore
        await accept_lost_writes(context.array, order.restore.rewritten)
    return await run_restore(context, source, keeps_wwids=order.restore.kept_wwids is not None)


@intent("backup restore in place")
async def resume_in_place(context: Context, request: _Order) -> None:
    """Complete an interrupted restore, for the volumes on which it is still recorded as unfinished.

    Raises UserError if the restore cannot continue yet.
    """
    array = context.array
    subject = UnfinishedPoint(array.volumes, request.restore.record, list(request.restore.volumes))
    if (running := array.restores.running.get(subject.key)) is not None:  # its command was cancelled
        await report_while(context, running.wait(), lambda: running.progress)

    # Only the operator's command may take over, because it checks that the peer is lost. If it was interrupted before
    # the takeover, the restore of those volumes is dropped.
    names = list(subject.list_stored())
    untaken = [name for name in names if name in request.takeover_epochs and not _was_taken(array, request, name)]
    if untaken:
        text = "%s: not restored to %s, because the takeover did not happen; see pairvol health"
        log.warning(text, list_names(untaken), subject.label)
        await array.restores.release(untaken)
    names = [each for each in names if each not in untaken]

    for other in filter(None, map(array.restores.find, names)):
        if isinstance(other, SnapshotSource):
            raise UserError(f"the restore of {other.label} is replacing it", fix="see pairvol health")
    if names:
        await _resume(context, replace(request, restore=request.restore.select(names)))

    # Let the vault expire the point again. This fails if the backup has been removed meanwhile.
    with suppress(UserError):
        for connection in connect(context, request.point.name, request.token):
            with connection as vault:
                await release_after_restore(vault, request.point, request.restore.record.id)


def _was_taken(array: Array, order: _Order, name: str) -> bool:
    epoch = array.metadata.load_pair(array.volumes.groups.members[name].pair).committed
    return epoch.epoch > order.takeover_epochs[name] and epoch.superseded not in ("", array.config.serial)


async def _resume(context: Context, order: _Order) -> None:
    """Continue an interrupted restore from the first vault that can hold its point. Raises UserError."""
    array = context.array
    point = order.point
    errors = []
    for connection in connect(context, point.name, order.token):
        with connection as vault:
            try:
                held = await hold_for_restore(context, vault, point, order.restore.record.id)
            except UserError as error:
                errors.append(error)
                continue

            # The operator has accepted only the damage that the plan showed.
            held = select_volumes(held, order.restore.volumes.values())
            if any(ranges != point.damaged.get(name) for name, ranges in held.damaged.items()):
                raise UserError(f"{describe_point(point)} has new damage: {held.problem}", fix="see pairvol health")

            source = PointSource(array.volumes, vault, held, order.restore)
            if not source.has_begun:
                async with context.this_site():
                    with context.job.protected():
                        await bring_online(context, list(source.list_stored()), order.stores)
            if list(source.list_stored()) != list(source.volumes):
                raise UserError("another command has changed the restore", fix="see pairvol health")

            await _run(context, source, order)
            for loss in plan_damage(source.point).losses:
                log.warning("%s", loss.text)
            return
    raise errors[0]
