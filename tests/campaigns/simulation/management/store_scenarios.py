"""Stores that open late, or at another place. Each scenario starts with the volumes of ``invocations.SETUP``."""

import asyncio
import shutil

from tests.campaigns.simulation.management.advice_scenarios import _read_wwid
from tests.campaigns.simulation.management.steps import (
    BAD_DATA,
    GOOD_DATA,
    SETTLE_SECONDS,
    Scenario,
    expect_refusal,
    fill,
    has_data,
    list_advice,
    list_snapshots,
)
from tests.campaigns.simulation.management.world import World

SCENARIOS: list[Scenario] = []


def scenario(function: Scenario) -> Scenario:
    SCENARIOS.append(function)
    return function


async def _start_with_late_file(world: World, name: str, *sites: str) -> None:
    """Start ``sites`` with a directory in place of the file ``name``, and then put the file back."""
    files = [world.sites[site].disk.root / name for site in sites]
    for site, file in zip(sites, files, strict=True):
        file.rename(file.with_name("away"))
        file.mkdir()
        await world.sites[site].start_and_wait()
        assert world.sites[site].array.volumes.offline.volumes
    await asyncio.sleep(SETTLE_SECONDS)

    for file in files:
        file.rmdir()
        file.with_name("away").rename(file)
    await asyncio.sleep(SETTLE_SECONDS)


def _crash_both(world: World) -> None:
    for crash in [site.freeze(loses_power=False) for site in world.sites.values()]:
        crash()


@scenario
async def only_current_replica_is_served_once_its_store_and_bitmap_open(world: World) -> None:
    await world.sites["paris"].stop()
    await fill(world, "db", GOOD_DATA)
    for name in ("db.img", "db.bitmap"):
        await world.sites["berlin"].stop()
        await _start_with_late_file(world, name, "berlin")
        assert await has_data(world, "db", GOOD_DATA)


@scenario
async def late_replica_wins_the_tiebreak_against_a_dead_peer(world: World) -> None:
    await fill(world, "db", GOOD_DATA)
    _crash_both(world)
    await _start_with_late_file(world, "db.img", "berlin")
    assert await has_data(world, "db", GOOD_DATA)


@scenario
async def late_replica_serves_nothing_if_its_peer_has_continued(world: World) -> None:
    _crash_both(world)
    await world.sites["paris"].start_and_wait()
    await asyncio.sleep(SETTLE_SECONDS)
    await fill(world, "db", GOOD_DATA, "paris")
    await world.sites["paris"].stop()
    await _start_with_late_file(world, "db.img", "berlin")
    assert await has_data(world, "db", None)


@scenario
async def late_primary_without_an_arbiter_waits_for_its_peer(world: World) -> None:
    await fill(world, "log", GOOD_DATA)
    _crash_both(world)
    await _start_with_late_file(world, "log.img", "berlin")
    assert await has_data(world, "log", None)
    await world.sites["paris"].start_and_wait()
    await world.must("pair wait log in-sync")
    assert await has_data(world, "log", GOOD_DATA)


@scenario
async def pair_resumes_if_both_stores_are_late(world: World) -> None:
    await fill(world, "db", GOOD_DATA)
    _crash_both(world)
    await _start_with_late_file(world, "db.img", "berlin", "paris")
    await world.must("pair wait db protected")
    assert await has_data(world, "db", GOOD_DATA)


@scenario
async def moved_store_is_named_without_a_confirmation(world: World) -> None:
    berlin = world.sites["berlin"]
    for name in ("solo", "db"):
        old = berlin.disk.root / f"{name}.img"
        new = berlin.disk.root / f"new-{name}.img"
        await fill(world, name, GOOD_DATA)
        await world.must(f"snapshot create {name} of-{name}")
        wwid = _read_wwid(world, name)
        await berlin.stop()
        old.unlink()
        await berlin.start_and_wait()
        await asyncio.sleep(SETTLE_SECONDS)
        assert f"pairvol volume move {name} --file PATH" in await list_advice(world)

        command = f"volume move {name} --file {new}"
        if name == "solo":  # a replica would be rebuilt there
            await expect_refusal(world, command, "no such file; give the path to which you have moved the store")
        new.write_bytes(BAD_DATA)
        assert (await world.pairvol(command)).status and new.read_bytes() == BAD_DATA
        new.write_bytes(GOOD_DATA)
        await expect_refusal(world, command, f"mv {old}.snapshots {new}.snapshots")
        shutil.move(f"{old}.snapshots", f"{new}.snapshots")
        assert "is online" in await world.must(command)

        await world.must("pair wait db protected")
        assert await has_data(world, name, GOOD_DATA) and _read_wwid(world, name) == wwid
        assert f"of-{name}" in await list_snapshots(world)


@scenario
async def first_move_after_a_new_pairing_is_not_taken_for_a_repetition(world: World) -> None:
    await fill(world, "solo", GOOD_DATA)
    await world.must("volume set solo --active-active")
    await world.must("volume move solo --site berlin --force")
    await world.must("pair swap solo")
    await world.must("volume set solo --local --force")
    await world.must("volume set solo --active-active --force")

    for site in ("paris", "berlin"):
        command = f"volume move solo --site {site} --force"
        assert "solo.2.img is no longer used" in await world.must(command)
        assert "already replaced" in await world.must(command)


@scenario
async def refused_move_of_a_local_volume_names_the_next_step(world: World) -> None:
    new = world.sites["berlin"].disk.root / "new.img"
    await expect_refusal(world, "volume move solo --site berlin", "give the new path with --file")
    await expect_refusal(world, f"volume move solo --file {new}", "rename or disconnect the original")


@scenario
async def file_that_is_deleted_in_use_is_reported_until_its_data_is_rescued(world: World) -> None:
    berlin = world.sites["berlin"]
    await fill(world, "solo", GOOD_DATA)
    file = (berlin.disk.root / "solo.img").rename(berlin.disk.root / "renamed.img")
    await asyncio.sleep(SETTLE_SECONDS)
    assert "was deleted" not in (await world.pairvol("health")).output

    file.unlink()
    move = f"volume move solo --file {berlin.disk.root / 'new.img'}"
    await expect_refusal(world, move, "do not stop the array")
    await asyncio.sleep(SETTLE_SECONDS)
    health = await world.pairvol("health")
    assert health.status == 1 and "the volume file at berlin was deleted while in use" in health.output

    await world.must("volume set solo --active-active")
    await world.must("pair wait solo protected")
    await world.must(f"{move} --accept redundancy:solo --accept snapshots:solo")
    assert "was deleted" not in (await world.pairvol("health")).output
    await berlin.stop()
    await berlin.start_and_wait()
    await world.must("pair wait solo protected")
    assert await has_data(world, "solo", GOOD_DATA)
