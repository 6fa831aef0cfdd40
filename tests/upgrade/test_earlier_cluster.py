"""A Pacemaker cluster that release 0.6.0 has stored starts, fails over and fences its loser.

The samples are from ``tests.upgrade.writers.pacemaker_cluster``. node1 at berlin was the last owner, and its agent has
left an All Registrants reservation on the volume ``data``. The epoch of the quorum disk has no winner. In the sample
``stopped``, node1 has released the disk, and berlin has stopped last. In ``killed``, both arrays have died at once.
"""

import json
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from initiator_shim.resource_agent.ocf import ExitStatus
from storage_model.options.token import ShimToken
from storage_model.pair.protection import Protection
from storage_model.standards.scsi_cdb import PrInAction
from target.testing.harness.processes import ROOT
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import pr_in_cdb
from tests.support.fake_kernel import DATA, FakeKernel, running_kernel
from tests.support.managed_sites import TIMEOUT_SECONDS
from tests.support.quorum_sites import QuorumSites
from tests.upgrade.frozen import FrozenVersion, UpgradeSites, run_tar

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("upgrade")]

OK = ExitStatus.SUCCESS


class Cluster:
    """The sites and the nodes of a sample."""

    def __init__(self, sites: UpgradeSites, cleanup: AsyncExitStack) -> None:
        self.lab = QuorumSites(sites, cleanup)
        self._sites = sites
        self._cleanup = cleanup
        self._tokens: dict[str, str] = {}

    async def start(self, ending: str, *, has_paris: bool = True) -> None:
        sites = self._sites
        sample = FrozenVersion.of("0.6.0").path / f"cluster-{ending}.tar.gz"
        run_tar(sites.directory, "--extract", "--no-same-owner", "--file", sample)
        self._tokens = json.loads((sites.directory / "tokens.json").read_text())
        for site in sites.both:
            site.settings["iqn"] = ShimToken.decode(self._tokens["node1"]).target_name

        await sites.witness.start()
        await sites.berlin.start()
        if has_paris:
            await sites.paris.start()
            await self.lab.run("pair wait quorum in-sync")

    async def until_protected(self) -> None:
        async def is_protected() -> bool:
            reports = [await site.status(lun) for site in self._sites.both for lun in (0, 1)]
            return all(each.protection is Protection.PROTECTED for each in reports)

        await wait_until(is_protected, within=TIMEOUT_SECONDS)

    async def boot(self, name: str, other_site: str) -> FakeKernel:
        host = await self.lab.start_shim(self._tokens[name])
        return await self._cleanup.enter_async_context(running_kernel(host, host.shim, self._sites[other_site]))


@pytest.fixture
async def cluster(sites: UpgradeSites) -> AsyncIterator[Cluster]:
    async with AsyncExitStack() as cleanup:
        yield Cluster(sites, cleanup)


def check_writer(writer: FakeKernel, other: FakeKernel) -> None:
    assert other.is_fenced(DATA.near) and other.is_fenced(DATA.far)
    assert not writer.is_fenced(DATA.near) and not writer.is_fenced(DATA.far)


def count_keys(node: FakeKernel) -> int:
    listed = node.execute(DATA.near, pr_in_cdb(PrInAction.READ_KEYS, 256), data_in_length=256)
    return int.from_bytes(listed[4:8]) // 8


@pytest.mark.parametrize("ending", ["stopped", "killed"])
@pytest.mark.parametrize("first", ["node1", pytest.param("node2", marks=pytest.mark.suite("upgrade"))])
async def test_service_starts_on_either_node_and_fails_over(
    sites: UpgradeSites, cluster: Cluster, ending: str, first: str
) -> None:
    await cluster.start(ending)
    node1, node2 = await cluster.boot("node1", "paris"), await cluster.boot("node2", "berlin")
    owner, standby, site = (node1, node2, sites.berlin) if first == "node1" else (node2, node1, sites.paris)
    assert count_keys(owner) == 2 and node2.is_fenced(DATA.far)

    assert await owner.run("start") == OK, owner.exit_reason
    check_writer(owner, standby)
    assert count_keys(owner) == 0

    await cluster.until_protected()
    await site.kill()
    assert await standby.run("start") == OK, standby.exit_reason
    assert not standby.is_fenced(DATA.near) and owner.is_fenced(DATA.far)


async def test_win_at_a_site_that_returns_alone_fences_beyond_its_release(cluster: Cluster) -> None:
    await cluster.start("stopped", has_paris=False)
    owner = await cluster.boot("node1", "berlin")
    other = await cluster.lab.add_host("node3", "berlin", "--group quorum")

    assert [await owner.run(action) for action in ("start", "stop")] == [OK, OK], owner.exit_reason
    async with running_kernel(other, other.shim, cluster.lab.sites.berlin) as loser:
        check_writer(owner, loser)


@pytest.mark.suite("upgrade")
@pytest.mark.parametrize("arrays", ["previous", "present"])
@pytest.mark.parametrize("first", ["previous", "present"])
async def test_agents_of_this_and_the_previous_release_fence_each_other(
    sites: UpgradeSites, cluster: Cluster, previous_code: Path, arrays: str, first: str
) -> None:
    if arrays == "previous":
        sites.use_code(previous_code)
    await cluster.start("stopped")
    node1, node2 = await cluster.boot("node1", "paris"), await cluster.boot("node2", "berlin")
    wrappers = {node1: (), node2: ()}
    wrappers[node1 if first == "previous" else node2] = "env", f"--chdir={previous_code}", f"PYTHONPATH={ROOT}"

    for owner, standby in ((node1, node2), (node2, node1), (node1, node2)):
        assert await owner.run("start", wrapper=wrappers[owner]) == OK, owner.exit_reason
        check_writer(owner, standby)
        assert await owner.run("stop", wrapper=wrappers[owner]) == OK
    assert ("because both arrays now fence" in node1.journal) is (first == "previous")


async def test_only_a_grant_after_the_upgrade_covers_later_volumes(sites: UpgradeSites, cluster: Cluster) -> None:
    await cluster.start("stopped")
    await cluster.lab.run("host add iqn.2026-11.org.example:node3 --near paris --group quorum", "paris")
    await cluster.lab.run("volume add logs 1M --group quorum")

    for report in (await sites.berlin.manage("host list"))["sites"]:
        volumes = {host["name"].rpartition(":")[2]: sorted(host["volumes"]) for host in report["hosts"]}
        assert volumes == {
            "node1": ["data", "quorum"],
            "node2": ["data", "quorum"],
            "node3": ["data", "logs", "quorum"],
        }
