"""Fast-path writes to a replicated volume: submitted and completed in batches, but still individual SCSI tasks."""

import random
from dataclasses import replace
from pathlib import Path

import pytest

from scripts.harness.waiting import wait_until
from storage_model.standards.iscsi_pdu import (
    DataInPdu,
    RejectPdu,
    ScsiResponsePdu,
    TaskManagementRequestPdu,
    TaskManagementResponsePdu,
)
from storage_model.standards.scsi_task import ScsiStatus, TaskAttribute, TaskFunction
from storage_model.volume import ReplicationRefused
from target.scsi.device_server import DeviceServer
from tests.support.fake_volumes import MirroredVolume
from tests.support.fast_path_session import (
    BLOCK,
    PAGE,
    Disk,
    GeneralPathServer,
    Host,
    responses_by_itt,
    run_on_array_loop,
    run_random_commands,
    session,
)


def mirrored(host: Host, lun: int = 0, *, silent: bool = False) -> MirroredVolume:
    volume = host.units[lun].volume
    assert isinstance(volume, MirroredVolume)
    volume.silent = silent
    return volume


@pytest.mark.parametrize("seed", range(12))
async def test_responses_and_volume_contents_match_the_general_path(seed: int, tmp_path: Path) -> None:
    outcomes, longest = [], []
    for server_class in (DeviceServer, GeneralPathServer):
        rng = random.Random(seed)
        async with session(tmp_path / server_class.__name__, server_class, MirroredVolume) as host:
            answers = await run_random_commands(host, rng, random.Random(f"{seed} {server_class}"))
            assert not len(host.units[0].tasks) and not len(host.units[1].tasks)
            longest.append(max(mirrored(host).commands))
        outcomes.append((answers, [(tmp_path / server_class.__name__ / name).read_bytes() for name in "01"]))
    (fast, contents), (general, general_contents) = outcomes
    assert [itt for itt in general if fast[itt] != general[itt]] == []
    assert contents == general_contents
    assert longest[1] == 1


async def test_adjacent_writes_are_batched_and_complete_when_the_peer_acknowledges(tmp_path: Path) -> None:
    async with session(tmp_path / "v", volume_class=MirroredVolume) as host:
        volume = mirrored(host, silent=True)
        writes = [host.writes(number * 8, bytes((number,)) * PAGE) for number in range(8)]
        host.send(*writes, host.reads(8))
        read = await host.receive()
        assert isinstance(read, DataInPdu) and read.data == bytes((1,)) * PAGE
        assert sum(volume.commands) == len(host.units[0].tasks) == 8 and max(volume.commands) > 1
        volume.answer()
        assert set(responses_by_itt(await host.answers(8))) == {pdu.itt for pdu in writes}
        assert not len(host.units[0].tasks)


def management(host: Host, function: TaskFunction, itt: int = 0xFFFFFFFF) -> TaskManagementRequestPdu:
    return TaskManagementRequestPdu(
        function=function, lun=bytes(8), itt=999, referenced_task_tag=itt, cmd_sn=host.cmd_sn, immediate=True
    )


@pytest.mark.parametrize("function", [TaskFunction.ABORT_TASK, TaskFunction.LOGICAL_UNIT_RESET])
async def test_only_aborted_writes_get_no_response(function: TaskFunction, tmp_path: Path) -> None:
    async with session(tmp_path / "v", volume_class=MirroredVolume) as host:
        volume = mirrored(host, silent=True)
        writes = [host.writes(number * 8, bytes(PAGE)) for number in range(3)]
        host.send(*writes, management(host, function, writes[1].itt), host.reads(0, lun=1))
        assert isinstance(await host.receive(), DataInPdu)
        volume.answer()
        after = [await host.receive()]
        while not isinstance(after[-1], TaskManagementResponsePdu):
            after.append(await host.receive())
        answered = [writes[0].itt, writes[2].itt] if function is TaskFunction.ABORT_TASK else []
        assert [pdu.itt for pdu in after if isinstance(pdu, ScsiResponsePdu)] == answered


async def test_ordered_command_waits_for_pending_writes(tmp_path: Path) -> None:
    async with session(tmp_path / "v", volume_class=MirroredVolume) as host:
        volume = mirrored(host, silent=True)
        host.send(host.writes(0, bytes(PAGE)), replace(host.reads(0), attribute=TaskAttribute.ORDERED))
        host.send(host.reads(0, lun=1))
        assert isinstance(await host.receive(), DataInPdu)
        assert len(host.units[0].tasks) == 2
        volume.answer()
        assert [type(pdu) for pdu in await host.answers(2)] == [ScsiResponsePdu, DataInPdu]


async def test_replication_failure_fails_every_write_of_the_batch(tmp_path: Path) -> None:
    async with session(tmp_path / "v", volume_class=MirroredVolume) as host:
        volume = mirrored(host, silent=True)
        writes = [host.writes(0, bytes(PAGE)), host.writes(8, bytes(2 * PAGE)), host.writes(0, bytes(PAGE), lun=1)]
        host.send(*writes)
        assert (await host.receive()).itt == writes[2].itt
        volume.answer(ReplicationRefused("the link is down"))
        for pdu, write in zip(await host.answers(2), writes, strict=False):
            assert isinstance(pdu, ScsiResponsePdu)
            assert (pdu.itt, pdu.status, pdu.data[4] & 0x0F) == (write.itt, ScsiStatus.CHECK_CONDITION, 7)


