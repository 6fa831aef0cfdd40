"""A store that returns under its ID with other data is not served.

The files here keep their ID, mtime and stamp, so that only their content shows a change, as with a block device.
"""

import asyncio
import os
import sqlite3
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from storage_model.errors import UserError
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.volume import MediumFailure
from target.api.health_report import Health, Kind, Level
from target.api.verification import Outcome
from target.array.array import Array
from target.array.snapshot_operations import create_snapshot
from target.snapshots.rollback import SnapshotRollback
from target.store_identity import store_content
from target.testing.harness.processes import running as running_site
from target.testing.harness.waiting import wait_until
from target.volumes.file_volume import FileVolume
from tests.support.backups import find_volume, read_all, scribble
from tests.support.health_waits import Condition, has_finding, wait_for_health
from tests.support.managed_sites import ManagedSite, ManagedSites
from tests.support.snapshot_array import NEW, OLD, SIZE_BYTES, list_states, running

pytestmark = pytest.mark.sample("none")

MIB = 1 << 20
SECONDS = 60.0
UNSAMPLED_OFFSET = MIB // 2 + 4096


def overwrite_unseen(file: Path, data: bytes, offset_bytes: int = 0) -> None:
    before = file.stat()
    with file.open("r+b") as opened:
        os.pwrite(opened.fileno(), data, offset_bytes)
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))


def describe_offline(array: Array) -> str:
    return " ".join(array.volumes.offline.list_problems())


async def write_until_sampled(array: Array) -> None:
    await array.units[0].volume.write(0, OLD)
    volume_id = array.volumes["v"].backend.volume_id
    await wait_until(lambda: array.metadata.load_content(volume_id).has_data, what="the first sample")


