"""The durable evidence that a stretched replica has no unflushed writes, like the clean state of a Linux md array. [C]

After a power loss, only a replica whose record has ``is_clean`` is known to have every acknowledged write. The flag is
cleared durably before the first write, and set after a flush during which no write was in flight. It describes the
local disk only. Data that the peer has lost is covered by the P-VOL's dirty bits, which wait for both disks.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace

from storage_model.pair.record import PairRecord
from storage_model.pair.states import PairState
from storage_model.volume import VolumeError

MAX_SAVES_UNDER_LOAD = 8
"""The number of flushes that may set the flag before the replica is next idle.

Each costs two metadata writes, so a host that keeps writing and flushing soon stops paying for them.
"""

SaveRecord = Callable[[Callable[[PairRecord], PairRecord]], Awaitable[None]]
"""A function that durably applies a change to the pair's record. Raises VolumeError."""


class CleanFlag:
    """Keeps ``PairRecord.is_clean`` true to the local disk. It never sets the flag before :meth:`enable`."""

    __slots__ = ("_quiet_at_last_check", "_quiet_period", "_save", "_saves_left", "_writes", "may_be_set")

    def __init__(self, record: PairRecord, save: SaveRecord) -> None:
        self._save = save
        self.may_be_set = record.is_clean
        """True if the stored record may have the flag. Fast-path writes must then take the general path."""
        self._writes = 0  # in flight
        self._quiet_period: object | None = None  # identifies the current period without writes
        self._quiet_at_last_check: object | None = None
        self._saves_left = 0

    def enable(self) -> None:
        """Let the next flushes set the flag."""
        self._saves_left = MAX_SAVES_UNDER_LOAD

    def begin_write(self) -> None:
        """Count a write as in flight until :meth:`end_write`. If ``may_be_set``, it must wait for :meth:`clear`."""
        self._writes += 1
        self._quiet_period = None

    async def clear(self) -> None:
        """Clear the flag durably. Call between :meth:`begin_write` and the write itself. Raises VolumeError."""
        await self._save(lambda record: replace(record, is_clean=False))
        self.may_be_set = False

    def end_write(self) -> None:
        """Stop counting a write as in flight, whether it succeeded or failed."""
        self._writes -= 1

    def poll_idle(self) -> bool:
        """Return True if no write has been in flight since the previous call."""
        before, self._quiet_at_last_check = self._quiet_at_last_check, self._current_quiet_period()
        return before is not None and before is self._quiet_at_last_check

    async def flush(self, record: PairRecord, flush_disk: Callable[[], Awaitable[None]]) -> None:
        """Call ``flush_disk``, then set the flag if that flush covers every write. ``record`` is the current record.

        Raises VolumeError only if the flush fails.
        """
        is_due = self._saves_left and record.state is PairState.PAIR and not (self.may_be_set and record.is_clean)
        period = self._current_quiet_period() if is_due else None
        await flush_disk()
        if period is None or period is not self._quiet_period or not self._saves_left:
            return

        def cleaned(now: PairRecord) -> PairRecord:
            # Outside PAIR, a copy writes the disk without this class.
            is_same_mirror = now.state is PairState.PAIR and now.committed == record.committed
            return replace(now, is_clean=True) if is_same_mirror and period is self._quiet_period else now

        self._saves_left -= 1
        self.may_be_set = True  # first, so that a write that arrives during the save clears the flag again
        with suppress(VolumeError):
            await self._save(cleaned)

    def _current_quiet_period(self) -> object | None:
        """Return an object that stays the same until the next write begins, or None while a write is in flight."""
        if self._quiet_period is None and not self._writes:
            self._quiet_period = object()
        return self._quiet_period
