"""A forced takeover of an active/active pair is published at the witness, so that the peer stops serving hosts."""

from collections.abc import AsyncIterator

import pytest_asyncio

from storage_model.pair.states import PairRole, PairState, PairVerb
from storage_model.pair.timeouts import RESYNC_MIN_BACKOFF_SECONDS
from target.replication.replica import divergence
from target.testing.harness.waiting import wait_until
from tests.support.two_sites.array import Site, sleep
from tests.support.two_sites.hosts import read, write
from tests.support.two_sites.pairs import ActiveActive, active_active_pair


@pytest_asyncio.fixture
async def pair() -> AsyncIterator[ActiveActive]:
    async with active_active_pair() as pair:
        yield pair


async def stops(site: Site) -> None:
    """Wait until the site rejects both reads and writes."""

    async def refused() -> bool:
        return await read(site, 1) is None and not await write(site, 1, "late")

    await wait_until(refused, what=f"array {site.name} rejects I/O")


async def test_restarted_peer_learns_of_takeover_from_witness(pair: ActiveActive) -> None:
    pair.witness.set_reachable_from()
    await pair.b.crash()
    await pair.a.do(PairVerb.TAKEOVER)
    assert await write(pair.a, 1, "a")
    pair.witness.set_reachable_from(pair.a, pair.b)
    await wait_until(lambda: pair.a.serial in pair.witness.registers.values(), what="the takeover at the witness")
    await pair.b.start()
    assert not await write(pair.b, 1, "b")
    assert await read(pair.a, 1) == "a"
    await pair.connect()
    await pair.until_failover_ready()
    assert await read(pair.b, 1) == "a"


async def test_tiebreak_winner_yields_to_forced_takeover(pair: ActiveActive) -> None:
    pair.has_split_brain = True
    pair.witness.set_reachable_from(pair.b)
    pair.wire.cut()
    assert await write(pair.b, 1, "b")
    await pair.a.do(PairVerb.TAKEOVER)
    assert await write(pair.a, 1, "a")
    pair.witness.set_reachable_from(pair.a, pair.b)
    await stops(pair.b)
    assert await read(pair.a, 1) == "a"
    await pair.connect()
    assert (await read(pair.a, 1), await read(pair.b, 1)) == ("a", None)


async def test_p_vol_arbiter_yields_to_forced_takeover(pair: ActiveActive) -> None:
    await pair.lose_witness()
    await pair.a.crash()
    await pair.b.do(PairVerb.TAKEOVER)
    assert await write(pair.b, 1, "b")
    pair.witness.set_reachable_from(pair.a, pair.b)
    await pair.a.start()
    await stops(pair.a)
    assert await read(pair.b, 1) == "b"


async def test_latest_forced_takeover_wins(pair: ActiveActive) -> None:
    pair.has_split_brain = True
    pair.wire.cut()
    assert await write(pair.a, 1, "a")
    for site, other in ((pair.b, pair.a), (pair.a, pair.b)):
        await site.do(PairVerb.TAKEOVER, force=True)
        await stops(other)
        assert site.replica.role is PairRole.P_VOL and await write(site, 1, site.name)


async def test_no_resync_overwrites_replica_that_is_unaware_of_takeover(pair: ActiveActive) -> None:
    """A's status shows no unreplicated writes, but A can accept more until it learns of the takeover."""
    await pair.lose_witness()
    pair.wire.cut()
    await wait_until(lambda: pair.a.replica.state is PairState.PSUE, what="array A takes over")
    await pair.b.do(PairVerb.TAKEOVER, force=True)
    with pair.wire.delay_frames_from(pair.b.name):
        await pair.wire.connect()
        assert await write(pair.a, 1, "a")
        await sleep(10 * RESYNC_MIN_BACKOFF_SECONDS)
        assert pair.b.replica.is_connected and not pair.b.replica.is_in_doubt
    await wait_until(lambda: divergence.is_split_brain(pair.b.replica), what="a split brain")
    assert pair.a.stored(1) == "a"
