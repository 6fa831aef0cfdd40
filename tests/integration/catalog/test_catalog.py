"""The catalog at two sites: backups, a lost site, and changes of a volume's mode, with real arrays."""

import os
import shutil
import signal
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from initiator_shim.initiator.command_executor import execute_with_ua_retry
from initiator_shim.initiator.transport import IscsiSession
from storage_model.errors import UserError
from storage_model.pair.states import PairRole
from storage_model.standards.scsi_cdb import PrOutAction
from target.api.health_report import Health, Kind
from target.api.protocol import JsonObject
from target.catalog.catalog import Removal
from target.catalog.versions import CatalogVersion
from target.configuration.volumes import Pending
from target.testing.harness.processes import ChildProcess
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import pr_out_cdb, write_cdb
from tests.support.health_waits import has_finding, has_text, is_healthy, wait_for_health
from tests.support.managed_sites import TIMEOUT_SECONDS, ManagedSite, ManagedSites
from tests.support.site_records import store_pending

pytestmark = pytest.mark.slow

HOST = "iqn.2026-11.org.example:node1"
RETIRED = "iqn.2026-11.org.example:retired"
DATA = b"d" * 512
SHOP = {"mode": "active/active", "group": "shop"}


@pytest.fixture
async def sites(tmp_path: Path) -> AsyncIterator[ManagedSites]:
    """Two sites with the active/active volume db at LUN 0, whose first block is ``DATA``."""
    async with ManagedSites(tmp_path) as sites:
        await sites.berlin.manage("volume add", name="db", size="4MiB", **SHOP)
        await write(sites.berlin, 0)
        yield sites


async def write(site: ManagedSite, lun: int) -> None:
    session = await site.admin_session()
    assert (await execute_with_ua_retry(session, lun, write_cdb(0, 1), DATA, 0, TIMEOUT_SECONDS)).status == 0
    await session.logout()


async def describe(site: ManagedSite, *keys: str) -> dict[str, tuple[object, ...]]:
    volumes = (await site.manage("volume list"))["volumes"]
    return {each["name"]: tuple(each[key] for key in keys) for each in volumes}


async def list_hosts(site: ManagedSite) -> JsonObject:
    (own, *_) = (await site.manage("host list"))["sites"]
    return {host["name"]: host["volumes"] for host in own["hosts"] if host["managed"]}


async def until_equal(sites: ManagedSites) -> None:
    async def are_equal() -> bool:
        arrays = sites.berlin, sites.paris
        berlin, paris = [(await describe(each, "lun", "pending"), await list_hosts(each)) for each in arrays]
        return berlin == paris

    await wait_until(are_equal, within=TIMEOUT_SECONDS, what="the same volumes and hosts at both sites")


async def test_site_that_is_restored_from_a_backup_catches_up_with_all_commands(sites: ManagedSites) -> None:
    berlin = sites.berlin
    paris = sites.paris
    backup = sites.directory / "backup"
    await berlin.manage("volume add", name="old", size="1MiB", **SHOP)
    await paris.manage("volume add", name="kept", size="1MiB", mode="active/passive")
    await berlin.manage("host add", name=RETIRED, groups=["shop"])
    await paris.stop()
    shutil.copytree(paris.state, backup, ignore=shutil.ignore_patterns("*.sock"))
    await paris.start()
    await wait_for_health(berlin, is_healthy)
    await berlin.manage("host remove", name=RETIRED)
    await berlin.manage("volume remove", name="old", erase=True)
    await paris.manage("volume set", name="kept", mode="local", force=True)
    await berlin.manage("volume grow", name="db", size="8MiB")
    lun = (await berlin.manage("volume add", name="logs", size="1MiB", **SHOP))["lun"]
    await berlin.manage("host add", name=HOST, groups=["shop"])
    await write(berlin, lun)
    await paris.kill()
    shutil.rmtree(paris.state)
    backup.rename(paris.state)
    await paris.start()
    expected = await describe(berlin, "mode", "pending") | {"kept": ("local", "")}

    async def has_caught_up() -> bool:
        return await describe(paris, "mode", "pending") == expected

    await wait_until(has_caught_up, within=TIMEOUT_SECONDS)
    assert await list_hosts(paris) == {HOST: ["db", "logs"]} and (paris.state / "old.img").exists()
    await wait_for_health(berlin, has_text("To keep the data of berlin"))  # not "Once paris is connected"
    resync = await berlin.cli("pair", "resync", "shop", "--from", "berlin", "--force", "--wait")
    assert resync.status == 0, resync.error
    await wait_for_health(berlin, is_healthy)
    for name in ("db.img", "logs.img"):
        assert (paris.state / name).read_bytes() == (berlin.state / name).read_bytes()
    assert (paris.state / "logs.img").read_bytes().startswith(DATA)


