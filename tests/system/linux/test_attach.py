"""A host with systemd attaches to two default sites, by discovery or with its setup script, and reboots."""

import re
import struct
import time

import pytest

from target.testing.linux.commands import CommandFailed
from target.testing.linux.fetch import CLUSTER_PACKAGES
from target.testing.linux.host import SYSTEM_PATH, LinuxHost
from tests.support.guide_hosts import ADDRESSES, IQN_PREFIX, WAIT_SECONDS, GuideHosts, write_file
from tests.support.page_commands import list_commands
from tests.support.pages import page
from tests.system.linux.shell import PACKAGES

pytestmark = [pytest.mark.slow, pytest.mark.suite("linux")]

HOST = f"{IQN_PREFIX}node1"
PORTALS = ["192.0.2.1:3260,1", "192.0.2.2:3260,2"]
(ISCSID_CONF,) = (each.text for each in page("target/docs/multipath.md").blocks if "node.startup = " in each.text)
DEFAULT_LOGIN_SECONDS = 120
"""The time for which open-iscsi tries to reach a portal."""
SYSTEMCTL = "SYSTEMCTL_SKIP_SYSV=1 systemctl"
RED_HAT_CONDITION = "[Unit]\nConditionPathExists=/etc/multipath.conf\n"
BLACKLIST_ENTRIES = {
    'wwid ".*"': "wwid",
    'device {\n vendor ".*"\n product ".*"\n }': "vendor/product",
    'protocol "scsi:iscsi"': "protocol",
    'devnode "^sd[a-z0-9]+"': "device node name",
}
"""Entries of multipath's blacklist, with its names for their kinds."""
PARTITION_TABLE = struct.pack("<450xB3xII48xH", 0x83, 2048, 8192, 0xAA55)
"""A master boot record with one Linux partition."""


@pytest.fixture
def sites(machines: GuideHosts) -> GuideHosts:
    machines.boot("berlin", "paris", "witness")
    machines.set_up_sites()
    return machines


@pytest.fixture
def node(request: pytest.FixtureRequest, machines: GuideHosts) -> LinuxHost:
    """A newly installed host. An indirect parameter gives its further packages."""
    return machines.boot("node1", packages=getattr(request, "param", ()))[0]


@pytest.fixture
def wwid(sites: GuideHosts) -> str:
    """The WWID of the active/active volume ``db``."""
    sites.run("berlin", "pairvol volume add db 64M --active-active")
    return sites.values["WWID"]


def reboot(node: LinuxHost) -> None:
    node.run("sync")
    node.power_off()
    node.power_on()


def until_two_paths(node: LinuxHost, wwid: str) -> None:
    node.wait_until(f"[ $(multipath -ll {wwid} | grep -c 'active ready') = 2 ] && [ -e /dev/mapper/{wwid} ]")


def list_portals(node: LinuxHost, mode: str = "session") -> list[str]:
    return sorted(re.findall(r"[\d.]+:\d+,\d+", node.run(f"iscsiadm -m {mode}").stdout))


def set_up(sites: GuideHosts, options: str = "", *, first: str = "") -> str:
    """Pipe the script of ``host add`` into the host's sh twice, after the command ``first``. Raises CommandFailed."""
    script = sites["berlin"].run(f"pairvol host add {HOST} {options} --force --script").stdout
    twice = f"cat >/root/setup.sh\n{first}\ncat /root/setup.sh | sh 2>&1\ncat /root/setup.sh | sh 2>&1"
    return sites["node1"].run(twice, input=script, env={"PATH": SYSTEM_PATH}, timeout=WAIT_SECONDS).stdout


def format_path_count(volume: str) -> str:
    return f"$(ls /sys/block/$(basename $(realpath /dev/pairvol/{volume}))/slaves | wc -l)"


def count_paths(node: LinuxHost, volume: str) -> int:
    return int(node.run(f"echo {format_path_count(volume)}").stdout)


