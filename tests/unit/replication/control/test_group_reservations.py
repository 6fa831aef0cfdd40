"""Persistent reservations in a consistency group: in-doubt updates are resolved before the group swaps."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass
from unittest.mock import AsyncMock

import pytest

from storage_model.pair.states import FenceLevel, PairRole, PairState, PairVerb, Refusal
from storage_model.protocol.link_frames import FrameType
from storage_model.standards.scsi_cdb import PrOutAction
from storage_model.volume import MediumFailure
from tests.support.two_sites.array import Site
from tests.support.two_sites.link import is_type
from tests.support.two_sites.pairs import Group, refusal
from tests.support.two_sites.reserving_hosts import (
    CONFLICT,
    GOOD,
    IN_DOUBT,
    NO_VOTE,
    Host,
    agreed_reservations,
    check_reservation_updates,
    host,
)

pytestmark = pytest.mark.sample("one case")


@dataclass
class Volume:
    """One pair of the group, and a host at each array."""

    a: Site
    b: Site
    at_a: Host
    at_b: Host

    @classmethod
    def of(cls, group: Group, pair: str) -> Volume:
        a = group.a.members[pair]
        b = group.b.members[pair]
        return cls(a, b, host(a, f"{pair}-a", 0xA), host(b, f"{pair}-b", 0xB))

    async def holds(self, holder: Host) -> None:
        for each in (self.at_a, self.at_b):
            assert await each.register() is GOOD
        assert await holder.reserve() is GOOD

    def log_in(self) -> None:
        """Log both hosts in again after an array restart."""
        self.at_a.log_in()
        self.at_b.log_in()


@pytest.fixture
async def group() -> AsyncIterator[Group]:
    """A group in PSUS with the P-VOLs at A."""
    async with Group({"data": False, "log": False, "quorum": True}, FenceLevel.DATA) as group:
        await group.suspend()
        yield group


@pytest.fixture
async def data(group: Group) -> AsyncIterator[Volume]:
    volume = Volume.of(group, "data")
    yield volume
    check_reservation_updates(volume)


@pytest.mark.parametrize("grouped", [False, True], ids=["RESERVE", "claim for the group"])
async def test_claim_conflicts_only_with_registrations_of_quorum_volume(
    group: Group, data: Volume, grouped: bool
) -> None:
    """RESERVE and registrations exclude each other per logical unit (SPC-2 5.5.1). A swap keeps all reservations."""
    quorum = group.b.members["quorum"]
    await data.holds(data.at_a)
    registered = host(quorum, "x", 0xE)
    assert await registered.register() is GOOD
    epochs = group.a.epochs
    table = agreed_reservations(data)

    async def claim() -> int:
        return await quorum.do(PairVerb.SWAP_RESYNC, claim=quorum.nexus(), group=grouped)

    assert await refusal(claim()) is Refusal.RESERVED
    assert group.a.epochs == group.b.epochs == epochs and quorum.owner is None
    assert await registered.out(PrOutAction.CLEAR) is GOOD
    assert await refusal(claim()) is None
    await group.until(PairState.PAIR)
    group.check_p_vols(group.b)
    assert quorum.owner == quorum.nexus()
    assert agreed_reservations(data) == table
    assert await data.at_b.preempt(data.at_a) is CONFLICT  # it is fenced
    winner = host(data.b, f"host-{quorum.name}", 0xC)
    assert await winner.register() is GOOD  # only the quorum volume has an owner
    assert await winner.preempt(data.at_a) is GOOD
    assert await registered.register() is not GOOD


async def test_group_swap_keeps_reservations(group: Group, data: Volume) -> None:
    log = Volume.of(group, "log")
    await data.holds(data.at_a)
    await log.holds(log.at_b)
    before = agreed_reservations(data), agreed_reservations(log)
    await group.b.do(PairVerb.SWAP_RESYNC)
    await group.until(PairState.PAIR)
    group.check_p_vols(group.b)
    assert (agreed_reservations(data), agreed_reservations(log)) == before
    assert await data.at_b.preempt(data.at_a) is GOOD  # B is now the leader
    agreed_reservations(data)


async def test_in_doubt_update_is_resolved_before_group_swap(
    group: Group, data: Volume, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An array must have no update in doubt when it stops being the leader."""
    monkeypatch.setattr(group.b.store, "save_pair_reservation", AsyncMock(side_effect=MediumFailure("disk full")))
    assert await data.at_a.register() == NO_VOTE
    before = group.a.epochs
    assert await refusal(group.b.do(PairVerb.SWAP_RESYNC)) is Refusal.NO_VOTE
    assert group.a.epochs == before and not group.a.in_doubt and not group.b.in_doubt
    monkeypatch.undo()
    await group.b.do(PairVerb.SWAP_RESYNC)
    await group.until(PairState.PAIR)
    group.check_p_vols(group.b)
    assert await data.at_b.keys() == await data.at_a.keys() == (1, [0xA])
    agreed_reservations(data)


