"""``backup restore`` in place, on volumes that are offline, stale, unreadable or short of space, and its interruptions.

Each scenario starts with the volumes of ``invocations.SETUP``, and asserts its expectations.
"""

import asyncio
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import Context
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

from storage_model.errors import UserError
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.request import PairRequest
from storage_model.pair.restored_wwid import is_restored_wwid
from storage_model.volume import Buffer, MediumFailure, SpaceExhausted
from target.backup.data_path import transfer
from target.backup.restore import in_place as backup_in_place
from target.backup.restore import new_volumes as restored_volumes
from target.backup.restore import point_source
from target.backup.restore.damaged_volumes import take_over
from target.backup.vault.setup import init_vault
from target.management.execution import space
from target.management.execution.scheduled_job import REFRESH_SECONDS
from target.management.setup.commands import SiteOptions
from target.replication.replica import record_changes
from target.snapshots.chain import SnapshotChain
from target.snapshots.rollback import SnapshotRollback
from target.snapshots.snapshot_table import SnapshotTable
from target.volumes.file_volume import FileVolume
from target.volumes.linux.file_system import PageCache
from tests.campaigns.simulation.management.invocations import NODE
from tests.campaigns.simulation.management.state_disk import Image, read_image
from tests.campaigns.simulation.management.steps import (
    BAD_DATA,
    GOOD_DATA,
    NEW_DATA,
    SETTLE_SECONDS,
    SIZE_BYTES,
    Scenario,
    back_up,
    expect_loss,
    expect_refusal,
    fill,
    find_advice,
    has_data,
    kill,
    list_advice,
    list_kinds,
    list_points,
    list_snapshots,
    lose_file,
    query,
)
from tests.campaigns.simulation.management.world import MACHINES, START_SECONDS, VAULT, Site, World
from tests.support.operated_array import BLOCK

SCENARIOS: list[Scenario] = []
_HOUR_SECONDS = 3600


def scenario(function: Scenario) -> Scenario:
    SCENARIOS.append(function)
    return function


def _limit_space(free_bytes: int) -> Any:
    return patch.object(space, "_measure", lambda path: (0, free_bytes))


def _filling_side_files(world: World, name: str) -> Any:
    files = world.sites["berlin"].array.volumes[name].side_files
    return patch.object(files, "check_space", side_effect=SpaceExhausted("the disk is full"))


@contextmanager
def _losing_vault_midway(world: World) -> Iterator[None]:
    """Kill the vault when a restore has written its markers, and starts to copy."""
    download = vars(point_source)["download"]

    async def kill_and_download(*arguments: Any, **options: Any) -> Any:
        world.loop.call_soon(world.machines[VAULT].freeze(loses_power=False), context=Context())
        return await download(*arguments, **options)

    with patch.object(point_source, "download", kill_and_download):
        yield


async def _interrupt(world: World, name: str, point: str = "latest") -> None:
    with _losing_vault_midway(world):
        reply = await world.pairvol(f"backup restore {name} {point} --force")
    assert reply.status and "the volumes stay not ready" in reply.error, reply


@scenario
async def overwritten_data_is_kept_as_a_snapshot_and_both_sites_change(world: World) -> None:
    await back_up(world, "db")
    assert "as the snapshot before-restore" in await world.must("backup restore db latest --dry-run", "paris")
    await world.must("backup restore db latest --force", "paris")
    assert [(each.disk.root / "db.img").read_bytes() == GOOD_DATA for each in world.sites.values()] == [True, True]
    await world.must("snapshot restore db before-restore --force", "paris")
    assert await has_data(world, "db", BAD_DATA)


@scenario
async def one_volume_of_a_group_is_restored_alone(world: World) -> None:
    await world.must("volume add wal 1M --active-active --group db")
    await back_up(world, "db", "db", "wal")
    assert "group db is no longer consistent" in (await world.pairvol("backup restore wal latest")).error
    await world.must("backup restore wal latest --force")
    assert await has_data(world, "wal", GOOD_DATA, "paris") and await has_data(world, "db", BAD_DATA, "paris")


@scenario
async def volume_that_joined_the_group_later_needs_its_own_confirmation(world: World) -> None:
    await back_up(world, "db")
    await world.must("snapshot create db nightly")
    await world.must("volume add wal 1M --active-active --group db")

    for restore in ("snapshot restore db nightly", "backup restore db latest"):
        usual = f"{restore} --accept data:db --accept host_disk:db"
        refusal = await world.pairvol(f"{usual} --accept data:db/wal")  # which is for a snapshot of that name
        assert refusal.status and "wal is not restored" in refusal.error, refusal
        await world.must(f"{usual} --accept data:db+wal")
    assert await has_data(world, "db", GOOD_DATA)


@scenario
async def restore_without_space_is_refused_until_the_snapshots_are_deleted(world: World) -> None:
    await back_up(world, "solo")
    await world.must("snapshot schedule solo --every 52w --keep 1")
    await asyncio.sleep(START_SECONDS)
    await world.must("snapshot create solo mine")
    with _limit_space(0):
        await expect_refusal(world, "backup restore solo latest --force", "not enough space")
        await world.must("snapshot delete solo mine --force")
        await expect_refusal(world, "backup restore solo latest --force", "not enough space")
        (scheduled,) = await list_snapshots(world)
        await world.must(f"snapshot delete solo {scheduled} --force")
        assert "no snapshot keeps the present data of solo" in await world.must("backup restore solo latest --dry-run")
        with _filling_side_files(world, "solo"):
            await world.must("backup restore solo latest --force")
    assert await has_data(world, "solo", GOOD_DATA)
    assert await list_snapshots(world) == []


