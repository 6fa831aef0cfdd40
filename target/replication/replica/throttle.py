"""Rate limiting, flow control and progress counters for copies and verifications. [C]

The rate limit comes from the setting ``copy_rate`` or from ``pairvol pair throttle``. The array injects the clock and
the sleep function.
"""

from asyncio import Event, Lock, Semaphore
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from storage_model.pair.dirty_bitmap import REGION_BYTES
from target.replication.replica.unreadable import UnreadableBlocks
from target.runtime.pacer import Pacer

type Sleep = Callable[[float], Awaitable[None]]
type Clock = Callable[[], float]

MAX_CREDIT_SECONDS = 0.25
"""The size of the token bucket, in seconds at the full rate. It lets a copy catch up after a slow chunk."""
MAX_SLEEP_SECONDS = 0.25
"""The longest single sleep in the throttle, and so the longest delay before a new rate takes effect."""
INITIAL_WINDOW_REGIONS = 1
"""The size of the copy window before any latency has been measured."""
TARGET_LATENCY_SECONDS = 1.0
"""The time within which the peer should acknowledge all copy data in flight.

The amount in flight is limited accordingly, because host writes queue behind it on the link.
"""
MAX_CONCURRENT_SCANS = 2
"""The number of spans (4 MiB each) that a replica reads and hashes at a time. Hosts need the volume's other threads."""
RATE_WINDOW_SECONDS = 2.0
"""The minimum period over which a speed is averaged, once that much time has passed."""


async def _fail_without_clock(seconds: float) -> None:
    raise AssertionError("a rate limit, or a copy that skips blocks, needs a sleep function")


class Throttle:
    """A token bucket that limits the combined rate of all copies that share it."""

    def __init__(
        self, bytes_per_second: int = 0, clock: Clock = lambda: 0.0, sleep: Sleep = _fail_without_clock
    ) -> None:
        self.bytes_per_second = bytes_per_second
        """The rate limit, or 0 for none. It may be changed at any time."""
        self.clock = clock
        self.sleep = sleep
        self._lock = Lock()
        self._tokens = 0.0
        self._refilled_at = clock()

    async def acquire(self, count: int, wanted: Callable[[], bool] = lambda: True) -> bool:
        """Wait, in FIFO order, until the rate limit allows ``count`` more bytes to be sent, and return True.

        The ``wanted`` callback is polled during the wait; if it returns False, stop waiting and return False. The
        caller must not hold a range lock or a write gate, or host I/O would wait for the rate limit too.
        """
        if not self.bytes_per_second:
            return True

        # A request may overdraw the bucket, so it can have any size. The next request waits until that debt is paid.
        async with self._lock:
            while rate := self.bytes_per_second:  # the limit may change during the sleep
                debt = self._refill_and_get_debt(rate)
                if debt < 1:
                    break
                if not wanted():
                    return False
                await self.sleep(min(debt / rate, MAX_SLEEP_SECONDS))
            self._tokens -= count
        return True

    def with_rate(self, bytes_per_second: int) -> Throttle:
        """Return a new throttle with the given rate and the same clock."""
        return Throttle(bytes_per_second, self.clock, self.sleep)

    def _refill_and_get_debt(self, rate: int) -> float:
        """Refill the bucket, and return the number of bytes by which earlier calls have overdrawn it."""
        now = self.clock()
        self._tokens = min(self._tokens + (now - self._refilled_at) * rate, rate * MAX_CREDIT_SECONDS)
        self._refilled_at = now
        return -self._tokens


