"""Reads and writes complete without a coroutine if the volume can do them at once and no ordering rule applies."""

import asyncio
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest

from storage_model.nexus import ITNexus
from storage_model.options.write_cache import CacheSetting
from storage_model.standards.scsi_task import ScsiStatus, TaskAttribute
from target.catalog.tuning import Tuning
from target.scsi.device_server import DeviceServer
from target.scsi.unit.logical_unit import LogicalUnit, UnitIdentity
from target.scsi.unit.task import ScsiTask, TaskOutcome, TaskResult
from target.volumes.file_volume import FileVolume
from target.volumes.memory_volume import MemoryVolume
from tests.support.cdbs import TEST_UNIT_READY

NEXUS = ITNexus("iqn.2026-11.org.example:host", bytes(6))


def read(lba: int = 0, flags: int = 0) -> bytes:
    return bytes((0x28, flags, 0, 0, 0, lba, 0, 0, 8, 0))


def write(flags: int = 0) -> bytes:
    return bytes((0x2A, flags, 0, 0, 0, 0, 0, 0, 8, 0))


@pytest.fixture
async def volume(tmp_path: Path, writes_on_loop: None, cached_disk: None) -> AsyncIterator[FileVolume]:
    volume = FileVolume.open(tmp_path / "volume", 1 << 20, create=True)
    await volume.write(0, bytes(range(256)) * 32)
    yield volume
    await volume.close()


@pytest.fixture
async def server(volume: FileVolume) -> DeviceServer:
    """A device server with the write cache on, because only a cached write can complete synchronously."""
    server = DeviceServer({0: LogicalUnit(0, volume, UnitIdentity("0"), tuning=Tuning(write_cache=CacheSetting.ON))})
    server.nexus_established(NEXUS)
    while (await server.execute(ScsiTask(NEXUS, 0, 1, TEST_UNIT_READY))).status is not ScsiStatus.GOOD:
        pass  # clear the power-on unit attention
    return server


async def in_callback(call: Callable[[ScsiTask], TaskResult], task: ScsiTask) -> TaskResult:
    """Call from a plain callback, as transports do. Inside a Task, a write would use a worker thread."""
    begun: asyncio.Future[TaskResult] = asyncio.get_running_loop().create_future()
    asyncio.get_running_loop().call_soon(lambda: begun.set_result(call(task)))
    return await begun


async def test_cached_read_and_buffered_write_complete_synchronously(server: DeviceServer) -> None:
    outcome = server.begin(ScsiTask(NEXUS, 0, 1, read(), data_in_length=4096))
    assert isinstance(outcome, TaskOutcome) and bytes(outcome.data_in) == bytes(range(256)) * 16
    outcome = await in_callback(server.begin, ScsiTask(NEXUS, 0, 2, write(), data_out=b"new!" * 1024))
    assert outcome == TaskOutcome(transfer_length_bytes=4096)
    outcome = server.begin(ScsiTask(NEXUS, 0, 3, read(), data_in_length=4096))
    assert isinstance(outcome, TaskOutcome) and outcome.data_in == b"new!" * 1024
    assert not len(server.logical_units[0].tasks)


@pytest.mark.parametrize(
    ("cdb", "attribute"),
    [
        (write(flags=0x08), TaskAttribute.SIMPLE),
        (read(flags=0x08), TaskAttribute.SIMPLE),
        (read(), TaskAttribute.ORDERED),
        (write(), TaskAttribute.HEAD_OF_QUEUE),
    ],
    ids=["FUA write", "FUA read", "ORDERED", "HEAD OF QUEUE"],
)
async def test_fua_and_non_simple_commands_stay_in_the_task_set_until_done(
    server: DeviceServer, cdb: bytes, attribute: TaskAttribute
) -> None:
    task = ScsiTask(NEXUS, 0, 1, cdb, data_out=bytes(4096) if cdb[0] == 0x2A else b"", attribute=attribute)
    begun = server.begin(task)
    tasks = server.logical_units[0].tasks
    assert not isinstance(begun, TaskOutcome) and tasks.all() == [task]
    outcome = await begun
    assert outcome.status is ScsiStatus.GOOD and not len(tasks)


async def test_read_does_not_overtake_an_ordered_task(server: DeviceServer) -> None:
    ordered = server.begin(ScsiTask(NEXUS, 0, 1, write(0x08), data_out=b"o" * 4096, attribute=TaskAttribute.ORDERED))
    later = server.begin(ScsiTask(NEXUS, 0, 2, read(), data_in_length=4096))
    assert not isinstance(ordered, TaskOutcome) and not isinstance(later, TaskOutcome)
    await ordered
    assert bytes((await later).data_in) == b"o" * 4096


async def test_write_waits_for_an_exclusively_locked_range(server: DeviceServer) -> None:
    ranges = server.logical_units[0].range_lock
    held = await ranges.acquire_exclusive(0, 1)
    begun = server.begin(ScsiTask(NEXUS, 0, 1, write(), data_out=bytes(4096)))
    assert not isinstance(begun, TaskOutcome)
    ranges.release(held)
    assert (await begun).status is ScsiStatus.GOOD


async def test_full_task_set_rejects_even_a_cached_read(server: DeviceServer) -> None:
    server.logical_units[0].tasks.close()
    assert server.begin(ScsiTask(NEXUS, 0, 1, read(), data_in_length=4096)) == TaskOutcome(ScsiStatus.TASK_SET_FULL)


async def test_read_goes_to_the_new_volume_after_a_replacement(server: DeviceServer) -> None:
    lu = server.logical_units[0]
    lu.set_volume(MemoryVolume(1 << 20))
    begun = server.begin(ScsiTask(NEXUS, 0, 1, read(), data_in_length=4096))
    assert not isinstance(begun, TaskOutcome) and bytes((await begun).data_in) == bytes(4096)