def test_host_that_discovers_survives_the_loss_of_either_site(sites: GuideHosts, node: LinuxHost, wwid: str) -> None:
    """one discovery and one login, a second discovery, a reboot, and the loss of each site"""
    printed = sites.run("berlin", f"pairvol host add {HOST} --volume db")
    (secret,) = re.findall(r"CHAP secret: (\S+)", printed)
    node.run(f"cat >>/etc/iscsi/iscsid.conf <<'END'\n{ISCSID_CONF.replace('SECRET', secret)}\nEND")
    set_up(sites)
    node.run("iscsiadm -m node --logoutall=all; iscsiadm -m node -o delete")

    discovery, login = list_commands("Attach by discovery")
    sites.enter(discovery)
    sites.enter(login)
    until_two_paths(node, wwid)

    sites.enter(discovery)
    reboot(node)
    until_two_paths(node, wwid)
    assert list_portals(node) == PORTALS

    write = f"head -c 1M /dev/urandom >/root/data; dd if=/root/data of=/dev/mapper/{wwid} bs=1M oflag=direct"
    compare = f"dd if=/dev/mapper/{wwid} bs=1M count=1 iflag=direct | cmp - /root/data"
    node.run(write)
    for lost, survivor in ("berlin", "paris"), ("paris", "berlin"):
        discover = discovery.text.replace(ADDRESSES["berlin"], ADDRESSES[survivor])
        node.run(discover)
        sites.kill_array(lost)
        node.run(f"{compare}; {write}; {compare}")

        # A discovery deletes the record of a portal that this address no longer lists.
        node.run(discover)
        assert list_portals(node, "node") == PORTALS

        sites.run(lost, "systemctl start pairvol")
        sites.until_protected()
        until_two_paths(node, wwid)


def test_script_applies_each_change_and_survives_a_reboot(sites: GuideHosts, node: LinuxHost, wwid: str) -> None:
    """the script for a new host, a new secret, and a new, grown and restored volume, each twice"""
    write_file(node, "/etc/multipath.conf", "defaults {\n  user_friendly_names yes\n}\n")
    assert "/dev/pairvol/db is ready" in set_up(sites, "--volume db --mutual")
    assert f"mpatha ({wwid})" in sites.run("node1", "multipath -ll")
    node.run("dd of=/dev/pairvol/db conv=fsync; kpartx -as -p -part /dev/mapper/mpatha", input=PARTITION_TABLE)
    use = "exec 5</dev/pairvol/db-part1"

    sessions = sites.run("node1", "iscsiadm -m session")
    sites.run("berlin", "pairvol volume add logs 16M --active-active")
    sites.run("berlin", "pairvol volume grow db 128M")
    set_up(sites, "--volume logs", first=use)
    assert int(sites.run("node1", "blockdev --getsize64 /dev/pairvol/db")) == 128 << 20
    assert count_paths(node, "db") == count_paths(node, "logs") == 2

    with pytest.raises(CommandFailed, match=r"failed to log in: .* old CHAP account.* in use"):
        set_up(sites, "--new-secret", first=use)
    assert sites.run("node1", "iscsiadm -m session") == sessions

    # The grown map must accept a new path, and keep its other one.
    node.run(f"iscsiadm -m node -p {PORTALS[0]} --logout")
    with pytest.raises(CommandFailed, match=f"{PORTALS[1]} has an old CHAP account"):
        set_up(sites, first=use)
    node.wait_until("[ $(multipath -ll mpatha | grep -c 'active ready') = 2 ]")
    set_up(sites)

    sites.run("berlin", "pairvol snapshot create db one")
    sites.run("berlin", "pairvol snapshot restore db one --force")
    with pytest.raises(CommandFailed, match=r"failed to remove the old disks: .* in use"):
        set_up(sites, first=use)
    with pytest.raises(CommandFailed, match=f"pairvol host reattach {HOST} --volume db --accept"):
        set_up(sites)
    assert wwid not in sites.run("node1", "multipath -ll; multipathd show maps")
    sites.run("berlin", f"pairvol host reattach {HOST} --force")
    set_up(sites, first="exec 5</dev/pairvol/logs")
    node.run("head -c 512 /dev/pairvol/db-part1 >/dev/null")
    assert count_paths(node, "db") == 2

    node.run("cp /root/setup.sh /root/last.sh")
    reboot(node)
    node.wait_until("[ -e /dev/pairvol/db-part1 ] && [ $(multipath -ll | grep -c 'active ready') = 4 ]")
    sites.kill_array("paris")
    assert "/dev/pairvol/db is ready" in sites.run("node1", "sleep 1; cat /root/last.sh | sh")

    node.run(f"iscsiadm -m node -p {PORTALS[0]} --logout")
    with pytest.raises(CommandFailed, match="authorization failure"):
        node.run("sed 's/^chap_secret=/&x/' /root/last.sh | sh")


