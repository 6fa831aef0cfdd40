"""Backups of a group of volumes under failures and changes."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from initiator_shim.named_commands import build_command
from storage_model.errors import UserError
from target.testing.harness.waiting import wait_until
from tests.support.backups import (
    RARELY,
    SECONDS,
    SIZE_BYTES,
    SitesWithVault,
    read_all,
    running_installation,
    scribble,
    small_file_system,
    using,
)
from tests.support.client_tools import run_tool

pytestmark = pytest.mark.slow


@pytest.fixture
async def installation(tmp_path: Path) -> AsyncIterator[SitesWithVault]:
    async with running_installation(tmp_path) as started:
        yield started


async def test_volume_that_leaves_its_group_is_announced_and_not_restored(installation: SitesWithVault) -> None:
    berlin = installation.sites.berlin
    paris = installation.sites.paris
    _ = await installation.add_backup()
    for change in ({"mode": "local"}, {"group": "other"}):
        with pytest.raises(UserError, match="the backups of shop no longer include volume log"):
            await berlin.manage("volume set", name="log", **change)
    await berlin.manage("volume set", name="log", mode="local", force=True)
    with pytest.raises(UserError, match=r"log, but the present one is not in that group.*--as"):
        await berlin.manage("backup restore", name="shop", force=True)

    await installation.add_backup("log")
    with pytest.raises(UserError, match="first run pairvol backup remove log"):
        await berlin.manage("volume set", name="log", mode="active/active", group="shop")
    await paris.manage("volume add", name="log", size=str(SIZE_BYTES), mode="local")
    with pytest.raises(UserError, match="belongs to another volume log, at berlin"):
        await paris.manage("backup restore", name="log", force=True)


async def test_schedule_stays_with_the_data_and_ends_with_a_removed_site(installation: SitesWithVault) -> None:
    berlin = installation.sites.berlin
    paris = installation.sites.paris
    await paris.manage("volume add", name="own", size="1M", mode="local")
    for name in ("db", "log", "own"):
        await paris.manage("backup add", name=name, token=installation.token, every=RARELY)
    await berlin.manage("volume set", name="db", mode="local", force=True)
    await berlin.manage("backup run", name="db")

    assert (await berlin.cli("cci", "pairsplit", "-S", "log")).status == 0
    with pytest.raises(UserError, match="no reachable site is the primary site"):
        await paris.manage("backup run", name="log")
    await berlin.manage("volume remove", name="log", force=True)
    assert "backup vault --rotate" in (await berlin.cli("site", "remove", "paris", "--force")).output
    assert [each["name"] for each in (await berlin.manage("backup list"))["schedules"]] == ["db"]


async def test_sanitize_reaches_the_next_point_and_no_earlier_one(installation: SitesWithVault) -> None:
    berlin = installation.sites.berlin
    await berlin.manage("volume add", name="own", size=str(SIZE_BYTES), mode="local")
    await scribble(berlin, "own", 0, SIZE_BYTES)
    data = await read_all(berlin, "own")
    first = await installation.add_backup("own")
    async with using(berlin, "own") as execute:
        await execute(build_command("SANITIZE/BLOCK ERASE").cdb, b"", 0)
    await berlin.manage("backup run", name="own")
    await berlin.manage("backup restore", name="own", new_name="new")
    await berlin.manage("backup restore", name="own", point=first["point"], force=True)
    assert await read_all(berlin, "own", "new") == [*data, bytes(SIZE_BYTES)]


async def test_command_for_a_member_names_the_backup_of_its_group(installation: SitesWithVault) -> None:
    berlin = installation.sites.berlin
    oslo = installation.oslo
    await installation.add_backup()
    (point,) = (await berlin.manage("backup list", name="db"))["points"]
    assert (point["name"], [each["name"] for each in point["volumes"]]) == ("shop", ["db"])
    for verb in ("run", "remove"):
        with pytest.raises(UserError, match="volume db is backed up with its group shop"):
            await berlin.manage(f"backup {verb}", name="db")
    with pytest.raises(UserError, match="oslo only receives the backups of shop"):
        await oslo.manage("backup run", name="shop")


async def test_backup_of_a_vault_to_itself_needs_force_and_is_listed_once(installation: SitesWithVault) -> None:
    oslo = installation.oslo
    await oslo.manage("volume add", name="own", size="1M")
    with pytest.raises(UserError, match="oslo is its own vault"):
        await oslo.manage("backup add", name="own", token=installation.token)
    await oslo.manage("backup add", name="own", token=installation.token, force=True)
    await oslo.manage("backup run", name="own")
    assert len((await oslo.manage("backup list"))["points"]) == 1


@pytest.fixture
async def small_vault(tmp_path: Path, require_root: None) -> AsyncIterator[None]:
    async with small_file_system(tmp_path / "oslo"):
        yield


@pytest.mark.usefixtures("require_root")
async def test_slow_transfer_leaves_the_space_to_older_snapshots(installation: SitesWithVault, tmp_path: Path) -> None:
    berlin = installation.sites.berlin
    size_bytes = 64 << 20  # a transfer reads 32 MiB ahead, and its snapshot preserves only the rest
    space_bytes = 2 * size_bytes + (16 << 20)  # so the volume and one snapshot fit, and that rest does not

    async def is_sending() -> bool:
        return bool((await berlin.manage("backup list"))["schedules"][0]["total_bytes"])

    async with small_file_system(tmp_path / "small", space_bytes):
        file = str(tmp_path / "small/big.img")
        await berlin.manage("volume add", name="big", size=str(size_bytes), file=file, mode="local")
        await scribble(berlin, "big", 0, size_bytes)
        data = await read_all(berlin, "big")
        _ = await berlin.manage("snapshot create", name="big", snapshot="kept")
        await scribble(berlin, "big", 0, size_bytes)
        await berlin.manage("backup add", name="big", token=installation.token, every=RARELY, rate="64K")
        await wait_until(is_sending, within=SECONDS, what="the transfer")
        for offset_bytes in range(size_bytes // 2, size_bytes, 1 << 17):
            await scribble(berlin, "big", offset_bytes, 1 << 17)
        assert "aborting the transfer" in berlin.log
        await installation.add_backup("big", rate="1G")
        await berlin.manage("snapshot restore", name="big", snapshot="kept", force=True)
        assert await read_all(berlin, "big") == data


async def test_transfer_that_does_not_fit_returns_its_space(small_vault: None, installation: SitesWithVault) -> None:
    berlin = installation.sites.berlin
    await berlin.manage("volume add", name="big", size="32M", mode="local")
    await scribble(berlin, "big", 0, SIZE_BYTES)
    data = await read_all(berlin, "big")
    first = await installation.add_backup("big")
    await scribble(berlin, "big", 0, 32 << 20)
    for _ in range(2):
        with pytest.raises(UserError, match="space"):
            await berlin.manage("backup run", name="big")
    await scribble(berlin, "db", 0, SIZE_BYTES)
    await installation.add_backup()

    await run_tool("mount", "-o", "remount,size=128M", installation.oslo.state)
    await berlin.manage("backup run", name="big")
    await berlin.manage("backup restore", name="big", point=first["point"], new_name="old")
    await berlin.manage("backup restore", name="big", new_name="new")
    assert await read_all(berlin, "old", "new") == data + await read_all(berlin, "big")


async def test_run_at_the_secondary_waits_for_a_long_transfer_without_a_lock(installation: SitesWithVault) -> None:
    berlin = installation.sites.berlin
    paris = installation.sites.paris
    await installation.add_backup(rate="768K")  # the transfer outlasts the timeout of a query
    await scribble(paris, "db", 0, SIZE_BYTES)
    run = asyncio.create_task(paris.manage("backup run", name="shop"))
    await wait_until(lambda: "backup run" in paris.log, within=SECONDS)
    await berlin.manage("host add", name="iqn.2026-11.org.example:node")
    assert not run.done()
    point = await run
    assert (point["site"], point["sent_bytes"]) == ("berlin", SIZE_BYTES)


async def test_schedules_end_with_the_removal_of_their_last_volume(installation: SitesWithVault) -> None:
    berlin = installation.sites.berlin
    paris = installation.sites.paris
    for site in (berlin, paris):
        await site.manage("volume add", name="own", size="1M", mode="local")
    for name in ("shop", "own"):
        await installation.add_backup(name)
        await berlin.manage("snapshot schedule", name=name, every=RARELY, keep=1)
    with pytest.raises(UserError, match=r"the backups of own end.*--accept"):
        await berlin.manage("volume remove", name="own")
    for site, name, left in (
        (paris, "own", {"own", "shop"}),
        (paris, "db", {"own", "shop"}),
        (paris, "log", {"own"}),
        (berlin, "own", set[str]()),
    ):
        await site.manage("volume remove", name=name, force=True)
        for command in ("backup list", "snapshot schedule list"):
            assert {each["name"] for each in (await berlin.manage(command))["schedules"]} == left


async def test_backup_outlasts_a_removal_that_the_serving_site_has_not_confirmed(installation: SitesWithVault) -> None:
    berlin = installation.sites.berlin
    paris = installation.sites.paris
    await berlin.manage("volume add", name="ap", size="1M", mode="active/passive")
    await installation.add_backup("ap")
    await paris.kill()
    await scribble(berlin, "ap")
    await berlin.kill()
    await paris.start()
    await paris.manage("volume remove", name="ap", force=True)
    await berlin.start()
    await wait_until(lambda: "needs a confirmation" in berlin.log, within=SECONDS, what="the refused removal")
    await scribble(berlin, "ap")
    assert (await berlin.manage("backup run", name="ap"))["site"] == "berlin"
    await berlin.manage("volume remove", name="ap", force=True)
    assert not (await berlin.manage("backup list"))["schedules"]
