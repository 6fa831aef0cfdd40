"""How fast a copy or a comparison may go, and how far it is. [C]

The limit is ``copy_rate`` of the configuration, or what ``pairctl rate`` says while a copy runs. Waiting is the
array's business: a port with a clock.
"""

from asyncio import Event, Lock
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

Sleep = Callable[[float], Awaitable[None]]
Clock = Callable[[], float]

MAX_CREDIT_SECONDS = 0.25
"""A copy may make up for so many seconds below its rate: a slow chunk does not lower it."""
MAX_SLEEP_SECONDS = 0.25
"""The longest wait before the limit is looked at again: so soon a change of it counts."""
INITIAL_WINDOW_REGIONS = 1
"""What a copy sends before it knows the link."""
TARGET_LATENCY_SECONDS = 1.0
"""A copy has as much under way as is answered in this time: hosts' writes wait behind it."""
RATE_WINDOW_SECONDS = 2.0
"""How far a speed looks back at least, once there is so much."""


async def _fail_without_clock(seconds: float) -> None:
    raise AssertionError("a limit needs a clock")


class Throttle:
    """Bytes per second of all copies that share this object; ``bytes_per_second`` 0: no limit."""

    def __init__(
        self, bytes_per_second: int = 0, clock: Clock = lambda: 0.0, sleep: Sleep = _fail_without_clock
    ) -> None:
        self.bytes_per_second = bytes_per_second
        """May be changed at any time."""
        self.clock = clock
        self._sleep = sleep
        self._lock = Lock()
        self._tokens = 0.0
        self._refilled_at = clock()

    async def acquire(self, count: int, wanted: Callable[[], bool] = lambda: True) -> bool:
        """Returns when ``count`` bytes may be sent; those who wait go one after the other. False: not ``wanted`` now.

        Called with nothing held, so that nobody waits for a copy that waits here.
        """
        if not self.bytes_per_second:
            return True
        async with self._lock:
            while (rate := self.bytes_per_second) and (owed := self._refill_and_get_debt(rate)) >= 1:
                if not wanted():
                    return False
                await self._sleep(min(owed / rate, MAX_SLEEP_SECONDS))
            self._tokens -= count
        return True

    def with_rate(self, bytes_per_second: int) -> "Throttle":
        """Another one, with this one's clock."""
        return Throttle(bytes_per_second, self.clock, self._sleep)

    def _refill_and_get_debt(self, rate: int) -> float:
        """The bytes that earlier calls have had in advance."""
        now = self.clock()
        self._tokens = min(self._tokens + (now - self._refilled_at) * rate, rate * MAX_CREDIT_SECONDS)
        self._refilled_at = now
        return -self._tokens