async def test_volume_changes_its_mode_and_group_with_its_data_hosts_and_lun(sites: ManagedSites) -> None:
    berlin = sites.berlin
    paris = sites.paris
    await paris.manage("volume add", name="scratch", size="1MiB", lun=7, mode="local")
    await paris.stop()  # connected sites refuse to share a LUN
    await berlin.manage("volume add", name="mail", size="1MiB", lun=7, mode="local")
    await paris.start()
    await sites.linked()
    await berlin.manage("host add", name=HOST, volumes=["mail"])
    await write(berlin, 7)
    wwid = (await describe(berlin, "wwid"))["mail"][0]
    lun = (await berlin.manage("volume set", name="mail", mode="active/passive"))["lun"]
    assert lun != 7 and await list_hosts(paris) == {HOST: ["mail"]}
    with pytest.raises(UserError, match="the replica of mail at paris is overwritten"):
        await paris.manage("volume set", name="mail", **SHOP)
    assert (await paris.manage("volume set", name="mail", force=True, **SHOP))["is_protected"]
    for site in (berlin, paris):
        assert (await describe(site, "lun", "wwid", "mode", "group"))["mail"] == (lun, wwid, "active/active", "shop")
        assert (site.state / "mail.img").read_bytes().startswith(DATA) and await list_hosts(site) == {HOST: ["mail"]}

    with pytest.raises(UserError, match="not the primary replica"):
        await paris.manage("volume set", name="mail", mode="local", force=True)
    await berlin.manage("volume set", name="mail", mode="local", force=True)
    assert (await describe(berlin, "wwid", "mode"))["mail"] == (wwid, "local") and "mail" not in await describe(paris)
    assert [await list_hosts(site) for site in (berlin, paris)] == [{HOST: ["mail"]}, {HOST: []}]


async def test_replacement_site_gets_the_size_to_which_the_survivor_has_grown(sites: ManagedSites) -> None:
    paris = sites.paris
    await sites.berlin.kill()

    async def has_taken_over() -> bool:
        return (await paris.status(0)).role is PairRole.P_VOL

    await wait_until(has_taken_over, within=TIMEOUT_SECONDS)
    assert (await paris.manage("volume grow", name="db", size="8MiB"))["size_bytes"] == 8 << 20
    token = (await paris.manage("site replace", name="berlin", force=True))["token"]
    berlin = sites.new_machine("berlin")
    await berlin.join(token)
    await berlin.start()
    await wait_for_health(paris, is_healthy)
    assert (await berlin.status(0)).size_bytes == 8 << 20
    assert (berlin.state / "db.img").read_bytes() == DATA.ljust(8 << 20, b"\0")