@pytest.mark.parametrize("delivered", [False, True])
async def test_in_doubt_update_is_resolved_on_reconnect(group: Group, data: Volume, delivered: bool) -> None:
    await data.holds(data.at_a)
    group.wire.cut_at(is_type(FrameType.RESERVATION), delivered=delivered)
    assert await data.at_b.preempt(data.at_a) == NO_VOTE
    assert data.a.control.reservations.record.prepared is not None
    await group.connect()
    assert agreed_reservations(data).generation == 3
    assert data.at_b.has_access and not data.at_a.has_access


@pytest.mark.parametrize("at", ["a", "b"])
async def test_reservations_of_array_that_forced_takeover_prevail(group: Group, data: Volume, at: str) -> None:
    """A takeover at the P-VOLs' array commits its in-doubt update. The superseded replica adopts the peer's state."""
    await group.a.do(PairVerb.RESYNC)
    await group.until(PairState.PAIR)
    await data.holds(data.at_a)
    group.wire.cut_at(is_type(FrameType.RESERVATION), delivered=False)
    assert await data.at_a.preempt(data.at_b) == NO_VOTE
    await group.quiet()
    assert await data.at_a.keys() == IN_DOUBT
    taker, mine = (group.a, data.at_a) if at == "a" else (group.b, data.at_b)
    quorum = taker.members["quorum"]
    await taker.do(PairVerb.TAKEOVER, "quorum", claim=quorum.nexus())
    assert quorum.owner == quorum.nexus()
    assert data.a.lu.reservation.in_doubt is None or at == "b"
    assert await mine.keys() == ((3, [0xA]) if at == "a" else (2, [0xA, 0xB]))
    assert await host(mine.site, "x", 0xE).register() is GOOD  # committed standalone
    await group.connect()
    assert len(agreed_reservations(data).registrations) == (2 if at == "a" else 3)
    winner = host(data.a, f"host-{quorum.name}", 0xC)
    assert await winner.register() is GOOD  # committed by both arrays again
    assert await winner.out(PrOutAction.CLEAR) is GOOD
    agreed_reservations(data)


async def test_forced_takeover_with_claim_conflicts_with_registrations(group: Group) -> None:
    quorum = group.b.members["quorum"]
    assert await host(quorum, "x", 0xE).register() is GOOD
    await group.disconnect()
    assert await refusal(group.b.do(PairVerb.TAKEOVER, "quorum", claim=quorum.nexus())) is Refusal.RESERVED
    assert await refusal(group.b.do(PairVerb.TAKEOVER)) is None
    assert group.b.states == {(PairRole.P_VOL, PairState.PSUE)} and quorum.owner is None


@pytest.mark.parametrize("turns", range(60))
async def test_register_at_any_point_of_reconnect_leaves_equal_state(group: Group, data: Volume, turns: int) -> None:
    """An update that the new P-VOL's array commits, standalone or with the peer's vote, must apply at both arrays."""
    await data.holds(data.at_a)
    await group.disconnect()
    await group.b.do(PairVerb.TAKEOVER)
    assert await data.at_b.out(PrOutAction.CLEAR) is GOOD
    await group.wire.connect()
    for _ in range(turns):
        await asyncio.sleep(0)
    answer = await data.at_b.register()
    assert answer in (GOOD, NO_VOTE)
    await group.quiet()
    assert len(agreed_reservations(data).registrations) == (answer is GOOD)


@pytest.mark.parametrize("crashed", ["a", "b"])
async def test_group_reservations_survive_crash(group: Group, data: Volume, crashed: str) -> None:
    await data.holds(data.at_b)
    before = agreed_reservations(data)
    site = {"a": group.a, "b": group.b}[crashed]
    await site.crash()
    await site.start()
    data.log_in()
    await group.connect()
    assert agreed_reservations(data) == before
    assert data.at_b.has_access and not data.at_a.has_access
    assert await data.at_a.preempt(data.at_b) is GOOD
    agreed_reservations(data)
