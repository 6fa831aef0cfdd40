"""An array as the service of a machine that reboots, and that has LVM, mdadm and an initiator of its own."""

import os
import re
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from tests.support.page_commands import PLACEHOLDERS
from tests.system.clusters.quorum_cluster import Node
from tests.system.clusters.two_machines import empty_machines

pytestmark = [pytest.mark.system, pytest.mark.asyncio(loop_scope="module")]

HIDING_RULES = "/etc/udev/rules.d/63-z-pairvol.rules"
STORES = {"lvm": "ubdb", "raid": "ubdc", "partitioned": "ubdd"}
# udev has no IDs for the disks of User-Mode Linux. The ID of the machine's own disk begins with that of a store.
SERIAL_NUMBERS = """\
KERNEL=="ubd[b-d]", SYMLINK+="disk/by-id/serial-%k"
KERNEL=="ubde", SYMLINK+="disk/by-id/serial-ubdb2"
"""
FILL_DISKS = """
rm -rf /boot/initr*
modprobe raid1
echo raid1 >/etc/modules-load.d/raid1.conf
echo , | sfdisk -q /dev/ubdd
udevadm trigger --settle --subsystem-match=block
for each in host-whole:ubdb host-part:ubdd1 own:ubde; do
    vgcreate ${each%:*} /dev/${each#*:}
    lvcreate --size 4M --name data ${each%:*}
done
mdadm --create /dev/md0 --run --force --level=1 --raid-devices=1 --homehost=host /dev/ubdc
udevadm settle
vgchange -an host-whole host-part
mdadm --stop /dev/md0
"""


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def machine(require_root: None, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Node]:
    """A site whose stores hold LVM, md RAID, and LVM in a partition. A fourth disk has the volume group ``own``."""
    async with empty_machines(tmp_path_factory.mktemp("own")) as sites:
        node = sites.nodes[0]
        for number in range(4):
            node.disks.append(sites.directory / f"disk{number}.img")
            node.disks[-1].touch()
            os.truncate(node.disks[-1], 32 << 20)

        await node.install()
        await node.write_file("/etc/udev/rules.d/59-serial-numbers.rules", SERIAL_NUMBERS)
        await node.run(f"udevadm control --reload; {FILL_DISKS}")
        await node.run(f"pairvol init berlin --address {node.address} --systemd")
        for name, disk in STORES.items():
            assert "warning" not in await node.run(f"pairvol volume add {name} --file /dev/{disk}")
        yield node


async def reboot(node: Node) -> str:
    """Reboot, and return the report of health once the machine has activated what it finds."""
    await node.shut_down()
    await node.boot()
    await node.until("[ -e /dev/own/data ] && systemctl is-active pairvol")
    return await node.run("udevadm settle; pairvol health || true")


async def test_stores_are_served_after_a_reboot(machine: Node) -> None:
    assert (await reboot(machine)).startswith("HEALTHY")


async def test_without_the_rules_health_names_each_holder_and_its_cure_works(machine: Node) -> None:
    await machine.run(f"rm {HIDING_RULES}")
    report = " ".join((await reboot(machine)).split())
    assert all(each in report for each in ("volume group host-whole", "volume group host-part", "md RAID")), report

    await machine.run("\n".join(set(re.findall(r"run ((?:dmsetup|mdadm) .*?);", report))))
    await machine.until("pairvol health")
    await machine.run(f"[ -e {HIDING_RULES} ]")


async def test_printed_settings_replace_the_rules(machine: Node) -> None:
    printed = await machine.run("""
        install -D /dev/null /boot/initrd.img
        pairvol path apply
        echo 'KERNEL=="ubdd1", SYMLINK+="disk/by-id/serial-ubdd-part1"' >>/etc/udev/rules.d/59-serial-numbers.rules
    """)
    filters = ", ".join(re.findall(r'"r\|.*\|"', printed))
    groups = re.findall("auto_activation.*", printed)[0].replace("vg0", "own")
    await machine.write_file(
        "/etc/lvm/lvm.conf", f"devices {{ global_filter = [ {filters} ] }}\nactivation {{ {groups} }}"
    )
    await machine.write_file("/etc/mdadm/mdadm.conf", "".join(re.findall(r"  ((?:AUTO|ARRAY) .*\n)", printed)[:2]))
    await machine.run(f"rm {HIDING_RULES}")
    assert (await reboot(machine)).startswith("HEALTHY")
    assert (await machine.run("vgs --noheadings -o name")).split() == ["own"]


async def test_rule_ends_with_its_volume(machine: Node) -> None:
    await machine.run(f"pairvol volume remove raid --force; grep ubdb {HIDING_RULES}; ! grep ubdc {HIDING_RULES}")


async def test_host_on_the_arrays_machine_writes_until_its_shutdown(machine: Node) -> None:
    wwid = PLACEHOLDERS["WWID"].findall(await machine.run("pairvol volume add shop 64M"))[0]
    await machine.run("pairvol host add $(grep ^Init /etc/iscsi/initiatorname.iscsi) --volume shop --script | sh")
    await machine.run(f"""
        udevadm wait --timeout=60 /dev/mapper/{wwid}
        mkfs.ext4 -q /dev/mapper/{wwid}
        echo '/dev/mapper/{wwid} /srv/shop ext4 _netdev 0 0' >>/etc/fstab
        systemctl enable remote-fs.target  # as the package's maintainer script does
        systemctl start srv-shop.mount
        systemd-run --remain-after-exit -p RequiresMountsFor=/srv/shop \\
            -p 'ExecStop=sh -c "sleep 10; echo last >/srv/shop/file; sync /srv/shop/file"' true
    """)
    await reboot(machine)
    await machine.until("mountpoint /srv/shop")
    assert await machine.run("cat /srv/shop/file") == "last\n"
