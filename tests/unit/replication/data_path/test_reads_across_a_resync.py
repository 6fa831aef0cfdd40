"""Slow reads at an active/active P-VOL that begin during a resync, and so hold no range lock when the resync ends."""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence

import pytest

from initiator_shim.named_commands import build_command
from storage_model.pair.states import PairState, PairVerb
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import MAX_STATUS_EXTENTS, Buffer, Extent
from target.replication.replica import record_changes
from target.replication.replica.disk_health import DiskWatchdog
from target.scsi.unit.task import TaskOutcome
from tests.support.cdbs import read_cdb, write_cdb
from tests.support.fake_disk import FakeDisk
from tests.support.two_sites.array import BLOCK, block
from tests.support.two_sites.hosts import execute, read, write
from tests.support.two_sites.pairs import ActiveActive

pytestmark = pytest.mark.sample("one case")

LBA = 1 << 10
"""A block that the resync does not copy."""
READ = read_cdb(LBA)
READ_WITH_FUA = read_cdb(LBA, fua=True)
GET_LBA_STATUS = build_command("GET LBA STATUS", lba=LBA, read=24).cdb
COMMANDS = pytest.mark.parametrize("cdb", [READ, READ_WITH_FUA, GET_LBA_STATUS], ids=["batch", "general", "status"])


class SlowDisk(FakeDisk):
    """A disk without a cache. A read at ``LBA`` waits for ``is_ready``, and only then gets its data."""

    def __init__(self, size_bytes: int) -> None:
        super().__init__(size_bytes)
        self.enable_fast_path()
        self.has_batch_io = True
        self.is_ready = asyncio.Event()
        self.has_waiter = asyncio.Event()

    async def _seek(self, offset_bytes: int) -> None:
        if offset_bytes == LBA * BLOCK:
            self.has_waiter.set()
            await self.is_ready.wait()

    async def read(self, offset_bytes: int, length_bytes: int) -> Buffer:
        await self._seek(offset_bytes)
        return await super().read(offset_bytes, length_bytes)

    async def block_status(
        self, offset_bytes: int, length_bytes: int, limit: int = MAX_STATUS_EXTENTS
    ) -> Sequence[Extent]:
        await self._seek(offset_bytes)
        return await super().block_status(offset_bytes, length_bytes, limit)

    def _read_now(self, offset_bytes: int, length_bytes: int) -> None:
        return None

    def submit_reads(self, extents: Sequence[tuple[int, int]], done: Callable[[Sequence[Buffer]], None]) -> bool:
        reading = asyncio.gather(*(self.read(*extent) for extent in extents))
        reading.add_done_callback(lambda _: done(reading.result()))
        return True


@pytest.fixture
async def pair(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ActiveActive]:
    """A pair in COPY, whose resync ends when the disk of the S-VOL is released."""
    monkeypatch.setattr(DiskWatchdog, "tick", lambda self: None)  # a stall lasts until the test ends it
    pair = ActiveActive()
    pair.a.disk.volume = SlowDisk(pair.a.disk.volume.size_bytes)
    async with pair:
        get_disk(pair).is_ready.set()
        await pair.mirror()
        await pair.split()
        assert await write(pair.a, 0, "to be copied")
        pair.b.disk.volume.hold("flush")
        await pair.a.do(PairVerb.RESYNC)
        await pair.until(PairState.COPY)
        yield pair


def get_disk(pair: ActiveActive) -> SlowDisk:
    assert isinstance(pair.a.disk.volume, SlowDisk)
    return pair.a.disk.volume


async def start_read_and_end_resync(pair: ActiveActive, cdb: bytes) -> asyncio.Task[TaskOutcome]:
    disk = get_disk(pair)
    disk.is_ready.clear()
    disk.has_waiter.clear()
    reading = asyncio.create_task(execute(pair.a, cdb))
    await pair.quiet()
    if cdb is READ_WITH_FUA:  # let its flush pass, but not that of the resync
        pair.b.disk.volume.held("flush")[-1].set_result(None)
    await asyncio.wait_for(disk.has_waiter.wait(), 10)
    assert pair.a.replica.state is PairState.COPY
    pair.b.disk.volume.release()
    await pair.until(PairState.PAIR)
    return reading


@COMMANDS
async def test_read_does_not_return_a_later_write_before_the_s_vol_has_it(pair: ActiveActive, cdb: bytes) -> None:
    """A read at the S-VOL that starts after this one has ended would otherwise return older data."""
    reading = await start_read_and_end_resync(pair, cdb)
    pair.b.disk.volume.hold("write")
    writing = asyncio.create_task(write(pair.a, LBA, "new"))
    await pair.quiet()
    assert (pair.a.stored(LBA), pair.b.stored(LBA)) == ("new", "")
    get_disk(pair).is_ready.set()
    await pair.quiet()
    assert not reading.done()
    pair.b.disk.volume.release()
    assert await writing
    assert (await reading).data_in == (await execute(pair.b, cdb)).data_in
    assert await read(pair.b, LBA) == "new"


@COMMANDS
async def test_read_does_not_return_a_later_write_that_a_takeover_has_discarded(pair: ActiveActive, cdb: bytes) -> None:
    reading = await start_read_and_end_resync(pair, cdb)
    await pair.until_failover_ready()
    pair.witness.set_reachable_from(pair.b)
    with pair.wire.delay_frames_from("a"):
        writing = asyncio.create_task(execute(pair.a, write_cdb(LBA), block("new")))
        await pair.quiet()
        pair.wire.cut()
    assert await write(pair.b, 0, "after the takeover")
    pair.witness.set_reachable_from(pair.a, pair.b)
    assert (await writing).status is ScsiStatus.CHECK_CONDITION
    assert (pair.a.stored(LBA), await read(pair.b, LBA)) == ("new", "")
    get_disk(pair).is_ready.set()
    assert (await reading).status is ScsiStatus.CHECK_CONDITION


@COMMANDS
async def test_read_does_not_return_a_write_that_a_forced_takeover_has_discarded(
    pair: ActiveActive, cdb: bytes
) -> None:
    """Without the witness, the pair passes from COPY through PAIR to PSUE in one epoch."""
    pair.witness.set_reachable_from()
    reading = await start_read_and_end_resync(pair, cdb)
    await pair.quiet()
    with pair.wire.delay_frames_from("a"):
        writing = asyncio.create_task(execute(pair.a, write_cdb(LBA), block("new")))
        await pair.quiet()
        pair.wire.cut()
    await pair.until(PairState.PSUE)
    pair.has_split_brain = True
    await pair.b.do(PairVerb.TAKEOVER, force=True)
    await record_changes.yield_to_peer(pair.a.replica, "a forced takeover")
    assert (pair.a.stored(LBA), pair.b.stored(LBA)) == ("new", "")
    get_disk(pair).is_ready.set()
    assert (await reading).status is ScsiStatus.CHECK_CONDITION
    await writing


async def test_read_is_not_sent_zero_copy(pair: ActiveActive) -> None:
    """The socket would read the file later, possibly after the resync has ended."""
    assert pair.a.volume.file_range_now(0, BLOCK) is None
