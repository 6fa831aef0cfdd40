"""Backups, restores and promotions, on array processes."""

import re
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import pytest

from initiator_shim.named_commands import build_command
from storage_model.errors import UserError
from storage_model.options.token import VaultToken
from storage_model.pair.dirty_bitmap import REGION_BYTES
from target.testing.harness.processes import running
from target.testing.harness.waiting import wait_until
from tests.support.backups import (
    RARELY,
    SECONDS,
    SIZE_BYTES,
    SitesWithVault,
    find_volume,
    read_all,
    running_installation,
    scribble,
    using,
)
from tests.support.managed_sites import ManagedSite

pytestmark = pytest.mark.sample("none")


@pytest.fixture
async def installation(tmp_path: Path) -> AsyncIterator[SitesWithVault]:
    async with running_installation(tmp_path) as started:
        yield started


async def wait_for_snapshots(site: ManagedSite, *names: str) -> None:
    async def has_them() -> bool:
        return tuple(each["snapshot"] for each in (await site.manage("snapshot list"))["snapshots"]) == names

    await wait_until(has_them, within=SECONDS, what=f"the snapshots {names}")


@pytest.mark.sample("all")
async def test_only_changes_are_sent_and_each_point_is_restored_as_new_volumes(installation: SitesWithVault) -> None:
    berlin = installation.sites.berlin
    paris = installation.sites.paris
    await scribble(berlin, "db", 0, 20 * REGION_BYTES)
    before = await read_all(berlin, "db", "log")
    first = await installation.add_backup()
    await scribble(paris, "log", REGION_BYTES - 512, 1024)
    async with using(berlin, "db") as execute:
        await execute(*build_command("UNMAP", lba=128, blocks=512))
    second = await berlin.manage("backup run", name="shop")
    assert (first["sent_bytes"], second["sent_bytes"]) == (20 * REGION_BYTES, 2 * REGION_BYTES)
    await wait_for_snapshots(berlin)

    listed = await paris.cli("backup", "list", "shop")
    assert listed.status == 0 and first["point"] in listed.output and "a backup every 366d to oslo" in listed.output
    restored = await paris.cli("backup", "restore", "shop", first["point"], "--as", "old")
    assert restored.status == 0 and "--volume old-db --volume old-log" in restored.output
    await paris.manage("backup restore", name="shop", new_name="new")
    assert await read_all(paris, "old-db", "old-log") == before
    assert await read_all(paris, "new-db", "new-log") == await read_all(berlin, "db", "log") != before
    assert len({(await find_volume(paris, each))["wwid"] for each in ("db", "old-db", "new-db")}) == 3


@pytest.mark.slow
async def test_restore_in_place_sends_the_peer_only_the_differences(installation: SitesWithVault) -> None:
    berlin = installation.sites.berlin
    await scribble(berlin, "db", 0, 16 * REGION_BYTES)
    await installation.add_backup()
    await scribble(berlin, "db", REGION_BYTES, REGION_BYTES)

    await berlin.manage("backup restore", name="shop", force=True)
    assert re.findall(r"pair db: copy ended: (\d+) bytes sent", berlin.log)[-1] == str(REGION_BYTES)
    assert (berlin.state / "db.img").read_bytes() == (installation.sites.paris.state / "db.img").read_bytes()


@pytest.mark.slow
@pytest.mark.parametrize("site", ["berlin", "paris"])
async def test_restore_in_place_changes_both_sites_and_keeps_snapshots(installation: SitesWithVault, site: str) -> None:
    sites = installation.sites
    await scribble(sites.berlin, "db", 0, 3 * REGION_BYTES)
    backed_up = await read_all(sites.berlin, "db", "log")
    point = await installation.add_backup()
    await scribble(sites.berlin, "db", REGION_BYTES, 4 * REGION_BYTES)
    await sites[site].manage("snapshot create", name="shop", snapshot="later")
    later = await read_all(sites.berlin, "db", "log")
    wwid = (await find_volume(sites.berlin, "db"))["wwid"]
    with pytest.raises(UserError, match=r"all writes to db, log since recovery point .* --accept"):
        await sites[site].manage("backup restore", name="shop")

    await sites[site].manage("backup restore", name="shop", point=point["point"], force=True)
    for each in (sites.berlin, sites.paris):
        assert [(each.state / f"{name}.img").read_bytes() for name in ("db", "log")] == backed_up
        assert (await find_volume(each, "db"))["wwid"] != wwid
    await wait_for_snapshots(sites[site], "later", "before-restore")

    await sites[site].manage("backup run", name="shop")
    await sites[site].manage("snapshot restore", name="shop", snapshot="later", force=True)
    await sites[site].manage("backup run", name="shop")  # that restore has written below the tracking filter
    await installation.oslo.manage("backup promote", name="shop")
    assert await read_all(installation.oslo, "db", "log") == later


