"""The mode and the fence level that ``volume add`` and ``volume set`` give a quorum disk and its group."""

import json
from pathlib import Path

from scripts.harness.managed_sites import ManagedSite, ManagedSites
from target.harness.processes import running
from tests.support.management import local_cli


async def run_volume_command(site: ManagedSite, line: str) -> tuple[str, str]:
    """Return the volume's mode, and the fence level that its pair has committed."""
    status, output, error = await local_cli(site.state, "volume", *line.split(), "--json")
    assert status == 0, error
    result = json.loads(output)
    return result["mode"], (await site.status(result["lun"])).fence.name.lower()


async def test_quorum_disk_and_new_volumes_of_its_group_default_to_fence_level_data(tmp_path: Path) -> None:
    async with ManagedSites(tmp_path, has_witness=False) as sites:
        for line, mode, fence in (
            ("add early 1M --active-passive --group cluster", "active/passive", "never"),
            ("add quorum 1M --quorum --group cluster", "active/passive", "data"),
            ("add early 1M --active-passive --group cluster", "active/passive", "never"),
            ("add data 1M --active-passive --group cluster", "active/passive", "data"),
            ("add scratch 1M --active-passive --group cluster --fence never", "active/passive", "never"),
            ("add outside 1M --active-passive", "active/passive", "never"),
            ("add second 1M --quorum --active-active", "active/active", "never"),
            ("set second --active-passive --force", "active/passive", "data"),
        ):
            assert await run_volume_command(sites.berlin, line) == (mode, fence), line


async def test_quorum_disk_at_a_single_site_is_refused_with_the_fix(tmp_path: Path) -> None:
    berlin = ManagedSite(tmp_path, "berlin")
    berlin.init()
    async with running(berlin):
        for mode in ("", "--active-passive", "--active-active", "--local"):
            status, output, error = await local_cli(berlin.state, *f"volume add quorum 1M --quorum {mode}".split())
            assert (status, output, error.count("\n")) == (2, "", 1)
            assert "--quorum requires two sites; add the second with the pairvol join command" in error
