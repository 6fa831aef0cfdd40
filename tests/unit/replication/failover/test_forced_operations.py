"""Forced takeovers and deletes: which replica keeps the WWID, what an array knows, and what the witness learns."""

from collections.abc import AsyncIterator
from dataclasses import replace

import pytest

from storage_model.pair.record import PairRecord
from storage_model.pair.states import PairRole, PairState, PairVerb, Refusal, Side
from storage_model.protocol.link_frames import FrameType
from storage_model.protocol.pair_status import StatusFlag
from target.replication.control import auto_resync
from target.replication.replica import failover_state
from target.testing.harness.waiting import wait_until
from tests.support.health import health_text
from tests.support.two_sites.array import Site
from tests.support.two_sites.hosts import read, write
from tests.support.two_sites.link import is_type
from tests.support.two_sites.pairs import ActiveActive, refusal

pytestmark = pytest.mark.sample("one case")

WWID = "a" * 32


@pytest.fixture
async def pair() -> AsyncIterator[ActiveActive]:
    pair = ActiveActive()
    for site in (pair.a, pair.b):
        site.identity = replace(site.identity, volume_id=site.name * 32)
    async with pair:
        await pair.mirror()
        assert pair.b.replica.wwid == WWID
        yield pair


def health(site: Site) -> str:
    return health_text(site.control.status())


async def lose_tiebreak(pair: ActiveActive) -> None:
    """Let B take over, and restart A without the link, so that it finds the result at the witness."""
    await pair.a.crash()
    await wait_until(lambda: failover_state.is_standalone(pair.b.replica), what="the takeover at B")
    await pair.a.start()
    await wait_until(lambda: pair.a.replica.is_fenced, what="A fenced")


async def test_s_vol_without_witness_and_peer_only_may_be_stale(
    pair: ActiveActive, caplog: pytest.LogCaptureFixture
) -> None:
    await pair.lose_witness()
    await pair.a.crash()
    await wait_until(lambda: pair.b.replica.state is PairState.PSUE, what="B suspended")
    assert "may be stale" in caplog.text and "STALE" not in caplog.text
    assert StatusFlag.STALE not in pair.b.control.status().flags
    assert health(pair.b).startswith("NO SERVICE at array 30096") and "may be stale" in health(pair.b)
    assert health(pair.b).endswith("pairvol pair takeover quorum0")
    await pair.b.do(PairVerb.TAKEOVER)
    assert pair.b.replica.wwid == WWID and await write(pair.b, 1, "b")
    assert health(pair.b).startswith("AT RISK") and "takeover" not in health(pair.b)


@pytest.mark.parametrize("incomplete", [False, True])
async def test_loser_keeps_the_wwid_unless_the_operator_declares_it_stale(pair: ActiveActive, incomplete: bool) -> None:
    pair.has_split_brain = True
    await lose_tiebreak(pair)
    await pair.a.do(PairVerb.TAKEOVER, force=incomplete)
    assert (pair.a.replica.wwid != WWID) is incomplete and await write(pair.a, 1, "a")


async def test_loser_learns_from_the_witness_that_it_is_stale(pair: ActiveActive) -> None:
    await lose_tiebreak(pair)
    assert await write(pair.b, 1, "b")
    await wait_until(lambda: StatusFlag.STALE in pair.a.control.status().flags, what="A known to be stale")
    assert "pairvol pair takeover quorum0 --incomplete" in health(pair.a)
    assert await refusal(pair.a.do(PairVerb.TAKEOVER)) is Refusal.STALE


@pytest.mark.parametrize("written", ["never", "connected", "disconnected"])
async def test_split_s_vol_is_stale_once_the_p_vol_is_written(pair: ActiveActive, written: str) -> None:
    await pair.a.do(PairVerb.SPLIT)
    pair.witness.set_reachable_from()
    if written == "disconnected":
        pair.wire.cut()
    if written != "never":
        assert await write(pair.a, 1, "a")
        await pair.connect()
    await pair.a.crash()
    assert await refusal(pair.b.do(PairVerb.TAKEOVER)) is (None if written == "never" else Refusal.STALE)
    await pair.b.do(PairVerb.TAKEOVER, force=True)
    assert (pair.b.replica.wwid == WWID) is (written == "never")