async def test_survivor_stops_replicating_and_the_returning_site_keeps_only_its_file(sites: ManagedSites) -> None:
    berlin = sites.berlin
    paris = sites.paris
    before = await describe(berlin, "wwid")
    await paris.kill()
    await write(berlin, 0)
    with pytest.raises(UserError, match="paris, which is not connected and may be serving db"):
        await berlin.manage("volume set", name="db", mode="local")
    await berlin.manage("volume set", name="db", mode="local", force=True)
    await berlin.manage("volume grow", name="db", size="8MiB")
    await paris.start()

    async def is_removed() -> bool:
        return not await describe(paris) and is_healthy(await paris.fetch_health())

    await wait_until(is_removed, within=TIMEOUT_SECONDS)
    assert await describe(berlin, "wwid") == before and (paris.state / "db.img").read_bytes().startswith(DATA)
    assert (await berlin.manage("volume set", name="db", **SHOP))["is_protected"]
    assert await describe(berlin, "wwid") == await describe(paris, "wwid") == before


@pytest.mark.parametrize("is_regrouped", [True, False], ids=["group", "local"])
async def test_failover_cancels_a_volume_set_that_would_keep_the_stale_replica(
    sites: ManagedSites, is_regrouped: bool
) -> None:
    berlin = sites.berlin
    paris = sites.paris
    before = await describe(berlin, "wwid", "mode", "pending")
    file = paris.state / "secrets/catalog.json"
    await berlin.kill()

    async def has_taken_over() -> bool:
        return (await paris.status(0)).role is PairRole.P_VOL

    await wait_until(has_taken_over, within=TIMEOUT_SECONDS)
    await write(paris, 0)
    await paris.stop()
    # The command has committed its removal, and paris has hidden its replica, just before the loss of berlin.
    version = CatalogVersion.decode(file.read_text())
    entry = version.catalog.volumes["db"]
    source = entry.creation.source
    hidden = (str(int(source) + 1),) if is_regrouped else ()
    removal = Removal((source, *hidden), hidden_at="".join(hidden), source=source)
    file.write_text(version.commit(version.catalog.with_volume("db", replace(entry, removal=removal)), "0").encode())
    store_pending(paris.state, "db", Pending.REPLACE if is_regrouped else Pending.REMOVE)
    await paris.start()

    async def is_served() -> bool:
        return await describe(paris, "wwid", "mode", "pending") == before

    await wait_until(is_served, within=TIMEOUT_SECONDS)
    await berlin.start()
    await wait_for_health(berlin, is_healthy)
    assert await is_served() and await describe(berlin, "wwid", "mode", "pending") == before


async def test_failure_at_the_peer_takes_the_volume_back_and_health_reports_a_pending_change(
    sites: ManagedSites,
) -> None:
    berlin = sites.berlin
    paris = sites.paris
    obstacle = paris.state / "secrets/.site.json.new"
    obstacle.mkdir()
    with pytest.raises(UserError, match="volume logs at paris: cannot write"):
        await berlin.manage("volume add", name="logs", size="1MiB", **SHOP)
    assert not [file for site in (berlin, paris) for file in site.state.glob("logs*")]
    with pytest.raises(UserError, match="hosts at paris: cannot write"):
        await berlin.manage("host add", name=HOST, volumes=["db"])
    await wait_for_health(paris, lambda health: "a change is pending at paris" in health.format_headline())
    obstacle.rmdir()
    await until_equal(sites)
    assert await list_hosts(paris) == {HOST: ["db"]} and await describe(paris) == {"db": ()}


async def test_site_that_returns_without_its_peer_locks_out_removed_hosts_through_the_witness(
    sites: ManagedSites,
) -> None:
    berlin = sites.berlin
    paris = sites.paris
    for name in (HOST, RETIRED):
        await berlin.manage("host add", name=name, volumes=["db"])
    await paris.kill()
    await berlin.manage("host remove", name=RETIRED, force=True)
    await berlin.manage("host remove", name=HOST, volumes=["db"], force=True)
    await berlin.kill()
    await paris.start()

    async def are_revoked() -> bool:
        return await list_hosts(paris) == {HOST: []}

    await wait_until(are_revoked, within=TIMEOUT_SECONDS)
    await paris.kill()
    await paris.start()
    assert await are_revoked()


