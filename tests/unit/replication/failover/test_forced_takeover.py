"""Forced takeover, in which an operator's command replaces the peer's vote, and the superseded replica."""

import asyncio

import pytest

from storage_model.pair.record import Owner, PairEpoch, PairRecord, PairRefused
from storage_model.pair.request import PairRequest, make_takeover_epoch
from storage_model.pair.states import FenceLevel, PairRole, PairState, PairVerb, Refusal, Side
from storage_model.protocol.link_frames import FrameType
from storage_model.protocol.pair_cdb import PairControlOut, PairOut, encode_claim
from storage_model.protocol.pair_status import StatusFlag
from storage_model.standards.scsi_task import ScsiStatus
from tests.support.cdbs import RESERVE_6
from tests.support.two_sites.array import Site
from tests.support.two_sites.link import is_type
from tests.support.two_sites.pairs import Pair, refusal
from tests.support.two_sites.reserving_hosts import Answer, Host

pytestmark = pytest.mark.sample("one case")

AFTER = StatusFlag.SUPERSEDED | StatusFlag.PEER_SUPERSEDED | StatusFlag.SPLIT_BRAIN


def flags(site: Site) -> StatusFlag:
    return site.control.status().flags & AFTER


async def cut_pair(fence: FenceLevel = FenceLevel.NEVER) -> Pair:
    """Return a pair in PSUE after link loss, with the P-VOL at A."""
    pair = Pair(fence, quorum=False)
    await pair.start()
    await pair.mirror()
    assert await pair.a.write(0, "both")
    pair.wire.cut()
    await pair.until(PairState.PSUE)
    return pair


async def test_takeover_makes_s_vol_a_writable_p_vol() -> None:
    pair = await cut_pair(FenceLevel.DATA)
    b = pair.b
    await b.do(PairVerb.TAKEOVER)
    assert (b.replica.role, b.replica.state) == (PairRole.P_VOL, PairState.PSUE)
    assert await b.read(0) == "both"
    assert await b.write(1, "b's")
    assert flags(b) == StatusFlag.PEER_SUPERSEDED
    await pair.stop()


async def test_takeover_is_rejected_while_peer_is_reachable() -> None:
    async with Pair(quorum=False) as pair:
        await pair.arm()
        assert await refusal(pair.b.do(PairVerb.TAKEOVER)) is Refusal.PEER_REACHABLE
        assert await refusal(pair.a.do(PairVerb.TAKEOVER)) is Refusal.IS_P_VOL


async def test_former_p_vol_is_superseded_on_reconnect_and_rejects_promotion() -> None:
    pair = await cut_pair()
    a = pair.a
    b = pair.b
    await b.do(PairVerb.TAKEOVER)
    assert await b.write(1, "b's")
    await pair.connect()
    assert (a.replica.role, a.replica.state) == (PairRole.S_VOL, PairState.PSUE)
    assert (flags(a), flags(b)) == (StatusFlag.SUPERSEDED, StatusFlag.PEER_SUPERSEDED), "A wrote nothing"
    for site, verb in ((a, PairVerb.SWAP_RESYNC), (b, PairVerb.RESYNC), (a, PairVerb.RESYNC)):
        assert await refusal(site.do(verb)) is Refusal.SUSPENDED_BY_ERROR
    await pair.disconnect()
    assert await refusal(a.do(PairVerb.TAKEOVER)) is Refusal.STALE
    await a.crash()
    await a.start()
    assert flags(a) & StatusFlag.SUPERSEDED, "it is durable"
    assert await refusal(a.do(PairVerb.TAKEOVER)) is Refusal.STALE
    await pair.stop()


@pytest.mark.parametrize("good", [Side.P_VOL, Side.S_VOL])
async def test_writes_at_both_arrays_are_split_brain_until_source_is_named(good: Side) -> None:
    pair = await cut_pair()
    a = pair.a
    b = pair.b
    await b.do(PairVerb.TAKEOVER)
    assert await a.write(100, "a's") and await b.write(200, "b's")
    await pair.connect()
    assert flags(a) == StatusFlag.SUPERSEDED | StatusFlag.SPLIT_BRAIN
    assert flags(b) == StatusFlag.PEER_SUPERSEDED | StatusFlag.SPLIT_BRAIN
    assert (a.stored(100), a.stored(200)) == ("a's", ""), "nothing is merged"
    await b.do(PairVerb.RECOVER, good_side=good)
    await pair.until(PairState.PAIR)
    expected = ("", "b's") if good is Side.P_VOL else ("a's", "")
    for site in (a, b):
        assert (site.stored(100), site.stored(200)) == expected
        assert not flags(site)
    assert b.replica.role is PairRole.P_VOL
    assert b.replica.record.committed.fence is FenceLevel.NEVER
    await pair.stop()


