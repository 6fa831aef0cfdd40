"""The settings and the commands of ``clusters.md``. The fixture ``linux_cluster`` adds the volumes and Corosync."""

import re
import time
from pathlib import PurePath

import pytest

from tests.support.pages import page

pytestmark = pytest.mark.system

PAGE = page("target/docs/clusters.md")
UNIT = "[Service]\nExecStart=/bin/sleep infinity\n"
BOOT_GAP_SECONDS = 240
"""Longer than the default waits of sbd, systemd and open-iscsi."""


def read_file(path):
    (text,) = (block.text for block in PAGE.blocks if block.text.startswith(f"# {path}\n"))
    return text


def write_file(node, path, text):
    node.run(f"mkdir -p {PurePath(path).parent}; cat >{path}", input=text)


def find_commands(part):
    """Return node1's commands in the block that contains ``part``."""
    (text,) = (block.text for block in PAGE.blocks if part in block.text)
    return "\n".join(re.findall(r"^node1\$ (.*)", text, re.MULTILINE))


def test_recipe_with_reservations_moves_the_service_after_a_site_loss(linux_cluster):
    cluster = linux_cluster(stop_after="corosync")
    node1 = cluster.nodes[0]
    for node, key in zip(cluster.nodes, ("0xa1", "0xa2"), strict=True):
        write_file(node, "/etc/multipath.conf", read_file("/etc/multipath.conf").replace("0xa1", key))
        write_file(node, "/etc/systemd/system/shop.service", UNIT)
        node.run("multipathd reconfigure; systemctl daemon-reload")
    wwid = node1.run("dmsetup info --columns --noheadings -o name /dev/pairvol/data").stdout.strip()
    node1.run(find_commands("mkfs.ext4"))
    write_file(node1, "/root/shop.crm", read_file("/root/shop.crm").replace("WWID", wwid))

    cluster.start_pacemaker()
    node1.run(find_commands("crm configure load"), timeout=300)
    keys = node1.run(find_commands("--read-keys").replace("WWID", wwid)).stdout
    assert sorted(re.findall(r"0xa\d\b", keys)) == ["0xa1", "0xa1", "0xa2", "0xa2"]

    (owner,) = (node for node in cluster.nodes if node.run("mountpoint /srv/shop", check=False).returncode == 0)
    (standby,) = set(cluster.nodes) - {owner}
    owner.run("systemctl is-active shop; echo order 1 >/srv/shop/orders; sync /srv/shop/orders")
    owner.power_off()
    owner.site.kill()

    standby.wait_until("systemctl is-active shop")
    assert standby.run("cat /srv/shop/orders").stdout == "order 1\n"


def test_sbd_cluster_starts_by_itself_if_the_stale_site_boots_first(linux_cluster):
    cluster = linux_cluster(stop_after="corosync", packages=["sbd", "fence-agents-sbd"], volumes={"sbd": "8M"})
    stale, current = cluster.nodes
    (create,) = (span for span in PAGE.code_spans if span.startswith("sbd -d DEVICE"))
    stale.run(create.replace("DEVICE", "/dev/pairvol/sbd"))
    for node in cluster.nodes:
        node.run("cat >>/etc/default/sbd", input=read_file("/etc/default/sbd") + "\nSBD_WATCHDOG_DEV=/dev/watchdog1\n")
        drop_in = "/etc/systemd/system/sbd.service.d/pairvol.conf"
        write_file(node, drop_in, read_file(drop_in))
    cluster.run("echo softdog >/etc/modules-load.d/softdog.conf; modprobe softdog; systemctl daemon-reload")
    cluster.start_pacemaker()
    cluster.configure("""
        primitive fence stonith:fence_sbd params devices=/dev/pairvol/sbd
        primitive service ocf:heartbeat:Dummy
    """)

    stale.power_off()
    stale.site.kill()
    current.run("echo order 1 | dd of=/dev/pairvol/data bs=512 conv=sync oflag=direct")
    current.power_off()
    current.site.kill()

    stale.site.restart()
    stale.power_on()
    time.sleep(BOOT_GAP_SECONDS)
    assert stale.run("systemctl is-active pacemaker", check=False).returncode
    current.site.restart()
    current.power_on()

    current.wait_until("crm_mon -1 | grep 'Online:.*node1 node2' && crm_mon -1 | grep 'service.*Started'", timeout=240)
    assert stale.run("dd if=/dev/pairvol/data count=1 iflag=direct").stdout.startswith("order 1\n")
