"""The end of a device's commands by ``cancel()``, ``abort()``, a timeout, or the device's own reset."""

import asyncio
import concurrent.futures

import pytest

from pairvol.testing import (
    ActiveActivePair,
    CommandAborted,
    CommandTimeout,
    Device,
    IscsiArray,
    Pdu,
    PendingCommand,
    ScsiCommandPdu,
    SessionLost,
    TaskFunction,
    UserError,
)

pytestmark = pytest.mark.sample("none")

BLOCK = b"x" * 512


def hold_write(array: IscsiArray, disk: Device) -> PendingCommand:
    held = array.hold(on="write")
    write = disk.submit("WRITE(10)", write=BLOCK)
    held.wait()
    return write


def test_cancelled_write_is_not_stored_although_the_abort_is_slow(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device()
    write = hold_write(iscsi_array, disk)
    iscsi_array.delay(0.05, on="ABORT TASK")
    assert write.cancel() and write.cancel()
    iscsi_array.heal()
    assert concurrent.futures.wait([write], 0).done == {write}
    assert disk.read(0) == bytes(512)


async def test_cancelled_coroutine_ends_after_its_abort(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device()
    held = iscsi_array.hold(on="write")
    iscsi_array.delay(0.05, on="ABORT TASK")
    writing = asyncio.create_task(disk.send_async("WRITE(10)", write=BLOCK))
    await asyncio.to_thread(held.wait)

    writing.cancel()
    await asyncio.wait([writing])
    assert writing.cancelled() and iscsi_array.requests[-1].status == "COMPLETE"


def test_timeout_is_raised_after_the_abort(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device()
    iscsi_array.hold(on="write")
    iscsi_array.delay(0.05, on="ABORT TASK")
    with pytest.raises(CommandTimeout, match=r"timed out$"):
        disk.send("WRITE(10)", write=BLOCK, timeout=0.05)
    iscsi_array.heal()
    assert disk.read(0) == bytes(512)


def test_write_at_the_secondary_is_not_stored_after_its_cancellation(active_active_pair: ActiveActivePair) -> None:
    disk = active_active_pair.b.device(retry_unit_attention=True)
    active_active_pair.link.delay(0.05)
    write = disk.submit("WRITE(10)", write=BLOCK)
    disk.ping()
    is_cancelled = write.cancel()
    contents = active_active_pair.a.volume().read(0)
    disk.write(1, BLOCK)
    assert active_active_pair.a.volume().read(0) == active_active_pair.b.volume().read(0) == contents
    assert is_cancelled or contents == BLOCK


def test_command_that_is_repeated_during_its_abort_is_aborted_again(iscsi_array: IscsiArray) -> None:
    writes: list[Pdu] = []

    def send_first_write_with_its_abort(pdu: Pdu) -> list[Pdu]:
        if isinstance(pdu, ScsiCommandPdu) and pdu.write:
            writes.append(pdu)
            return [pdu] if len(writes) > 1 else []
        return [*writes, pdu] if len(writes) == 1 else [pdu]

    disk = iscsi_array.device(retry_unit_attention=True, rewrite=send_first_write_with_its_abort)
    iscsi_array.unit_attention("capacity data has changed")
    iscsi_array.hold(on="write")
    iscsi_array.delay(0.2, on="ABORT TASK")
    assert disk.submit("WRITE(10)", write=BLOCK).cancel()
    iscsi_array.heal()
    assert len(writes) == 2 and disk.read(0) == bytes(512)


def test_refused_abort_leaves_the_command_pending(iscsi_array: IscsiArray) -> None:
    write = hold_write(iscsi_array, iscsi_array.device())
    iscsi_array.fail(on="ABORT TASK")
    assert write.abort() == "REJECTED"
    assert not write.cancel() and not write.done()
    iscsi_array.heal()
    assert write.result()


def test_completed_command_cannot_be_cancelled(iscsi_array: IscsiArray) -> None:
    write = iscsi_array.device().submit("WRITE(10)", write=BLOCK)
    assert write.result()
    assert write.abort() == "TASK DOES NOT EXIST"
    assert not write.cancel() and iscsi_array.violations == []
    with pytest.raises(UserError, match="result"):
        assert write


def test_command_that_never_arrives_can_be_aborted(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device(rewrite=lambda pdu: [] if isinstance(pdu, ScsiCommandPdu) and pdu.write else pdu)
    assert disk.submit("WRITE(10)", write=BLOCK).cancel()
    assert disk.read(0) == bytes(512)


def test_callback_can_cancel_another_command(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device()
    write = hold_write(iscsi_array, disk)
    with iscsi_array.hold(on="read") as held:
        disk.submit("READ(10)", lba=8).add_done_callback(lambda _: write.cancel())
        held.wait()
    assert concurrent.futures.wait([write], 20).done and write.cancelled()


def test_callback_can_cancel_the_command_that_it_has_submitted(iscsi_array: IscsiArray) -> None:
    disk = Device(iscsi_array.url)  # the fixture could not close a device whose thread is blocked
    started: concurrent.futures.Future[PendingCommand] = concurrent.futures.Future()

    def submit_and_cancel(_: object) -> None:
        write = disk.submit("WRITE(10)", write=BLOCK)
        write.cancel()
        started.set_result(write)

    with iscsi_array.hold(on="read") as held:
        disk.submit("READ(10)", lba=8).add_done_callback(submit_and_cancel)
        held.wait()
    assert concurrent.futures.wait([started.result(20)], 20).done
    disk.close()
    assert "ABORT TASK" in [each.name for each in iscsi_array.requests]


@pytest.mark.parametrize(
    "function", ["ABORT_TASK_SET", "CLEAR_TASK_SET", "LOGICAL_UNIT_RESET", "TARGET_WARM_RESET", "TARGET_COLD_RESET"]
)
def test_own_task_management_ends_all_commands_at_once(iscsi_array: IscsiArray, function: str) -> None:
    disk = iscsi_array.device()
    held = iscsi_array.hold(on="write")
    writes = [disk.submit("WRITE(10)", lba=lba, write=BLOCK) for lba in range(140)]  # more than the CmdSN window
    held.wait()

    assert disk.task_management(TaskFunction[function]) == "COMPLETE"
    assert all(isinstance(write.exception(0), CommandAborted) for write in writes)
    iscsi_array.heal()
    assert iscsi_array.volume().read(0, 140) == bytes(140 * 512)


def test_refused_reset_ends_no_command(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device()
    write = hold_write(iscsi_array, disk)
    iscsi_array.fail(on="LOGICAL UNIT RESET")
    assert disk.task_management(TaskFunction.LOGICAL_UNIT_RESET) == "REJECTED"
    iscsi_array.heal()
    assert write.result()


def test_closed_device_ends_its_commands(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device()
    write = hold_write(iscsi_array, disk)
    disk.kill()
    assert isinstance(write.exception(0), SessionLost) and not write.cancel()


def test_later_command_keeps_its_shorter_timeout(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device()
    write = hold_write(iscsi_array, disk)
    with pytest.raises(CommandTimeout):
        disk.send("WRITE(10)", lba=8, write=BLOCK, timeout=0.01)
    assert not write.done()
