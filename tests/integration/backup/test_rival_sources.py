"""Unrelated or stale data never displaces the last good recovery point, or becomes latest unnoticed."""

import signal
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import pytest

from storage_model.errors import UserError
from target.testing.harness.processes import running
from target.testing.harness.waiting import wait_until
from tests.support.backups import RARELY, SECONDS, SIZE_BYTES, SitesWithVault, read_all, running_installation, scribble
from tests.support.managed_sites import ManagedSite, ManagedSites

pytestmark = pytest.mark.slow


@pytest.fixture
async def installation(tmp_path: Path) -> AsyncIterator[SitesWithVault]:
    async with running_installation(tmp_path) as started:
        yield started


async def wait_for_status(site: ManagedSite, field: str) -> None:
    """Wait until ``field`` is set in the status of the only backup."""

    async def is_set() -> bool:
        return bool((await site.manage("backup list"))["schedules"][0][field])

    await wait_until(is_set, within=SECONDS, what=f"{field} at {site.site}")


async def test_name_of_another_installations_backup_needs_force(installation: SitesWithVault, tmp_path: Path) -> None:
    berlin = installation.sites.berlin
    rome = ManagedSite(tmp_path, "rome")
    await scribble(berlin, "db", 0, SIZE_BYTES)
    rome.init()
    async with running(rome):
        await rome.manage("volume add", name="shop", size="1M")
        await berlin.manage("backup add", name="shop", token=installation.token, every=RARELY, rate="64K")
        for advance in (partial(wait_for_status, berlin, "total_bytes"), partial(installation.add_backup, rate="1G")):
            await advance()
            with pytest.raises(UserError, match=r"an earlier shop from berlin expire.*--accept"):
                await rome.manage("backup add", name="shop", token=installation.token)


async def test_new_volume_inherits_the_backup_of_an_emptied_group_only_with_force(installation: SitesWithVault) -> None:
    berlin = installation.sites.berlin
    _ = await installation.add_backup()
    await berlin.manage("volume add", name="own", size="1M", mode="local")
    await installation.add_backup("own")
    await berlin.manage("volume set", name="own", mode="active/active")
    for name in ("db", "log"):
        await berlin.manage("volume set", name=name, group="elsewhere", force=True)  # the backup of shop stays
        await berlin.manage("volume remove", name=name, force=True)
    await berlin.manage("volume add", name="other", size="1M", mode="active/active")
    for line in (
        "volume add shop 1M --local",
        "volume add db 1M --active-active --group shop",
        "volume set other --group shop",
        "backup restore own latest --as shop",
    ):
        assert "recovery points of an earlier shop" in (await berlin.cli(*line.split())).error, line
    await berlin.manage("volume set", name="other", group="shop", force=True)


@pytest.fixture
async def active_passive(installation: SitesWithVault) -> ManagedSites:
    """The sites with the volume ``ap``, which berlin has backed up."""
    await installation.sites.berlin.manage("volume add", name="ap", size="1M", mode="active/passive")
    await installation.add_backup("ap")
    return installation.sites


async def list_newer(site: ManagedSite) -> list[str]:
    """Return the commands that health advises because a vault may have newer data."""
    findings = (await site.manage("health"))["findings"]
    return [fix["command"] for each in findings if each["kind"] == "backup_newer" for fix in each["fixes"]]


async def test_point_of_a_superseded_primary_is_not_latest_until_the_vault_releases_the_other(
    installation: SitesWithVault, active_passive: ManagedSites
) -> None:
    berlin = active_passive.berlin
    paris = active_passive.paris
    oslo = installation.oslo
    await active_passive.witness.kill()  # it would show the takeover to berlin, which would stop serving
    berlin.process.send_signal(signal.SIGSTOP)
    await wait_until(lambda: "is down" in paris.log, within=SECONDS, what="the link loss")
    await paris.cli("pair", "takeover", "ap", "--force")
    await scribble(paris, "ap")
    good = await paris.manage("backup run", name="ap")
    assert not await list_newer(paris)
    await paris.kill()

    berlin.process.send_signal(signal.SIGCONT)
    await wait_until(lambda: "is down" in berlin.log, within=SECONDS, what="the link loss")
    await scribble(berlin, "ap")
    await berlin.manage("backup run", name="ap")
    with pytest.raises(UserError, match=f"latest is ambiguous.*{good['point']} from paris or .* from berlin"):
        await oslo.manage("backup promote", name="ap", new_name="drill")
    restore, release = await list_newer(berlin)
    assert restore.startswith(f"pairvol backup restore ap {good['point']} --accept data:ap --advice ")
    assert await wait_until(partial(list_newer, oslo), within=SECONDS, what="the vault's finding") == [release]
    assert (await oslo.cli(*release.split()[1:])).status == 0
    assert (await oslo.manage("backup promote", name="ap", new_name="drill"))["point"]["site"] == "berlin"