async def test_health_reports_an_overridden_setting_until_the_advised_command_is_run(sites: ManagedSites) -> None:
    berlin = sites.berlin
    paris = sites.paris
    await berlin.manage("host add", name=HOST, volumes=["db"])
    await paris.stop()
    await berlin.manage("host add", name=HOST, addresses=["192.0.2.1"], force=True)
    await berlin.stop()
    await paris.start()
    await paris.manage("host add", name=HOST, addresses=["192.0.2.2"], force=True)
    await berlin.start()

    for site in (berlin, paris):
        health = await wait_for_health(site, has_finding(Kind.OVERRIDDEN, "192.0.2.1"))
    command = list_fixes(health)["overridden"][0]
    assert (await paris.cli(*command.split()[1:])).status == 0
    await wait_for_health(berlin, is_healthy)


async def test_imported_disk_keeps_its_wwid_at_both_sites_and_after_a_restart(sites: ManagedSites) -> None:
    berlin = sites.berlin
    paris = sites.paris
    image = sites.directory / "lio.img"
    wwid = "36001405" + "0123456789abcdef012345678"
    image.write_bytes(DATA * 2048)
    await paris.manage("volume add", name="old", size="1MiB", file=str(image), wwid=wwid, **SHOP)
    with pytest.raises(UserError, match=f"--wwid {wwid} belongs to volume old"):
        await berlin.manage("volume add", name="copy", size="1MiB", file=f"{image}.copy", wwid=wwid, mode="local")
    await berlin.stop()
    await berlin.start()
    assert [(await describe(site, "wwid"))["old"] for site in (berlin, paris)] == [(wwid,), (wwid,)]
    assert (berlin.state / "old.img").read_bytes() == DATA * 2048


async def test_namesake_at_the_peer_becomes_a_replica_only_if_it_fits_and_its_hosts_are_confirmed(
    sites: ManagedSites,
) -> None:
    berlin = sites.berlin
    paris = sites.paris
    for name, block in (("mail", 512), ("logs", 4096)):
        await berlin.manage("volume add", name=name, size="1MiB", mode="local")
        await paris.manage("volume add", name=name, size="1MiB", block=block, mode="local")
    await paris.manage("host add", name=HOST, volumes=["mail"])
    with pytest.raises(UserError, match="logs at paris has another block size"):
        await berlin.manage("volume set", name="logs", **SHOP)
    with pytest.raises(UserError, match=f"{HOST} gets access to the data of mail"):
        await berlin.manage("volume set", name="mail", **SHOP)


async def test_removal_that_one_site_has_completed_cannot_be_cancelled(sites: ManagedSites) -> None:
    berlin = sites.berlin
    paris = sites.paris
    await paris.manage("snapshot create", name="db", snapshot="obstacle")
    await paris.kill()
    await write(berlin, 0)
    await berlin.manage("volume set", name="db", mode="local", force=True)
    await paris.start()
    await sites.linked()
    with pytest.raises(UserError, match="an earlier command for volume db has not completed"):
        await berlin.manage("volume add", name="db", size="4MiB", **SHOP)
    (command,) = await wait_for_fixes(paris, Kind.NOT_APPLIED)
    assert command.startswith("pairvol volume remove db --accept snapshots:db --advice ")
    await paris.manage("volume remove", name="db", accept=["snapshots:db"], advice=command.split()[-1])
    assert not await describe(paris) and await describe(berlin, "mode") == {"db": ("local",)}


async def test_removal_erases_data_only_with_force(sites: ManagedSites) -> None:
    with pytest.raises(UserError, match="the data of volume db at paris is erased"):
        await sites.berlin.manage("volume remove", name="db", erase=True)
    await sites.berlin.manage("volume remove", name="db", erase=True, force=True)
    assert not (sites.paris.state / "db.img").exists()


