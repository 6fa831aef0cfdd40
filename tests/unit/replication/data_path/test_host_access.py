"""Host access to both replicas in every reachable pair state.

Each row of ``TABLE`` gives the results of READ, WRITE and TEST UNIT READY at both arrays. The test also checks REQUEST
SENSE and the ALUA access states.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable

import pytest

from initiator_shim.named_commands import build_command
from storage_model.pair.states import FenceLevel, PairRole, PairState, PairVerb, Side
from storage_model.protocol.link_frames import FrameType
from storage_model.standards.scsi_sense import decode_sense
from storage_model.standards.scsi_target_port_groups import AccessState
from storage_model.standards.scsi_task import ScsiStatus
from tests.support.cdbs import SYNCHRONIZE_CACHE, TEST_UNIT_READY, read_cdb, write_cdb
from tests.support.two_sites.array import BLOCK, Site
from tests.support.two_sites.link import answers_proposal, is_type
from tests.support.two_sites.pairs import Pair, refusal
from tests.support.two_sites.reserving_hosts import host

pytestmark = pytest.mark.sample("one case")

type Step = Callable[[Pair], Awaitable[object]]

GOOD = "good"
NO_DATA = (2, 0x0400)
UNAVAILABLE = (2, 0x040C)
STANDBY = (2, 0x040B)
PROTECTED = (7, 0x2700)
NO_SENSE = (0, 0)
ALL = (GOOD, GOOD, GOOD)
NONE = (NO_DATA, STANDBY, UNAVAILABLE)
"""Results of READ, WRITE and TEST UNIT READY if hosts have paths to both arrays."""
READS = (GOOD, STANDBY, GOOD)


async def unpaired(pair: Pair) -> None:
    """Leave both volumes in SMPL."""


async def copying(pair: Pair) -> None:
    """Create the pair and hold it in COPY by stalling the throttle."""
    never = asyncio.Event()

    async def wait_for_throttle(count: int) -> None:
        await never.wait()

    assert await pair.a.write(0, "to be copied")
    pair.a.replica.copy.wait_for_throttle = wait_for_throttle  # type: ignore[method-assign]  # a hook in the copy
    await pair.a.do(PairVerb.CREATE)
    await pair.until(PairState.COPY)


async def split(pair: Pair) -> None:
    await pair.arm()


async def split_readable(pair: Pair) -> None:
    await pair.mirror()
    await pair.a.do(PairVerb.SPLIT, s_vol_readable=True)


async def split_writable(pair: Pair) -> None:
    await pair.mirror()
    await pair.a.do(PairVerb.SPLIT, s_vol_writable=True)


async def cut(pair: Pair) -> None:
    await pair.mirror()
    pair.wire.cut()
    await pair.until(PairState.PSUE)


async def split_and_cut(pair: Pair) -> None:
    await split_readable(pair)
    await pair.disconnect()


async def reconnected(pair: Pair) -> None:
    """Cut and restore the link, without a resync."""
    await cut(pair)
    await pair.connect()


async def taken_over(pair: Pair) -> None:
    """Force a takeover at B while A is disconnected."""
    await cut(pair)
    await pair.b.do(PairVerb.TAKEOVER)


async def superseded(pair: Pair) -> None:
    """Force a takeover at B, then reconnect A."""
    await taken_over(pair)
    await pair.connect()


async def swap_in_doubt(pair: Pair) -> None:
    """Request a swap at the writable S-VOL B, and lose the request."""
    await split_writable(pair)
    assert await pair.b.write(1, "at B")
    pair.wire.cut_at(is_type(FrameType.REQUEST), delivered=False)
    await refusal(pair.b.do(PairVerb.SWAP_RESYNC))
    await pair.quiet()


async def p_vol_in_doubt(pair: Pair) -> None:
    """Make B the P-VOL, and lose the reply so that A stays in doubt."""
    await split_writable(pair)
    assert await pair.b.write(1, "at B")
    pair.wire.cut_at(answers_proposal(pair.wire), delivered=False)
    await refusal(pair.b.do(PairVerb.SWAP_RESYNC))
    await pair.quiet()


async def half_fetched(pair: Pair) -> None:
    """Make B the P-VOL, and cut the link before B has fetched all data."""
    await pair.arm()
    assert await pair.a.write(0, "only at A")
    pair.wire.cut_at(is_type(FrameType.READ), delivered=False)
    await pair.b.do(PairVerb.SWAP_RESYNC)
    await pair.quiet()


async def half_fetched_and_in_doubt(pair: Pair) -> None:
    """Resume the interrupted fetch, and cut the link again while that change is in doubt."""
    await half_fetched(pair)
    await pair.connect()
    pair.wire.cut_at(answers_proposal(pair.wire), delivered=False)
    await refusal(pair.b.do(PairVerb.RECOVER, good_side=Side.S_VOL))
    await pair.quiet()
    assert pair.b.replica.record.is_source_in_doubt


TABLE: tuple[tuple[Step, FenceLevel, tuple[object, ...], tuple[object, ...]], ...] = (
    (unpaired, FenceLevel.NEVER, ALL, ALL),
    (copying, FenceLevel.NEVER, ALL, NONE),
    (Pair.mirror, FenceLevel.NEVER, ALL, READS),
    (split, FenceLevel.NEVER, ALL, NONE),
    (split_readable, FenceLevel.NEVER, ALL, READS),
    (split_and_cut, FenceLevel.DATA, ALL, READS),
    (split_writable, FenceLevel.NEVER, ALL, ALL),
    (cut, FenceLevel.NEVER, ALL, NONE),
    (cut, FenceLevel.DATA, (GOOD, PROTECTED, GOOD), NONE),
    (cut, FenceLevel.STATUS, (GOOD, PROTECTED, GOOD), NONE),
    (reconnected, FenceLevel.NEVER, ALL, NONE),
    (taken_over, FenceLevel.NEVER, ALL, ALL),
    (superseded, FenceLevel.NEVER, NONE, ALL),
    (swap_in_doubt, FenceLevel.NEVER, ALL, READS),
    (p_vol_in_doubt, FenceLevel.NEVER, (NO_DATA, NO_DATA, UNAVAILABLE), ALL),
    (half_fetched, FenceLevel.NEVER, NONE, (NO_DATA, NO_DATA, UNAVAILABLE)),
    (half_fetched_and_in_doubt, FenceLevel.NEVER, NONE, (NO_DATA, NO_DATA, UNAVAILABLE)),
)
"""Setup step, fence level, expected results at A, expected results at B."""


@pytest.fixture
async def pairs() -> AsyncIterator[Callable[[FenceLevel, bool], Awaitable[Pair]]]:
    created: list[Pair] = []

    async def make(fence: FenceLevel, both_known: bool) -> Pair:
        pair = Pair(fence, quorum=False)
        created.append(pair)
        await pair.start()
        for site in (pair.a, pair.b):
            site.replica.unit.has_peer_paths = lambda: both_known
        return pair

    yield make
    for pair in created:
        await pair.stop()


async def answers(site: Site) -> tuple[object, ...]:
    """Return the results of READ, WRITE and TEST UNIT READY for a host without pending unit attentions."""
    client = host(site, "asker", 0)
    await client.take_unit_attentions()
    found = [
        await client.answer(read_cdb(0)),
        await client.answer(write_cdb(0), bytes(BLOCK)),
        await client.answer(TEST_UNIT_READY),
    ]
    sense = decode_sense(bytes((await client.run(build_command("REQUEST SENSE", read=18).cdb)).data_in))
    pollable = sense.sense_key, sense.asc_ascq
    assert pollable == (NO_SENSE if found[2] is ScsiStatus.GOOD else found[2]), "REQUEST SENSE must agree"
    return tuple(GOOD if answer is ScsiStatus.GOOD else answer for answer in found)


@pytest.mark.parametrize("both_known", [True, False], ids=["paths to both", "paths to one"])
@pytest.mark.parametrize(("step", "fence", "at_a", "at_b"), TABLE, ids=lambda part: getattr(part, "__name__", None))
async def test_command_results_match_pair_state(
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
        if not both_known and expected[0] is GOOD:  # a readable S-VOL without another path is write-protected
            expected = tuple(PROTECTED if answer == STANDBY else answer for answer in expected)
        assert await answers(site) == expected, site.name
        if both_known and expected[0] is GOOD:
            flushed = await host(site, "flusher", 0).answer(SYNCHRONIZE_CACHE)
            follows = expected[1] == STANDBY and site.replica.state is not PairState.PAIR
            assert (flushed == STANDBY) is follows, "an S-VOL redirects a flush to the P-VOL, except in PAIR"
        s_vol = site.replica.role is PairRole.S_VOL
        best = AccessState.ACTIVE_NON_OPTIMIZED if s_vol else AccessState.ACTIVE_OPTIMIZED
        assert site.control.access_states()[0] is best, "never standby, because Linux would not poll the state again"


async def test_unit_stays_ready_during_role_swap(pairs: Callable[[FenceLevel, bool], Awaitable[Pair]]) -> None:
    """A READ only waits during the swap. A path reported as down would stay unused for seconds."""
    pair = await pairs(FenceLevel.NEVER, True)
    await pair.arm()
    client = host(pair.a, "asker", 0)
    pair.a.state_dir.running.clear()
    swap = asyncio.create_task(pair.b.do(PairVerb.SWAP_RESYNC))
    await pair.quiet()
    assert pair.a.replica.record.is_role_in_doubt or pair.a.replica.host_gate.close_count
    polling = asyncio.create_task(client.answer(TEST_UNIT_READY))
    await pair.quiet()
    pair.a.state_dir.running.set()
    await swap
    await pair.until(PairState.PAIR)
    assert await polling is ScsiStatus.GOOD
