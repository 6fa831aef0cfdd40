"""The resource agent fences with reservation keys if the arrays do not fence, and clears them after an upgrade."""

import itertools
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple

import pytest

from initiator_shim.resource_agent import keys, ownership
from initiator_shim.resource_agent.linux import LinuxDisk
from initiator_shim.resource_agent.ocf import ExitStatus
from initiator_shim.resource_agent.ownership import DataVolume, DiskPath, DiskReserved
from storage_model.standards.scsi_cdb import PrInAction
from tests.support.cdbs import pr_in_cdb
from tests.support.fake_kernel import DATA, QUORUM, FakeKernel, running_kernel
from tests.support.quorum_sites import QuorumSites
from tests.upgrade.mixed_sites import MixedSites

pytestmark = pytest.mark.slow

OK = ExitStatus.SUCCESS


class Cluster(NamedTuple):
    lab: QuorumSites
    node1: FakeKernel
    node2: FakeKernel

    async def upgrade(self) -> None:
        await self.lab.sites.upgrade_together()
        await self.lab.run("pair wait quorum in-sync")
        for node in (self.node1, self.node2):
            await node.reconnect()


@pytest.fixture
async def cluster(tmp_path: Path, code_of_0_6: Path) -> AsyncIterator[Cluster]:
    sites = MixedSites(tmp_path, uses_cli=True)
    sites.berlin.root = sites.paris.root = code_of_0_6
    async with sites, AsyncExitStack() as cleanup:
        lab = QuorumSites(sites, cleanup)
        await lab.run("volume add quorum 16M --quorum")
        await lab.run("volume add data 1M --active-passive --group quorum")

        nodes = []
        for name, site, other_site in (("node1", "berlin", sites.paris), ("node2", "paris", sites.berlin)):
            host = await lab.add_host(name, site, "--group quorum")
            nodes.append(await cleanup.enter_async_context(running_kernel(host, other_site)))
        yield Cluster(lab, *nodes)


def check_writer(writer: FakeKernel, other: FakeKernel) -> None:
    assert other.is_fenced(DATA.near) and other.is_fenced(DATA.far)
    assert not writer.is_fenced(DATA.near) and not writer.is_fenced(DATA.far)


def count_keys(node: FakeKernel) -> int:
    listed = node.execute(DATA.near, pr_in_cdb(PrInAction.READ_KEYS, 256), data_in_length=256)
    return int.from_bytes(listed[4:8]) // 8


def get_path(node: FakeKernel, disk: LinuxDisk) -> DiskPath:
    return SimpleNamespace(execute=lambda *arguments, **named: node.execute(disk, *arguments, **named))


async def test_loser_is_fenced_by_keys_until_the_upgrade_clears_them(cluster: Cluster) -> None:
    _, node1, node2 = cluster
    assert await node1.run("start") == OK
    check_writer(node1, node2)
    assert [await node1.run("stop"), await node2.run("start")] == [OK, OK]
    check_writer(node2, node1)
    assert count_keys(node2) == 2

    assert await node2.run("stop") == OK
    await cluster.upgrade()
    assert count_keys(node2) == 2
    assert await node2.run("start") == OK
    await node2.until_logged("data: cleared the reservation keys")
    assert count_keys(node2) == 0
    assert [await node2.run(action) for action in ("monitor", "stop")] == [OK, OK]
    check_writer(node2, node1)


async def test_owner_that_wins_the_disk_back_without_its_keys_gives_up(cluster: Cluster) -> None:
    _, node1, node2 = cluster
    assert await node1.run("start") == OK

    # A rival that has fenced the owner, and has released the quorum disk before the owner noticed.
    unused_quorum = SimpleNamespace(execute=lambda cdb: b"")
    keys.fence(unused_quorum, DataVolume("data", get_path(node2, DATA.far)), [])

    await node1.until_logged("giving up the quorum disk: another node has fenced this one from data")


async def test_node_that_is_paused_before_any_command_cannot_displace_the_winner(cluster: Cluster) -> None:
    _, loser, winner = cluster

    def take_over(node: FakeKernel, previous: FakeKernel, *, should_fence: bool = True) -> None:
        ownership.release(get_path(previous, QUORUM))
        ownership.win(get_path(node, QUORUM), [])
        if should_fence:
            fence(node)

    def fence(node: FakeKernel) -> None:
        keys.fence(get_path(node, QUORUM), DataVolume("data", get_path(node, DATA.near)), [get_path(node, DATA.far)])

    take_over(winner, loser)
    for position in range(1, 7):  # REGISTER twice, READ KEYS, RESERVE(6), PREEMPT AND ABORT, RESERVE
        take_over(loser, winner, should_fence=False)
        countdown = itertools.count(position - 1, -1)
        loser.before_command = lambda disk, cdb, left=countdown: next(left) or take_over(winner, loser)
        with pytest.raises(DiskReserved):
            fence(loser)
        assert not winner.is_fenced(DATA.near)
