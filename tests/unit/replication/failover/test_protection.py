"""An active/active pair is reported as protected only if a failover would succeed now."""

import asyncio

import pytest

from storage_model.pair.protection import Protection
from storage_model.pair.states import Arbiter, PairState, PairVerb
from target.replication.failover import arbiter_selection
from target.replication.failover.arbiter_selection import ArbiterSelection
from target.replication.failover.monitor import assess_protection
from target.testing.harness.waiting import wait_until
from tests.support.two_sites.array import Site, sleep
from tests.support.two_sites.pairs import ActiveActive, active_active_pair


def assess(site: Site, *, here: bool = True, at_peer: bool = True) -> Protection:
    return assess_protection(site.control.group, has_witness=here, has_peer_witness=at_peer)


async def test_each_missing_condition_ends_the_protection(pair: ActiveActive) -> None:
    await pair.quiet()
    assert assess(pair.a) is assess(pair.b) is Protection.PROTECTED
    assert assess(pair.a, here=False) is Protection.WITNESS_UNUSABLE
    assert assess(pair.a, at_peer=False) is Protection.WITNESS_UNUSABLE_AT_PEER
    pair.b.control.group.replicas.set_isolated(True)
    assert assess(pair.b) is Protection.DISCONNECTED
    pair.b.control.group.replicas.set_isolated(False)
    pair.a.replica.disk_health.set_fault()
    assert assess(pair.a) is Protection.DISK_FAULT
    pair.a.replica.disk_health.clear_fault()
    await pair.lose_witness()
    assert assess(pair.b) is Protection.ARBITER_PENDING, "the witness is back, but is not the arbiter yet"
    await pair.a.do(PairVerb.SPLIT)
    assert assess(pair.a) is Protection.NOT_IN_SYNC
    pair.wire.cut()
    assert assess(pair.a) is Protection.DISCONNECTED


async def test_status_of_a_disconnected_pair_is_not_protected(pair: ActiveActive) -> None:
    await pair.quiet()

    pair.wire.cut()

    status = pair.a.control.status()
    assert status.arbiter is Arbiter.WITNESS
    assert status.protection is not Protection.PROTECTED


async def test_pair_is_reported_only_together_with_its_arbiter(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(arbiter_selection, "ARBITER_POLL_SECONDS", 1e6)
    async with active_active_pair(mirror=False) as pair:
        await asyncio.sleep(0)  # the only poll
        await pair.a.do(PairVerb.CREATE, no_copy=True)
        assert pair.a.replica.state is PairState.PAIR
        assert pair.a.control.status().state is pair.b.control.status().state is PairState.COPY
        group = pair.a.control.group
        ArbiterSelection(group.replicas, group.requests, pair.witness.client_for(pair.a), sleep).select_first_arbiter()
        await wait_until(lambda: pair.a.control.status().state is PairState.PAIR, what="PAIR")
        assert assess(pair.a) is assess(pair.b) is Protection.PROTECTED
