"""Volumes with snapshots on small file systems that really fill up. No snapshot is lost, and a deletion is the cure."""

import os
import shutil
from collections.abc import AsyncIterator
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

from initiator_shim.initiator.command_executor import execute_with_ua_retry
from storage_model.snapshot import compute_reserve_bytes
from storage_model.standards.scsi_sense import AscAscq, SenseKey, decode_sense
from storage_model.standards.scsi_task import ScsiStatus
from target.testing.harness.waiting import wait_until
from tests.support.backups import SECONDS, find_volume, read_all, small_file_system
from tests.support.cdbs import write_cdb
from tests.support.managed_sites import ManagedSite, ManagedSites

MIB = 1 << 20
SIZE_BYTES = 8 * MIB
DISK_BYTES = 64 * MIB
RESERVE_BYTES = compute_reserve_bytes(DISK_BYTES)
GOOD = "GOOD"
NO_SPACE = "7/2707"
FORMAT_UNIT = bytes([0x04, *bytes(5)])


@pytest.fixture
async def sites(tmp_path: Path, require_root: None) -> AsyncIterator[ManagedSites]:
    """Two sites, each with its state directory and its volumes on a small file system."""
    async with (
        small_file_system(tmp_path / "berlin", DISK_BYTES),
        small_file_system(tmp_path / "paris", DISK_BYTES),
        ManagedSites(tmp_path) as sites,
    ):
        yield sites


def fill(site: ManagedSite, free_bytes: int) -> None:
    with suppress(OSError), (site.state / "filler").open("ab") as file:  # the array may take the last block itself
        file.write(bytes(shutil.disk_usage(site.state).free - free_bytes))


