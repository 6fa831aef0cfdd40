"""The volumes of one disk share its worker threads."""

import asyncio
import os
import threading
from functools import partial
from pathlib import Path
from unittest.mock import patch

import pytest

from storage_model.volume import VolumeError
from target.runtime import worker_threads
from target.runtime.worker_threads import THREADS_PER_DISK
from target.volumes import file_volume
from target.volumes.file_volume import FileVolume

SIZE_BYTES = 1 << 20


async def test_hung_writes_occupy_one_pool_and_queued_ones_count_as_in_flight(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    gate = threading.Event()
    pwrite = os.pwrite
    before = threading.active_count()
    volumes = [FileVolume.open(tmp_path / str(each), SIZE_BYTES, create=True) for each in range(2 * THREADS_PER_DISK)]
    monkeypatch.setattr(os, "pwrite", lambda *arguments: gate.wait() and pwrite(*arguments))
    data = bytes(SIZE_BYTES)
    writes = [asyncio.create_task(volume.write(0, data)) for volume in volumes]
    try:
        await asyncio.sleep(0)
        assert threading.active_count() <= before + THREADS_PER_DISK
        assert all(volume.is_writing for volume in volumes), "a snapshot must wait for a write that has no thread yet"
    finally:
        gate.set()
        await asyncio.gather(*writes)
        for volume in volumes:
            volume.close_now()


async def test_slow_flushes_of_other_volumes_do_not_delay_a_write(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The write would time out before the flushes do, and its healthy pair would fail over."""
    gate = threading.Event()
    flushing = threading.Semaphore(0)
    monkeypatch.setattr(file_volume, "is_on_memory_fs", lambda descriptor: False)
    idle, *busy = [
        FileVolume.open(tmp_path / str(each), SIZE_BYTES, create=True) for each in range(THREADS_PER_DISK + 1)
    ]

    def flush_slowly(descriptor: int) -> None:
        flushing.release()
        gate.wait()

    monkeypatch.setattr(os, "fdatasync", flush_slowly)
    flushes = [asyncio.create_task(volume.flush()) for volume in busy]
    try:
        assert await asyncio.to_thread(lambda: all(flushing.acquire(timeout=10) for _ in busy))
        await asyncio.wait_for(idle.write(0, bytes(SIZE_BYTES)), 10)
    finally:
        gate.set()
        await asyncio.gather(*flushes)
        for volume in (idle, *busy):
            volume.close_now()


async def test_volume_recovers_from_a_lack_of_threads(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(worker_threads, "_pools", {})
    volume = FileVolume.open(tmp_path / "volume", SIZE_BYTES, create=True)
    no_thread = partial(patch.object, threading.Thread, "start", side_effect=RuntimeError("can't start new thread"))
    try:
        with no_thread(), pytest.raises(VolumeError, match="can't start new thread"):
            await volume.unmap(0, SIZE_BYTES)
        assert not volume.is_writing
        await volume.unmap(0, SIZE_BYTES)
        with no_thread():  # the one thread that exists does all the work
            await asyncio.gather(*(volume.unmap(0, SIZE_BYTES) for _ in range(10)))
    finally:
        volume.close_now()
