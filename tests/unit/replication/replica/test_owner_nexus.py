"""The owner of a quorum volume is a host, which keeps its ownership when it logs in with a new I_T nexus.

open-iscsi increments its ISID at each login, and libiscsi picks a random one. One nexus at a time acts as the owner.
"""

import asyncio
from collections.abc import AsyncIterator

import pytest

from storage_model.nexus import ITNexus
from storage_model.pair.states import PairState, PairVerb, Refusal
from storage_model.standards.scsi_task import ScsiStatus
from target.scsi.unit.task import ScsiTask
from tests.support.cdbs import RELEASE_6, RESERVE_6, write_cdb
from tests.support.two_sites.array import BLOCK, Site
from tests.support.two_sites.pairs import Group, Pair, refusal

pytestmark = pytest.mark.sample("one case")

GOOD = ScsiStatus.GOOD
BUSY = ScsiStatus.BUSY
CONFLICT = ScsiStatus.RESERVATION_CONFLICT


class Login:
    """One session of a host at the device server."""

    def __init__(self, site: Site, number: int, host: str = "") -> None:
        self.site = site
        name = f"iqn.2026-11.org.pairvol:{host or f'host-{site.name}'}"
        self.nexus = ITNexus(name, bytes.fromhex("00023d0000") + bytes([number]))
        site.server.nexus_established(self.nexus)
        site.lu.unit_attentions.pending.clear()

    async def out(self) -> None:
        await self.site.server.nexus_lost(self.nexus)

    async def run(self, cdb: bytes) -> ScsiStatus:
        data = bytes(BLOCK) if cdb == write_cdb(0) else b""
        return ScsiStatus((await self.site.server.execute(ScsiTask(self.nexus, self.site.lu.lun, 1, cdb, data))).status)

    async def claim(self) -> Refusal | None:
        """Claim the volume, as the shim does once RESERVE was GOOD (114, 115 of Figure 5)."""
        verb = PairVerb.RESYNC if self.site.replica.role.name == "P_VOL" else PairVerb.SWAP_RESYNC
        return await refusal(self.site.do(verb, claim=self.nexus))


@pytest.fixture
async def pair() -> AsyncIterator[Pair]:
    async with Pair() as pair:
        await pair.arm()
        yield pair


async def owner_at(pair: Pair, name: str = "a") -> Login:
    """Log a host in at the named site, reserve and claim the volume, and wait for PAIR."""
    login = Login(pair.a if name == "a" else pair.b, 1)
    assert await login.run(RESERVE_6) is GOOD
    assert await login.claim() is None
    await pair.until(PairState.PAIR)
    return login


@pytest.mark.parametrize("site", ["a", "b"])
@pytest.mark.parametrize("first", ["RESERVE", "WRITE"])
async def test_new_login_of_the_owner_is_the_owner(pair: Pair, site: str, first: str) -> None:
    old = await owner_at(pair, site)
    epoch = old.site.replica.record.committed.epoch
    await old.out()
    new = Login(old.site, 2)
    if first == "WRITE":
        assert await new.run(write_cdb(0)) is GOOD
    assert await new.run(RESERVE_6) is GOOD
    assert await new.claim() is None
    assert await new.run(write_cdb(0)) is GOOD
    assert old.site.replica.record.committed.epoch == epoch


async def test_second_login_with_same_name_is_not_owner_while_owner_is_logged_in(pair: Pair) -> None:
    """Two machines may share an initiator name by mistake. They must not both win."""
    old = await owner_at(pair)
    new = Login(pair.a, 2)
    pair.a.lu.reservation.clear()  # like a reset, so that only the ownership blocks the new login
    assert await new.run(write_cdb(0)) is CONFLICT
    assert await new.claim() is Refusal.MIRRORING
    await pair.a.control.withdraw(new.nexus)
    assert await new.run(RELEASE_6) is GOOD
    assert await old.run(write_cdb(0)) is GOOD
    await pair.a.do(PairVerb.SPLIT)
    await pair.disconnect()
    assert await new.claim() is Refusal.PEER_UNREACHABLE
    assert await old.run(write_cdb(0)) is GOOD


async def test_first_of_several_new_logins_is_owner_until_it_logs_out(pair: Pair) -> None:
    old = await owner_at(pair)
    second = Login(pair.a, 2)
    third = Login(pair.a, 3)
    await old.out()
    assert await second.run(write_cdb(0)) is GOOD
    pair.a.lu.reservation.clear()
    again = Login(pair.a, 1)  # the same nexus that won the claim
    assert (await third.run(write_cdb(0)), await again.run(write_cdb(0))) == (CONFLICT, CONFLICT)
    assert await again.claim() is Refusal.OWNED
    await pair.a.control.withdraw(again.nexus)
    assert await second.run(write_cdb(0)) is GOOD
    await second.out()
    assert await again.run(write_cdb(0)) is GOOD
    assert await third.run(write_cdb(0)) is CONFLICT