async def overwrite(site: ManagedSite, value: bytes, length_bytes: int = SIZE_BYTES) -> str:
    """Write the volume, with a host's retries. Return GOOD, or the sense of the first write that fails."""
    lun = (await find_volume(site, "db"))["lun"]
    session = await site.admin_session()

    async def write(offset: int) -> str:
        cdb = write_cdb(offset // 512, MIB // 512)
        outcome = await execute_with_ua_retry(session, lun, cdb, value * MIB, 0, SECONDS)
        if outcome.status == 0:
            return GOOD
        if outcome.status == ScsiStatus.BUSY:  # during a failover
            return ""
        sense = decode_sense(outcome.sense)
        is_retried = sense.sense_key in (SenseKey.NOT_READY, SenseKey.ABORTED_COMMAND)
        return "" if is_retried else f"{sense.sense_key:x}/{sense.asc_ascq:04x}"

    try:
        for offset in range(0, length_bytes, MIB):
            if (result := await wait_until(partial(write, offset), within=SECONDS, what="a write")) != GOOD:
                return result
        return GOOD
    finally:
        await session.logout()


async def list_snapshots(site: ManagedSite) -> dict[str, str]:
    listed = (await site.manage("snapshot list"))["snapshots"]
    return {
        each["snapshot"]: each["state"] for each in listed if each["site"] == site.site and each["kind"] != "resync"
    }


async def wait_until_in_sync(sites: ManagedSites) -> None:
    async def is_in_sync() -> bool:
        kinds = {each["kind"] for each in (await sites.berlin.manage("health"))["findings"]}
        return kinds <= {"low_space", "disk_slow", "no_backup"}

    await wait_until(is_in_sync, within=2 * SECONDS, what="the resync")


@pytest.mark.parametrize(
    ("mode", "first", "free_bytes"),
    [
        ("active/active", "berlin", 0),
        ("active/active", "paris", RESERVE_BYTES + 2 * MIB),
        ("active/passive", "paris", 0),
    ],
)
async def test_disk_fills_at_one_site_and_then_at_both_before_a_failover(
    sites: ManagedSites, mode: str, first: str, free_bytes: int
) -> None:
    berlin = sites.berlin
    both = berlin, sites.paris
    full, other = both if first == "berlin" else reversed(both)
    await berlin.manage("volume add", name="db", size=str(SIZE_BYTES), mode=mode)
    await wait_until_in_sync(sites)
    for name, value in (("old", b"a"), ("new", b"b")):
        assert await overwrite(berlin, value) == GOOD
        for site in both:
            await site.manage("snapshot create", name="db", snapshot=name, site=site.site)

    fill(full, free_bytes)
    assert await overwrite(other, b"c") == GOOD
    await other.manage("snapshot create", name="db", snapshot="last", site=other.site)
    fill(other, free_bytes)
    assert await overwrite(other, b"d") == NO_SPACE
    assert await list_snapshots(full) == {"old": "valid", "new": "valid"}
    assert await list_snapshots(other) == {"old": "valid", "new": "valid", "last": "valid"}

    for site in both:
        assert shutil.disk_usage(site.state).free >= min(free_bytes, RESERVE_BYTES - MIB)  # the metadata grows too
        advice = f"snapshot delete db old --site {site.site} --accept snapshots:db"

        async def is_advised(site: ManagedSite = site, advice: str = advice) -> bool:
            return advice in (await site.cli("health")).output

        await wait_until(is_advised, within=SECONDS, what="the advice")
        assert (await site.cli(*advice.split())).status == 0
        if not free_bytes:  # the reserve must become free too
            os.truncate(filler := site.state / "filler", filler.stat().st_size - RESERVE_BYTES - 2 * MIB)

    assert await overwrite(other, b"e") == GOOD
    await wait_until_in_sync(sites)
    assert await read_all(berlin, "db") == [b"e" * SIZE_BYTES]

    # The site that filled first has caught up, so it can take over.
    await other.kill()
    if mode == "active/passive":
        assert (await full.cli("pair", "takeover", "db", "--force")).status == 0
    assert await overwrite(full, b"f", length_bytes=MIB) == GOOD
    assert await read_all(full, "db") == [b"f" * MIB + b"e" * (SIZE_BYTES - MIB)]

    for site in both:
        (site.state / "filler").unlink()
    await other.start()
    await sites.linked()
    if mode == "active/passive":
        assert (await full.cli("pair", "resync", "db", "--from", full.site, "--wait", "--force")).status == 0
        assert (await full.cli("pair", "swap", "db", "--force")).status == 0
    await wait_until_in_sync(sites)
    for site in both:
        await site.manage("snapshot restore", name="db", snapshot="new", site=site.site, force=True)
        await wait_until_in_sync(sites)
        assert await read_all(berlin, "db") == [b"b" * SIZE_BYTES]


async def test_site_that_filled_first_takes_over_again_once_only_it_has_room(sites: ManagedSites) -> None:
    berlin = sites.berlin
    paris = sites.paris
    await berlin.manage("volume add", name="db", size=str(SIZE_BYTES), mode="active/active")
    await wait_until_in_sync(sites)
    for site, value in ((berlin, b"a"), (paris, b"b")):
        assert await overwrite(berlin, value) == GOOD
        await site.manage("snapshot create", name="db", snapshot="kept", site=site.site)
        fill(site, RESERVE_BYTES + 2 * MIB)
    assert await overwrite(paris, b"c") == NO_SPACE

    (berlin.state / "filler").unlink()
    await wait_until_in_sync(sites)
    assert await overwrite(berlin, b"d") == GOOD
    assert await list_snapshots(berlin) == await list_snapshots(paris) == {"kept": "valid"}


@pytest.mark.parametrize(("full_site", "fence", "sense"), [("berlin", "never", NO_SPACE), ("paris", "data", "7/2700")])
async def test_volume_that_needs_the_full_site_continues_after_a_deletion(
    sites: ManagedSites, full_site: str, fence: str, sense: str
) -> None:
    berlin = sites.berlin
    full = berlin if full_site == "berlin" else sites.paris
    await berlin.manage("volume add", name="db", size=str(SIZE_BYTES), mode="active/passive", fence=fence)
    await wait_until_in_sync(sites)
    for name, value in (("old", b"a"), ("new", b"b")):
        assert await overwrite(berlin, value) == GOOD
        await full.manage("snapshot create", name="db", snapshot=name, site=full_site)

    fill(full, RESERVE_BYTES + 2 * MIB)
    assert await overwrite(berlin, b"c") == sense
    assert await list_snapshots(full) == {"old": "valid", "new": "valid"}

    await full.manage("snapshot delete", name="db", snapshot="old", site=full_site, force=True)
    await wait_until_in_sync(sites)
    assert await overwrite(berlin, b"d") == GOOD
    assert await list_snapshots(full) == {"new": "valid"}


async def test_format_unit_without_room_for_the_old_data_changes_nothing(sites: ManagedSites) -> None:
    berlin = sites.berlin
    await berlin.manage("volume add", name="db", size=str(SIZE_BYTES), mode="local")
    assert await overwrite(berlin, b"a") == GOOD
    await berlin.manage("snapshot create", name="db", snapshot="kept")
    fill(berlin, RESERVE_BYTES + SIZE_BYTES // 2)
    lun = (await find_volume(berlin, "db"))["lun"]
    session = await berlin.admin_session()

    refused = await execute_with_ua_retry(session, lun, FORMAT_UNIT, b"", 0, SECONDS)
    assert decode_sense(refused.sense).asc_ascq == AscAscq.SPACE_ALLOCATION_FAILED_WRITE_PROTECT
    assert await read_all(berlin, "db") == [b"a" * SIZE_BYTES]

    (berlin.state / "filler").unlink()
    assert (await execute_with_ua_retry(session, lun, FORMAT_UNIT, b"", 0, SECONDS)).status == 0
    await session.logout()
    await berlin.manage("snapshot restore", name="db", snapshot="kept", force=True)
    assert await read_all(berlin, "db") == [b"a" * SIZE_BYTES]


async def test_retention_replaces_snapshots_on_a_full_disk(sites: ManagedSites) -> None:
    berlin = sites.berlin
    await berlin.manage("volume add", name="db", size=str(SIZE_BYTES), mode="local")
    assert await overwrite(berlin, b"a") == GOOD
    await berlin.manage("snapshot schedule", name="db", every="2s", keep="1")
    await wait_until(lambda: list_snapshots(berlin), within=SECONDS, what="the first snapshot")
    assert await overwrite(berlin, b"b") == GOOD
    fill(berlin, RESERVE_BYTES - MIB)
    before = set(await list_snapshots(berlin))

    async def is_replaced() -> bool:
        states = await list_snapshots(berlin)
        return before.isdisjoint(states) and list(states.values()) == ["valid"]

    await wait_until(is_replaced, within=SECONDS, what="the expiry")
