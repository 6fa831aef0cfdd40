"""The mode and the failover setting that ``volume add`` and ``volume set`` give a quorum disk and its group."""

import json
from functools import partial
from pathlib import Path

import pytest

from storage_model.errors import UserError
from target.testing.harness.processes import running
from tests.support.managed_sites import ManagedSite, ManagedSites
from tests.support.management import local_cli

pytestmark = pytest.mark.sample("none")


async def run_volume_command(site: ManagedSite, line: str) -> tuple[str, str]:
    """Return the volume's mode, and the failover setting that its pair has committed."""
    status, output, error = await local_cli(site.state, "volume", *line.split(), "--json")
    assert status == 0, error
    result = json.loads(output)
    pair = await site.status(result["lun"])
    return result["mode"], "auto" if pair.has_auto_failover else pair.fence.name.lower()


async def test_volume_inherits_the_setting_of_its_group_or_gets_the_default(tmp_path: Path) -> None:
    async with ManagedSites(tmp_path, has_witness=False) as sites:
        for line, mode, fence in (
            ("add quorum 1M --quorum --group cluster", "active/passive", "auto"),
            ("add data 1M --active-passive --group cluster", "active/passive", "auto"),
            ("add outside 1M --active-passive", "active/passive", "never"),
            ("add opted 1M --auto-failover --reads lease --force", "active/passive", "auto"),
            ("set opted --fence status --accept redundancy:opted", "active/passive", "status"),
            ("set data --group opted --accept redundancy:data", "active/passive", "status"),
            ("set data --group new", "active/passive", "status"),
            ("set data --group cluster --auto-failover", "active/passive", "auto"),
            ("add second 1M --quorum --active-active", "active/active", "auto"),
            ("set second --active-passive --force", "active/passive", "auto"),
        ):
            assert await run_volume_command(sites.berlin, line) == (mode, fence), line


async def test_command_that_contradicts_the_group_names_the_fix(tmp_path: Path) -> None:
    async with ManagedSites(tmp_path, has_witness=False) as sites:
        for line, expected_status, text in (
            ("add db 1M --active-passive --fence data --group old", 0, "fence level data"),
            ("add q1 1M --quorum --auto-failover --group old", 2, "pairvol volume set old --auto-failover"),
            ("add q1 1M --quorum --group old", 0, "run pairvol volume set old --auto-failover"),
            ("add q2 1M --quorum --group old", 2, "group old already has the quorum disk q1"),
            ("add q2 1M --quorum --group new", 0, "without a witness, the loss of the primary site needs"),
            ("set q2 --group old", 2, "group old already has the quorum disk q1"),
            ("set db --group new --fence data", 2, "--fence data contradicts group new, which has automatic failover"),
            ("set db --group new", 2, "db gives up fence level data"),
            ("set db --reads lease", 2, "give --active-active or --auto-failover"),
            ("set old --local", 2, "--accept redundancy:q1 --accept redundancy:db"),
        ):
            status, output, error = await local_cli(sites.berlin.state, "volume", *line.split())
            assert status == expected_status and text in output + error, f"{line}: {output}{error}"


async def test_api_request_without_a_mode_follows_the_rule_of_the_command_line(tmp_path: Path) -> None:
    async with ManagedSites(tmp_path, has_witness=False) as sites:
        add = partial(sites.berlin.manage, "volume add", size="1M")
        with pytest.raises(UserError, match="volume db needs a mode"):
            await add(name="db")

        assert (await add(name="quorum", quorum=True, group="shop"))["mode"] == "active/passive"
        assert not (await add(name="quorum", quorum=True, group="shop"))["is_changed"]
        assert (await add(name="db", group="shop"))["mode"] == "active/passive"
        assert (await add(name="app", fence="auto"))["mode"] == "active/passive"
        assert (await add(name="web", fence="data"))["mode"] == "active/passive"

        # A repetition does not replicate a local volume.
        await add(name="spare", quorum=True, mode="local")
        assert not (await add(name="spare", quorum=True))["is_changed"]


async def test_quorum_disk_at_a_single_site_is_refused_with_the_fix(tmp_path: Path) -> None:
    berlin = ManagedSite(tmp_path, "berlin")
    berlin.init()
    async with running(berlin):
        for mode in ("", "--active-passive", "--active-active", "--local"):
            status, output, error = await local_cli(berlin.state, *f"volume add quorum 1M --quorum {mode}".split())
            assert (status, output, error.count("\n")) == (2, "", 1)
            assert "--quorum requires two sites; add the second with the pairvol join command" in error
