"""The cluster stacks of ``clusters.md`` on an active/active volume, with that page's settings and commands."""

import re
import time

import pytest

from tests.support.clusters.faults import SERVER, site_without_power
from tests.support.clusters.records import active
from tests.support.clusters.service import DATA, RECOVERY_SECONDS, Service, poll
from tests.support.guide_hosts import write_file
from tests.support.pages import page

pytestmark = [pytest.mark.system, pytest.mark.suite("clusters")]

PAGE = page("target/docs/clusters.md")
PACKAGES = ("sbd", "fence-agents-sbd", "dlm-controld", "gfs2-utils", "sanlock", "lvm2-lockd")
"""One set for all stacks, which is one download."""
BOOT_GAP_SECONDS = 240
"""Longer than the default waits of sbd, systemd and open-iscsi."""
LOAD_WATCHDOG = "echo softdog >/etc/modules-load.d/softdog.conf; modprobe softdog; udevadm settle"
SBD_RESOURCES = f"""
    primitive fence stonith:fence_sbd params devices=/dev/pairvol/sbd
    primitive files ocf:heartbeat:Filesystem params device={DATA} directory=/srv/shop fstype=ext4
    {SERVER}
    group shop files server
"""


@pytest.fixture
def start(linux_cluster, tmp_path):
    """A function that returns a cluster without Pacemaker, and its service, which does not run yet."""

    def start(**options):
        cluster = linux_cluster(stop_after="corosync", shared=tmp_path, **options)
        service = Service(cluster.nodes, tmp_path)
        for node in cluster.nodes:
            service.install(node)
        return cluster, service

    return start


@pytest.fixture
def lose_primary_site(request, record_property):
    """A function that makes the site of ``node`` the primary, and cuts its power. The other node must continue."""

    def lose(cluster, service, node):
        (survivor,) = set(cluster.nodes) - {node}
        node.site.pairvol("pair", "swap", "shop")
        cluster.sites.wait_until_protected()
        service.keep_writing(node)

        began = time.time()
        with site_without_power(node, survivor):
            service.keep_writing(survivor)
            record_property(request.node.name, str(service.measure_since(began)))
            service.assert_no_record_is_lost(survivor)

    return lose


def read_file(path):
    (text,) = (block.text for block in PAGE.blocks if block.text.startswith(f"# {path}\n"))
    return text


def find_commands(part):
    """Return node1's commands in the block that contains ``part``."""
    (text,) = (block.text for block in PAGE.blocks if part in block.text)
    return "\n".join(re.findall(r"^node1\$ (.*)", text, re.MULTILINE))


def find_writer(service):
    (number,) = poll(lambda: active(service.list_records(), time.time()), "a node that writes")
    return service.nodes[number]


def set_keys(cluster):
    for node, key in zip(cluster.nodes, ("0xa1", "0xa2"), strict=True):
        write_file(node, "/etc/multipath.conf", read_file("/etc/multipath.conf").replace("0xa1", key))
        node.run("multipathd reconfigure")


def set_up_sbd(cluster):
    (create,) = (span for span in PAGE.code_spans if span.startswith("sbd -d DEVICE"))
    cluster.nodes[0].run(create.replace("DEVICE", "/dev/pairvol/sbd"))
    cluster.run("cat >>/etc/default/sbd", input=read_file("/etc/default/sbd") + "\nSBD_WATCHDOG_DEV=/dev/watchdog1\n")
    for node in cluster.nodes:
        drop_in = "/etc/systemd/system/sbd.service.d/pairvol.conf"
        write_file(node, drop_in, read_file(drop_in))
    cluster.run(f"{LOAD_WATCHDOG}; systemctl daemon-reload")
    cluster.start_pacemaker()
    cluster.nodes[0].run(f"mkfs.ext4 -q {DATA}")
    cluster.configure(SBD_RESOURCES, RECOVERY_SECONDS)


def start_with_fence_mpath(start):
    cluster, service = start()
    node1 = cluster.nodes[0]
    set_keys(cluster)
    wwid = node1.run(f"dmsetup info --columns --noheadings -o name {DATA}").stdout.strip()
    node1.run(find_commands("mkfs.ext4"))
    write_file(node1, "/root/shop.crm", read_file("/root/shop.crm").replace("WWID", wwid))

    cluster.start_pacemaker()
    node1.run(find_commands("crm configure load"), timeout=RECOVERY_SECONDS)
    keys = node1.run(find_commands("--read-keys").replace("WWID", wwid)).stdout
    assert sorted(re.findall(r"0xa\d\b", keys)) == ["0xa1", "0xa1", "0xa2", "0xa2"]
    return cluster, service


@pytest.mark.covers("Pacemaker with persistent reservations")
def test_fence_mpath_moves_the_service_after_a_site_loss(start, lose_primary_site):
    cluster, service = start_with_fence_mpath(start)
    lose_primary_site(cluster, service, find_writer(service))


