"""SBC-3 4.11.2: no task management function, reset or lost nexus stops a sanitize operation."""

import asyncio

import pytest

from storage_model.standards.scsi_sense import decode_sense
from storage_model.standards.scsi_task import ScsiStatus, TaskAttribute, TaskFunction, TaskFunctionResponse
from target.scsi.unit.task import ScsiTask
from tests.conformance.scsi.bench import ABORTING_FUNCTIONS, NEXUS_A, NEXUS_B, stalled_disk
from tests.conformance.scsi.sanitize_bench import REQUEST_SENSE, SIZE, STEPS, SanitizeBench

pytestmark = pytest.mark.sample("one case")


async def assert_operation_completes(unit):
    unit.lu.unit_attentions.pending.clear()
    assert str(decode_sense(await unit.bench.good(REQUEST_SENSE, nexus=NEXUS_B))) == "2h 04h/1Bh"
    unit.steps.allow(STEPS)
    await unit.done()
    assert await unit.content() == b"\xaa" * SIZE


@pytest.mark.parametrize("function", ABORTING_FUNCTIONS)
async def test_task_management_aborts_the_command_but_not_the_operation(function):
    unit = await SanitizeBench().fill()
    running = asyncio.create_task(unit.overwrite(immed=False))
    await unit.at_step()
    managing = asyncio.create_task(unit.bench.server.manage_tasks(NEXUS_A, function, 0, unit.bench.tag))
    async with asyncio.timeout(5):
        assert await managing is TaskFunctionResponse.COMPLETE
        await running
    assert not unit.lu.tasks
    await assert_operation_completes(unit)


async def test_operation_continues_after_nexus_loss():
    unit = await SanitizeBench().fill()
    await unit.overwrite()
    await unit.at_step()
    await unit.bench.server.nexus_lost(NEXUS_A)
    await assert_operation_completes(unit)


async def test_stop_and_start_do_not_make_the_lu_accessible():
    unit = await SanitizeBench().fill()
    await unit.overwrite()
    await unit.at_step()
    for started in (False, True):
        unit.lu.is_started = started
        assert not unit.lu.is_accessible
    await assert_operation_completes(unit)
    assert unit.lu.is_accessible


async def test_operation_waits_for_earlier_writes():
    """The data of an earlier write must be sanitized too."""
    volume = stalled_disk()
    unit = SanitizeBench(volume)
    write = asyncio.create_task(unit.bench.run("2a 00 00000000 00 0001", b"k" * 512))
    await volume.until_held("write")
    sanitize = asyncio.create_task(unit.overwrite(immed=False))
    await asyncio.sleep(0)
    assert str(decode_sense((await unit.bench.run("2a 00 00000000 00 0001", b"l" * 512)).sense)) == "2h 04h/1Bh"
    assert len(volume.calls_of("write")) == 1, "nothing is written before the older write has ended"
    unit.steps.allow(STEPS)
    volume.release()
    assert (await write).status is ScsiStatus.GOOD
    assert (await sanitize).status is ScsiStatus.GOOD
    assert bytes(await volume.read(0, 512)) == b"\xaa" * 512


async def test_later_ordered_command_does_not_block_the_operation():
    unit = await SanitizeBench().fill()
    sanitize = asyncio.create_task(unit.overwrite(immed=False))
    await unit.at_step()
    ordered = ScsiTask(NEXUS_B, 0, 99, bytes(16), attribute=TaskAttribute.ORDERED)
    waiting = asyncio.create_task(unit.bench.server.execute(ordered))
    await asyncio.sleep(0)
    assert not waiting.done()
    unit.steps.allow(STEPS)
    async with asyncio.timeout(5):
        assert (await sanitize).status is ScsiStatus.GOOD
        assert (await waiting).status is ScsiStatus.GOOD


async def test_sanitize_between_two_ordered_commands_does_not_deadlock():
    """SANITIZE starts after the first ORDERED command ends, and the second one waits for SANITIZE."""
    volume = stalled_disk()
    unit = SanitizeBench(volume)
    bench = unit.bench
    first = bench.task("2a 00 00000000 00 0001", b"k" * 512)
    second = bench.task("00", nexus=NEXUS_B)
    first.attribute = second.attribute = TaskAttribute.ORDERED
    writing = asyncio.create_task(bench.server.execute(first))
    await volume.until_held("write")
    sanitize = asyncio.create_task(unit.overwrite(immed=False))
    await asyncio.sleep(0)
    waiting = asyncio.create_task(bench.server.execute(second))
    await asyncio.sleep(0)
    assert unit.lu.operation is None
    unit.steps.allow(STEPS)
    volume.release()
    async with asyncio.timeout(5):
        for running in (writing, sanitize, waiting):
            assert (await running).status is ScsiStatus.GOOD
    assert bytes(await volume.read(0, 512)) == b"\xaa" * 512


async def test_command_aborted_while_waiting_starts_no_operation():
    """SAM-5 7.2: a command must not change the medium after its abort is confirmed."""
    volume = stalled_disk()
    unit = SanitizeBench(volume)
    write = asyncio.create_task(unit.bench.run("2a 00 00000000 00 0001", b"k" * 512))
    await volume.until_held("write")
    sanitize = asyncio.create_task(unit.overwrite(immed=False))
    await asyncio.sleep(0)
    aborting = asyncio.create_task(unit.bench.server.manage_tasks(NEXUS_A, TaskFunction.ABORT_TASK, 0, unit.bench.tag))
    await asyncio.sleep(0)
    volume.release()
    assert await aborting is TaskFunctionResponse.COMPLETE
    await asyncio.gather(write, sanitize)
    assert unit.lu.operation is None and unit.lu.is_accessible and unit.store.current is None
    assert bytes(await volume.read(0, 512)) == b"k" * 512
