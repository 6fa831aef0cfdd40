"""Checker for replica contents: every region that differs must be dirty at one of the arrays."""

from collections.abc import Mapping

from storage_model.pair.dirty_bitmap import REGION_BYTES, BitmapUnion, DirtyBitmap
from storage_model.pair.states import PairState
from tests.campaigns.simulation.arrays import SimulatedArray
from tests.campaigns.simulation.invariants import Invariant
from tests.campaigns.simulation.journal import Journal


class Copies:
    """Compares both arrays' volumes against their dirty bitmaps (in memory if running, otherwise on disk)."""

    def __init__(self, journal: Journal, arrays: tuple[SimulatedArray, SimulatedArray], pairs: tuple[str, ...]) -> None:
        self._journal = journal
        self._arrays = arrays
        self._pairs = pairs
        self.compared = 0
        self._unheard: Mapping[str, int] = {}

    def on_rollback(self, epochs: Mapping[str, int]) -> None:
        """Skip the check up to these epochs, because a restored replica differs in regions that are not dirty."""
        self._unheard = epochs

    def check(self) -> None:
        """Check each pair for which both arrays have committed the same epoch. May be called at any time."""
        for pair in self._pairs:
            one, other = (array.state.records.get(pair) for array in self._arrays)
            if one is None or other is None or one.committed != other.committed or one.state is PairState.SMPL:
                continue
            if one.committed.epoch <= self._unheard.get(pair, -1):
                continue
            volumes = [array.disk.volumes.get(pair) for array in self._arrays]
            bitmaps = [self._marks(array, pair) for array in self._arrays]
            if volumes[0] is None or volumes[1] is None or any(marked is None for marked in bitmaps):
                continue
            self.compared += 1
            for region in self._differing(volumes[0].live, volumes[1].live, one.committed.size_bytes):
                if not any(marked is not None and region in marked for marked in bitmaps):
                    self._journal.violated(
                        Invariant.DIRTY_BITS,
                        f"{pair}: region {region} differs in epoch {one.committed.epoch}, {one.state.name} and"
                        f" {other.state.name}, but is not dirty at either array",
                    )

    def check_equal(self) -> None:
        """Check that the replicas are identical. All pairs must be idle and in PAIR."""
        for pair in self._pairs:
            one, other = (array.disk.volumes[pair].live for array in self._arrays)
            for region in self._differing(one, other, len(one)):
                self._journal.violated(
                    Invariant.EQUAL_REPLICAS, f"{pair}: region {region} differs although the pair is idle in PAIR"
                )

    @staticmethod
    def _differing(one: bytearray, other: bytearray, size_bytes: int) -> list[int]:
        """Return the regions that differ within the pair's size. Either volume may be larger."""
        if one == other:
            return []
        one = one[:size_bytes]
        other = other[:size_bytes]
        regions = range(-(-len(one) // REGION_BYTES))
        at = [slice(region * REGION_BYTES, (region + 1) * REGION_BYTES) for region in regions]
        return [region for region in regions if one[at[region]] != other[at[region]]]

    @staticmethod
    def _marks(array: SimulatedArray, pair: str) -> BitmapUnion | DirtyBitmap | None:
        control = array.controls.get(pair)
        if control is not None:
            return control.replica.dirty.bitmap
        saved = array.state.bitmaps.get(f"{pair}.bitmap")
        if saved is None:
            return None
        bitmap = DirtyBitmap(len(array.disk.volumes[pair].live))
        bitmap.load(bytes(saved))
        return bitmap
