"""WorkerThreads: results, exceptions, the thread limit and shutdown."""

import asyncio
import threading
from functools import partial

import pytest

from target.runtime.worker_threads import WorkerThreads


@pytest.fixture
async def workers():
    workers = WorkerThreads(2, "test")
    yield workers
    await asyncio.to_thread(workers.shut_down)


async def test_work_is_done_in_a_thread_and_its_result_comes_back(workers):
    assert await workers.run(threading.get_ident) != threading.get_ident()


async def test_exception_is_raised_in_the_awaiting_task(workers):
    with pytest.raises(ZeroDivisionError):
        await workers.run(lambda: 1 // 0)
    assert await workers.run(lambda: "next") == "next"


async def test_threads_start_on_demand_up_to_the_limit(workers):
    assert len(workers) == 0
    for _ in range(5):
        await workers.run(int)
    assert len(workers) == 1  # sequential calls need only one thread
    gate = threading.Event()
    waiting = [workers.run(gate.wait) for _ in range(5)]
    begun = len(workers)
    gate.set()
    assert begun == 2
    assert await asyncio.gather(*waiting) == [True] * 5


async def test_a_cancelled_wait_does_not_disturb_the_others(workers):
    errors: list[dict[str, object]] = []
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: errors.append(context))
    gate = threading.Event()
    cancelled, waited_for = workers.run(gate.wait), workers.run(gate.wait)
    cancelled.cancel()
    gate.set()
    assert await waited_for
    assert await workers.run(lambda: 5) == 5
    assert not errors


async def test_shutdown_waits_for_queued_work_and_rejects_more():
    workers = WorkerThreads(1, "test")
    done: list[int] = []
    futures = [workers.run(partial(done.append, number)) for number in range(20)]
    await asyncio.to_thread(workers.shut_down)
    assert done == list(range(20))
    await asyncio.gather(*futures)
    with pytest.raises(OSError, match="Bad file descriptor"):
        _ = workers.run(int)


def test_closed_event_loop_does_not_kill_a_worker():
    workers = WorkerThreads(1, "test")
    gate = threading.Event()

    async def leave_work_behind() -> None:
        _ = workers.run(gate.wait)

    asyncio.run(leave_work_behind())
    gate.set()

    async def more() -> int:
        return await workers.run(lambda: 7)

    assert asyncio.run(more()) == 7
    workers.shut_down()
