"""A stretched pair when something fails at the worst moment: each of these was a way to two volumes, or to none."""

import asyncio
from dataclasses import replace
from functools import partial

from scripts.harness.waiting import wait_until
from storage_model.pair.states import PairRole, PairState, PairVerb
from storage_model.protocol.link_frames import Frame, FrameType
from storage_model.standards.scsi_task import ScsiStatus
from tests.support.pair_in_memory import Condition, Site, answers_proposal, block, refusal
from tests.support.reserving_hosts import GOOD, UNREACHABLE, host
from tests.support.stretched_in_memory import Registers, Stretched, execute, read, stretched_pair, try_on, write

_SWAP_5 = "89000000000000000005000000010000"


def _is_write(frame: Frame) -> bool:
    return frame.type in (FrameType.WRITE, FrameType.WRITES)


def _next_answer(pair: Stretched, what: bytes = b"") -> Condition:
    """The answer to the next PROPOSE of an epoch in which these words are."""
    wire, answers = pair.wire, answers_proposal(pair.wire)
    before = len(wire.carried)

    def condition(frame: Frame) -> bool:
        proposals = [each for each in wire.carried[before:] if each.type is FrameType.PROPOSE]
        return bool(proposals) and what in bytes(proposals[-1].payload) and answers(frame)

    return condition


async def _write_that_only_one_has(pair: Stretched) -> "asyncio.Task[bool]":
    """Array A has it, and the link goes down with the frame."""
    assert await write(pair.a, 1, "old")
    pair.wire.cut_at(_is_write, delivered=False)
    writing = asyncio.create_task(write(pair.a, 1, "new"))
    await wait_until(lambda: not pair.wire.up, what="the cut")
    return writing


async def test_the_first_arbiter_is_in_doubt() -> None:
    """Array B relies on the register already, so that A must not go on without asking there."""
    async with stretched_pair(mirror=False) as pair:
        pair.wire.cut_at(_next_answer(pair, b"register-"), delivered=False)
        await pair.a.do(PairVerb.CREATE)
        await wait_until(lambda: not pair.wire.up, what="the cut")
        assert await write(pair.a, 1, "a") is not await write(pair.b, 1, "b")


async def test_a_register_that_only_the_other_array_knows_of() -> None:
    async with stretched_pair() as pair:
        assert await write(pair.a, 1, "old")
        await pair.lose_witness()
        answer = _next_answer(pair, b"register-")

        def with_the_witness(frame: Frame) -> bool:
            if lost := answer(frame):
                pair.registers.reach(pair.b)
            return lost

        pair.wire.cut_at(with_the_witness, delivered=False)
        pair.registers.reach(pair.a, pair.b)
        await wait_until(lambda: not pair.wire.up, what="the cut")
        assert await write(pair.b, 1, "new")
        reading = asyncio.create_task(read(pair.a, 1))
        await pair.quiet()
        assert not reading.done()  # the P-VOL's array would have gone on by itself a moment ago
        pair.registers.reach(pair.a, pair.b)
        assert await reading is None


async def test_a_link_that_blinks_shows_no_write_that_one_array_has() -> None:
    async with stretched_pair() as pair:
        writing = await _write_that_only_one_has(pair)
        await pair.wire.connect()
        seen = [await wait_until(partial(read, site, 1), what="the end") for site in (pair.a, pair.b, pair.a)]
        assert seen in (["new"] * 3, ["old"] * 3)
        writing.cancel()


async def test_an_array_killed_with_a_write_that_it_alone_has() -> None:
    """Also where the witness is lost meanwhile: to agree on another arbiter must not make unequal copies equal."""
    async with stretched_pair() as pair:
        writing = await _write_that_only_one_has(pair)
        pair.registers.reach()
        await pair.a.crash()
        writing.cancel()
        await pair.start_one(pair.a)
        await pair.connect()
        assert await read(pair.a, 1) == await read(pair.b, 1)
        await pair.without_witness()
        assert await pair.a.medium(1) == await pair.b.medium(1)


async def test_marks_outlast_another_arbiter() -> None:
    async with stretched_pair() as pair:
        await pair.b.disk.volume.write(512, block("rotten"))
        pair.a.control.verify()
        await wait_until(lambda: len(pair.a.replica.dirty), what="what differs")
        await pair.lose_witness()
        assert len(pair.a.replica.dirty) == 1


async def test_the_loser_compares_with_nothing_old() -> None:
    """One waits to be mirrored, the other one behind it for its blocks: both were let through before."""
    async with stretched_pair() as pair:
        assert await write(pair.a, 5, "old")
        pair.registers.reach(pair.b)
        pair.wire.cut()
        assert await write(pair.b, 5, "new")
        swaps = [asyncio.create_task(execute(pair.a, _SWAP_5, block("new") + block(text))) for text in ("1", "2")]
        await pair.quiet()
        pair.registers.reach(pair.a, pair.b)
        for outcome in await asyncio.gather(*swaps):
            assert outcome.status is ScsiStatus.CHECK_CONDITION and outcome.sense[2] & 0x0F != 0x0E


async def test_an_array_that_stops_acknowledges_nothing_alone() -> None:
    async with stretched_pair() as pair:
        pair.registers.reach(pair.b)
        await pair.a.control.group.hand_over()
        pair.wire.cut_at(_is_write, delivered=False)
        writing = asyncio.create_task(write(pair.b, 1, "b"))
        await pair.quiet()
        await pair.a.crash()
        assert await writing
        pair.registers.reach(pair.a, pair.b)
        await pair.start_one(pair.a)
        await pair.connect()
        await pair.armed()
        assert await read(pair.a, 1) == "b"


