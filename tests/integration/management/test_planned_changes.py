"""Planned changes of a replicated volume, while hosts that do not retry NOT READY use it."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from storage_model.pair.states import FenceLevel, PairRole
from storage_model.standards.scsi_cdb import PrOutAction
from storage_model.standards.scsi_task import ScsiStatus
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import SYNCHRONIZE_CACHE, pr_out_cdb
from tests.support.hand_written_sites import BLOCK, ArrayUnderTest, HandWrittenSites, until_protected
from tests.support.management import local_cli
from tests.support.pair_reservations import equal_tables
from tests.support.witness_process import WitnessProcess

_REGISTER_KEY_7 = pr_out_cdb(PrOutAction.REGISTER), bytes(8) + (7).to_bytes(8) + bytes(8)
_QUEUE_DEPTH = 2


@pytest.fixture
async def arrays(tmp_path: Path) -> AsyncIterator[HandWrittenSites]:
    async with WitnessProcess(tmp_path) as witness, HandWrittenSites(tmp_path, [], witnesses=witness.urls) as arrays:
        await wait_until(lambda: "is up" in arrays.a.log and "is up" in arrays.b.log, what="the link")
        yield arrays


async def run(array: ArrayUnderTest, line: str, *, status: int = 0) -> str:
    completed = await local_cli(array.state, *line.split())
    assert completed.status == status, completed
    return completed.output + completed.error


@asynccontextmanager
async def failing_no_command(arrays: Sequence[ArrayUnderTest], luns: Sequence[int]) -> AsyncIterator[None]:
    """Write, flush and read during the block. Like QEMU, the hosts retry only unit attentions and TASK SET FULL."""
    is_over = asyncio.Event()
    failures: list[tuple[int, int, int, str]] = []

    async def use(array: ArrayUnderTest, lun: int, lba: int) -> None:
        while not is_over.is_set():
            write = await array.write(lun, lba, bytes([lba]) * BLOCK)
            outcomes = write, await array.execute(lun, SYNCHRONIZE_CACHE), await array.read(lun, lba)
            failed = (each for each in outcomes if each.status not in (ScsiStatus.GOOD, ScsiStatus.TASK_SET_FULL))
            failures.extend((arrays.index(array), lun, each.status, bytes(each.sense).hex()) for each in failed)

    paths = [(array, lun) for array in arrays for lun in luns] * _QUEUE_DEPTH
    hosts = asyncio.gather(*(use(array, lun, lba) for lba, (array, lun) in enumerate(paths)))
    try:
        yield
    finally:
        is_over.set()
        await hosts
    assert failures == []


async def test_active_active_volume_changes_its_settings_without_a_copy(arrays: HandWrittenSites) -> None:
    a = arrays.a
    b = arrays.b
    assert "can read stale data" in await run(a, "volume add db 4M --active-active --reads lease", status=2)
    await run(a, "volume add db 4M --active-active --reads lease --force")
    await run(b, "volume add log 4M --active-active --group shop")
    assert (await b.execute(0, *_REGISTER_KEY_7)).status == ScsiStatus.GOOD
    registrations = await equal_tables(arrays)
    logged = len(a.log)

    async with failing_no_command([a, b], [0, 1]):
        output = await run(a, "volume set db --group shop")
        assert "group shop, reads by lease" in output and "\nprotected" in output
        assert (await b.status(0)).role is PairRole.P_VOL, "the volume has its primary where the group has"
        await run(a, "pair swap shop")
        assert "lease" not in await run(b, "volume set db --reads confirmed")

    assert "is unchanged" in await run(a, "volume set db --group shop --reads confirmed")
    assert [(await array.status(0)).group_name for array in (a, b)] == ["shop", "shop"]
    assert await equal_tables(arrays) == registrations
    assert "suspended" not in a.log[logged:] and "copying" not in a.log[logged:]


async def test_active_active_volume_does_not_move_to_a_split_group(arrays: HandWrittenSites) -> None:
    a = arrays.a
    await run(a, "volume add db 4M --active-active")
    await run(a, "volume add log 4M --active-active --group shop")
    await run(a, "pair split shop --force")
    assert "would lose its protection" in await run(a, "volume set db --group shop", status=2)
    assert (await a.status(0)).group_name == "db"


async def test_active_passive_volume_changes_its_settings_only_in_sync(arrays: HandWrittenSites) -> None:
    a = arrays.a
    b = arrays.b
    await run(a, "volume add db 4M --active-passive")
    epoch = (await a.status(0)).epoch
    async with failing_no_command([a], [0]):
        await run(b, "volume set db --fence data --group shop")
    for status in (await a.status(0), await b.status(0)):
        assert (status.fence, status.group_name, status.epoch) == (FenceLevel.DATA, "shop", epoch + 1)

    assert "does not apply to active/passive" in await run(a, "volume set db --reads lease", status=2)
    await run(a, "pair split db")
    assert "only while it is in sync" in await run(a, "volume set db --fence never", status=2)


@pytest.mark.slow
async def test_move_of_an_active_active_primary_starts_with_a_planned_swap(arrays: HandWrittenSites) -> None:
    """Unlike a handover, the swap holds the commands of the peer's hosts."""
    a = arrays.a
    b = arrays.b
    for name in ("db", "log"):
        await run(a, f"volume add {name} 4M --active-active --group shop")
    await run(a, f"volume move db --site {(await a.status(0)).serial} --force")
    await until_protected(0, a, b)
    assert [(await b.status(lun)).role for lun in (0, 1)] == [PairRole.P_VOL] * 2
    assert "planned takeover" in b.log and "handover" not in b.log
