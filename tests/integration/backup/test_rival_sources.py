"""Unrelated or stale data does not become the newest recovery point unless an operator confirms it."""

import signal
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import pytest

from scripts.harness.managed_sites import ManagedSite, ManagedSites
from storage_model.errors import UserError
from target.harness.processes import running
from target.harness.waiting import wait_until
from tests.support.backups import RARELY, SECONDS, SIZE_BYTES, Installation, running_installation, scribble

pytestmark = pytest.mark.slow


@pytest.fixture
async def installation(tmp_path: Path) -> AsyncIterator[Installation]:
    async with running_installation(tmp_path) as started:
        yield started


async def wait_for_status(site: ManagedSite, field: str) -> None:
    """Wait until ``field`` is set in the status of the only backup."""

    async def is_set() -> bool:
        return bool((await site.manage("backup list"))["schedules"][0][field])

    await wait_until(is_set, within=SECONDS, what=f"{field} at {site.site}")


async def test_name_of_another_installations_backup_needs_force(installation: Installation, tmp_path: Path) -> None:
    berlin = installation.sites.berlin
    rome = ManagedSite(tmp_path, "rome")
    await scribble(berlin, "db", 0, SIZE_BYTES)
    rome.init()
    async with running(rome):
        await rome.manage("volume add", name="shop", size="1M")
        await berlin.manage("backup add", name="shop", token=installation.token, every=RARELY, rate="64K")
        for advance in (partial(wait_for_status, berlin, "total_bytes"), partial(installation.add_backup, rate="1G")):
            await advance()
            with pytest.raises(UserError, match=r"an earlier shop from berlin expire.*--force"):
                await rome.manage("backup add", name="shop", token=installation.token)


async def test_new_volume_inherits_the_backup_of_an_emptied_group_only_with_force(installation: Installation) -> None:
    berlin = installation.sites.berlin
    _ = await installation.add_backup()
    await berlin.manage("volume add", name="own", size="1M")
    await installation.add_backup("own")
    await berlin.manage("volume set", name="own", mode="active/active")
    for name in ("db", "log"):
        await berlin.manage("volume set", name=name, group="elsewhere", force=True)  # the backup of shop stays
        await berlin.manage("volume remove", name=name, force=True)
    await berlin.manage("volume add", name="other", size="1M", mode="active/active")
    for line in (
        "volume add shop 1M",
        "volume add db 1M --active-active --group shop",
        "volume set other --group shop",
        "backup restore own latest --as shop",
    ):
        assert "recovery points of an earlier shop" in (await berlin.cli(*line.split())).error, line
    await berlin.manage("volume set", name="other", group="shop", force=True)


@pytest.fixture
async def active_passive(installation: Installation) -> ManagedSites:
    """The sites with the volume ``ap``, which berlin has backed up."""
    await installation.sites.berlin.manage("volume add", name="ap", size="1M", mode="active/passive")
    await installation.add_backup("ap")
    return installation.sites


async def test_superseded_primary_sends_a_point_only_with_force(active_passive: ManagedSites) -> None:
    berlin = active_passive.berlin
    paris = active_passive.paris
    berlin.process.send_signal(signal.SIGSTOP)
    await wait_until(lambda: "is down" in paris.log, within=SECONDS, what="the link loss")
    await paris.cli("pair", "takeover", "ap", "--force")
    await scribble(paris, "ap")
    await paris.manage("backup run", name="ap")
    await paris.kill()

    berlin.process.send_signal(signal.SIGCONT)
    with pytest.raises(UserError, match="paris may have taken over"):
        await berlin.manage("backup run", name="ap")
    await berlin.kill()
    await berlin.start()
    await berlin.manage("backup add", name="ap", every="1s")
    await wait_for_status(berlin, "problem")
    with pytest.raises(UserError, match=r"paris may have taken over.*--force"):
        await berlin.manage("backup run", name="ap")
    assert (await berlin.manage("backup list"))["points"][-1]["site"] == "paris"
    assert (await berlin.manage("backup run", name="ap", force=True))["site"] == "berlin"


async def test_primary_continues_alone_after_a_swap(active_passive: ManagedSites) -> None:
    berlin = active_passive.berlin
    paris = active_passive.paris
    assert (await paris.cli("pair", "swap", "ap")).status == 0
    await wait_until(lambda: "continuing after berlin" in paris.log, within=SECONDS, what="the handover of the backup")
    await berlin.kill()
    assert (await paris.manage("backup run", name="ap"))["site"] == "paris"


async def test_backups_continue_after_the_primary_has_shut_down(installation: Installation) -> None:
    berlin = installation.sites.berlin
    paris = installation.sites.paris
    await installation.add_backup("shop")
    await berlin.stop()
    await wait_for_status(paris, "is_active")
    assert (await paris.manage("backup run", name="shop"))["site"] == "paris"
