"""Replacement of the witness: two arrays must never be able to win the same tiebreak at different witnesses."""

import asyncio
import random
from contextlib import suppress

import pytest

from storage_model.pair.timeouts import WITNESS_RETURN_POLLS
from storage_model.site_names import SiteNames
from target.replication.witness.registers import WitnessRegisters
from target.replication.witness.signed_store import SignedStore
from target.replication.witness.store import ReplaceableWitness, StoreUnreachable
from tests.support.witness_stores import CounterStore, FakeArray, PlainSigner, Store

pytestmark = pytest.mark.sample("one case")


class _PollEnded(Exception):
    pass


async def _end_poll(seconds: float) -> None:
    raise _PollEnded


class Site(FakeArray):
    """One array. Each poll increments its counter."""

    def __init__(self, world: World, identities: tuple[str, str]) -> None:
        super().__init__()
        self._world = world
        self._identities = identities
        self._records = CounterStore()
        self.url = "old"
        self.restart()

    def restart(self) -> None:
        self._client = ReplaceableWitness()
        witness = SignedStore(self._client, PlainSigner(self._identities[0]), self._identities[1])
        self.registers = WitnessRegisters(witness, self._records, self, SiteNames(), str, _end_poll)
        self.use(self.url)

    def use(self, url: str) -> None:
        self.url = url
        self._client.replace(self._world.witnesses[url], frozenset([url]))
        self.registers.set_endpoints(frozenset([url]))

    async def confirm_mirroring(self) -> bool:
        return self._world.is_mirroring

    async def poll(self) -> None:
        with suppress(_PollEnded):
            await self.registers.poll_forever()

    async def wins(self, register: str) -> bool:
        return await self.registers.set_if_absent(register, self._identities[0]) == self._identities[0]


class World:
    def __init__(self) -> None:
        self.witnesses = {"old": Store(), "new": Store()}
        self.is_mirroring = True
        self.a = Site(self, ("a", "b"))
        self.b = Site(self, ("b", "a"))

    def exchange_heartbeats(self) -> None:
        for sender, receiver in ((self.a, self.b), (self.b, self.a)):
            receiver.registers.on_peer_heartbeat(sender.registers.counter, there=sender.registers.is_usable)

    async def settle(self) -> bool:
        """Let both arrays poll a few times, and return whether both can use the witness."""
        for _ in range(3):
            await self.a.poll()
            await self.b.poll()
            self.exchange_heartbeats()
        return self.a.registers.is_usable and self.b.registers.is_usable


async def test_new_witness_is_used_once_both_arrays_have_it_although_the_old_one_is_gone() -> None:
    world = World()
    assert await world.settle()
    world.witnesses["old"].drops_requests = True
    world.a.use("new")
    assert not await world.settle() and "endpoints have changed" in world.a.registers.unusable_reason
    world.b.use("new")
    assert await world.settle()
    world.is_mirroring = False
    world.b.restart()
    for _ in range(WITNESS_RETURN_POLLS):
        await world.b.poll()
    assert await world.b.wins("r") and not await world.a.wins("r")


@pytest.mark.parametrize("has_restarted", [False, True])
async def test_copy_of_the_witness_decides_nothing_while_the_peer_uses_the_original(has_restarted: bool) -> None:
    world = World()
    await world.settle()
    world.witnesses["new"].data = dict(world.witnesses["old"].data)
    world.a.use("new")
    if has_restarted:
        world.a.restart()
    for _ in range(3):
        await world.a.poll()
    assert await world.b.wins("r") and not await world.a.wins("r")


async def test_new_witness_does_not_repeat_a_tiebreak_that_the_peer_won_at_the_old_one() -> None:
    world = World()
    await world.settle()
    world.b.use("new")
    await world.b.poll()
    assert await world.a.wins("r")
    world.a.use("new")
    await world.a.poll()
    world.is_mirroring = False
    await world.settle()
    assert not await world.b.wins("r")


async def test_response_of_the_previous_witness_is_discarded() -> None:
    class Slow(Store):
        async def read(self, key: str) -> str | None:
            await asyncio.sleep(0)
            return "1"

    client = ReplaceableWitness()
    client.replace(Slow(), frozenset(["old"]))
    asyncio.get_running_loop().call_soon(client.replace, Store(), frozenset(["new"]))
    with pytest.raises(StoreUnreachable):
        await client.read("key")


async def test_no_order_of_changes_restarts_and_polls_has_two_winners() -> None:
    for seed in range(100):
        generator = random.Random(seed)
        world = World()
        await world.settle()
        if seed % 2:
            world.witnesses["new"].data = dict(world.witnesses["old"].data)
        for step in range(60):
            site = generator.choice([world.a, world.b])
            choice = generator.random()
            if choice < 0.15:
                site.use("new" if site.url == "old" else "old")
            elif choice < 0.3:
                site.restart()
            elif choice < 0.4:
                world.exchange_heartbeats()
            else:
                await site.poll()
            assert not (await world.a.wins(str(step)) and await world.b.wins(str(step))), f"seed {seed}, step {step}"
        world.b.use(world.a.url)
        await world.settle()
        assert await world.settle(), f"seed {seed}"
