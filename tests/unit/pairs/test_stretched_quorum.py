"""A stretched quorum volume has one owner at either array, and needs no split between owners."""

import asyncio
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from scripts.harness.waiting import wait_until
from storage_model.pair.states import PairRole, PairState, Refusal
from tests.support.pair_in_memory import Pair, Site, refusal
from tests.support.stretched_in_memory import Stretched, read, stretched_pair, try_on, write


@pytest_asyncio.fixture
async def pair() -> AsyncIterator[Stretched]:
    async with stretched_pair(quorum=True) as pair:
        yield pair


def owners(pair: Stretched) -> list[tuple[object, object]]:
    """Return the owner and the pair state as recorded at A and at B."""
    return [(site.replica.record.committed.owner, site.replica.state) for site in (pair.a, pair.b)]


async def wins(site: Site) -> bool:
    return await refusal(site.claim()) is None


async def test_exactly_one_of_two_concurrent_claims_wins(pair: Stretched) -> None:
    won = await asyncio.gather(wins(pair.a), wins(pair.b))
    assert sorted(won) == [False, True]
    winner, loser = (pair.a, pair.b) if won[0] else (pair.b, pair.a)
    assert winner.replica.role is PairRole.P_VOL and winner.replica.state is PairState.PAIR
    assert await write(winner, 1, "owner") and not await write(loser, 1, "other")
    assert await read(loser, 1) == "owner"


async def test_other_host_can_claim_after_release(pair: Stretched) -> None:
    assert await wins(pair.a)
    assert await wins(pair.a)  # the owner repeats its RESERVE
    assert await refusal(pair.b.claim()) is Refusal.OWNED
    await pair.a.control.on_release(pair.a.nexus())
    assert await wins(pair.b)
    assert owners(pair)[0] == owners(pair)[1]
    assert pair.b.replica.role is PairRole.P_VOL and pair.a.replica.state is PairState.PAIR


async def test_host_at_surviving_site_can_claim(pair: Stretched) -> None:
    assert await wins(pair.a) and await write(pair.a, 1, "a")
    await pair.a.crash()
    await wait_until(lambda: pair.b.replica.role is PairRole.P_VOL, what="B takes over")
    assert await wins(pair.b) and await write(pair.b, 1, "b")
    await pair.start_one(pair.a)
    await pair.connect()
    await pair.armed()
    assert not await wins(pair.a) and not await write(pair.a, 1, "a")
    assert await read(pair.a, 1) == "b"


async def test_owner_keeps_volume_if_its_array_takes_over(pair: Stretched) -> None:
    assert await wins(pair.a)
    pair.wire.cut()
    assert await write(pair.a, 1, "a")
    assert await wins(pair.a) and not await wins(pair.b)
    await pair.a.control.on_release(pair.a.nexus())
    assert await wins(pair.a)


@pytest.mark.parametrize("lost", ["array", "link"])
async def test_owner_keeps_volume_after_its_disk_fails(pair: Stretched, lost: str) -> None:
    """The P-VOL moves to the peer, and the ownership ends only when the owner's array is lost too."""
    assert await wins(pair.a) and await write(pair.a, 1, "before")
    pair.a.disk.volume.broken = True
    await try_on(pair, pair.a, 1, "after")
    assert pair.b.replica.role is PairRole.P_VOL
    assert await wins(pair.a) and not await wins(pair.b)
    assert not await write(pair.b, 1, "other") and await read(pair.b, 1) == "after"
    if lost == "array":
        await pair.a.crash()
    else:
        pair.wire.cut()
    assert await read(pair.b, 1) == "after"
    assert await wins(pair.b) and await write(pair.b, 1, "b")


async def test_p_vol_with_role_in_doubt_is_not_read_before_arbiter_selection() -> None:
    async with stretched_pair(mirror=False, quorum=True) as pair:
        pair.registers.reach()
        await Pair.mirror(pair)
        with pair.wire.slow_from(pair.b, once=lambda: pair.a.replica.record.is_role_in_doubt):
            claim = asyncio.create_task(refusal(pair.b.claim()))
            await wait_until(lambda: pair.b.replica.role is PairRole.P_VOL, what="the P-VOL at array B")
            reading = asyncio.create_task(read(pair.a, 0))
            await pair.quiet()
            pair.wire.cut()
        assert await reading is None
        await claim
