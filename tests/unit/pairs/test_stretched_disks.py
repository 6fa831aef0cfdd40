"""A stretched pair whose disk hangs, or cannot read: hosts at both arrays go on with the other half's."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial

import pytest

from scripts.harness.waiting import wait_until
from storage_model.pair.states import PairRole, PairState, PairVerb, Refusal
from storage_model.pair.timeouts import DISK_IO_TIMEOUT_TICKS
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import Buffer, MediumFailure, SpaceExhausted
from tests.support.fake_volumes import DirectHeldVolume
from tests.support.pair_in_memory import BLOCK, HeldVolume, Site, block, refusal
from tests.support.stretched_in_memory import Registers, Stretched, execute, read, stretched_pair, try_on, write

_FLUSH = "35000000000000000000"
_READ_1 = "28000000000100000100"


def waits_in_vain(site: Site) -> None:
    """As long as an array waits for a disk."""
    for _ in range(DISK_IO_TIMEOUT_TICKS + 1):
        site.replica.watched_disk.tick()


async def hanging(pair: Stretched, site: Site) -> None:
    """What is under way there goes on to hang."""
    await pair.quiet()
    waits_in_vain(site)
    await pair.quiet()


@pytest.mark.parametrize("host", ["a", "b"])
async def test_the_disk_of_the_p_vol_hangs(host: str) -> None:
    """A write that hangs may land when the other half has newer data: it is copied over."""
    async with stretched_pair() as pair:
        assert await write(pair.a, 1, "old")
        site, disk = {"a": pair.a, "b": pair.b}[host], pair.a.disk.volume
        disk.hold.clear()
        late = asyncio.create_task(execute(site, "2a000000000100000100", block("late")))
        await hanging(pair, pair.a)
        outcome = await late
        assert outcome.status is ScsiStatus.CHECK_CONDITION and outcome.sense[12:14] == b"\x04\x0a"
        await wait_until(lambda: pair.b.replica.role is PairRole.P_VOL, what="the other disk in its place")
        for where in (pair.a, pair.b):
            await try_on(pair, where, 1, f"new at {where.name}")
        assert await read(pair.a, 1) == "new at b"
        assert await pair.a.medium(1) == "old"
        disk.hold.set()
        await pair.armed()
        assert await pair.a.medium(1) == await pair.b.medium(1) == "new at b"


async def test_the_disk_of_the_s_vol_hangs() -> None:
    """Only its own hosts read it: nobody else has to notice."""
    async with stretched_pair() as pair:
        assert await write(pair.a, 1, "old")
        disk = pair.b.disk.volume
        disk.hold_reads.clear()
        reading = asyncio.create_task(execute(pair.b, _READ_1))
        await hanging(pair, pair.b)
        outcome = await reading
        assert outcome.status is ScsiStatus.GOOD or outcome.sense[12:14] == b"\x04\x0a"
        await wait_until(lambda: pair.a.replica.state is PairState.PSUE, what="A alone")
        for site in (pair.a, pair.b):
            await try_on(pair, site, 1, f"new at {site.name}")
            assert await read(site, 1) == f"new at {site.name}"
        disk.hold_reads.set()
        await pair.armed()
        assert pair.a.replica.role is PairRole.P_VOL and await pair.b.medium(1) == "new at b"


async def test_both_disks_hang() -> None:
    """Neither is the better one: hosts wait, or are told to come again, and nothing is lost."""
    async with stretched_pair() as pair:
        for site in (pair.a, pair.b):
            site.disk.volume.hold.clear()
        writing = asyncio.create_task(try_on(pair, pair.a, 1, "new"))
        await pair.quiet()
        for site in (pair.b, pair.a):
            waits_in_vain(site)
            await pair.quiet()
        assert not writing.done()
        for site in (pair.a, pair.b):
            site.disk.volume.hold.set()
        await writing
        await pair.armed()
        assert await pair.a.medium(1) == await pair.b.medium(1) == "new"


async def test_a_disk_hangs_when_the_link_is_lost() -> None:
    """Its array leaves the witness's name to the other one."""
    async with stretched_pair() as pair:
        disk = pair.a.disk.volume
        disk.hold.clear()
        writing = asyncio.create_task(execute(pair.a, "2a000000000100000100", block("a")))
        await pair.quiet()
        pair.registers.reach()
        pair.wire.cut()
        waits_in_vain(pair.a)
        pair.registers.reach(pair.a, pair.b)
        assert await write(pair.b, 1, "b")
        disk.hold.set()
        await writing
        await pair.connect()
        await pair.armed()
        assert await read(pair.a, 1) == "b"


async def test_no_pair_ends_before_what_its_disk_was_given_up_with() -> None:
    """Without one nothing would be copied over it."""
    async with stretched_pair() as pair:
        disk = pair.a.disk.volume
        disk.hold.clear()
        writing = asyncio.create_task(execute(pair.a, "2a000000000100000100", block("a")))
        await pair.quiet()
        pair.registers.reach()
        pair.wire.cut()
        waits_in_vain(pair.a)
        assert await refusal(pair.a.do(PairVerb.DELETE, force=True)) is Refusal.BUSY
        disk.hold.set()
        await writing


