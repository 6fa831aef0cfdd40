"""Faults under the cluster of ``target/docs/pacemaker.md``. These tests run only if this file is named.

They share one cluster, and each ends when both nodes are members again. No test runs a command to repair Pacemaker.
"""

import re
import shlex
import signal
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import pytest
import pytest_asyncio

from target.harness.waiting import wait_until
from tests.system.clusters.quorum_cluster import RECOVERY_SECONDS, Node, QuorumCluster, nodes_with_storage
from tests.system.clusters.records import missing, silence, twice
from tests.system.clusters.sites import SITE_NAMES
from tests.system.linux.guide_machines import list_commands

pytestmark = [pytest.mark.system, pytest.mark.asyncio(loop_scope="module")]

AGENT = "/usr/lib/ocf/resource.d/pairvol/quorum"
AGENT_WITHOUT_FENCING = """\
#!/usr/local/lib/pairvol/bin/python
from initiator_shim.resource_agent import __main__, ownership
ownership.acquire = ownership.fence_others = lambda *_: None
raise SystemExit(__main__.main())
"""
LOST_CHALLENGE = re.compile(r"Result of start operation for quorum on .*another node defends")
FAILED_START = re.compile(r"Result of start operation for \w+ on \w+: (?!ok)")
SG_RESERVATION_CONFLICT = "24"
SG_UNIT_ATTENTION = "6"

Fault = Callable[[QuorumCluster, Node, Node], Awaitable[None]]
"""A function that injects a fault, checks which node continues, and ends the fault. It gets the owner and standby."""


