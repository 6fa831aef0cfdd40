"""Coroutines that run without a task, and their move into one."""

import asyncio

from target.runtime import eager
from target.runtime.background_tasks import RunningTasks
from target.runtime.eager import EagerFuture


class Run:
    """An eager run of a coroutine that awaits ``futures`` in turn, and returns the sum of their results."""

    def __init__(self, *futures: asyncio.Future[int]) -> None:
        async def add() -> int:
            return sum([await future for future in futures])

        self.tasks = RunningTasks()
        self.result: asyncio.Future[tuple[object, object]] = asyncio.Future()
        """The outcome, and the task in which it was delivered."""
        eager.run(add(), self.tasks, lambda outcome: self.result.set_result((outcome, asyncio.current_task())))


def complete_soon(future: EagerFuture[int], result: int) -> None:
    asyncio.get_running_loop().call_soon(future.complete, result)


async def test_result_resumes_the_coroutine_in_the_same_callback() -> None:
    first = EagerFuture[int]()
    second = EagerFuture[int]()
    run = Run(first, second)
    complete_soon(second, 2)
    complete_soon(first, 1)
    await asyncio.sleep(0)
    assert run.result.result() == (3, None) and not len(run.tasks)


async def test_coroutine_that_never_suspends_reports_after_the_call_has_returned() -> None:
    run = Run()
    assert not run.result.done()
    assert await run.result == (0, None)


async def test_exception_that_is_set_in_a_task_is_reported_outside_of_it() -> None:
    future = EagerFuture[int]()
    error = OSError()
    run = Run(future)
    future.complete(error)
    assert await run.result == (error, None)


async def test_ordinary_future_moves_the_coroutine_into_a_task() -> None:
    ordinary = asyncio.Future[int]()
    later = EagerFuture[int]()
    run = Run(ordinary, later)
    assert len(run.tasks) == 1
    ordinary.set_result(1)
    await asyncio.sleep(0)
    complete_soon(later, 2)
    assert await run.result == (3, None)