async def test_store_that_lacks_only_the_last_write_stays_offline_until_the_original_is_back(tmp_path: Path) -> None:
    file = tmp_path / "v.img"
    async with running(tmp_path) as array:
        await array.units[0].volume.write(0, OLD * (SIZE_BYTES // len(OLD)))
        await array.snapshots.create(["v"], "v", "s")
        await array.units[0].volume.write(UNSAMPLED_OFFSET, NEW)
    overwrite_unseen(file, OLD, UNSAMPLED_OFFSET)
    async with running(tmp_path) as array:
        assert "has older or other data" in describe_offline(array)
    overwrite_unseen(file, NEW, UNSAMPLED_OFFSET)
    async with running(tmp_path) as array:
        assert (describe_offline(array), list_states(array)) == ("", ["valid"])


async def test_store_that_is_empty_after_a_crash_stays_offline(tmp_path: Path) -> None:
    async with running(tmp_path) as array:
        await write_until_sampled(array)
        await array.crash()
    overwrite_unseen(tmp_path / "v.img", bytes(SIZE_BYTES))
    async with running(tmp_path) as array:
        assert "is empty" in describe_offline(array)


async def fill_and_sample(array: Array) -> None:
    await array.units[0].volume.write(0, OLD * (SIZE_BYTES // len(OLD)))
    await array.volumes["v"].flush_and_stamp(should_flush=True)


async def test_label_does_not_hide_a_store_that_was_recreated_after_a_crash(tmp_path: Path) -> None:
    async with running(tmp_path) as array:
        await fill_and_sample(array)
        await array.crash()
    overwrite_unseen(tmp_path / "v.img", bytes(SIZE_BYTES))
    overwrite_unseen(tmp_path / "v.img", b"LABELONE", UNSAMPLED_OFFSET)
    async with running(tmp_path) as array:
        assert "has older or other data" in describe_offline(array)


@pytest.mark.parametrize("has_snapshot", [False, True])
async def test_store_that_was_emptied_under_an_idle_array_stays_offline(tmp_path: Path, has_snapshot: bool) -> None:
    async with running(tmp_path) as array:
        await fill_and_sample(array)
        overwrite_unseen(tmp_path / "v.img", bytes(SIZE_BYTES))
        if has_snapshot:
            await create_snapshot(array, "v", "s")
    async with running(tmp_path) as array:
        assert "is empty" in describe_offline(array)


async def test_write_after_the_last_samples_raises_no_alarm_after_a_clean_stop(tmp_path: Path) -> None:
    async with running(tmp_path) as array:
        await fill_and_sample(array)
        await array.units[0].volume.write(0, NEW)
    async with running(tmp_path) as array:
        assert not describe_offline(array)


@pytest.mark.parametrize("change", ["overwrite", "zero the samples", "atomic", "batch", "unmap", "restore"])
async def test_crash_after_a_change_of_all_samples_raises_no_alarm(tmp_path: Path, change: str) -> None:
    async with running(tmp_path) as array:
        volume: Any = array.units[0].volume
        number = await array.snapshots.create(["v"], "v", "empty")
        await write_until_sampled(array)
        if change == "overwrite":
            await volume.write(0, NEW)
        elif change == "zero the samples":
            await volume.write(0, bytes(len(OLD)) + NEW)
        elif change == "atomic":
            await volume.write_atomic(0, NEW)
        elif change == "batch":
            done = asyncio.get_running_loop().create_future()
            assert volume.submit_writes([(0, NEW)], done.set_result)
            assert await done is None
        elif change == "unmap":
            await volume.unmap(0, SIZE_BYTES)
        else:
            await SnapshotRollback(array.snapshots).run(number)
        await array.crash()
    async with running(tmp_path) as array:
        assert (describe_offline(array), list_states(array)) == ("", ["valid"])


@pytest.mark.parametrize("is_stalled", [False, True], ids=["failing", "stalled"])
@pytest.mark.parametrize("does_recover", [False, True])
async def test_unusable_state_directory_neither_blocks_a_write_nor_raises_an_alarm(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_stalled: bool, does_recover: bool
) -> None:
    async def fail(records: object) -> None:
        if is_stalled:
            await recovered.wait()
        raise MediumFailure("disk I/O error")

    recovered = asyncio.Event()
    async with running(tmp_path) as array:
        await fill_and_sample(array)
        monkeypatch.setattr(store_content, "SAVE_TIMEOUT_SECONDS", 0.01)
        monkeypatch.setattr(array.metadata, "save_contents", fail)
        await asyncio.wait_for(array.units[0].volume.write(0, NEW), SECONDS)
        if does_recover:
            monkeypatch.undo()
            recovered.set()
            volume_id = array.volumes["v"].backend.volume_id
            await wait_until(lambda: 0 not in array.metadata.load_content(volume_id).offsets, what="the repeated save")
        await array.crash()
    async with running(tmp_path) as array:
        assert not describe_offline(array)


async def test_samples_from_a_backup_of_the_state_directory_raise_no_alarm(tmp_path: Path) -> None:
    async with running(tmp_path) as array:
        await fill_and_sample(array)
        volume_id = array.volumes["v"].backend.volume_id
        backup = array.metadata.load_content(volume_id)
        await array.units[0].volume.write(0, NEW)
        await array.metadata.save_contents({volume_id: backup})
        await array.crash()
    async with running(tmp_path) as array:
        assert not describe_offline(array)


async def test_older_data_after_a_crash_stays_offline(tmp_path: Path) -> None:
    async with running(tmp_path) as array:
        await array.units[0].volume.write(0, NEW)
        await create_snapshot(array, "v", "s")
        await array.units[0].volume.write(REGION_BYTES, NEW)
        await array.crash()
    overwrite_unseen(tmp_path / "v.img", OLD)
    async with running(tmp_path) as array:
        assert "has older or other data" in describe_offline(array)


async def test_write_error_of_a_local_volume_outlasts_restarts_until_the_blocks_are_rewritten(tmp_path: Path) -> None:
    def has_lost_writes(array: Array) -> bool:
        return Kind.DISK_FAILED in [each.kind for each in array.health().findings]

    async with running(tmp_path) as array:
        store = array.volumes["v"].store
        assert isinstance(store, FileVolume)
        store.unflushed.record_write(4096, 4096)
        store.unflushed.mark_all_lost(SIZE_BYTES)
        await wait_until(array.metadata.load_lost_writes, what="the record of the loss")
        await array.crash()
    async with running(tmp_path) as array:
        assert has_lost_writes(array)
        with pytest.raises(MediumFailure, match="writeback error"):
            await array.units[0].volume.flush()
    async with running(tmp_path) as array:
        await array.units[0].volume.write(4096, NEW)
        await array.units[0].volume.flush()
    async with running(tmp_path) as array:
        assert not has_lost_writes(array)


@pytest.mark.slow
async def test_emptied_local_volume_is_served_only_after_a_confirmation_and_with_a_new_wwid(tmp_path: Path) -> None:
    site = ManagedSite(tmp_path, "berlin")
    site.init()
    async with running_site(site):
        await site.manage("volume add", name="db", size="1M")
        await scribble(site, "db")
        wwid = (await find_volume(site, "db"))["wwid"]
        await site.stop()
        overwrite_unseen(site.state / "db.img", bytes(MIB))
        await site.start()
        assert (await site.fetch_health()).level is Level.NO_SERVICE
        with pytest.raises(UserError, match="new WWID"):
            await site.manage("volume accept", name="db")
        assert (await site.manage("volume accept", name="db", force=True))["wwid"] != wwid
        assert await read_all(site, "db") == [bytes(MIB)]


@pytest.mark.slow
async def test_removed_volume_leaves_no_samples(tmp_path: Path) -> None:
    site = ManagedSite(tmp_path, "berlin")
    site.init()
    async with running_site(site):
        await site.manage("volume add", name="db", size="1M")
        await scribble(site, "db")
        await site.manage("volume remove", name="db", force=True)
    with closing(sqlite3.connect(site.state / "metadata.sqlite")) as database:
        assert not database.execute("SELECT * FROM content").fetchall()


@pytest.fixture
async def sites(tmp_path: Path) -> AsyncIterator[ManagedSites]:
    """Two sites with the active/passive volume db, which is full of data. berlin is the primary."""
    async with ManagedSites(tmp_path, has_witness=False) as sites:
        await sites.berlin.manage("volume add", name="db", size="1M", mode="active/passive")
        await scribble(sites.berlin, "db", 0, MIB)
        yield sites


def has_outcome(outcome: Outcome) -> Condition:
    def is_reported(health: Health) -> bool:
        last = health.volumes[0].last_verify
        return last is not None and last.outcome is outcome

    return is_reported


@pytest.mark.slow
async def test_replicas_without_samples_after_a_crash_are_verified_and_not_overwritten(sites: ManagedSites) -> None:
    await sites.berlin.stop()  # so that all data is sampled
    await sites.berlin.start()
    await wait_for_health(sites.berlin, has_outcome(Outcome.COPIED))
    await asyncio.gather(sites.berlin.kill(), sites.paris.kill())
    for site in (sites.berlin, sites.paris):
        with closing(sqlite3.connect(site.state / "metadata.sqlite")) as database:
            database.executescript(
                "UPDATE content SET record = json_set(json_remove(record, '$.samples'), '$.is_depleted', json('true'))"
            )
    overwrite_unseen(sites.berlin.state / "db.img", b"x" * MIB)
    await sites.paris.start()
    await sites.paris.stop()  # a restart before the verify must not change its kind
    await asyncio.gather(sites.berlin.start(), sites.paris.start())
    await wait_for_health(sites.paris, has_outcome(Outcome.DIFFERENT))


@pytest.mark.slow
async def test_resync_repairs_a_secondary_whose_file_was_written_between_its_samples(sites: ManagedSites) -> None:
    assert (await sites.berlin.cli("pair", "split", "db")).status == 0  # so that no region is dirty
    await sites.paris.stop()
    file = sites.paris.state / "db.img"
    overwrite_unseen(file, OLD, UNSAMPLED_OFFSET)
    file.touch()
    await sites.paris.start()
    assert "unproven store" in sites.paris.log

    async def try_resync() -> bool:
        return (await sites.berlin.cli("pair", "resync", "db", "--wait")).status == 0

    await wait_until(try_resync, within=SECONDS, what="the link and the resync")
    assert file.read_bytes() == (sites.berlin.state / "db.img").read_bytes()


@pytest.mark.slow
async def test_scheduled_verify_reports_a_difference_at_both_sites_and_chooses_no_side(sites: ManagedSites) -> None:
    await wait_for_health(sites.berlin, has_outcome(Outcome.COPIED))
    sites.berlin.use_file('[array]\nverify_every = "1s"\n')
    await sites.berlin.stop()
    await sites.berlin.start()
    await wait_for_health(sites.berlin, has_outcome(Outcome.EQUAL))
    assert "Last verify of db at " in (await sites.berlin.cli("health")).output
    overwrite_unseen(sites.paris.state / "db.img", OLD, UNSAMPLED_OFFSET)
    await wait_for_health(sites.paris, has_outcome(Outcome.DIFFERENT), has_finding(Kind.MISMATCH))

    at_paris, at_berlin = ((site.state / "db.img").read_bytes() for site in (sites.paris, sites.berlin))
    assert at_paris != at_berlin == b"".join(await read_all(sites.berlin, "db"))
    with pytest.raises(AssertionError, match="status=2"):  # CHECK CONDITION
        await read_all(sites.paris, "db")


@pytest.mark.slow
async def test_resync_over_a_mismatch_needs_a_confirmation(sites: ManagedSites) -> None:
    overwrite_unseen(sites.berlin.state / "db.img", OLD, UNSAMPLED_OFFSET)
    assert (await sites.berlin.cli("volume", "verify", "db")).status == 1
    assert (await sites.berlin.cli("pair", "split", "db")).status == 0
    assert "are overwritten at paris" in (await sites.berlin.cli("pair", "resync", "db")).error
    assert (await sites.berlin.cli("pair", "resync", "db", "--force", "--wait")).status == 0
    assert (await sites.berlin.cli("volume", "verify", "db")).status == 0


@pytest.mark.slow
async def test_replica_that_was_emptied_while_served_and_then_written_is_verified(sites: ManagedSites) -> None:
    await sites.berlin.stop()  # so that all data is sampled
    await sites.berlin.start()
    await wait_for_health(sites.berlin, has_outcome(Outcome.COPIED))
    overwrite_unseen(sites.berlin.state / "db.img", bytes(MIB))
    await scribble(sites.berlin, "db", 0, 4096)
    await sites.berlin.stop()  # renews the samples
    await sites.berlin.start()
    await wait_for_health(sites.paris, has_outcome(Outcome.DIFFERENT))


@pytest.mark.slow
@pytest.mark.parametrize("is_written", [True, False], ids=["dd", "touch"])
async def test_replica_is_verified_when_another_writer_closes_it(sites: ManagedSites, is_written: bool) -> None:
    await wait_for_health(sites.berlin, has_outcome(Outcome.COPIED))
    with (sites.paris.state / "db.img").open("r+b") as file:
        if is_written:
            os.pwrite(file.fileno(), OLD, UNSAMPLED_OFFSET)
        else:
            os.utime(file.fileno())
    health = await wait_for_health(sites.paris, has_outcome(Outcome.DIFFERENT if is_written else Outcome.EQUAL))
    assert has_finding(Kind.MISMATCH)(health) is is_written