def test_disk_reported_as_ready_returns_after_a_reboot(sites: GuideHosts, node: LinuxHost, wwid: str) -> None:
    """the script on a host whose settings would lose the disk at the next boot"""
    for unit in ("open-iscsi", "multipathd"):
        node.run(f"{SYSTEMCTL} disable {unit}")
        with pytest.raises(CommandFailed, match=f"failed to check the host: .* run systemctl enable {unit}"):
            set_up(sites, "--volume db")
        node.run(f"{SYSTEMCTL} enable {unit}")

    node.run(f"{SYSTEMCTL} mask iscsid")
    with pytest.raises(CommandFailed, match="run systemctl unmask iscsid"):
        set_up(sites)
    node.run(f"{SYSTEMCTL} unmask iscsid")

    # Red Hat's unit differs from Debian's by this condition.
    write_file(node, "/etc/systemd/system/multipathd.service.d/red-hat.conf", RED_HAT_CONDITION)
    node.run("systemctl daemon-reload; systemctl restart multipathd; ! systemctl is-active multipathd")
    with pytest.raises(CommandFailed, match="run mpathconf --enable"):
        set_up(sites)
    node.run("touch /etc/multipath.conf; systemctl start multipathd")

    write_file(node, "/etc/multipath.conf", 'blacklist {\n  devnode "^sd[a"\n}\n')
    with pytest.raises(CommandFailed, match="multipathd cannot start with its settings"):
        set_up(sites)

    # These services start although they are disabled.
    node.run(f"{SYSTEMCTL} disable iscsid iscsid.socket multipathd")
    node.run("systemctl add-wants open-iscsi.service multipathd.service")

    node.run("printf 'node.session.scan = manual\\nnode.leading_login = Yes\\n' >>/etc/iscsi/iscsid.conf")
    write_file(node, "/etc/multipath.conf", "defaults {\n  uid_attribute ID_WWN\n}\n")
    with pytest.raises(CommandFailed, match=r"multipath ignores .* from uid_attribute"):
        set_up(sites)
    for entry, cause in BLACKLIST_ENTRIES.items():
        write_file(node, "/etc/multipath.conf", f"blacklist {{\n  {entry}\n}}\n")
        with pytest.raises(CommandFailed, match=f"multipath ignores .*{cause}.* blacklisted"):
            set_up(sites)
    node.run("""printf 'blacklist_exceptions {\\n  devnode "^sd"\\n}\\n' >>/etc/multipath.conf""")
    node.run("multipathd reconfigure")

    # The host has no route to the second portal.
    sites.run("berlin", "pairvol site set --portal 192.0.2.1:3260 '[::1]:3260'")
    began = time.monotonic()
    printed = set_up(sites)
    assert time.monotonic() - began < DEFAULT_LOGIN_SECONDS
    assert "skipping berlin's portal [::1]:3260,1;" in printed and "/dev/pairvol/db is ready" in printed
    retries = sites.run("node1", "iscsiadm -m node -o show | grep initial_login_retry_max")
    assert re.findall(r"\d+", retries) == ["1", "1"]

    # The record of a site's former address stays, but the boot tries it only once.
    former = "iscsiadm -m node -T $(iscsiadm -m node | sed -n '1s/.* //p') -p 192.0.2.77:3260,1"
    node.run(f"{former} -o new; {former} -o update -n node.startup -v automatic")
    assert "skipping the portal 192.0.2.77:3260,1" in set_up(sites)

    # The boot does not wait for a lost site either, and the host logs in there when it returns.
    sites.kill_array("paris")
    began = time.monotonic()
    reboot(node)
    node.wait_until("systemctl is-active pairvol-login")
    assert time.monotonic() - began < DEFAULT_LOGIN_SECONDS
    sites.run("paris", "systemctl start pairvol")
    sites.until_protected()
    until_two_paths(node, wwid)
    assert list_portals(node) == PORTALS


