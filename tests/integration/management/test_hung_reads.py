"""A step that searches a volume for data must not keep the command lock while that read hangs."""

import asyncio
import os
import threading
from collections.abc import Awaitable, Callable
from pathlib import Path
from unittest.mock import Mock

import pytest

from target.management.commands.volume.remove import _is_empty
from target.management.commands.volume_facts import VolumeRequest, probe_data
from target.management.execution.context import Context
from target.volumes.store_access import StoreUnresponsive
from tests.support.snapshot_array import OLD, SIZE_BYTES, running

pytestmark = pytest.mark.sample("none")


@pytest.mark.parametrize(
    "search",
    [
        pytest.param(lambda context: _is_empty(context, "v"), id="before an erasure"),
        pytest.param(lambda context: probe_data.function(context, VolumeRequest("v")), id="before a copy"),
    ],
)
async def test_search_for_data_fails_if_its_read_hangs(
    search: Callable[[Context], Awaitable[object]], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def hang(descriptor: int, length_bytes: int, offset_bytes: int) -> bytes:
        resumed.wait(10)
        return bytes(length_bytes)

    resumed = threading.Event()
    monkeypatch.setattr("target.volumes.file_volume.is_on_memory_fs", lambda _: False)
    async with running(tmp_path) as array:
        await array.units[0].volume.write(0, OLD * (SIZE_BYTES // len(OLD)))
        with monkeypatch.context() as patch:
            patch.setattr("target.array.serving.stall_check.SLOW_WRITE_SECONDS", 0.01)
            patch.setattr("target.volumes.file_volume._HUNG_READ_SECONDS", 0.05)
            patch.setattr(os, "pread", hang)
            try:
                with pytest.raises(StoreUnresponsive, match="disk I/O is stalled"):
                    await asyncio.wait_for(search(Mock(array=array)), 5)
            finally:
                resumed.set()