@pytest.mark.parametrize("state", [PairState.PSUS, PairState.PSUE])
async def test_takeover_of_a_pair_without_an_arbiter_stops_the_peer(pair: ActiveActive, state: PairState) -> None:
    await pair.a.do(PairVerb.SPLIT)
    if state is PairState.PSUE:  # interrupt a copy
        assert await write(pair.a, 1, "a")
        pair.b.disk.volume.hold("write")
        await pair.a.do(PairVerb.RESYNC)
    pair.wire.cut()
    pair.b.disk.volume.release("write")
    await pair.until(state)
    await pair.b.do(PairVerb.TAKEOVER, force=True)
    await wait_until(lambda: pair.a.replica.is_fenced, what="A fenced")
    assert await read(pair.a, 1) is None and not await write(pair.a, 1, "late")


async def test_forced_delete_at_the_loser_leaves_the_wwid_to_the_winner(pair: ActiveActive) -> None:
    pair.has_split_brain = True
    await lose_tiebreak(pair)
    await pair.a.do(PairVerb.DELETE, force=True)
    assert pair.a.replica.wwid != WWID
    await pair.b.do(PairVerb.DELETE, force=True)
    await pair.connect()
    assert pair.a.replica.is_connected and pair.a.replica.wwid != pair.b.replica.wwid == WWID


async def test_forced_deletes_during_a_tiebreak_give_up_the_wwid_and_reconcile(pair: ActiveActive) -> None:
    pair.has_split_brain = True
    pair.witness.set_reachable_from()
    await pair.disconnect()
    for site in (pair.a, pair.b):
        await site.do(PairVerb.DELETE, force=True)
        assert site.replica.wwid != WWID
    await pair.connect()
    assert replace(pair.a.replica.record, wwid_history=()) == replace(pair.b.replica.record, wwid_history=())
    assert WWID not in (pair.a.replica.wwid, pair.b.replica.wwid)
    await pair.a.do(PairVerb.CREATE)


async def test_takeover_reaches_the_witness_after_the_pair_is_deleted(pair: ActiveActive) -> None:
    pair.has_split_brain = True
    pair.witness.set_reachable_from(pair.b)
    pair.wire.cut()
    assert await write(pair.b, 1, "b")
    await pair.a.do(PairVerb.TAKEOVER)
    await pair.a.do(PairVerb.DELETE, force=True)
    pair.witness.set_reachable_from(pair.a, pair.b)
    await wait_until(lambda: pair.b.replica.is_quarantined, what="B stopped")
    assert pair.a.replica.wwid == WWID


async def test_array_without_a_record_does_not_inherit_the_wwid(pair: ActiveActive) -> None:
    await pair.lose_witness()
    await pair.a.crash()
    await pair.b.do(PairVerb.DELETE, force=True)
    assert pair.b.replica.record.committed.wwid_holder == pair.a.serial
    pair.a.disk.record, pair.a.identity = PairRecord(), replace(pair.a.identity, volume_id="c" * 32)
    await pair.a.start()
    await pair.connect()
    assert pair.a.replica.role is PairRole.SMPL and pair.a.replica.wwid == "c" * 32
    assert pair.a.replica.record.committed == pair.b.replica.record.committed


@pytest.mark.parametrize("source", [Side.P_VOL, Side.S_VOL])
async def test_standalone_array_refuses_a_resync_without_its_peer(pair: ActiveActive, source: Side) -> None:
    await lose_tiebreak(pair)
    assert await refusal(pair.b.do(PairVerb.RECOVER, good_side=source)) is Refusal.PEER_UNREACHABLE
    assert await write(pair.b, 1, "b")


async def test_forced_delete_during_a_handover_leaves_the_wwid_to_the_peer(
    pair: ActiveActive, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The pair is already suspended, so A is not fenced, although B may have committed the handover."""
    pair.has_split_brain = True
    monkeypatch.setattr(auto_resync, "_needs_resync", lambda replica: False)
    pair.witness.set_reachable_from()
    for site in (pair.a, pair.b):
        await site.control.group.replicas.stop_mirroring(site.replica, "a fault")
    pair.wire.cut_at(is_type(FrameType.PROPOSE), delivered=True)
    assert await refusal(pair.a.do(PairVerb.HAND_OVER)) is Refusal.NO_VOTE
    await wait_until(lambda: failover_state.is_standalone(pair.b.replica), what="the commit at B")
    await pair.a.do(PairVerb.DELETE, force=True)
    assert pair.a.replica.wwid != pair.b.replica.wwid == WWID
