"""The contract of ``simulation/management/contract.py``, for the commands that need real sockets or processes."""

from pathlib import Path

import pytest

from target.testing.harness.processes import free_port
from tests.support.backups import RARELY, running_installation
from tests.support.managed_sites import ManagedSite, ManagedSites

pytestmark = pytest.mark.slow


async def check_changes_once(site: ManagedSite, command: str, **arguments: object) -> None:
    """Run the dry run and the command, and then both again."""
    reports = [await site.manage(command, **arguments, dry_run=each, force=True) for each in (True, False, True, False)]
    assert [each["is_changed"] for each in reports] == [True, True, False, False], command


async def test_backup_commands_change_something_once(tmp_path: Path) -> None:
    async with running_installation(tmp_path) as installation:
        sites = installation.sites
        backup = {"name": "shop", "token": installation.token, "every": RARELY}
        await check_changes_once(sites.berlin, "backup add", **backup)
        assert not (await sites.paris.manage("backup add", **backup))["is_changed"]
        await check_changes_once(installation.oslo, "backup vault", keep="500s")
        await check_changes_once(sites.berlin, "backup remove", name="shop")


async def test_site_commands_change_something_once(tmp_path: Path) -> None:
    (store := tmp_path / "store").mkdir()
    async with ManagedSites(tmp_path) as sites:
        berlin = sites.berlin
        await check_changes_once(berlin, "witness remove")
        await check_changes_once(berlin, "witness set", endpoints=[sites.witness.direct_url])
        await check_changes_once(berlin, "site set --api", address=f"127.0.0.1:{free_port()}")
        await check_changes_once(berlin, "site set --http", address=f"127.0.0.1:{free_port()}")
        await check_changes_once(berlin, "site set --store", store=str(store))
        await check_changes_once(berlin, "host add", name="iqn.2026-11.org.example:node")
        await check_changes_once(berlin, "host remove", name="iqn.2026-11.org.example:node")
        await check_changes_once(berlin, "site remove", name="paris")


async def test_init_and_join_change_something_once(tmp_path: Path) -> None:
    berlin = ManagedSite(tmp_path, "berlin")
    paris = ManagedSite(tmp_path, "paris")
    for is_first in (True, False):
        token = berlin.init()
        assert berlin.settings["is_changed"] is is_first
    try:
        await berlin.start()
        assert [(await paris.join(token))["is_changed"] for _ in range(2)] == [True, False]
    finally:
        await berlin.stop()