@pytest.mark.slow
async def test_vault_and_new_installation_serve_the_data_of_lost_sites(
    installation: SitesWithVault, tmp_path: Path
) -> None:
    sites = installation.sites
    oslo = installation.oslo
    rome = ManagedSite(tmp_path, "rome")
    await scribble(sites.berlin, "log", 0, SIZE_BYTES)
    data = await read_all(sites.berlin, "db", "log")
    await installation.add_backup()
    for each in (sites.berlin, sites.paris, oslo):
        await each.kill()
    await oslo.start()

    assert (await oslo.cli("backup", "promote", "shop")).status == 0
    assert await read_all(oslo, "db", "log") == data
    await scribble(oslo, "log")

    rome.init()
    async with running(rome):
        restore = ("backup", "restore", "shop", "latest", "--vault", installation.token)
        assert "lacks all writes at oslo" in (await rome.cli(*restore)).error
        assert (await rome.cli(*restore, "--force")).status == 0
        assert await read_all(rome, "db", "log") == data
        assert installation.token not in rome.log + sites.berlin.log


@pytest.mark.slow
async def test_failover_during_a_transfer_continues_it_from_the_other_site(installation: SitesWithVault) -> None:
    berlin = installation.sites.berlin
    paris = installation.sites.paris
    for name in ("db", "log"):
        await scribble(berlin, name, 0, SIZE_BYTES)
    data = await read_all(berlin, "db", "log")
    await berlin.manage("backup add", name="shop", token=installation.token, every=RARELY, rate="1M")

    async def has_sent_half() -> bool:
        return (await berlin.manage("backup list"))["schedules"][0]["done_bytes"] >= SIZE_BYTES

    await wait_until(has_sent_half, within=SECONDS, what="half of the transfer")
    await berlin.kill()
    point = await installation.wait_for_point(lambda point: True)
    assert (point["site"], point["sent_bytes"]) == ("paris", 2 * SIZE_BYTES), "both sites together send the data once"
    await paris.manage("backup restore", name="shop", new_name="copy")
    assert await read_all(paris, "copy-db", "copy-log") == data
    await berlin.start()
    await wait_for_snapshots(berlin)


@pytest.mark.slow
async def test_first_backup_after_restart_and_swap_is_incremental_and_second_is_not(
    installation: SitesWithVault,
) -> None:
    berlin = installation.sites.berlin
    paris = installation.sites.paris
    for name in ("db", "log"):
        await scribble(berlin, name)
    await installation.add_backup()
    await berlin.manage("backup run", name="shop")  # it waits for the end of the first transfer
    await paris.stop()
    await berlin.stop()
    await berlin.start()
    await paris.start()
    assert (await berlin.cli("pair", "wait", "shop", "protected")).status == 0
    assert (await paris.cli("pair", "swap", "shop", "--to", "paris")).status == 0
    await paris.manage("backup run", name="shop")
    assert "comparing all" not in paris.log
    await paris.manage("backup run", name="shop")
    assert "comparing all of volume db: this site has become the primary" in paris.log


@pytest.mark.slow
async def test_backups_follow_growth_departure_and_replacement_of_volumes(installation: SitesWithVault) -> None:
    berlin = installation.sites.berlin
    await scribble(berlin, "log", 0, SIZE_BYTES)
    before = await read_all(berlin, "db", "log")
    first = await installation.add_backup()
    await berlin.manage("volume grow", name="db", size=str(2 * SIZE_BYTES + 512))
    await scribble(berlin, "db", 2 * SIZE_BYTES, 512)
    await berlin.manage("volume set", name="log", mode="local", force=True)
    point = await berlin.manage("backup run", name="shop")
    assert ([each["name"] for each in point["volumes"]], point["sent_bytes"]) == (["db"], REGION_BYTES)

    await berlin.manage("volume remove", name="log", force=True)
    await berlin.manage("volume add", name="log", size="1M", mode="active/active", group="shop")
    point = await berlin.manage("backup run", name="shop")
    with pytest.raises(UserError, match=f"latest is ambiguous.*{first['point']} from berlin or {point['point']}"):
        await berlin.manage("backup restore", name="shop", new_name="new")
    await berlin.manage("backup restore", name="shop", point=point["point"], new_name="new")
    assert await read_all(berlin, "new-db", "new-log") == await read_all(berlin, "db", "log")
    with pytest.raises(UserError, match=r"needs a writable volume log of 4MiB.*--as"):
        await berlin.manage("backup restore", name="shop", point=first["point"], force=True)
    await berlin.manage("backup restore", name="shop", point=first["point"], new_name="old")
    assert await read_all(berlin, "old-db", "old-log") == before


