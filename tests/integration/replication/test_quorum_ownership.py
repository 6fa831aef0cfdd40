"""Ownership of a quorum volume at the array: RESERVE and claims from two hosts, without a shim."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from initiator_shim.initiator.transport import IscsiSession
from initiator_shim.pair_client import PairCommandFailed
from storage_model.nexus import ITNexus
from storage_model.pair.states import PairState, Refusal
from storage_model.protocol.pair_cdb import PairOption, PairOut
from storage_model.protocol.pair_status import PairStatus
from storage_model.standards.scsi_task import ScsiStatus
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import RELEASE_6, RESERVE_6, TEST_UNIT_READY, write_cdb
from tests.support.config_sections import PairSpec, section
from tests.support.hand_written_sites import ArrayUnderTest, HandWrittenSites
from tests.support.operated_array import BLOCK, sense_of

pytestmark = pytest.mark.sample("none")

ISID = bytes.fromhex("00023d0000aa")
CONFLICT = ScsiStatus.RESERVATION_CONFLICT


@dataclass
class Host:
    """A host's session with its array, and its I_T nexus."""

    array: ArrayUnderTest
    session: IscsiSession
    nexus: ITNexus

    @classmethod
    async def join(cls, array: ArrayUnderTest, name: str) -> Host:
        name = f"iqn.2026-11.org.pairvol:{name}"
        session = await array.connect(name, ISID)
        await session.execute(0, TEST_UNIT_READY)  # clears the power-on unit attention
        return cls(array, session, ITNexus(name, ISID))

    async def command(self, cdb: bytes, data_out: bytes = b"") -> int:
        return (await self.session.execute(0, cdb, data_out)).status

    async def write(self, lba: int = 0) -> int:
        return await self.command(write_cdb(lba, 1), bytes(BLOCK))

    async def claim(self) -> None:
        """Claim the pair: resync at the P-VOL (114 in Figure 5) or swap resync at the S-VOL (115)."""
        status = await self.array.status(0)
        verb = PairOut.RESYNC if status.role.name == "P_VOL" else PairOut.SWAP_RESYNC
        await self.array.control(0, verb, epoch=status.epoch, claim=self.nexus)


@asynccontextmanager
async def armed_quorum(directory: Path) -> AsyncIterator[tuple[HandWrittenSites, Host, Host]]:
    arrays = HandWrittenSites(directory, [PairSpec("quorum", fence="data", quorum=True)])
    for array in (arrays.a, arrays.b):
        rule = section("[[access]]", addresses=["127.0.0.0/8"], admin=True, shim=False)
        array.config.write_text(array.config.read_text() + rule)
    async with arrays:
        await arrays.create()
        await arrays.a.control(0, PairOut.SPLIT)
        hosts = await Host.join(arrays.a, "host-a"), await Host.join(arrays.b, "host-b")
        yield arrays, *hosts
        for host in hosts:
            await host.session.logout()


async def until_no_owner(array: ArrayUnderTest) -> PairStatus:
    async def released() -> PairStatus | None:
        status = await array.status(0)
        return None if status.owner else status

    status = await wait_until(released, what="no owner")
    assert status is not None
    return status


@pytest.mark.sample("all")
async def test_only_the_owner_writes_at_both_arrays(tmp_path: Path) -> None:
    async with armed_quorum(tmp_path) as (arrays, host_a, host_b):
        await host_b.claim()
        await arrays.a.until(0, PairState.PAIR)
        assert await host_b.write() == 0
        assert await host_a.write() == CONFLICT
        assert (await arrays.b.write(0, 0, bytes(BLOCK))).status == CONFLICT  # another nexus at the owner's array
        assert arrays.equal()


async def test_owner_repeats_its_claim_without_a_transition(tmp_path: Path) -> None:
    async with armed_quorum(tmp_path) as (arrays, host_a, _):
        await host_a.claim()
        status = await arrays.a.until(0, PairState.PAIR)
        await host_a.claim()
        assert (await arrays.a.status(0)).epoch == status.epoch


async def test_stale_owner_is_refused(tmp_path: Path) -> None:
    async with armed_quorum(tmp_path) as (arrays, host_a, host_b):
        await host_a.claim()
        await arrays.a.until(0, PairState.PAIR)
        await arrays.a.control(0, PairOut.SPLIT)
        await host_b.claim()
        with pytest.raises(PairCommandFailed):
            await host_a.claim()
        assert await host_a.write() == CONFLICT


async def test_deleting_an_owned_quorum_pair_requires_force(tmp_path: Path) -> None:
    async with armed_quorum(tmp_path) as (arrays, host_a, _):
        await host_a.claim()
        await arrays.a.until(0, PairState.PAIR)
        with pytest.raises(PairCommandFailed) as refused:
            await arrays.b.control(0, PairOut.DELETE)
        assert refused.value.refusal is Refusal.OWNED
        await arrays.b.control(0, PairOut.DELETE, PairOption.FORCE)
        assert (await arrays.a.status(0)).state is PairState.SMPL


async def test_operator_may_not_swap_an_owned_quorum_volume(tmp_path: Path) -> None:
    async with armed_quorum(tmp_path) as (arrays, host_a, _):
        await host_a.claim()
        await arrays.a.until(0, PairState.PAIR)
        await arrays.a.control(0, PairOut.SPLIT)
        with pytest.raises(PairCommandFailed) as refused:
            await arrays.b.control(0, PairOut.SWAP_RESYNC)
        assert refused.value.refusal is Refusal.OWNED