async def test_a_write_on_the_event_loop_holds_up_no_other_command() -> None:
    """Whoever has called for it has gone on before the disk gets it."""
    pair = Stretched(Registers())
    for site in (pair.a, pair.b):
        site.disk.volume = DirectHeldVolume()
    await pair.start()
    await pair.mirror()
    assert await write(pair.a, 1, "old")
    disk = pair.a.disk.volume
    assert isinstance(disk, DirectHeldVolume)
    disk.taken.clear()
    soon = pair.a.volume.submit_write(BLOCK, block("new"), "done")
    assert soon is not None and not disk.taken
    assert await soon == "done" and disk.taken
    await pair.stop()


def cannot_read(disk: HeldVolume, lba: int) -> None:
    """Until it is written anew."""
    real_read, real_write = disk.read, disk.write

    async def reading(offset_bytes: int, length_bytes: int) -> Buffer:
        if offset_bytes <= lba * BLOCK < offset_bytes + length_bytes:
            raise MediumFailure("EIO", offset_bytes=lba * BLOCK)
        return await real_read(offset_bytes, length_bytes)

    async def writing(offset_bytes: int, data: Buffer, *, fua: bool = False) -> None:
        if offset_bytes <= lba * BLOCK < offset_bytes + len(data):
            del disk.read, disk.write
        await real_write(offset_bytes, data, fua=fua)

    disk.read, disk.write = reading, writing  # type: ignore[method-assign]


@pytest.mark.parametrize("bad", ["a", "b"])
async def test_a_block_that_cannot_be_read(bad: str, caplog: pytest.LogCaptureFixture) -> None:
    async with stretched_pair() as pair:
        assert await write(pair.a, 9, "data")
        site = {"a": pair.a, "b": pair.b}[bad]
        cannot_read(site.disk.volume, 9)
        caplog.set_level(logging.ERROR)
        for _ in range(2):
            assert await read(site, 9) == "data"
        (line,) = caplog.messages
        assert "cannot read 512 bytes at 4608 (EIO)" in line
        page = await execute(site, "28000000000800000800")
        assert bytes(page.data_in)[BLOCK : BLOCK + 4] == b"data"
        assert await site.medium(9) == "data", "written anew"
        assert pair.a.replica.state is pair.b.replica.state is PairState.PAIR


async def test_a_block_that_neither_can_read() -> None:
    async with stretched_pair() as pair:
        for site in (pair.a, pair.b):
            cannot_read(site.disk.volume, 9)
        for site in (pair.a, pair.b):
            outcome = await execute(site, "28000000000900000100")
            assert outcome.sense[2] & 0x0F == 3 and outcome.sense[12:14] == b"\x11\x00"


@pytest.mark.parametrize("site_of", [lambda pair: pair.a, lambda pair: pair.b])
async def test_a_disk_that_cannot_flush(site_of: Callable[[Stretched], Site]) -> None:
    """No file system hears of it: one that does turns read-only."""

    async def fails() -> None:
        raise MediumFailure("EIO")

    async with stretched_pair() as pair:
        site = site_of(pair)
        site.disk.volume.flush = fails  # type: ignore[method-assign]
        host: Callable[[], Awaitable[bool]] = partial(_flushed, pair.a)
        await wait_until(host, what="a flush")
        await wait_until(partial(_flushed, pair.b), what="a flush")


async def test_a_p_vol_that_has_stopped_the_mirror_flushes_for_an_s_vol_that_does_not_know_yet() -> None:
    """Each new try of a disk that cannot flush ends so: its array's hosts would be told to try again for ever."""
    async with stretched_pair() as pair:
        await pair.a.control.group.replicas.stop_mirroring(pair.a.replica, "the other disk cannot flush")
        assert (pair.a.replica.state, pair.b.replica.state) == (PairState.PSUE, PairState.PAIR)
        assert await _flushed(pair.b)


@pytest.mark.parametrize("bad", ["a", "b"])
async def test_a_disk_that_is_full_is_tried_ever_more_rarely_until_it_has_room(bad: str) -> None:
    tries: dict[int, float] = {}

    async def full(offset_bytes: int, data: Buffer, *, fua: bool = False) -> None:
        tries.setdefault(site.replica.record.committed.epoch, asyncio.get_running_loop().time())
        raise SpaceExhausted("ENOSPC")

    async with stretched_pair() as pair:
        site = {"a": pair.a, "b": pair.b}[bad]
        site.disk.volume.write = full  # type: ignore[method-assign]
        await try_on(pair, pair.a, 1, "new")
        await wait_until(lambda: len(tries) >= 7, what="copies in vain")
        *_, before, last = tries.values()
        assert last - before > 0.08, "eight seconds of the arrays"
        await wait_until(
            lambda: pair.a.replica.state is pair.b.replica.state is PairState.PSUE, what="one state at both"
        )
        del site.disk.volume.write
        await pair.armed()
        assert await pair.a.medium(1) == await pair.b.medium(1) == "new"


async def test_the_end_of_an_earlier_recovery_does_not_make_a_failing_disk_the_good_one() -> None:
    """Seed 814101: it was copied from, and lost what only it had by then."""
    async with stretched_pair() as pair:
        pair.a.control.group.start_auto_resync()
        await pair.a.replica.handle_disk_error(MediumFailure("EIO"))
        await wait_until(lambda: pair.b.replica.role is PairRole.P_VOL, what="the other disk in its place")


async def _flushed(site: Site) -> bool:
    outcome = await execute(site, _FLUSH)
    assert outcome.status is ScsiStatus.GOOD or outcome.sense[12:14] == b"\x04\x0a"
    return outcome.status is ScsiStatus.GOOD