async def test_wrong_input_gets_a_fix_and_a_rotation_revokes_the_token(installation: SitesWithVault) -> None:
    berlin = installation.sites.berlin
    oslo = installation.oslo
    token = installation.token
    point = await installation.add_backup()
    foreign = replace(VaultToken.decode(token), fingerprint=bytes(16)).encode()
    for site, command, arguments, message in [
        (berlin, "backup add", {"token": token[:-1]}, "mistyped or incomplete; run pairvol backup vault"),
        (berlin, "backup add", {"token": foreign}, "has not issued this token"),
        (berlin, "backup add", {"name": "nothing", "token": token}, "no volume or group nothing(?!.*--site)"),
        (berlin, "backup add", {"every": "5"}, "--every '5' is not an interval.* such as 15min"),
        (berlin, "backup add", {"name": "db", "token": token}, "the backup of shop includes volume db"),
        (berlin, "backup restore", {"point": "1999"}, f"matches no recovery points.* such as {point['point']}"),
        (berlin, "backup promote", {}, "berlin is not a vault"),
        (berlin, "backup remove", {}, "later writes to shop do not reach oslo.*--accept"),
        (berlin, "backup delete", {"point": "latest"}, "berlin is not a vault"),
        (oslo, "backup delete", {}, "needs either POINT or --all"),
        (oslo, "backup delete", {"point": point["point"]}, "all backed-up data of shop is lost.*--accept"),
        (oslo, "backup verify", {"token": "/var/empty"}, "--vault /var/empty has no recovery points"),
    ]:
        with pytest.raises(UserError, match=message):
            await site.manage(command, **{"name": "shop", **arguments})

    for site, rotation in ((oslo, "backup vault --rotate"), (berlin, "backup add shop TOKEN")):
        listed = (await site.cli("site", "list", "--credentials")).output
        assert rotation in listed and token not in listed
    rotated = await oslo.manage("backup vault", rotate=True, force=True)
    with pytest.raises(UserError, match="the token has been revoked"):
        await berlin.manage("backup run", name="shop")
    await berlin.manage("backup add", name="shop", token=rotated["token"])
    assert (await berlin.manage("backup run", name="shop"))["sent_bytes"] == 0


@pytest.mark.slow
async def test_schedule_follows_a_failover_and_deletes_only_its_own_snapshots(installation: SitesWithVault) -> None:
    berlin = installation.sites.berlin
    paris = installation.sites.paris
    seen: set[tuple[str, str]] = set()

    async def has_rotated(site: str) -> bool:
        listed = [each for each in (await paris.manage("snapshot list"))["snapshots"] if each["kind"] == "scheduled"]
        seen.update((each["site"], each["snapshot"]) for each in listed)
        return [each["site"] for each in listed] == [site] * 2 and sum(each == site for each, _ in seen) > 2

    await berlin.manage("snapshot create", name="shop", snapshot="auto-2020-01-01T00:00:00")
    assert (await paris.cli("snapshot", "schedule", "shop", "--every", "1s", "--keep", "2")).status == 0
    await wait_until(lambda: has_rotated("berlin"), within=SECONDS, what="snapshots at berlin")
    assert {site for site, _ in seen} == {"berlin"}
    with pytest.raises(UserError, match=r"all but 1 of the . scheduled snapshots of shop are deleted"):
        await paris.manage("snapshot schedule", name="shop", keep=1)

    await berlin.kill()
    await wait_until(lambda: has_rotated("paris"), within=SECONDS, what="snapshots at paris")
    await berlin.start()
    await installation.sites.linked()
    await wait_until(lambda: has_rotated("paris"), within=SECONDS, what="the expiry of berlin's snapshots")
    await berlin.manage("snapshot schedule", name="shop", off=True)
    assert (await paris.cli("snapshot", "schedule")).output.startswith("no schedule")
    assert (await berlin.manage("snapshot list"))["snapshots"][0]["snapshot"] == "auto-2020-01-01T00:00:00"


@pytest.mark.slow
async def test_restarted_primary_sends_no_stale_point_before_its_tiebreak(installation: SitesWithVault) -> None:
    sites = installation.sites
    await installation.add_backup()
    await sites.berlin.kill()

    async def has_taken_over() -> bool:
        return bool((await sites.paris.manage("backup list"))["schedules"][0]["is_active"])

    await wait_until(has_taken_over, within=SECONDS, what="the takeover")
    await sites.paris.kill()
    await sites.witness.stop()
    start = len(sites.berlin.log)
    await sites.berlin.start()
    await wait_until(lambda: "connecting to paris" in sites.berlin.log[start:], within=SECONDS, what="the whole start")
    with pytest.raises(UserError, match="primary site"):
        await sites.berlin.manage("backup run", name="shop")


async def test_one_command_replaces_a_rotated_token_but_moves_no_backup_to_another_source(
    installation: SitesWithVault,
) -> None:
    berlin = installation.sites.berlin
    for name in ("db", "log"):
        await installation.add_backup(name)

    rotated = await installation.oslo.manage("backup vault", rotate=True, force=True)
    with pytest.raises(UserError, match="the token has been revoked"):
        await berlin.manage("backup run", name="log")
    changed = await berlin.manage("backup add", name="db", token=rotated["token"])
    assert "the token has replaced that of log too" in changed["notes"]
    assert (await berlin.manage("backup run", name="log"))["sent_bytes"] == 0

    other = await installation.oslo.manage("backup vault", source="acme")
    await installation.oslo.manage("backup vault", revoke=True, force=True)
    changed = await berlin.manage("backup add", name="db", token=other["token"])
    assert not any("token" in note for note in changed["notes"])
