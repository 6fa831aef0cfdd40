"""Checker for flushes and FUA writes: after GOOD, a power loss at either array must not be able to undo the writes.

A power loss at the right moment is rare, so the checker inspects the page caches instead of waiting for one.
"""

from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

from storage_model.pair.states import PairState
from tests.simulation.arrays import SimulatedArray
from tests.simulation.invariants import Invariant
from tests.simulation.journal import Journal
from tests.simulation.write_order import WriteOrder

_CHECKED_WRITES = 16


class MirroredWrite(NamedTuple):
    """A host's write. ``mirroring`` identifies the period in state PAIR in which it began, and is None outside one."""

    pair: str
    value: int
    mirroring: object


class Durability:
    """The latest acknowledged writes of one host. Only pairs that have stayed in PAIR since a write are checked."""

    def __init__(self, journal: Journal, arrays: Sequence[SimulatedArray], order: WriteOrder) -> None:
        self._journal = journal
        self._arrays = arrays
        self._order = order
        self._acknowledged: deque[MirroredWrite] = deque(maxlen=_CHECKED_WRITES)

    def begin_write(self, pair: str, value: int) -> MirroredWrite:
        self._order.on_sent(value)
        return MirroredWrite(pair, value, self.identify_mirroring(pair))

    def on_write_acknowledged(self, write: MirroredWrite, *, fua: bool) -> None:
        self._order.on_acknowledged(write.value)
        if fua:
            self.check([write], "a FUA write")
        else:
            self._acknowledged.append(write)

    def begin_flush(self, pair: str) -> list[MirroredWrite]:
        """Return the writes to :meth:`check` if a flush that is sent now returns GOOD."""
        return [write for write in self._acknowledged if write.pair == pair]

    def check(self, writes: Sequence[MirroredWrite], command: str = "a flush") -> None:
        """Report a violation unless ``writes`` are durable at both arrays."""
        for pair, value, mirroring in writes:
            self._order.on_flushed(value)
            if mirroring is None or mirroring != self.identify_mirroring(pair):
                continue
            self._journal.outcomes["durability checked"] += 1
            for array in self._arrays:
                if array.disk.volumes[pair].is_volatile(value):
                    self._journal.violated(
                        Invariant.DURABLE_FLUSH,
                        f"{pair}: {command} got GOOD, but a power loss at array {array.serial}"
                        f" could undo write {value}",
                    )

    def identify_mirroring(self, pair: str) -> object:
        replicas = [array.controls[pair].replica for array in self._arrays if pair in array.controls]
        if len(replicas) < len(self._arrays) or any(replica.state is not PairState.PAIR for replica in replicas):
            return None
        return [(replica, replica.record.committed.epoch) for replica in replicas]
