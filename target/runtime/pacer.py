"""The division of an array's time between its hosts and its background copies. [C]

A copy is a *job* that consists of *steps*, such as the transfer of one chunk. While hosts are idle, a step starts at
once. While they are busy, the pacer spaces the steps so that all jobs together have a *share*: the average number of
steps that are in flight. A share of time, unlike a rate, suits any disk and processor.

The *cost* of a step is its duration without the link's least round trip, during which it uses no resource. A job starts
a step every ``cost / share`` seconds, without waiting for earlier steps. Its window thus grows with the link's delay.

Each job has its own schedule, and the budget is divided among the jobs that are waiting for the pacer. A job that is
stalled on a disk or a vault therefore holds nothing that another one needs.
"""

from asyncio import Lock
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from storage_model.options.copy_priority import CopyPriority
from target.runtime.host_load import HostLoad

SHARES = {CopyPriority.LOW: 0.2, CopyPriority.NORMAL: 0.8}
"""The average number of steps in flight while hosts are busy."""
RESYNC_WEIGHT = 1.75
"""The factor by which the share of a resync is larger, because its volume is unprotected until it ends."""
MIN_BYTES_PER_SECOND = 4 << 20
"""The rate of all jobs together below which the pacer delays no step, like ``c-min-rate`` of DRBD."""
INITIAL_COST_SECONDS = 0.01
"""The assumed cost of a step before the job has measured one."""
MAX_COST_SECONDS = 1.0
"""The limit on the cost of one step, so that a job recovers quickly from a stall."""
LATEST_COST_WEIGHT = 0.25
"""The weight of the latest step in the moving average of the cost."""
MAX_CREDIT_SECONDS = 0.01
"""The delay that a job may catch up on, because timers are coarser than short steps."""
POLL_SECONDS = 0.02
"""The longest single sleep, and so the longest delay before idle hosts or a new priority take effect."""
_MIN_SLEEP_SECONDS = 0.0005


class Pacer:
    """The budget that all background copies of one array share. ``clock`` returns monotonic seconds."""

    def __init__(
        self,
        hosts: HostLoad,
        clock: Callable[[], float],
        sleep: Callable[[float], Awaitable[None]],
        priority: CopyPriority = CopyPriority.NORMAL,
    ) -> None:
        self.hosts = hosts
        self.clock = clock
        self.sleep = sleep
        self.priority = priority
        """The priority of the jobs that have none of their own. It may be changed at any time."""
        self.waiting_jobs = 0
        """The number of jobs that divide the budget now. Only ``PacedJob`` changes it."""

    def has_busy_hosts(self, priority: CopyPriority | None = None) -> bool:
        """Return True if the hosts of this array are busy, and a copy with its own ``priority`` yields to them."""
        return (priority or self.priority) is not CopyPriority.HIGH and self.hosts.is_busy(self.clock())


class PacedJob:
    """The schedule of one copy. ``weight`` multiplies its share.

    ``get_round_trip`` returns the least round trip of its link, in seconds. The job also yields while
    ``has_busy_peer`` returns True, and never while ``is_urgent`` does. ``get_priority`` returns the present priority
    of its volume, or None for that of the pacer.
    """

    def __init__(
        self,
        pacer: Pacer,
        *,
        weight: float = 1.0,
        get_round_trip: Callable[[], float] = lambda: 0.0,
        has_busy_peer: Callable[[], bool] = lambda: False,
        is_urgent: Callable[[], bool] = lambda: False,
        get_priority: Callable[[], CopyPriority | None] = lambda: None,
    ) -> None:
        self._pacer = pacer
        self._weight = weight
        self._get_round_trip = get_round_trip
        self._has_busy_peer = has_busy_peer
        self._is_urgent = is_urgent
        self._get_priority = get_priority

        self._queue = Lock()  # bounded by the job's own limit on concurrent steps
        self._cost_seconds = INITIAL_COST_SECONDS
        self._last_start = 0.0
        self._last_bytes = 0
        pacer.hosts.restart(pacer.clock())

    async def begin_step(self, length_bytes: int, *, round_trips: int = 1) -> Step:
        """Wait until a step that covers ``length_bytes`` may start. Run it in a ``with`` block of the result.

        The caller must not hold a write gate, a range lock or an admission to the link, or hosts would wait too.
        """
        if not self._must_yield():
            return Step(self, None, round_trips)  # its duration would include the queue of an unpaced window
        async with self._queue:
            await self._wait_for_turn()
            self._last_bytes = length_bytes
        return Step(self, self._pacer.clock(), round_trips)

    def end_step(self, started_at: float, round_trips: int) -> None:
        """Add a paced step that ends now to the average cost."""
        seconds = self._pacer.clock() - started_at - round_trips * self._get_round_trip()
        cost = max(0.0, min(seconds, MAX_COST_SECONDS))
        self._cost_seconds += LATEST_COST_WEIGHT * (cost - self._cost_seconds)

    @property
    def _priority(self) -> CopyPriority:
        return self._get_priority() or self._pacer.priority

    def _must_yield(self) -> bool:
        priority = self._priority
        if priority is CopyPriority.HIGH or self._is_urgent():
            return False
        return self._pacer.has_busy_hosts(priority) or self._has_busy_peer()

    async def _wait_for_turn(self) -> None:
        pacer = self._pacer
        pacer.waiting_jobs += 1
        try:
            while self._must_yield():
                now = pacer.clock()
                due = self._last_start + self._compute_interval()
                if due - now < _MIN_SLEEP_SECONDS:
                    self._last_start = max(due, now - MAX_CREDIT_SECONDS)
                    return
                await pacer.sleep(min(due - now, POLL_SECONDS))
        finally:
            pacer.waiting_jobs -= 1

    def _compute_interval(self) -> float:
        """Return the seconds between the start of the last step and that of the next."""
        pacer = self._pacer
        share = SHARES[self._priority] * self._weight
        return pacer.waiting_jobs * min(self._cost_seconds / share, self._last_bytes / MIN_BYTES_PER_SECOND)


@dataclass(frozen=True, slots=True)
class Step:
    """A context manager that measures one step of ``job``. ``started_at`` is None if the step is not paced."""

    job: PacedJob
    started_at: float | None
    round_trips: int

    def __enter__(self) -> None:
        return

    def __exit__(self, *_: object) -> None:
        if self.started_at is not None:
            self.job.end_step(self.started_at, self.round_trips)
