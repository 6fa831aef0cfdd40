"""Deferred fast-path commands are submitted and completed in batches, but remain individual SCSI tasks."""

import asyncio
import random
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest

from initiator_shim.named_commands import build_command
from storage_model.nexus import ITNexus
from storage_model.options.write_cache import CacheSetting
from storage_model.standards.iscsi_pdu import (
    DataInPdu,
    RejectPdu,
    ScsiResponsePdu,
    TaskManagementRequestPdu,
    TaskManagementResponsePdu,
)
from storage_model.standards.scsi_sense import AscAscq, SenseKey, decode_sense
from storage_model.standards.scsi_task import ScsiStatus, TaskAttribute, TaskFunction
from storage_model.volume import MediumFailure, NotStarted, ReplicationRefused
from target.iscsi import fast_path
from target.scsi.device_server import DeviceServer
from target.scsi.fast_path_unit import FastPathUnit
from target.scsi.unit.lun_mask import LunMask
from target.testing.harness.waiting import wait_until
from tests.support.fast_path_session import (
    BLOCK,
    CONTENT,
    PAGE,
    GeneralPathServer,
    Host,
    MirroredVolume,
    each_cache_setting,
    responses_by_itt,
    run_random_commands,
    session,
    transfer,
)

pytestmark = pytest.mark.sample("one case")


@pytest.fixture
async def host(tmp_path: Path) -> AsyncIterator[Host]:
    """A session whose LUs add no FUA, like those of a pair, whose replica chooses the writer."""
    async with session(tmp_path / "v", volume_class=MirroredVolume, cache=CacheSetting.ON) as host:
        yield host


def mirrored(host: Host, lun: int = 0, *, is_stalled: bool = False) -> MirroredVolume:
    volume = host.units[lun].base_volume
    assert isinstance(volume, MirroredVolume)
    volume.is_stalled = is_stalled
    return volume


@each_cache_setting
@pytest.mark.parametrize("seed", range(12))
async def test_responses_and_volume_contents_match_the_general_path(
    seed: int, cache: CacheSetting, tmp_path: Path
) -> None:
    outcomes = []
    for server_class in (DeviceServer, GeneralPathServer):
        rng = random.Random(seed)
        async with session(tmp_path / server_class.__name__, server_class, MirroredVolume, cache=cache) as host:
            answers = await run_random_commands(host, rng, random.Random(f"{seed} {server_class}"))
            assert not len(host.units[0].tasks) and not len(host.units[1].tasks)
        outcomes.append((answers, [(tmp_path / server_class.__name__ / name).read_bytes() for name in "01"]))
    (fast, contents), (general, general_contents) = outcomes
    assert [itt for itt in general if fast[itt] != general[itt]] == []
    assert contents == general_contents


