"""The copy throttle (average rate, live changes, bounded burst), the copy window and progress figures."""

import asyncio
from collections import deque

import pytest

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.timeouts import LINK_REQUEST_TIMEOUT_SECONDS
from target.replication.replica.throttle import (
    MAX_CREDIT_SECONDS,
    RATE_WINDOW_SECONDS,
    CopyProgress,
    CopyWindow,
    RateMeter,
    Throttle,
)

pytestmark = pytest.mark.sample("one case")


class Time:
    """A fake clock that advances only in ``sleep``."""

    def __init__(self) -> None:
        self.now = 100.0
        self.naps: list[float] = []

    async def sleep(self, seconds: float) -> None:
        assert seconds > 0
        self.naps.append(seconds)
        self.now += seconds
        await asyncio.sleep(0)

    def throttle(self, rate: int) -> Throttle:
        return Throttle(rate, lambda: self.now, self.sleep)


async def test_rate_limit_is_shared_by_concurrent_callers() -> None:
    time = Time()
    throttle = time.throttle(1000)
    await asyncio.gather(*(throttle.acquire(100) for _ in range(100)))
    assert 9.5 <= time.now - 100.0 <= 10.0


async def test_no_limit_needs_no_clock() -> None:
    await Throttle().acquire(1 << 40)


async def test_idle_time_earns_a_burst_and_no_more() -> None:
    time = Time()
    throttle = time.throttle(1000)
    time.now += 3600
    for _ in range(10):
        await throttle.acquire(100)
    assert 1.0 - MAX_CREDIT_SECONDS - 0.11 <= time.now - 3700.0 <= 1.0


@pytest.mark.parametrize(("rate", "seconds"), [(0, 0.25), (100_000, 0.25), (10, 100.0)])
async def test_rate_change_applies_to_waiting_caller(rate: int, seconds: float) -> None:
    time = Time()
    throttle = time.throttle(100)
    await throttle.acquire(1000)  # uses up ten seconds of budget
    waiting = asyncio.create_task(throttle.acquire(1))
    await asyncio.sleep(0)
    throttle.bytes_per_second = rate
    await waiting
    assert time.now - 100.0 == pytest.approx(seconds, rel=0.05)


def test_progress_reports_work_rate_and_summary() -> None:
    progress = CopyProgress(total_regions=200, started_at=10.0)
    assert progress.count_done(200) == 0
    progress.copied_regions = 100
    progress.sent_bytes = 4000
    progress.fetched_bytes = 2000
    progress.hole_regions = 7
    progress.skipped_regions = 5
    assert [progress.count_done(left) for left in (300, 100, 0)] == [0, 95, 195]
    assert progress.summary(12.5) == "4000 bytes sent, 2000 fetched, in 2.500 s, for 100 regions (7 were empty)"


async def test_acquire_returns_false_once_throttle_is_no_longer_wanted() -> None:
    time = Time()
    slow = time.throttle(100)
    await slow.acquire(1000)
    wanted = [True]
    waiting = asyncio.create_task(slow.acquire(1, lambda: wanted[0]))
    await asyncio.sleep(0)
    wanted.clear()
    wanted.append(False)
    assert await waiting is False
    fast = slow.with_rate(10_000)
    assert await fast.acquire(1) and time.now == 100.25


def test_rate_meter_averages_over_one_or_two_windows() -> None:
    speed = RateMeter(100.0)
    assert speed.per_second(100.0) == 0
    speed.add(10, 101.0)
    assert speed.per_second(101.0) == 10
    for second in range(1, 20):
        speed.add(1000, 101.0 + second)
    assert speed.per_second(120.0) == pytest.approx(1000, rel=0.01)
    assert speed.per_second(120.0 + 100 * RATE_WINDOW_SECONDS) < 50, "the rate decays while idle"


async def begun(window: CopyWindow) -> bool:
    """Return True if the window admits another chunk without waiting."""
    entering = asyncio.create_task(window.acquire())
    await asyncio.sleep(0)
    return entering.done() or not entering.cancel()


@pytest.mark.parametrize(("bytes_per_second", "regions", "chunks"), [(50_000, 1, 1), (500_000, 2, 4), (1 << 30, 16, 4)])
async def test_copy_window_adapts_to_link_bandwidth(bytes_per_second: int, regions: int, chunks: int) -> None:
    """The simulated link is a FIFO queue: each chunk waits for those sent before it."""
    window = CopyWindow(4, 16)
    now = 0.0
    idle_from = 0.0
    in_flight = deque[tuple[int, int, float, float]]()
    longest = most = largest = 0.0
    for turn in range(200):
        while await begun(window):
            regions_sent = window.chunk_regions
            regions_in_flight = window.on_sent(regions_sent)
            idle_from = max(idle_from, now) + regions_sent * REGION_BYTES / bytes_per_second
            in_flight.append((regions_sent, regions_in_flight, now, idle_from))
        if turn > 100:
            largest = max(largest, window.chunk_regions)
            most = max(most, len(in_flight))
        arrived, regions_in_flight, began, now = in_flight.popleft()
        longest = max(longest, now - began)
        window.on_acked(arrived, regions_in_flight, now - began)
        window.release()
    assert largest <= regions and most <= chunks
    assert longest < LINK_REQUEST_TIMEOUT_SECONDS / 2
    assert (largest, most) == (16, 4) or bytes_per_second < 1 << 30
