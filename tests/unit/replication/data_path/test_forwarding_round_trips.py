"""A command at the S-VOL of an active/active pair takes one round trip, and written data crosses the link once."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace

import pytest

from initiator_shim.named_commands import build_command
from storage_model.pair.states import PairState, PairVerb
from storage_model.protocol.link_frames import Frame, FrameType, WriteFlag
from storage_model.standards.scsi_pages import unmap_parameter_list
from storage_model.standards.scsi_sense import decode_sense
from storage_model.standards.scsi_task import ScsiStatus
from target.replication.link.send_window import MIN_WINDOW_BYTES, SendWindow
from target.replication.resync.copy_task import CopyTask
from target.scsi.unit.task import ScsiTask, TaskOutcome
from tests.support.cdbs import SYNCHRONIZE_CACHE, write_cdb
from tests.support.two_sites.array import BLOCK, REGIONS, block
from tests.support.two_sites.cache_modes import in_both_cache_modes, with_write_cache
from tests.support.two_sites.hosts import execute, write
from tests.support.two_sites.link import is_type
from tests.support.two_sites.pairs import ActiveActive

pytestmark = pytest.mark.sample("one case")

LONG_BLOCKS = 5 * MIN_WINDOW_BYTES // BLOCK + 1
WRITES = {
    "one block": (write_cdb(3), 1),
    "FUA": (write_cdb(3, fua=True), 1),
    "WRITE AND VERIFY": (build_command("WRITE AND VERIFY(10)", lba=3, blocks=1).cdb, 1),
    "six pieces": (write_cdb(3, LONG_BLOCKS), LONG_BLOCKS),
}
COMMANDS = {  # CDB, Data-Out, and the resulting data of blocks 3 and 4
    "UNMAP": (build_command("UNMAP", parameter_list_length=24).cdb, unmap_parameter_list([(3, 2)]), bytes(2 * BLOCK)),
    "UNMAP with ANCHOR": (
        build_command("UNMAP", anchor=True, parameter_list_length=24).cdb,
        unmap_parameter_list([(3, 2)]),
        bytes(2 * BLOCK),
    ),
    "WRITE SAME with UNMAP": (
        build_command("WRITE SAME(10)", lba=3, blocks=2, unmap=True).cdb,
        bytes(BLOCK),
        bytes(2 * BLOCK),
    ),
    "WRITE SAME with NDOB": (build_command("WRITE SAME(16)", lba=3, blocks=2, ndob=True).cdb, b"", bytes(2 * BLOCK)),
    "WRITE SAME with a pattern": (build_command("WRITE SAME(10)", lba=3, blocks=2).cdb, block("s"), block("s") * 2),
    "WRITE ATOMIC": (build_command("WRITE ATOMIC(16)", lba=3, blocks=2).cdb, block("a") * 2, block("a") * 2),
}
OLD = block("old") * 2


@pytest.fixture(params=[True, False], ids=["page cache", "worker threads"])
async def pair(request: pytest.FixtureRequest, is_cached: bool) -> AsyncIterator[ActiveActive]:
    """Two connected arrays whose volumes are not paired yet."""
    pair = ActiveActive().enable_write_cache(is_cached)
    for site in (pair.a, pair.b):
        site.identity = replace(site.identity, has_atomic_writes=True)
        if request.param:
            site.disk.volume.enable_fast_path()
    async with pair:
        window = SendWindow()
        window.piece_bytes = MIN_WINDOW_BYTES
        window.free_bytes = 1 << 30
        pair.b.array.link.scheduler.set_window(window)
        yield pair


async def execute_in_one_round_trip(pair: ActiveActive, cdb: bytes, data: bytes = b"") -> list[Frame]:
    """Execute a command at B, which may send no frame once it has received one. Return the frames of both arrays."""
    await pair.quiet()
    pair.wire.delivered.clear()
    running = asyncio.ensure_future(pair.b.server.execute(ScsiTask(pair.b.nexus(), 0, 1, cdb, data)))
    with pair.wire.delay_frames_from(pair.a.name):
        await pair.quiet()
        assert not running.done()
    with pair.wire.delay_frames_from(pair.b.name):
        await pair.quiet()
        assert running.done(), "the command needs a second round trip"
    assert (running.result().status, running.result().transfer_length_bytes) == (ScsiStatus.GOOD, len(data))
    await pair.quiet()
    return pair.wire.delivered


async def failover_ready(pair: ActiveActive, monkeypatch: pytest.MonkeyPatch) -> None:
    await pair.mirror()


async def copying(pair: ActiveActive, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(CopyTask, "run", lambda *_: asyncio.Event().wait())
    await pair.a.do(PairVerb.CREATE)
    await pair.until(PairState.COPY)
    assert not pair.b.replica.is_failover_ready
    pair.a.replica.dirty.on_copied(range(REGIONS))  # or writes would be left to the copy


async def lu_range_locked(pair: ActiveActive, monkeypatch: pytest.MonkeyPatch) -> None:
    await pair.mirror()
    await pair.a.lu.range_lock.acquire_exclusive(0, 1)


@pytest.mark.parametrize("kind", WRITES)
@pytest.mark.parametrize("prepare", [failover_ready, copying, lu_range_locked])
@in_both_cache_modes
async def test_write_takes_one_round_trip_and_crosses_the_link_once(
    pair: ActiveActive,
    monkeypatch: pytest.MonkeyPatch,
    prepare: Callable[[ActiveActive, pytest.MonkeyPatch], Awaitable[None]],
    kind: str,
    is_cached: bool,
) -> None:
    await prepare(pair, monkeypatch)
    cdb, count = WRITES[kind]
    data = b"".join(block(str(number)) for number in range(count))
    frames = await execute_in_one_round_trip(pair, cdb, data)
    assert len(data) <= sum(len(frame.payload) for frame in frames) < len(data) + BLOCK

    fua = WriteFlag.FUA if kind in ("FUA", "WRITE AND VERIFY") or not is_cached else 0
    parallel = 0 if is_cached else WriteFlag.PARALLEL
    assert {frame.flags for frame in frames if frame.type is FrameType.FORWARD_WRITES} == {fua}
    assert {frame.flags for frame in frames if frame.type is FrameType.FORWARDED} == {fua | parallel}
    for site in (pair.a, pair.b):
        assert bytes(await site.disk.volume.read(3 * BLOCK, len(data))) == data


@pytest.mark.parametrize("prepare", [failover_ready, copying])
@with_write_cache
async def test_flush_takes_one_round_trip(
    pair: ActiveActive,
    monkeypatch: pytest.MonkeyPatch,
    prepare: Callable[[ActiveActive, pytest.MonkeyPatch], Awaitable[None]],
) -> None:
    await prepare(pair, monkeypatch)
    assert FrameType.FLUSH in [frame.type for frame in await execute_in_one_round_trip(pair, SYNCHRONIZE_CACHE)]


@pytest.mark.parametrize(
    ("cdb", "data"),
    [
        (build_command("COMPARE AND WRITE", blocks=1).cdb, block("a") + block("c")),
        (build_command("ORWRITE(16)", blocks=1).cdb, block("b")),
    ],
    ids=["COMPARE AND WRITE", "ORWRITE"],
)
@in_both_cache_modes
async def test_read_modify_write_takes_one_round_trip(pair: ActiveActive, cdb: bytes, data: bytes) -> None:
    await pair.mirror()
    await pair.lose_witness()  # otherwise the P-VOL's read needs a confirmation, which is another round trip
    assert await write(pair.a, 0, "a")
    await execute_in_one_round_trip(pair, cdb, data)
    assert pair.a.stored(0) == pair.b.stored(0) == "c"


async def start(pair: ActiveActive, kind: str) -> asyncio.Future[TaskOutcome]:
    cdb, data, _ = COMMANDS[kind]
    running = asyncio.ensure_future(execute(pair.b, cdb, data))
    await pair.quiet()
    return running


@pytest.mark.parametrize("kind", COMMANDS)
@in_both_cache_modes
async def test_command_that_writes_one_range_takes_one_round_trip(pair: ActiveActive, kind: str) -> None:
    await pair.mirror()
    await pair.a.lu.volume.write(3 * BLOCK, OLD)
    cdb, data, expected = COMMANDS[kind]
    await execute_in_one_round_trip(pair, cdb, data)
    assert [site.disk.volume.contents(3 * BLOCK, 2 * BLOCK) for site in (pair.a, pair.b)] == [expected] * 2


@pytest.mark.parametrize("site", "ab")
@pytest.mark.parametrize("kind", COMMANDS)
@in_both_cache_modes
async def test_command_waits_for_both_disks(pair: ActiveActive, kind: str, site: str) -> None:
    await pair.mirror()
    disk = pair.site(site).disk.volume
    disk.hold("write")
    disk.hold("unmap")
    running = await start(pair, kind)
    assert not running.done()
    disk.release()
    assert (await running).status is ScsiStatus.GOOD


async def test_unmap_of_two_ranges_waits_for_the_second(pair: ActiveActive) -> None:
    await pair.mirror()
    disk = pair.a.disk.volume
    data = unmap_parameter_list([(3, 2), (9, 2)])
    disk.on_call = lambda call: disk.hold("unmap") if call.offset_bytes == 9 * BLOCK else None
    running = asyncio.ensure_future(execute(pair.b, build_command("UNMAP", parameter_list_length=40).cdb, data))
    await pair.quiet()
    assert disk.held("unmap") and not running.done()
    disk.release()
    assert (await running).status is ScsiStatus.GOOD


async def test_unmap_without_a_write_cache_waits_for_its_flush(pair: ActiveActive) -> None:
    await pair.mirror()
    pair.a.disk.volume.hold("flush")
    running = await start(pair, "UNMAP")
    assert not running.done()
    pair.a.disk.volume.release()
    assert (await running).status is ScsiStatus.GOOD


async def test_write_at_the_p_vol_does_not_complete_a_forwarded_unmap_of_its_blocks(pair: ActiveActive) -> None:
    await pair.mirror()
    pair.a.disk.volume.hold("unmap")
    held = await pair.a.replica.range_lock.acquire(3 * BLOCK, BLOCK)
    writing = asyncio.ensure_future(execute(pair.a, write_cdb(3, 2), OLD))
    await pair.quiet()
    running = await start(pair, "UNMAP")
    pair.a.replica.range_lock.release(held)
    await writing
    await pair.quiet()
    assert not running.done()
    pair.a.disk.volume.release()
    assert (await running).status is ScsiStatus.GOOD


@pytest.mark.parametrize("kind", ["UNMAP", "WRITE ATOMIC"])
async def test_host_may_retry_a_repeatable_command_after_a_link_loss(pair: ActiveActive, kind: str) -> None:
    await pair.mirror()
    pair.wire.cut_at(is_type(FrameType.WRITE), delivered=False)
    running = await start(pair, kind)
    await pair.connect()
    sense = decode_sense((await running).sense)
    assert (sense.sense_key, sense.asc_ascq) == (2, 0x040A)
