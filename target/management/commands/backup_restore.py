"""The commands ``backup restore`` and ``backup promote``. [IO]

Both first download the recovery point to a place that no host sees, and verify its checksum. That place is either new
hidden volumes, or a snapshot that receives the differences, and that ``snapshot restore`` then restores.
"""

import os
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from storage_model.errors import UserError
from storage_model.options.sizes import format_exact_size
from storage_model.snapshot import RestoreSize, SnapshotKind, SnapshotState
from target.array.served_volume import ServedVolume
from target.array.snapshots.operations import check_consistent
from target.backup.copier import Copier, measure_data
from target.backup.images import SnapshotImage, VaultImage, VolumeImage
from target.backup.transfer import download, explain_damage, temporary_snapshot
from target.configuration.site_record import Store, VolumeRecord
from target.configuration.volumes import Pending, check_name
from target.management.backup.restored_volumes import settle_volumes, show_volumes
from target.management.backup.scheduler import describe_source, find_served
from target.management.commands.catalog_change import CatalogChange
from target.management.commands.restore import plan_rollback, restore_snapshot
from target.management.commands.schedules import connect, explain_no_backup, require_vault
from target.management.commands.snapshots import check_disks_respond, report_while
from target.management.commands.volume.add import (
    choose_local_lun,
    describe_result,
    plan_inherited_backups,
    plan_inherited_hosts,
)
from target.management.commands.volume.facts import inspect_sites, open_volume
from target.management.execution.context import Context, handles
from target.management.execution.space import list_store_needs
from target.management.reconcile.site_volume import SiteVolume
from target.model.backup.protocol import LIST, ListRequest, RecoveryPoint, VaultAccess, VolumeShape
from target.model.management.backup import (
    BACKUP_PROMOTE,
    BACKUP_RESTORE,
    LATEST,
    BackupRestoreRequest,
    BackupRestoreResult,
    PromoteRequest,
)
from target.model.management.catalog import VolumeSettings
from target.model.management.plan import Plan
from target.model.management.progress import Progress
from target.model.management.snapshot import RestoreRequest
from target.volumes.store_access import access_store

DOWNLOADED_PREFIX = "backup-"
_MAX_SUGGESTIONS = 3


@handles(BACKUP_RESTORE)
async def restore_backup(context: Context, request: BackupRestoreRequest) -> BackupRestoreResult:
    """Restore a recovery point in place, or as new volumes."""
    _check_directory(context, request)
    for connection in connect(context, check_name(request.name, "NAME"), request.token):
        with connection as vault:
            if (point := await _find_point(vault, request)) is None:
                continue
            if request.new_name is None and any(_find_volume(context, each) for each in point.volumes):
                return await _restore_in_place(context, vault, point, request)
            return await _add_volumes(context, vault, point, request)
    raise explain_no_backup(context, request.name, "recovery point", "see pairvol backup list")


def _check_directory(context: Context, request: PromoteRequest) -> None:
    if request.directory is not None:
        context.require_local("--directory")


@handles(BACKUP_PROMOTE)
async def promote_backup(context: Context, request: PromoteRequest) -> BackupRestoreResult:
    """Serve a recovery point at the vault. The volumes are copies, so that no host write can endanger a point."""
    _check_directory(context, request)
    vault = require_vault(context).vault
    if (point := await _find_point(vault, request)) is None:
        raise explain_no_backup(context, request.name, "recovery point", "see pairvol backup list")
    result = await _add_volumes(context, vault, point, request)
    if request.new_name is None:  # otherwise it is a drill, and the source still sends backups
        await vault.retire(point.name)
        context.scheduler.update()
    return result


async def _find_point(vault: VaultAccess, request: PromoteRequest) -> RecoveryPoint | None:
    """Return the point whose name is or starts with the requested one, or None if there are none. Raises UserError."""
    if not (points := (await vault.call(LIST, ListRequest(request.name))).points):
        return None
    found = [points[-1]] if request.point == LATEST else [each for each in points if each.point == request.point]
    found = found or [each for each in points if request.point and each.point.startswith(request.point)]
    if len(found) != 1:
        examples = ", ".join(each.point for each in (found or points)[-_MAX_SUGGESTIONS:])
        raise UserError(
            f"{request.point[:40]!r} matches {len(found) or 'no'} recovery points of {request.name}",
            fix=f"give {LATEST}, or one from pairvol backup list {request.name}, such as {examples}",
        )
    if found[0].problem:
        raise explain_damage(found[0], found[0].problem)
    return found[0]