async def test_removal_deletes_the_snapshots_of_the_peer_only_with_force(sites: ManagedSites) -> None:
    await sites.paris.manage("snapshot create", name="db", snapshot="monday")
    with pytest.raises(UserError, match="volume db loses its snapshots at paris: monday"):
        await sites.berlin.manage("volume remove", name="db", erase=True)
    await sites.berlin.manage("volume remove", name="db", erase=True, force=True)
    assert not list(sites.paris.state.glob("db.img*")) and is_healthy(await sites.paris.fetch_health())


async def test_removal_from_a_hung_disk_is_refused_until_the_advised_replacement(
    tmp_path: Path, require_tool: Callable[[str], str], require_root: None
) -> None:
    disk = tmp_path / "disk"
    server = tmp_path / "server"
    disk.mkdir()
    server.mkdir()
    mount = await ChildProcess.start("bindfs", [require_tool("bindfs"), "-f", str(server), str(disk)], tmp_path)
    async with AsyncExitStack() as cleanup:
        cleanup.push_async_callback(mount.end)
        await wait_until(disk.is_mount, what="the FUSE mount")
        sites = await cleanup.enter_async_context(ManagedSites(tmp_path))
        await sites.berlin.manage("volume add", name="db", size="4MiB", file=str(disk / "db.img"), **SHOP)
        mount.send_signal(signal.SIGSTOP)
        cleanup.callback(mount.send_signal, signal.SIGCONT)  # an array cannot exit while it is blocked
        session = await sites.paris.admin_session()
        await execute_with_ua_retry(session, 0, write_cdb(0, 1), DATA, 0, TIMEOUT_SECONDS)  # it stalls at berlin
        await session.logout()
        with pytest.raises(UserError, match="first run pairvol volume move db --site berlin"):
            await sites.paris.manage("volume remove", name="db", force=True)
        await sites.paris.manage("volume move", name="db", site="berlin")
        await sites.paris.manage("volume remove", name="db", force=True)
        assert not await describe(sites.berlin)


async def test_volume_leaves_the_group_of_a_snapshot_only_with_force(sites: ManagedSites) -> None:
    await sites.berlin.manage("volume add", name="logs", size="1MiB", **SHOP)
    await sites.berlin.manage("snapshot create", name="shop", snapshot="nightly")
    with pytest.raises(UserError, match="snapshot nightly at berlin cannot be restored"):
        await sites.paris.manage("volume set", name="logs", group="other")


async def test_file_of_a_former_p_vol_does_not_share_the_wwid_that_the_survivor_has_kept(sites: ManagedSites) -> None:
    berlin = sites.berlin
    paris = sites.paris
    wwid = (await berlin.manage("volume add", name="mail", size="1MiB", mode="active/passive"))["wwid"]
    await berlin.stop()
    await paris.cli("pair", "takeover", "mail", "--force")
    await paris.manage("volume set", name="mail", mode="local", force=True)
    await berlin.start()

    async def is_removed() -> bool:
        return "mail" not in await describe(berlin)

    await wait_until(is_removed, within=TIMEOUT_SECONDS)
    old = await berlin.manage("volume add", name="old", size="1MiB", file=str(berlin.state / "mail.img"), mode="local")
    assert (await describe(paris, "wwid"))["mail"] == (wwid,) != (old["wwid"],)