async def test_stale_takeover_names_the_newer_point_and_its_restore_ends_the_break(
    installation: SitesWithVault, active_passive: ManagedSites
) -> None:
    berlin = active_passive.berlin
    paris = active_passive.paris
    assert (await berlin.cli("pair", "split", "ap")).status == 0
    await scribble(berlin, "ap")
    data = await read_all(berlin, "ap")
    good = await berlin.manage("backup run", name="ap")
    await berlin.kill()
    await wait_until(lambda: "is down" in paris.log, within=SECONDS, what="the link loss")
    restore = f"pairvol backup restore ap {good['point']}"
    assert restore in (await paris.cli("pair", "takeover", "ap", "--incomplete", "--dry-run")).output
    assert (await paris.cli("pair", "takeover", "ap", "--incomplete", "--force")).status == 0
    await paris.manage("backup run", name="ap")
    assert (await list_newer(paris))[0].startswith(f"{restore} --accept data:ap --advice ")

    await paris.manage("backup restore", name="ap", point=good["point"], force=True)
    assert await read_all(paris, "ap") == data
    newest = await paris.manage("backup run", name="ap")
    assert not await list_newer(paris)
    assert (await installation.oslo.manage("backup promote", name="ap"))["point"]["id"] == newest["id"]


async def test_restart_swap_and_growth_continue_the_history(active_passive: ManagedSites) -> None:
    async def add_point(site: ManagedSite) -> None:
        await scribble(site, "ap")
        await wait_for_status(site, "is_active")
        await site.manage("backup run", name="ap")

    berlin = active_passive.berlin
    paris = active_passive.paris
    await add_point(berlin)
    await berlin.kill()
    await berlin.start()
    await active_passive.linked()
    await add_point(berlin)
    await berlin.manage("pair wait", name="ap")
    await berlin.manage("volume grow", name="ap", size="2M")
    assert (await paris.cli("pair", "swap", "ap")).status == 0
    await berlin.kill()
    await add_point(paris)
    points = (await paris.manage("backup list", name="ap"))["points"]
    assert len({each["provenance"]["line"] for each in points}) == 1 and not any(each["unresolved"] for each in points)


async def test_second_source_has_its_own_backups_and_can_be_revoked(
    installation: SitesWithVault, tmp_path: Path
) -> None:
    oslo = installation.oslo
    rome = ManagedSite(tmp_path, "rome")
    first = await installation.add_backup()
    token = (await oslo.manage("backup vault", source="acme", quota="1G"))["token"]
    rome.init()
    async with running(rome):
        await rome.manage("volume add", name="shop", size="1M")
        await scribble(rome, "shop")
        await rome.manage("backup add", name="shop", token=token, every=RARELY)
        await rome.manage("backup run", name="shop")
        assert {each["site"] for each in (await rome.manage("backup list", name="shop"))["points"]} == {"rome"}
        assert [each["id"] for each in (await oslo.manage("backup list", name="shop"))["points"]] == [first["id"]]
        await oslo.manage("backup promote", name="shop@acme", new_name="drill")
        assert await read_all(oslo, "drill") == await read_all(rome, "shop")
        await oslo.manage("backup vault", source="acme", revoke=True, force=True)
        with pytest.raises(UserError, match="revoked"):
            await rome.manage("backup run", name="shop")
    await installation.sites.berlin.manage("backup run", name="shop")


async def test_second_vault_replaces_the_first_only_with_a_confirmation(
    installation: SitesWithVault, tmp_path: Path
) -> None:
    berlin = installation.sites.berlin
    rome = ManagedSite(tmp_path, "rome")
    add_at_rome = partial(berlin.manage, "backup add", name="shop", token=rome.init_vault("400s"))
    await installation.add_backup()
    async with running(rome):
        with pytest.raises(UserError, match="its backups to oslo end"):
            await add_at_rome(accept=["redundancy:shop"])  # that would confirm only a longer interval
        await add_at_rome(accept=["redundancy:oslo"])
        assert not (await add_at_rome())["is_changed"]
    with pytest.raises(UserError, match="rome"):
        await berlin.manage("backup run", name="shop", dry_run=True)


async def test_restore_of_a_removed_volume_continues_its_backups_without_an_operator(
    installation: SitesWithVault,
) -> None:
    berlin = installation.sites.berlin
    await berlin.manage("volume add", name="own", size="1M", mode="local")
    await scribble(berlin, "own")
    await installation.add_backup("own")
    await berlin.manage("volume remove", name="own", force=True)
    await berlin.manage("backup restore", name="own", token=installation.token, directory=str(berlin.state.parent))
    await scribble(berlin, "own")
    await berlin.manage("backup add", name="own", token=installation.token, every=RARELY, force=True)
    await berlin.manage("backup run", name="own")
    first, _ = (await berlin.manage("backup list", name="own"))["points"]
    assert not first["unresolved"] and not await list_newer(berlin)

    pack = next(installation.oslo.state.glob("vault/own/packs/*.data"))
    with pytest.raises(UserError, match="is in the array's own vault directory"):
        await installation.oslo.manage("volume add", name="thief", file=str(pack), size="1M", force=True)


async def test_backups_continue_after_the_primary_has_shut_down(installation: SitesWithVault) -> None:
    berlin = installation.sites.berlin
    paris = installation.sites.paris
    await installation.add_backup("shop")
    await berlin.stop()
    await wait_for_status(paris, "is_active")
    assert (await paris.manage("backup run", name="shop"))["site"] == "paris"
