"""Promotions, and restores as new volumes: their settings, their space, and their interruptions."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest

from storage_model.errors import UserError
from storage_model.options.address import Address
from storage_model.options.token import VaultToken
from storage_model.pair.dirty_bitmap import REGION_BYTES
from target.api.health_report import Kind
from target.emulator.faults.proxy import LinkProxy
from target.testing.harness.waiting import wait_until
from tests.support.backups import (
    SECONDS,
    SIZE_BYTES,
    SitesWithVault,
    find_volume,
    read_all,
    running_installation,
    scribble,
    small_file_system,
)
from tests.support.client_tools import run_tool
from tests.support.health_waits import has_finding, wait_for_health
from tests.support.managed_sites import ManagedSite

pytestmark = pytest.mark.slow


@pytest.fixture
async def installation(tmp_path: Path) -> AsyncIterator[SitesWithVault]:
    async with running_installation(tmp_path) as started:
        yield started


@pytest.fixture
async def small_vault(tmp_path: Path, require_root: None) -> AsyncIterator[None]:
    async with small_file_system(tmp_path / "oslo"):
        yield


async def wait_for_copies(site: ManagedSite, *marks: str) -> None:
    """Wait until the volumes ``copy-*`` have these pending ``marks``, and no others have a file."""

    async def has_them() -> bool:
        rows = [each for each in (await site.manage("volume list"))["volumes"] if each["name"].startswith("copy-")]
        return tuple(each["pending"] for each in rows) == marks and len([*site.state.glob("copy-*.img")]) == len(marks)

    await wait_until(has_them, within=SECONDS, what=f"copies with the marks {marks}")


async def test_interrupted_restore_resumes_unless_it_is_cancelled(installation: SitesWithVault) -> None:
    berlin = installation.sites.berlin
    oslo = installation.oslo
    token = VaultToken.decode(installation.token)
    await scribble(berlin, "log", 0, SIZE_BYTES)
    data = await read_all(berlin, "db", "log")
    _ = await installation.add_backup()
    link = LinkProxy(token.address)
    slow = replace(token, address=Address(*await link.listen())).encode()

    async def start_slow_restore() -> asyncio.Task[object]:
        link.bytes_per_second = 32 << 10
        restore = asyncio.create_task(berlin.manage("backup restore", name="shop", new_name="copy", token=slow))
        await wait_for_copies(berlin, "restore", "restore")
        return restore

    restore = await start_slow_restore()
    with pytest.raises(UserError, match="is being restored"):
        await berlin.manage("volume add", name="copy-log")
    with pytest.raises(UserError):
        await berlin.manage("backup add", name="copy", token=installation.token)
    await berlin.cli("job", "cancel", str((await berlin.manage("job list"))["jobs"][0]["id"]))
    await asyncio.gather(restore, return_exceptions=True)
    await wait_for_copies(berlin)

    restore = await start_slow_restore()
    await asyncio.gather(berlin.kill(), oslo.kill(), restore, return_exceptions=True)
    await berlin.start()
    await wait_for_health(berlin, has_finding(Kind.RESTORE_UNFINISHED))
    await wait_for_copies(berlin, "restore", "restore")
    link.bytes_per_second = 1 << 30
    await oslo.start()
    await wait_for_copies(berlin, "", "")
    assert await read_all(berlin, "copy-db", "copy-log") == data

    for name in ("copy-db", "copy-log"):
        await berlin.manage("volume remove", name=name, erase=True, force=True)
    restore = await start_slow_restore()
    await asyncio.gather(berlin.kill(), restore, return_exceptions=True)
    await link.close()
    await berlin.start()
    await berlin.manage("volume remove", name="copy-db", erase=True, force=True)
    repeated = await berlin.manage("backup restore", name="shop", new_name="copy")  # with the vault's own address
    assert [each["name"] for each in repeated["added"]] == ["copy-log"]
    assert await read_all(berlin, "copy-log") == data[1:]


async def test_removed_volume_is_restored_alone_or_with_its_group(installation: SitesWithVault) -> None:
    berlin = installation.sites.berlin
    paris = installation.sites.paris
    await scribble(berlin, "log")
    backed_up = await read_all(berlin, "db", "log")
    first = await installation.add_backup()
    await berlin.manage("volume remove", name="log", erase=True, force=True)
    await scribble(berlin, "db")
    (newer,) = await read_all(berlin, "db")
    await berlin.manage("backup run", name="shop")  # the newest point lacks the volume

    assert "group shop is torn" in (await berlin.cli("backup", "restore", "log", "latest", "--dry-run")).output
    (command,) = (await berlin.manage("backup restore", name="log"))["replicate_commands"]
    assert (await berlin.cli(*command.split()[1:])).status == 0
    assert await read_all(paris, "db", "log") == [newer, backed_up[1]]

    await berlin.manage("volume remove", name="log", erase=True, force=True)
    with pytest.raises(UserError, match="all writes to db since"):
        await berlin.manage("backup restore", name="shop", point=first["point"])
    assert [each["name"] for each in (await berlin.manage("volume list"))["volumes"]] == ["db"]
    await berlin.manage("backup restore", name="shop", point=first["point"], force=True)
    assert await read_all(berlin, "db", "log") == backed_up


async def test_vault_without_room_serves_a_point_and_copies_it_later(
    small_vault: None, installation: SitesWithVault
) -> None:
    berlin = installation.sites.berlin
    oslo = installation.oslo
    size_bytes = 15 << 20
    await berlin.manage("volume add", name="big", size=str(size_bytes), full=True, mode="local")
    await scribble(berlin, "big", 0, size_bytes)
    backed_up = await read_all(berlin, "big")
    await installation.add_backup("big")

    await oslo.manage("backup promote", name="big")
    await oslo.manage("backup promote", name="big", new_name="drill")
    await oslo.manage("snapshot create", name="big", snapshot="first")
    await oslo.manage("volume grow", name="big", size="16M")
    for offset_bytes in (512, size_bytes - 512):
        await scribble(oslo, "big", offset_bytes)
    written = await read_all(oslo, "big")
    await oslo.kill()
    await oslo.start()
    assert await read_all(oslo, "big", "drill") == written + backed_up
    await wait_for_health(oslo, has_finding(Kind.NOT_FLATTENED, "no room"))
    with pytest.raises(UserError, match="becomes unusable"):
        await oslo.manage("volume remove", name="drill")

    await run_tool("mount", "-o", "remount,size=128M", oslo.state)
    await wait_until(lambda: not (oslo.state / "big.img.regions").exists(), within=SECONDS, what="the flattening")
    assert [(oslo.state / "big.img").read_bytes()] == written
    assert (await find_volume(oslo, "drill"))["used_bytes"] < 1 << 20
    await oslo.manage("snapshot restore", name="big", snapshot="first", force=True)
    assert (await read_all(oslo, "big"))[0][:size_bytes] == backed_up[0]
    assert (await oslo.manage("volume flatten", name="drill"))["copied_bytes"] == size_bytes
    assert [(oslo.state / "drill.img").read_bytes()] == backed_up


async def test_restore_keeps_automatic_failover_and_adds_no_second_quorum_disk(installation: SitesWithVault) -> None:
    berlin = installation.sites.berlin
    settings = {"size": "1M", "mode": "active/passive", "group": "cluster"}
    await berlin.manage("volume add", name="vote", quorum=True, **settings)
    await berlin.manage("volume add", name="files", **settings)
    await installation.add_backup("cluster")
    for name in ("files", "cluster"):
        await berlin.manage("backup restore", name=name, force=True)
        await berlin.manage("pair wait", name="cluster", state="in-sync", timeout=SECONDS)

    await berlin.manage("volume remove", name="vote", erase=True, force=True)
    await berlin.manage("volume add", name="successor", quorum=True, **settings)
    restored = await berlin.manage("backup restore", name="vote", force=True)
    assert "volume vote is in no group, because cluster already has a quorum disk" in restored["notes"]
    assert restored["replicate_commands"] == ["pairvol volume set vote --active-passive --group vote --auto-failover"]


async def test_promotion_keeps_its_settings_and_its_point(installation: SitesWithVault) -> None:
    berlin = installation.sites.berlin
    oslo = installation.oslo
    settings = {"mode": "active/active", "group": "shop", "block": 4096, "physical": 8192, "full": True, "quorum": True}
    await berlin.manage("volume add", name="vote", size="1M", **settings)
    point = await installation.add_backup()
    keys = "group", "block", "physical", "provisioning", "quorum"

    await oslo.manage("backup promote", name="shop", new_name="drill")
    with pytest.raises(UserError, match="drill-"):
        await oslo.manage("backup delete", name="shop", point=point["point"], force=True)
    await oslo.manage("backup promote", name="shop")
    await berlin.manage("backup restore", name="vote", new_name="copy")
    source = await find_volume(berlin, "vote")
    for site, name, differences in (
        (oslo, "vote", {}),
        (oslo, "drill-vote", {"group": "drill", "provisioning": "thin"}),
        (berlin, "copy", {"group": None}),
    ):
        found = await find_volume(site, name)
        assert {key: found[key] for key in keys if found[key] != source[key]} == differences

    for name in ("db", "log", "vote"):
        await oslo.manage("volume flatten", name=name)
        await oslo.manage("volume remove", name=f"drill-{name}", erase=True, force=True)
    await oslo.manage("backup delete", name="shop", point=point["point"], force=True)
    assert not list(oslo.state.glob("*.regions"))


async def test_flattened_volume_that_is_empty_after_a_crash_stays_offline(installation: SitesWithVault) -> None:
    oslo = installation.oslo
    await scribble(installation.sites.berlin, "db", 0, SIZE_BYTES)
    await installation.add_backup()
    await oslo.manage("backup promote", name="shop", new_name="drill")
    await oslo.manage("volume flatten", name="drill-db")
    await oslo.kill()
    (oslo.state / "drill-db.img").write_bytes(bytes(SIZE_BYTES))
    await oslo.start()
    assert "is empty" in (await oslo.cli("health")).output


async def test_damaged_region_is_unreadable_until_zeros_are_accepted(installation: SitesWithVault) -> None:
    berlin = installation.sites.berlin
    oslo = installation.oslo
    await scribble(berlin, "db", 0, SIZE_BYTES)
    (data,) = await read_all(berlin, "db")
    await installation.add_backup()
    await berlin.manage("backup remove", name="shop", force=True)  # so that no transfer repairs the point
    pack = next(oslo.state.glob("vault/shop/packs/*.data"))
    with pack.open("r+b") as file:
        file.seek(pack.read_bytes().index(data[:512]))
        file.write(bytes([data[0] ^ 1]))

    await oslo.manage("backup promote", name="shop")
    await wait_for_health(oslo, has_finding(Kind.NOT_FLATTENED, "MEDIUM ERROR for 64.0 KiB"))
    with pytest.raises(AssertionError, match=r"CHECK_CONDITION|status=2"):
        await read_all(oslo, "db")
    with pytest.raises(UserError, match="hosts get MEDIUM ERROR"):
        await oslo.manage("backup promote", name="shop", new_name="drill")
    with pytest.raises(UserError, match=r"zeros replace 64.0 KiB of damaged data \(bytes 0 to 65535\)"):
        await oslo.manage("volume flatten", name="db")
    await oslo.manage("snapshot create", name="db", snapshot="damaged")
    await oslo.manage("volume flatten", name="db", force=True)
    with pytest.raises(UserError, match="become zeros, because the snapshot has lost them"):
        await oslo.manage("snapshot restore", name="db", snapshot="damaged")
    assert await read_all(oslo, "db") == [bytes(REGION_BYTES) + data[REGION_BYTES:]]
