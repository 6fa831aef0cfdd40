"""The resource agents and the arrays' fencing without a running service, and a mutant that shows what they prevent."""

import pytest

from tests.campaigns.simulation.mutants import apply_mutant
from tests.support.clusters.faults import queue_writes_and_freeze, start_service
from tests.support.clusters.records import twice
from tests.support.clusters.service import DATA, assert_fenced, poll

pytestmark = [pytest.mark.system, pytest.mark.suite("clusters")]

AGENTS = "/usr/lib/ocf/resource.d/pairvol"
QUORUM_DISK = "/dev/pairvol/quorum"


def stop_pacemaker(cluster):
    cluster.run("systemctl stop pacemaker")
    return cluster


@pytest.fixture(scope="module")
def cluster(module_linux_cluster):
    return stop_pacemaker(module_linux_cluster(files="/srv/shop", packages=["libxml2-utils"]))  # for ocf-tester


def test_queued_writes_of_a_former_owner_never_land_without_the_agent(linux_cluster):
    cluster = stop_pacemaker(linux_cluster())
    former, winner = cluster.nodes
    reserve, release = (f"sg_raw {QUORUM_DISK} {code} 0 0 0 0 0" for code in (16, 17))
    check_data = f"dd if={DATA} bs=1M count=1 iflag=direct status=none | cmp - <(yes | head -c 1M)"
    former.wait_until(reserve)
    queue_writes_and_freeze(former, DATA, DATA, cluster.sites.a, cluster.sites.b)

    winner.run(f"sg_reset --device --no-esc {QUORUM_DISK}")
    winner.wait_until(reserve)
    winner.run(f"dd if=<(yes) of={DATA} bs=1M count=1 iflag=fullblock oflag=direct")
    former.thaw()
    former.wait_until("! pgrep -x dd")
    winner.run(check_data)

    winner.wait_until(release)
    assert_fenced(former)
    former.wait_until(reserve)
    former.run(f"sync; {check_data}")
    assert_fenced(winner)


@pytest.mark.covers("Resource agents")
def test_agents_pass_the_ocf_checks(cluster):
    node = cluster.nodes[0]
    node.run("crm_resource --validate --class ocf --provider pairvol --agent quorum --option group=shop")
    for name in "quorum", "challenge":
        node.run(f"ocf-tester -n {name} -o group=shop {AGENTS}/{name}")


def test_node_that_has_the_data_mounted_does_not_start(cluster):
    node = cluster.nodes[1]
    node.wait_until(f"mount --mkdir -o ro,noload {DATA} /srv/shop")
    start = node.run(f"OCF_RESKEY_group=shop {AGENTS}/quorum start 2>&1", check=False)
    node.run("umount /srv/shop")
    assert start.returncode and "unmount it" in start.stdout


def test_thawed_owner_overwrites_records_if_the_arrays_do_not_fence(linux_cluster, tmp_path):
    with apply_mutant("data-not-fenced"):
        cluster = linux_cluster(files="/srv/shop", shared=tmp_path)
        service = start_service(cluster, tmp_path)
        owner, standby = service.wait_for_owner()
        owner.cut(standby)
        owner.freeze()
        service.keep_writing(standby)
        owner.thaw()

        poll(lambda: twice(service.list_records()), "two writers")
        with pytest.raises(AssertionError, match="is not fenced"):
            assert_fenced(owner)
