"""The creation and deletion of an operator's snapshots. [IO]"""

from typing import Protocol

from storage_model.errors import UserError
from storage_model.snapshot import RESYNC_IMAGE_NAME, SnapshotKind, SnapshotRecord
from target.array.snapshots.restore import Restores
from target.array.snapshots.scope import (
    ServedVolumes,
    check_no_operation,
    find_controls,
    find_snapshot,
    find_unit,
    find_volumes,
)
from target.configuration.volumes import check_name


class RestoringArray(ServedVolumes, Protocol):
    @property
    def restores(self) -> Restores: ...


async def create_snapshot(array: ServedVolumes, name: str, snapshot: str) -> list[SnapshotRecord]:
    """Take a snapshot of the volume, pair or group ``name``, and return its records.

    Raises UserError or VolumeError.
    """
    if check_name(snapshot, "snapshot name") == RESYNC_IMAGE_NAME:
        raise UserError(f"snapshot name: {snapshot} is reserved", fix="choose another name")
    volumes = find_volumes(array, name)

    def check() -> None:
        check_no_operation(array, volumes)
        for volume in volumes:
            if find_unit(array, volume).is_restoring:
                raise UserError(f"volume {volume} is being restored; complete that first (see pairctl snapshot list)")
        if controls := find_controls(array, volumes):
            from target.array.snapshots.pairs import check_snapshot_point  # see import_deferred_modules

            check_snapshot_point([control.replica for control in controls])

    check()
    return array.snapshots.list_records(number=await array.snapshots.create(volumes, name, snapshot, check=check))


async def delete_snapshot(array: RestoringArray, name: str, snapshot: str) -> list[SnapshotRecord]:
    """Delete a snapshot of ``name``, wait until its space is free, and return its former records.

    Raises UserError or VolumeError.
    """
    records = find_snapshot(array, name, snapshot, may_be_deleted=True)
    if records[0].kind is SnapshotKind.RESYNC:
        raise UserError(
            f"{snapshot} is this site's only consistent copy of {name}; the array deletes it when the resync reaches"
            f" PAIR or space runs out. To free it now, delete the pair"
        )
    if any(each.is_restore_failed and each.is_restore_unfinished for each in records):
        await array.restores.abandon(records)
    await array.snapshots.delete(records[0].number)
    return records