async def test_long_reads_that_must_be_confirmed_share_a_batch(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(FastPathUnit, "can_read_now", property(lambda _: False, lambda _, value: None))
    monkeypatch.setattr(fast_path, "MIN_ZERO_COPY_BYTES", PAGE)  # the session's segments are shorter than the real one
    host.send(host.reads(0), host.reads(0))
    assert len(await host.receive_many(2)) == 2
    assert mirrored(host).batches == [("read", 2 * PAGE)]


async def test_adjacent_writes_are_batched_and_complete_when_the_peer_acknowledges(host: Host) -> None:
    volume = mirrored(host, is_stalled=True)
    writes = [host.writes(number * 8, bytes((number,)) * PAGE) for number in range(8)]
    host.send(*writes, host.reads(8))
    read = await host.receive()
    assert isinstance(read, DataInPdu) and read.data == bytes((1,)) * PAGE
    assert len(host.units[0].tasks) == 8 and volume.batches == [("write", 8 * PAGE)]
    volume.complete()
    assert set(responses_by_itt(await host.receive_many(8))) == {pdu.itt for pdu in writes}
    assert not len(host.units[0].tasks)


async def test_adjacent_writes_form_one_fua_batch_by_default(tmp_path: Path) -> None:
    async with session(tmp_path / "v", volume_class=MirroredVolume) as host:
        host.send(*(host.writes(number * 8, bytes(PAGE)) for number in range(8)))
        assert len(responses_by_itt(await host.receive_many(8))) == 8
        assert mirrored(host).batches == [("FUA", 8 * PAGE)]


def management(host: Host, function: TaskFunction, itt: int = 0xFFFFFFFF) -> TaskManagementRequestPdu:
    return TaskManagementRequestPdu(
        function=function, lun=bytes(8), itt=999, referenced_task_tag=itt, cmd_sn=host.cmd_sn, immediate=True
    )


@pytest.mark.parametrize("function", [TaskFunction.ABORT_TASK, TaskFunction.LOGICAL_UNIT_RESET])
async def test_only_aborted_writes_get_no_response(host: Host, function: TaskFunction) -> None:
    volume = mirrored(host, is_stalled=True)
    writes = [host.writes(number * 8, bytes(PAGE)) for number in range(3)]
    host.send(*writes, management(host, function, writes[1].itt), host.reads(0, lun=1))
    assert isinstance(await host.receive(), DataInPdu)
    volume.complete()
    after = [await host.receive()]
    while not isinstance(after[-1], TaskManagementResponsePdu):
        after.append(await host.receive())
    answered = [writes[0].itt, writes[2].itt] if function is TaskFunction.ABORT_TASK else []
    assert [pdu.itt for pdu in after if isinstance(pdu, ScsiResponsePdu)] == answered


@pytest.mark.parametrize("kind", ["reads", "writes"])
async def test_batch_that_another_nexus_aborts_gets_task_aborted(host: Host, kind: str) -> None:
    if kind == "reads":
        volume = await start_slow_reads(host)
    else:
        volume = mirrored(host, is_stalled=True)
        host.send(host.writes(0, bytes(PAGE)), host.writes(8, bytes(PAGE)))
        await wait_until(lambda: len(host.units[0].tasks) == 2, what="the writes")
    other = ITNexus("iqn.2026-11.org.example:other", bytes(6), 1)
    reset = asyncio.create_task(host.server.manage_tasks(other, TaskFunction.LOGICAL_UNIT_RESET, 0, 0))
    await asyncio.sleep(0)
    volume.complete(NotStarted("slow disk")) if kind == "reads" else volume.complete()
    assert [pdu.status for pdu in await host.receive_many(2)] == [ScsiStatus.TASK_ABORTED] * 2
    await reset


async def test_ordered_command_waits_for_pending_writes(host: Host) -> None:
    volume = mirrored(host, is_stalled=True)
    host.send(host.writes(0, bytes(PAGE)), replace(host.reads(0), attribute=TaskAttribute.ORDERED))
    host.send(host.reads(0, lun=1))
    assert isinstance(await host.receive(), DataInPdu)
    assert len(host.units[0].tasks) == 2
    volume.complete()
    assert [type(pdu) for pdu in await host.receive_many(2)] == [ScsiResponsePdu, DataInPdu]


async def test_replication_failure_fails_every_write_of_the_batch(host: Host) -> None:
    volume = mirrored(host, is_stalled=True)
    writes = [host.writes(0, bytes(PAGE)), host.writes(8, bytes(2 * PAGE)), host.writes(0, bytes(PAGE), lun=1)]
    host.send(*writes)
    assert (await host.receive()).itt == writes[2].itt
    volume.complete(ReplicationRefused("the link is down"))
    for pdu, write in zip(await host.receive_many(2), writes, strict=False):
        assert isinstance(pdu, ScsiResponsePdu)
        assert (pdu.itt, pdu.status, pdu.data[4] & 0x0F) == (write.itt, ScsiStatus.CHECK_CONDITION, 7)


async def test_medium_error_fails_only_the_affected_write(host: Host) -> None:
    mirrored(host).bad = 2 * PAGE
    writes = [host.writes(number * 8, bytes((number + 1,)) * PAGE) for number in range(4)]
    host.send(*writes)
    answers = {pdu.itt: pdu.status for pdu in await host.receive_many(4) if isinstance(pdu, ScsiResponsePdu)}
    assert [answers[write.itt] for write in writes] == [0, 0, ScsiStatus.CHECK_CONDITION, 0]
    host.send(host.reads(0, 32))
    read = await host.receive()
    assert isinstance(read, DataInPdu) and [read.data[number * PAGE] for number in (0, 1, 3)] == [1, 2, 4]
    assert not len(host.units[0].tasks)


async def test_retried_writes_precede_a_later_ordered_write(host: Host) -> None:
    volume = mirrored(host, is_stalled=True)
    volume.bad = 2 * PAGE
    host.send(*(host.writes(number * 8, b"old!" * 1024) for number in range(4)))
    await wait_until(lambda: len(host.units[0].tasks) == 4, what="all writes in flight")
    host.send(replace(host.writes(0, b"new!" * 1024), attribute=TaskAttribute.ORDERED))
    await wait_until(lambda: host.units[0].tasks.ordered, what="the ordered one waits")
    volume.complete()
    assert sorted(pdu.status for pdu in await host.receive_many(5) if isinstance(pdu, ScsiResponsePdu)) == [0] * 4 + [2]
    host.send(host.reads(0))
    read = await host.receive()
    assert isinstance(read, DataInPdu) and bytes(read.data[:4]) == b"new!"


async def test_retried_writes_are_admitted_to_a_closed_task_set(host: Host) -> None:
    volume = mirrored(host, is_stalled=True)
    unit = host.units[0]
    volume.bad = PAGE
    host.send(*(host.writes(number * 8, bytes(PAGE)) for number in range(3)))
    await wait_until(lambda: len(unit.tasks) == 3, what="all writes in flight")
    unit.tasks.close()  # as a reload does
    volume.complete()
    assert [pdu.status for pdu in await host.receive_many(3) if isinstance(pdu, ScsiResponsePdu)].count(2) == 1
    assert not len(unit.tasks)


async def test_tag_of_a_pending_write_cannot_be_reused(host: Host) -> None:
    volume = mirrored(host, is_stalled=True)
    write = host.writes(0, bytes(PAGE))
    host.send(write, replace(host.writes(8, bytes(PAGE)), itt=write.itt))
    assert isinstance(await host.receive(), RejectPdu)
    host.send(replace(host.reads(0), itt=write.itt))
    assert isinstance(await host.receive(), RejectPdu)
    volume.complete()
    assert (await host.receive()).itt == write.itt


async def test_pending_writes_count_against_the_command_window(host: Host) -> None:
    volume = mirrored(host, is_stalled=True)
    host.send(*(host.writes(number % 1024, bytes(BLOCK * 8)) for number in range(0, 8 * 130, 8)))
    await wait_until(lambda: len(host.units[0].tasks) == 128, what="a full command window")
    volume.complete()
    answers = await host.receive_many(128)
    # The last PDU is a response.
    assert answers[-1].max_cmd_sn - answers[-1].exp_cmd_sn == 127  # type: ignore[union-attr]
    assert sum(length for _, length in volume.batches) == 128 * PAGE


@pytest.mark.parametrize("hangs_up", [True, False])
async def test_pending_write_stays_in_task_set_after_session_ends(host: Host, hangs_up: bool) -> None:
    volume = mirrored(host, is_stalled=True)
    unit = host.units[0]
    host.send(host.writes(0, bytes(PAGE)), host.reads(0, lun=1))
    await host.receive()
    if hangs_up:
        host.writer.close()
    else:
        unit.tasks.all()  # the batch was already split into tasks
        host.writer.close()
    await wait_until(lambda: all(task.is_aborted for task in unit.tasks.all()), what="the write is aborted")
    assert len(unit.tasks) == 1
    volume.complete()
    assert not len(unit.tasks)


@pytest.mark.parametrize("digests", [(False, False), (True, True)])
async def test_interleaved_commands_form_one_batch_per_kind(digests: tuple[bool, bool], tmp_path: Path) -> None:
    async with session(tmp_path / "v", volume_class=MirroredVolume, digests=digests, cache=CacheSetting.ON) as host:
        volume = mirrored(host, is_stalled=True)
        volume.slow = {lba * BLOCK for lba in (16, 116, 216)}
        cached = []
        deferred = []
        for lba in (0, 100, 200):
            cached.append(host.reads(lba))
            deferred += [host.reads(lba + 16), host.writes(lba + 32, bytes(PAGE))]
            deferred += [host.writes(lba + 48, bytes(BLOCK), options=0x08), host.command(transfer(0x35, 0, 0))]
        host.send(*sorted(cached + deferred, key=lambda pdu: pdu.cmd_sn))
        at_once = await host.receive_many(3)
        assert [pdu.itt for pdu in at_once] == [pdu.itt for pdu in cached]
        assert volume.batches == [("read", 3 * PAGE), ("write", 3 * PAGE), ("FUA", 3 * BLOCK), ("flush", 0)]
        next_cmd_sn = deferred[-1].cmd_sn + 1
        assert isinstance(at_once[-1], DataInPdu) and at_once[-1].max_cmd_sn - next_cmd_sn == 127 - 12
        volume.complete()
        answers = responses_by_itt(at_once + await host.receive_many(12))
        for command in cached + deferred:
            answer = answers[command.itt]
            start = int.from_bytes(command.cdb[2:6]) * BLOCK
            assert isinstance(answer, DataInPdu if command.read else ScsiResponsePdu) and answer.status == 0
            assert answer.data == (CONTENT[start : start + PAGE] if command.read else b"")


async def test_refused_batches_take_the_general_path(host: Host) -> None:
    volume = mirrored(host)
    volume.is_declining = True
    volume.slow = {0}
    commands = [host.reads(0), host.writes(16, b"w" * PAGE), host.command(transfer(0x91, 0, 0)), host.reads(32)]
    host.send(*commands)
    answers = await host.receive_many(4)
    assert set(responses_by_itt(answers)) == {pdu.itt for pdu in commands}
    assert all(isinstance(pdu, DataInPdu | ScsiResponsePdu) and pdu.status == 0 for pdu in answers)
    assert isinstance(last := answers[-1], ScsiResponsePdu | DataInPdu) and last.max_cmd_sn - last.exp_cmd_sn == 127


async def test_medium_error_fails_only_the_affected_read(host: Host) -> None:
    volume = mirrored(host)
    volume.slow = {0, 2 * PAGE, 4 * PAGE}
    volume.bad = 2 * PAGE
    reads = [host.reads(lba) for lba in (0, 16, 32)]
    host.send(*reads)
    answers = responses_by_itt(await host.receive_many(3))
    assert [type(answers[read.itt]) for read in reads] == [DataInPdu, ScsiResponsePdu, DataInPdu]


async def test_failed_flush_fails_every_command_of_the_batch_without_a_retry(host: Host) -> None:
    volume = mirrored(host, is_stalled=True)
    host.send(host.command(transfer(0x35, 0, 0)), host.command(transfer(0x35, 0, 0)), host.reads(0))
    await host.receive()
    volume.complete(MediumFailure("writeback failed"))
    assert [pdu.status for pdu in await host.receive_many(2) if isinstance(pdu, ScsiResponsePdu)] == [2, 2]


async def test_compare_and_write_waits_for_a_pending_write(host: Host) -> None:
    volume = mirrored(host, is_stalled=True)
    write = host.writes(0, bytes(PAGE))
    compare_and_write = host.command(build_command("COMPARE AND WRITE", blocks=1).cdb, bytes(2 * BLOCK))
    host.send(write, compare_and_write, host.reads(0, lun=1))
    assert isinstance(await host.receive(), DataInPdu) and host.units[0].range_lock.exclusive
    volume.complete()
    assert [pdu.itt for pdu in await host.receive_many(2)] == [write.itt, compare_and_write.itt]


async def start_slow_reads(host: Host) -> MirroredVolume:
    """Send two reads that stay pending in one batch."""
    volume = mirrored(host, is_stalled=True)
    volume.slow = {0, 2 * PAGE}
    host.send(host.reads(0), host.reads(16), host.reads(0, lun=1))
    await host.receive()
    return volume


async def test_retried_commands_leave_the_task_set_of_an_lu_that_was_hidden_meanwhile(host: Host) -> None:
    volume = await start_slow_reads(host)
    unit = host.units[0]
    host.server.set_lun_mask(unit.tasks.all()[0].nexus, LunMask(frozenset({1})))
    volume.complete(NotStarted("slow disk"))
    left = unit.tasks.all()
    for task in left:  # otherwise the logout would hang too
        unit.tasks.remove(task)
    assert not left and len(await host.receive_many(2)) == 2


async def test_aborted_command_of_a_retried_batch_does_not_consume_a_unit_attention(host: Host) -> None:
    volume = await start_slow_reads(host)
    unit = host.units[0]
    host.send(management(host, TaskFunction.ABORT_TASK_SET))
    await wait_until(lambda: all(task.is_aborted for task in unit.tasks.all()), what="the reads are aborted")
    unit.unit_attentions.establish(AscAscq.REGISTRATIONS_PREEMPTED)
    volume.complete(NotStarted("slow disk"))
    assert isinstance(await host.receive(), TaskManagementResponsePdu)
    host.send(host.reads(32))
    answer = await host.receive()
    assert isinstance(answer, ScsiResponsePdu)
    assert decode_sense(bytes(answer.data[2:])).asc_ascq == AscAscq.REGISTRATIONS_PREEMPTED


async def test_retried_commands_are_counted_once(host: Host) -> None:
    (await start_slow_reads(host)).complete(NotStarted("slow disk"))
    await host.receive_many(2)
    reads = host.units[0].io_stats.sum_hosts().reads
    assert (reads.count, reads.total_bytes) == (2, 2 * PAGE)


async def test_general_path_write_that_the_volume_has_not_executed_gets_busy(tmp_path: Path) -> None:
    async with session(tmp_path / "v", GeneralPathServer, volume_class=MirroredVolume) as host:
        volume = mirrored(host, is_stalled=True)
        host.send(host.writes(0, bytes(PAGE)))
        await wait_until(lambda: volume.batches, what="the write")
        done, _ = volume._waiting.pop()
        asyncio.get_running_loop().call_soon(done, NotStarted())
        answer = await host.receive()
        assert isinstance(answer, ScsiResponsePdu) and answer.status == ScsiStatus.BUSY


async def test_failed_batch_of_writes_is_not_reported_as_rejected(host: Host) -> None:
    """Its writes may have been applied, so a retry that is no longer admitted must not decide their status."""
    volume = mirrored(host, is_stalled=True)
    volume.bad = 16 * BLOCK
    host.send(host.writes(0, bytes(PAGE)), host.writes(16, bytes(PAGE)))
    await wait_until(lambda: volume.batches, what="the batch")
    host.units[0].is_write_protected = True
    volume.complete()
    for answer in await host.receive_many(2):
        assert isinstance(answer, ScsiResponsePdu) and answer.data[4] == SenseKey.ABORTED_COMMAND