@pytest.mark.covers("Fencing", "Clear the reservations")
def test_node_with_the_service_fences_first_until_the_reservations_are_cleared(start):
    cluster, service = start_with_fence_mpath(start)
    owner = find_writer(service)
    (standby,) = set(cluster.nodes) - {owner}
    write = f"dd if=/dev/zero of={DATA} count=1 oflag=direct"  # ext4 does not use block 0
    began = time.time()

    owner.cut(standby)
    owner.wait_until(f"crm_mon -1 | grep 'OFFLINE:.*{standby.name}'")
    service.keep_writing(owner, 20)
    assert "Invalid exchange" in standby.run(write, check=False).stderr  # RESERVATION CONFLICT
    assert service.measure_since(began).restarts == 0
    service.assert_no_record_is_lost(owner)

    cluster.run("systemctl kill --signal=STOP pacemaker")
    (unreserve,) = (block.text for block in PAGE.blocks if "unreserve" in block.text)
    owner.site.pairvol(*unreserve.replace("db", "data").split()[1:])
    standby.run(write)


@pytest.mark.covers("sbd")
def test_sbd_moves_the_service_after_a_site_loss(start, lose_primary_site):
    cluster, service = start(packages=PACKAGES, volumes={"sbd": "8M"})
    set_up_sbd(cluster)
    lose_primary_site(cluster, service, find_writer(service))


@pytest.mark.covers("sbd")
def test_sbd_cluster_starts_by_itself_if_the_stale_site_boots_first(start):
    cluster, service = start(packages=PACKAGES, volumes={"sbd": "8M"})
    set_up_sbd(cluster)
    current = find_writer(service)
    (stale,) = set(cluster.nodes) - {current}

    stale.power_off()
    stale.site.kill()
    service.keep_writing(current)
    current.power_off()
    current.site.kill()

    stale.site.restart()
    stale.power_on()
    time.sleep(BOOT_GAP_SECONDS)
    assert stale.run("systemctl is-active pacemaker", check=False).returncode
    current.site.restart()
    current.power_on()

    owner, _ = service.wait_for_owner()
    service.assert_no_record_is_lost(owner)


@pytest.mark.covers("sanlock")
def test_sanlock_gives_the_volume_to_the_other_node_after_a_site_loss(start, lose_primary_site):
    cluster, service = start(packages=PACKAGES)
    first, second = cluster.nodes
    for number, node in enumerate(cluster.nodes, 1):
        node.run(f"""
            sed -i 's/# use_lvmlockd = 0/use_lvmlockd = 1/' /etc/lvm/lvm.conf
            echo 'local {{ host_id = {number} }}' >/etc/lvm/lvmlocal.conf
            {LOAD_WATCHDOG}
            install -d -o sanlock -g sanlock /run/sanlock
            wdmd -w /dev/watchdog1
            sanlock daemon -e {node.name}
            systemctl start lvmlockd
        """)
    first.run(f"vgcreate --shared shared {DATA}; lvcreate -aey --size 512M --name data shared", timeout=300)
    first.run("mkfs.ext4 -q /dev/shared/data; mount --mkdir /dev/shared/data /srv/shop; systemctl start shop")
    second.wait_until("vgchange --lock-start shared; sanlock client status | grep '^s lvm_shared' | grep -v ADD", 300)
    second.submit("""
        until lvchange -aey shared/data; do sleep 1; done
        mount --mkdir /dev/shared/data /srv/shop
        systemctl start shop
    """)
    lose_primary_site(cluster, service, first)


def test_gfs2_continues_at_one_node_after_a_site_loss(start, lose_primary_site):
    cluster, service = start(packages=PACKAGES)
    set_keys(cluster)
    cluster.nodes[0].run(f"mkfs.gfs2 -O -q -K -j 2 -J 32 -p lock_dlm -t shop:shared {DATA}")

    # By default, DLM does not fence for 30 s after a node has joined.
    settings = f"protocol=tcp\npost_join_delay=3\ndevice keys /usr/sbin/fence_mpath devices={DATA}\n"
    settings += "connect keys node=1 plug=a1\nconnect keys node=2 plug=a2\nunfence keys\n"
    for node in cluster.nodes:
        write_file(node, "/etc/dlm/dlm.conf", settings)
    cluster.run("systemctl disable --quiet sbd sbd_remote; systemctl start dlm")
    for node in cluster.nodes:
        node.wait_until("[ $(dlm_tool status | grep -c '^node .* M ') = 2 ]")
    cluster.run(f"mount --mkdir -t gfs2 {DATA} /srv/shop; systemctl start shop")
    service.keep_writing(cluster.nodes[1])

    lose_primary_site(cluster, service, cluster.nodes[0])