@pytest.mark.parametrize("node", [PACKAGES], ids=["lvm"], indirect=True)
def test_read_ahead_reaches_lvm_and_survives_a_reload_and_a_reboot(sites: GuideHosts, node: LinuxHost) -> None:
    """the read-ahead of a volume that gets confirmed reads, and the page's rule for another value"""

    def list_read_ahead() -> list[int]:
        node.wait_until("udevadm settle; ls /dev/pairvol/db-part1 /dev/vg0/data")
        printed = sites.run("node1", "blockdev --getra /dev/pairvol/db /dev/pairvol/db-part1 /dev/vg0/data")
        return [int(sectors) // 2 for sectors in printed.split()]

    sites.run("berlin", "pairvol volume add db 64M --active-passive")
    set_up(sites, "--volume db")
    node.run("dd of=/dev/pairvol/db conv=fsync", input=PARTITION_TABLE)
    node.run("""
        kpartx -as -p -part $(ls /dev/mapper/3*)
        udevadm settle
        vgcreate --physicalextentsize 1M vg0 /dev/pairvol/db-part1
        lvcreate --size 2M --name data vg0
    """)
    assert list_read_ahead() == [128] * 3

    sites.run("berlin", "pairvol volume set db --auto-failover --force")
    set_up(sites)
    node.run("lvchange --refresh vg0/data")
    assert list_read_ahead() == [1024] * 3

    sites.run("berlin", "pairvol volume grow db 128M")
    set_up(sites)
    node.run("multipathd reload map $(basename /dev/mapper/3*[0-9a-f][0-9a-f]); multipathd reconfigure all")
    assert list_read_ahead() == [1024] * 3

    reboot(node)
    assert list_read_ahead() == [1024] * 3

    node.run("blockdev --setra 8192 /dev/pairvol/db; udevadm trigger /dev/pairvol/db")
    assert list_read_ahead() == [4096, 1024, 1024]

    (block,) = (each for each in page("target/docs/multipath.md").blocks if "71-read-ahead.rules" in each.text)
    write_file(node, "/etc/udev/rules.d/71-read-ahead.rules", block.text)
    node.run("udevadm control --reload; udevadm trigger /dev/pairvol/db*")
    set_up(sites)
    node.run("vgchange -an vg0; vgchange -ay vg0")
    assert list_read_ahead() == [128] * 3


@pytest.mark.parametrize("node", [CLUSTER_PACKAGES], ids=["pacemaker"], indirect=True)
def test_script_sets_up_moves_and_removes_a_shim(sites: GuideHosts, node: LinuxHost) -> None:
    """the script for a shim, beside a running service, after a restore, for the other site and without the shim"""
    sites.run("berlin", "pairvol volume add quorum 16M --quorum --group shop")

    # The first portal is on the replication network, which the host cannot reach.
    sites.run("berlin", "ip address add 10.98.0.1/32 dev lo")
    sites.run("berlin", "pairvol site set --portal 10.98.0.1:3260")
    sites.run("berlin", "pairvol site set --portal 10.98.0.1:3260 192.0.2.1:3260")
    printed = set_up(sites, "--group shop --near berlin")
    assert "skipping the portal 10.98.0.1:3260 for the shim" in printed and "/dev/pairvol/quorum is ready" in printed
    assert list_portals(node) == ["127.0.0.1:3261,1"]
    sites.run("berlin", "pairvol site set --portal 192.0.2.1:3260")
    node.run("systemctl show -p After pacemaker | grep pairvol-shim")

    sites.run("berlin", "pairvol volume add data 16M --active-passive --group shop")
    write_file(node, "/etc/multipath/conf.d/other.conf", "overrides {\n  no_path_retry fail\n}\n")
    with pytest.raises(CommandFailed, match="overrides has no_path_retry fail"):
        set_up(sites, "--group shop")
    node.run("rm /etc/multipath/conf.d/other.conf")
    set_up(sites)
    assert count_paths(node, "data") == 2

    # The resource agent keeps a path that cannot grow out of the map.
    use = "exec 5</dev/pairvol/data"
    show_state = "iscsiadm -m session; systemctl show -p MainPID pairvol-shim"
    state = sites.run("node1", show_state)
    node.run("multipathd del path $(basename $(realpath /dev/disk/by-path/ip-192.0.2.2:*-lun-1))")
    sites.run("berlin", "pairvol volume grow data 32M")
    set_up(sites, first=use)
    assert count_paths(node, "data") == 1
    assert sites.run("node1", show_state) == state

    # The script leaves a shim alone while it is in use. The shim's own unit logs in at boot.
    node.run(f"{SYSTEMCTL} disable pairvol-shim open-iscsi")
    with pytest.raises(CommandFailed, match="run systemctl enable pairvol-shim"):
        set_up(sites, first=use)

    sites.run("berlin", "pairvol snapshot create shop one")
    sites.run("berlin", "pairvol snapshot restore shop one --force")
    with pytest.raises(CommandFailed, match="pairvol host reattach"):
        set_up(sites)
    sites.run("berlin", f"pairvol host reattach {HOST} --force")
    set_up(sites)
    assert count_paths(node, "data") == 2
    assert (sites.run("node1", "multipath -ll")).count("PAIRVOL") == 1

    for change in ("--new-secret", "--near=paris"):
        with pytest.raises(CommandFailed, match=r"failed to set up the services: .* in use"):
            set_up(sites, change, first=use)
    assert sites.run("node1", show_state) == state
    set_up(sites)

    # A restart of iscsid leaves one session reconnecting with the old secret, and the others waiting for their turn.
    sites.run("berlin", f"pairvol host set {HOST} --new-secret --force")
    node.run("systemctl restart iscsid")
    node.wait_until("grep -qvx LOGGED_IN /sys/class/iscsi_session/*/state")
    set_up(sites)
    node.wait_until("[ $(multipath -ll | grep -cE 'active (ready|ghost)') = 2 ]")
    node.run("[ $(grep -rh reopen_max /etc/iscsi/nodes /var/lib/iscsi/nodes | grep -cv '= 0') = 0 ]")

    reboot(node)
    node.wait_until("[ -e /dev/pairvol/quorum ] && [ $(iscsiadm -m session | wc -l) = 3 ]")
    assert list_portals(node) == ["127.0.0.1:3261,2", *PORTALS]
    node.wait_until("[ $(cat /sys/class/iscsi_session/*/recovery_tmo | grep -cx 5) = 3 ]")

    node.run(f"{SYSTEMCTL} enable open-iscsi")
    set_up(sites, "--read-only")
    assert list_portals(node) == PORTALS


@pytest.mark.parametrize("node", [CLUSTER_PACKAGES], ids=["pacemaker"], indirect=True)
def test_agent_attaches_the_new_volumes_of_its_group(sites: GuideHosts, node: LinuxHost) -> None:
    """a volume that joins under the owner, and three that joined before a start while the other site is down"""
    agent = "OCF_RESKEY_group=shop /usr/lib/ocf/resource.d/pairvol/quorum"

    def add(name: str, options: str = "") -> str:
        sites.run("berlin", f"pairvol volume add {name} 16M --group shop {options}")
        return sites.values["WWID"]

    add("quorum", "--quorum")
    add("data")
    set_up(sites, "--group shop --near berlin")
    node.run(f"{agent} start")
    add("joined")
    node.wait_until(f"[ {format_path_count('joined')} = 2 ]")
    node.run(f"{agent} monitor; {agent} stop")

    # A plain rescan leaves a disk without a map, on which LVM may create a mapping, or else a map without a name.
    scanned = add("scanned")
    node.run(f"multipath -a {add('mapped')}; iscsiadm -m session --rescan; udevadm settle")
    node.run(f"""
        for disk in $(realpath /dev/disk/by-path/ip-192.0.2.1:*); do
            [ $(/lib/udev/scsi_id -gu $disk) != {scanned} ] || dmsetup create stale --table "0 8 linear $disk 0"
        done
        dmsetup info stale
    """)
    add("unseen")
    sites.kill_array("paris")
    node.run("dd if=/dev/pairvol/data of=/dev/null count=1 iflag=direct")  # this waits for the tiebreak
    node.run(f"{agent} start")
    names = "joined", "scanned", "mapped", "unseen"
    for name in names:
        node.run(f"dd if=/dev/zero of=/dev/pairvol/{name} count=1 conv=nocreat,fsync")

    sites.run("paris", "systemctl start pairvol")
    for name in names:
        node.wait_until(f"[ {format_path_count(name)} = 2 ]")

    # The script finds nothing to change.
    rules = sites.run("node1", "cat /etc/udev/rules.d/70-pairvol-*")
    set_up(sites)
    assert sites.run("node1", "cat /etc/udev/rules.d/70-pairvol-*") == rules
