"""Shared/exclusive LBA range lock for COMPARE AND WRITE, ORWRITE and WRITE ATOMIC (SBC-3 5.2, SBC-4 4.29). [C]

Ordinary writes lock their range in shared mode, so overlapping writes run concurrently, as SIMPLE tasks may. The three
commands above lock exclusively: they wait for overlapping writes in flight, and later writes wait for them. Reads take
no lock until the LU receives its first WRITE ATOMIC, whose partial result must never be visible.
"""

from asyncio import Event


class BlockRange:
    """A locked range from block ``first`` to ``end`` (exclusive), held until :meth:`BlockRangeLock.release`."""

    __slots__ = ("end", "first", "is_exclusive", "released")

    def __init__(self, first: int, end: int, exclusive: bool) -> None:
        self.first = first
        self.end = end
        self.is_exclusive = exclusive
        self.released: Event | None = None  # created by the first waiter, which is rare

    def overlaps(self, first: int, end: int) -> bool:
        return first < self.end and self.first < end


class BlockRangeLock:
    """The locked block ranges of one logical unit. Their number is bounded by the size of its task set."""

    __slots__ = ("_shared", "exclusive", "read_locking")

    def __init__(self) -> None:
        self._shared: set[BlockRange] = set()
        self.exclusive: list[BlockRange] = []
        """Exclusive ranges, held or awaited. While this is empty, :meth:`acquire_shared_nowait` may be used."""
        self.read_locking: Event | None = None
        """None while reads take no range locks. The first WRITE ATOMIC creates this event, and later reads lock.

        The event is set once all older reads, which hold no lock, have ended.
        """

    def has_exclusive(self, first: int, end: int) -> bool:
        """Return True if an exclusive range, held or awaited, overlaps this one."""
        return any(held.overlaps(first, end) for held in self.exclusive)

    def acquire_shared_nowait(self, first: int, end: int) -> BlockRange:
        """Lock a range in shared mode without waiting. The caller has checked that no exclusive range overlaps it."""
        held = BlockRange(first, end, False)
        self._shared.add(held)
        return held

    async def acquire_shared(self, first: int, end: int) -> BlockRange:
        """Lock a range in shared mode, after all overlapping exclusive ranges have been released."""
        while self.exclusive:  # check again after each wait: a new exclusive range may have been added
            holder = next((held for held in self.exclusive if held.overlaps(first, end)), None)
            if holder is None:
                break
            await _wait_released(holder)
        return self.acquire_shared_nowait(first, end)

    async def acquire_exclusive(self, first: int, end: int) -> BlockRange:
        """Lock a range exclusively, after all overlapping ranges that were requested earlier have been released."""
        # Register before waiting, so that later writes queue behind this request and cannot starve it.
        overlapping = self._find_overlapping(first, end)
        requested = BlockRange(first, end, True)
        self.exclusive.append(requested)
        try:
            for held in overlapping:
                if held in self._shared or held in self.exclusive:
                    await _wait_released(held)
        except BaseException:
            self.release(requested)
            raise
        return requested

    def _find_overlapping(self, first: int, end: int) -> list[BlockRange]:
        overlapping = [held for held in self.exclusive if first < held.end and held.first < end]
        if self._shared:
            overlapping += [held for held in self._shared if first < held.end and held.first < end]
        return overlapping

    def release(self, held: BlockRange) -> None:
        if held.is_exclusive:
            self.exclusive.remove(held)
        else:
            self._shared.discard(held)
        if held.released is not None:
            held.released.set()


async def _wait_released(held: BlockRange) -> None:
    if held.released is None:
        held.released = Event()
    await held.released.wait()
