"""The creation and deletion of an operator's snapshots, for management commands and the test fixtures. [IO]"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from storage_model.errors import UserError
from storage_model.pair.replica_state import DataState
from storage_model.snapshot import SnapshotRecord
from target.configuration.volumes import check_name
from target.snapshots.scope import find_snapshot, find_volumes

if TYPE_CHECKING:
    from target.array import Array
    from target.pairs.control import PairControl
    from target.scsi.unit.logical_unit import LogicalUnit


def find_unit(array: Array, volume: str) -> LogicalUnit:
    """Return the logical unit of a volume. Raises UserError unless the volume is online."""
    config = next((each for each in array.config.volumes if each.name == volume), None)
    if config is None:
        raise UserError(f"volume {volume} is offline or was removed; see pairctl health")
    if config.pending is not None:
        raise UserError(f"volume {volume} is incomplete; see pairctl volume list for the command to repeat")
    return array.units[config.lun]


def find_controls(array: Array, volumes: Sequence[str]) -> list[PairControl]:
    """Return the controls of the pairs that are configured for any of ``volumes``."""
    controls = () if array.peer is None else array.peer.controls.values()
    return [control for control in controls if control.replica.identity.volume_name in volumes]


def check_no_operation(array: Array, volumes: Sequence[str]) -> None:
    """Raise UserError if a volume is offline, or if a SANITIZE or FORMAT UNIT of it is running or has failed."""
    for volume in volumes:
        if find_unit(array, volume).operation is not None:
            raise UserError(f"volume {volume} is being sanitized or formatted; wait until that has completed")


async def create_snapshot(array: Array, name: str, snapshot: str) -> list[SnapshotRecord]:
    """Take a snapshot of the volume, pair or group ``name``, and return its records.

    Raises UserError or VolumeError.
    """
    check_name(snapshot, "snapshot name")
    volumes = find_volumes(array, name)

    def check() -> None:
        check_no_operation(array, volumes)
        for control in find_controls(array, volumes):
            if control.replica.current.data in (DataState.INCONSISTENT, DataState.FAILED, DataState.ROLLED_BACK):
                raise UserError(f"the replica of pair {control.replica.identity.name} is inconsistent")

    check()
    return array.snapshots.list_records(number=await array.snapshots.create(volumes, name, snapshot, check=check))


async def delete_snapshot(array: Array, name: str, snapshot: str) -> list[SnapshotRecord]:
    """Delete a snapshot of ``name``, wait until its space is free, and return its former records.

    Raises UserError or VolumeError.
    """
    records = find_snapshot(array, name, snapshot)
    await array.snapshots.delete(records[0].number)
    return records
