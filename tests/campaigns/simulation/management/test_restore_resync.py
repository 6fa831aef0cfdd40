"""The resync after ``backup restore`` skips the equal regions, and ends with equal replicas despite an interruption."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import Context
from functools import partial
from typing import Any
from unittest.mock import patch

import pytest

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.states import PairState
from target.backup.data_path.transfer import download
from target.backup.restore import point_source
from target.replication.data_path.comparison import copy_differences
from target.replication.resync import copy_task
from target.replication.resync.resync import Resync
from tests.campaigns.simulation.management.cell import OUTAGE_SECONDS, Fault
from tests.campaigns.simulation.management.steps import (
    GOOD_DATA,
    NEW_DATA,
    SETTLE_SECONDS,
    Scenario,
    back_up,
    fill,
    has_data,
    query,
)
from tests.campaigns.simulation.management.world import VAULT, World
from tests.support.operated_array import BLOCK

pytestmark = pytest.mark.sample("none")

CHANGED_DATA = ((NEW_DATA[:BLOCK] + GOOD_DATA[BLOCK : 6 * REGION_BYTES]) * 3)[: len(GOOD_DATA)]
"""The data of the recovery point, with one changed block in 3 of its 16 regions."""
FAULTS = (Fault.KILL_BERLIN, Fault.KILL_PARIS, Fault.POWER_BERLIN, Fault.POWER_PARIS, Fault.CUT_LINK)
VOLUMES = ("db", pytest.param("log", marks=pytest.mark.slow))


async def _inject_and_repair(world: World, fault: Fault) -> None:
    kind, _, site = fault.partition("-")
    if fault is Fault.CUT_LINK:
        world.set_connected("berlin", "paris", is_connected=False)
        await asyncio.sleep(OUTAGE_SECONDS)
        world.set_connected("berlin", "paris", is_connected=True)
    else:
        world.sites[site].freeze(loses_power=kind == "power")()
        await asyncio.sleep(OUTAGE_SECONDS)
        world.sites[site].start()


async def _run_with_fault(world: World, line: str, fault: Fault) -> None:
    """Run ``line``, and inject ``fault`` when its resync has copied some differences, but has flushed none."""
    repairs: list[asyncio.Task[None]] = []

    async def copy_and_inject(*arguments: Any) -> list[int]:
        skipped = await copy_differences(*arguments)
        if not repairs:
            repairs.append(world.loop.create_task(_inject_and_repair(world, fault), context=Context()))
        return skipped

    with patch.object(copy_task, "copy_differences", copy_and_inject):
        await world.pairvol(line)
        await asyncio.sleep(OUTAGE_SECONDS + SETTLE_SECONDS)
    assert repairs, "the resync has not compared the replicas"


@contextmanager
def _losing_vault_after_the_writes(world: World) -> Iterator[None]:
    async def download_and_kill(*arguments: Any, **options: Any) -> Any:
        await download(*arguments, **options)
        world.loop.call_soon(world.machines[VAULT].freeze(loses_power=False), context=Context())
        return await download(*arguments, **options)

    with patch.object(point_source, "download", download_and_kill):
        yield


def _read_replica(world: World, site: str, name: str) -> bytes:
    return (world.sites[site].disk.root / f"{name}.img").read_bytes()


async def _expect_at_both_sites(world: World, name: str, data: bytes) -> None:
    await world.must(f"pair wait {name} in-sync")
    assert [_read_replica(world, site, name) == data for site in world.sites] == [True, True]


async def restore_with_fault(name: str, fault: Fault, world: World) -> None:
    await back_up(world, name)
    await fill(world, name, CHANGED_DATA)
    await _run_with_fault(world, f"backup restore {name} latest --force", fault)
    await _expect_at_both_sites(world, name, GOOD_DATA)


async def abort_with_fault(name: str, fault: Fault | None, world: World) -> None:
    await back_up(world, name)
    await fill(world, name, CHANGED_DATA)
    with _losing_vault_after_the_writes(world):
        assert (await world.pairvol(f"backup restore {name} latest --force")).status
    assert _read_replica(world, "berlin", name).startswith(GOOD_DATA[:-REGION_BYTES])

    abort = f"backup restore {name} latest --abort --force"
    await (world.must(abort) if fault is None else _run_with_fault(world, abort, fault))
    await _expect_at_both_sites(world, name, CHANGED_DATA)
    assert await has_data(world, name, CHANGED_DATA)


@pytest.mark.suite("campaigns")
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("name", VOLUMES)
def test_fault_in_the_resync_leaves_the_point_at_both_sites(
    simulate: Callable[[Scenario], None], name: str, fault: Fault
) -> None:
    simulate(partial(restore_with_fault, name, fault))


@pytest.mark.suite("campaigns")
@pytest.mark.parametrize("fault", [None, *FAULTS])
@pytest.mark.parametrize("name", VOLUMES)
def test_abort_leaves_the_acknowledged_writes_at_both_sites(
    simulate: Callable[[Scenario], None], name: str, fault: Fault | None
) -> None:
    simulate(partial(abort_with_fault, name, fault))


async def restore_at_the_secondary(world: World) -> None:
    await world.must("volume add app 1M --active-passive")
    await world.must("snapshot create app one --site paris")
    await fill(world, "app", NEW_DATA)
    send_state = Resync._send_state

    async def send_state_late(resync: Resync, epoch: int, state: PairState) -> None:
        await asyncio.sleep(1)
        await send_state(resync, epoch, state)

    with patch.object(Resync, "_send_state", send_state_late):
        result = await query(world, "snapshot restore app one --force", "paris")
    assert (result["pairs"], result["notes"]) == ({"app": "in sync"}, [])


def test_swap_after_a_restore_waits_until_both_sites_are_in_sync(simulate: Callable[[Scenario], None]) -> None:
    simulate(restore_at_the_secondary)
