"""The command ``backup restore`` for volumes that exist. [IO]"""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial

from storage_model.errors import UserError
from storage_model.options.sizes import format_exact_size
from storage_model.snapshot import RestoreSize, SnapshotKind, SnapshotState
from target.array.served_volume import ServedVolume
from target.array.snapshots.operations import check_consistent
from target.backup.images import SnapshotImage
from target.backup.transfer import temporary_snapshot
from target.management.backup.scheduler import describe_source, find_served
from target.management.commands.recovery_points import describe_point, download_point
from target.management.commands.restore import plan_rollback, restore_snapshot
from target.management.commands.snapshots import check_disks_respond
from target.management.execution.context import Context
from target.model.backup.protocol import RecoveryPoint, VaultAccess, VolumeShape
from target.model.management.backup import (
    BackupRestoreRequest,
    BackupRestoreResult,
)
from target.model.management.snapshot import RestoreRequest

DOWNLOADED_PREFIX = "backup-"


def find_volume(context: Context, shape: VolumeShape) -> str | None:
    members = context.array.volumes.groups.members.values()
    return next((each.volume for each in members if each.shared_name == shape.name), None)


def _require_volume(context: Context, point: RecoveryPoint, shape: VolumeShape) -> ServedVolume:
    fix = "restore it as new volumes, with --as NAME"
    if (name := find_volume(context, shape)) is None:
        raise UserError(f"{describe_point(point)} includes volume {shape.name}, which no longer exists", fix=fix)
    present = describe_source(volume := context.array.volumes.require(name))
    if volume not in find_served(context.array, point.name):
        raise UserError(
            f"{describe_point(point)} includes a volume {name}, but the present one is not in that group", fix=fix
        )
    backup = context.catalog.version.catalog.backups.get(point.name)
    config = context.array.config
    if volume.pair is None and backup is not None and backup.site != config.serial:
        raise UserError(
            f"{describe_point(point)} belongs to another volume {name}, at {config.peer_site_name}", fix=fix
        )
    if present.size_bytes < shape.size_bytes or present.block != shape.block or volume.config.write_protected:
        needs = f"a writable volume {name} of {format_exact_size(shape.size_bytes)}, with blocks of {shape.block} bytes"
        raise UserError(f"{describe_point(point)} needs {needs}", fix=fix)
    return volume


async def restore_in_place(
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
                f"an earlier command has downloaded {describe_point(point)} as the snapshot {label}",
                fix=f"complete the restore with pairvol snapshot restore {point.name} {label}, or delete that snapshot",
            )
    check_consistent(array, names)
    (pairs := array.restores.find_pairs(names)).check_usable()
    await check_disks_respond(array, names)
    await context.present(
        await plan_rollback(
            context, describe_point(point), dict.fromkeys(names, RestoreSize()), pairs, keeps_wwids=False
        )
    )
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
        if problem := (await download_point(context, vault, point, targets)).problem:
            raise UserError(f"{describe_point(point)} is damaged: {problem}", fix="restore the rest with --as NAME")
        for volume in volumes.values():  # the snapshot shares its other regions with the volume
            await volume.flush_and_stamp(should_flush=True)
        records = snapshots.require_state(number, SnapshotState.VALID)
        await snapshots.amend(records, partial(replace, kind=SnapshotKind.USER, name=label))
    return number
