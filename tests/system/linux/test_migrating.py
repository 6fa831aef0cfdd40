"""The procedure of importing.md, from a real tgt and a real LIO, as a Linux host with udev and multipath sees it."""

import re
from pathlib import Path

import pytest

from target.testing.linux.host import LinuxHost
from tests.support.guide_hosts import IQN_PREFIX, GuideHosts
from tests.support.pages import find_section
from tests.system.linux.shell import PACKAGES

pytestmark = [pytest.mark.slow, pytest.mark.suite("linux")]

_OLD_TARGET = Path(__file__).with_name("steps") / "old_target.sh"
_ACCOUNT = {"INITIATOR": f"{IQN_PREFIX}node1", "SECRET": "an-old-secret-1"}
_LOG_IN = """
iscsiadm -m node -T iqn.2020-01.org.example:disks -p 192.0.2.1:3260,1 -o new
for setting in authmethod=CHAP username=node1 "password=$SECRET"; do
    iscsiadm -m node -o update -n "node.session.auth.${setting%=*}" -v "${setting#*=}"
done
iscsiadm -m node --login
udevadm wait --settle /dev/sda
"""
_DESCRIBE_PATHS = """\
udevadm settle
for disk in /dev/sd?; do
    echo $(udevadm info -q symlink $disk | tr ' ' '\\n' | grep by-id | sort) \\
        $(cat /sys/block/${disk#/dev/}/device/{vendor,model,wwid}) $(blockdev --getsize64 --getss --getpbsz $disk)
done"""


def until_paths(host: LinuxHost, *wwids: str, state: str = "active") -> None:
    """Wait until the maps have exactly one path in ``state`` for each of ``wwids``."""
    expected = "".join(f"{wwid} {state}\n" for wwid in wwids)
    host.wait_until(f"diff <(multipathd show paths raw format '%w %t' | sort) <(printf %s '{expected}' | sort)")


@pytest.mark.parametrize("old_target", ["tgt", "lio"])
def test_disk_keeps_its_data_and_all_names_at_both_sites(machines: GuideHosts, old_target: str) -> None:
    berlin, _, host = machines.boot("berlin", "paris", "node1", packages=PACKAGES)
    berlin.run('truncate --size 8M /srv/db.img; umask 077; printf %s "$SECRET" >node1.secret', env=_ACCOUNT)
    berlin.run(["bash", _OLD_TARGET, f"start_{old_target}"], env=_ACCOUNT)

    host.run(_LOG_IN, env=_ACCOUNT)
    wwid = machines.run("node1", "/lib/udev/scsi_id -g /dev/sda").strip()
    host.run(f"multipath -a {wwid}; multipathd reconfigure")
    until_paths(host, wwid)
    before = machines.run("node1", _DESCRIBE_PATHS)
    assert f"scsi-{wwid}" in before

    machines.follow("Record the old disks")
    host.run(f"head -c 1M /dev/urandom >/root/data; dd if=/root/data of=/dev/mapper/{wwid} bs=1M conv=fsync")
    host.run(f"udevadm settle; multipath -f {wwid}; iscsiadm -m node --logout")
    berlin.run(["bash", _OLD_TARGET, f"stop_{old_target}"], env=_ACCOUNT)

    machines.follow("Replace the target")
    host.run("iscsiadm -m node --login")  # with the old node record
    until_paths(host, wwid)
    assert machines.run("node1", _DESCRIBE_PATHS) == before

    machines.run("berlin", "pairvol site token")
    machines.run("paris", "pairvol join --systemd paris JOIN_TOKEN --address 192.0.2.2")
    machines.run("berlin", "pairvol volume set db --active-active")
    host.run(f"multipath -f {wwid}; iscsiadm -m node --logout")
    machines.set_up_host("berlin", "node1")
    until_paths(host, wwid, wwid)
    assert machines.run("node1", _DESCRIBE_PATHS) == 2 * before
    assert machines.run("node1", "multipathd show maps raw format '%Q %F'").split() == ["on", "immediate"]

    berlin.run("systemctl stop pairvol")
    host.run(f"dd if=/dev/mapper/{wwid} bs=1M count=1 iflag=direct | cmp - /root/data")


def test_multipath_shows_each_form_of_wwid_and_reinstates_its_path(machines: GuideHosts) -> None:
    berlin, host = machines.boot("berlin", "node1")
    wwids = re.findall(r"^\| `.` \|.*`(.+)` \|$", find_section("Keep only the WWID").text, re.MULTILINE)
    assert len(wwids) == 6

    machines.run("berlin", "pairvol init --systemd berlin --address 192.0.2.1")
    for wwid in wwids:
        berlin.run(f"pairvol volume add v{wwid[0]} 1M --group old --file /srv/{wwid[0]}.img --wwid {wwid}")
    machines.set_up_host("berlin", "node1", "--group old")
    until_paths(host, *wwids)

    host.run("echo offline | tee /sys/block/sd?/device/state")
    until_paths(host, *wwids, state="failed")
    host.run("echo running | tee /sys/block/sd?/device/state")
    until_paths(host, *wwids)
    assert "wwid change detected" not in machines.run("node1", "journalctl --unit multipathd")