@pytest_asyncio.fixture(scope="class", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[QuorumCluster]:
    async with nodes_with_storage(tmp_path_factory.mktemp("pcmk")) as started:
        yield started


async def assert_fenced(cluster: QuorumCluster, node: Node) -> None:
    """Assert that a WRITE(10) of block 0, which ext4 does not use, is refused on both paths of ``node``."""
    await node.until("[ $(cat /sys/class/iscsi_session/*/state | grep -c LOGGED_IN) = 2 ]")
    statuses = await node.run(f"""
        for path in $(ls /sys/block/$(basename $(realpath /dev/mapper/{cluster.wwid}))/slaves); do
            status={SG_UNIT_ATTENTION}
            while [ $status = {SG_UNIT_ATTENTION} ]; do
                sg_raw -R -s 512 -i /dev/zero /dev/$path 2a 0 0 0 0 0 0 0 1 0 2>/dev/null && status=0 || status=$?
            done
            echo $status
        done
    """)
    assert statuses.split() == [SG_RESERVATION_CONFLICT] * 2, f"{node.name} is not fenced"


async def assert_no_record_is_lost(cluster: QuorumCluster, owner: Node) -> None:
    records = cluster.acknowledged()
    assert not twice(records), "two nodes have written"
    assert not missing(records, await owner.run("dd if=/srv/shop/records bs=1M iflag=direct status=none"))


@asynccontextmanager
async def heartbeat_cut(cluster: QuorumCluster) -> AsyncIterator[None]:
    """Silently drop the traffic between the nodes, by sending it to a MAC address that nobody has."""
    neighbours = list(zip(cluster.nodes, reversed(cluster.nodes), strict=True))
    for node, other in neighbours:
        await node.run(f"ip neighbour replace {other.address} dev vec0 lladdr 02:00:00:00:00:ff")
    yield
    for node, other in neighbours:
        await node.run(f"ip neighbour delete {other.address} dev vec0")


async def until_logged(node: Node, event: re.Pattern[str]) -> None:
    start = len(node.journal)
    what = f"{node.name}: {event.pattern}"
    await wait_until(lambda: event.search(node.journal, start), within=RECOVERY_SECONDS, interval=1, what=what)


async def cut_heartbeat(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    before = standby.acknowledged()
    async with heartbeat_cut(cluster):
        await until_logged(standby, LOST_CHALLENGE)
        await cluster.until_writing(owner)
        assert standby.acknowledged() == before


async def kill_owner(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    await owner.kill()
    await cluster.until_writing(standby)
    await owner.boot()


async def freeze_and_thaw_owner(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    owner.guest.send_signal(signal.SIGSTOP)
    await cluster.until_writing(standby)
    owner.guest.send_signal(signal.SIGCONT)
    await assert_fenced(cluster, owner)


async def kill_shim(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    await owner.run("systemctl kill --signal=KILL pairvol-shim")
    await cluster.until_writing(owner)


async def stop_shim(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    await owner.run("systemctl kill --signal=KILL pairvol-shim; systemctl stop pairvol-shim")
    await cluster.until_writing(standby)
    await owner.run("! mountpoint /srv/shop && systemctl start pairvol-shim")


async def thaw_owner_without_heartbeat(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    """Only the arrays can stop the thawed node, whose Pacemaker does not know that the service has moved."""
    async with heartbeat_cut(cluster):
        await until_logged(standby, LOST_CHALLENGE)
        await freeze_and_thaw_owner(cluster, owner, standby)
        await until_logged(owner, LOST_CHALLENGE)
        await owner.run("! mountpoint /srv/shop")
        await assert_fenced(cluster, owner)
        await cluster.until_writing(standby)


async def cut_link(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    before = standby.acknowledged()
    await cluster.sites.cut_link()
    await until_logged(standby, LOST_CHALLENGE)
    assert standby.acknowledged() == before
    await cluster.sites.repair()


async def lose_site(cluster: QuorumCluster, lost: Node, survivor: Node) -> None:
    await cluster.sites.silence(lost.site)
    await lost.kill()
    await cluster.sites.kill_array(lost.site)
    await until_logged(survivor, FAILED_START)
    health = (await cluster.sites.run(survivor.site, "health")).output
    (advice,) = re.findall(r"pairvol (pair takeover .*)", health)
    takeover = await cluster.sites.cli(survivor.site, *shlex.split(advice))
    on_page = {SITE_NAMES[lost.site]: "berlin", SITE_NAMES[survivor.site]: "paris"}
    for command, output in zip(list_commands("pacemaker", "Lose a site"), (health, takeover), strict=True):
        command.check(0, re.sub("berlin|paris", lambda site: on_page[site[0]], output))
    await cluster.until_writing(survivor)
    await assert_no_record_is_lost(cluster, survivor)
    await survivor.run("crm_resource --restart --resource shop")  # its RELEASE must not undo the takeover
    await cluster.until_writing(survivor)
    await cluster.sites.repair()
    await lost.boot()


async def lose_owners_site(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    await lose_site(cluster, owner, standby)


async def lose_standbys_site(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    await lose_site(cluster, standby, owner)


class TestAgent:
    async def test_agent_passes_the_ocf_checks(self, cluster: QuorumCluster) -> None:
        data = f"data=/dev/mapper/{cluster.wwid}"
        agent = "--class ocf --provider pairvol --agent quorum"
        await cluster.nodes[0].run(f"crm_resource --validate {agent} --option lun=0 --option {data}")
        await cluster.nodes[0].run(f"ocf-tester -n quorum -o lun=0 -o {data} {AGENT}")

    async def test_node_that_has_the_data_mounted_does_not_start(self, cluster: QuorumCluster) -> None:
        data = f"/dev/mapper/{cluster.wwid}"
        start = f"OCF_RESKEY_lun=0 OCF_RESKEY_data={data} {AGENT} start"
        output = await cluster.nodes[1].run(f"mount -o ro,noload {data} /srv/shop; ! {start} && umount /srv/shop")
        assert "unmount it" in output

    @pytest.mark.parametrize(
        "fault",
        [
            *[cut_heartbeat, kill_owner, freeze_and_thaw_owner, kill_shim] * 3,
            *[stop_shim, thaw_owner_without_heartbeat, cut_link, lose_owners_site, lose_standbys_site],
        ],
    )
    async def test_one_node_continues_and_no_record_is_lost(self, cluster: QuorumCluster, fault: Fault) -> None:
        if not cluster.acknowledged():
            await cluster.set_up_cluster()
        owner, standby = await cluster.until_whole()
        began = time.time()
        await fault(cluster, owner, standby)
        ended = time.time()
        owner, standby = await cluster.until_whole()
        await assert_fenced(cluster, standby)
        await assert_no_record_is_lost(cluster, owner)
        records = cluster.acknowledged()
        outages = f"{silence(records, began, ended):.1f} s, then {silence(records, ended, time.time()):.1f} s"
        print(f"{fault.__name__}: outage {outages}; {owner.name} has all {len(records)} records")


class TestMutant:
    async def test_thawed_owner_overwrites_records_without_fencing(self, cluster: QuorumCluster) -> None:
        for node in cluster.nodes:
            await node.write_file(AGENT, AGENT_WITHOUT_FENCING)
        await cluster.set_up_cluster()
        owner, standby = await cluster.until_whole()
        with pytest.raises(AssertionError, match="is not fenced"):
            await thaw_owner_without_heartbeat(cluster, owner, standby)
        await wait_until(lambda: twice(cluster.acknowledged()), within=RECOVERY_SECONDS, what="two writers")
