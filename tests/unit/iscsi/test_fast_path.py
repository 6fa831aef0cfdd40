"""The iSCSI fast path: responses and volume contents must equal those of the general path for any command mix."""

import asyncio
import os
import random
import socket
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

import target.iscsi.portal as portal_module
import target.iscsi.transport as serving_module
from initiator_shim.named_commands import build_command
from storage_model.options.write_cache import CacheSetting
from storage_model.standards.iscsi_pdu import (
    DataInPdu,
    Opcode,
    ScsiResponsePdu,
    TaskManagementRequestPdu,
    TaskManagementResponsePdu,
)
from storage_model.standards.iscsi_stream import encode_pdu
from storage_model.standards.scsi_sense import AscAscq
from storage_model.standards.scsi_task import ScsiStatus, TaskAttribute, TaskFunction
from storage_model.volume import Buffer, Writes
from target.iscsi.connection import Connection
from target.iscsi.portal import IscsiPortal
from target.iscsi.transport import PortalConnection
from target.scsi.device_server import DeviceServer
from target.scsi.unit.logical_unit import LogicalUnit
from target.testing.harness.waiting import wait_until
from target.volumes.file_volume import FileVolume
from target.volumes.linux import file_system
from tests.support.cdbs import TEST_UNIT_READY
from tests.support.fast_path_session import (
    BLOCK,
    CONTENT,
    OTHER,
    PAGE,
    SIZE,
    Disk,
    GeneralPathServer,
    Host,
    each_cache_setting,
    record_batch_sizes,
    responses_by_itt,
    run_on_array_loop,
    run_random_commands,
    session,
    transfer,
)
from tests.support.iscsi_driver import TARGET

pytestmark = pytest.mark.sample("one case")


@each_cache_setting
@pytest.mark.parametrize("seed", range(12))
async def test_responses_and_volume_contents_match_the_general_path(
    seed: int, cache: CacheSetting, tmp_path: Path
) -> None:
    outcomes = []
    for server_class in (DeviceServer, GeneralPathServer):
        rng = random.Random(seed)
        async with session(tmp_path / server_class.__name__, server_class, cache=cache) as host:
            answers = await run_random_commands(host, rng, random.Random(f"{seed} {server_class}"))
        outcomes.append((answers, [(tmp_path / server_class.__name__ / name).read_bytes() for name in "01"]))
    (fast, contents), (general, general_contents) = outcomes
    assert [itt for itt in general if fast[itt] != general[itt]] == []
    assert contents == general_contents


def reserve(unit: LogicalUnit) -> None:
    unit.reservation.reserve(OTHER)


def disable_cache(unit: LogicalUnit) -> None:
    unit.has_host_without_flushes = True
    unit.apply_mode_pages()


STATES: dict[str, Callable[[LogicalUnit], object]] = {
    "ordinary": lambda unit: None,
    "unit attention": lambda unit: unit.unit_attentions.establish(AscAscq.CAPACITY_DATA_HAS_CHANGED),
    "reserved by another": reserve,
    "write-protected": lambda unit: setattr(unit, "is_write_protected", True),
    "no write cache": disable_cache,
    "stopped": lambda unit: setattr(unit, "is_started", False),
    "no medium": lambda unit: setattr(unit, "is_loaded", False),
    "closed": lambda unit: unit.tasks.close(),
    "stale LUN mapping": lambda unit: unit.stale_nexuses.update(unit.unit_attentions.nexuses),
}


@each_cache_setting
@pytest.mark.parametrize("state", STATES)
async def test_responses_match_the_general_path_in_every_lu_state(
    state: str, cache: CacheSetting, tmp_path: Path
) -> None:
    answers = []
    for server_class in (DeviceServer, GeneralPathServer):
        async with session(tmp_path / server_class.__name__, server_class, cache=cache) as host:
            STATES[state](host.units[0])
            host.send(  # reads avoid the written blocks, where old and new data are both valid
                host.writes(0, bytes(PAGE)),
                host.reads(8),
                host.reads(0, lun=1),
                host.writes(8, bytes(PAGE), 1),
            )
            answers.append(responses_by_itt(await host.receive_many(4)))
    assert answers[0] == answers[1]


