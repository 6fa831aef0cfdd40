"""``BackgroundTasks``: the logging of failures, and stopping."""

import asyncio

import pytest

from target.runtime.background_tasks import BackgroundTasks


async def test_failure_is_logged_with_the_label_as_the_whole_prefix(caplog: pytest.LogCaptureFixture) -> None:
    async def fail() -> None:
        raise KeyError("lease")

    task = asyncio.create_task(fail())
    BackgroundTasks("witness").add(task)
    await asyncio.wait([task])
    assert caplog.messages == ["witness: KeyError('lease')"]
