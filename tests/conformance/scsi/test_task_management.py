"""Task management functions take full effect before they respond (SAM-5 7, RFC 7143 §11.5.1)."""

import asyncio

import pytest

from storage_model.standards.scsi_task import ScsiStatus, TaskAttribute, TaskFunction, TaskFunctionResponse
from tests.conformance.scsi.bench import ABORTING_FUNCTIONS

pytestmark = pytest.mark.sample("one case")

WRITE = "2a 00 00000000 00 0001"
READ = "28 00 00000000 00 0001"


def start(bench, task):
    return asyncio.create_task(bench.server.execute(task))


@pytest.mark.parametrize("function", ABORTING_FUNCTIONS)
async def test_response_is_sent_after_the_aborted_write_has_ended(slow_bench, slow_volume, function):
    task = slow_bench.task(WRITE, b"w" * 512)
    running = start(slow_bench, task)
    await slow_volume.until_held("write")
    response = asyncio.create_task(slow_bench.server.manage_tasks(slow_bench.nexus_a, function, 0, task.tag))
    await asyncio.sleep(0)
    assert task.is_aborted and not response.done()
    slow_volume.release()
    assert await response is TaskFunctionResponse.COMPLETE
    assert running.done() or len(slow_bench.lu.tasks) == 0
    await running


async def test_aborted_queued_write_never_writes(slow_bench, slow_volume):
    first = start(slow_bench, slow_bench.task(WRITE, b"1" * 512))
    await slow_volume.until_held("write")
    ordered = slow_bench.task(WRITE, b"2" * 512)
    ordered.attribute = TaskAttribute.ORDERED
    second = start(slow_bench, ordered)
    await asyncio.sleep(0)
    response = asyncio.create_task(
        slow_bench.server.manage_tasks(slow_bench.nexus_a, TaskFunction.ABORT_TASK, 0, ordered.tag)
    )
    await asyncio.sleep(0)
    slow_volume.release()
    assert await response is TaskFunctionResponse.COMPLETE
    await asyncio.gather(first, second)
    assert await slow_bench.good(READ) == b"1" * 512


async def test_ordered_task_waits_for_older_tasks_and_blocks_newer_ones(slow_bench, slow_volume):
    """SAM-5 8.7.3."""
    first = start(slow_bench, slow_bench.task(WRITE, b"1" * 512))
    await slow_volume.until_held("write")
    ordered = slow_bench.task(READ)
    ordered.attribute = TaskAttribute.ORDERED
    second = start(slow_bench, ordered)
    third = start(slow_bench, slow_bench.task(READ))
    await asyncio.sleep(0)
    assert not second.done() and not third.done()
    head = slow_bench.task(READ)
    head.attribute = TaskAttribute.HEAD_OF_QUEUE
    assert (await slow_bench.server.execute(head)).status is ScsiStatus.GOOD
    slow_volume.release()
    assert (await second).data_in == (await third).data_in == b"1" * 512
    await first


async def test_abort_task_set_leaves_the_other_nexus_alone(slow_bench, slow_volume):
    mine = slow_bench.task(WRITE, b"1" * 512)
    theirs = slow_bench.task(WRITE, b"2" * 512, slow_bench.nexus_b)
    running = [start(slow_bench, mine), start(slow_bench, theirs)]
    await slow_volume.until_held("write")
    await asyncio.sleep(0)
    slow_volume.release()
    await slow_bench.server.manage_tasks(slow_bench.nexus_a, TaskFunction.ABORT_TASK_SET, 0, 0)
    assert mine.is_aborted and not theirs.is_aborted
    await asyncio.gather(*running)


@pytest.mark.parametrize("tas", [0x40, 0x00])
async def test_clear_task_set_raises_a_unit_attention_only_without_tas(slow_bench, slow_volume, tas):
    """SAM-5 5.6: tasks of other nexuses get TASK ABORTED, or with TAS 0 no status and their nexuses 2Fh/00h."""
    slow_bench.lu.mode_pages[0x0A][5] = tas
    theirs = slow_bench.task(WRITE, b"2" * 512, slow_bench.nexus_b)
    running = start(slow_bench, theirs)
    await slow_volume.until_held("write")
    slow_volume.release()
    await slow_bench.server.manage_tasks(slow_bench.nexus_a, TaskFunction.CLEAR_TASK_SET, 0, 0)
    sent = theirs.find_abort_outcome(await running)
    assert theirs.is_aborted
    if tas:
        assert sent.status is ScsiStatus.TASK_ABORTED
    else:
        assert sent is None
        assert (await slow_bench.refused("00", nexus=slow_bench.nexus_b)).asc_ascq == 0x2F00
    await slow_bench.good("00", nexus=slow_bench.nexus_b)
    await slow_bench.good("00")


