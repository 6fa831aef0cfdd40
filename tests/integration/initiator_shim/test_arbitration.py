"""RESERVE through two shims, in front of two arrays, as in Figures 5 and 6."""

import asyncio
import time
from pathlib import Path

import pytest

from initiator_shim.initiator.session_errors import SessionError
from storage_model.pair.states import PairRole, PairState
from storage_model.standards.scsi_task import TaskFunction
from target.emulator.faults.proxy import CutMode
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import RELEASE_6, RESERVE_6, RESERVE_10, TEST_UNIT_READY, write_cdb
from tests.support.operated_array import BLOCK
from tests.support.quorum_cluster import DATA, DEADLINE, QUORUM, cluster
from tests.support.shims import GOOD, RESERVATION_CONFLICT

pytestmark = pytest.mark.sample("none")


@pytest.mark.sample("all")
async def test_one_host_wins_each_race(tmp_path: Path) -> None:
    async with cluster(tmp_path) as c:
        for cdb in (RESERVE_6, RESERVE_10, RESERVE_6):
            statuses = await c.race(cdb)
            assert sorted(statuses) == [GOOD, RESERVATION_CONFLICT]
            winner, loser = (c.host_a, c.host_b) if statuses[0] == GOOD else (c.host_b, c.host_a)
            array = c.arrays.a if winner is c.host_a else c.arrays.b
            status = await array.until(QUORUM, PairState.PAIR)
            assert status.role is PairRole.P_VOL
            assert status.owner is not None
            assert status.owner.initiator_name == "iqn.2026-11.org.example:" + ("a" if winner is c.host_a else "b")
            # The owner reserves again, as MSCS does every three seconds; the loser's attempt changes nothing.
            assert (await loser.execute(QUORUM, RESERVE_6)).status == RESERVATION_CONFLICT
            assert (await winner.execute(QUORUM, RESERVE_6)).status == GOOD
            assert (await winner.execute(QUORUM, write_cdb(0, 1), bytes(BLOCK))).status == GOOD
            assert (await loser.execute(QUORUM, write_cdb(0, 1), bytes(BLOCK))).status == RESERVATION_CONFLICT
            assert (await winner.execute(QUORUM, RELEASE_6)).status == GOOD  # frees the pair for the next race
            for array in (c.arrays.a, c.arrays.b):
                assert (await array.until(QUORUM, PairState.PSUS)).owner is None


async def test_lun_reset_before_reserve_does_not_affect_arbitration(tmp_path: Path) -> None:
    async with cluster(tmp_path) as c:
        for host in (c.host_a, c.host_b):
            assert await host.task_management(TaskFunction.LOGICAL_UNIT_RESET, QUORUM) == 0
            assert (await host.execute(QUORUM, TEST_UNIT_READY)).status == 0x02  # unit attention
        assert sorted(await c.race()) == [GOOD, RESERVATION_CONFLICT]


@pytest.mark.slow
async def test_other_volumes_are_not_arbitrated(tmp_path: Path) -> None:
    async with cluster(tmp_path) as c:
        before = await c.arrays.a.status(DATA)
        assert (await c.host_a.execute(DATA, RESERVE_6)).status == GOOD
        assert (await c.host_b.execute(DATA, RESERVE_6)).status == GOOD  # each at its own array
        assert await c.arrays.a.status(DATA) == before


async def test_no_host_wins_during_link_loss(tmp_path: Path) -> None:
    async with cluster(tmp_path) as c:
        await c.arrays.cut()
        assert await c.race() == (RESERVATION_CONFLICT, RESERVATION_CONFLICT)
        await c.arrays.restore_link()
        assert sorted(await c.race()) == [GOOD, RESERVATION_CONFLICT]


@pytest.mark.slow
async def test_reserve_fails_by_the_deadline_on_a_silent_link(tmp_path: Path) -> None:
    async with cluster(tmp_path) as c:
        c.arrays.cable.cut(CutMode.SILENT)
        started = time.monotonic()
        assert (await c.host_b.execute(QUORUM, RESERVE_6)).status == RESERVATION_CONFLICT
        assert time.monotonic() - started < DEADLINE + 1.0 + 1.0  # plus the time to withdraw the reservation
        c.arrays.cable.restore()


async def test_host_that_disconnects_during_arbitration_loses_its_reservation(tmp_path: Path) -> None:
    async with cluster(tmp_path) as c:
        other = await c.shim_b.host("b2")
        c.arrays.cable.cut(CutMode.SILENT)
        reserve = asyncio.create_task(c.host_b.execute(QUORUM, RESERVE_6))

        async def is_reserve_in_flight() -> bool:
            """Return True once the provisional reservation causes a conflict for another host at the site."""
            assert not reserve.done()
            return (await other.execute(QUORUM, TEST_UNIT_READY)).status == RESERVATION_CONFLICT

        await wait_until(is_reserve_in_flight, what="RESERVE at the array")
        c.host_b.close()
        with pytest.raises(SessionError):
            await reserve
        c.arrays.cable.restore()
        await c.arrays.linked()

        async def is_released() -> bool:
            return (await other.execute(QUORUM, RESERVE_6)).status == GOOD

        await wait_until(is_released, what="release of the disconnected host's reservation")
        status = await c.arrays.b.until(QUORUM, PairState.PAIR)
        assert status.owner is not None and status.owner.initiator_name.endswith(":b2")
        other.close()


async def test_shim_survives_a_restart_of_its_array(tmp_path: Path) -> None:
    async with cluster(tmp_path) as c:
        await c.arrays.b.kill()
        with pytest.raises(SessionError):
            await c.host_b.execute(QUORUM, RESERVE_6)
        await c.arrays.b.start()
        await c.arrays.linked()
        c.host_b = await c.shim_b.host("b")
        assert c.shim_b.process.running

        async def reserved() -> bool:
            return (await c.host_b.execute(QUORUM, RESERVE_6)).status == GOOD

        await wait_until(reserved, what="RESERVE after the array's restart")


async def test_reserve_that_bypasses_the_shim_of_a_hand_written_site_is_rejected(tmp_path: Path) -> None:
    async with cluster(tmp_path) as c:
        for array in (c.arrays.a, c.arrays.b):
            assert (await array.execute(QUORUM, RESERVE_6)).status == RESERVATION_CONFLICT
        assert sorted(await c.race()) == [GOOD, RESERVATION_CONFLICT]
