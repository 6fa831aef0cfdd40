"""May this command go now? One table for both halves of a pair, in every state that it can get into.

Each line: what READ, WRITE, TEST UNIT READY and REQUEST SENSE answer at either array, and the access states there.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable

import pytest

from storage_model.pair.states import FenceLevel, PairRole, PairState, PairVerb, Side
from storage_model.protocol.link_frames import FrameType
from storage_model.standards.scsi_sense import decode_sense
from storage_model.standards.scsi_target_port_groups import AccessState
from storage_model.standards.scsi_task import ScsiStatus
from tests.support.pair_in_memory import BLOCK, Pair, Site, answers_proposal, is_type, refusal
from tests.support.reserving_hosts import READ, WRITE, host

Step = Callable[[Pair], Awaitable[object]]

GOOD, NO_DATA, UNAVAILABLE, STANDBY, PROTECTED = "good", (2, 0x0400), (2, 0x040C), (2, 0x040B), (7, 0x2700)
NO_SENSE = (0, 0)
ALL = (GOOD, GOOD, GOOD)
NONE = (NO_DATA, STANDBY, UNAVAILABLE)
"""What READ, WRITE and TEST UNIT READY hear where hosts know the paths to both arrays."""
READS = (GOOD, STANDBY, GOOD)


async def alone(pair: Pair) -> None:
    """No pair yet."""


async def copying(pair: Pair) -> None:
    """And so it stays: the copy may not spend a byte."""
    never = asyncio.Event()

    async def spend(count: int) -> None:
        await never.wait()

    assert await pair.a.write(0, "to be copied")
    pair.a.replica.copy.wait_for_throttle = spend  # type: ignore[method-assign]
    await pair.a.do(PairVerb.CREATE)
    await pair.until(PairState.COPY)


async def split(pair: Pair) -> None:
    await pair.arm()


async def opened(pair: Pair) -> None:
    await pair.mirror()
    await pair.a.do(PairVerb.SPLIT, s_vol_writable=True)


async def cut(pair: Pair) -> None:
    await pair.mirror()
    pair.wire.cut()
    await pair.until(PairState.PSUE)


async def split_and_cut(pair: Pair) -> None:
    await pair.arm()
    pair.wire.cut()
    await pair.quiet()


async def broken_off(pair: Pair) -> None:
    """The link is back, and nobody has resynced yet."""
    await cut(pair)
    await pair.connect()


async def taken_over(pair: Pair) -> None:
    """By B, by force; A has not heard of it."""
    await cut(pair)
    await pair.b.do(PairVerb.TAKEOVER)


async def left_behind(pair: Pair) -> None:
    """A has heard of it."""
    await taken_over(pair)
    await pair.connect()


async def swap_in_doubt(pair: Pair) -> None:
    """B, which a split had opened, has asked for the P-VOL, and the request is lost."""
    await opened(pair)
    assert await pair.b.write(1, "at B")
    pair.wire.cut_at(is_type(FrameType.REQUEST), delivered=False)
    await refusal(pair.b.do(PairVerb.SWAP_RESYNC))
    await pair.quiet()


async def p_vol_in_doubt(pair: Pair) -> None:
    """B has become the P-VOL, and A, which voted for it, has not heard so."""
    await opened(pair)
    assert await pair.b.write(1, "at B")
    pair.wire.cut_at(answers_proposal(pair.wire), delivered=False)
    await refusal(pair.b.do(PairVerb.SWAP_RESYNC))
    await pair.quiet()


async def half_fetched(pair: Pair) -> None:
    """B became the P-VOL, and the copy broke off before it had everything."""
    await pair.arm()
    assert await pair.a.write(0, "only at A")
    pair.wire.cut_at(is_type(FrameType.READ), delivered=False)
    await pair.b.do(PairVerb.SWAP_RESYNC)
    await pair.quiet()


async def half_fetched_and_in_doubt(pair: Pair) -> None:
    """The rest was to be fetched after the link came back, and it went again before the vote was known."""
    await half_fetched(pair)
    await pair.connect()
    pair.wire.cut_at(answers_proposal(pair.wire), delivered=False)
    await refusal(pair.b.do(PairVerb.RECOVER, good_side=Side.S_VOL))
    await pair.quiet()
    assert pair.b.replica.record.is_source_in_doubt


TABLE: tuple[tuple[Step, FenceLevel, tuple[object, ...], tuple[object, ...]], ...] = (
    (alone, FenceLevel.NEVER, ALL, ALL),
    (copying, FenceLevel.NEVER, ALL, NONE),
    (Pair.mirror, FenceLevel.NEVER, ALL, READS),
    (split, FenceLevel.NEVER, ALL, READS),
    (split_and_cut, FenceLevel.DATA, ALL, READS),
    (opened, FenceLevel.NEVER, ALL, ALL),
    (cut, FenceLevel.NEVER, ALL, NONE),
    (cut, FenceLevel.DATA, (GOOD, PROTECTED, GOOD), NONE),
    (cut, FenceLevel.STATUS, (GOOD, PROTECTED, GOOD), NONE),
    (broken_off, FenceLevel.NEVER, ALL, NONE),
    (taken_over, FenceLevel.NEVER, ALL, ALL),
    (left_behind, FenceLevel.NEVER, NONE, ALL),
    (swap_in_doubt, FenceLevel.NEVER, ALL, READS),
    (p_vol_in_doubt, FenceLevel.NEVER, (NO_DATA, NO_DATA, UNAVAILABLE), ALL),
    (half_fetched, FenceLevel.NEVER, NONE, (NO_DATA, NO_DATA, UNAVAILABLE)),
    (half_fetched_and_in_doubt, FenceLevel.NEVER, NONE, (NO_DATA, NO_DATA, UNAVAILABLE)),
)
"""How the pair got there; what is answered at A, and at B."""


@pytest.fixture
async def pairs() -> AsyncIterator[Callable[[FenceLevel, bool], Awaitable[Pair]]]:
    made: list[Pair] = []

    async def make(fence: FenceLevel, both_known: bool) -> Pair:
        pair = Pair(fence, quorum=False)
        made.append(pair)
        await pair.start()
        for site in (pair.a, pair.b):
            site.replica.hooks.has_peer_paths = lambda: both_known
        return pair

    yield make
    for pair in made:
        await pair.stop()


async def answers(site: Site) -> tuple[object, ...]:
    """By a host that has heard its unit attentions: READ, WRITE, TEST UNIT READY."""
    asker = host(site, "asker", 0)
    await asker.hears()
    found = [await asker.answer(READ), await asker.answer(WRITE, bytes(BLOCK)), await asker.answer(bytes(6))]
    sense = decode_sense(bytes((await asker.run(bytes.fromhex("0300000012"))).data_in))
    pollable = sense.sense_key, sense.asc_ascq
    assert pollable == (NO_SENSE if found[2] is ScsiStatus.GOOD else found[2]), "REQUEST SENSE says the same"
    return tuple(GOOD if answer is ScsiStatus.GOOD else answer for answer in found)


@pytest.mark.parametrize("both_known", [True, False], ids=["paths to both", "paths to one"])
@pytest.mark.parametrize(("step", "fence", "at_a", "at_b"), TABLE, ids=lambda part: getattr(part, "__name__", None))
async def test_table(
    pairs: Callable[[FenceLevel, bool], Awaitable[Pair]],
    step: Step,
    fence: FenceLevel,
    at_a: tuple[object, ...],
    at_b: tuple[object, ...],
    both_known: bool,
) -> None:
    pair = await pairs(fence, both_known)
    await step(pair)
    for site, expected in ((pair.a, at_a), (pair.b, at_b)):
        if not both_known:  # a write that has no other path is told why it fails
            expected = tuple(PROTECTED if answer == STANDBY else answer for answer in expected)
        assert await answers(site) == expected, site.name
        if both_known and expected[0] is GOOD:
            flushed = await host(site, "flusher", 0).answer(b"\x35")
            follows = expected[1] == STANDBY and site.replica.state is not PairState.PAIR
            assert (flushed == STANDBY) is follows, "to the P-VOL, unless both media can be flushed from here"
        s_vol = site.replica.role is PairRole.S_VOL
        best = AccessState.ACTIVE_NON_OPTIMIZED if s_vol else AccessState.ACTIVE_OPTIMIZED
        assert site.control.access_states()[0] is best, "never standby: Linux would not look again"


async def test_a_change_under_way_makes_nobody_unready(pairs: Callable[[FenceLevel, bool], Awaitable[Pair]]) -> None:
    """While the P-VOL moves a READ waits; a path that is told to be down would be left for seconds."""
    pair = await pairs(FenceLevel.NEVER, True)
    await pair.arm()
    asker = host(pair.a, "asker", 0)
    pair.a.disk.running.clear()
    swap = asyncio.create_task(pair.b.do(PairVerb.SWAP_RESYNC))
    await pair.quiet()
    assert pair.a.replica.record.is_role_in_doubt or pair.a.replica.host_gate.close_count
    asking = asyncio.create_task(asker.answer(bytes(6)))
    await pair.quiet()
    pair.a.disk.running.set()
    await swap
    await pair.until(PairState.PAIR)
    assert await asking is ScsiStatus.GOOD
