"""A command at the S-VOL of a stretched pair takes one round trip, and the data of a write crosses the link once."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable

import pytest

from storage_model.pair.states import PairState, PairVerb
from storage_model.protocol.link_frames import Frame, FrameType, WriteFlag
from storage_model.standards.scsi_task import ScsiStatus
from target.replication.link.send_window import MIN_WINDOW_BYTES, SendWindow
from target.replication.resync.copy_task import CopyTask
from target.scsi.unit.task import ScsiTask
from tests.support.two_sites.array import BLOCK, block
from tests.support.two_sites.hosts import write
from tests.support.two_sites.pairs import Stretched

LONG_BLOCKS = 5 * MIN_WINDOW_BYTES // BLOCK + 1
WRITES = {
    "one block": ("2a000000000300000100", 1),
    "FUA": ("2a080000000300000100", 1),
    "six pieces": (f"2a000000000300{LONG_BLOCKS:04x}00", LONG_BLOCKS),
}


@pytest.fixture(params=[True, False], ids=["page cache", "worker threads"])
async def pair(request: pytest.FixtureRequest) -> AsyncIterator[Stretched]:
    """Two connected arrays whose volumes are not paired yet."""
    pair = Stretched()
    for site in (pair.a, pair.b):
        if request.param:
            site.disk.volume.enable_fast_path()
    async with pair:
        window = SendWindow()
        window.piece_bytes, window.free_bytes = MIN_WINDOW_BYTES, 1 << 30
        pair.b.array.link.scheduler.set_window(window)
        yield pair


async def execute_in_one_round_trip(pair: Stretched, cdb: str, data: bytes = b"") -> list[Frame]:
    """Execute a command at B, which may send no frame once it has received one. Return the frames of both arrays."""
    await pair.quiet()
    pair.wire.delivered.clear()
    running = asyncio.ensure_future(pair.b.server.execute(ScsiTask(pair.b.nexus(), 0, 1, bytes.fromhex(cdb), data)))
    with pair.wire.delay_frames_from(pair.a.name):
        await pair.quiet()
        assert not running.done()
    with pair.wire.delay_frames_from(pair.b.name):
        await pair.quiet()
        assert running.done(), "the command needs a second round trip"
    assert (running.result().status, running.result().transfer_length_bytes) == (ScsiStatus.GOOD, len(data))
    await pair.quiet()
    return pair.wire.delivered


async def failover_ready(pair: Stretched, monkeypatch: pytest.MonkeyPatch) -> None:
    await pair.mirror()


async def copying(pair: Stretched, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(CopyTask, "run", lambda *_: asyncio.Event().wait())
    await pair.a.do(PairVerb.CREATE)
    await pair.until(PairState.COPY)
    assert not pair.b.replica.is_failover_ready


async def lu_range_locked(pair: Stretched, monkeypatch: pytest.MonkeyPatch) -> None:
    await pair.mirror()
    await pair.a.lu.range_lock.acquire_exclusive(0, 1)


@pytest.mark.parametrize("kind", WRITES)
@pytest.mark.parametrize("prepare", [failover_ready, copying, lu_range_locked])
async def test_write_takes_one_round_trip_and_crosses_the_link_once(
    pair: Stretched,
    monkeypatch: pytest.MonkeyPatch,
    prepare: Callable[[Stretched, pytest.MonkeyPatch], Awaitable[None]],
    kind: str,
) -> None:
    await prepare(pair, monkeypatch)
    cdb, count = WRITES[kind]
    data = b"".join(block(str(number)) for number in range(count))
    frames = await execute_in_one_round_trip(pair, cdb, data)
    assert len(data) <= sum(len(frame.payload) for frame in frames) < len(data) + BLOCK
    flags = {frame.flags for frame in frames if frame.type in (FrameType.FORWARD_WRITES, FrameType.FORWARDED)}
    assert flags == {WriteFlag.FUA if kind == "FUA" else 0}
    for site in (pair.a, pair.b):
        assert bytes(await site.disk.volume.read(3 * BLOCK, len(data))) == data


@pytest.mark.parametrize("prepare", [failover_ready, copying])
async def test_flush_takes_one_round_trip(
    pair: Stretched,
    monkeypatch: pytest.MonkeyPatch,
    prepare: Callable[[Stretched, pytest.MonkeyPatch], Awaitable[None]],
) -> None:
    await prepare(pair, monkeypatch)
    assert FrameType.FLUSH in [frame.type for frame in await execute_in_one_round_trip(pair, "35" + "00" * 9)]


@pytest.mark.parametrize(
    ("cdb", "data"),
    [("89000000000000000000000000010000", block("a") + block("c")), ("8b000000000000000000000000010000", block("b"))],
    ids=["COMPARE AND WRITE", "ORWRITE"],
)
async def test_read_modify_write_takes_one_round_trip(pair: Stretched, cdb: str, data: bytes) -> None:
    await pair.mirror()
    await pair.lose_witness()  # otherwise the P-VOL's read needs a confirmation, which is another round trip
    assert await write(pair.a, 0, "a")
    await execute_in_one_round_trip(pair, cdb, data)
    assert pair.a.stored(0) == pair.b.stored(0) == "c"