async def test_plans_include_the_space_for_the_copy_of_a_thin_volume(sites: ManagedSites) -> None:
    berlin = sites.berlin
    paris = sites.paris
    image = sites.directory / "mail.img"
    image.write_bytes(b"m" * (2 << 20))
    os.truncate(image, 8 << 20)

    async def list_needs(command: str, /, **arguments: str) -> list[tuple[str, int]]:
        plan = await berlin.manage(command, name="mail", dry_run=True, **arguments)
        return [(each["site"], each["size_bytes"] >> 20) for each in plan["space"]]

    assert await list_needs("volume add", size="8MiB", file=str(image), **SHOP) == [("paris", 2)]
    await berlin.manage("volume add", name="mail", size="8MiB", file=str(image), mode="local")
    assert await list_needs("volume set", **SHOP) == [("paris", 2)]
    await berlin.manage("volume set", name="mail", **SHOP)
    (paris.state / "mail.img").unlink()
    assert await list_needs("volume move", site="paris") == [("paris", 2)]


async def test_local_volume_is_replicated_only_without_live_registrants_and_with_force(sites: ManagedSites) -> None:
    berlin = sites.berlin
    paris = sites.paris
    lun = (await paris.manage("volume add", name="mail", size="1MiB", mode="local"))["lun"]
    await paris.manage("host add", name=HOST, volumes=["mail"], chap=False)
    session = await IscsiSession.connect(*paris.address, paris.iqn, HOST)
    register = pr_out_cdb(PrOutAction.REGISTER_AND_IGNORE_EXISTING_KEY)
    key = (7).to_bytes(16) + bytes.fromhex("00000000 01000000")
    assert (await execute_with_ua_retry(session, lun, register, key, 0, TIMEOUT_SECONDS)).status == 0
    with pytest.raises(UserError, match=f"reserved or registered by {HOST}"):
        await berlin.manage("volume set", name="mail", force=True, **SHOP)
    await session.logout()
    with pytest.raises(UserError, match=f"{HOST}, which is not logged in, loses its registration"):
        await berlin.manage("volume set", name="mail", **SHOP)
    assert (await berlin.manage("volume set", name="mail", force=True, **SHOP))["is_protected"]


async def test_group_cannot_have_the_name_of_a_local_volume_at_the_peer(sites: ManagedSites) -> None:
    await sites.paris.manage("volume add", name="mail", size="1MiB", mode="local")
    with pytest.raises(UserError, match="mail is the name of a group, and of a volume outside that group at paris"):
        await sites.berlin.manage("volume add", name="spool", size="1MiB", mode="active/active", group="mail")


async def test_plan_for_active_passive_says_that_the_hosts_of_the_s_vol_lose_their_paths(sites: ManagedSites) -> None:
    await sites.berlin.manage("host add", name=HOST, volumes=["db"], chap=False)
    session = await IscsiSession.connect(*sites.paris.address, sites.paris.iqn, HOST)
    await execute_with_ua_retry(session, 0, write_cdb(0, 1), DATA, 0, TIMEOUT_SECONDS)
    with pytest.raises(UserError, match=f"{HOST} loses its paths to the replica of db at paris as long as"):
        await sites.berlin.manage("volume set", name="db", mode="active/passive")
    await session.logout()


async def test_new_copy_needs_space_for_the_snapshots_of_the_s_vol(sites: ManagedSites) -> None:
    change_mode = partial(sites.berlin.manage, "volume set", name="db", mode="active/passive", dry_run=True)
    await sites.berlin.manage("snapshot create", name="db", snapshot="nightly")
    assert not (await change_mode())["space"]
    await sites.paris.manage("snapshot create", name="db", snapshot="nightly")
    (need,) = (await change_mode())["space"]
    assert (need["site"], Path(need["path"]).name) == ("paris", "db.img.snapshots")


def list_fixes(health: Health) -> dict[str, list[str]]:
    return {each.kind: [fix.command for fix in each.fixes] for each in health.findings}


async def wait_for_fixes(site: ManagedSite, kind: Kind) -> list[str]:
    health = await wait_for_health(site, lambda health: list_fixes(health).get(kind))
    return list_fixes(health)[kind]


