"""Long host writes to an active/active pair that yield to another volume, at the P-VOL and at the S-VOL."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace

import pytest

from initiator_shim.named_commands import build_command
from storage_model.pair.states import PairVerb
from storage_model.protocol.link_frames import FrameType
from storage_model.reservations.persistent import ReservationType
from storage_model.standards.scsi_task import ScsiStatus, TaskFunction
from target.replication.link.send_window import MIN_WINDOW_BYTES, SendWindow
from target.replication.replica.disk_health import DiskWatchdog
from target.scsi.unit.task import ScsiTask, TaskOutcome
from tests.support.cdbs import TEST_UNIT_READY, read_cdb, write_cdb
from tests.support.two_sites.array import BLOCK, Site, block
from tests.support.two_sites.hosts import execute, write
from tests.support.two_sites.pairs import ActiveActive
from tests.support.two_sites.reserving_hosts import GOOD, host

pytestmark = pytest.mark.sample("one case")

COUNT = (256 << 10) // BLOCK
LAST = COUNT - 1
SITES = pytest.mark.parametrize("name", ["a", "b"])


@pytest.fixture
async def pair(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ActiveActive]:
    monkeypatch.setattr(DiskWatchdog, "tick", lambda self: None)  # a stall lasts until the test ends it
    pair = ActiveActive()
    for site in (pair.a, pair.b):
        site.identity = replace(site.identity, has_atomic_writes=True)
    pair.configure("quiet", active_active=True)
    pair.enable_fast_path()
    async with pair:
        await pair.mirror()
        for site in (pair.a, pair.b):
            assert await write(site, LAST, "old")
        yield pair


def get_neighbour(site: Site) -> Site:
    return site.array.members["quiet"]


async def read_neighbour(site: Site) -> None:
    """Send a short read to the other volume, after a command that clears its unit attentions."""
    await execute(get_neighbour(site), TEST_UNIT_READY)
    task = ScsiTask(site.nexus(), get_neighbour(site).lu.lun, 1, read_cdb(0), b"", BLOCK)
    assert (await site.server.execute(task)).status is GOOD


async def count_pieces(pair: ActiveActive, site: Site, fua: bool = False) -> int:
    """Execute a long write, and return the number of frames that have carried it."""
    data = b"".join(block(str(number)) for number in range(COUNT))
    pair.wire.delivered.clear()
    outcome = await execute(site, write_cdb(0, COUNT, fua=fua), data)
    assert (outcome.status, outcome.transfer_length_bytes) == (GOOD, len(data))
    for each in (pair.a, pair.b):
        assert each.disk.volume.contents(0, len(data)) == data
    return sum(frame.type in (FrameType.WRITE, FrameType.FORWARD_WRITES) for frame in pair.wire.delivered)


async def start_yielding(pair: ActiveActive, site: Site, tag: int = 7) -> asyncio.Task[TaskOutcome]:
    """Start a long write beside a neighbour, and let it run until it must wait."""
    await read_neighbour(site)
    task = ScsiTask(site.nexus(), 0, tag, write_cdb(0, COUNT), block("long") * COUNT)
    writing = asyncio.create_task(site.server.execute(task))
    await pair.quiet()
    return writing


@SITES
async def test_long_write_is_divided_only_after_a_short_command_to_another_volume(
    pair: ActiveActive, name: str
) -> None:
    site = pair.site(name)
    assert await count_pieces(pair, site) == 1  # the volume's own hosts at both sites have sent short writes
    await execute(get_neighbour(site), write_cdb(0, COUNT), block("long") * COUNT)
    await execute(get_neighbour(site), TEST_UNIT_READY)
    assert await count_pieces(pair, site) == 1
    await read_neighbour(site)
    assert await count_pieces(pair, site, fua=True) == 1
    assert await count_pieces(pair, site) > 1
    for _ in range(16):
        await count_pieces(pair, site)
    assert await count_pieces(pair, site) == 1


@SITES
@pytest.mark.parametrize("command", ["WRITE(10)", "WRITE ATOMIC(16)", "COMPARE AND WRITE"])
async def test_atomic_commands_cross_a_slow_link_whole(pair: ActiveActive, name: str, command: str) -> None:
    site = pair.site(name)
    count = 255 if command == "COMPARE AND WRITE" else COUNT
    data = b"".join(block(f"new {number}") for number in range(count))
    data_out = bytes(len(data)) + data if command == "COMPARE AND WRITE" else data
    cdb = build_command(command, write=data_out).cdb

    await read_neighbour(site)
    for each in (pair.a, pair.b):
        window = SendWindow()
        window.piece_bytes = MIN_WINDOW_BYTES
        each.array.link.scheduler.set_window(window)
    pair.wire.delivered.clear()
    assert (await execute(site, cdb, data_out)).status is GOOD

    payloads = [bytes(frame.payload) for frame in pair.wire.delivered]
    is_whole = [data in payload for payload in payloads if data[:BLOCK] in payload]
    assert set(is_whole) == {command != "WRITE(10)"}


@SITES
@pytest.mark.parametrize("reader", ["a", "b"])
async def test_long_write_yields_to_a_short_read_of_its_own_volume(pair: ActiveActive, name: str, reader: str) -> None:
    async def read(blocks: int) -> None:
        cdb = read_cdb(0, blocks)
        site = pair.site(reader)
        assert (await site.server.execute(ScsiTask(site.nexus(), 0, 1, cdb, b"", blocks * BLOCK))).status is GOOD

    await read(COUNT)
    assert await count_pieces(pair, pair.site(name)) == 1
    await read(1)
    assert await count_pieces(pair, pair.site(name)) > 1


async def test_long_write_yields_to_a_write_that_the_peer_forwards(pair: ActiveActive) -> None:
    assert await write(get_neighbour(pair.b), 0, "short")
    assert await count_pieces(pair, pair.a) > 1


@SITES
async def test_short_write_passes_a_yielding_write_unless_it_overlaps(pair: ActiveActive, name: str) -> None:
    site = pair.site(name)
    blocker = await pair.a.replica.range_lock.acquire(0, BLOCK)  # holds the first piece
    writing = await start_yielding(pair, site)
    overlapping = asyncio.create_task(write(site, LAST, "newer"))
    assert await write(site, COUNT, "other")
    pair.a.replica.range_lock.release(blocker)
    assert (await writing).status is GOOD and await overlapping
    assert pair.a.stored(LAST) == pair.b.stored(LAST) == "newer"


@SITES
async def test_abort_ends_a_yielding_write_after_its_piece_and_frees_the_window(pair: ActiveActive, name: str) -> None:
    site = pair.site(name)
    blocker = await pair.a.replica.range_lock.acquire(0, BLOCK)
    writing = await start_yielding(pair, site)
    aborting = asyncio.create_task(site.server.manage_tasks(site.nexus(), TaskFunction.ABORT_TASK, 0, 7))
    await pair.quiet()
    assert not aborting.done()
    pair.a.replica.range_lock.release(blocker)
    await asyncio.gather(aborting, writing)
    assert pair.a.stored(LAST) == pair.b.stored(LAST) == "old"
    assert await count_pieces(pair, site) > 1


async def test_yielding_write_at_the_s_vol_stops_when_its_host_loses_access(pair: ActiveActive) -> None:
    rival = host(pair.a, "rival", 2)
    assert await rival.register() is GOOD
    blocker = await pair.a.replica.range_lock.acquire(0, BLOCK)
    writing = await start_yielding(pair, pair.b)
    assert await rival.reserve(ReservationType.EXCLUSIVE_ACCESS) is GOOD
    pair.a.replica.range_lock.release(blocker)
    assert (await writing).status is ScsiStatus.CHECK_CONDITION
    assert pair.a.stored(LAST) == pair.b.stored(LAST) == "old"


async def test_yielding_write_at_the_s_vol_stops_when_its_lun_mapping_becomes_stale(pair: ActiveActive) -> None:
    blocker = await pair.a.replica.range_lock.acquire(0, BLOCK)
    writing = await start_yielding(pair, pair.b)
    pair.b.lu.stale_nexuses.add(pair.b.nexus())
    pair.a.replica.range_lock.release(blocker)
    assert (await writing).status is ScsiStatus.CHECK_CONDITION
    assert pair.a.stored(LAST) == pair.b.stored(LAST) == "old"


@SITES
@pytest.mark.parametrize("event", ["link loss", "split"])
async def test_interrupted_yielding_write_is_complete_or_is_retried(pair: ActiveActive, name: str, event: str) -> None:
    blocker = await pair.a.replica.range_lock.acquire(0, BLOCK)
    writing = await start_yielding(pair, pair.site(name))
    interrupting = asyncio.create_task(pair.disconnect() if event == "link loss" else pair.a.do(PairVerb.SPLIT))
    await pair.quiet()
    pair.a.replica.range_lock.release(blocker)
    await interrupting
    status = (await writing).status
    assert status is ScsiStatus.CHECK_CONDITION or (status, pair.p_vol.stored(LAST)) == (GOOD, "long")
    assert not pair.site(name).lu.range_lock.exclusive
