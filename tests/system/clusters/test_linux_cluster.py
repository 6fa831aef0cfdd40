"""Faults under the fixture ``linux_cluster``. The manual shows some of these tests as its examples."""

import json
import re
import sys
import time
from contextlib import contextmanager
from pathlib import Path

import pytest

from pairvol.testing import ClusterFailed
from target.volumes.linux.file_system import PageCache
from tests.support.pages import page
from tests.system.clusters.records import measure, missing, parse, parse_starts, twice

pytestmark = pytest.mark.system

LOG = "/var/log/acknowledged"
UNIT = f"""
[Service]
ExecStart={sys.executable} -IS {Path(__file__).parent}/guest/records.py /srv/shop/records {LOG}
"""
DISTURBANCE = re.compile(r"Result of stop operation| shop\.service|I/O error,? (on )?dev dm-|EXT4-fs error")
OPTIONAL_SYNTAX = re.compile(r'"|ocf:heartbeat:|op_params|interval=0s|\S+-options:')
OWN_PROPERTY = re.compile(r"(have-watchdog|dc-version|cluster-infrastructure|cluster-name|last-lrm-refresh)=\S+")
CLOSED_PATH_SECONDS = 5
"""The time for which Linux waits for a session that has closed."""
SG_RESERVATION_CONFLICT = "24"
SG_UNIT_ATTENTION = "6"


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


def test_new_cluster_has_only_its_nodes_and_the_default_timeouts(shop):
    status = shop.sites.b.pairvol("status").stdout
    nodes = re.findall(r"^(\S+) +([ab]) +(owner|standby) +(.*)", status, re.MULTILINE)
    assert nodes == [("node1", "a", "owner", "-"), ("node2", "b", "standby", "yes")]
    assert "dc-deadtime" not in shop.owner.run("cibadmin --query").stdout
    assert_fenced(shop.standby)


def test_resources_are_those_of_the_page(shop):
    blocks = page("target/docs/pacemaker.md").blocks
    (text,) = (block.text for block in blocks if block.text.startswith("# /root/shop.crm"))
    shown = shop.owner.run("crm configure show").stdout
    assert list_statements(shown) == list_statements(text)


def test_failed_step_is_named_with_its_cause(shop):
    with pytest.raises(ClusterFailed, match=r"(?s)failed to load Pacemaker's configuration: .*ocf:heartbeat:Absent"):
        shop.configure("primitive absent ocf:heartbeat:Absent")


def test_thawed_owner_cannot_write(cluster):
    owner, standby = cluster.owner, cluster.standby
    owner.cut(standby)  # only the arrays can stop a node that does not learn of the failover
    owner.freeze()
    standby.wait_until("systemctl is-active shop")

    owner.thaw()
    assert owner.run("dd if=/dev/zero of=/dev/pairvol/data count=1 oflag=direct", check=False).returncode == 1
    owner.wait_until("! grep /srv/shop /proc/mounts")
    assert cluster.owner is standby


def test_service_leaves_an_isolated_site(cluster):
    owner, standby = cluster.owner, cluster.standby
    owner.site.isolate()
    owner.cut(standby, standby.site)

    assert cluster.sites.wait_for_failover() is standby.site
    standby.wait_until("systemctl is-active shop")
    owner.wait_until("! grep /srv/shop /proc/mounts")


def test_no_fault_so_far_has_lost_a_record_or_left_the_standby_unfenced(shop):
    assert_no_record_is_lost(shop)
    assert_fenced(shop.standby)


def test_silent_loss_of_the_owners_site_restarts_the_service_once(cluster, record_property):
    owner, standby = cluster.owner, cluster.standby
    began = read_clock(standby)
    owner.site.isolate()
    standby.cut(owner.site)
    owner.power_off()
    owner.site.kill()
    wait_for_records(standby)

    with undisturbed(standby):
        cluster.repair()

    disruption = measure_since(cluster, began)
    record_property("loss of the owner's site", disruption)
    assert disruption.outage_seconds and disruption.restarts == 1
    assert_no_record_is_lost(cluster)
    assert_fenced(owner)


def test_planned_stop_of_the_owners_array_restarts_nothing(cluster, record_property):
    owner = cluster.owner
    began = read_clock(owner)
    with undisturbed(owner):
        owner.site.stop()
        time.sleep(CLOSED_PATH_SECONDS)
        wait_for_records(owner)
        cluster.repair()

    disruption = measure_since(cluster, began)
    record_property("planned stop of the owner's array", disruption)
    assert cluster.owner is owner and disruption.restarts == 0
    assert max(disruption.outage_seconds, default=0) < CLOSED_PATH_SECONDS
    assert_no_record_is_lost(cluster)
    assert_fenced(cluster.standby)


def test_service_does_not_wait_for_multipathd_to_reinstate_its_path(cluster):
    """multipathd can fail the path to the primary on an old result, and then does not check it for 20 s."""
    owner = cluster.owner
    disk = "$(basename $(realpath /dev/disk/by-path/ip-127.0.0.1:3261-*-lun-1))"
    try:
        with undisturbed(owner):
            owner.run(f"multipathd fail path {disk}")  # which also ends its checks
    finally:
        owner.run(f"multipathd reinstate path {disk}")


def list_statements(text):
    """Return the words of each statement of crmsh, without comments and the parts that crmsh or Pacemaker add."""
    text = OWN_PROPERTY.sub("", OPTIONAL_SYNTAX.sub("", text)).replace("\\\n", "")
    statements = [line.split() for line in text.splitlines()]
    return sorted(words for words in statements if words and words[0] not in ("#", "node"))


def read_clock(node):
    return float(node.run("date +%s.%N").stdout)


def read_log(node):
    return node.run(f"[ ! -e {LOG} ] || cat {LOG}").stdout


def list_records(cluster):
    return [record for number, node in enumerate(cluster.nodes) for record in parse(read_log(node), number)]


def measure_since(cluster, begin):
    end = read_clock(cluster.owner)
    starts = [start for node in cluster.nodes for start in parse_starts(read_log(node))]
    return measure(list_records(cluster), starts, begin, end)


def wait_for_records(node):
    node.wait_until(f"[ $(wc -l <{LOG}) -gt {len(read_log(node).splitlines()) + 10} ]")


@contextmanager
def undisturbed(node):
    """Assert that the service on ``node`` has no restart or I/O error in the block, and then writes."""
    since = read_clock(node)
    yield
    wait_for_records(node)
    assert not DISTURBANCE.findall(node.run(f"journalctl --since @{since}").stdout)


def assert_no_record_is_lost(cluster):
    records = list_records(cluster)
    assert records and not twice(records), "two nodes have written"
    assert not missing(records, cluster.owner.run("dd if=/srv/shop/records bs=1M iflag=direct status=none").stdout)


def assert_fenced(node):
    """Assert that a WRITE(10) of block 0, which ext4 does not use, is refused on both paths of ``node``."""
    statuses = node.run(f"""
        for path in $(ls /sys/block/$(basename $(realpath /dev/pairvol/data))/slaves); do
            status={SG_UNIT_ATTENTION}
            while [ $status = {SG_UNIT_ATTENTION} ]; do
                sg_raw -R -s 512 -i /dev/zero /dev/$path 2a 0 0 0 0 0 0 0 1 0 2>/dev/null && status=0 || status=$?
            done
            echo $status
        done
    """)
    assert statuses.stdout.split() == [SG_RESERVATION_CONFLICT] * 2, f"{node.name} is not fenced"
