"""Simulator mutants for resync images (I12). Each omits one safeguard."""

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
from tests.campaigns.simulation.features import Features, Schedule
from tests.campaigns.simulation.invariants import Invariant
from tests.campaigns.simulation.mutant import DirectedTest, Method, Mutant, Search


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


def _interrupts_resync(run: Features) -> bool:
    return run.is_active_active and run.schedule is Schedule.INTERRUPTED_RESYNC


IMAGE_MUTANTS = {
    "no-resync-image": Mutant(
        (ResyncImages, "_take_missing", _not_taken),
        caught_by=Search(Invariant.POINT_IN_TIME, _interrupts_resync),
    ),
    "second-image-on-restart": Mutant(
        (ResyncImages, "_release_unusable", _all_released),
        (images, "describe_inconsistency", lambda original: lambda replica: ""),
        caught_by=DirectedTest(
            "tests/unit/replication/resync/test_images.py",
            "test_restarted_resync_keeps_the_first_image",
            "assert snapshot_numbers(interrupted.b) == first_images",
        ),
    ),
    "bit-before-data-flush": Mutant(
        (SideFile, "store", _stored_without_flush(1)),
        caught_by=Search(Invariant.POINT_IN_TIME, _interrupts_resync),
    ),
    "write-before-bit-flush": Mutant(
        (SideFile, "store", _stored_without_flush(2)),
        caught_by=Search(Invariant.POINT_IN_TIME, _interrupts_resync),
    ),
    "fast-path-bypasses-image": Mutant(
        (SnapshotVolume, "_write_now", _unchecked),
        caught_by=Search(Invariant.POINT_IN_TIME, _interrupts_resync),
    ),
    "wrong-region-copied-ahead": Mutant(
        (SnapshotChain, "_read_predicted", _read_from_previous_region),
        caught_by=Search(Invariant.STABLE_SNAPSHOTS, lambda run: run.has_snapshots),
    ),
    "image-released-before-group": Mutant(
        (ReplicaGroup, "_save", _released_in_pair),
        caught_by=DirectedTest(
            "tests/unit/replication/resync/test_images.py",
            "test_first_copy_takes_no_image_and_pair_releases_that_of_a_resync",
            "assert (image_states(sites.b), snapshot_numbers(sites.b)) == (both(None), set())",
        ),
    ),
    "restored-regions-unmarked": Mutant(
        (images, "DirtyBitmap", _always_empty),
        caught_by=DirectedTest(
            "tests/unit/replication/resync/test_images.py",
            "test_returning_source_is_a_split_brain_although_its_bitmap_is_clean",
            "assert contents(sites.a) == contents(sites.b) == {expected}",
        ),
    ),
    "restore-not-flushed": Mutant(
        (target.snapshots.chain, "write_back", _restored_without_flush),
        caught_by=Search(Invariant.POINT_IN_TIME, _interrupts_resync),
    ),
    "restore-keeps-wwid": Mutant(
        (storage_model.pair.request, "make_takeover_epoch", _wwid_kept),
        caught_by=Search(Invariant.POINT_IN_TIME, _interrupts_resync),
    ),
}
