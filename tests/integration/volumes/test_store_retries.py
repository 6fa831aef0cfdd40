"""The poll for dead handles continues despite failures, and the reopening keeps the event loop free."""

import asyncio
import os
import threading
from pathlib import Path
from unittest.mock import patch

import pytest

from target.array.reload import Reloader
from target.testing.harness.waiting import wait_until
from target.volumes import store_access
from target.volumes.file_io.dead_handles import FileHandle
from target.volumes.file_volume import FileVolume
from target.volumes.store_access import access_store
from tests.support.snapshot_array import FILE, OTHER, running

pytestmark = pytest.mark.sample("none")


async def test_store_is_reopened_after_a_thread_could_not_be_started(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def refuse(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr("target.array.reload.MIN_RETRY_SECONDS", 0.01)
    async with running(tmp_path, FILE) as array:
        store = array.volumes["v"].store
        assert isinstance(store, FileVolume)
        retries = asyncio.create_task(Reloader(array, lambda sources: array.config).retry_stores())
        with monkeypatch.context() as context:
            context.setattr(threading.Thread, "start", refuse)
            await wait_until(lambda: "can't start new thread; retrying" in caplog.text, what="the failure")
        assert not store_access._calls

        store.handle.note_death("Stale file handle")
        await wait_until(lambda: not store.handle.death, what="the reopening")
        retries.cancel()


async def test_death_is_noted_although_the_check_of_another_file_hangs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    released = threading.Event()
    async with running(tmp_path, FILE + OTHER) as array:
        dead, hung = (array.volumes[name].list_files()[0].handle for name in ("v", "other"))
        monkeypatch.setattr(access_store, "__defaults__", (0.5,))
        monkeypatch.setattr(dead, "find_death", lambda: "Stale file handle")
        monkeypatch.setattr(hung, "find_death", lambda: released.wait() and "")

        await array.volumes.dead_stores.retry()
        released.set()
        assert dead.death and not hung.death


async def test_acceptance_after_a_reopening_opens_no_file_on_the_event_loop(tmp_path: Path) -> None:
    async with running(tmp_path, FILE) as array:
        store = array.volumes["v"].list_files()[0]
        store.handle.note_death("Stale file handle")
        await array.volumes.dead_stores.retry()
        assert not store.handle.death

        with patch.object(os, "open", wraps=os.open) as opening:
            store.clear_lost_writes()
        opening.assert_not_called()


async def test_stores_of_a_disk_are_polled_in_turn_until_one_is_dead(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("target.array.upkeep.dead_stores.MAX_POLLED_FILES", 1)
    async with running(tmp_path, FILE + OTHER) as array:
        with patch.object(FileHandle, "find_death", autospec=True, return_value="") as finding:
            for _ in range(2):
                await array.volumes.dead_stores.retry()
            assert finding.call_count == len({call.args for call in finding.call_args_list}) == 2

            finding.return_value = "Stale file handle"
            await array.volumes.dead_stores.retry()
        assert "volume v: reopened" in caplog.text and "volume other: reopened" in caplog.text
