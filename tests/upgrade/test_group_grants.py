"""The grants that release 0.6.0 has stored gain nothing by the upgrade."""

from pathlib import Path

import pytest

from target.testing.harness.waiting import wait_until
from tests.support.managed_sites import TIMEOUT_SECONDS, ManagedSite
from tests.upgrade.mixed_sites import MixedSites

pytestmark = pytest.mark.slow

EARLIER, LATER = (f"iqn.2026-11.org.example:{name}" for name in ("earlier", "later"))


async def test_only_a_grant_after_the_upgrade_covers_later_volumes(tmp_path: Path, code_of_0_6: Path) -> None:
    sites = MixedSites(tmp_path, uses_cli=True)
    berlin, paris = sites.berlin, sites.paris
    berlin.root = paris.root = code_of_0_6

    async def is_healthy() -> bool:
        return (await berlin.cli("pair", "wait", "shop", "-t", "1")).status == 0

    async def add_volume(site: ManagedSite, name: str) -> None:
        await site.manage("volume add", name=name, size="1M", mode="active/active", group="shop")

    async def list_volumes() -> list[dict[str, list[str]]]:
        reports = (await berlin.manage("host list"))["sites"]
        return [{host["name"]: host["volumes"] for host in report["hosts"]} for report in reports]

    async with sites:
        await add_volume(berlin, "one")
        await berlin.manage("host add", name=EARLIER, groups=["shop"])

        await sites.upgrade_together()
        await wait_until(is_healthy, within=TIMEOUT_SECONDS)
        await paris.manage("host add", name=LATER, groups=["shop"])
        await add_volume(paris, "two")
        assert await list_volumes() == [{EARLIER: ["one"], LATER: ["one", "two"]}] * 2

    assert not [log for log in tmp_path.glob("*.log") if "Traceback" in log.read_text()]