class CopyWindow:
    """A congestion window that limits the copy data in flight to the amount that the peer acknowledges promptly.

    More data would not speed up the copy but would delay host writes. The window starts small and at most doubles with
    each acknowledgement.
    """

    def __init__(self, chunks: int, regions: int, target_seconds: float = TARGET_LATENCY_SECONDS) -> None:
        self._max_chunks = chunks
        self._max_regions = chunks * regions
        self._target_seconds = target_seconds
        self._window_regions = min(INITIAL_WINDOW_REGIONS, self._max_regions)  # for all chunks together
        self._chunks_in_flight = self._regions_in_flight = 0
        self._slot_freed = Event()

    @property
    def chunk_regions(self) -> int:
        """The current maximum number of regions in one chunk."""
        return max(1, self._window_regions // self._max_chunks)

    async def acquire(self) -> None:
        """Wait until the window has a slot for another chunk, and take the slot."""
        while self._chunks_in_flight >= min(self._max_chunks, self._window_regions):
            self._slot_freed.clear()
            await self._slot_freed.wait()
        self._chunks_in_flight += 1

    def release(self) -> None:
        """Free the slot of a chunk that has succeeded or failed."""
        self._chunks_in_flight -= 1
        self._slot_freed.set()

    def on_sent(self, regions: int) -> int:
        """Count ``regions`` more regions as in flight, and return the new total."""
        self._regions_in_flight += regions
        return self._regions_in_flight

    def on_acked(self, regions: int, in_flight: int, seconds: float) -> None:
        """Resize the window after the peer took ``seconds`` to acknowledge a chunk of ``regions`` regions.

        ``in_flight`` is the number of regions in flight when the chunk was sent, including the chunk. A hole counts as
        0 regions and does not change the window.
        """
        if not regions:
            return
        self._regions_in_flight -= regions
        # Add one region, because a fast link with high latency looks slow until more data is in flight.
        target = 1 + int(in_flight * self._target_seconds / seconds) if seconds > 0 else self._max_regions
        self._window_regions = max(1, min(target, 2 * self._window_regions, self._max_regions))


@dataclass(slots=True)
class RateMeter:
    """The growth rate of a counter, averaged over the last one to two ``RATE_WINDOW_SECONDS``."""

    window_start: float
    """The start time of the current window. Pass the current time to the constructor."""
    count: int = 0
    _previous_start: float = field(init=False)
    _previous_count: int = 0
    _window_count: int = 0

    def __post_init__(self) -> None:
        self._previous_start = self.window_start

    def add(self, count: int, now: float) -> None:
        self.count += count
        if now - self.window_start >= RATE_WINDOW_SECONDS:
            self._previous_start = self.window_start
            self._previous_count = self._window_count
            self._window_count = self.count
            self.window_start = now

    def per_second(self, now: float) -> float:
        """Return the counter's average increase per second over the last one to two ``RATE_WINDOW_SECONDS``.

        ``now`` is the current time in seconds and ends the period, so the period is longer if the counter has stalled.
        Returns 0 if no time has passed since the meter was created.
        """
        return (self.count - self._previous_count) / (now - self._previous_start) if now > self._previous_start else 0.0


@dataclass(slots=True)
class CopyProgress:
    """The counters of one copy. Byte counts are volume data sent over the link, which excludes holes."""

    total_regions: int
    """The number of regions that were out of sync when the copy started."""
    started_at: float
    epoch: int = 0
    copied_regions: int = 0
    """The number of regions copied so far."""
    sent_bytes: int = 0
    fetched_bytes: int = 0
    hole_regions: int = 0
    """The number of copied regions that were sent as holes."""
    skipped_regions: int = 0
    """The number of ``hole_regions`` that both replicas had already, so that they took no work."""
    compared_regions: int = 0
    """The number of regions that were compared by checksum. Only their differing blocks are copied."""
    digest_bytes: int = 0
    """The number of bytes of checksums that have crossed the link."""
    speed: RateMeter = field(init=False)
    """The rate at which regions are brought in sync, in bytes per second."""

    def __post_init__(self) -> None:
        self.speed = RateMeter(self.started_at)

    def count_done(self, left: int) -> int:
        """Return the work that is done, in regions, given that ``left`` regions are still out of sync."""
        return max(0, self.total_regions - self.skipped_regions - left)

    def summary(self, now: float) -> str:
        """Return the counters as text for the log."""
        compared = f"; compared {self.compared_regions * REGION_BYTES} bytes by {self.digest_bytes} bytes of checksums"
        return (
            f"{self.sent_bytes} bytes sent, {self.fetched_bytes} fetched, in {now - self.started_at:.3f} s,"
            f" for {self.copied_regions} regions ({self.hole_regions} were empty)"
            f"{compared if self.compared_regions else ''}"
        )


@dataclass(slots=True)
class VerifyProgress:
    """The counters of one verification, in regions. ``abort_reason`` is set if it stopped early."""

    total_regions: int
    started_at: float = 0.0
    compared: int = 0
    skipped_regions: int = 0
    """The number of ``compared`` regions that are holes on both replicas, so that they took no work."""
    differing: int = 0
    busy: int = 0
    """The number of regions that were skipped because hosts were writing them."""
    is_done: bool = False
    abort_reason: str = ""
    is_cancelled: bool = False
    """True if an operator has aborted it."""
    is_interrupted: bool = False
    """True if a pair change or a link loss has aborted it."""
    speed: RateMeter = field(init=False)
    """The rate of the comparison, in bytes per second."""

    def __post_init__(self) -> None:
        self.speed = RateMeter(self.started_at)

    def summary(self) -> str:
        """Return the counters as text for the log."""
        counts = f"{self.compared} of {self.total_regions} regions compared, {self.differing} differ"
        counts += f", {self.busy} skipped as busy"
        return f"{counts}; ended early: {self.abort_reason}" if self.abort_reason else counts


class CopyControl:
    """The throttle and the pacer of one replica, and the progress of its current or last copy and verification."""

    def __init__(self, throttle: Throttle, pacer: Pacer, unreadable: UnreadableBlocks) -> None:
        self.throttle = throttle
        self.pacer = pacer
        self.unreadable = unreadable
        self.progress: CopyProgress | None = None
        self.verify_progress: VerifyProgress | None = None
        self.scan_slots = Semaphore(MAX_CONCURRENT_SCANS)
        """Held while a span is read and hashed."""
        self.comparison_epoch: int | None = None
        """The epoch whose resync compares regions by checksum before it copies them, if there is one."""

    def set_throttle(self, throttle: Throttle) -> None:
        """Switch to ``throttle``, which may be shared with other pairs. This also affects a copy that is waiting."""
        self.throttle = throttle

    async def wait_for_throttle(self, count: int) -> None:
        """Wait until ``count`` more bytes may be copied or verified."""
        while not await (throttle := self.throttle).acquire(count, lambda: self.throttle is throttle):
            pass

    def begin_copy(self, regions: int, epoch: int) -> CopyProgress:
        """Start and return the progress of a copy of ``regions`` regions."""
        self.progress = CopyProgress(regions, self.throttle.clock(), epoch)
        return self.progress

    def measure_speed(self) -> int:
        """Return the recent speed of the current or last copy, in bytes per second."""
        return 0 if self.progress is None else int(self.progress.speed.per_second(self.throttle.clock()))

    def begin_verify(self, regions: int) -> VerifyProgress:
        """Start and return the progress of a verification of ``regions`` regions."""
        self.verify_progress = VerifyProgress(regions, self.throttle.clock())
        return self.verify_progress

    def set_comparison_epoch(self, epoch: int | None) -> None:
        """Let the resync of ``epoch`` compare by checksum or, with None, stop it from comparing."""
        self.comparison_epoch = epoch

    def count_compared(self, *, regions: int = 0, copied: int = 0, digest_bytes: int = 0) -> None:
        """Add regions that were compared, those of them that differed, or received checksums to the progress."""
        if self.progress is not None:
            self.progress.compared_regions += regions
            self.progress.copied_regions += copied
            self.progress.digest_bytes += digest_bytes

    def count_fetched(self, *, regions: int = 0, length_bytes: int = 0) -> None:
        """Add regions or bytes that were fetched from the S-VOL, by the copy or by a host command, to the progress."""
        if self.progress is not None:
            self.progress.copied_regions += regions
            self.progress.fetched_bytes += length_bytes
