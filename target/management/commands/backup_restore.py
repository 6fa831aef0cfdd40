"""The commands ``backup restore`` and ``backup promote``. [IO]

Both first download the recovery point to a place that no host sees, and verify its checksum. That place is either new
hidden volumes, or a snapshot that receives the differences, and that ``snapshot restore`` then restores.
"""

import os
from collections.abc import Mapping
from functools import partial
from pathlib import Path

from storage_model.errors import UserError
from target.backup.copier import measure_data
from target.backup.images import VaultImage, VolumeImage
from target.configuration.site_record import Store, VolumeRecord
from target.configuration.volumes import Pending, check_name
from target.management.backup.restored_volumes import settle_volumes, show_volumes
from target.management.commands.backup_in_place import abort_in_place, check_options, find_volume, restore_in_place
from target.management.commands.catalog_change import CatalogChange
from target.management.commands.recovery_points import describe_point, download_point, find_point, plan_damage
from target.management.commands.schedules import check_backup_name, connect, explain_no_backup, require_vault
from target.management.commands.snapshots import report_while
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
from target.model.backup.protocol import RecoveryPoint, VaultAccess, VolumeShape
from target.model.management.backup import (
    BACKUP_PROMOTE,
    BACKUP_RESTORE,
    BackupRestoreRequest,
    BackupRestoreResult,
    PromoteRequest,
)
from target.model.management.catalog import VolumeSettings
from target.model.management.plan import Plan
from target.volumes.store_access import access_store


@handles(BACKUP_RESTORE)
async def restore_backup(context: Context, request: BackupRestoreRequest) -> BackupRestoreResult:
    """Restore a recovery point in place, or as new volumes."""
    _check_directory(context, request)
    check_options(context, request)
    if request.abort:
        return await abort_in_place(context, request)
    for connection in connect(context, check_backup_name(request.name), request.token):
        with connection as vault:
            if (point := await find_point(vault, request)) is None:
                continue
            if request.new_name is None and any(find_volume(context, each) for each in point.volumes):
                return await restore_in_place(context, vault, point, request)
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
    if (point := await find_point(vault, request)) is None:
        raise explain_no_backup(context, request.name, "recovery point", "see pairvol backup list")
    result = await _add_volumes(context, vault, point, request)
    if request.new_name is None:  # otherwise it is a drill, and the source still sends backups
        await vault.retire(point.name)
        context.scheduler.update()
    return result


async def _add_volumes(
    context: Context, vault: VaultAccess, point: RecoveryPoint, request: PromoteRequest
) -> BackupRestoreResult:
    group = _choose_group(context, point, request.new_name)
    names = {each: _choose_name(context, point, each, request.new_name, group) for each in point.volumes}
    paths = {each: await _choose_file(context, name, each, request.directory) for each, name in names.items()}
    plan = plan_damage(point)
    for shape, path in paths.items():
        scan = measure_data(VaultImage(vault, point.name, point.id, shape.name), shape.size_bytes)
        data_bytes = await report_while(context, scan, lambda: f"measuring {describe_point(point)}")
        space = await list_store_needs(context.array, path, data_bytes)
        plan += Plan((f"add volume {names[shape]} in {path}, with the data of {describe_point(point)}",), space=space)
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
        point = await _fill(context, vault, point, names)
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


async def _fill(
    context: Context, vault: VaultAccess, point: RecoveryPoint, names: Mapping[VolumeShape, str]
) -> RecoveryPoint:
    served = {shape: context.array.volumes[name] for shape, name in names.items()}
    point = await download_point(
        context, vault, point, {key.name: VolumeImage(key.size_bytes, served[key].filter) for key in served}
    )
    for volume in served.values():
        await report_while(context, volume.flush_and_stamp(should_flush=True), lambda: "flushing the new volumes")
    return point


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
