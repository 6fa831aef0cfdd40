"""The limit on the number and total size of requests in flight."""

import asyncio

from target.runtime.inflight_limit import InflightLimit


async def _hold(limit: InflightLimit, size: int, begun: list[int], end: asyncio.Event) -> None:
    taken = await limit.acquire(size)
    begun.append(size)
    await end.wait()
    limit.release(taken)


async def _begun(limit: InflightLimit, *sizes: int) -> tuple[list[int], list[asyncio.Task[None]], asyncio.Event]:
    begun: list[int] = []
    end = asyncio.Event()
    tasks = [asyncio.create_task(_hold(limit, size, begun, end)) for size in sizes]
    for _ in range(5):
        await asyncio.sleep(0)
    return begun, tasks, end


async def _ended(tasks: list[asyncio.Task[None]], end: asyncio.Event) -> None:
    end.set()
    await asyncio.wait_for(asyncio.gather(*tasks), 30)


async def test_request_over_the_count_limit_waits() -> None:
    begun, tasks, end = await _begun(InflightLimit(2, 100), 1, 2, 3)
    assert begun == [1, 2]
    await _ended(tasks, end)
    assert begun == [1, 2, 3]


async def test_requests_over_the_size_limit_wait_in_order() -> None:
    """A small request must not overtake a large one, which could otherwise starve."""
    begun, tasks, end = await _begun(InflightLimit(9, 100), 60, 50, 1)
    assert begun == [60]
    await _ended(tasks, end)
    assert begun == [60, 50, 1]


async def test_request_larger_than_the_limit_runs_alone() -> None:
    begun, tasks, end = await _begun(InflightLimit(9, 100), 1000, 1)
    assert begun == [1000]
    await _ended(tasks, end)


async def test_cancelled_waiter_leaks_no_capacity() -> None:
    limit = InflightLimit(1, 100)
    _, tasks, end = await _begun(limit, 1, 2, 3)
    tasks[1].cancel()
    tasks[0].cancel()
    await asyncio.gather(*tasks[:2], return_exceptions=True)
    limit.release(1)  # for the first
    await _ended(tasks[2:], end)
    begun, tasks, end = await _begun(limit, 100)
    assert begun == [100]
    await _ended(tasks, end)
