"""Faults under the cluster of ``target/docs/pacemaker.md``.

CI loses the owner's site, and restarts the owner's array. The release check adds the basic faults, and
``scripts/verify pacemaker`` runs all tests.

The tests of a class share one cluster, and each ends when both nodes are members again and the sites are healthy. No
test runs a command to repair Pacemaker.
"""

import asyncio
import re
import signal
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import pytest
import pytest_asyncio

from initiator_shim.resource_agent.ownership import RENEWAL_TIMEOUT_SECONDS
from target.testing.harness.waiting import wait_until
from tests.support.health_waits import wait_for_output
from tests.system.clusters.drbd_cluster import running_drbd_cluster
from tests.system.clusters.lvm_cluster import (
    LvmCluster,
    add_postgresql,
    add_scanned_volume,
    change_secrets,
    do_ordinary_work,
    query,
    until_attached,
)
from tests.system.clusters.pcs_cluster import (
    PcsCluster,
    add_power_switches,
    is_switch_off_requested,
    switch_off_on_request,
)
from tests.system.clusters.quorum_cluster import (
    CLOSED_PATH_SECONDS,
    LONG_FAULT_SECONDS,
    RECOVERY_SECONDS,
    EmptySites,
    Node,
    QuorumCluster,
    Report,
    SitesWithoutWitness,
    newest_node_files,
    node_files,
    nodes_with_storage,
)
from tests.system.clusters.records import Disruption, missing, twice
from tests.system.clusters.rolling_upgrade import PreviousCluster
from tests.system.clusters.two_machines import empty_machines, set_up_cluster

pytestmark = [pytest.mark.system, pytest.mark.asyncio(loop_scope="module")]

AGENT = "/usr/lib/ocf/resource.d/pairvol/quorum"
QUORUM_DISK = "/dev/pairvol/quorum"
LOST_CHALLENGE = re.compile(r"Result of start operation for challenge on .*another node defends")
FAILED_START = re.compile(r"Result of start operation for \w+ on \w+: (?!ok|OK)")
DISTURBANCE = re.compile(r"Result of stop operation| shop\.service|I/O error,? (on )?dev dm-|EXT4-fs error")
OPEN_ISCSI_LOGIN_SECONDS = 140
"""Longer than open-iscsi tries to log in by default."""
MAX_PAUSE_SECONDS = 8
MAX_FREEZE_PAUSE_SECONDS = 20
"""open-iscsi needs up to 10 s to notice a silent target, and multipath 5 s more to give up its path."""
TOLERATED_PAUSE_SECONDS = 8
SG_RESERVATION_CONFLICT = "24"
SG_UNIT_ATTENTION = "6"

type Fault = Callable[[QuorumCluster, Node, Node], Awaitable[None]]
"""A function that injects a fault, checks which node continues, and ends the fault. It gets the owner and standby."""


