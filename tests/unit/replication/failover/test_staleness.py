"""Staleness notices of active/passive pairs. The model checker covers the epochs of written volumes."""

import asyncio
from dataclasses import dataclass

import pytest

from storage_model.pair.generation import Generation
from storage_model.pair.record import PairEpoch, PairRecord
from storage_model.pair.replacement import with_empty_peer
from storage_model.pair.request import PairRequest, next_epoch
from storage_model.pair.states import FenceLevel, PairState, PairVerb
from target.harness.waiting import wait_until
from target.replication.failover.staleness import StalenessEntry, StalenessExchange, StalenessNotice
from target.replication.replica.replica import Replica
from target.replication.witness.signed_store import SignedStore
from tests.support.two_sites.hosts import write
from tests.support.two_sites.pairs import Pair
from tests.support.witness_stores import PlainSigner, Store


@dataclass
class Source:
    replicas: list[Replica]
    generation: Generation
    is_linked: bool = False


async def exchange(store: Store, replica: Replica, generation: Generation, *, is_linked: bool = False) -> None:
    witness = SignedStore(store, PlainSigner(replica.identity.serial), replica.identity.peer_serial)
    await StalenessExchange(Source([replica], generation, is_linked), witness, asyncio.sleep).exchange()


@pytest.mark.parametrize("situation", ["current", "from before the last connection", "withdrawn", "quorum disk"])
async def test_s_vol_is_stale_only_by_a_current_notice_of_a_data_volume(situation: str) -> None:
    store = Store()
    async with Pair(quorum=situation == "quorum disk", fence=FenceLevel.NEVER) as pair:
        await pair.mirror()
        await pair.disconnect()
        await wait_until(lambda: pair.a.replica.state is pair.b.replica.state is PairState.PSUE, what="the suspension")
        assert await write(pair.a, 1, "a")
        await exchange(store, pair.a.replica, Generation(own=5))
        if situation == "withdrawn":
            await exchange(store, pair.a.replica, Generation(own=5), is_linked=True)
        await exchange(
            store, pair.b.replica, Generation(peer=6 if situation == "from before the last connection" else 5)
        )
        assert pair.b.replica.record.is_known_stale(pair.b.serial) is (situation == "current")


@pytest.mark.parametrize(("later", "is_takeover", "is_fenced"), [(1, True, True), (0, True, False), (1, False, False)])
async def test_p_vol_is_fenced_only_by_a_later_takeover(later: int, is_takeover: bool, is_fenced: bool) -> None:
    store = Store()
    async with Pair(quorum=False) as pair:
        await pair.mirror()
        await pair.disconnect()
        replica = pair.a.replica
        await wait_until(lambda: replica.state is PairState.PSUE, what="the suspension")
        epoch = replica.record.committed.epoch + later
        entry = StalenessEntry(replica.identity.name, epoch, has_writes=True, has_taken_over=is_takeover)
        store.data[f"pairvol/stale/{pair.b.serial}"] = StalenessNotice(1, (entry,)).encode().decode()
        await exchange(store, replica, Generation())
        assert replica.is_fenced is is_fenced


@pytest.mark.parametrize("order", ["ab", "ba"])
@pytest.mark.parametrize("learned_from", ["witness", "link", None])
async def test_takeover_stops_the_peer_only_if_it_knew_of_the_peers(order: str, learned_from: str | None) -> None:
    async with Pair(quorum=False, fence=FenceLevel.DATA) as pair:
        pair.has_split_brain = True
        first, second = map(pair.site, order)
        await pair.mirror()
        await pair.disconnect()
        await wait_until(lambda: first.replica.state is second.replica.state is PairState.PSUE, what="the suspension")
        await first.do(PairVerb.TAKEOVER)
        if learned_from == "witness":
            store = Store()
            await exchange(store, first.replica, Generation())
            await exchange(store, second.replica, Generation())
        elif learned_from == "link":
            await pair.connect()
            await pair.quiet()
            await pair.disconnect()
        await second.do(PairVerb.TAKEOVER, force=True)

        emptied = Store()
        for site in (second, first) * 2:  # the earlier takeover is published last
            await exchange(emptied, site.replica, Generation())
        assert first.replica.is_rolled_back is (learned_from is not None)
        assert await write(second, 1, "a")


def test_peers_takeover_is_forgotten_after_a_resync_and_after_its_replacement() -> None:
    """Its number can exceed the local epoch, so it would overrule a future takeover."""
    takeover = PairEpoch(2, "a", PairState.PSUE, superseded="b", overruled_epoch=5)
    record = PairRecord(takeover, PairState.PSUE, was_in_sync=True, peer_takeover_epoch=5)
    resync = PairRequest(verb=PairVerb.RECOVER, serial="a")
    assert next_epoch(record, resync, other_serial="b", quorum=False, p_vol_written=False).overruled_epoch == 0
    replaced = with_empty_peer(record, ("a", "b"), rebuild=True)
    assert replaced.committed.overruled_epoch == replaced.peer_takeover_epoch == 0