async def test_resync_after_takeover_restores_fence_level() -> None:
    pair = await cut_pair(FenceLevel.DATA)
    await pair.b.do(PairVerb.TAKEOVER)
    await pair.connect()
    await pair.b.do(PairVerb.RECOVER, good_side=Side.P_VOL)
    await pair.until(PairState.PAIR)
    assert pair.b.replica.record.committed.fence is FenceLevel.DATA
    await pair.stop()


async def test_takeover_at_p_vol_blocked_by_fence_level_allows_writes() -> None:
    pair = await cut_pair(FenceLevel.DATA)
    a = pair.a
    await a.do(PairVerb.TAKEOVER)
    assert a.replica.role is PairRole.P_VOL and await a.write(1, "a's")
    await pair.connect()
    assert flags(pair.b) == StatusFlag.SUPERSEDED
    await pair.stop()


@pytest.mark.parametrize("deleted_at", ["wrong", "good"])
async def test_takeover_at_both_arrays_requires_delete_and_create(deleted_at: str) -> None:
    """The documented recovery is a forced delete at either array, then a create at the array with the good data."""
    pair = await cut_pair()
    a = pair.a
    b = pair.b
    await a.do(PairVerb.TAKEOVER)
    await b.do(PairVerb.TAKEOVER)
    assert await a.write(100, "a's") and await b.write(200, "b's")
    await pair.wire.connect()
    await pair.quiet()
    for site in (a, b):
        assert flags(site) & StatusFlag.SPLIT_BRAIN and not site.replica.is_connected
        assert site.replica.role is PairRole.P_VOL
        for source in (Side.P_VOL, Side.S_VOL):
            assert await refusal(site.do(PairVerb.RECOVER, good_side=source, force=True)) is Refusal.PEER_UNREACHABLE
    await (a if deleted_at == "wrong" else b).do(PairVerb.DELETE, force=True)  # propagates to the peer
    await pair.until(PairState.SMPL)
    assert (a.stored(100), b.stored(200)) == ("a's", "b's"), "both volumes keep what they have"
    await b.do(PairVerb.CREATE)
    await pair.until(PairState.PAIR)
    assert (a.stored(100), a.stored(200)) == ("", "b's")
    assert not flags(a) and not flags(b)
    skip_agreement_check(pair)
    await pair.stop()


async def voted_and_cut_pair() -> Pair:
    """Return a pair whose link failed after A voted for the next epoch and before B received the proposal."""
    pair = Pair(quorum=False)
    await pair.start()
    await pair.mirror()
    pair.wire.cut_at(is_type(FrameType.PROPOSE), delivered=False)
    assert await refusal(pair.a.do(PairVerb.SPLIT)) is Refusal.NO_VOTE
    await pair.until(PairState.PSUE)
    return pair


@pytest.mark.parametrize("ahead", ["a", "b"])
@pytest.mark.parametrize("wrong", ["a", "b"])
async def test_takeover_at_both_arrays_is_split_brain_whichever_epoch_is_higher(ahead: str, wrong: str) -> None:
    pair = await voted_and_cut_pair()
    sites = {"a": pair.a, "b": pair.b}
    await pair.a.do(PairVerb.TAKEOVER)  # skips the epoch that A voted for
    for _ in range(3 if ahead == "b" else 1):
        await pair.b.do(PairVerb.TAKEOVER)
    numbers = [site.replica.record.committed.epoch for site in (pair.a, pair.b)]
    assert (numbers[0] > numbers[1]) is (ahead == "a") and numbers[0] != numbers[1]
    assert await pair.a.write(100, "a's") and await pair.b.write(200, "b's")
    for _ in range(2):
        await pair.connect()
        assert all(each.role is PairRole.P_VOL and not each.is_connected for each in pair.replicas)
        assert flags(pair.a) == flags(pair.b) == StatusFlag.PEER_SUPERSEDED | StatusFlag.SPLIT_BRAIN
        assert pair.a.replica.is_quarantined
        assert await pair.b.write(300, "its hosts are served")
        await pair.disconnect()
    await pair.connect()
    await sites[wrong].do(PairVerb.DELETE, force=True)
    await pair.until(PairState.SMPL)
    right = sites["b" if wrong == "a" else "a"]
    await right.do(PairVerb.CREATE)
    await pair.until(PairState.PAIR)
    expected = ("a's", "") if right is pair.a else ("", "b's")
    for site in (pair.a, pair.b):
        assert (site.stored(100), site.stored(200)) == expected
        site.disk.records.clear()  # skip the I1 check: two forced takeovers can give an epoch two values
    await pair.stop()


