"""An aborted EXTENDED COPY writes no more data after the task management function has responded (SAM-5 7)."""

import asyncio

import pytest

from storage_model.standards.scsi_sense import decode_sense
from storage_model.standards.scsi_task import ScsiStatus, TaskAttribute, TaskFunction, TaskFunctionResponse
from target.scsi.unit.logical_unit import LogicalUnit, UnitIdentity
from target.volumes.memory_volume import MemoryVolume
from tests.conformance.scsi.bench import NEXUS_A, NEXUS_B, stalled_disk
from tests.conformance.scsi.copy_bench import SIZE, CopyBench, segment, segment_error

pytestmark = pytest.mark.sample("one case")


@pytest.fixture
async def slow():
    """Start a four-chunk copy that blocks in its first write. Return (bench, volume, SCSI task, asyncio task)."""
    volume = stalled_disk(SIZE)
    bench = await CopyBench(volume).fill()
    task = bench.task(bench.request(segment(0, 1, SIZE // 512)))
    running = asyncio.create_task(bench.server.execute(task))
    await volume.until_held("write")
    return bench, volume, task, running


async def finish(volume, running, managing):
    await asyncio.sleep(0)
    assert not managing.done(), "the function must wait for the write in flight"
    volume.release()
    outcome = await running
    return await managing, outcome


@pytest.mark.parametrize(
    "function", [TaskFunction.ABORT_TASK, TaskFunction.ABORT_TASK_SET, TaskFunction.CLEAR_TASK_SET]
)
async def test_abort_stops_the_copy_after_the_current_chunk(slow, function):
    bench, volume, task, running = slow
    managing = asyncio.create_task(bench.server.manage_tasks(NEXUS_A, function, 0, task.tag))
    response, _ = await finish(volume, running, managing)
    assert response is TaskFunctionResponse.COMPLETE
    assert (await bench.content(1))[1 << 20 :] == bytes(SIZE - (1 << 20))
    assert len(volume.calls_of("write")) == 1


async def test_abort_during_the_read_writes_nothing():
    bench = await CopyBench().fill()
    source = bench.disks[0]
    source.hold("read")
    task = bench.task(bench.request(segment(0, 1, 8)))
    running = asyncio.create_task(bench.server.execute(task))
    await source.until_held("read")
    aborting = asyncio.create_task(bench.server.manage_tasks(NEXUS_A, TaskFunction.ABORT_TASK, 0, task.tag))
    await asyncio.sleep(0)
    source.release()
    assert await aborting is TaskFunctionResponse.COMPLETE
    await running
    assert await bench.content(1) == bytes(SIZE)


async def test_nexus_loss_stops_the_copy_after_the_current_chunk(slow):
    bench, volume, _, running = slow
    losing = asyncio.create_task(bench.server.nexus_lost(NEXUS_A))
    await finish(volume, running, losing)
    assert (await bench.content(1))[1 << 20 :] == bytes(SIZE - (1 << 20))
    assert not bench.units[0].tasks and not bench.units[1].tasks


async def test_destination_reset_ends_the_copy_with_task_aborted(slow):
    bench, volume, _, running = slow
    managing = asyncio.create_task(bench.server.manage_tasks(NEXUS_B, TaskFunction.LOGICAL_UNIT_RESET, 1, 0))
    _, outcome = await finish(volume, running, managing)
    sense_data = decode_sense(outcome.sense)
    assert str(sense_data) == "Ah 0Dh/01h"
    assert (segment_error(sense_data).at_destination, segment_error(sense_data).status) == (
        True,
        ScsiStatus.TASK_ABORTED,
    )
    assert (await bench.content(1))[1 << 20 :] == bytes(SIZE - (1 << 20))


async def test_an_ordered_copy_does_not_wait_for_itself():
    """The copy's internal commands to its own LU are newer than the copy (SAM-5 8.7.2)."""
    bench = await CopyBench().fill()
    task = bench.task(bench.request(segment(0, 0, 4096, 0, 4096)))
    task.attribute = TaskAttribute.ORDERED
    async with asyncio.timeout(5):
        assert (await bench.server.execute(task)).status == 0


async def test_an_ordered_command_waits_for_the_copy(slow):
    bench, volume, _, running = slow
    ordered = bench.task(b"")
    ordered.cdb = bytes(16)
    ordered.attribute = TaskAttribute.ORDERED
    waiting = asyncio.create_task(bench.server.execute(ordered))
    await asyncio.sleep(0)
    assert not waiting.done()
    volume.release()
    assert (await running).status == 0
    assert (await waiting).status == 0


@pytest.mark.parametrize("gone", [0, 1], ids=["the addressed LU", "the destination"])
async def test_replacing_an_lu_aborts_the_copy_without_writing_to_the_new_lu(slow, gone):
    """SPC-4 6.4.4: the CSCD descriptor identifies the old LU, which is now unreachable, not its LUN."""
    bench, volume, _, running = slow
    server = bench.server
    del server.logical_units[gone]
    server.on_inventory_changed(gone)
    other = LogicalUnit(gone, MemoryVolume(SIZE), UnitIdentity("another"))
    server.logical_units[gone] = other
    server.on_inventory_changed(gone)
    volume.release()
    outcome = await running
    assert str(decode_sense(outcome.sense)) == "Ah 0Dh/02h"
    assert await other.volume.read(0, SIZE) == bytes(SIZE)
    assert (await volume.read(1 << 20, SIZE - (1 << 20))) == bytes(SIZE - (1 << 20)), (
        "only the chunk in flight may be written"
    )
