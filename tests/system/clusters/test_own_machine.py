"""An array as the service of a machine that reboots, and that has LVM, mdadm and an initiator of its own."""

import re
import time

import pytest

from target.testing.linux.fetch import CLUSTER_PACKAGES
from tests.support.clusters.machines import (
    SERVER_PACKAGES,
    Machines,
    add_disks,
    assert_clean_shutdowns,
    shut_down,
)
from tests.support.clusters.service import RECOVERY_SECONDS
from tests.support.guide_hosts import run_as_typed, write_file
from tests.support.page_commands import PLACEHOLDERS

pytestmark = [pytest.mark.system, pytest.mark.suite("clusters")]

HIDING_RULES = "/etc/udev/rules.d/63-z-pairvol.rules"
STORES = {"lvm": "loop0", "raid": "loop1", "partitioned": "loop2"}
# udev has no IDs for these disks. The ID of the machine's own disk begins with that of a store.
# LVM would not activate a partition of a loop device as it does that of a disk.
SERIAL_NUMBERS = """\
KERNEL=="loop2p1", ENV{LVM_LOOP_PV_ACTIVATED}="1"
KERNEL=="loop[0-2]", SYMLINK+="disk/by-id/serial-%k"
KERNEL=="loop3", SYMLINK+="disk/by-id/serial-loop02"
"""
FILL_DISKS = """
systemctl disable --quiet corosync pacemaker
rm -rf /boot/initr*
modprobe raid1
echo raid1 >/etc/modules-load.d/raid1.conf
echo , | sfdisk -q /dev/loop2
udevadm control --reload
udevadm trigger --settle --subsystem-match=block
for each in host-whole:loop0 host-part:loop2p1 own:loop3; do
    vgcreate ${each%:*} /dev/${each#*:}
    lvcreate --size 4M --name data ${each%:*}
done
mdadm --create /dev/md0 --run --force --level=1 --raid-devices=1 --homehost=host /dev/loop1
udevadm settle
vgchange -an host-whole host-part
mdadm --stop /dev/md0
"""
HAS_ACTIVATED_ALL = """
udevadm settle
[ -e /dev/own/data ]
[ -z "$(systemctl list-units --no-legend --state=active,activating 'lvm-activate-*')" ]
"""


@pytest.fixture
def machine(linux_network, tmp_path):
    """A site whose stores hold LVM, md RAID, and LVM in a partition. A fourth disk has the volume group ``own``."""
    (node,) = Machines(linux_network, tmp_path, (*CLUSTER_PACKAGES, *SERVER_PACKAGES), nodes=1, has_witness=False).nodes
    add_disks(node, 4, "32M")
    write_file(node, "/etc/udev/rules.d/59-serial-numbers.rules", SERIAL_NUMBERS)
    node.run(FILL_DISKS)
    run_as_typed(node, "pairvol init berlin --address 192.0.2.101 --systemd")
    for name, disk in STORES.items():
        assert "warning" not in run_as_typed(node, f"pairvol volume add {name} --file /dev/{disk}").stdout
    return node


def reboot(node):
    began = time.time()
    shut_down(node)
    node.power_on()
    assert_clean_shutdowns(node, began)


def reboot_with_a_late_array(node):
    """Return the report of health. An array that opened its stores first would itself keep LVM and md out."""
    node.run("SYSTEMCTL_SKIP_SYSV=1 systemctl disable --quiet --no-reload pairvol")
    reboot(node)
    node.wait_until(HAS_ACTIVATED_ALL, RECOVERY_SECONDS)
    node.site.restart()
    return node.site.pairvol("health", check=False).stdout


def test_rules_hide_the_stores_and_without_them_health_names_each_holder(machine):
    assert reboot_with_a_late_array(machine).startswith("HEALTHY")

    machine.run(f"rm {HIDING_RULES}")
    report = " ".join(reboot_with_a_late_array(machine).split())
    assert all(each in report for each in ("volume group host-whole", "volume group host-part", "md RAID")), report

    machine.run("\n".join(set(re.findall(r"run ((?:dmsetup|mdadm) .*?);", report))))
    machine.wait_until("/usr/local/bin/pairvol health")
    machine.run(f"[ -e {HIDING_RULES} ]")

    machine.site.pairvol("volume", "remove", "raid", "--force")
    machine.run(f"grep loop0 {HIDING_RULES} && ! grep loop1 {HIDING_RULES}")


def test_printed_settings_replace_the_rules(machine):
    machine.run("install -D /dev/null /boot/initrd.img")
    printed = run_as_typed(machine, "pairvol path apply").stdout
    partition = 'KERNEL=="loop2p1", SYMLINK+="disk/by-id/serial-loop2-part1"\n'
    write_file(machine, "/etc/udev/rules.d/59-serial-numbers.rules", SERIAL_NUMBERS + partition)

    filters = ", ".join(re.findall(r'"r\|.*\|"', printed))
    groups = re.findall("auto_activation.*", printed)[0].replace("vg0", "own")
    write_file(machine, "/etc/lvm/lvm.conf", f"devices {{ global_filter = [ {filters} ] }}\nactivation {{ {groups} }}")
    write_file(machine, "/etc/mdadm/mdadm.conf", "".join(re.findall(r"  ((?:AUTO|ARRAY) .*\n)", printed)[:2]))
    machine.run(f"rm {HIDING_RULES}")
    assert reboot_with_a_late_array(machine).startswith("HEALTHY")
    assert machine.run("vgs --noheadings -o name").stdout.split() == ["own"]


def test_host_on_the_arrays_machine_writes_until_its_shutdown(machine):
    """The file system is idle when the shutdown begins, so LVM's blk-availability.service could unmount it."""
    wwid = PLACEHOLDERS["WWID"].findall(machine.site.pairvol("volume", "add", "shop", "64M").stdout)[0]
    run_as_typed(machine, "pairvol host add $(grep ^Init /etc/iscsi/initiatorname.iscsi) --volume shop --script | sh")
    machine.run(f"""
        udevadm wait --timeout=60 /dev/mapper/{wwid}
        mkfs.ext4 -q /dev/mapper/{wwid}
        echo '/dev/mapper/{wwid} /srv/shop ext4 _netdev 0 0' >>/etc/fstab
        systemctl daemon-reload
        systemctl start srv-shop.mount
        systemd-run -p RequiresMountsFor=/srv/shop \\
            -p 'ExecStop=sh -c "sleep 10; echo last >/srv/shop/file; sync /srv/shop/file"' sleep infinity
    """)
    reboot(machine)
    machine.wait_until("mountpoint /srv/shop", RECOVERY_SECONDS)
    assert machine.run("cat /srv/shop/file").stdout == "last\n"
    assert machine.site.pairvol("health").stdout.startswith("HEALTHY")
    assert "Failed with result" not in machine.run("journalctl --unit pairvol-paths").stdout
