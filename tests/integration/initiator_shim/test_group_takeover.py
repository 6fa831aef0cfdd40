"""Loss of one array (Figure 13), with two shims and a group of one quorum pair and two data pairs."""

import asyncio
import random
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from initiator_shim.initiator.transport import IscsiSession
from initiator_shim.pair_client import PairCommandFailed
from storage_model.nexus import ITNexus
from storage_model.pair.states import PairRole, PairState
from storage_model.protocol.pair_cdb import PairOption, PairOut
from storage_model.protocol.pair_status import StatusFlag
from storage_model.reservations.persistent import ReservationType
from storage_model.standards.scsi_cdb import PrOutAction
from storage_model.standards.scsi_persistent_reservation import BasicParameters
from storage_model.standards.scsi_sense import SenseKey
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import RESERVE_6, pr_out_cdb, write_cdb
from tests.support.config_sections import PairSpec
from tests.support.hand_written_sites import ArrayUnderTest
from tests.support.operated_array import BLOCK
from tests.support.pair_reservations import equal_tables
from tests.support.quorum_cluster import QUORUM, HandWrittenCluster, cluster
from tests.support.shims import CHECK_CONDITION, GOOD, RESERVATION_CONFLICT

DATA = 1
KEY_A = 0xA
KEY_B = 0xB
ALL_P_VOLS = [PairRole.P_VOL] * 3
ALL_S_VOLS = [PairRole.S_VOL] * 3


async def status_of(session: IscsiSession, lun: int, cdb: bytes, data: bytes = b"") -> int:
    """Execute a command, retrying unit attentions, and return its status."""
    while True:
        outcome = await session.execute(lun, cdb, data, timeout=15)
        if outcome.status != CHECK_CONDITION or outcome.sense[2] & 0xF != SenseKey.UNIT_ATTENTION:
            return int(outcome.status)


async def register(session: IscsiSession, key: int) -> int:
    return await _reserve_out(session, PrOutAction.REGISTER, BasicParameters(0, key))


async def _reserve_out(session: IscsiSession, action: int, parameters: BasicParameters, kind: int = 0) -> int:
    data = parameters.encode()
    return await status_of(session, DATA, pr_out_cdb(action, kind, len(data)), data)


async def reserve(session: IscsiSession) -> int:
    """Send RESERVE(6) to the quorum volume, as cluster software does, and return the status."""
    return await status_of(session, QUORUM, RESERVE_6)


async def write(session: IscsiSession, lun: int) -> int:
    return await status_of(session, lun, write_cdb(7, 1), bytes(BLOCK))


async def roles(array: ArrayUnderTest) -> list[PairRole]:
    return [(await array.status(lun)).role for lun in range(3)]


async def owner(array: ArrayUnderTest) -> str:
    nexus = (await array.status(QUORUM)).owner
    return "" if nexus is None else nexus.initiator_name.rpartition(":")[2]


async def settled(c: HandWrittenCluster) -> None:
    """Wait until the arrays agree and no change is in doubt. Assert invariant I9: one array has all P-VOLs."""

    async def agree() -> bool:
        both = [[await array.status(lun) for lun in range(3)] for array in (c.arrays.a, c.arrays.b)]
        flags = [status.flags for side in both for status in side]
        linked = all(StatusFlag.LINK_UP in each and StatusFlag.IN_DOUBT not in each for each in flags)
        return linked and [status.epoch for status in both[0]] == [status.epoch for status in both[1]]

    await wait_until(agree, within=20, what="the arrays agree")
    assert [await roles(c.arrays.a), await roles(c.arrays.b)] in ([ALL_P_VOLS, ALL_S_VOLS], [ALL_S_VOLS, ALL_P_VOLS])


async def mirror(c: HandWrittenCluster) -> None:
    """Wait for the automatic resync, then arm the quorum pair for the next failure (Figure 10)."""
    p_vols = c.arrays.a if await roles(c.arrays.a) == ALL_P_VOLS else c.arrays.b

    async def armed() -> bool:
        """Split the quorum pair and return True once it is armed. The split fails until the arrays reconnect."""
        states = [(await p_vols.status(lun)).state for lun in range(3)]
        try:
            if states == [PairState.PAIR] * 3:
                await p_vols.control(QUORUM, PairOut.SPLIT)
        except PairCommandFailed:
            return False
        return states == [PairState.PSUS, PairState.PAIR, PairState.PAIR]

    await wait_until(armed, within=30, what="mirrored, and armed")
    await settled(c)