@scenario
async def offline_volume_gets_a_new_store_as_health_advises(world: World) -> None:
    await back_up(world, "solo")
    await lose_file(world, "berlin", "solo")
    await find_advice(world, "backup restore solo latest --accept data:solo ")
    with _limit_space(SIZE_BYTES // 2):
        await expect_refusal(world, "backup restore solo latest --force", "not enough space")
    await world.must("backup restore solo latest --force")
    assert await has_data(world, "solo", GOOD_DATA)


@scenario
async def foreign_store_is_overwritten_only_if_it_is_named(world: World) -> None:
    await back_up(world, "solo")
    await world.sites["berlin"].stop()
    (path := world.sites["berlin"].disk.root / "solo.img").unlink()
    path.write_bytes(foreign := b"f" * SIZE_BYTES)
    world.sites["berlin"].start()
    await asyncio.sleep(START_SECONDS)
    await world.must("backup restore solo latest --force")
    assert await has_data(world, "solo", GOOD_DATA) and path.read_bytes() == foreign
    assert f"the data in {path} is overwritten" in await world.must(
        f"backup restore solo latest --file {path} --dry-run"
    )
    path.chmod(0o644)
    await world.must(f"backup restore solo latest --file {path} --force")
    assert path.stat().st_mode & 0o777 == 0o600
    assert await has_data(world, "solo", GOOD_DATA) and path.read_bytes() == GOOD_DATA


@scenario
async def store_that_has_become_empty_is_filled_again(world: World) -> None:
    await back_up(world, "solo")
    await world.sites["berlin"].stop()
    for size_bytes in (0, SIZE_BYTES):
        os.truncate(path := world.sites["berlin"].disk.root / "solo.img", size_bytes)
    world.sites["berlin"].start()
    await asyncio.sleep(START_SECONDS)
    assert await has_data(world, "solo", None)
    await world.must("backup restore solo latest --force")
    assert await has_data(world, "solo", GOOD_DATA) and path.read_bytes() == GOOD_DATA


@scenario
async def disk_that_has_lost_writes_is_rewritten_in_full(world: World) -> None:
    await back_up(world, "solo")
    await fill(world, "solo", GOOD_DATA)
    store = world.sites["berlin"].array.volumes["solo"].store
    assert isinstance(store, FileVolume)

    async def lose_write() -> None:
        store.unflushed.set_lost([(0, BLOCK)])

    await world.sites["berlin"].process.start(lose_write())
    assert (await query(world, "backup restore solo latest --force"))["restored"]["restored_bytes"] == SIZE_BYTES
    assert await has_data(world, "solo", GOOD_DATA) and not store.has_lost_writes


@scenario
async def wwid_is_kept_on_request_also_on_a_new_store(world: World) -> None:
    await back_up(world, "solo")
    for _ in range(2):
        restored = (await query(world, "backup restore solo latest --keep-wwid --force"))["restored"]
        assert restored["wwids"] == restored["old_wwids"]
        assert await has_data(world, "solo", GOOD_DATA)
        if (world.sites["berlin"].disk.root / "solo.img").exists():
            await lose_file(world, "berlin", "solo")


@scenario
async def last_point_before_a_restore_that_keeps_the_wwid_is_held(world: World) -> None:
    await back_up(world, "log")
    await world.must("backup add log --every 1h")
    await world.must("backup vault --keep 1 --force", VAULT)
    await world.must("snapshot create log mine")
    await fill(world, "log", b"n" * SIZE_BYTES)
    held = []
    for restore, site in (("backup restore log latest", "paris"), ("snapshot restore log mine", "berlin")):
        world.skip_time(_HOUR_SECONDS)
        await asyncio.sleep(START_SECONDS)
        held.append(max(await list_points(world, "log")))
        await world.must(f"{restore} --keep-wwid --force", site)  # berlin sends the next point in both cases
    for _ in range(2):
        world.skip_time(_HOUR_SECONDS)
        await asyncio.sleep(START_SECONDS)
    points = await list_points(world, "log")
    reason = "held as the last point before log was restored, replaced or removed"
    assert [points.get(each) for each in held] == [reason, reason], points
    assert len(points) == 3 and not await list_advice(world)


@scenario
async def unreadable_blocks_are_overwritten(world: World) -> None:
    await back_up(world, "solo")
    await fill(world, "solo", GOOD_DATA)
    snapshot_filter = world.sites["berlin"].array.volumes["solo"].filter
    read = snapshot_filter.read

    async def read_with_bad_block(offset_bytes: int, length_bytes: int) -> Buffer:
        if offset_bytes <= REGION_BYTES < offset_bytes + length_bytes:
            raise MediumFailure("unrecovered read error")
        return await read(offset_bytes, length_bytes)

    with patch.object(snapshot_filter, "read", read_with_bad_block):
        for name in ("read_now", "readv_now", "submit_reads"):
            setattr(snapshot_filter, name, lambda *arguments: None)
        restored = (await query(world, "backup restore solo latest --force"))["restored"]
    assert restored["restored_bytes"] == 2 * REGION_BYTES, "the bad region, and that of the marker"


@scenario
async def lost_replica_is_not_restored_while_the_peer_has_one(world: World) -> None:
    await back_up(world, "log")
    await lose_file(world, "berlin", "log")
    await expect_refusal(world, "backup restore log latest --force", "run pairvol volume move log --site berlin")
    await world.must("backup restore log latest --force", "paris")
    await world.must("volume move log --site berlin --force")
    assert await has_data(world, "log", GOOD_DATA, "paris")
    assert (world.sites["berlin"].disk.root / "log.2.img").read_bytes() == GOOD_DATA


@scenario
async def group_is_restored_after_the_loss_of_all_its_disks(world: World) -> None:
    await world.must("volume add wal 1M --active-active --group db")
    await back_up(world, "db", "db", "wal")
    for site in world.sites:
        await lose_file(world, site, "db", "wal")
    assert "berlin takes over db, wal" in (await world.pairvol("backup restore db latest")).error
    await world.must("backup restore db latest --force")
    assert await has_data(world, "db", GOOD_DATA) and await has_data(world, "wal", GOOD_DATA)


@scenario
async def disk_that_fails_while_the_peer_is_lost_is_replaced(world: World) -> None:
    await back_up(world, "db")
    await kill(world, "paris")
    (world.sites["berlin"].disk.root / "db.img").unlink()
    await world.must("backup restore db latest --force")
    assert await has_data(world, "db", GOOD_DATA)


@scenario
async def fenced_replica_takes_over_and_the_returning_peer_does_not_undo_that(world: World) -> None:
    await back_up(world, "db")
    world.set_connected("berlin", "paris", is_connected=False)
    await asyncio.sleep(SETTLE_SECONDS)
    await fill(world, "db", b"n" * SIZE_BYTES)
    await kill(world, "berlin")
    assert "both sites accept writes" in (await world.pairvol("backup restore db latest", "paris")).error
    assert "paris has taken over" in await world.must("backup restore db latest --force", "paris")
    world.set_connected("berlin", "paris", is_connected=True)
    world.sites["berlin"].start()
    await asyncio.sleep(SETTLE_SECONDS)
    assert await has_data(world, "db", GOOD_DATA, "paris")
    await world.must("pair resync db --from paris --force --wait", "paris")
    assert await has_data(world, "db", GOOD_DATA)


@scenario
async def restore_of_one_volume_names_the_others_that_its_takeover_includes(world: World) -> None:
    await world.must("volume add wal 1M --active-active --group db")
    await back_up(world, "db", "db", "wal")
    world.set_connected("berlin", "paris", is_connected=False)
    await asyncio.sleep(SETTLE_SECONDS)
    await kill(world, "berlin")

    restore = "backup restore wal latest"
    assert "any writes to db that only berlin has are missing" in (await world.pairvol(restore, "paris")).error
    await world.must(f"{restore} --force", "paris")

    assert await has_data(world, "wal", GOOD_DATA, "paris") and await has_data(world, "db", BAD_DATA, "paris")


@scenario
async def force_does_not_take_over_from_a_peer_that_may_be_running(world: World) -> None:
    await back_up(world, "log")
    world.set_connected("berlin", "paris", is_connected=False)
    await asyncio.sleep(SETTLE_SECONDS)
    restore = "backup restore log latest --force"
    await expect_refusal(world, restore, "the witness shows that berlin is running", "paris")
    world.network.block(MACHINES["paris"], world.etcd.machine.name)
    await expect_refusal(world, restore, "no witness shows whether berlin is running", "paris")
    assert await has_data(world, "log", BAD_DATA)
    assert (world.sites["paris"].disk.root / "log.img").read_bytes() == BAD_DATA
    await kill(world, "berlin")
    await world.must(f"{restore} --takeover", "paris")
    assert await has_data(world, "log", GOOD_DATA, "paris")


@scenario
async def half_restored_volume_is_not_used_and_continues_when_the_vault_is_back(world: World) -> None:
    await back_up(world, "log")
    await _interrupt(world, "log")
    world.sites["berlin"].freeze(loses_power=True)()
    world.sites["berlin"].start()
    await asyncio.sleep(SETTLE_SECONDS)
    assert await has_data(world, "log", None)
    assert any(each.startswith("pairvol backup restore log 20") for each in await list_advice(world))
    assert (await world.pairvol("pair resync log --force")).status
    assert (await world.pairvol("snapshot create log now")).status
    assert (world.sites["paris"].disk.root / "log.img").read_bytes() == BAD_DATA
    world.machines[VAULT].start()
    await asyncio.sleep(SETTLE_SECONDS)
    assert await has_data(world, "log", GOOD_DATA)
    assert (world.sites["paris"].disk.root / "log.img").read_bytes() == GOOD_DATA


@scenario
async def restore_without_its_vault_is_aborted_or_replaced_by_its_snapshot(world: World) -> None:
    await back_up(world, "log")
    for way_out in ("backup restore log latest --abort --force", "snapshot restore log before-restore --force"):
        await _interrupt(world, "log")
        await world.must(way_out)
        world.machines[VAULT].start()
        await asyncio.sleep(SETTLE_SECONDS)
        assert await has_data(world, "log", BAD_DATA)
        await world.must("pair wait log in-sync")


@scenario
async def point_outlasts_the_retention_until_its_interrupted_restore_has_ended(world: World) -> None:
    await back_up(world, "solo")
    (point,) = await list_points(world, "solo")
    world.skip_time(_HOUR_SECONDS)
    await world.must("backup run solo")
    await _interrupt(world, "solo", point)
    await world.sites["berlin"].stop()
    world.skip_time(_HOUR_SECONDS)
    await world.machines[VAULT].start_and_wait()
    await world.must("backup vault --keep 1 --force", VAULT)
    assert (await list_points(world, "solo")).get(point) == "held for a restore at berlin"
    await expect_loss(world, "backup promote solo", "berlin has begun to restore solo", VAULT)
    world.sites["berlin"].start()
    await asyncio.sleep(SETTLE_SECONDS)
    assert await has_data(world, "solo", GOOD_DATA)
    assert not (await list_points(world, "solo")).get(point)


@scenario
async def vault_reports_a_restore_that_its_site_has_not_continued(world: World) -> None:
    await back_up(world, "solo")
    (point,) = await list_points(world, "solo")
    await _interrupt(world, "solo")
    await world.sites["berlin"].stop()
    await world.machines[VAULT].start_and_wait()
    assert "restore_unfinished" not in await list_kinds(world, VAULT)
    world.skip_time(31 * 24 * _HOUR_SECONDS)
    await asyncio.sleep(START_SECONDS)
    await find_advice(world, f"backup release solo {point} --accept snapshots:solo --accept data:solo ", VAULT)
    assert len(await list_advice(world, VAULT)) == 1
    await world.must(f"backup release solo {point} --force", VAULT)
    assert not await list_advice(world, VAULT)


@scenario
async def restore_names_the_writes_to_a_promotion_until_that_is_removed(world: World) -> None:
    await back_up(world, "solo")
    await world.must("backup promote solo", VAULT)
    await asyncio.sleep(SETTLE_SECONDS)  # it is flattened
    loss = "oslo serves solo from a promotion"
    await expect_loss(world, "backup restore solo latest", loss)
    reply = await world.pairvol("backup restore solo latest --force")
    assert reply.status == 0 and loss in reply.output + reply.error
    await world.must("backup restore solo latest --as copy")
    await world.must("volume remove solo --erase --force")
    token = (await query(world, "backup vault", VAULT))["token"]
    await expect_loss(world, f"backup restore solo latest --vault {token}", loss)
    await world.must("volume remove solo --erase --force", VAULT)
    await world.must(f"backup restore solo latest --vault {token}")


async def _promote_group(world: World) -> None:
    """Back up the group shop, which has the volumes a and b, stop its site, and promote it."""
    for name in "ab":
        await world.must(f"volume add {name} 1M --local --group shop")
    await back_up(world, "shop", "a", "b")
    await world.sites["berlin"].stop()
    assert "(vault oslo) is promoted" in await world.must("backup promote shop", VAULT)
    await asyncio.sleep(SETTLE_SECONDS)


async def _back_up_promotion(world: World) -> None:
    """Write to the promoted volume b, and back up its group to the new vault rome."""
    with TemporaryDirectory() as directory, patch("os.fsync"):  # no simulated machine runs the setup
        init_vault(Path(directory), SiteOptions("rome", MACHINES["rome"]), None, None)
        image = read_image(Path(directory))
    world.machines["rome"] = Site(world, "rome", world.machines[VAULT].disk.root.parent, image)
    await world.machines["rome"].start_and_wait()
    await fill(world, "b", NEW_DATA, VAULT)
    token = (await query(world, "backup vault", "rome"))["token"]
    await world.must(f"backup add shop {token} --every 52w", VAULT)
    await asyncio.sleep(START_SECONDS)


@scenario
async def volume_has_the_same_points_at_all_vaults_in_list_verify_and_restore(world: World) -> None:
    await _promote_group(world)
    await _back_up_promotion(world)
    await world.must("volume remove b --erase --force", VAULT)
    assert "(vault rome) restored" in await world.must("backup restore b latest", VAULT)
    assert await has_data(world, "b", NEW_DATA, VAULT)
    old, new = (await query(world, "backup list b", VAULT))["points"]
    assert [old["vault"], new["vault"]] == [VAULT, "rome"]
    assert [each["id"] for each in (await query(world, "backup verify b", VAULT))["points"]] == [old["id"], new["id"]]
    await world.must(f"backup restore b {new['point']} --as new", VAULT)
    assert await has_data(world, "new", NEW_DATA, VAULT)

    await world.machines["rome"].stop()
    await expect_refusal(world, "backup restore b latest --as other", "vault rome", VAULT)
    await world.must(f"backup restore b {old['point']} --as old", VAULT)
    assert await has_data(world, "old", GOOD_DATA, VAULT)

    await world.machines["rome"].start_and_wait()
    await world.sites["berlin"].start_and_wait()
    await world.must("backup run shop")
    await expect_refusal(world, "backup restore b latest --as other", "several vaults have points of b", VAULT)


@scenario
async def advice_for_an_overdue_source_keeps_the_backup_that_the_vault_sends(world: World) -> None:
    await _promote_group(world)
    await _back_up_promotion(world)
    await world.must("backup expect shop --every 1s", VAULT)
    await asyncio.sleep(2 * SETTLE_SECONDS)
    await world.must((await list_advice(world, VAULT))[-1].removeprefix("pairvol "), VAULT)
    assert not await list_advice(world, VAULT)
    await world.must("backup run shop", VAULT)
    assert "run there: pairvol backup remove shop --received" in await world.must("backup remove shop --force", VAULT)


@scenario
async def old_site_and_vault_report_a_promotion_until_it_is_removed(world: World) -> None:
    await _promote_group(world)
    await world.sites["berlin"].start_and_wait()
    await asyncio.sleep(START_SECONDS)
    assert "backup_promoted" in await list_kinds(world, "berlin") - await list_kinds(world, VAULT)
    point = (await query(world, "backup run shop"))["point"]
    await asyncio.sleep(START_SECONDS)
    assert "backup_promoted" in await list_kinds(world, VAULT)
    for line, site in (("restore shop latest --force", VAULT), ("restore a latest --as copy", "berlin")):
        await expect_refusal(world, f"backup {line}", "shop was promoted at oslo, and berlin has sent points", site)
    await world.must(f"backup restore a {point} --as copy", VAULT)
    assert await has_data(world, "copy", BAD_DATA, VAULT)
    for name in "ab":
        await world.must(f"volume remove {name} --erase --force", VAULT)
    await asyncio.sleep(SETTLE_SECONDS)
    assert "backup_promoted" not in await list_kinds(world, "berlin") | await list_kinds(world, VAULT)
    await world.must("backup restore shop latest --force")


@scenario
async def promoted_group_can_be_backed_up_to_its_own_vault(world: World) -> None:
    await _promote_group(world)
    token = (await query(world, "backup vault", VAULT))["token"]
    await world.must(f"backup add shop {token} --every 52w --force", VAULT)
    await world.must("backup run shop", VAULT)
    await asyncio.sleep(SETTLE_SECONDS)
    assert "backup_promoted" not in await list_kinds(world, VAULT)
    await world.must("backup restore shop latest --force", VAULT)


async def _accept_other_disk(world: World) -> None:
    await back_up(world, "solo")
    await lose_file(world, "berlin", "solo")
    (world.sites["berlin"].disk.root / "solo.img").write_bytes(NEW_DATA)
    await world.must("config reload")
    await world.must("volume accept solo --force")


@scenario
async def health_does_not_advise_the_restore_that_has_just_ended(world: World) -> None:
    await _accept_other_disk(world)
    await world.must("backup run solo")
    await asyncio.sleep(START_SECONDS)
    restore = next(each for each in await list_advice(world) if "backup restore" in each)
    await world.must(restore.removeprefix("pairvol "))
    assert not await list_kinds(world, "berlin") & {"backup_newer", "schedule_failed"}


@scenario
async def advice_to_keep_the_data_of_the_site_ends_the_finding(world: World) -> None:
    await _accept_other_disk(world)
    await asyncio.sleep(SETTLE_SECONDS)
    _, *keep = await list_advice(world)
    for command, site in zip(keep, ("berlin", VAULT), strict=True):
        await world.must(command.removeprefix("pairvol "), site)
    await asyncio.sleep(SETTLE_SECONDS)
    assert not await list_advice(world) and not await list_advice(world, VAULT)


async def _empty_served_store(world: World) -> str:
    """Back up solo, let another program empty its store, and return the name of the good point."""
    await back_up(world, "solo")
    await world.must("backup add solo --every 1h")
    await world.must("backup vault --keep 1 --force", VAULT)
    await fill(world, "solo", GOOD_DATA)
    world.skip_time(_HOUR_SECONDS)
    await asyncio.sleep(START_SECONDS)
    with (world.sites["berlin"].disk.root / "solo.img").open("r+b") as store:
        store.write(bytes(SIZE_BYTES))
    return max(await list_points(world, "solo"))


async def _expect_one_break(world: World, good: str) -> None:
    for _ in range(3):
        world.skip_time(_HOUR_SECONDS)
        await asyncio.sleep(START_SECONDS)
    points = await list_points(world, "solo")
    assert points.get(good) == "held as the last point before a break" and len(points) == 2, points
    await find_advice(world, f"backup restore solo {good} --accept data:solo ")


@scenario
async def store_that_is_emptied_under_an_idle_volume_breaks_the_history(world: World) -> None:
    with patch.object(transfer, "FULL_COMPARISON_SECONDS", 0):
        await _expect_one_break(world, await _empty_served_store(world))
    await world.must("backup restore solo latest --force")
    assert await has_data(world, "solo", GOOD_DATA)


@scenario
async def emptied_store_breaks_the_history_although_it_is_written_and_restarted_first(world: World) -> None:
    good = await _empty_served_store(world)
    berlin = world.sites["berlin"]
    await berlin.process.start(berlin.array.volumes["solo"].filter.write(0, NEW_DATA[:BLOCK]))
    await berlin.stop()
    await berlin.start_and_wait()
    await _expect_one_break(world, good)


async def _take_over_twice(world: World, newest: str, stale: str) -> None:
    """Back up db, and let the site ``newest`` write alone. Then let ``stale`` take over, which fences the other."""
    await back_up(world, "db")
    await world.must("pair swap db", stale)
    await world.must("pair wait db protected")
    await kill(world, stale)
    await fill(world, "db", NEW_DATA, newest)
    await kill(world, newest)
    await world.sites[stale].start_and_wait()
    await asyncio.sleep(SETTLE_SECONDS)
    await world.must("pair takeover db --force --incomplete", stale)
    await world.sites[newest].start_and_wait()
    await asyncio.sleep(SETTLE_SECONDS)
    assert "rolled_back" in await list_kinds(world, newest)


async def _keep_data_after_two_takeovers(world: World, site: str) -> None:
    (advice,) = (each for each in await list_advice(world, site) if "paircreate" in each)
    for command in advice.split(" && "):
        await world.must(command.removeprefix("pairvol "), site)
    await asyncio.sleep(SETTLE_SECONDS)


async def _check_fenced_site_continues_the_history(world: World, newest: str, stale: str) -> None:
    await _take_over_twice(world, newest, stale)
    assert "backup_newer" not in await list_kinds(world, newest)
    await _keep_data_after_two_takeovers(world, newest)
    assert "backup_newer" not in await list_kinds(world, newest)
    await world.must("backup run db", newest)
    await world.must("backup restore db latest --as copy", newest)
    assert await has_data(world, "copy", NEW_DATA, newest)


@scenario
async def vault_is_not_newer_than_the_creator_of_a_pair_that_a_second_takeover_has_fenced(world: World) -> None:
    await _check_fenced_site_continues_the_history(world, "berlin", "paris")


@scenario
async def vault_is_not_newer_than_the_other_site_of_a_pair_that_a_second_takeover_has_fenced(world: World) -> None:
    await _check_fenced_site_continues_the_history(world, "paris", "berlin")


@scenario
async def vault_is_newer_than_a_fenced_site_whose_store_has_changed(world: World) -> None:
    await _take_over_twice(world, "paris", "berlin")
    paris = world.sites["paris"]
    await paris.stop()
    (paris.disk.root / "db.img").write_bytes(BAD_DATA)
    await paris.start_and_wait()
    await world.pairvol("volume accept db --force", "paris")
    await asyncio.sleep(SETTLE_SECONDS)
    assert "backup_newer" in await list_kinds(world, "paris")


@scenario
async def backup_of_one_member_names_the_rest_of_its_group(world: World) -> None:
    token = await world.start_vault()
    for name in "ab":
        await world.must(f"volume add {name} 1M --local --group shop")
    assert "note: no backup has b of group shop" in await world.must(f"backup add a {token}")
    assert "note:" not in await world.must(f"backup add b {token}")


@scenario
async def output_states_only_what_the_site_knows(world: World) -> None:
    await back_up(world, "solo")
    assert "newest point of each backup" in await world.must("backup list")
    assert "newest point of each backup" not in await world.must("backup list solo")
    assert "site token" not in await world.must("backup restore solo latest --as copy")
    await lose_file(world, "berlin", "solo")
    await expect_loss(world, "backup restore solo latest", "are lost (if there were any)")


@scenario
async def resumed_restore_waits_for_space_instead_of_losing_snapshots(world: World) -> None:
    await back_up(world, "solo")
    await world.must("snapshot create solo mine")
    await _interrupt(world, "solo")
    with _filling_side_files(world, "solo") as check_space:
        world.machines[VAULT].start()
        await asyncio.sleep(SETTLE_SECONDS)
        assert check_space.called and await has_data(world, "solo", None)
    await asyncio.sleep(SETTLE_SECONDS)
    assert await has_data(world, "solo", GOOD_DATA)
    assert sorted(await list_snapshots(world)) == ["before-restore", "mine"]


@scenario
async def resumed_restore_takes_the_snapshot_again_while_the_failed_one_is_being_removed(world: World) -> None:
    async def crash(*arguments: object) -> None:
        world.loop.call_soon(world.sites["berlin"].freeze(loses_power=False), context=Context())
        await asyncio.sleep(START_SECONDS)

    await back_up(world, "solo")
    with patch.object(SnapshotTable, "change_state", crash):  # the snapshot stays in CREATING
        assert (await world.pairvol("backup restore solo latest --force")).status

    with patch.object(SnapshotChain, "remove", side_effect=MediumFailure("the disk is busy")):
        world.sites["berlin"].start()
        await asyncio.sleep(SETTLE_SECONDS)
    assert await has_data(world, "solo", GOOD_DATA)

    await world.must("snapshot restore solo before-restore --force")
    assert await has_data(world, "solo", BAD_DATA)


@scenario
async def half_restored_data_never_keeps_the_wwid(world: World) -> None:
    await back_up(world, "solo")
    old_wwid = (volume := world.sites["berlin"].array.volumes["solo"]).wwid
    with _losing_vault_midway(world):
        assert (await world.pairvol("backup restore solo latest --force --keep-wwid")).status
    await world.must("backup restore solo latest --abort --force")
    assert volume.wwid != old_wwid and not is_restored_wwid(volume.wwid)


@scenario
async def crash_between_two_takeovers_leaves_no_volume_held(world: World) -> None:
    async def take_over_one(context: Any, names: Any) -> None:
        await take_over(context, ["log"])
        world.loop.call_soon(world.sites["berlin"].freeze(loses_power=True), context=Context())
        await asyncio.sleep(START_SECONDS)

    await world.must("volume add wal 1M --active-passive --group log")
    await back_up(world, "log", "log", "wal")
    await kill(world, "paris")
    await lose_file(world, "berlin", "log", "wal")
    with patch.object(backup_in_place, "take_over", take_over_one):
        await world.pairvol("backup restore log latest --force")
    world.sites["berlin"].start()
    await asyncio.sleep(SETTLE_SECONDS)
    assert await has_data(world, "log", GOOD_DATA) and await has_data(world, "wal", None)
    await world.must("backup restore log latest --force")
    assert await has_data(world, "wal", GOOD_DATA)


@scenario
async def repeated_restore_of_a_group_covers_its_missing_and_its_existing_volumes(world: World) -> None:
    download = vars(restored_volumes)["download_point"]

    async def download_late(*arguments: Any, **options: Any) -> Any:
        await asyncio.sleep(SETTLE_SECONDS)
        return await download(*arguments, **options)

    await world.must("volume add wal 1M --active-active --group db")
    await back_up(world, "db", "db", "wal")
    await world.must("volume remove wal --erase --force")
    with patch.object(restored_volumes, "download_point", download_late):
        with patch.object(backup_in_place, "_prepare", side_effect=UserError("the vault is lost")):
            assert (await world.pairvol("backup restore db latest --force")).status
        assert "all writes to db since" in (await world.pairvol("backup restore db latest")).error
        assert "complete the restore" in await world.must("backup restore db latest --dry-run")
        await world.must("backup restore db latest --force")
    assert await has_data(world, "db", GOOD_DATA) and await has_data(world, "wal", GOOD_DATA)


@scenario
async def refusal_names_a_first_step_if_both_replicas_are_rolled_back(world: World) -> None:
    await back_up(world, "log")
    for site in world.sites.values():
        replica = site.array.volumes.list_controls(["log"])[0].replica
        await site.process.start(record_changes.save_quarantined(replica, {replica.identity.serial}))
    for site in world.sites.values():
        await site.stop()
    for site in world.sites.values():
        site.start()
    await asyncio.sleep(SETTLE_SECONDS)
    await expect_refusal(world, "backup restore log latest --force", "pairvol pair resync log --from berlin")
    refusal = (await world.pairvol("backup restore log latest --force", "paris")).error
    await world.must(refusal.rpartition("pairvol ")[2].strip() + " --force", "paris")
    await world.must("backup restore log latest --force", "paris")
    assert [(each.disk.root / "log.img").read_bytes() == GOOD_DATA for each in world.sites.values()] == [True, True]


@scenario
async def refusal_names_a_first_step_if_both_disks_have_failed(world: World) -> None:
    await back_up(world, "log")
    for site in world.sites.values():
        replica = site.array.volumes.list_controls(["log"])[0].replica
        await site.process.start(record_changes.save_lost_writes(replica, [replica.identity.serial]))
        await site.process.start(replica.group.suspend(replica, "the disk has failed"))
    await asyncio.sleep(SETTLE_SECONDS)
    await expect_refusal(world, "backup restore log latest --force", "stop the array at berlin", "paris")
    await expect_refusal(world, "backup restore log latest --force", "stop the array at paris")
    await world.sites["paris"].stop()
    await world.must("backup restore log latest --force")
    world.sites["paris"].start()
    await asyncio.sleep(SETTLE_SECONDS)
    await world.must("volume move log --site paris --force")
    assert await has_data(world, "log", GOOD_DATA) and await has_data(world, "log", GOOD_DATA, "paris")


@scenario
async def move_starts_its_resync_if_the_kernel_cannot_report_dirty_pages(world: World) -> None:
    await fill(world, "log", GOOD_DATA)
    with patch.object(PageCache, "is_clean", return_value=False):  # as before Linux 6.5
        await world.must("volume move log --site paris --force")
    assert await has_data(world, "log", GOOD_DATA, "paris")


@scenario
async def restored_state_directory_does_not_repeat_a_restore_over_later_writes(world: World) -> None:
    berlin = world.sites["berlin"]
    await back_up(world, "solo")
    await _interrupt(world, "solo")
    during = read_image(berlin.disk.root)
    world.machines[VAULT].start()
    await asyncio.sleep(SETTLE_SECONDS)
    await fill(world, "solo", later := b"l" * SIZE_BYTES)
    await berlin.stop()
    berlin.disk.replace_contents(during | {"solo.img": read_image(berlin.disk.root)["solo.img"]})
    berlin.start()
    await asyncio.sleep(SETTLE_SECONDS)
    assert (berlin.disk.root / "solo.img").read_bytes() == later


@scenario
async def interrupted_restore_never_serves_the_new_store_of_a_local_volume(world: World) -> None:
    await back_up(world, "solo")
    await _interrupt_each_step(world, "solo")


@scenario
async def interrupted_restore_never_serves_the_new_store_of_the_last_replica(world: World) -> None:
    await back_up(world, "log")
    await kill(world, "paris")
    await _interrupt_each_step(world, "log")


@scenario
async def restore_after_a_rollback_rejects_all_hosts_although_the_site_has_forgotten_its_backup(world: World) -> None:
    berlin = world.sites["berlin"]
    await berlin.stop()
    image = read_image(berlin.disk.root)
    await berlin.start_and_wait()
    await back_up(world, "solo")
    token = (await query(world, "backup vault", VAULT))["token"]
    await world.sites["paris"].stop()
    await berlin.stop()
    berlin.disk.replace_contents(image)
    await berlin.start_and_wait()
    result = await query(world, f"backup restore solo latest --vault {token} --force")
    assert result["restored"]["stale_hosts"] == [NODE]


@scenario
async def state_directory_from_the_start_of_a_snapshot_restore_does_not_bring_the_old_wwid_back(world: World) -> None:
    berlin = world.sites["berlin"]
    await fill(world, "solo", GOOD_DATA)
    await world.must("snapshot create solo good")
    await fill(world, "solo", BAD_DATA)
    old_wwid = berlin.array.volumes["solo"].wwid
    backup: Image = {}
    write_back = SnapshotRollback.write_back

    async def back_up_and_write(rollback: SnapshotRollback, number: int, on_progress: Callable[[int], None]) -> None:
        backup.update(read_image(berlin.disk.root))
        await write_back(rollback, number, on_progress)

    with patch.object(SnapshotRollback, "write_back", back_up_and_write):
        await world.must("snapshot restore solo good --force")
    await berlin.stop()
    volume = {name: each for name, each in read_image(berlin.disk.root).items() if name.startswith("solo.")}
    berlin.disk.replace_contents(backup | volume)
    await berlin.start_and_wait()
    assert await has_data(world, "solo", GOOD_DATA)
    assert berlin.array.volumes["solo"].wwid != old_wwid


@scenario
async def state_directories_from_before_a_restore_serve_neither_replica_under_the_old_wwid(world: World) -> None:
    await world.must("pair swap db")
    await fill(world, "db", GOOD_DATA)
    await world.must("snapshot create db good")
    await fill(world, "db", BAD_DATA)
    backups = {name: read_image(site.disk.root) for name, site in world.sites.items()}
    await world.must("snapshot restore db good --force")
    await world.must("pair wait db protected")
    for site in world.sites.values():
        await site.stop()
    for name, site in world.sites.items():
        volume = {file: each for file, each in read_image(site.disk.root).items() if file.startswith("db.img")}
        site.disk.replace_contents(backups[name] | volume)
        await site.start_and_wait()
        assert site.array.volumes["db"].control.replica.is_quarantined  # type: ignore[union-attr]  # db is paired
        assert await has_data(world, "db", None, name)
        await site.stop()
    for site in world.sites.values():
        await site.start_and_wait()


async def _interrupt_each_step(world: World, name: str) -> None:
    """Lose the file of a volume, and cut the power after ever more durable steps of its restore."""
    berlin = world.sites["berlin"]
    await berlin.stop()
    damaged = read_image(berlin.disk.root)
    del damaged[f"{name}.img"]
    callbacks_per_step = world.loop.max_callbacks  # the guard is against a spin, and not against many steps
    for step in count(1):
        world.loop.max_callbacks = world.loop.handled + callbacks_per_step
        berlin.disk.replace_contents(damaged)
        berlin.start()
        await asyncio.sleep(START_SECONDS)
        if await _restore_until(world, name, step):
            break
        berlin.start()
        await asyncio.sleep(START_SECONDS)
        if await has_data(world, name, None):  # the restore had not begun, or its takeover had not happened
            assert not berlin.array.volumes.point_restores.by_volume, f"step {step}"
            await world.must(f"backup restore {name} latest --force")
        assert await has_data(world, name, GOOD_DATA), f"step {step}"
        await berlin.stop()
    assert step > 1 and await has_data(world, name, GOOD_DATA)


async def _restore_until(world: World, name: str, step: int) -> bool:
    """Return True if the restore completes before berlin loses power, after the durable step number ``step``."""
    steps = iter(range(step - 1))

    def on_step() -> None:
        if next(steps, None) is None:
            world.on_step = lambda: None
            world.loop.call_soon(world.sites["berlin"].freeze(loses_power=True), context=Context())

    world.on_step = on_step
    reply = await world.pairvol(f"backup restore {name} latest --force")
    world.on_step = lambda: None
    await asyncio.sleep(START_SECONDS)
    assert reply.status == 0 or not world.sites["berlin"].is_running, (step, reply)
    return world.sites["berlin"].is_running


@scenario
async def restore_continues_if_a_link_loss_suspends_the_pair_first(world: World) -> None:
    await fill(world, "log", GOOD_DATA)
    await world.must("snapshot create log good")
    await fill(world, "log", BAD_DATA)
    control = world.sites["berlin"].array.volumes["log"].control
    assert control is not None
    execute = control.request

    async def execute_after_link_loss(request: PairRequest) -> object:
        world.set_connected("berlin", "paris", is_connected=False)
        await asyncio.sleep(SETTLE_SECONDS)
        return await execute(request)

    with patch.object(control, "request", execute_after_link_loss):
        await world.must("snapshot restore log good --force")
    assert await has_data(world, "log", GOOD_DATA)


@scenario
async def site_that_waits_for_its_resync_is_not_advised_to_restore(world: World) -> None:
    await back_up(world, "db")
    world.set_connected("berlin", "paris", is_connected=False)
    await asyncio.sleep(SETTLE_SECONDS)
    await fill(world, "db", NEW_DATA)
    await world.must("backup run db")
    await asyncio.sleep(REFRESH_SECONDS)
    assert "backup_newer" in await list_kinds(world, "paris")
    assert not [each for each in await list_advice(world, "paris") if "backup" in each]

    world.set_connected("berlin", "paris", is_connected=True)
    await world.must("pair wait db protected")
    await world.must("pair swap db", "paris")
    for _ in range(3):
        await asyncio.sleep(1)
        assert "backup_newer" not in await list_kinds(world, "paris")


@scenario
async def backup_run_reports_the_blocks_that_it_cannot_read(world: World) -> None:
    async def read_with_bad_block(store: FileVolume, offset_bytes: int, length_bytes: int) -> Buffer:
        if offset_bytes <= REGION_BYTES < offset_bytes + length_bytes:
            raise MediumFailure("bad block")
        return await read(store, offset_bytes, length_bytes)

    await back_up(world, "solo")
    read = FileVolume.read
    with patch.object(FileVolume, "read", read_with_bad_block):
        reply = await world.pairvol("backup run solo")
    assert reply.status == 1 and "blocks 128-255, which berlin could not read" in reply.output, reply
    assert "DAMAGED" not in await world.must("backup run solo")


@scenario
async def dry_run_of_a_backup_finds_the_dead_vault_at_both_sites(world: World) -> None:
    await back_up(world, "log")
    await kill(world, VAULT)
    for site in world.sites:
        await expect_refusal(world, "backup run log", f"vault {VAULT}", site)
