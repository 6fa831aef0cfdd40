"""A stretched pair, and what comes when its time is over: a witness's answer, a host's command, a loss of the link."""

import asyncio

import pytest

from scripts.harness.waiting import wait_until
from storage_model.pair.states import PairRole, PairState, PairVerb
from storage_model.protocol.link_frames import Frame, FrameType
from storage_model.standards.scsi_task import ScsiStatus
from tests.support.pair_in_memory import block, refusal
from tests.support.stretched_in_memory import Stretched, execute, read, stretched_pair, write

_REGISTER = "5f000000000000001800"
_RESERVE = "5f010500000000001800"
_PREEMPT_AND_ABORT = "5f050500000000001800"
_TEST_UNIT_READY = "00"
_LBA_STATUS_600 = "9e120000000000000258000000400000"
_WRITE_SAME_ALL = "93000000000000000000000006000000"


def keys(own: int, other: int) -> bytes:
    return own.to_bytes(8, "big") + other.to_bytes(8, "big") + bytes(8)


async def _named_and_not_told(pair: Stretched) -> None:
    """The link is cut; array B is named, and the answer is on its way."""
    pair.registers.answers[pair.b.serial].clear()
    pair.registers.reach(pair.b)
    pair.wire.cut()
    await wait_until(lambda: pair.registers.names, what="the name of B")
    pair.registers.reach(pair.a, pair.b)


async def test_a_read_that_outlasts_a_parting() -> None:
    """Array B reads what it had when it was alone, and hears that it counts when it has been copied to."""
    async with stretched_pair() as pair:
        assert await write(pair.a, 1, "old")
        held = pair.b.disk.volume.hold_reads
        held.clear()
        reading = asyncio.create_task(read(pair.b, 1))
        await pair.quiet()
        pair.wire.cut()
        assert await write(pair.a, 1, "new")
        await pair.wire.connect()
        await pair.armed()
        held.set()
        assert await reading == "new"


async def test_an_answer_about_the_parting_before() -> None:
    async with stretched_pair() as pair:
        before = pair.a.replica.record.committed.arbiter
        await _named_and_not_told(pair)
        await pair.wire.connect()
        await wait_until(lambda: pair.a.replica.record.committed.arbiter not in ("", before), what="the next register")
        await pair.armed()
        pair.registers.reach(pair.a)
        pair.wire.cut()
        await wait_until(lambda: pair.a.replica.state is PairState.PSUE, what="A goes on")
        pair.registers.answers[pair.b.serial].set()
        await pair.quiet()
        assert pair.b.replica.role is PairRole.S_VOL
        assert await write(pair.a, 1, "a")


async def test_an_answer_after_the_arrays_have_met() -> None:
    """Array A hears that B is named, and B that it is: neither acts on that any more."""
    async with stretched_pair() as pair:
        pair.registers.answers[pair.a.serial].clear()
        await _named_and_not_told(pair)
        await pair.wire.connect()
        for site in (pair.a, pair.b):
            pair.registers.answers[site.serial].set()
            await pair.quiet()
        assert await write(pair.a, 1, "a") and await write(pair.b, 2, "b")
        assert (await read(pair.b, 1), await read(pair.a, 2)) == ("a", "b")


async def test_an_array_that_takes_the_link_for_lost_when_it_is_back() -> None:
    """Nobody suspends the pair for it, as the other array knows of no loss."""
    async with stretched_pair() as pair:
        assert await write(pair.a, 1, "a")
        await pair.b.replica.handle_link_loss("a frame of the connection before was lost")
        assert await read(pair.b, 1) == "a"
        assert pair.a.replica.state is PairState.PAIR