async def test_same_name_at_the_other_array_is_another_host(pair: Pair) -> None:
    old = await owner_at(pair)
    await old.out()
    namesake = Login(pair.b, 2, "host-a")
    assert await namesake.run(write_cdb(0)) is CONFLICT
    assert await namesake.claim() is Refusal.MIRRORING


async def test_new_login_gets_busy_until_commands_of_old_login_complete(pair: Pair) -> None:
    old = await owner_at(pair)
    pair.a.disk.volume.hold("write")
    writing = asyncio.create_task(old.run(write_cdb(0)))
    await pair.quiet()
    leaving = asyncio.create_task(old.out())
    await pair.quiet()
    new = Login(pair.a, 2)
    assert (await new.run(RESERVE_6), await new.run(write_cdb(0))) == (BUSY, BUSY)
    pair.a.lu.reservation.clear()
    assert (await new.run(RESERVE_6), await new.run(write_cdb(0))) == (BUSY, BUSY)
    pair.a.disk.volume.release("write")
    await asyncio.gather(writing, leaving)
    assert (await new.run(RESERVE_6), await new.run(write_cdb(0))) == (GOOD, GOOD)


@pytest.mark.parametrize("released", [False, True])
async def test_new_login_is_owner_after_array_restart(pair: Pair, released: bool) -> None:
    old = await owner_at(pair)
    pair.a.array.enable_auto_resync()
    await pair.a.crash()
    await pair.a.start()
    await pair.connect()
    await pair.until(PairState.PAIR)
    new = Login(pair.a, 2)
    assert await new.run(write_cdb(0)) is GOOD
    if released:
        assert await new.run(RELEASE_6) is GOOD
        assert pair.a.owner is pair.b.owner is None
    else:
        assert await new.claim() is None
        assert pair.a.owner == pair.b.owner == old.nexus


async def test_new_login_keeps_the_volume_without_the_link(pair: Pair) -> None:
    old = await owner_at(pair)
    await old.out()
    await pair.a.do(PairVerb.SPLIT)
    await pair.disconnect()
    new = Login(pair.a, 2)
    assert await new.claim() is None
    assert await new.run(write_cdb(0)) is GOOD
    await pair.connect()
    await pair.until(PairState.PAIR)
    assert await new.run(write_cdb(0)) is GOOD


async def test_release_from_new_login_ends_ownership(pair: Pair) -> None:
    old = await owner_at(pair)
    await old.out()
    assert await Login(pair.a, 2).run(RELEASE_6) is GOOD
    await pair.until(PairState.PSUS)
    assert pair.a.owner is None


async def test_release_while_disconnected_is_applied_after_restart(pair: Pair) -> None:
    """The persisted withdrawal of the new login must still be matched to the owner."""
    old = await owner_at(pair)
    await old.out()
    await pair.disconnect()
    assert await Login(pair.a, 2).run(RELEASE_6) is GOOD
    await pair.a.crash()
    await pair.a.start()
    await pair.connect()
    assert pair.a.owner is None


async def test_late_withdrawal_of_old_login_does_not_affect_new_login(pair: Pair) -> None:
    old = await owner_at(pair)
    await old.out()
    new = Login(pair.a, 2)
    assert await new.claim() is None
    await pair.a.control.withdraw(old.nexus)
    assert pair.a.owner is not None and await new.run(write_cdb(0)) is GOOD


async def test_the_reservation_moves_over_to_the_new_login(pair: Pair) -> None:
    old = await owner_at(pair)
    third = Login(pair.a, 1, "third")
    await old.out()
    new = Login(pair.a, 2)
    assert await new.run(write_cdb(0)) is GOOD
    assert await third.run(RESERVE_6) is CONFLICT
    assert await new.run(RELEASE_6) is GOOD
    assert await third.run(RESERVE_6) is GOOD


async def test_owner_named_in_forced_takeover_may_log_in_with_another_isid(pair: Pair) -> None:
    await pair.disconnect()
    named = ITNexus("iqn.2026-11.org.pairvol:host-b", bytes(6))
    await pair.b.do(PairVerb.TAKEOVER, claim=named)
    third = Login(pair.b, 1, "third")
    new = Login(pair.b, 2)
    assert await third.run(write_cdb(0)) is CONFLICT
    assert await new.run(write_cdb(0)) is GOOD


async def test_new_login_is_the_owner_in_a_group() -> None:
    async with Group({"data": False, "quorum": True}) as group:
        await group.mirror()
        quorum = group.b.members["quorum"]
        await quorum.do(PairVerb.SPLIT)
        await group.quiet()
        old = Login(quorum, 1)
        assert await old.claim() is None
        await group.until(PairState.PAIR)
        epochs = group.b.epochs
        await old.out()
        new = Login(quorum, 2)
        assert await new.claim() is None
        assert await new.run(write_cdb(0)) is GOOD
        assert group.b.epochs == epochs