async def test_eligible_commands_use_the_fast_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    batches = record_batch_sizes(monkeypatch)
    async with session(tmp_path / "v") as host:
        host.send(
            *(host.writes(number * 8, bytes(PAGE)) for number in range(8)),
            *(host.reads(0) for _ in range(8)),
        )
        await host.receive_many(16)
    assert sum(batches) == 16 and max(batches) > 1


async def test_write_whose_data_arrives_later_is_admitted_only_then(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    batches = record_batch_sizes(monkeypatch)
    async with session(tmp_path / "v") as host:
        admissions = Mock(wraps=host.server.fast_path_unit)
        monkeypatch.setattr(host.server, "fast_path_unit", admissions)
        pdu = b"".join(encode_pdu(host.writes(0, bytes(PAGE)), False, False))
        batches.clear()

        host.writer.write(pdu[:-PAGE])
        await wait_until(lambda: batches, what="the header")
        assert not admissions.called

        reserve(host.units[0])
        host.writer.write(pdu[-PAGE:])
        assert (await host.receive()).status == ScsiStatus.RESERVATION_CONFLICT
    assert (tmp_path / "v" / "0").read_bytes() == CONTENT


# ---------------------------------------------------------------- stalled disk I/O

SERVERS = pytest.mark.parametrize("server_class", [DeviceServer, GeneralPathServer])


@SERVERS
@each_cache_setting
def test_stalled_disk_blocks_only_its_own_writes(
    server_class: type[DeviceServer], cache: CacheSetting, disk: Disk, tmp_path: Path
) -> None:
    async def test() -> None:
        async with session(tmp_path / "v", server_class, cache=cache) as host:
            disk.freeze(host.units[0])
            batch = [host.writes(number * 8, bytes((number,)) * PAGE, lun=number % 2) for number in range(8)]
            host.send(*batch)
            assert {pdu.itt for pdu in await host.receive_many(4)} == {pdu.itt for pdu in batch[1::2]}
            for _ in range(3):
                host.send(host.reads(8, lun=1), host.reads(2040, lun=0))
                assert len(await host.receive_many(2)) == 2
            assert len(host.units[0].tasks) == 4
            disk.thaw()
            late = responses_by_itt(await host.receive_many(4))
            assert set(late) == {pdu.itt for pdu in batch[::2]} and not len(host.units[0].tasks)
            host.send(host.writes(0, b"after" + bytes(PAGE - 5)))
            await host.receive()
            host.send(host.reads(0, 56))
            answer = await host.receive()
            assert isinstance(answer, DataInPdu) and answer.data[:5] == b"after"
            assert [answer.data[number * PAGE] for number in (2, 4, 6)] == [2, 4, 6]

    run_on_array_loop(test)


@pytest.mark.parametrize(
    ("server_class", "has_digests"), [(DeviceServer, False), (DeviceServer, True), (GeneralPathServer, False)]
)
def test_hung_disk_blocks_only_its_own_reads(
    server_class: type[DeviceServer], has_digests: bool, disk: Disk, tmp_path: Path
) -> None:
    async def test() -> None:
        async with session(tmp_path / "v", server_class, digests=(has_digests, has_digests)) as host:
            disk.hang(host.units[0])
            batch = [host.reads(16 * index, lun=lun) for index, lun in enumerate((1, 0, 0, 1, 0, 1))]
            host.send(*batch)
            answers = await host.receive_many(3)
            assert {pdu.itt for pdu in answers} == {batch[index].itt for index in (0, 3, 5)}
            assert len(host.units[0].tasks) == 3

            disk.thaw()
            answers += await host.receive_many(3)
            assert len(responses_by_itt(answers)) == 6 and not len(host.units[0].tasks)
            data = {pdu.itt: pdu.data for pdu in answers if isinstance(pdu, DataInPdu)}
            assert [data[pdu.itt] for pdu in batch] == [CONTENT[2 * PAGE * index :][:PAGE] for index in range(6)]

    run_on_array_loop(test)


def test_late_data_of_a_stalled_read_does_not_reach_another_response(
    disk: Disk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def test() -> None:
        async with session(tmp_path / "v") as host:
            disk.hang(host.units[0])
            read_cached = file_system.read_cached
            stalled: list[memoryview] = []

            def read_and_deliver_late_data(descriptor: int, buffers: list[memoryview], offset: int) -> int:
                if descriptor == disk.frozen_descriptor:
                    stalled.extend(buffers)
                count = read_cached(descriptor, buffers, offset)
                stalled[0][:] = bytes(PAGE)
                return count

            monkeypatch.setattr(file_system, "read_cached", read_and_deliver_late_data)
            host.send(host.reads(0))
            await wait_until(lambda: len(host.units[0].tasks) == 1, what="the read stalls")
            host.send(host.reads(0, lun=1))
            answer = await host.receive()
            disk.thaw()
            await host.receive()
            assert isinstance(answer, DataInPdu) and answer.data == CONTENT[:PAGE]

    run_on_array_loop(test)


@pytest.mark.parametrize("options", [0, 0x08], ids=["plain", "FUA"])
def test_write_to_part_of_a_page_on_a_hung_disk_waits_and_succeeds(
    options: int, disk: Disk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(file_system, "read_cached", lambda *_: 0)  # no page is cached

    async def test() -> None:
        async with session(tmp_path / "v") as host:
            disk.hang(host.units[0])
            host.send(host.writes(1, bytes(BLOCK), options=options))
            await wait_until(lambda: len(host.units[0].tasks) == 1, what="the write stalls")
            host.send(host.reads(0, lun=1))
            assert isinstance(await host.receive(), DataInPdu)

            disk.thaw()
            response = await host.receive()
            assert isinstance(response, ScsiResponsePdu) and response.status == ScsiStatus.GOOD

    run_on_array_loop(test)


@SERVERS
def test_reads_and_writes_count_as_host_load(server_class: type[DeviceServer], tmp_path: Path) -> None:
    async def test() -> None:
        async with session(tmp_path / "v", server_class) as host:
            before = host.server.host_load.commands
            host.send(host.writes(0, bytes(PAGE)), host.writes(8, bytes(PAGE)), host.reads(0))
            await host.receive_many(3)
            assert host.server.host_load.commands >= before + 3

    run_on_array_loop(test)


@SERVERS
@each_cache_setting
def test_stalled_writes_are_counted_once(
    server_class: type[DeviceServer], cache: CacheSetting, disk: Disk, tmp_path: Path
) -> None:
    async def test() -> None:
        async with session(tmp_path / "v", server_class, cache=cache) as host:
            unit = host.units[0]
            disk.freeze(unit)
            host.send(host.writes(0, bytes(PAGE)), host.writes(8, bytes(PAGE)), host.reads(0, lun=1))
            await host.receive_many(1)
            counters = *unit.io_stats.hosts.values(), unit.base_volume.io_counters
            assert (counters[0].writes.waiting or unit.tasks.list_timings()) and counters[1].writes.waiting
            disk.thaw()
            await host.receive_many(2)
            assert not any(each.writes.waiting for each in counters)
            writes = unit.io_stats.sum_hosts().writes
            assert (writes.count, writes.total_bytes) == (2, 2 * PAGE)

    run_on_array_loop(test)


@SERVERS
@each_cache_setting
def test_lu_reset_completes_only_after_stalled_writes_finish(
    server_class: type[DeviceServer], cache: CacheSetting, disk: Disk, tmp_path: Path
) -> None:
    async def test() -> None:
        async with session(tmp_path / "v", server_class, cache=cache) as host:
            disk.freeze(host.units[0])
            host.send(host.writes(0, bytes(PAGE)), host.writes(8, bytes(PAGE)))
            await wait_until(lambda: len(host.units[0].tasks) == 2, what="both writes in flight")
            reset = TaskManagementRequestPdu(
                function=TaskFunction.LOGICAL_UNIT_RESET, lun=bytes(8), itt=99, cmd_sn=host.cmd_sn, immediate=True
            )
            host.send(reset, host.reads(0, lun=1))
            assert isinstance(await host.receive(), DataInPdu)
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(host.receive(), 0.05)
            disk.thaw()
            assert isinstance(await host.receive(), TaskManagementResponsePdu)
            assert not len(host.units[0].tasks)

    run_on_array_loop(test)


@SERVERS
@each_cache_setting
def test_stalled_ordered_write_does_not_block_other_lus(
    server_class: type[DeviceServer], cache: CacheSetting, disk: Disk, tmp_path: Path
) -> None:
    async def test() -> None:
        async with session(tmp_path / "v", server_class, cache=cache) as host:
            disk.freeze(host.units[0])
            ordered = replace(host.writes(0, bytes(PAGE)), attribute=TaskAttribute.ORDERED)
            host.send(host.writes(8, bytes(PAGE)), ordered, host.reads(0, lun=1))
            assert isinstance(await host.receive(), DataInPdu)
            disk.thaw()
            assert len(responses_by_itt(await host.receive_many(2))) == 2

    run_on_array_loop(test)


@SERVERS
@each_cache_setting
def test_stalled_write_that_fails_does_not_deadlock_with_compare_and_write(
    server_class: type[DeviceServer], cache: CacheSetting, disk: Disk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def test() -> None:
        async with session(tmp_path / "v", server_class, cache=cache) as host:
            disk.freeze(host.units[0])
            stalling = os.pwrite
            monkeypatch.setattr(os, "pwrite", lambda *arguments: stalling(*arguments) - 1)  # a short write
            host.send(host.writes(0, bytes(PAGE)))
            await wait_until(lambda: len(host.units[0].tasks) == 1, what="the write stalls")
            monkeypatch.setattr(os, "pwrite", stalling)
            host.send(host.command(build_command("COMPARE AND WRITE", blocks=1).cdb, bytes(2 * BLOCK)))
            await wait_until(lambda: host.units[0].range_lock.exclusive, what="COMPARE AND WRITE waits")
            disk.thaw()
            assert len(responses_by_itt(await host.receive_many(2))) == 2

    run_on_array_loop(test)


@SERVERS
@each_cache_setting
def test_stalled_write_of_a_partial_block_does_not_deadlock(
    server_class: type[DeviceServer], cache: CacheSetting, disk: Disk, tmp_path: Path
) -> None:
    async def test() -> None:
        async with session(tmp_path / "v", server_class, cache=cache) as host:
            disk.freeze(host.units[0])
            host.send(host.command(transfer(0x2A, 0, 16), bytes(PAGE + 100)))
            await wait_until(lambda: len(host.units[0].tasks) == 1, what="the write stalls")
            disk.thaw()
            assert len(await host.receive_many(1)) == 1

    run_on_array_loop(test)


@each_cache_setting
def test_reads_before_a_stalled_write_complete_despite_a_full_socket(
    cache: CacheSetting, disk: Disk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The write must also be in the task set, so that a reset would wait for it."""
    made = PortalConnection.connection_made

    def with_a_small_buffer(serving: PortalConnection, transport: asyncio.BaseTransport) -> None:
        transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 16384)
        made(serving, transport)

    monkeypatch.setattr(PortalConnection, "connection_made", with_a_small_buffer)

    async def test() -> None:
        async with session(tmp_path / "v", cache=cache) as host:
            disk.freeze(host.units[0])
            reads = [host.reads(0, 112, lun=1) for _ in range(17)]
            host.send(*reads, host.writes(0, bytes(PAGE)))
            await wait_until(lambda: len(host.units[0].tasks) == 1, what="the write stalls")
            assert len(responses_by_itt(await host.receive_many(17))) == 17
            disk.thaw()
            assert isinstance(await host.receive(), ScsiResponsePdu)

    run_on_array_loop(test)


@pytest.mark.parametrize("digests", [(False, False), (True, True)])
@each_cache_setting
def test_deferred_commands_before_a_stalled_write_complete(
    digests: tuple[bool, bool], cache: CacheSetting, disk: Disk, tmp_path: Path
) -> None:
    async def test() -> None:
        async with session(tmp_path / "v", digests=digests, cache=cache) as host:
            disk.freeze(host.units[0])
            before = [host.writes(0, bytes(PAGE), lun=1, options=0x08), host.reads(8, lun=1)]
            before += [host.command(transfer(0x35, 0, 0), lun=1), host.reads(24, lun=1)]
            stalled = host.writes(0, bytes(PAGE))
            after = host.reads(40, lun=1)
            host.send(*before, stalled, after)
            answers = await host.receive_many(5)
            disk.thaw()
            answers.append(last := await host.receive())
            assert set(responses_by_itt(answers)) == {pdu.itt for pdu in (*before, stalled, after)}
            assert isinstance(last, ScsiResponsePdu) and last.itt == stalled.itt
            assert (last.exp_cmd_sn, last.max_cmd_sn) == (host.cmd_sn, host.cmd_sn + 127)

    run_on_array_loop(test)


def test_write_that_completes_after_a_flush_counts_as_unflushed(disk: Disk, tmp_path: Path) -> None:
    async def test() -> None:
        async with session(tmp_path / "v", cache=CacheSetting.ON) as host:
            volume = host.units[0].volume
            assert isinstance(volume, FileVolume)
            await volume.flush()
            disk.freeze(host.units[0])
            host.send(host.writes(0, bytes(PAGE)))
            await wait_until(lambda: len(host.units[0].tasks) == 1, what="the write stalls")
            await volume.flush()
            disk.thaw()
            await host.receive()
            volume.unflushed.mark_all_lost(SIZE)
            assert volume.unflushed.lost_ranges == [(0, PAGE)]
            volume.clear_lost_writes()

    run_on_array_loop(test)


async def test_stat_sn_stays_in_order_when_some_commands_run_in_threads(tmp_path: Path) -> None:
    rng = random.Random(2)
    async with session(tmp_path / "v") as host:
        for _ in range(60):
            host.send(*(host.writes(1000 + rng.randrange(500), bytes(BLOCK)) for _ in range(3)))
            for _ in range(4):
                for _ in range(rng.randrange(4)):
                    await asyncio.sleep(0)
                host.send(host.reads(0))
            responses_by_itt(await host.receive_many(7))


async def test_duplicate_task_tag_in_a_batch_gets_a_response_or_reject(tmp_path: Path) -> None:
    async with session(tmp_path / "v") as host:
        first = host.writes(0, bytes(PAGE))
        host.send(first, replace(host.writes(8, bytes(PAGE)), itt=first.itt))
        opcodes = {pdu.opcode for pdu in await host.receive_many(2)}  # a Reject does not wait for the first's flush
        assert Opcode.SCSI_RESPONSE in opcodes and opcodes <= {Opcode.REJECT, Opcode.SCSI_RESPONSE}


def test_busy_polling_for_a_sole_sender_does_not_starve_other_sessions(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The busy initiator runs in another thread because it must send while the array's thread is polling."""
    waits: list[PortalConnection] = []
    wait = PortalConnection._busy_poll

    def counted(serving: PortalConnection, connection: Connection) -> None:
        waits.append(serving)
        wait(serving, connection)

    monkeypatch.setattr(PortalConnection, "_busy_poll", counted)
    monkeypatch.setattr(serving_module, "BUSY_POLL_SECONDS", 0.01)  # both threads share the GIL
    monkeypatch.setattr(portal_module, "_SOLE_SENDER_RECEIVES", 1)

    async def one_at_a_time(host: Host) -> None:
        for number in range(300):
            host.send(host.writes(number * 8 % 1024, bytes((number % 256,)) * PAGE), host.reads(number * 8 % 1024))
            # Either order is valid: on a loaded machine the write may be treated as stalled.
            assert {*map(type, await host.receive_many(2))} == {ScsiResponsePdu, DataInPdu}
            if number % 2:
                host.send(host.reads(number * 8 % 1024))
                read = await host.receive()
                assert isinstance(read, DataInPdu) and read.data[0] == number % 256
            else:  # DPO forces the general path; the PDU arrives in two pieces
                write = host.encoded(host.writes(1024, bytes(64 << 10), options=0x10))
                for piece in (write[:30_000], write[30_000:]):
                    host.writer.write(piece)
                    for _ in range(50):  # long enough for the array's busy poll to fail
                        await asyncio.sleep(0)
                answer = await host.receive()
                assert isinstance(answer, ScsiResponsePdu) and not answer.status

    async def test() -> None:
        async with session(tmp_path / "v") as host:

            async def alone() -> None:
                other = await Host.connect(host.address)
                await other.logged_in(isid=bytes.fromhex("80000000000b"))
                other.send(other.command(TEST_UNIT_READY))
                await other.receive()
                await one_at_a_time(other)
                other.writer.close()

            working = asyncio.create_task(asyncio.to_thread(asyncio.run, alone()))
            while not working.done():
                host.send(host.reads(0, lun=1))
                await host.receive()
                await asyncio.wait([working], timeout=0.1)
            await working

    run_on_array_loop(test)
    assert len(waits) > 1


class HalfCachedVolume(FileVolume):
    """File volume on which every third page misses the page cache.

    A miss lets later writes overtake the read, so all writes store the data that the volume already has.
    """

    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        del self.read_now, self.readv_now, self.write_now  # those of the instance would hide the ones below

    def write_now(self, writes: Writes) -> bool:
        return self._inline.write_now([(offset, CONTENT[offset : offset + len(data)]) for offset, data in writes])

    async def write(self, offset_bytes: int, data: Buffer, *, fua: bool = False) -> None:
        await super().write(offset_bytes, CONTENT[offset_bytes : offset_bytes + len(data)], fua=fua)

    def readv_now(self, offset_bytes: int, places: list[memoryview]) -> bool:
        return offset_bytes // PAGE % 3 > 0 and self._inline.readv_now(offset_bytes, places)

    def read_now(self, offset_bytes: int, length_bytes: int) -> Buffer | None:
        return self._inline.read_now(offset_bytes, length_bytes) if offset_bytes // PAGE % 3 else None


@pytest.mark.parametrize("digests", [(False, False), (True, True)])
@each_cache_setting
@pytest.mark.parametrize("seed", range(4))
async def test_responses_match_the_general_path_with_cache_misses(
    seed: int, digests: tuple[bool, bool], cache: CacheSetting, tmp_path: Path
) -> None:
    outcomes = []
    for server_class in (DeviceServer, GeneralPathServer):
        rng = random.Random(seed)
        async with session(tmp_path / server_class.__name__, server_class, HalfCachedVolume, digests, cache) as host:
            outcomes.append(await run_random_commands(host, rng, random.Random(f"{seed} {server_class}")))
    assert [itt for itt in outcomes[1] if outcomes[0][itt] != outcomes[1][itt]] == []


async def test_batch_continues_after_a_cache_miss(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    batches = record_batch_sizes(monkeypatch)
    async with session(tmp_path / "v", volume_class=HalfCachedVolume) as host:
        host.send(*(host.reads(page * 16) for page in range(12)))  # every other page, so that no reads are merged
        assert len(responses_by_itt(await host.receive_many(12))) == 12
    assert batches[-1] == 12


async def test_connections_take_turns_only_while_long_commands_compete_with_another_volume(tmp_path: Path) -> None:
    async with session(tmp_path / "v") as host:
        portal = IscsiPortal(TARGET, host.server)

        async def send_short_then_long(lun: int) -> None:
            host.send(host.writes(0, bytes(PAGE), lun=lun))
            await host.receive()
            host.send(host.writes(0, bytes(64 << 10)))
            await host.receive()

        await send_short_then_long(lun=0)
        assert not portal.is_contended(1.0)
        await send_short_then_long(lun=1)
        assert portal.is_contended(2.0)
        assert not portal.is_contended(3.0)
