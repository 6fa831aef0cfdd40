"""A nexus whose claim was rejected or released does not become the owner, even after its array crashes.

Step 116 of patent Figure 5: a host that got RESERVATION CONFLICT is not the owner, even if its claim commits later.
"""

import asyncio

import pytest

from storage_model.nexus import ITNexus
from storage_model.pair.record import PairRecord
from storage_model.pair.states import PairState, PairVerb, Refusal
from storage_model.protocol.link_frames import FrameType
from storage_model.volume import MediumFailure
from target.replication.replica.save_state import MAX_WITHDRAWN_CLAIMS
from tests.support.two_sites.array import Site
from tests.support.two_sites.link import answers_proposal, is_type
from tests.support.two_sites.pairs import Pair, refusal

pytestmark = pytest.mark.sample("one case")


async def restart(site: Site) -> None:
    await site.crash()
    await site.start()


async def split(pair: Pair) -> None:
    await pair.a.do(PairVerb.SPLIT)
    await pair.quiet()


@pytest.mark.parametrize("claimant", ["a", "b"])
@pytest.mark.parametrize("delivered", [False, True], ids=["PROPOSE lost", "ANSWER lost"])
async def test_withdrawn_in_doubt_claim_leaves_no_owner_after_crash(pair: Pair, claimant: str, delivered: bool) -> None:
    await pair.arm()
    site = {"a": pair.a, "b": pair.b}[claimant]
    pair.wire.cut_at(answers_proposal(pair.wire) if delivered else is_type(FrameType.PROPOSE), delivered=False)
    assert await refusal(site.claim()) is Refusal.NO_VOTE
    await site.control.withdraw(site.nexus())
    await restart(site)
    await pair.connect()
    assert pair.a.owner is None and pair.b.owner is None


async def disconnect_owner(pair: Pair) -> None:
    await pair.arm()
    await pair.a.claim()
    await pair.until(PairState.PAIR)
    pair.wire.cut()
    await pair.until(PairState.PSUE)


async def test_release_while_disconnected_is_applied_after_crash(pair: Pair) -> None:
    await disconnect_owner(pair)
    await pair.a.control.on_release(pair.a.nexus())
    await restart(pair.a)
    assert pair.a.owner == pair.a.nexus()
    await pair.connect()
    assert pair.a.owner is None and pair.b.owner is None


@pytest.mark.parametrize("in_doubt", [False, True])
async def test_successful_claim_after_release_survives_crash(pair: Pair, in_doubt: bool) -> None:
    await disconnect_owner(pair)
    if in_doubt:
        await pair.connect()
        await pair.recover()
        await split(pair)
        await pair.disconnect()
        assert await refusal(pair.a.claim()) is None  # in doubt, but A's host is the owner with either outcome
    await pair.a.control.on_release(pair.a.nexus())
    assert await refusal(pair.a.claim()) is None
    await restart(pair.a)
    await pair.connect()
    assert pair.a.owner == pair.b.owner == pair.a.nexus()


async def test_claim_waits_until_withdrawal_is_durably_cleared(pair: Pair) -> None:
    await disconnect_owner(pair)
    await pair.a.control.on_release(pair.a.nexus())
    pair.a.state_dir.running.clear()
    claiming = asyncio.create_task(refusal(pair.a.claim()))
    await pair.quiet()
    assert not claiming.done()
    pair.a.state_dir.running.set()
    assert await claiming is None
    assert pair.a.disk.record.withdrawn == ()


async def test_claim_during_save_of_withdrawal_survives_crash(pair: Pair) -> None:
    await disconnect_owner(pair)
    pair.a.state_dir.running.clear()
    releasing = asyncio.create_task(pair.a.control.on_release(pair.a.nexus()))
    await pair.quiet()
    claiming = asyncio.create_task(refusal(pair.a.claim()))
    await pair.quiet()
    assert not claiming.done()
    pair.a.state_dir.running.set()
    assert await claiming is None
    await releasing
    await restart(pair.a)
    await pair.connect()
    assert pair.a.owner == pair.b.owner == pair.a.nexus()


async def test_withdrawal_is_durable_before_it_is_confirmed(pair: Pair) -> None:
    await pair.arm()
    pair.b.state_dir.running.clear()
    withdrawing = asyncio.create_task(pair.b.control.withdraw(pair.b.nexus()))
    await pair.quiet()
    assert not withdrawing.done()
    pair.b.state_dir.running.set()
    await withdrawing
    assert pair.b.disk.record.withdrawn == (pair.b.nexus(),)
    saved = len(pair.b.disk.records)
    await pair.b.control.withdraw(pair.b.nexus())
    assert len(pair.b.disk.records) == saved, "a repeated withdrawal needs no save"


async def test_withdrawal_that_cannot_be_saved_holds_in_memory(pair: Pair) -> None:
    await pair.arm()
    pair.wire.cut_at(is_type(FrameType.PROPOSE), delivered=False)
    assert await refusal(pair.b.claim()) is Refusal.NO_VOTE
    pair.b.state_dir.error = MediumFailure("full")
    await pair.b.control.withdraw(pair.b.nexus())
    pair.b.state_dir.error = None
    await pair.connect()
    assert pair.a.owner is None and pair.b.owner is None


async def test_withdrawal_is_saved_again_after_cancelled_save_cleared_it(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A timeout cancels a request, but the request's save may still reach the disk."""
    replica = pair.b.replica
    nexus = pair.b.nexus()
    await pair.b.control.withdraw(nexus)
    del replica.saving.withdrawn_claims[nexus]  # simulate a new claim
    saving = asyncio.create_task(pair.b.control.group.replicas.save_swap_doubt(["quorum0"]))
    put = pair.b.disk.put

    def put_and_cancel(record: PairRecord) -> None:
        put(record)
        saving.cancel()

    with monkeypatch.context() as disk:
        disk.setattr(pair.b.disk, "put", put_and_cancel)
        await asyncio.wait([saving])
    assert saving.cancelled() and not pair.b.disk.record.withdrawn
    await pair.b.control.withdraw(nexus)
    assert pair.b.disk.record.withdrawn == (nexus,)


async def test_repeated_withdrawal_retries_failed_save(pair: Pair) -> None:
    nexus = pair.b.nexus()
    pair.b.state_dir.error = MediumFailure("full")
    await pair.b.control.withdraw(nexus)
    pair.b.state_dir.error = None
    await pair.b.control.withdraw(nexus)
    assert pair.b.disk.record.withdrawn == (nexus,)


async def test_oldest_withdrawal_is_evicted_first(pair: Pair) -> None:
    nexuses = [ITNexus(f"iqn.2026-11.org.pairvol:{number}", bytes(6)) for number in range(MAX_WITHDRAWN_CLAIMS + 1)]
    for nexus in nexuses:
        await pair.a.control.withdraw(nexus)
    await restart(pair.a)
    assert pair.a.replica.record.withdrawn == tuple(pair.a.replica.saving.withdrawn_claims) == tuple(nexuses[1:])