async def test_a_command_whose_host_has_gone_elsewhere(monkeypatch: pytest.MonkeyPatch) -> None:
    """It writes piece by piece, for a host that array A fences when it is alone."""
    monkeypatch.setattr("target.scsi.commands.provisioning.CHUNK_BYTES", 64 << 10)
    async with stretched_pair() as pair:
        for site, key in ((pair.a, 0xA), (pair.b, 0xB)):
            assert (await execute(site, _REGISTER, keys(0, key))).status is ScsiStatus.GOOD
        assert (await execute(pair.b, _RESERVE, keys(0xB, 0))).status is ScsiStatus.GOOD
        medium = pair.a.disk.volume
        medium.hold.clear()
        old = asyncio.create_task(execute(pair.b, _WRITE_SAME_ALL, block("old")))
        await medium.writing.wait()
        pair.registers.reach(pair.a)
        pair.wire.cut()
        fencing = asyncio.create_task(execute(pair.a, _PREEMPT_AND_ABORT, keys(0xA, 0xB)))
        await pair.quiet()
        assert not fencing.done()  # the piece under way could still land
        medium.hold.set()
        assert (await fencing).status is ScsiStatus.GOOD
        assert await write(pair.a, 1000, "new")
        await pair.quiet()
        assert await read(pair.a, 1000) == "new"
        old.cancel()


async def test_who_asks_while_it_is_found_out_waits() -> None:
    async with stretched_pair(quorum=True) as pair:
        pair.registers.reach(pair.a)
        pair.wire.cut()
        await asyncio.sleep(0)
        assert await refusal(pair.a.claim()) is None


async def test_what_is_allocated_is_asked_of_both() -> None:
    async with stretched_pair() as pair:
        pair.b.lu.is_thin = True
        pair.registers.reach(pair.a)
        pair.wire.cut()
        assert await write(pair.a, 600, "a")
        pair.registers.reach(pair.a, pair.b)
        assert (await execute(pair.b, _LBA_STATUS_600)).status is ScsiStatus.CHECK_CONDITION


async def test_without_a_witness_the_other_site_says_that_it_is_no_path() -> None:
    async with stretched_pair() as pair:
        await pair.lose_witness()
        pair.wire.cut()
        await wait_until(lambda: pair.b.replica.state is PairState.PSUE, what="B steps back")
        assert (await execute(pair.b, _TEST_UNIT_READY)).status is ScsiStatus.CHECK_CONDITION


async def test_an_orderly_stop_ends_no_write() -> None:
    """The link is still up when array A has given the volume up."""
    async with stretched_pair() as pair:
        await pair.a.control.group.hand_over()
        writing = asyncio.create_task(write(pair.b, 1, "b"))
        await pair.quiet()
        await pair.a.crash()
        assert await writing


async def test_a_read_asks_no_more_often_while_the_other_disk_is_slow() -> None:
    """The S-VOL's array knows the new arbiter first; the P-VOL's is yet saving it, and cannot confirm a read before."""
    async with stretched_pair() as pair:
        pair.b.disk.running.clear()
        pair.registers.reach()
        await wait_until(lambda: pair.b.replica.saving.pending_epoch is not None, what="a proposal")
        pair.a.disk.running.clear()
        pair.b.disk.running.set()
        await wait_until(lambda: pair.b.replica.has_nothing_prepared, what="the vote of B")
        asked = len(pair.wire.carried)
        reading = asyncio.create_task(read(pair.b, 0))
        await pair.quiet()
        assert len([frame for frame in pair.wire.carried[asked:] if frame.type is FrameType.CONFIRM]) == 1
        pair.a.disk.running.set()
        assert await reading == ""


async def test_an_array_that_goes_on_alone_when_they_have_met() -> None:
    """Only it knows of an arbiter, by its own vote; the link is back before its disk has taken down what follows."""
    async with stretched_pair(mirror=False) as pair:

        def first_arbiter(frame: Frame) -> bool:
            return frame.type is FrameType.PROPOSE and b"register-" in bytes(frame.payload)

        pair.wire.cut_at(first_arbiter, delivered=False)
        pair.registers.answers[pair.a.serial].clear()
        await pair.a.do(PairVerb.CREATE)
        await wait_until(lambda: pair.registers.names, what="the name of A")
        pair.a.disk.running.clear()
        pair.registers.answers[pair.a.serial].set()
        await pair.quiet()
        await pair.connect()
        pair.a.disk.running.set()
        await pair.armed()