@pytest.mark.parametrize("is_own_abort_first", [True, False])
async def test_task_that_both_nexuses_abort_gets_no_status(slow_bench, slow_volume, is_own_abort_first):
    """RFC 7143 §11.5.1: the initiator expects no response for a task that it has aborted."""
    task = slow_bench.task(WRITE, b"2" * 512)
    running = start(slow_bench, task)
    await slow_volume.until_held("write")
    own = slow_bench.server.manage_tasks(slow_bench.nexus_a, TaskFunction.ABORT_TASK, 0, task.tag)
    other = slow_bench.server.manage_tasks(slow_bench.nexus_b, TaskFunction.LOGICAL_UNIT_RESET, 0, 0)
    responses = asyncio.gather(*((own, other) if is_own_abort_first else (other, own)))
    await asyncio.sleep(0)
    slow_volume.release()
    await responses
    assert task.find_abort_outcome(await running) is None


async def test_aborted_compare_and_write_that_has_written_gets_good(slow_bench, slow_volume):
    """After TASK ABORTED, the host's retry would miscompare against its own data."""
    task = slow_bench.task("89 00 0000000000000000 000000 01", bytes(512) + b"n" * 512)
    running = start(slow_bench, task)
    await slow_volume.until_held("write")
    reset = asyncio.create_task(
        slow_bench.server.manage_tasks(slow_bench.nexus_b, TaskFunction.LOGICAL_UNIT_RESET, 0, 0)
    )
    await asyncio.sleep(0)
    slow_volume.release()
    await reset
    assert task.is_aborted and task.find_abort_outcome(await running).status is ScsiStatus.GOOD


async def test_nexus_loss_releases_the_reservation_after_its_last_write(slow_bench, slow_volume):
    await slow_bench.good("16")
    running = start(slow_bench, slow_bench.task(WRITE, b"1" * 512))
    await slow_volume.until_held("write")
    lost = asyncio.create_task(slow_bench.server.nexus_lost(slow_bench.nexus_a))
    await asyncio.sleep(0)
    assert (await slow_bench.run("16", nexus=slow_bench.nexus_b)).status is ScsiStatus.RESERVATION_CONFLICT
    slow_volume.release()
    await lost
    await slow_bench.good("16", nexus=slow_bench.nexus_b)
    await running


@pytest.mark.parametrize(
    ("function", "lun", "response"),
    [
        (TaskFunction.ABORT_TASK, 0, TaskFunctionResponse.TASK_DOES_NOT_EXIST),
        (TaskFunction.ABORT_TASK, 5, TaskFunctionResponse.LUN_DOES_NOT_EXIST),
        (TaskFunction.LOGICAL_UNIT_RESET, 5, TaskFunctionResponse.LUN_DOES_NOT_EXIST),
        (TaskFunction.CLEAR_ACA, 0, TaskFunctionResponse.NOT_SUPPORTED),
        (TaskFunction.TASK_REASSIGN, 0, TaskFunctionResponse.REASSIGN_NOT_SUPPORTED),
    ],
)
async def test_failed_function_returns_the_matching_response_code(bench, function, lun, response):
    assert await bench.server.manage_tasks(bench.nexus_a, function, lun, 99) is response


async def test_closed_task_set_returns_task_set_full(bench):
    """A temporarily closed task set returns the same status as a full one."""
    bench.lu.tasks.close()
    assert (await bench.run("00")).status is ScsiStatus.TASK_SET_FULL
    bench.lu.tasks.open()
    assert (await bench.run("00")).status is ScsiStatus.GOOD


async def test_aca_attribute_is_refused(bench):
    """SAM-5 8.7: there is no ACA condition."""
    task = bench.task("00")
    task.attribute = TaskAttribute.ACA
    assert (await bench.server.execute(task)).status is ScsiStatus.CHECK_CONDITION
    assert len(bench.lu.tasks) == 0
