"""``shield`` forwards each outcome, and reports none that has lost its waiter."""

import asyncio
import gc

import pytest

from target.runtime.shielding import shield


async def test_result_exception_and_cancellation_reach_the_waiter():
    works = [asyncio.Future() for _ in range(3)]
    returning, failing, cancelled = map(shield, works)
    works[0].set_result(1)
    works[1].set_exception(OSError("disk"))
    works[2].cancel()
    assert await returning == 1
    with pytest.raises(OSError, match="disk"):
        await failing
    assert cancelled.cancelled()


@pytest.mark.parametrize("steps_between", [0, 2])
async def test_work_outlives_its_waiter_and_its_failure_is_not_reported(steps_between):
    reports = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: reports.append(context))
    work = asyncio.Future()
    shield(work).cancel()
    for _ in range(steps_between):
        await asyncio.sleep(0)
    work.set_exception(OSError())

    await asyncio.sleep(0)
    del work
    gc.collect()
    assert reports == []