async def _download(
    context: Context, vault: VaultAccess, point: RecoveryPoint, targets: Mapping[str, VolumeImage | SnapshotImage]
) -> None:
    def describe_progress() -> Progress:
        return Progress(f"copying {_describe(point)}", copier.done_bytes, copier.total_bytes)

    await report_while(context, download(vault, point, targets, copier := Copier()), describe_progress)


def _describe(point: RecoveryPoint) -> str:
    return f"recovery point {point.point} of {point.name}"


# New volumes


async def _add_volumes(
    context: Context, vault: VaultAccess, point: RecoveryPoint, request: PromoteRequest
) -> BackupRestoreResult:
    group = _choose_group(context, point, request.new_name)
    names = {each: _choose_name(context, point, each, request.new_name, group) for each in point.volumes}
    paths = {each: await _choose_file(context, name, each, request.directory) for each, name in names.items()}
    plan = Plan()
    for shape, path in paths.items():
        scan = measure_data(VaultImage(vault, point.name, point.id, shape.name), shape.size_bytes)
        data_bytes = await report_while(context, scan, lambda: f"measuring {_describe(point)}")
        space = await list_store_needs(context.array, path, data_bytes)
        plan += Plan((f"add volume {names[shape]} in {path}, with the data of {_describe(point)}",), space=space)
        (here,) = await inspect_sites([context], names[shape])
        plan += plan_inherited_hosts(CatalogChange(context, None), names[shape], [here], here)
        if names[shape] != point.name:
            plan += plan_inherited_backups(context, names[shape], [here], group if request.new_name else "")
    await context.present(plan)
    volumes: dict[VolumeShape, SiteVolume] = {}
    try:
        for shape in point.volumes:
            async with context.this_site():
                volumes[shape] = await _create_hidden(context, point, shape, request, group)
        await _fill(context, vault, point, names)
        with context.job.protected():
            await show_volumes(list(volumes.values()))
    except BaseException:
        with context.job.protected():
            await settle_volumes(list(volumes.values()))
        raise
    added = [describe_result(name, [], await inspect_sites([context], name)) for name in names.values()]
    return BackupRestoreResult(point, tuple(added), needs_backup=request.new_name is None)


async def _create_hidden(
    context: Context, point: RecoveryPoint, shape: VolumeShape, request: PromoteRequest, group: str
) -> SiteVolume:
    """Add an empty volume. Name and file are checked again, because the plan was made without the lock."""
    volume = open_volume(context, _choose_name(context, point, shape, request.new_name, group))
    path = await _choose_file(context, volume.name, shape, request.directory)
    settings = VolumeSettings(await choose_local_lun(context, volume.name), shape.size_bytes, shape.block, group=group)
    # Without --as, the volume succeeds one that had backups.
    record = VolumeRecord(
        settings, Store(file=str(path)), pending=Pending.RESTORE, needs_backup=request.new_name is None
    )
    await volume.create_from_record(record)
    return volume


async def _fill(context: Context, vault: VaultAccess, point: RecoveryPoint, names: Mapping[VolumeShape, str]) -> None:
    served = {shape: context.array.volumes[name] for shape, name in names.items()}
    await _download(
        context, vault, point, {key.name: VolumeImage(key.size_bytes, served[key].filter) for key in served}
    )
    for volume in served.values():
        await report_while(context, volume.flush_and_stamp(should_flush=True), lambda: "flushing the new volumes")


def _choose_group(context: Context, point: RecoveryPoint, new_name: str | None) -> str:
    """Return the group of the new volumes, or "" if the point is of a single volume or the name is in use."""
    group = check_name(new_name or point.name, "--as")
    is_single = not point.volumes[1:] and group == (new_name or point.volumes[0].name)
    return "" if is_single or group in context.array.volumes.groups.names else group


def _choose_name(context: Context, point: RecoveryPoint, shape: VolumeShape, new_name: str | None, group: str) -> str:
    name = shape.name
    if new_name is not None:
        name = f"{check_name(new_name, '--as')}-{shape.name}" if point.volumes[1:] else new_name
    groups = context.array.volumes.groups
    taken = groups.names.difference([group]).union(groups.members)
    if check_name(name, "--as") in taken.union(context.catalog.version.catalog.volumes):
        raise UserError(f"{context.site} already has a volume or group {name}", fix="choose another name with --as")
    return name