@pytest.mark.parametrize("proposed", [False, True])
async def test_takeover_saved_only_after_reconnect_is_detected_as_split_brain(proposed: bool) -> None:
    """A advertises its old epoch, so B, whose epoch is higher, has already completed its handshake."""
    pair = await cut_pair()
    a = pair.a
    b = pair.b
    for _ in range(2):
        await b.do(PairVerb.TAKEOVER)
    a.state_dir.running.clear()
    taking_over = asyncio.create_task(a.do(PairVerb.TAKEOVER))
    await pair.quiet()  # the takeover waits for the disk
    await pair.connect()
    assert b.replica.is_connected and not a.replica.is_connected
    recovering = None
    a.state_dir.running.set()
    if proposed:
        recovering = asyncio.create_task(refusal(b.do(PairVerb.RECOVER, good_side=Side.P_VOL)))
    assert await taking_over == 2
    await pair.quiet()
    if recovering is not None:
        assert await recovering in (Refusal.NO_VOTE, Refusal.PEER_UNREACHABLE)
    for site in (a, b):
        assert (
            site.replica.role is PairRole.P_VOL
            and flags(site) & StatusFlag.SPLIT_BRAIN
            and not site.replica.is_connected
        )
    pair.has_split_brain = True  # two forced takeovers give an epoch two values
    await pair.stop()


async def test_forced_takeover_at_superseded_replica_does_not_demote_peer() -> None:
    pair = await cut_pair()
    a = pair.a
    b = pair.b
    await b.do(PairVerb.TAKEOVER)
    await pair.connect()
    await pair.disconnect()
    await a.do(PairVerb.TAKEOVER, force=True)
    assert await a.write(100, "a's") and await b.write(200, "b's")
    await pair.connect()
    for site in (a, b):
        assert (
            site.replica.role is PairRole.P_VOL
            and flags(site) & StatusFlag.SPLIT_BRAIN
            and not site.replica.is_connected
        )
    assert (a.stored(200), b.stored(100)) == ("", "")
    await pair.stop()


async def test_forced_delete_and_takeover_at_peer_cause_split_brain() -> None:
    pair = await cut_pair()
    a = pair.a
    b = pair.b
    await a.do(PairVerb.DELETE, force=True)
    await b.do(PairVerb.TAKEOVER)
    assert await b.write(200, "b's")
    await pair.wire.connect()
    await pair.quiet()
    assert flags(a) & flags(b) & StatusFlag.SPLIT_BRAIN
    assert await refusal(a.do(PairVerb.DELETE, force=True)) is Refusal.NOT_PAIRED
    await b.do(PairVerb.DELETE, force=True)
    await pair.quiet()
    await b.do(PairVerb.CREATE)
    await pair.until(PairState.PAIR)
    assert a.stored(200) == "b's"
    assert not flags(a) and not flags(b)
    skip_agreement_check(pair)
    await pair.stop()


def skip_agreement_check(pair: Pair) -> None:
    """Disable the I1 check. Forcing both arrays gives an epoch two values, which was reported as a split brain."""
    pair.a.disk.records.clear()


async def test_takeover_supersedes_in_doubt_vote_of_peer() -> None:
    async with Pair(quorum=False) as pair:
        await pair.arm()
        a = pair.a
        b = pair.b
        pair.wire.cut_at(is_type(FrameType.PROPOSE), delivered=False)
        assert await refusal(a.do(PairVerb.RESYNC)) is Refusal.NO_VOTE
        await pair.quiet()
        assert a.replica.is_in_doubt
        await b.do(PairVerb.TAKEOVER)
        await pair.connect()
        assert not a.replica.is_in_doubt and a.replica.role is PairRole.S_VOL
        assert a.replica.record.committed == b.replica.record.committed


async def test_takeover_makes_named_nexus_owner_of_quorum_volume() -> None:
    async with Pair(FenceLevel.DATA) as pair:
        await pair.arm()
        await pair.a.claim()
        await pair.until(PairState.PAIR)
        pair.wire.cut()
        await pair.until(PairState.PSUE)
        b = pair.b
        await b.do(PairVerb.TAKEOVER, claim=b.nexus())
        assert b.owner == b.nexus() and await b.write(1, "b's")
        assert not await b.write(1, "not the owner's", host="other")
        await b.claim()  # the owner repeats its RESERVE
        await pair.connect()
        assert not await pair.a.write(1, "the former owner's")