@pytest_asyncio.fixture(scope="class", loop_scope="module")
async def cluster(
    require_root: None, request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> AsyncIterator[QuorumCluster]:
    system = newest_node_files() if request.cls is TestWithPacemaker3 else node_files()
    async with nodes_with_storage(tmp_path_factory.mktemp("pcmk"), request.cls.sites, system) as started:
        yield started


async def until_both_paths(cluster: QuorumCluster, node: Node) -> None:
    slaves = f"/sys/block/$(basename $(realpath {cluster.device}))/slaves"
    await node.until("[ $(cat /sys/class/iscsi_session/*/state | grep -c LOGGED_IN) = 2 ]")
    await node.until(f"[ $(cat {slaves}/*/device/state | grep -c running) = 2 ]")


async def until_registered(cluster: QuorumCluster, owner: Node) -> None:
    """Wait until the owner's map has both paths, and multipathd has registered each as usable."""
    await until_both_paths(cluster, owner)
    await owner.until(f"[ $(dmsetup status $(realpath {cluster.device}) | grep -oE '[0-9]:[0-9]+ A ' | wc -l) = 2 ]")


async def assert_fenced(cluster: QuorumCluster, node: Node) -> None:
    """Assert that a WRITE(10) of block 0, which ext4 does not use, is refused on both paths of ``node``."""
    await until_both_paths(cluster, node)
    statuses = await node.run(f"""
        for path in $(ls /sys/block/$(basename $(realpath {cluster.device}))/slaves); do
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


def cut_heartbeat_for(seconds: int) -> Fault:
    """Return a cut of this length. A short one ends while the standby is challenging the owner."""

    async def fault(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
        async with heartbeat_cut(cluster):
            await asyncio.sleep(seconds)

    fault.__name__ = f"cut_heartbeat_for_{seconds}_s"
    return fault


async def degrade_heartbeat(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    """Delay the packets between the nodes by 10 ms in each direction, and lose 1 % of them, for ten minutes."""
    start = len(owner.journal)
    async with undisturbed(cluster, owner, seconds=0):
        for node, other in ((owner, standby), (standby, owner)):
            await node.run(f"""
                tc qdisc add dev vec0 root handle 1: prio bands 4
                tc qdisc add dev vec0 parent 1:4 netem delay 10ms loss 1%
                tc filter add dev vec0 parent 1: protocol ip u32 match ip dst {other.address} flowid 1:4
            """)
        for _ in range(10):
            await cluster.until_writing(owner, seconds=60)

        for node in cluster.nodes:
            assert re.search(r"netem.*\n.*dropped [1-9]", await node.run("tc -s qdisc show dev vec0"))
            await node.run("tc qdisc delete dev vec0 root")
    print(f"Corosync has lost the other node {owner.journal[start:].count('Members left')} times")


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


@asynccontextmanager
async def undisturbed(cluster: QuorumCluster, owner: Node, seconds: float = LONG_FAULT_SECONDS) -> AsyncIterator[None]:
    """Keep the block's fault for ``seconds``, and repair it. Assert that the service had no restart or I/O error."""
    start = len(owner.journal)
    yield
    await cluster.until_writing(owner, seconds=seconds)

    await cluster.repair()
    await wait_for_output(lambda: cluster.sites.run(0, "health"), f"owned by \\S+:{owner.name}", status=0)
    await until_registered(cluster, owner)
    await cluster.until_writing(owner)
    assert not DISTURBANCE.search(owner.journal, start)


async def cut_power(cluster: QuorumCluster, node: Node) -> None:
    await cluster.sites.silence(node.site)
    await node.kill()
    await cluster.sites.kill_array(node.site)


async def stop_standbys_array(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    async with undisturbed(cluster, owner):
        await cluster.sites.stop_array(standby.site)


async def kill_standbys_array(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    async with undisturbed(cluster, owner):
        await cluster.sites.kill_array(standby.site)


async def freeze_standbys_array(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    async with undisturbed(cluster, owner):
        cluster.sites.freeze_array(standby.site)


async def cut_link(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    async with undisturbed(cluster, owner, seconds=60):
        await cluster.sites.cut_link()


async def lose_witness(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    async with undisturbed(cluster, owner):
        await cluster.sites.witness.kill()


async def lose_standbys_site(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    async with undisturbed(cluster, owner):
        await cut_power(cluster, standby)


async def expect_failover(cluster: QuorumCluster, survivor: Node) -> None:
    """Wait until ``survivor`` has the service and all records. The return of the other site must not disturb it."""
    await cluster.until_writing(survivor)
    async with undisturbed(cluster, survivor, seconds=0):
        await assert_no_record_is_lost(cluster, survivor)


async def stop_owners_array(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    async with undisturbed(cluster, owner):
        await cluster.sites.stop_array(owner.site)


async def restart_owners_array(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    async with undisturbed(cluster, owner, seconds=CLOSED_PATH_SECONDS):
        await cluster.sites.stop_array(owner.site)


async def kill_owners_array(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    async with undisturbed(cluster, owner, seconds=0):
        await cluster.sites.kill_array(owner.site)
        await cluster.until_writing(owner, seconds=LONG_FAULT_SECONDS)
        assert re.search(rf"{owner.name} +\w+ +owner", (await cluster.sites.run(standby.site, "status")).output)


async def freeze_owners_array(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    async with undisturbed(cluster, owner):
        cluster.sites.freeze_array(owner.site)


async def reboot_in_turn(cluster: QuorumCluster, owner: Node, first_site: int) -> None:
    """Stop the second array as soon as the first is ready again."""
    async with undisturbed(cluster, owner, seconds=RENEWAL_TIMEOUT_SECONDS + 5):
        await cluster.sites.stop_array(first_site)
        await cluster.until_writing(owner, seconds=10)
        await cluster.sites.start_array(first_site)
        await cluster.sites.stop_array(1 - first_site)


async def reboot_owners_array_first(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    await reboot_in_turn(cluster, owner, owner.site)


async def reboot_standbys_array_first(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    await reboot_in_turn(cluster, owner, standby.site)


async def cut_heartbeat_without_owners_array(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    """The owner cannot defend the quorum disk, so the standby wins it, and must fence a node that is writing."""
    await cluster.sites.kill_array(owner.site)
    await cluster.until_writing(owner, seconds=RENEWAL_TIMEOUT_SECONDS)
    async with heartbeat_cut(cluster):
        await cluster.until_writing(standby)
        await owner.until("! grep -q /srv/shop /proc/mounts")
    await cluster.repair()


async def lose_owners_site(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    await cut_power(cluster, owner)
    await expect_failover(cluster, standby)


async def lose_owners_site_without_multipathd(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    """Stop the standby's multipathd, as if it were blocked on the silent site, until the service has started."""
    start = len(standby.journal)
    await standby.run("systemctl kill --signal=STOP multipathd")
    try:
        await cut_power(cluster, owner)
        await cluster.until_writing(standby)
        assert not re.search("multipathd .*; continuing", standby.journal[start:]), "the start has timed out on it"

        # The start also waits for this event, if the volume has a partition table.
        await standby.run(f"timeout 3 udevadm trigger --settle --action=change {cluster.device}")
    finally:
        await standby.run("systemctl kill --signal=CONT multipathd")
    await expect_failover(cluster, standby)


async def force_takeover(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    await cut_power(cluster, owner)
    await until_logged(standby, FAILED_START)
    await cluster.follow("Without a witness", as_node1=owner)
    await cluster.until_writing(standby)
    await standby.run("crm_resource --restart --resource shop")  # its RELEASE must not undo the takeover
    await expect_failover(cluster, standby)


async def boot_before_array(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    """Boot both nodes while one array is down: one lacks the path through its shim, and one that to the other site."""
    await cluster.sites.stop_array(standby.site)
    for node in (standby, owner):
        await node.kill()
    await asyncio.gather(owner.boot(), standby.boot())
    booted = time.monotonic()

    await cluster.until_writing(owner)
    await cluster.until_writing(owner, seconds=booted + OPEN_ISCSI_LOGIN_SECONDS - time.monotonic())
    await expect_failover(cluster, owner)
    for node in cluster.nodes:
        await node.until("[ $(systemctl show --value --property=ActiveState pairvol-login) = inactive ]")


async def move_service(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    await cluster.follow("Move the service", as_node1=owner)
    await cluster.until_writing(standby)


async def maintain_owners_array(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    async with undisturbed(cluster, owner, seconds=0):
        await cluster.follow("Maintain or upgrade an array", as_node1=owner)


async def maintain_standbys_array(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    async with undisturbed(cluster, owner, seconds=0):
        await cluster.follow("Maintain or upgrade an array", as_node1=standby)


async def upgrade_owner(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    await cluster.follow("Upgrade a node", as_node1=owner)
    await cluster.until_writing(standby)


async def pause_owner_with_a_longer_token(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    async with undisturbed(cluster, owner, seconds=RENEWAL_TIMEOUT_SECONDS):
        await cluster.follow("Tolerate longer pauses", as_node1=owner)
        owner.guest.send_signal(signal.SIGSTOP)
        await asyncio.sleep(TOLERATED_PAUSE_SECONDS)
        owner.guest.send_signal(signal.SIGCONT)


BASIC_FAULTS = [kill_owners_array, reboot_owners_array_first, cut_link, cut_heartbeat_for(15)]
"""The faults of the release check that must not restart the service."""
FURTHER_FAULTS = [
    *[stop_owners_array, freeze_owners_array, reboot_standbys_array_first],
    *[stop_standbys_array, kill_standbys_array, freeze_standbys_array],
    *map(cut_heartbeat_for, (10, 20, 45)),
]


async def check_fault(cluster: QuorumCluster, fault: Fault, report: Report) -> Disruption:
    """Run a fault, and check the cluster after its repair. Report and return the effect of both on the service."""
    await cluster.repair()  # an earlier test may have failed during its fault
    if not cluster.acknowledged():
        await cluster.set_up_cluster()
    owner, standby = await cluster.until_whole()
    await assert_fenced(cluster, standby)

    began = time.time()
    await fault(cluster, owner, standby)
    owner, standby = await cluster.until_whole()
    await until_registered(cluster, owner)

    disruption = cluster.measure_since(began)
    report(fault.__name__, f"{disruption}; HEALTHY after {time.time() - began:.0f} s, on {owner.name}")

    await assert_fenced(cluster, standby)
    await assert_no_record_is_lost(cluster, owner)
    return disruption


async def check_continuity(cluster: QuorumCluster, fault: Fault, report: Report) -> None:
    """Run a fault through which the service must keep running."""
    disruption = await check_fault(cluster, fault, report)
    limit = MAX_FREEZE_PAUSE_SECONDS if fault is freeze_owners_array else MAX_PAUSE_SECONDS
    assert disruption.restarts == 0
    assert max(disruption.outage_seconds, default=0) <= limit


async def check_plans(cluster: QuorumCluster) -> None:
    """Check what Pacemaker would do in each state in which the heartbeat can return, whatever the timing."""
    if not cluster.acknowledged():
        await cluster.set_up_cluster()
    owner, standby = await cluster.until_whole()

    async def plan(**start_statuses: int) -> list[tuple[str, str, str]]:
        starts = " ".join(f"-i {name}_start_0@{standby.name}={status}" for name, status in start_statuses.items())
        output = await owner.run(f"crm_simulate --live-check --simulate {starts}")
        return re.findall(r"Resource action: (\w+) +(start|stop) on (\w+)", output)

    for status in (0, 1):
        assert await plan(challenge=status) == [("challenge", "stop", standby.name)]

    # If both nodes have the service, the one that keeps it must fence the other again before it mounts.
    actions = await plan(challenge=0, quorum=0, files=0, server=0)
    assert [name for name, action, _ in actions if action == "start"] == ["quorum", "files", "server"]


async def queue_writes_and_freeze(cluster: QuorumCluster, owner: Node, target: str, device: str) -> None:
    """Freeze ``owner`` while 1 MiB of random data for the start of ``target`` is queued in ``device``."""
    await cluster.sites.unplug_host(owner.site)
    await owner.run(f"""
        for block in $(seq 0 15); do
            systemd-run --quiet --slice=queued dd if=/dev/urandom of={target} bs=64k seek=$block count=1 \\
                oflag=direct conv=notrunc,nocreat
        done
        volume=/sys/block/$(basename $(realpath {device}))
        until read -r _ writes <$volume/inflight && [ $writes -ge 16 ]; do sleep 0.1; done
    """)
    owner.guest.send_signal(signal.SIGSTOP)
    await cluster.sites.repair_cables()


class TestWithWitness:
    sites = EmptySites

    async def test_queued_writes_of_a_former_owner_never_land_without_the_agent(self, cluster: QuorumCluster) -> None:
        """This comes first, while the nodes have only the setup of ``quorum-disk.md``."""
        former, winner = cluster.nodes
        data = cluster.device
        reserve, release = (f"sg_raw {QUORUM_DISK} {code} 0 0 0 0 0" for code in (16, 17))
        check_data = f"dd if={data} bs=1M count=1 iflag=direct status=none | cmp - <(yes | head -c 1M)"
        await former.until(reserve)
        await former.run(f"dd if={data} of=/root/start bs=1M count=1 iflag=direct")
        await queue_writes_and_freeze(cluster, former, data, data)

        try:
            await winner.run(f"sg_reset --device --no-esc {QUORUM_DISK}")
            await winner.until(reserve)
            await winner.run(f"dd if=<(yes) of={data} bs=1M count=1 iflag=fullblock oflag=direct")
        finally:
            former.guest.send_signal(signal.SIGCONT)
        await former.until("! pgrep -x dd")
        await winner.run(check_data)

        await winner.until(release)
        await assert_fenced(cluster, former)
        await former.until(reserve)
        await former.run(f"sync; {check_data}")
        await assert_fenced(cluster, winner)

        await former.run(f"dd if=/root/start of={data} bs=1M oflag=direct")  # the other tests need the file system
        await former.until(release)

    async def test_agent_passes_the_ocf_checks(self, cluster: QuorumCluster) -> None:
        agent = "--class ocf --provider pairvol --agent quorum"
        await cluster.nodes[0].run(f"crm_resource --validate {agent} --option group=shop")
        await cluster.nodes[0].run(f"ocf-tester -n quorum -o group=shop {AGENT}")
        await cluster.nodes[0].run(f"ocf-tester -n challenge -o group=shop {AGENT.replace('quorum', 'challenge')}")

    async def test_node_that_has_the_data_mounted_does_not_start(self, cluster: QuorumCluster) -> None:
        data = cluster.device
        start = f"OCF_RESKEY_group=shop {AGENT} start"
        output = await cluster.nodes[1].run(
            f"mount --mkdir -o ro,noload {data} /srv/shop; ! {start} && umount /srv/shop"
        )
        assert "unmount it" in output

    async def test_loss_of_the_owners_site_restarts_the_service_once(
        self, cluster: QuorumCluster, record_property: Report
    ) -> None:
        disruption = await check_fault(cluster, lose_owners_site, record_property)
        assert disruption.outage_seconds
        assert disruption.restarts == 1

    async def test_failover_does_not_wait_for_multipathd(self, cluster: QuorumCluster, record_property: Report) -> None:
        disruption = await check_fault(cluster, lose_owners_site_without_multipathd, record_property)
        assert disruption.restarts == 1

    async def test_planned_stop_of_the_owners_array_restarts_nothing(
        self, cluster: QuorumCluster, record_property: Report
    ) -> None:
        disruption = await check_fault(cluster, restart_owners_array, record_property)
        assert disruption.restarts == 0
        assert max(disruption.outage_seconds, default=0) < CLOSED_PATH_SECONDS

    async def test_return_of_the_heartbeat_is_planned_safely(self, cluster: QuorumCluster) -> None:
        await check_plans(cluster)

    @pytest.mark.parametrize("fault", BASIC_FAULTS)
    async def test_basic_fault_restarts_nothing(
        self, cluster: QuorumCluster, fault: Fault, record_property: Report
    ) -> None:
        await check_continuity(cluster, fault, record_property)

    async def test_thawed_owner_stays_fenced(self, cluster: QuorumCluster, record_property: Report) -> None:
        await check_fault(cluster, thaw_owner_without_heartbeat, record_property)

    @pytest.mark.parametrize(
        "fault",
        [
            *FURTHER_FAULTS,
            cut_heartbeat,
            degrade_heartbeat,
            maintain_owners_array,
            maintain_standbys_array,
            lose_witness,
            lose_standbys_site,
        ],
    )
    async def test_fault_restarts_nothing(self, cluster: QuorumCluster, fault: Fault, record_property: Report) -> None:
        await check_continuity(cluster, fault, record_property)

    @pytest.mark.parametrize(
        "fault",
        [
            *[lose_owners_site] * 2,
            move_service,  # the failback
            cut_heartbeat_without_owners_array,
            kill_shim,  # multipath then tries the path that has just returned
            *[boot_before_array, upgrade_owner],
            *[kill_owner, freeze_and_thaw_owner, stop_shim],
        ],
    )
    async def test_fault_loses_no_record(self, cluster: QuorumCluster, fault: Fault, record_property: Report) -> None:
        await check_fault(cluster, fault, record_property)

    async def test_longer_token_tolerates_a_paused_owner(self, cluster: QuorumCluster, record_property: Report) -> None:
        """This comes last, because the setting stays."""
        assert (await check_fault(cluster, pause_owner_with_a_longer_token, record_property)).restarts == 0


class TestWithPacemaker3:
    sites = EmptySites

    async def test_return_of_the_heartbeat_is_planned_safely(self, cluster: QuorumCluster) -> None:
        await check_plans(cluster)

    @pytest.mark.parametrize("fault", [*BASIC_FAULTS, *FURTHER_FAULTS])
    async def test_fault_restarts_nothing(self, cluster: QuorumCluster, fault: Fault, record_property: Report) -> None:
        await check_continuity(cluster, fault, record_property)

    @pytest.mark.parametrize("fault", [move_service, lose_owners_site])
    async def test_fault_loses_no_record(self, cluster: QuorumCluster, fault: Fault, record_property: Report) -> None:
        await check_fault(cluster, fault, record_property)


class TestWithoutWitness:
    sites = SitesWithoutWitness

    @pytest.mark.parametrize(
        "fault",
        [
            stop_owners_array,
            reboot_owners_array_first,
            stop_standbys_array,
            kill_standbys_array,
            freeze_standbys_array,
            cut_link,
        ],
    )
    async def test_fault_restarts_nothing(self, cluster: QuorumCluster, fault: Fault, record_property: Report) -> None:
        await check_continuity(cluster, fault, record_property)

    async def test_forced_takeover_loses_no_record(self, cluster: QuorumCluster, record_property: Report) -> None:
        await check_fault(cluster, force_takeover, record_property)


async def reboot_standbys_machine(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    async with undisturbed(cluster, owner, seconds=0):
        await standby.shut_down()


async def reboot_owners_machine(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    await owner.shut_down()
    await expect_failover(cluster, standby)


async def cut_owners_power(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    await cluster.sites.silence(owner.site)
    await owner.kill()
    await expect_failover(cluster, standby)


async def shut_down_both_at_once(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    await asyncio.gather(owner.shut_down(), standby.shut_down())
    await asyncio.gather(owner.boot(), standby.boot())


async def shut_down_both_in_turn(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    """The machine with the stale replicas then runs alone, and must shut down without ever having had its disk."""
    await standby.shut_down()
    await cluster.until_writing(owner)
    await owner.shut_down()

    await standby.boot()
    await until_logged(standby, FAILED_START)
    await standby.shut_down()
    await owner.boot()
    await expect_failover(cluster, owner)


async def exhaust_memory(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    """Leave the owner 200 MB for caches and buffers, and write four times as much through them."""
    start = len(owner.journal)
    await owner.run("""
        mkdir -p /run/ballast
        mount -t ramfs none /run/ballast
        head -c $(($(grep MemAvailable /proc/meminfo | tr -cd 0-9) - 200000))K /dev/zero >/run/ballast/file
        seq 4 | xargs -P4 -I% sh -c 'yes | head -c 200M >/srv/shop/bulk%'
        sync
        umount /run/ballast
        rm /srv/shop/bulk?
    """)
    assert not re.findall("Out of memory.*|link to .* is down.*", owner.journal[start:])


class TestOnTwoMachines:
    @pytest_asyncio.fixture(scope="class", loop_scope="module")
    @classmethod
    async def cluster(
        cls, require_root: None, tmp_path_factory: pytest.TempPathFactory
    ) -> AsyncIterator[QuorumCluster]:
        async with empty_machines(tmp_path_factory.mktemp("two")) as sites:
            yield await set_up_cluster(sites)

    @pytest.mark.parametrize(
        ("fault", "restarts"),
        [
            (reboot_standbys_machine, 0),
            (reboot_owners_machine, 1),
            (exhaust_memory, 0),
            (cut_owners_power, 1),
            (shut_down_both_at_once, 1),
            (shut_down_both_in_turn, 1),
        ],
    )
    async def test_fault_loses_no_record(
        self, cluster: QuorumCluster, fault: Fault, restarts: int, record_property: Report
    ) -> None:
        assert (await check_fault(cluster, fault, record_property)).restarts == restarts


async def pull_owners_cable(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    pulled_at = time.monotonic()
    await cluster.sites.silence(owner.site)
    await owner.until("! ip address | grep -q 192.0.2.110")
    print(f"the address is gone after {time.monotonic() - pulled_at:.0f} s")
    await owner.until("! grep -q /srv/shop /proc/mounts")
    print(f"the file system is unmounted after {time.monotonic() - pulled_at:.0f} s")

    await cluster.until_writing(standby, seconds=pulled_at + 90 - time.monotonic())
    await expect_failover(cluster, standby)


async def restore_snapshot(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    """Take the snapshot while the service is stopped, so that the restore discards no record."""
    await owner.run("crm --wait resource stop server")
    await cluster.sites.cli(owner.site, "snapshot", "create", "shop", "nightly")
    await owner.run("touch /srv/shop/mistake")
    await cluster.follow("Restore a snapshot in the cluster", as_node1=owner)
    await owner.run("crm --wait resource start server")
    for node in cluster.nodes:
        await node.run("[ ! -e /srv/shop/mistake ]")


async def thaw_owner_with_queued_writes(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    """Overwrite a file in place, so that a late write would change it even without a commit of the journal."""
    await owner.run("dd if=/dev/zero of=/srv/shop/queued bs=64k count=16 conv=fsync")
    async with heartbeat_cut(cluster):
        await queue_writes_and_freeze(cluster, owner, "/srv/shop/queued", "/dev/shop/files")
        await cluster.until_writing(standby)

        owner.guest.send_signal(signal.SIGCONT)
        await owner.until("! pgrep -x dd && ! grep -q /srv/shop /proc/mounts")
        await assert_fenced(cluster, owner)
        await standby.run("dd if=/srv/shop/queued bs=1M iflag=direct status=none | cmp -n 1M - /dev/zero")


async def check_power_cut(cluster: QuorumCluster, report: Report) -> None:
    fault = cut_owners_power if cluster.sites.is_on_nodes else lose_owners_site
    assert (await check_fault(cluster, fault, report)).restarts == 1


async def check_ordinary_work(cluster: QuorumCluster, report: Report) -> None:
    assert (await check_fault(cluster, do_ordinary_work, report)).restarts == 0
    assert (await check_fault(cluster, change_secrets, report)).restarts == 1
    await add_scanned_volume(cluster, "spool")
    await check_power_cut(cluster, report)
    owner, _ = await cluster.until_whole()
    await until_attached(owner, "spool")
    await owner.run("dd if=/dev/zero of=/dev/pairvol/spool count=1 conv=nocreat,fsync")
    await owner.run("mountpoint /srv/wiki; dd if=/dev/zero of=/dev/pairvol/logs-part1 count=1 conv=nocreat,fsync")
    await owner.run("dd if=/dev/zero of=/dev/pairvol/mail count=1 conv=nocreat,fsync")


async def check_restore(cluster: QuorumCluster, report: Report) -> None:
    await check_fault(cluster, restore_snapshot, report)
    await check_power_cut(cluster, report)


class TestLvmOnTwoMachines:
    @pytest_asyncio.fixture(scope="class", loop_scope="module")
    @classmethod
    async def cluster(
        cls, require_root: None, tmp_path_factory: pytest.TempPathFactory
    ) -> AsyncIterator[QuorumCluster]:
        async with empty_machines(tmp_path_factory.mktemp("lvm")) as sites:
            yield await set_up_cluster(sites, LvmCluster)

    async def test_standby_starts_after_ordinary_work(self, cluster: QuorumCluster, record_property: Report) -> None:
        await check_ordinary_work(cluster, record_property)

    async def test_standby_starts_after_a_restore(self, cluster: QuorumCluster, record_property: Report) -> None:
        await check_restore(cluster, record_property)

    async def test_pulled_cable_restarts_the_service_once(
        self, cluster: QuorumCluster, record_property: Report
    ) -> None:
        assert (await check_fault(cluster, pull_owners_cable, record_property)).restarts == 1


class TestLvmWithPacemaker3:
    @pytest_asyncio.fixture(scope="class", loop_scope="module")
    @classmethod
    async def cluster(
        cls, require_root: None, tmp_path_factory: pytest.TempPathFactory
    ) -> AsyncIterator[QuorumCluster]:
        async with nodes_with_storage(
            tmp_path_factory.mktemp("lvm"), EmptySites, newest_node_files(), LvmCluster
        ) as up:
            yield up

    async def test_lvm_does_not_wait_for_the_lost_site(self, cluster: QuorumCluster, record_property: Report) -> None:
        """This comes first, because LVM would also read the volumes of a second service."""
        await check_power_cut(cluster, record_property)

        owner, _ = await cluster.until_whole()
        since_loss = owner.journal.partition("Members left")[2]
        assert since_loss.index("shop: activated successfully") < since_loss.index("session recovery timed out")

    async def test_standby_starts_after_ordinary_work(self, cluster: QuorumCluster, record_property: Report) -> None:
        await check_ordinary_work(cluster, record_property)

    async def test_standby_starts_after_a_restore(self, cluster: QuorumCluster, record_property: Report) -> None:
        await check_restore(cluster, record_property)

    async def test_thawed_owner_stays_fenced(self, cluster: QuorumCluster, record_property: Report) -> None:
        await check_fault(cluster, thaw_owner_without_heartbeat, record_property)

    async def test_queued_writes_of_a_thawed_owner_are_rejected(
        self, cluster: QuorumCluster, record_property: Report
    ) -> None:
        await check_fault(cluster, thaw_owner_with_queued_writes, record_property)

    async def test_postgresql_on_xfs_fails_over_if_the_owners_shim_stops(
        self, cluster: QuorumCluster, record_property: Report
    ) -> None:
        assert (await check_fault(cluster, add_postgresql, record_property)).restarts == 0
        owner, standby = await cluster.until_whole()
        await query(owner, "CREATE TABLE orders AS SELECT generate_series(1, 1000)")

        assert (await check_fault(cluster, stop_shim, record_property)).restarts == 1

        assert re.search("XFS .*[Ss]hut(ting)? down", owner.journal), "the agent did not meet a failed file system"
        assert await query(standby, "SELECT count(*) FROM orders") == "1000"


async def enable_stonith(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    async with undisturbed(cluster, owner, seconds=0):
        await add_power_switches(cluster)
        await cluster.follow("Use beside STONITH", as_node1=owner)


async def cut_heartbeat_with_stonith(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    """The owner switches the standby off, which then boots without a heartbeat."""
    async with undisturbed(cluster, owner, seconds=0):
        await owner.run(f"ip route add blackhole {standby.address}")
        await switch_off_on_request(standby, by=owner)
        await standby.boot()
        await standby.until("crm_mon -1 | grep 'partition WITHOUT quorum'")
        await cluster.until_writing(owner, seconds=LONG_FAULT_SECONDS)
        assert not is_switch_off_requested(owner, by=standby)
        await owner.run(f"ip route delete blackhole {standby.address}")


async def lose_owners_site_with_stonith(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    await cut_power(cluster, owner)
    await wait_until(lambda: is_switch_off_requested(owner, by=standby), within=RECOVERY_SECONDS, what="fencing")
    await cluster.follow("Confirm the loss of a site", as_node1=owner)
    await expect_failover(cluster, standby)


async def boot_one_node_with_stonith(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    await asyncio.gather(owner.kill(), standby.kill())
    await owner.boot()
    await owner.until("crm_mon -1 | grep 'partition WITHOUT quorum'")
    await cluster.follow("Start one node alone", as_node1=owner)
    await expect_failover(cluster, owner)


class TestWithPcsAndStonith:
    @pytest_asyncio.fixture(scope="class", loop_scope="module")
    @classmethod
    async def cluster(
        cls, require_root: None, tmp_path_factory: pytest.TempPathFactory
    ) -> AsyncIterator[QuorumCluster]:
        system = node_files("pcs-node", "pcs")
        async with nodes_with_storage(tmp_path_factory.mktemp("pcs"), EmptySites, system, PcsCluster) as up:
            yield up

    async def test_service_fails_over_without_stonith(self, cluster: QuorumCluster, record_property: Report) -> None:
        assert (await check_fault(cluster, lose_owners_site, record_property)).restarts == 1

    @pytest.mark.parametrize(
        ("fault", "restarts"),
        [(cut_heartbeat_with_stonith, 0), (lose_owners_site_with_stonith, 1), (boot_one_node_with_stonith, 1)],
    )
    async def test_fault_with_stonith_loses_no_record(
        self, cluster: QuorumCluster, fault: Fault, restarts: int, record_property: Report
    ) -> None:
        if not await cluster.nodes[0].run("ls /usr/sbin | grep fence_switch || true"):
            assert (await check_fault(cluster, enable_stonith, record_property)).restarts == 0
        assert (await check_fault(cluster, fault, record_property)).restarts == restarts


async def upgrade_each_site(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    await cluster.follow("Upgrade each site", as_node1=standby)
    await until_registered(cluster, owner)  # health reports AT RISK while the versions differ
    await assert_fenced(cluster, standby)

    await cluster.follow("Upgrade each site", as_node1=owner)
    assert "the arrays do not fence" not in standby.journal, "the arrays of both releases fence"


@pytest.mark.usefixtures("require_root")
async def test_rolling_upgrade_loses_no_record_and_keeps_the_failover(
    tmp_path_factory: pytest.TempPathFactory, record_property: Report
) -> None:
    async with empty_machines(tmp_path_factory.mktemp("old")) as sites:
        cluster = await set_up_cluster(sites, PreviousCluster)
        assert (await check_fault(cluster, upgrade_each_site, record_property)).restarts == 1
        await cluster.nodes[0].until(f"sg_persist --read-keys {cluster.device} | grep 'NO registered'")
        assert (await check_fault(cluster, cut_owners_power, record_property)).restarts == 1


async def measure_outage(cluster: QuorumCluster, fault: Fault) -> Disruption:
    """Run a fault and its repair, with only those checks that apply to DRBD too."""
    owner, standby = await cluster.until_whole()
    began = time.time()
    await fault(cluster, owner, standby)
    owner, _ = await cluster.until_whole()

    await assert_no_record_is_lost(cluster, owner)
    return cluster.measure_since(began)


async def lose_and_repair_site(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    await cut_power(cluster, owner)
    await cluster.until_writing(standby)
    await cluster.repair()


async def move_resource_group(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    await standby.run(f"crm_resource --move --resource shop --node {standby.name}")
    await cluster.until_writing(standby)
    await standby.run("crm_resource --clear --resource shop")


@pytest.mark.usefixtures("require_root")
async def test_outages_beside_drbd(tmp_path_factory: pytest.TempPathFactory, record_property: Report) -> None:
    """Print the table of outages. DRBD has no array that could fail without its node."""
    failovers = [lose_and_repair_site, kill_owner, move_resource_group]
    async with running_drbd_cluster(tmp_path_factory.mktemp("drbd")) as drbd:
        with_drbd = {fault: await measure_outage(drbd, fault) for fault in failovers}

    record_property("outages", "fault | pairvol | DRBD, without fencing")
    async with nodes_with_storage(tmp_path_factory.mktemp("pcmk"), EmptySites, node_files()) as cluster:
        await cluster.set_up_cluster()
        for fault in (*failovers, restart_owners_array, kill_owners_array, freeze_owners_array):
            disruption = await measure_outage(cluster, fault)
            record_property("outages", f"{fault.__name__} | {disruption} | {with_drbd.get(fault, '-')}")
            assert disruption.restarts == (fault in failovers)


class SitesWithoutFencing(EmptySites):
    async def _begin(self) -> None:
        for machine in self.arrays.values():
            machine.array.module = "tests.campaigns.chaos.quorum.bad_array"
            machine.array.arguments.insert(0, "data-not-fenced")
        await super()._begin()


class TestMutant:
    sites = SitesWithoutFencing

    async def test_thawed_owner_overwrites_records_without_fencing(self, cluster: QuorumCluster) -> None:
        await cluster.set_up_cluster()
        owner, standby = await cluster.until_whole()
        with pytest.raises(AssertionError, match="is not fenced"):
            await thaw_owner_without_heartbeat(cluster, owner, standby)
        await wait_until(lambda: twice(cluster.acknowledged()), within=RECOVERY_SECONDS, what="two writers")