async def promote_paris_while_berlin_is_down(sites: ManagedSites, lun: int) -> None:
    """Restart paris without berlin, force a takeover, write ``lun``, and start berlin."""
    await sites.berlin.kill()
    await sites.paris.start()

    async def is_promoted() -> bool:
        await sites.paris.cli("pair", "takeover", "shop", "--force", "--incomplete")
        return (await sites.paris.status(lun)).role is PairRole.P_VOL

    await wait_until(is_promoted, within=TIMEOUT_SECONDS)
    await write(sites.paris, lun)
    await sites.berlin.start()
    await wait_for_health(sites.berlin, has_finding(Kind.NOT_APPLIED))


@pytest.mark.parametrize("is_kept", [True, False], ids=["kept", "removed"])
async def test_removal_waits_for_a_decision_at_a_site_that_has_served_alone(tmp_path: Path, is_kept: bool) -> None:
    async with ManagedSites(tmp_path) as sites:
        berlin = sites.berlin
        paris = sites.paris
        await paris.manage("volume add", name="db", size="4MiB", **SHOP)
        lun = (await paris.manage("volume add", name="logs", size="1MiB", **SHOP))["lun"]
        await paris.manage("snapshot create", name="shop", snapshot="nightly")
        await paris.kill()

        async def has_taken_over() -> bool:
            return (await berlin.status(0)).role is PairRole.P_VOL

        await wait_until(has_taken_over, within=TIMEOUT_SECONDS)
        await write(berlin, 0)
        await berlin.manage("volume remove", name="logs", force=True)
        await promote_paris_while_berlin_is_down(sites, lun)
        kinds = Kind.ROLLED_BACK, Kind.SPLIT_BRAIN, Kind.NOT_APPLIED
        health = await wait_for_health(berlin, *map(has_finding, kinds))
        fixes = list_fixes(health)
        assert not (fixes["rolled_back"] or fixes.keys() & {"one_site_only", "only_replica"})
        await write(paris, lun)
        with pytest.raises(UserError, match="loses any writes that paris has acknowledged alone"):
            await berlin.manage("volume remove", name="logs")
        keep, remove = fixes["not_applied"]
        assert (await paris.cli(*(keep if is_kept else remove).split()[1:])).status == 0
        assert (await describe(paris, "mode", "pending")).get("logs") == (("local", "") if is_kept else None)
        for command in fixes["split_brain"][0].split(" && "):
            assert (await berlin.cli(*command.split()[1:])).status == 0
        await wait_for_health(berlin, lambda health: list_fixes(health).keys() <= {"snapshot_invalid"})
        assert all((paris.state / name).read_bytes().startswith(DATA) for name in ("db.img", "logs.img"))


async def test_confirmed_removal_leaves_the_local_volume_of_the_peer_with_its_hosts(sites: ManagedSites) -> None:
    berlin = sites.berlin
    paris = sites.paris
    await berlin.manage("host add", name=HOST, volumes=["db"])
    await paris.kill()
    await write(berlin, 0)
    await berlin.manage("volume set", name="db", mode="local", force=True)
    await promote_paris_while_berlin_is_down(sites, 0)
    assert await describe(paris, "pending") == {"db": ("remove",)}
    with pytest.raises(UserError, match="the other site has kept volume db"):
        await paris.manage("volume set", name="db", mode="local", force=True)
    (command,) = await wait_for_fixes(paris, Kind.NOT_APPLIED)
    assert (await paris.cli(*command.split()[1:])).status == 0
    await wait_for_health(berlin, is_healthy)
    assert await list_hosts(berlin) == {HOST: ["db"]} and not await describe(paris)


async def test_volume_does_not_become_local_during_an_undecided_tiebreak(sites: ManagedSites) -> None:
    berlin = sites.berlin
    await sites.witness.kill()
    await sites.paris.kill()
    with pytest.raises(UserError, match="paris is not connected and may still take over volume db"):
        await berlin.manage("volume set", name="db", mode="local", force=True)
    assert await describe(berlin, "mode") == {"db": ("active/active",)}