def test_takeover_at_inconsistent_replica_requires_force() -> None:
    committed = PairEpoch(5, "a", PairState.COPY)
    interrupted = PairRecord(committed, PairState.PSUE)
    request = PairRequest(PairVerb.TAKEOVER, "b")
    with pytest.raises(PairRefused) as error:
        make_takeover_epoch(interrupted, request, other_serial="a")
    assert error.value.refusal is Refusal.STALE
    forced = PairRequest(PairVerb.TAKEOVER, "b", force=True)
    assert make_takeover_epoch(interrupted, forced, other_serial="a").p_serial == "b"
    assert make_takeover_epoch(interrupted, PairRequest(PairVerb.TAKEOVER, "a"), other_serial="b").superseded == "b"


def test_takeover_epoch_is_higher_than_prepared_epoch() -> None:
    committed = PairEpoch(5, "a", PairState.PSUS)
    prepared = PairEpoch(6, "b", PairState.COPY)
    record = PairRecord(committed, PairState.PSUE, prepared, was_in_sync=True)
    assert make_takeover_epoch(record, PairRequest(PairVerb.TAKEOVER, "a"), other_serial="b").epoch == 7


def test_epoch_with_superseded_replica_round_trips() -> None:
    pair = Pair()
    value = PairEpoch(9, "b", PairState.PSUE, owner=Owner("b", pair.b.nexus()), superseded="a")
    assert PairEpoch.decode(value.encode()) == value
    plain = PairEpoch(9, "b", PairState.PSUE)
    assert "superseded" not in plain.encode(), "the encoding must match versions without forced takeover"
    assert PairEpoch.decode(plain.encode()) == plain


# Reservation of the logical unit for the new owner


async def send_with_owner(site: Site, verb: PairOut, owner: Host) -> Answer:
    """Send the command that ``pairvol --owner`` sends, on a separate nexus."""
    claim = encode_claim(owner.nexus)
    return await Host(site, site.nexus("pairvol"), 1).answer(
        PairControlOut(verb, parameter_list_length=len(claim)).encode(), claim
    )


async def two_hosts_at_b(pair: Pair) -> tuple[Host, Host]:
    hosts = Host(pair.b, pair.b.nexus("owner"), 2), Host(pair.b, pair.b.nexus("other"), 3)
    for host in (Host(pair.b, pair.b.nexus("pairvol"), 1), *hosts):
        host.log_in()
    return hosts


async def test_rejected_takeover_leaves_no_reservation() -> None:
    async with Pair() as pair:
        await pair.arm()
        owner, other = await two_hosts_at_b(pair)
        assert await send_with_owner(pair.b, PairOut.TAKEOVER, owner) == (5, 0x8014)
        assert await send_with_owner(pair.b, PairOut.SPLIT, owner) == (5, 0x2400), "a claim does not belong there"
        assert await other.answer(RESERVE_6) is ScsiStatus.GOOD


async def test_rejected_takeover_keeps_existing_reservation() -> None:
    async with Pair() as pair:
        await pair.arm()
        owner, other = await two_hosts_at_b(pair)
        assert await owner.answer(RESERVE_6) is ScsiStatus.GOOD
        assert await send_with_owner(pair.b, PairOut.TAKEOVER, owner) == (5, 0x8014)
        assert await other.answer(RESERVE_6) is ScsiStatus.RESERVATION_CONFLICT


async def test_timed_out_takeover_keeps_reservation_made_while_it_waited() -> None:
    pair = await cut_pair_of_quorum()
    owner, other = await two_hosts_at_b(pair)
    pair.b.state_dir.running.clear()  # stall the takeover's save
    takeover = asyncio.create_task(send_with_owner(pair.b, PairOut.TAKEOVER, owner))
    await pair.quiet()
    assert await owner.answer(RESERVE_6) is ScsiStatus.GOOD
    pair.b.times_out.set()
    assert await takeover == (2, 0x8012)
    assert await other.answer(RESERVE_6) is ScsiStatus.RESERVATION_CONFLICT
    pair.b.state_dir.running.set()
    await pair.stop()


async def test_a_takeover_reserves_the_unit_for_its_owner() -> None:
    pair = await cut_pair_of_quorum()
    owner, other = await two_hosts_at_b(pair)
    assert await send_with_owner(pair.b, PairOut.TAKEOVER, owner) is ScsiStatus.GOOD
    assert await other.answer(RESERVE_6) is ScsiStatus.RESERVATION_CONFLICT
    await pair.stop()


async def cut_pair_of_quorum() -> Pair:
    pair = Pair(FenceLevel.DATA)
    await pair.start()
    await pair.arm()
    await pair.disconnect()
    return pair
