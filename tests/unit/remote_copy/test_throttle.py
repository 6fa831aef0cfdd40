"""The limit of a copy's rate: held over time, changed while it runs, no credit beyond a burst; progress figures."""

import asyncio
from collections import deque

import pytest

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.timeouts import LINK_REQUEST_TIMEOUT_SECONDS
from target.remote_copy.throttle import (
    MAX_CREDIT_SECONDS,
    RATE_WINDOW_SECONDS,
    CopyProgress,
    CopyWindow,
    RateMeter,
    Throttle,
)


class Time:
    """Sleeping is what makes it pass."""

    def __init__(self) -> None:
        self.now = 100.0
        self.naps: list[float] = []

    async def sleep(self, seconds: float) -> None:
        assert seconds > 0
        self.naps.append(seconds)
        self.now += seconds
        await asyncio.sleep(0)

    def pace(self, rate: int) -> Throttle:
        return Throttle(rate, lambda: self.now, self.sleep)


async def test_the_limit_holds_for_all_who_share_it() -> None:
    time = Time()
    pace = time.pace(1000)
    await asyncio.gather(*(pace.acquire(100) for _ in range(100)))
    assert 9.5 <= time.now - 100.0 <= 10.0


async def test_no_limit_needs_no_clock() -> None:
    await Throttle().acquire(1 << 40)


async def test_idle_time_earns_a_burst_and_no_more() -> None:
    time = Time()
    pace = time.pace(1000)
    time.now += 3600
    for _ in range(10):
        await pace.acquire(100)
    assert 1.0 - MAX_CREDIT_SECONDS - 0.11 <= time.now - 3700.0 <= 1.0


@pytest.mark.parametrize(("rate", "seconds"), [(0, 0.25), (100_000, 0.25), (10, 100.0)])
async def test_a_change_counts_at_once(rate: int, seconds: float) -> None:
    time = Time()
    pace = time.pace(100)
    await pace.acquire(1000)  # ten seconds in advance
    waiting = asyncio.create_task(pace.acquire(1))
    await asyncio.sleep(0)
    pace.bytes_per_second = rate
    await waiting
    assert time.now - 100.0 == pytest.approx(seconds, rel=0.05)


def test_progress_says_percent_rate_and_cost() -> None:
    progress = CopyProgress(total_regions=200, started_at=10.0)
    assert progress.percent(200) == 0
    progress.copied_regions, progress.sent_bytes, progress.fetched_bytes, progress.hole_regions = 100, 4000, 2000, 7
    assert progress.percent(100) == 50
    assert progress.percent(1) == 99 and progress.percent(0) == 100
    assert progress.rate(12.0) == 3000 and progress.rate(10.0) == 0
    assert (
        progress.summary(12.5) == "copied 100 regions, 4000 bytes sent, 2000 fetched, in 2.500 s (7 regions were holes)"
    )


async def test_who_waits_for_a_rate_that_is_not_his_any_more_is_sent_on() -> None:
    time = Time()
    slow = time.pace(100)
    await slow.acquire(1000)
    wanted = [True]
    waiting = asyncio.create_task(slow.acquire(1, lambda: wanted[0]))
    await asyncio.sleep(0)
    wanted.clear()
    wanted.append(False)
    assert await waiting is False
    fast = slow.with_rate(10_000)
    assert await fast.acquire(1) and time.now == 100.25


def test_speed_looks_back_one_or_two_windows() -> None:
    speed = RateMeter(100.0)
    assert speed.per_second(100.0) == 0
    speed.add(10, 101.0)
    assert speed.per_second(101.0) == 10
    for second in range(1, 20):
        speed.add(1000, 101.0 + second)
    assert speed.per_second(120.0) == pytest.approx(1000, rel=0.01)
    assert speed.per_second(120.0 + 100 * RATE_WINDOW_SECONDS) < 50, "it stands"


async def begun(window: CopyWindow) -> bool:
    """True if one more chunk may be on its way at once."""
    entering = asyncio.create_task(window.acquire())
    await asyncio.sleep(0)
    return entering.done() or not entering.cancel()


@pytest.mark.parametrize(("bytes_per_second", "regions", "chunks"), [(50_000, 1, 1), (500_000, 2, 4), (1 << 30, 16, 4)])
async def test_as_much_is_under_way_as_the_link_carries_soon(bytes_per_second: int, regions: int, chunks: int) -> None:
    """Each chunk waits for those that left before it."""
    window, now, idle_from = CopyWindow(4, 16), 0.0, 0.0
    under_way = deque[tuple[int, int, float, float]]()
    longest = most = largest = 0.0
    for turn in range(200):
        while await begun(window):
            regions_sent = window.chunk_regions
            with_it = window.on_sent(regions_sent)
            idle_from = max(idle_from, now) + regions_sent * REGION_BYTES / bytes_per_second
            under_way.append((regions_sent, with_it, now, idle_from))
        if turn > 100:
            largest, most = max(largest, window.chunk_regions), max(most, len(under_way))
        arrived, with_it, began, now = under_way.popleft()
        longest = max(longest, now - began)
        window.on_acked(arrived, with_it, now - began)
        window.release()
    assert largest <= regions and most <= chunks
    assert longest < LINK_REQUEST_TIMEOUT_SECONDS / 2
    assert (largest, most) == (16, 4) or bytes_per_second < 1 << 30
