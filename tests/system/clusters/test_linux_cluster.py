"""The fixture ``linux_cluster`` itself. The manual shows some of these tests as its examples."""

import json
import re
from pathlib import Path

import pytest

from pairvol.testing import ClusterFailed
from target.volumes.linux.file_system import PageCache
from tests.support.clusters.service import assert_fenced
from tests.support.pages import page

pytestmark = [pytest.mark.system, pytest.mark.suite("clusters")]

UNIT = "[Service]\nExecStart=/bin/sleep infinity\n"
OPTIONAL_SYNTAX = re.compile(r'"|ocf:heartbeat:|op_params|interval=0s|\S+-options:')
OWN_PROPERTY = re.compile(r"(have-watchdog|dc-version|cluster-infrastructure|cluster-name|last-lrm-refresh)=\S+")


@pytest.mark.suite("failover")
def test_service_survives_a_site_loss(linux_cluster):
    cluster = linux_cluster(files="/srv/shop")
    owner, standby = cluster.owner, cluster.standby
    owner.run("echo order 1 >/srv/shop/orders; sync /srv/shop/orders")

    owner.power_off()
    owner.site.kill()

    standby.wait_until("mountpoint /srv/shop")
    assert standby.run("cat /srv/shop/orders").stdout == "order 1\n"


def test_unflushed_write_is_on_both_disks_before_a_site_loss(linux_cluster):
    cluster = linux_cluster(files="/srv/shop")
    owner, standby = cluster.owner, cluster.standby
    # With an existing file and a long commit interval, ext4 has no reason to send a flush.
    owner.run("mount -o remount,commit=600 /srv/shop; head -c 1M /dev/zero >/srv/shop/orders; sync")
    owner.run("yes order | dd of=/srv/shop/orders bs=4k count=256 iflag=fullblock oflag=direct conv=notrunc")

    for site in owner.site, standby.site:
        volumes = json.loads(site.pairvol("volume", "list", "--json").stdout)["volumes"]
        (path,) = (Path(volume["file"]) for volume in volumes if volume["name"] == "data")
        with path.open("rb") as file:
            assert PageCache(file.fileno()).is_clean(path.stat().st_size)

    owner.power_off()
    owner.site.kill()
    standby.wait_until("mountpoint /srv/shop")
    standby.run("yes order | head -c 1M | cmp - /srv/shop/orders")


@pytest.mark.suite("failover")
def test_pacemaker_fences_with_fence_mpath_after_a_site_loss(linux_cluster):
    cluster = linux_cluster(stop_after="corosync")
    victim, survivor = cluster.nodes
    for node, key in (victim, "a1"), (survivor, "a2"):
        node.run(f"sed -i '/^defaults/a reservation_key 0x{key}' /etc/multipath.conf; multipathd reconfigure")
    cluster.start_pacemaker()
    cluster.configure("""
        primitive fence stonith:fence_mpath meta provides=unfencing params devices=/dev/pairvol/data \
          pcmk_host_map="node1:a1;node2:a2" pcmk_host_argument=plug pcmk_reboot_action=off pcmk_monitor_action=metadata
    """)
    write = "dd if=/dev/zero of=/dev/pairvol/data count=1 oflag=direct"
    victim.run(write)

    victim.freeze()
    victim.site.kill()
    survivor.wait_until("crm_mon -1 | grep 'OFFLINE:.*node1'")  # it is UNCLEAN until it has been fenced
    survivor.run(write)

    victim.thaw()
    assert "Invalid exchange" in victim.run(write, check=False).stderr  # RESERVATION CONFLICT


@pytest.fixture(scope="module")
def shop(module_linux_cluster):
    cluster = module_linux_cluster(files="/srv/shop")
    cluster.run("cat >/etc/systemd/system/shop.service; systemctl daemon-reload", input=UNIT)
    cluster.configure("""
        primitive server systemd:shop op start timeout=100s op stop timeout=100s op monitor interval=10s timeout=100s
        group shop quorum files server
    """)
    return cluster


@pytest.fixture
def cluster(shop):
    yield shop
    shop.repair()


@pytest.mark.suite("failover")
def test_cluster_has_only_its_nodes_and_the_default_timeouts(shop):
    status = shop.sites.b.pairvol("status").stdout
    nodes = re.findall(r"^(\S+) +([ab]) +(owner|standby) +(.*)", status, re.MULTILINE)
    roles = {shop.owner: ("owner", "-"), shop.standby: ("standby", "yes")}
    assert nodes == [("node1", "a", *roles[shop.nodes[0]]), ("node2", "b", *roles[shop.nodes[1]])]
    assert "dc-deadtime" not in shop.owner.run("cibadmin --query").stdout
    assert_fenced(shop.standby)


@pytest.mark.suite("failover")
def test_resources_are_those_of_the_page(shop):
    blocks = page("target/docs/pacemaker.md").blocks
    (text,) = (block.text for block in blocks if block.text.startswith("# /root/shop.crm"))
    shown = shop.owner.run("crm configure show").stdout
    assert list_statements(shown) == list_statements(text)


@pytest.mark.suite("failover")
def test_failed_step_is_named_with_its_cause(shop):
    with pytest.raises(ClusterFailed, match=r"(?s)failed to load Pacemaker's configuration: .*ocf:heartbeat:Absent"):
        shop.configure("primitive absent ocf:heartbeat:Absent")


@pytest.mark.suite("failover")
def test_thawed_owner_cannot_write(cluster):
    owner, standby = cluster.owner, cluster.standby
    owner.cut(standby)  # only the arrays can stop a node that does not learn of the failover
    owner.freeze()
    standby.wait_until("systemctl is-active shop")

    owner.thaw()
    assert owner.run("dd if=/dev/zero of=/dev/pairvol/data count=1 oflag=direct", check=False).returncode == 1
    owner.wait_until("! grep /srv/shop /proc/mounts")
    assert cluster.owner is standby


def test_after_a_failed_repair_each_use_fails_at_once_with_its_cause(linux_cluster):
    cluster = linux_cluster(stop_after="corosync")
    cluster.nodes[0].run("systemctl stop corosync")
    with pytest.raises(ClusterFailed, match="paths and membership"):
        cluster.repair(timeout=3)

    for use in cluster.repair, cluster.start_pacemaker, lambda: cluster.nodes, lambda: cluster.run("true"):
        with pytest.raises(ClusterFailed, match=r"unusable since an earlier repair.*paths and membership"):
            use()


def list_statements(text):
    """Return the words of each statement of crmsh, without comments and the parts that crmsh or Pacemaker add."""
    text = OWN_PROPERTY.sub("", OPTIONAL_SYNTAX.sub("", text)).replace("\\\n", "")
    statements = [line.split() for line in text.splitlines()]
    return sorted(words for words in statements if words and words[0] not in ("#", "node"))