async def _choose_file(context: Context, name: str, shape: VolumeShape, directory: str | None) -> Path:
    path = None if directory is None else Path(directory, f"{name}.img")
    if path is not None and await access_store(path, partial(os.path.lexists, path)):
        raise UserError(f"{path} exists", fix="choose another --directory, or another name with --as")
    settings = VolumeSettings(0, shape.size_bytes, shape.block)
    return await open_volume(context, name).choose_file(settings, str(path) if path else None)


# In place


def _find_volume(context: Context, shape: VolumeShape) -> str | None:
    members = context.array.volumes.groups.members.values()
    return next((each.volume for each in members if each.shared_name == shape.name), None)


def _require_volume(context: Context, point: RecoveryPoint, shape: VolumeShape) -> ServedVolume:
    fix = "restore it as new volumes, with --as NAME"
    if (name := _find_volume(context, shape)) is None:
        raise UserError(f"{_describe(point)} includes volume {shape.name}, which no longer exists", fix=fix)
    present = describe_source(volume := context.array.volumes.require(name))
    if volume not in find_served(context.array, point.name):
        raise UserError(
            f"{_describe(point)} includes a volume {name}, but the present one is not in that group", fix=fix
        )
    backup = context.catalog.version.catalog.backups.get(point.name)
    config = context.array.config
    if volume.pair is None and backup is not None and backup.site != config.serial:
        raise UserError(f"{_describe(point)} belongs to another volume {name}, at {config.peer_site_name}", fix=fix)
    if present.size_bytes < shape.size_bytes or present.block != shape.block or volume.config.write_protected:
        needs = f"a writable volume {name} of {format_exact_size(shape.size_bytes)}, with blocks of {shape.block} bytes"
        raise UserError(f"{_describe(point)} needs {needs}", fix=fix)
    return volume


async def _restore_in_place(
    context: Context, vault: VaultAccess, point: RecoveryPoint, request: BackupRestoreRequest
) -> BackupRestoreResult:
    if request.directory is not None:
        raise UserError("--directory applies only to new volumes", fix="add --as NAME, or omit the option")
    array = context.array
    volumes = {each.name: _require_volume(context, point, each) for each in point.volumes}
    names = [each.name for each in volumes.values()]
    label = DOWNLOADED_PREFIX + point.point
    for name in names:
        if any(each.name == label and not each.state.is_deleted for each in array.snapshots.list_records(volume=name)):
            raise UserError(
                f"an earlier command has downloaded {_describe(point)} as the snapshot {label}",
                fix=f"complete the restore with pairvol snapshot restore {point.name} {label}, or delete that snapshot",
            )
    check_consistent(array, names)
    (pairs := array.restores.find_pairs(names)).check_usable()
    await check_disks_respond(array, names)
    await context.present(await plan_rollback(context, _describe(point), dict.fromkeys(names, RestoreSize()), pairs))
    number = await _download_snapshot(context, vault, point, volumes, label)
    try:
        restored = await restore_snapshot.function(context, RestoreRequest(point.name, label))
    finally:
        is_needed = number in array.restores.running or any(map(array.snapshots.find_unfinished_restore, names))
        with suppress(UserError):  # an operator has exported it
            if not is_needed:
                await array.snapshots.delete(number, wait=False)
    return BackupRestoreResult(point, restored=restored)


async def _download_snapshot(
    context: Context, vault: VaultAccess, point: RecoveryPoint, volumes: Mapping[str, ServedVolume], label: str
) -> int:
    """Return the number of the new snapshot ``label``, which has the data of ``point``. Hosts keep running."""
    array = context.array
    snapshots = context.array.snapshots
    names = [each.name for each in volumes.values()]
    sizes = {key: each.unit.volume.size_bytes for key, each in volumes.items()}
    async with temporary_snapshot(snapshots, names, point.name, partial(check_consistent, array, names)) as number:
        targets = {key: SnapshotImage(sizes[key], each.filter.chain, number) for key, each in volumes.items()}
        await _download(context, vault, point, targets)
        for volume in volumes.values():  # the snapshot shares its other regions with the volume
            await volume.flush_and_stamp(should_flush=True)
        records = snapshots.require_state(number, SnapshotState.VALID)
        await snapshots.amend(records, partial(replace, kind=SnapshotKind.USER, name=label))
    return number