async def test_an_array_that_stops_names_the_other_one() -> None:
    async with stretched_pair() as pair:
        await pair.a.control.group.hand_over()
        assert list(pair.registers.names.values()) == [pair.b.serial]
        await pair.a.crash()
        assert await write(pair.b, 1, "b")


async def test_a_link_that_is_up_is_no_help_where_the_halves_do_not_meet() -> None:
    async with stretched_pair() as pair:
        pair.wire.cut()
        pair.b.offers = dict  # type: ignore[method-assign]  # it has come back without the pair
        await pair.wire.connect()
        await wait_until(lambda: pair.a.replica.state is PairState.PSUE, what="A goes on")
        assert await write(pair.a, 1, "a")


async def test_what_is_promised_for_other_pairs_holds_up_none_that_does_not_meet() -> None:
    """Reads rely on leases, for which both arrays exchange beats as long as the link is up."""
    pair = Stretched(Registers())
    for site in (pair.a, pair.b):
        site.identity = replace(site.identity, uses_leases=True)
    await pair.start()
    await pair.mirror()
    pair.wire.cut()
    pair.b.offers = dict  # type: ignore[method-assign]
    await pair.wire.connect()

    def goes_on() -> bool:
        assert pair.a.replica.peer.heartbeat is not None and pair.a.replica.peer.heartbeat.last_received
        pair.a.replica.peer.heartbeat.next_sequence()
        return pair.a.replica.state is PairState.PSUE

    await wait_until(goes_on, within=5, what="A goes on")
    assert await write(pair.a, 1, "a")
    await pair.stop()


async def test_a_deletion_in_doubt_stays_one() -> None:
    """At array B the volume is a disk of its own already, and has been written."""
    async with stretched_pair() as pair:
        pair.wire.cut_at(_next_answer(pair), delivered=False)
        assert await refusal(pair.a.do(PairVerb.DELETE))
        await wait_until(lambda: pair.a.replica.role is PairRole.SMPL, what="the deletion")
        assert await write(pair.b, 1, "b") and await write(pair.a, 1, "a")
        await pair.connect()
        assert (await read(pair.a, 1), await read(pair.b, 1)) == ("a", "b")


async def test_the_disk_of_the_p_vol_fails() -> None:
    """The other one takes its place; hosts hear that they have to try again."""
    async with stretched_pair() as pair:
        assert await write(pair.a, 1, "old")
        pair.a.disk.volume.broken = True
        await try_on(pair, pair.a, 1, "a")
        await try_on(pair, pair.b, 2, "b")
        assert pair.b.replica.role is PairRole.P_VOL
        assert (await read(pair.a, 2), await read(pair.b, 1)) == ("b", "a")


async def test_the_disk_of_the_p_vol_has_one_bad_block() -> None:
    """Hosts that write elsewhere must not make it the only good copy, over and over; nor lose what they wrote."""
    acknowledged: list[int] = []
    moved = asyncio.Event()

    async def goes_on(site: Site, lbas: range) -> None:
        for lba in lbas:
            if moved.is_set():
                return
            await try_on(pair, site, lba, str(lba))
            acknowledged.append(lba)

    async with stretched_pair() as pair:
        pair.a.disk.volume.bad_block = 1
        hosts = [((pair.a, pair.b)[first % 2], range(first, 1500, 20)) for first in range(2, 22)]
        others = [asyncio.create_task(goes_on(*host)) for host in hosts]
        await try_on(pair, pair.a, 1, "a")
        assert pair.b.replica.role is PairRole.P_VOL
        moved.set()
        await asyncio.gather(*others)
        assert [lba for lba in acknowledged if await read(pair.b, lba) != str(lba)] == []


async def test_the_disk_of_the_p_vol_fails_while_the_pair_cannot_be_changed() -> None:
    async with stretched_pair() as pair:
        pair.a.replica.hooks.is_busy = lambda: True
        pair.a.disk.volume.broken = True
        before = len(pair.a.disk.records)
        writing = asyncio.create_task(try_on(pair, pair.a, 1, "a"))
        await wait_until(lambda: pair.a.replica.state is PairState.PSUE, what="the fault")
        writing.cancel()
        await pair.quiet()
        pair.a.replica.hooks.is_busy = lambda: False
        await wait_until(lambda: pair.b.replica.role is PairRole.P_VOL, what="the P-VOL at the disk that is good")
        copies = [record.committed for record in pair.a.disk.records[before:] if record.state is PairState.COPY]
        assert {value.p_serial for value in copies} <= {pair.b.serial}, "nothing is copied from a disk that fails"


async def test_a_half_that_is_not_good_leaves_the_name_to_the_other_one() -> None:
    async with stretched_pair() as pair:
        pair.wire.cut()
        await pair.b.replica.save_lost_writes([pair.b.serial])
        pair.registers.reach(pair.b)
        await wait_until(lambda: pair.b.replica.state is PairState.PSUE, what="B steps back")
        pair.registers.reach(pair.a, pair.b)
        assert await write(pair.a, 1, "a")


async def test_the_array_that_was_passed_over_registers_nobody() -> None:
    """Else hosts at both arrays could be told that the disk is theirs alone."""
    async with stretched_pair() as pair:
        here, there = host(pair.a, "a", 0xA), host(pair.b, "b", 0xB)
        pair.registers.reach(pair.b)
        pair.wire.cut()
        await wait_until(lambda: pair.b.replica.is_standalone, what="B goes on")
        pair.registers.reach(pair.a, pair.b)
        await wait_until(lambda: pair.a.replica.is_fenced, what="A steps back")
        assert await here.register() == UNREACHABLE
        assert await there.register() is GOOD and await there.reserve() is GOOD