async def test_medium_error_fails_only_the_affected_write(tmp_path: Path) -> None:
    async with session(tmp_path / "v", volume_class=MirroredVolume) as host:
        mirrored(host).bad = 2 * PAGE
        writes = [host.writes(number * 8, bytes((number + 1,)) * PAGE) for number in range(4)]
        host.send(*writes)
        answers = {pdu.itt: pdu.status for pdu in await host.answers(4) if isinstance(pdu, ScsiResponsePdu)}
        assert [answers[write.itt] for write in writes] == [0, 0, ScsiStatus.CHECK_CONDITION, 0]
        host.send(host.reads(0, 32))
        read = await host.receive()
        assert isinstance(read, DataInPdu) and [read.data[number * PAGE] for number in (0, 1, 3)] == [1, 2, 4]
        assert not len(host.units[0].tasks)


async def test_retried_writes_precede_a_later_ordered_write(tmp_path: Path) -> None:
    async with session(tmp_path / "v", volume_class=MirroredVolume) as host:
        volume = mirrored(host, silent=True)
        volume.bad = 2 * PAGE
        host.send(*(host.writes(number * 8, b"old!" * 1024) for number in range(4)))
        await wait_until(lambda: len(host.units[0].tasks) == 4, what="all writes in flight")
        host.send(replace(host.writes(0, b"new!" * 1024), attribute=TaskAttribute.ORDERED))
        await wait_until(lambda: host.units[0].tasks.ordered, what="the ordered one waits")
        volume.answer()
        assert sorted(pdu.status for pdu in await host.answers(5) if isinstance(pdu, ScsiResponsePdu)) == [0] * 4 + [2]
        host.send(host.reads(0))
        read = await host.receive()
        assert isinstance(read, DataInPdu) and bytes(read.data[:4]) == b"new!"


async def test_retried_writes_are_admitted_to_a_closed_task_set(tmp_path: Path) -> None:
    async with session(tmp_path / "v", volume_class=MirroredVolume) as host:
        volume, unit = mirrored(host, silent=True), host.units[0]
        volume.bad = PAGE
        host.send(*(host.writes(number * 8, bytes(PAGE)) for number in range(3)))
        await wait_until(lambda: len(unit.tasks) == 3, what="all writes in flight")
        unit.tasks.close()  # as a reload does
        volume.answer()
        assert [pdu.status for pdu in await host.answers(3) if isinstance(pdu, ScsiResponsePdu)].count(2) == 1
        assert not len(unit.tasks)


async def test_tag_of_a_pending_write_cannot_be_reused(tmp_path: Path) -> None:
    async with session(tmp_path / "v", volume_class=MirroredVolume) as host:
        volume = mirrored(host, silent=True)
        write = host.writes(0, bytes(PAGE))
        host.send(write, replace(host.writes(8, bytes(PAGE)), itt=write.itt))
        assert isinstance(await host.receive(), RejectPdu)
        host.send(replace(host.reads(0), itt=write.itt))
        assert isinstance(await host.receive(), RejectPdu)
        volume.answer()
        assert (await host.receive()).itt == write.itt


async def test_pending_writes_count_against_the_command_window(tmp_path: Path) -> None:
    async with session(tmp_path / "v", volume_class=MirroredVolume) as host:
        volume = mirrored(host, silent=True)
        host.send(*(host.writes(number % 1024, bytes(BLOCK * 8)) for number in range(0, 8 * 130, 8)))
        await wait_until(lambda: len(host.units[0].tasks) == 128, what="a full command window")
        volume.answer()
        answers = await host.answers(128)
        assert answers[-1].max_cmd_sn - answers[-1].exp_cmd_sn == 127  # type: ignore[union-attr]
        assert sum(volume.commands) == 128


@pytest.mark.parametrize("hangs_up", [True, False])
async def test_pending_write_stays_in_task_set_after_session_ends(hangs_up: bool, tmp_path: Path) -> None:
    async with session(tmp_path / "v", volume_class=MirroredVolume) as host:
        volume, unit = mirrored(host, silent=True), host.units[0]
        host.send(host.writes(0, bytes(PAGE)), host.reads(0, lun=1))
        await host.receive()
        if hangs_up:
            host.writer.close()
        else:
            unit.tasks.all()  # the batch was already split into tasks
            host.writer.close()
        await wait_until(lambda: all(task.is_aborted for task in unit.tasks.all()), what="the write is aborted")
        assert len(unit.tasks) == 1
        volume.answer()
        assert not len(unit.tasks)


def test_stalled_disk_does_not_block_other_lus(disk: Disk, tmp_path: Path) -> None:
    async def test() -> None:
        async with session(tmp_path / "v", volume_class=MirroredVolume) as host:
            disk.freeze(host.units[0])
            writes = [host.writes(number * 8, bytes((number,)) * PAGE, lun=number == 9) for number in range(10)]
            host.send(*writes, host.reads(8, lun=1))
            assert len(await host.answers(2)) == 2
            assert len(host.units[0].tasks) == 9
            disk.thaw()
            assert set(responses_by_itt(await host.answers(9))) == {pdu.itt for pdu in writes[:9]}
            assert not len(host.units[0].tasks)

    run_on_array_loop(test)