@asynccontextmanager
async def owned_by_a(directory: Path) -> AsyncIterator[HandWrittenCluster]:
    """Yield a cluster whose armed quorum pair is owned by host A.

    Host A holds a Write Exclusive, Registrants Only reservation on the data volume, and both hosts are registered.
    """
    data = (PairSpec("data0", "1MiB", group="db"), PairSpec("log0", "1MiB", group="db"))
    async with cluster(directory, *data, group="db") as c:
        assert await reserve(c.host_a) == GOOD
        for array in (c.arrays.a, c.arrays.b):
            await array.until(QUORUM, PairState.PAIR)
        await c.split()
        assert await register(c.host_a, KEY_A) == await register(c.host_b, KEY_B) == GOOD
        held = _reserve_out(
            c.host_a, PrOutAction.RESERVE, BasicParameters(KEY_A), ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY
        )
        assert await held == GOOD
        assert await equal_tables(c.arrays.a, c.arrays.b, lun=DATA) == (2, {(KEY_A, True), (KEY_B, False)})
        yield c


@pytest.mark.slow
async def test_forced_takeover_moves_the_group_after_loss_of_the_owners_array(tmp_path: Path) -> None:
    async with owned_by_a(tmp_path) as c:
        table = await equal_tables(c.arrays.a, c.arrays.b, lun=DATA)
        await c.arrays.a.kill()
        c.host_a.close()
        assert await reserve(c.host_b) == RESERVATION_CONFLICT, "a new owner needs the peer's vote"
        assert await roles(c.arrays.b) == ALL_S_VOLS and await owner(c.arrays.b) == "a"
        host_b = ITNexus("iqn.2026-11.org.example:b", b"\x80" + (1).to_bytes(5), 1)
        await c.arrays.b.control(QUORUM, PairOut.TAKEOVER, PairOption.GROUP, claim=host_b)  # forced takeover
        assert await roles(c.arrays.b) == ALL_P_VOLS and await owner(c.arrays.b) == "b"
        assert await reserve(c.host_b) == GOOD
        assert [await write(c.host_b, lun) for lun in range(3)] == [GOOD] * 3
        assert (await c.arrays.b.write(DATA, 7, bytes(BLOCK))).status == RESERVATION_CONFLICT  # not registered
        await c.arrays.a.start()
        await c.arrays.linked()
        await settled(c)
        c.host_a = await c.shim_a.host("a")
        assert await reserve(c.host_a) == RESERVATION_CONFLICT
        assert await owner(c.arrays.a) == await owner(c.arrays.b) == "b"
        assert await equal_tables(c.arrays.a, c.arrays.b, lun=DATA) == table, (
            "persistent reservations survive the takeover"
        )
        await mirror(c)
        assert sorted([await reserve(c.host_a), await reserve(c.host_b)]) == [GOOD, RESERVATION_CONFLICT]
        await settled(c)
        assert await equal_tables(c.arrays.a, c.arrays.b, lun=DATA) == table


@pytest.mark.slow
async def test_loss_of_the_owners_array_during_reserve_leaves_consistent_ownership(tmp_path: Path) -> None:
    """After GOOD, all pairs have moved and host B owns them. After RESERVATION CONFLICT, it never owns any."""
    rng = random.Random(4)
    ends = []
    async with owned_by_a(tmp_path) as c:
        table = await equal_tables(c.arrays.a, c.arrays.b, lun=DATA)
        duration = 0.1
        for _ in range(6):
            began = time.monotonic()
            reserving = asyncio.create_task(reserve(c.host_b))
            await asyncio.wait([reserving], timeout=rng.uniform(0.4, 1.2) * duration)
            if reserving.done():
                duration = time.monotonic() - began
            await c.arrays.a.kill()
            c.host_a.close()
            status = await reserving
            await c.arrays.a.start()
            await c.arrays.linked()
            await settled(c)
            moved = await roles(c.arrays.b) == ALL_P_VOLS
            ends.append((status, moved))
            assert moved or status == RESERVATION_CONFLICT
            name = "b" if status == GOOD else "" if moved else "a"

            async def owned(name: str = name) -> bool:
                """Return True if both arrays report the owner ``name``. An abandoned claim is released on commit."""
                return await owner(c.arrays.a) == await owner(c.arrays.b) == name

            await wait_until(owned, what=f"owned by {name or 'nobody'}")
            assert await equal_tables(c.arrays.a, c.arrays.b, lun=DATA) == table
            c.host_a = await c.shim_a.host("a")
            await mirror(c)
            statuses = await asyncio.gather(reserve(c.host_a), reserve(c.host_b))
            assert sorted(statuses) == [GOOD, RESERVATION_CONFLICT], "exactly one winner"
            await settled(c)
            await mirror(c)
            if await roles(c.arrays.a) != ALL_P_VOLS:  # restore the starting state
                assert await reserve(c.host_a) == GOOD
                await settled(c)
                await mirror(c)
    print(f"\n(status, moved) {ends}")
