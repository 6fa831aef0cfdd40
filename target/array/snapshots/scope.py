"""The lookup of the volumes and the snapshot that an operator has named. [IO]"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Protocol

from storage_model.errors import UserError, did_you_mean
from storage_model.snapshot import SnapshotRecord
from target.configuration.config import ArrayConfig

if TYPE_CHECKING:
    from target.array.peer import Peer
    from target.replication.control.control import PairControl
    from target.scsi.unit.logical_unit import LogicalUnit
    from target.snapshots.array_snapshots import ArraySnapshots


class ServedVolumes(Protocol):
    """The members of ``target.array.array.Array`` that snapshot operations use."""

    @property
    def config(self) -> ArrayConfig: ...
    @property
    def snapshots(self) -> ArraySnapshots: ...
    @property
    def units(self) -> Mapping[int, LogicalUnit]: ...
    @property
    def peer(self) -> Peer | None: ...
    async def try_drain(self, unit: LogicalUnit) -> bool: ...


def find_volumes(array: ServedVolumes, name: str) -> list[str]:
    """Return the volumes of the consistency group, volume or pair ``name``. Raises UserError.

    A group that is named after one of its own volumes or pairs is selected as a whole. A name that is offline or no
    longer configured selects the volumes of its snapshots.
    """
    config, records = array.config, array.snapshots.list_records()
    group = [pair.volume for pair in config.pairs if pair.group == name]
    single = [volume.name for volume in config.volumes if volume.name == name]
    single = single or [pair.volume for pair in config.pairs if pair.name == name]
    found = group if set(single) <= set(group) else single
    if found := found or list(dict.fromkeys(each.volume for each in records if name in (each.scope, each.volume))):
        return found
    hint = did_you_mean(name, _list_names(config)) or "; see pairctl volume list"
    raise UserError(f"{config.site_name} serves no volume, pair or group {name[:40]}{hint}")


def _list_names(config: ArrayConfig) -> set[str]:
    names = {each for pair in config.pairs for each in (pair.name, pair.group) if each}
    return names | {volume.name for volume in config.volumes}


def find_snapshot(
    array: ServedVolumes, name: str, snapshot: str, *, may_be_deleted: bool = False
) -> list[SnapshotRecord]:
    """Return the records, one per volume, of the snapshot ``snapshot`` of ``name``. Raises UserError.

    With ``may_be_deleted``, a deleted snapshot whose space is not free yet is found too.
    """
    volumes, site = find_volumes(array, name), array.config.site_name
    known = [each for each in array.snapshots.list_records() if each.volume in volumes or each.scope == name]
    records = [each for each in known if each.name == snapshot]
    records = [each for each in records if not each.state.is_deleted] or (records if may_be_deleted else [])
    records = [each for each in records if each.scope == name] or records
    if not records:
        listing = f"; see pairctl snapshot list {name}" + ("" if array.peer is None else ", and check --site")
        hint = did_you_mean(snapshot, {each.name for each in known} - {snapshot}) or listing
        raise UserError(f"{name} has no snapshot {snapshot[:40]} at {site}{hint}")
    if len({each.number for each in records}) > 1:
        scopes = ", ".join(sorted({each.scope for each in records}))
        raise UserError(f"several snapshots are called {snapshot}", fix=f"instead of {name}, give one of {scopes}")
    if len(array.snapshots.list_records(number=records[0].number)) > len(records):
        scope = records[0].scope
        raise UserError(f"snapshot {snapshot} covers all of {scope}", fix=f"give {scope} instead of {name}")
    return records


def find_unit(array: ServedVolumes, volume: str) -> LogicalUnit:
    """Return the logical unit of a volume. Raises UserError unless the volume is online."""
    config = next((each for each in array.config.volumes if each.name == volume), None)
    if config is None:
        raise UserError(f"volume {volume} is offline or was removed", fix="see pairctl health")
    if config.pending is not None:
        raise UserError(f"volume {volume} is incomplete", fix="see pairctl volume list for the command to repeat")
    return array.units[config.lun]


def find_controls(array: ServedVolumes, volumes: Sequence[str]) -> list[PairControl]:
    """Return the controls of the pairs that are configured for any of ``volumes``."""
    controls = () if array.peer is None else array.peer.controls.values()
    return [control for control in controls if control.replica.identity.volume_name in volumes]


def check_no_operation(array: ServedVolumes, volumes: Sequence[str]) -> None:
    """Raise UserError if a volume is offline, or if a SANITIZE or FORMAT UNIT of it is running or has failed."""
    for volume in volumes:
        if find_unit(array, volume).operation is not None:
            raise UserError(f"volume {volume} is being sanitized or formatted", fix="wait until that has completed")
