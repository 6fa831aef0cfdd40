"""``RunningTasks`` and ``BackgroundTasks``: counting, stopping, and the logging of failures."""

import asyncio

import pytest

from target.runtime.background_tasks import BackgroundTasks, RunningTasks


async def test_failure_is_logged_with_the_label_as_the_whole_prefix(caplog: pytest.LogCaptureFixture) -> None:
    async def fail() -> None:
        raise KeyError("lease")

    task = asyncio.create_task(fail())
    BackgroundTasks("witness").add(task)
    await asyncio.wait([task])
    assert caplog.messages == ["witness: KeyError('lease')"]


async def test_stop_returns_after_the_tasks_have_ended() -> None:
    tasks = RunningTasks()
    task = asyncio.create_task(asyncio.Event().wait())
    tasks.add(task)
    assert list(tasks) == [task]
    await tasks.stop()
    assert task.cancelled() and len(tasks) == 0
