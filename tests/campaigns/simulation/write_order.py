"""The order of the hosts' writes, and the test whether the contents of volumes are those of one point in time.

A write *depends* on each write that was acknowledged and flushed before it was sent. Contents that have a write must
therefore have its dependencies too, or later writes to their blocks. This is what a journaling file system relies on.

After a takeover or a writable split, the replicas have different histories, and a resync discards one of them. A write
depends only on its own history, which is taken from the replica that it was first applied to.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from math import inf

from storage_model.pair.dirty_bitmap import REGION_BYTES
from tests.campaigns.simulation.disks import BLOCK

type Contents = Mapping[str, Sequence[int]]
"""The write number in each block, by volume."""

_REGION_BLOCKS = REGION_BYTES // BLOCK


@dataclass
class _Write:
    """A host's write. ``history`` has the durable contents at the moment when it was first applied."""

    value: int
    sent_at: float
    acknowledged_at: float = inf
    flushed_at: float = inf
    history: Contents | None = None


class WriteOrder:
    """The times of all numbered writes."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._writes = {0: _Write(0, -inf, -inf, -inf)}  # the contents of a new volume

    def on_sent(self, value: int) -> None:
        self._writes[value] = _Write(value, self._clock())

    def on_applied(self, value: int, read_history: Callable[[], Contents]) -> None:
        if value and (write := self._writes.get(value)) is not None and write.history is None:
            write.history = read_history()

    def on_acknowledged(self, value: int) -> None:
        self._writes[value].acknowledged_at = self._clock()

    def on_flushed(self, value: int) -> None:
        write = self._writes[value]
        write.flushed_at = min(write.flushed_at, self._clock())

    def find_missing(self, contents: Contents, volume: str, other: str, since: float) -> str:
        """Describe a dependency that ``other`` lacks, of a write that ``volume`` has. Return "" if there is none.

        Writes that were sent before ``since`` are not examined.
        """
        for write in self._list_newest(contents[volume]):
            if write.sent_at < since or write.history is None or other not in write.history:
                continue
            for lba, (found, then) in enumerate(zip(contents[other], write.history[other], strict=True)):
                needed = None if found == then else self._find_dependency(write, other, lba)
                if needed is not None and self._precedes(found, needed):
                    return (
                        f"{volume} has write {write.value}, but block {lba} of {other} has write {found} instead of"
                        f" {needed.value}, which was flushed before"
                    )
        return ""

    def find_change(self, values: Sequence[int], durable: Sequence[int], when: float) -> str:
        """Describe a block that a volume with the contents ``durable`` cannot have had at ``when``, or return ""."""
        for lba, (found, then) in enumerate(zip(values, durable, strict=True)):
            if found == then:
                continue
            is_older = self._writes[then].flushed_at < when and self._precedes(found, self._writes[then])
            if is_older or self._writes[found].sent_at > when:
                return f"block {lba} has write {found} instead of {then}"
        return ""

    def _precedes(self, value: int, write: _Write) -> bool:
        return self._writes[value].acknowledged_at < write.sent_at

    def _list_newest(self, values: Sequence[int]) -> Iterator[_Write]:
        """Yield the newest write of each region. Its dependencies include those of the older ones."""
        for start in range(0, len(values), _REGION_BLOCKS):
            if (write := self._writes.get(max(values[start : start + _REGION_BLOCKS]))) is not None:
                yield write

    def _find_dependency(self, write: _Write, volume: str, lba: int) -> _Write | None:
        """Return the last write to a block on which ``write`` depends."""
        earlier: _Write | None = write
        while earlier is not None and earlier.history is not None and volume in earlier.history:
            earlier = self._writes.get(earlier.history[volume][lba])
            if earlier is not None and earlier.flushed_at < write.sent_at:
                return earlier
        return None