@pytest.mark.parametrize("armed", [True, False])
async def test_release_by_the_owner_lets_the_other_site_win(tmp_path: Path, armed: bool) -> None:
    """This also holds in PAIR, where Figure 4 would otherwise reject every claim forever."""
    async with armed_quorum(tmp_path) as (arrays, host_a, host_b):
        assert await host_a.command(RESERVE_6) == 0
        await host_a.claim()
        await arrays.a.until(0, PairState.PAIR)
        if armed:
            await arrays.a.control(0, PairOut.SPLIT)
        assert await host_a.command(RELEASE_6) == 0
        assert (await until_no_owner(arrays.b)).state is PairState.PSUS
        await host_b.claim()
        assert (await arrays.a.until(0, PairState.PAIR)).owner == host_b.nexus


async def test_release_by_another_nexus_changes_nothing(tmp_path: Path) -> None:
    async with armed_quorum(tmp_path) as (arrays, host_a, host_b):
        await host_a.claim()
        assert await host_b.command(RELEASE_6) == 0
        assert (await arrays.b.status(0)).owner == host_a.nexus


async def test_owner_keeps_the_volume_during_link_loss(tmp_path: Path) -> None:
    async with armed_quorum(tmp_path) as (arrays, host_a, host_b):
        await host_a.claim()
        await arrays.a.until(0, PairState.PAIR)
        await arrays.b.control(0, PairOut.SPLIT)
        await arrays.cut()
        with pytest.raises(PairCommandFailed) as refused:
            await host_b.claim()
        assert refused.value.refusal is Refusal.PEER_UNREACHABLE
        await host_a.claim()  # no exception: the owner keeps it
        assert await host_a.write() == 0
        await arrays.restore_link()
        # The claim granted during the link loss is now committed, so the pair is no longer armed.
        for array in (arrays.a, arrays.b):
            assert (await array.until(0, PairState.PAIR)).owner == host_a.nexus
        with pytest.raises(PairCommandFailed):
            await host_b.claim()
        assert arrays.equal()


async def test_unowned_volume_cannot_be_claimed_during_link_loss(tmp_path: Path) -> None:
    async with armed_quorum(tmp_path) as (arrays, host_a, host_b):
        await arrays.cut()
        for host in (host_a, host_b):
            with pytest.raises(PairCommandFailed) as refused:
                await host.claim()
            assert refused.value.refusal is Refusal.PEER_UNREACHABLE
        await arrays.restore_link()
        assert (await arrays.a.status(0)).owner is None
        await host_b.claim()


@pytest.mark.parametrize("killed", ["a", "b"])
async def test_committed_owner_survives_sigkill(tmp_path: Path, killed: str) -> None:
    async with armed_quorum(tmp_path) as (arrays, host_a, _):
        await host_a.claim()
        await arrays.a.until(0, PairState.PAIR)
        array = arrays.a if killed == "a" else arrays.b
        await array.kill()
        await array.start()
        assert (await array.status(0)).owner == host_a.nexus
        await arrays.linked()
        for each in (arrays.a, arrays.b):  # automatic resync
            assert (await each.until(0, PairState.PAIR)).owner == host_a.nexus


async def test_lu_reset_clears_the_reservation_and_moves_no_ownership(tmp_path: Path) -> None:
    async with armed_quorum(tmp_path) as (arrays, host_a, host_b):
        assert await host_a.command(RESERVE_6) == 0
        await host_a.claim()
        await arrays.a.until(0, PairState.PAIR)
        assert await host_b.session.task_management(5, 0) == 0
        assert await arrays.a.session.task_management(5, 0) == 0  # type: ignore[union-attr]
        assert sense_of(await host_a.session.execute(0, TEST_UNIT_READY))[0] == 6
        other = await Host.join(arrays.a, "host-a2")
        assert await other.command(RESERVE_6) == 0  # the SCSI-2 reservation was cleared
        with pytest.raises(PairCommandFailed):
            await other.claim()
        assert await other.write() == CONFLICT
        assert (await arrays.a.status(0)).owner == host_a.nexus
        await other.session.logout()


async def test_withdraw_releases_the_losers_reservation(tmp_path: Path) -> None:
    async with armed_quorum(tmp_path) as (arrays, host_a, host_b):
        assert await host_b.command(RESERVE_6) == 0
        await host_a.claim()
        await arrays.b.control(0, PairOut.WITHDRAW, claim=host_b.nexus)
        other = await Host.join(arrays.b, "host-b2")
        assert await other.command(RESERVE_6) == 0
        assert (await arrays.b.status(0)).owner == host_a.nexus
        await other.session.logout()


async def test_claim_restores_a_reservation_released_by_a_late_withdraw(tmp_path: Path) -> None:
    """A host that gets GOOD must hold the reservation."""
    async with armed_quorum(tmp_path) as (arrays, host_a, _):
        other = await Host.join(arrays.a, "host-a2")
        assert await host_a.command(RESERVE_6) == 0
        await arrays.a.control(0, PairOut.WITHDRAW, claim=host_a.nexus)  # belongs to an earlier RESERVE
        await host_a.claim()
        assert await other.command(RESERVE_6) == CONFLICT
        await other.session.logout()


async def test_claim_is_refused_while_another_nexus_holds_the_unit(tmp_path: Path) -> None:
    async with armed_quorum(tmp_path) as (arrays, host_a, _):
        other = await Host.join(arrays.a, "host-a2")
        assert await other.command(RESERVE_6) == 0
        with pytest.raises(PairCommandFailed) as refused:
            await host_a.claim()
        assert refused.value.status == CONFLICT
        assert (await arrays.a.status(0)).owner is None
        await other.session.logout()
