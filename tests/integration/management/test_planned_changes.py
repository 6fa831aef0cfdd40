"""Planned changes of a replicated volume, while hosts that do not retry NOT READY use it."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from storage_model.pair.states import FenceLevel, PairRole
from storage_model.standards.scsi_cdb import PrOutAction
from storage_model.standards.scsi_task import ScsiStatus
from tests.support.cdbs import SYNCHRONIZE_CACHE, pr_out_cdb
from tests.support.managed_sites import ManagedSite, ManagedSites
from tests.support.operated_array import BLOCK, until_protected
from tests.support.pair_reservations import equal_tables

pytestmark = pytest.mark.sample("none")

_REGISTER_KEY_7 = pr_out_cdb(PrOutAction.REGISTER), bytes(8) + (7).to_bytes(8) + bytes(8)
_QUEUE_DEPTH = 2


@pytest.fixture
async def sites(tmp_path: Path) -> AsyncIterator[ManagedSites]:
    async with ManagedSites(tmp_path, has_operator=True) as sites:
        yield sites


async def run(array: ManagedSite, line: str, *, status: int = 0) -> str:
    completed = await array.cli(*line.split())
    assert completed.status == status, completed
    return completed.output + completed.error


@asynccontextmanager
async def failing_no_command(sites: Sequence[ManagedSite], luns: Sequence[int]) -> AsyncIterator[None]:
    """Write, flush and read during the block. Like QEMU, the hosts retry only unit attentions and TASK SET FULL."""
    is_over = asyncio.Event()
    failures: list[tuple[int, int, int, str]] = []

    async def use(array: ManagedSite, lun: int, lba: int) -> None:
        while not is_over.is_set():
            write = await array.write(lun, lba, bytes([lba]) * BLOCK)
            outcomes = write, await array.execute(lun, SYNCHRONIZE_CACHE), await array.read(lun, lba)
            failed = (each for each in outcomes if each.status not in (ScsiStatus.GOOD, ScsiStatus.TASK_SET_FULL))
            failures.extend((sites.index(array), lun, each.status, bytes(each.sense).hex()) for each in failed)

    paths = [(array, lun) for array in sites for lun in luns] * _QUEUE_DEPTH
    hosts = asyncio.gather(*(use(array, lun, lba) for lba, (array, lun) in enumerate(paths)))
    try:
        yield
    finally:
        is_over.set()
        await hosts
    assert failures == []


async def test_active_active_volume_changes_its_settings_without_a_copy(sites: ManagedSites) -> None:
    berlin = sites.berlin
    paris = sites.paris
    assert "can read stale data" in await run(berlin, "volume add db 4M --active-active --reads lease", status=2)
    await run(berlin, "volume add db 4M --active-active --reads lease --force")
    await run(paris, "volume add log 4M --active-active --group shop")
    assert (await paris.execute(0, *_REGISTER_KEY_7)).status == ScsiStatus.GOOD
    registrations = await equal_tables(berlin, paris)
    logged = len(berlin.log)

    async with failing_no_command([berlin, paris], [0, 1]):
        output = await run(berlin, "volume set db --group shop")
        assert "group shop, reads by lease" in output and "\nprotected" in output
        assert (await paris.status(0)).role is PairRole.P_VOL, "the volume has its primary where the group has"
        await run(berlin, "pair swap shop")
        assert "lease" not in await run(paris, "volume set db --reads confirmed")

    assert "is unchanged" in await run(berlin, "volume set db --group shop --reads confirmed")
    assert [(await array.status(0)).group_name for array in (berlin, paris)] == ["shop", "shop"]
    assert await equal_tables(berlin, paris) == registrations
    assert "suspended" not in berlin.log[logged:] and "copying" not in berlin.log[logged:]


async def test_active_active_volume_does_not_move_to_a_split_group(sites: ManagedSites) -> None:
    berlin = sites.berlin
    await run(berlin, "volume add db 4M --active-active")
    await run(berlin, "volume add log 4M --active-active --group shop")
    await run(berlin, "pair split shop --force")
    assert "would lose its protection" in await run(berlin, "volume set db --group shop", status=2)
    assert (await berlin.status(0)).group_name == "db"


async def test_active_passive_volume_changes_its_settings_only_in_sync(sites: ManagedSites) -> None:
    berlin = sites.berlin
    paris = sites.paris
    await run(berlin, "volume add db 4M --active-passive")
    epoch = (await berlin.status(0)).epoch
    async with failing_no_command([berlin], [0]):
        await run(paris, "volume set db --fence data --group shop")
    for status in (await berlin.status(0), await paris.status(0)):
        assert (status.fence, status.group_name, status.epoch) == (FenceLevel.DATA, "shop", epoch + 1)

    assert "does not apply to active/passive" in await run(berlin, "volume set db --reads lease", status=2)
    await run(berlin, "pair split db")
    assert "only while it is in sync" in await run(berlin, "volume set db --fence never", status=2)


@pytest.mark.slow
async def test_move_of_an_active_active_primary_starts_with_a_planned_swap(sites: ManagedSites) -> None:
    """Unlike a handover, the swap holds the commands of the peer's hosts."""
    berlin = sites.berlin
    paris = sites.paris
    for name in ("db", "log"):
        await run(berlin, f"volume add {name} 4M --active-active --group shop")
    await run(berlin, "volume move db --site berlin --force")
    await until_protected(0, berlin, paris)
    assert [(await paris.status(lun)).role for lun in (0, 1)] == [PairRole.P_VOL] * 2
    assert "planned takeover" in paris.log and "handover" not in paris.log
