"""The previous release keeps the grant of a group, and its own grants gain nothing by the upgrade."""

from pathlib import Path

import pytest

from target.testing.harness.processes import ROOT
from target.testing.harness.waiting import wait_until
from tests.support.managed_sites import TIMEOUT_SECONDS, ManagedSite
from tests.upgrade.mixed_sites import MixedSites

pytestmark = pytest.mark.slow

EARLIER, LATER, REVOKED = (f"iqn.2026-11.org.example:{name}" for name in ("earlier", "later", "revoked"))


async def test_grant_of_a_group_survives_a_rolling_upgrade(tmp_path: Path, previous_code: Path) -> None:
    sites = MixedSites(tmp_path, uses_cli=True)
    berlin, paris = sites.berlin, sites.paris
    berlin.root = paris.root = previous_code

    async def is_healthy() -> bool:
        return (await berlin.cli("pair", "wait", "shop", "-t", "1")).status == 0

    async def upgrade(site: ManagedSite) -> None:
        await site.stop()
        site.root = ROOT
        await site.start()
        await wait_until(is_healthy, within=TIMEOUT_SECONDS)

    async def add_volume(site: ManagedSite, name: str) -> None:
        await site.manage("volume add", name=name, size="1M", mode="active/active", group="shop")

    async def list_volumes() -> list[dict[str, list[str]]]:
        reports = (await berlin.manage("host list"))["sites"]
        return [{host["name"]: host["volumes"] for host in report["hosts"]} for report in reports]

    async with sites:
        await add_volume(berlin, "one")
        await berlin.manage("host add", name=EARLIER, groups=["shop"])

        await upgrade(paris)
        for host in (LATER, REVOKED):
            await paris.manage("host add", name=host, groups=["shop"])
        await berlin.manage("host set", name=LATER, near="berlin")
        await berlin.manage("host remove", name=REVOKED, volumes=["shop"])
        await add_volume(paris, "two")
        assert await list_volumes() == [{EARLIER: ["one"], LATER: ["one", "two"], REVOKED: []}] * 2

        await upgrade(berlin)
        await add_volume(berlin, "three")
        assert await list_volumes() == [{EARLIER: ["one"], LATER: ["one", "three", "two"], REVOKED: []}] * 2

    assert not [log for log in tmp_path.glob("*.log") if "Traceback" in log.read_text()]
