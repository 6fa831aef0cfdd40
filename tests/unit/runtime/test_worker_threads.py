"""WorkerThreads: results, exceptions, the thread limit and shutdown."""

import asyncio
import threading
from functools import partial

import pytest

from target.runtime import worker_threads
from target.runtime.worker_threads import THREADS_PER_DISK, WorkerThreads
from target.testing.harness.waiting import wait_until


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
    started = threading.Semaphore(0)

    def wait_at_gate() -> bool:
        started.release()
        return gate.wait()

    waiting = [workers.run(wait_at_gate) for _ in range(5)]
    are_running = started.acquire(timeout=10) and started.acquire(timeout=10)
    gate.set()
    assert are_running
    assert await asyncio.gather(*waiting) == [True] * 5
    assert len(workers) == 2


async def test_a_cancelled_wait_does_not_disturb_the_others(workers):
    errors: list[dict[str, object]] = []
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: errors.append(context))
    gate = threading.Event()
    cancelled = workers.run(gate.wait)
    waited_for = workers.run(gate.wait)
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


async def test_hung_disk_occupies_only_its_own_threads():
    gate = threading.Event()
    before = set(threading.enumerate())
    hung = [WorkerThreads(4, "test", "hung") for _ in range(100)]
    healthy = WorkerThreads(4, "test", "healthy")
    waiting = [user.run(gate.wait) for user in hung for _ in range(4)]
    try:
        assert len(set(threading.enumerate()) - before) == THREADS_PER_DISK
        assert await healthy.run(lambda: 5) == 5
    finally:
        gate.set()
    await asyncio.gather(*waiting)
    for user in (*hung, healthy):
        user.shut_down()
    assert set(threading.enumerate()) <= before


async def test_hung_user_delays_neither_the_work_nor_the_shutdown_of_another():
    gate = threading.Event()
    hung = WorkerThreads(4, "test", "one")
    other = WorkerThreads(4, "test", "one")
    waiting = [hung.run(gate.wait) for _ in range(2 * THREADS_PER_DISK)]
    try:
        assert await other.run(lambda: 5) == 5
        await asyncio.to_thread(other.shut_down)
    finally:
        gate.set()
    await asyncio.gather(*waiting)
    hung.shut_down()


async def test_user_with_a_limit_of_one_keeps_its_order_in_a_shared_pool():
    users = [WorkerThreads(1, "test", "ordered") for _ in range(8)]
    results: list[list[int]] = [[] for _ in users]
    for number in range(50):
        for user, own in zip(users, results, strict=True):
            user.run(partial(int, number)).add_done_callback(partial(lambda own, done: own.append(done.result()), own))
    for user in users:
        await asyncio.to_thread(user.shut_down)
    await wait_until(lambda: sum(map(len, results)) == 50 * len(users), what="all results")
    assert results == [list(range(50))] * len(users)


async def test_idle_thread_ends_and_is_replaced_on_demand(workers, monkeypatch):
    monkeypatch.setattr(worker_threads, "_IDLE_SECONDS", 0.001)
    await workers.run(int)
    await wait_until(lambda: not len(workers), what="the end of the thread")
    assert await workers.run(lambda: 5) == 5


async def test_threads_outlive_a_user_while_another_needs_them():
    lasting = WorkerThreads(1, "test", "kept")
    brief = WorkerThreads(1, "test", "kept")
    thread = await lasting.run(threading.current_thread)
    brief.shut_down()
    assert thread.is_alive()
    lasting.shut_down()
    assert not thread.is_alive()