class CopyWindow:
    """How much of a copy is under way at once: what the other array answers soon, over whatever link there is.

    More would be of no use, and in the way of what hosts write. It begins small, and at most doubles with each answer.
    """

    def __init__(self, chunks: int, regions: int) -> None:
        self._max_chunks, self._max_regions = chunks, chunks * regions
        self._window_regions = min(INITIAL_WINDOW_REGIONS, self._max_regions)  # of all chunks together
        self._chunks_in_flight = self._regions_in_flight = 0  # under way
        self._slot_freed = Event()

    @property
    def chunk_regions(self) -> int:
        """The most that a chunk may have."""
        return max(1, self._window_regions // self._max_chunks)

    async def acquire(self) -> None:
        """Returns when one more chunk may be on its way."""
        while self._chunks_in_flight >= min(self._max_chunks, self._window_regions):
            self._slot_freed.clear()
            await self._slot_freed.wait()
        self._chunks_in_flight += 1

    def release(self) -> None:
        """The chunk has ended, however."""
        self._chunks_in_flight -= 1
        self._slot_freed.set()

    def on_sent(self, regions: int) -> int:
        """So much more data is under way; answers how much it is with that."""
        self._regions_in_flight += regions
        return self._regions_in_flight

    def on_acked(self, regions: int, under_way: int, seconds: float) -> None:
        """It has arrived, behind all that was ``under_way`` when it was sent. Of a hole nothing can be told."""
        if not regions:
            return
        self._regions_in_flight -= regions
        # One more than that: a long way to a fast array looks like a slow one, until there is more on it.
        soon = 1 + int(under_way * TARGET_LATENCY_SECONDS / seconds) if seconds > 0 else self._max_regions
        self._window_regions = max(1, min(soon, 2 * self._window_regions, self._max_regions))


@dataclass(slots=True)
class RateMeter:
    """Tells how fast a count grows. It looks back over one or two windows, so that a change shows soon."""

    window_start: float
    """Now, when the count was 0."""
    count: int = 0
    _previous_start: float = field(init=False)
    _previous_count: int = 0
    _window_count: int = 0

    def __post_init__(self) -> None:
        self._previous_start = self.window_start

    def add(self, count: int, now: float) -> None:
        self.count += count
        if now - self.window_start >= RATE_WINDOW_SECONDS:
            self._previous_start, self._previous_count = self.window_start, self._window_count
            self.window_start, self._window_count = now, self.count

    def per_second(self, now: float) -> float:
        """0 when nothing is known yet."""
        return (self.count - self._previous_count) / (now - self._previous_start) if now > self._previous_start else 0.0


@dataclass(slots=True)
class CopyProgress:
    """Counts what one run of a copy has done; bytes are volume data over the link, a hole has none."""

    total_regions: int
    """Regions that differed when it began."""
    started_at: float
    copied_regions: int = 0
    """Copied so far; those that hosts' writes made equal do not count."""
    sent_bytes: int = 0
    fetched_bytes: int = 0
    hole_regions: int = 0
    """So many of ``regions`` travelled as holes."""
    speed: RateMeter = field(init=False)
    """Tells how many bytes a second become equal."""

    def __post_init__(self) -> None:
        self.speed = RateMeter(self.started_at)

    def percent(self, differing: int) -> int:
        """How much of what differed at the beginning is equal now; ``differing`` regions are left."""
        if not self.total_regions or not differing:
            return 100
        return max(0, min(99, 100 * (self.total_regions - differing) // self.total_regions))

    def rate(self, now: float) -> float:
        """Bytes per second over the link since the start."""
        passed = now - self.started_at
        return (self.sent_bytes + self.fetched_bytes) / passed if passed > 0 else 0.0

    def summary(self, now: float) -> str:
        """For the log."""
        return (
            f"copied {self.copied_regions} regions, {self.sent_bytes} bytes sent, {self.fetched_bytes} fetched,"
            f" in {now - self.started_at:.3f} s ({self.hole_regions} regions were holes)"
        )


@dataclass(slots=True)
class VerifyProgress:
    """Counts of regions; ``reason`` says why it ended early, if it did."""

    total_regions: int
    started_at: float = 0.0
    compared: int = 0
    differing: int = 0
    busy: int = 0
    """Not compared, because they were being written at both times."""
    is_done: bool = False
    abort_reason: str = ""
    speed: RateMeter = field(init=False)
    """Tells how many bytes a second are compared."""

    def __post_init__(self) -> None:
        self.speed = RateMeter(self.started_at)

    def summary(self) -> str:
        """For the log."""
        counts = (
            f"{self.compared} of {self.total_regions} regions compared, {self.differing} differ, {self.busy} were busy"
        )
        return f"{counts}; ended early: {self.abort_reason}" if self.abort_reason else counts


class CopyControl:
    """The throttle of one replica, and the progress of its current or last copy and verification."""

    def __init__(self, throttle: Throttle) -> None:
        self.throttle = throttle
        self.progress: CopyProgress | None = None
        self.verify_progress: VerifyProgress | None = None

    def set_throttle(self, throttle: Throttle) -> None:
        """Switch to ``throttle``, which may be shared with other pairs. This also affects a copy that is waiting."""
        self.throttle = throttle

    async def wait_for_throttle(self, count: int) -> None:
        """Wait until ``count`` more bytes may be copied or verified."""
        while not await (throttle := self.throttle).acquire(count, lambda: self.throttle is throttle):
            pass

    def begin_copy(self, regions: int) -> CopyProgress:
        """Start and return the progress of a copy of ``regions`` regions."""
        self.progress = CopyProgress(regions, self.throttle.clock())
        return self.progress

    def begin_verify(self, regions: int) -> VerifyProgress:
        """Start and return the progress of a verification of ``regions`` regions."""
        self.verify_progress = VerifyProgress(regions, self.throttle.clock())
        return self.verify_progress

    def count_fetched(self, *, regions: int = 0, length_bytes: int = 0) -> None:
        """Add regions or bytes that were fetched from the S-VOL, by the copy or by a host command, to the progress."""
        if self.progress is not None:
            self.progress.copied_regions += regions
            self.progress.fetched_bytes += length_bytes
