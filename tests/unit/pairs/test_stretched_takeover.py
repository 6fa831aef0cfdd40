"""An operator's takeover by force while the witness is lost: the other array hears of it, and two do not go on."""

from collections.abc import AsyncIterator

import pytest_asyncio

from scripts.harness.waiting import wait_until
from storage_model.pair.states import PairRole, PairState, PairVerb
from storage_model.pair.timeouts import RESYNC_MIN_BACKOFF_SECONDS
from tests.support.pair_in_memory import Site
from tests.support.stretched_in_memory import Stretched, read, sleep, stretched_pair, write


@pytest_asyncio.fixture
async def pair() -> AsyncIterator[Stretched]:
    async with stretched_pair() as pair:
        yield pair


async def stops(site: Site) -> None:
    """Its hosts are refused, for good."""

    async def refused() -> bool:
        return await read(site, 1) is None and not await write(site, 1, "late")

    await wait_until(refused, what=f"array {site.name} serves nobody")


async def test_the_other_array_finds_the_witness_and_not_the_link(pair: Stretched) -> None:
    pair.registers.reach()
    await pair.b.crash()
    await pair.a.do(PairVerb.TAKEOVER)
    assert await write(pair.a, 1, "a")
    pair.registers.reach(pair.a, pair.b)
    await wait_until(lambda: pair.a.serial in pair.registers.names.values(), what="the word at the witness")
    await pair.start_one(pair.b)
    assert not await write(pair.b, 1, "b")
    assert await read(pair.a, 1) == "a"
    await pair.connect()
    await pair.armed()
    assert await read(pair.b, 1) == "a"


async def test_an_array_that_was_first_gives_way_to_the_operators_word(pair: Stretched) -> None:
    pair.both_alone = True
    pair.registers.reach(pair.b)
    pair.wire.cut()
    assert await write(pair.b, 1, "b")
    await pair.a.do(PairVerb.TAKEOVER)
    assert await write(pair.a, 1, "a")
    pair.registers.reach(pair.a, pair.b)
    await stops(pair.b)
    assert await read(pair.a, 1) == "a"
    await pair.connect()
    assert (await read(pair.a, 1), await read(pair.b, 1)) == ("a", None)


async def test_an_array_that_needed_no_witness_gives_way_as_well(pair: Stretched) -> None:
    await pair.lose_witness()
    await pair.a.crash()
    await pair.b.do(PairVerb.TAKEOVER)
    assert await write(pair.b, 1, "b")
    pair.registers.reach(pair.a, pair.b)
    await pair.start_one(pair.a)
    await stops(pair.a)
    assert await read(pair.b, 1) == "b"


async def test_the_last_word_counts(pair: Stretched) -> None:
    pair.both_alone = True
    pair.wire.cut()
    assert await write(pair.a, 1, "a")
    for site, other in ((pair.b, pair.a), (pair.a, pair.b)):
        await site.do(PairVerb.TAKEOVER, force=True)
        await stops(other)
        assert site.replica.role is PairRole.P_VOL and await write(site, 1, site.name)


async def test_nothing_is_copied_over_a_half_that_has_not_heard_of_it_yet(pair: Stretched) -> None:
    """That it has no data of its own is true only of the moment in which it said so."""
    await pair.lose_witness()
    pair.wire.cut()
    await wait_until(lambda: pair.a.replica.state is PairState.PSUE, what="array A goes on")
    await pair.b.do(PairVerb.TAKEOVER, force=True)
    with pair.wire.slow_from(pair.b):
        await pair.wire.connect()
        assert await write(pair.a, 1, "a")
        await sleep(10 * RESYNC_MIN_BACKOFF_SECONDS)
        assert pair.b.replica.is_connected and not pair.b.replica.is_in_doubt
    await wait_until(lambda: pair.b.replica.is_split_brain, what="a split brain")
    assert await pair.a.medium(1) == "a"
