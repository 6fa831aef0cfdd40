"""Simulator mutants for resync images (I12). Each omits one safeguard, and the simulator must catch it."""

from copy import copy
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import storage_model.pair.request
import target.snapshots.chain
from storage_model.pair.states import PairState
from target.replication.replica.replica_group import ReplicaGroup
from target.replication.resync import images
from target.replication.resync.images import ResyncImages
from target.snapshots.chain import SnapshotChain
from target.snapshots.side_file import SideFile
from target.snapshots.snapshot_volume import SnapshotVolume
from tests.simulation.active_active_mutants import Method, Patch


class _WithoutFlush:
    """A volume that omits the flush with the given number, counted from 1."""

    def __init__(self, volume: Any, number: int) -> None:
        self._volume = volume
        self._remaining = number

    def __getattr__(self, name: str) -> Any:
        return getattr(self._volume, name)

    async def flush(self) -> None:
        self._remaining -= 1
        if self._remaining:
            await self._volume.flush()


def _stored_without_flush(number: int) -> Method:
    def mutate(original: Method) -> Method:
        def store(self: Any, regions: Any) -> Any:
            twin = copy(self)  # it shares the bitmap and the lock
            twin.file = _WithoutFlush(self.file, number)
            return original(twin, regions)

        return store

    return mutate


def _restored_without_flush(original: Method) -> Method:
    return lambda chain, number, size, base, *rest: original(chain, number, size, _WithoutFlush(base, 1), *rest)


def _not_taken(original: Method) -> Method:
    async def take_missing(*_: Any) -> None:
        return

    return take_missing


def _all_released(original: Method) -> Method:
    async def release(self: Any, targets: Any) -> Any:
        return {each.identity.name: (0, "") for target in targets for each in self.list_holders(target.record.image)}

    return release


def _released_in_pair(original: Method) -> Method:
    def save(self: Any, replicas: Any, records: Any, *rest: Any) -> Any:
        records.update({name: replace(each, image=0) for name, each in records.items() if each.state is PairState.PAIR})
        return original(self, replicas, records, *rest)

    return save


def _always_empty(original: Any) -> Any:
    return SimpleNamespace(from_ranges=lambda size_bytes, ranges: original(size_bytes))


def _wwid_kept(original: Method) -> Method:
    def take_over(record: Any, *rest: Any, **named: Any) -> Any:
        value = original(record, *rest, **named)
        return replace(value, wwid=record.committed.wwid) if value.is_restored else value

    return take_over


def _unchecked(original: Method) -> Method:
    return lambda self, writes: self.backing.write_now(writes)


def _read_from_previous_region(original: Method) -> Method:
    async def read(self: Any, file: Any, regions: list[int]) -> Any:
        data = await original(self, file, [region - 1 for region in regions])
        return {region + 1: each[: file.region_bytes(region + 1)] for region, each in data.items()}

    return read


IMAGE_MUTANTS: dict[str, tuple[Patch, ...]] = {
    "no-resync-image": ((ResyncImages, "_take_missing", _not_taken),),
    "second-image-on-restart": (
        (ResyncImages, "_release_unusable", _all_released),
        (images, "describe_inconsistency", lambda original: lambda replica: ""),
    ),
    "bit-before-data-flush": ((SideFile, "store", _stored_without_flush(1)),),
    "write-before-bit-flush": ((SideFile, "store", _stored_without_flush(2)),),
    "fast-path-bypasses-image": ((SnapshotVolume, "_write_now", _unchecked),),
    "wrong-region-copied-ahead": ((SnapshotChain, "_read_predicted", _read_from_previous_region),),
    "image-released-before-group": ((ReplicaGroup, "_save", _released_in_pair),),
    "restored-regions-unmarked": ((images, "DirtyBitmap", _always_empty),),
    "restore-not-flushed": ((target.snapshots.chain, "write_back", _restored_without_flush),),
    "restore-keeps-wwid": ((storage_model.pair.request, "make_takeover_epoch", _wwid_kept),),
}
