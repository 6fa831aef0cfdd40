"""What is under way at a time has a limit, by number and by size."""

import asyncio

from target.link.inflight_limit import InflightLimit


async def _hold(allowance: InflightLimit, size: int, begun: list[int], end: asyncio.Event) -> None:
    taken = await allowance.acquire(size)
    begun.append(size)
    await end.wait()
    allowance.release(taken)


async def _begun(allowance: InflightLimit, *sizes: int) -> tuple[list[int], list["asyncio.Task[None]"], asyncio.Event]:
    begun: list[int] = []
    end = asyncio.Event()
    tasks = [asyncio.create_task(_hold(allowance, size, begun, end)) for size in sizes]
    for _ in range(5):
        await asyncio.sleep(0)
    return begun, tasks, end


async def _ended(tasks: list["asyncio.Task[None]"], end: asyncio.Event) -> None:
    end.set()
    await asyncio.wait_for(asyncio.gather(*tasks), 30)


async def test_so_many_at_a_time() -> None:
    begun, tasks, end = await _begun(InflightLimit(2, 100), 1, 2, 3)
    assert begun == [1, 2]
    await _ended(tasks, end)
    assert begun == [1, 2, 3]


async def test_so_much_at_a_time_in_order() -> None:
    """A small one does not pass a large one, which would wait for ever."""
    begun, tasks, end = await _begun(InflightLimit(9, 100), 60, 50, 1)
    assert begun == [60]
    await _ended(tasks, end)
    assert begun == [60, 50, 1]


async def test_one_that_is_larger_than_all_goes_alone() -> None:
    begun, tasks, end = await _begun(InflightLimit(9, 100), 1000, 1)
    assert begun == [1000]
    await _ended(tasks, end)


async def test_who_is_cancelled_leaves_nothing_behind() -> None:
    allowance = InflightLimit(1, 100)
    _, tasks, end = await _begun(allowance, 1, 2, 3)
    tasks[1].cancel()
    tasks[0].cancel()
    await asyncio.gather(*tasks[:2], return_exceptions=True)
    allowance.release(1)  # for the first
    await _ended(tasks[2:], end)
    begun, tasks, end = await _begun(allowance, 100)
    assert begun == [100]
    await _ended(tasks, end)
