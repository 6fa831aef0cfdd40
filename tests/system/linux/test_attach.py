"""A host with systemd attaches to two default sites, by discovery or with its setup script, and reboots."""

import re
import struct
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack

import pytest
import pytest_asyncio

from tests.support.page_commands import PLACEHOLDERS, list_commands
from tests.support.pages import page
from tests.system.clusters.lvm_cluster import until_attached
from tests.system.clusters.quorum_cluster import SERVER_PACKAGES, EmptySites, Node, node_files
from tests.system.clusters.sites import SITES, ClusterSites, address
from tests.system.linux.guest import StepFailed

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]

HOST = "iqn.1993-08.org.debian:node1"
PORTALS = ["10.99.0.1:3260,1", "10.99.0.2:3260,2"]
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


@pytest_asyncio.fixture(loop_scope="session")
async def sites(require_root: None, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[ClusterSites]:
    sites = await EmptySites.start(tmp_path_factory.mktemp("attach"))
    yield sites
    await sites.stop()


@pytest_asyncio.fixture(loop_scope="session")
async def node(sites: ClusterSites) -> AsyncIterator[Node]:
    async with AsyncExitStack() as stack:
        node = Node(0, stack.enter_context(node_files("array-machine", *SERVER_PACKAGES)), sites)
        stack.push_async_callback(node.kill)
        await node.install()
        await node.run("systemctl mask corosync pacemaker")
        yield node


@pytest_asyncio.fixture(loop_scope="session")
async def wwid(sites: ClusterSites) -> str:
    """The WWID of the active/active volume ``db``."""
    added = await sites.cli(0, "volume", "add", "db", "64M", "--active-active")
    return str(PLACEHOLDERS["WWID"].findall(added)[0])


async def reboot(node: Node) -> None:
    await node.run("sync")
    await node.kill()
    await node.boot()


async def until_two_paths(node: Node, wwid: str) -> None:
    await node.until(f"[ $(multipath -ll {wwid} | grep -c 'active ready') = 2 ] && [ -e /dev/mapper/{wwid} ]")


async def list_portals(node: Node, mode: str = "session") -> list[str]:
    return sorted(re.findall(r"[\d.]+:\d+,\d+", await node.run(f"iscsiadm -m {mode}")))


async def set_up(sites: ClusterSites, node: Node, *options: str, first: str = "") -> str:
    """Pipe the script of ``host add`` into the host's sh twice, after the command ``first``. Raises StepFailed."""
    (node.share / "setup.sh").write_text(await sites.cli(0, "host", "add", HOST, *options, "--force", "--script"))
    return await node.run(f"{first}\ncat /share/setup.sh | sh\ncat /share/setup.sh | sh")


async def count_paths(node: Node, volume: str) -> int:
    return int(await node.run(f"ls /sys/block/$(basename $(realpath /dev/pairvol/{volume}))/slaves | wc -l"))


async def test_host_that_discovers_survives_the_loss_of_either_site(sites: ClusterSites, node: Node, wwid: str) -> None:
    """one discovery and one login, a second discovery, a reboot, and the loss of each site"""
    printed = await sites.cli(0, "host", "add", HOST, "--volume", "db")
    (secret,) = re.findall(r"CHAP secret: (\S+)", printed)
    (block,) = (each for each in page("target/docs/multipath.md").blocks if "node.startup" in each.text)
    await node.run(f"cat >>/etc/iscsi/iscsid.conf <<'END'\n{block.text.replace('SECRET', secret)}\nEND")
    await set_up(sites, node)
    await node.run("iscsiadm -m node --logoutall=all; iscsiadm -m node -o delete")

    discovery, login = list_commands("Attach by discovery")
    discover_at = [discovery.text.replace("192.0.2.1", address(site)) for site in SITES]
    discovery.check(0, (await node.run(discover_at[0])).replace("10.99.0.", "192.0.2."))
    await node.run(login.text)
    await until_two_paths(node, wwid)

    await node.run(discover_at[0])
    await reboot(node)
    await until_two_paths(node, wwid)
    assert await list_portals(node) == PORTALS

    write = f"head -c 1M /dev/urandom >/tmp/data; dd if=/tmp/data of=/dev/mapper/{wwid} bs=1M oflag=direct"
    compare = f"dd if=/dev/mapper/{wwid} bs=1M count=1 iflag=direct | cmp - /tmp/data"
    await node.run(write)
    for lost in SITES:
        await node.run(discover_at[1 - lost])
        await sites.kill_array(lost)
        await node.run(f"{compare}; {write}; {compare}")

        # A discovery deletes the record of a portal that this address no longer lists.
        await node.run(discover_at[1 - lost])
        assert await list_portals(node, "node") == PORTALS

        await sites.start_array(lost)
        await sites.until_whole()
        await until_two_paths(node, wwid)


async def test_script_applies_each_change_and_survives_a_reboot(sites: ClusterSites, node: Node, wwid: str) -> None:
    """the script for a new host, a new secret, and a new, grown and restored volume, each twice"""
    await node.write_file("/etc/multipath.conf", "defaults {\n  user_friendly_names yes\n}\n")
    assert "/dev/pairvol/db is ready" in await set_up(sites, node, "--volume", "db", "--mutual")
    assert f"mpatha ({wwid})" in await node.run("multipath -ll")
    (node.share / "table").write_bytes(PARTITION_TABLE)
    await node.run("dd if=/share/table of=/dev/pairvol/db conv=fsync; kpartx -as -p -part /dev/mapper/mpatha")
    use = "exec 5</dev/pairvol/db-part1"

    sessions = await node.run("iscsiadm -m session")
    await sites.cli(0, "volume", "add", "logs", "16M", "--active-active")
    await sites.cli(0, "volume", "grow", "db", "128M")
    await set_up(sites, node, "--volume", "logs", first=use)
    assert int(await node.run("blockdev --getsize64 /dev/pairvol/db")) == 128 << 20
    assert await count_paths(node, "db") == await count_paths(node, "logs") == 2

    with pytest.raises(StepFailed, match=r"failed to log in: .* old CHAP account.* in use"):
        await set_up(sites, node, "--new-secret", first=use)
    assert await node.run("iscsiadm -m session") == sessions

    # The grown map must accept a new path, and keep its other one.
    await node.run(f"iscsiadm -m node -p {PORTALS[0]} --logout")
    with pytest.raises(StepFailed, match=f"{PORTALS[1]} has an old CHAP account"):
        await set_up(sites, node, first=use)
    await node.until("[ $(multipath -ll mpatha | grep -c 'active ready') = 2 ]")
    await set_up(sites, node)

    await sites.cli(0, "snapshot", "create", "db", "one")
    await sites.cli(0, "snapshot", "restore", "db", "one", "--force")
    with pytest.raises(StepFailed, match=r"failed to remove the old disks: .* in use"):
        await set_up(sites, node, first=use)
    with pytest.raises(StepFailed, match=f"pairvol host reattach {HOST} --volume db --accept"):
        await set_up(sites, node)
    assert wwid not in await node.run("multipath -ll; multipathd show maps")
    await sites.cli(0, "host", "reattach", HOST, "--force")
    await set_up(sites, node, first="exec 5</dev/pairvol/logs")
    await node.run("head -c 512 /dev/pairvol/db-part1 >/dev/null")
    assert await count_paths(node, "db") == 2

    await node.run("cp /share/setup.sh /root/last.sh")
    await reboot(node)
    await node.until("[ -e /dev/pairvol/db-part1 ] && [ $(multipath -ll | grep -c 'active ready') = 4 ]")
    await sites.kill_array(1)
    assert "/dev/pairvol/db is ready" in await node.run("sleep 1; cat /root/last.sh | sh")

    await node.run(f"iscsiadm -m node -p {PORTALS[0]} --logout")
    with pytest.raises(StepFailed, match="authorization failure"):
        await node.run("sed 's/^chap_secret=/&x/' /root/last.sh | sh")


async def test_disk_reported_as_ready_returns_after_a_reboot(sites: ClusterSites, node: Node, wwid: str) -> None:
    """the script on a host whose settings would lose the disk at the next boot"""
    for unit in ("open-iscsi", "multipathd"):
        await node.run(f"{SYSTEMCTL} disable {unit}")
        with pytest.raises(StepFailed, match=f"failed to check the host: .* run systemctl enable {unit}"):
            await set_up(sites, node, "--volume", "db")
        await node.run(f"{SYSTEMCTL} enable {unit}")

    await node.run(f"{SYSTEMCTL} mask iscsid")
    with pytest.raises(StepFailed, match="run systemctl unmask iscsid"):
        await set_up(sites, node)
    await node.run(f"{SYSTEMCTL} unmask iscsid")

    # Red Hat's unit differs from Debian's by this condition.
    await node.write_file("/etc/systemd/system/multipathd.service.d/red-hat.conf", RED_HAT_CONDITION)
    await node.run("systemctl daemon-reload; systemctl restart multipathd; ! systemctl is-active multipathd")
    with pytest.raises(StepFailed, match="run mpathconf --enable"):
        await set_up(sites, node)
    await node.run("touch /etc/multipath.conf; systemctl start multipathd")

    await node.write_file("/etc/multipath.conf", 'blacklist {\n  devnode "^sd[a"\n}\n')
    with pytest.raises(StepFailed, match="multipathd cannot start with its settings"):
        await set_up(sites, node)

    # These services start although they are disabled.
    await node.run(f"{SYSTEMCTL} disable iscsid iscsid.socket multipathd")
    await node.run("systemctl add-wants open-iscsi.service multipathd.service")

    await node.run("printf 'node.session.scan = manual\\nnode.leading_login = Yes\\n' >>/etc/iscsi/iscsid.conf")
    await node.write_file("/etc/multipath.conf", "defaults {\n  uid_attribute ID_WWN\n}\n")
    with pytest.raises(StepFailed, match=r"multipath ignores .* from uid_attribute"):
        await set_up(sites, node)
    for entry, cause in BLACKLIST_ENTRIES.items():
        await node.write_file("/etc/multipath.conf", f"blacklist {{\n  {entry}\n}}\n")
        with pytest.raises(StepFailed, match=f"multipath ignores .*{cause}.* blacklisted"):
            await set_up(sites, node)
    await node.run("""printf 'blacklist_exceptions {\\n  devnode "^sd"\\n}\\n' >>/etc/multipath.conf""")
    await node.run("multipathd reconfigure")

    # The host has no route to the second portal.
    await sites.cli(0, "site", "set", "--portal", f"{address(0)}:3260", "[::1]:3260")
    began = time.monotonic()
    printed = await set_up(sites, node)
    assert time.monotonic() - began < DEFAULT_LOGIN_SECONDS
    assert "skipping berlin's portal [::1]:3260,1;" in printed and "/dev/pairvol/db is ready" in printed
    retries = await node.run("iscsiadm -m node -o show | grep initial_login_retry_max")
    assert re.findall(r"\d+", retries) == ["1", "1"]

    # The record of a site's former address stays, but the boot tries it only once.
    former = "iscsiadm -m node -T $(iscsiadm -m node | sed -n '1s/.* //p') -p 10.99.0.77:3260,1"
    await node.run(f"{former} -o new; {former} -o update -n node.startup -v automatic")
    assert "skipping the portal 10.99.0.77:3260,1" in await set_up(sites, node)

    # The boot does not wait for a lost site either, and the host logs in there when it returns.
    await sites.kill_array(1)
    began = time.monotonic()
    await reboot(node)
    await node.until("systemctl is-active pairvol-login")
    assert time.monotonic() - began < DEFAULT_LOGIN_SECONDS
    await sites.start_array(1)
    await sites.until_whole()
    await until_two_paths(node, wwid)
    assert await list_portals(node) == PORTALS


async def test_read_ahead_reaches_lvm_and_survives_a_reload_and_a_reboot(sites: ClusterSites, node: Node) -> None:
    """the read-ahead of a volume that gets confirmed reads, and the page's rule for another value"""

    async def list_read_ahead() -> list[int]:
        await node.until("udevadm settle; ls /dev/pairvol/db-part1 /dev/vg0/data")
        printed = await node.run("blockdev --getra /dev/pairvol/db /dev/pairvol/db-part1 /dev/vg0/data")
        return [int(sectors) // 2 for sectors in printed.split()]

    await sites.cli(0, "volume", "add", "db", "64M", "--active-passive")
    await set_up(sites, node, "--volume", "db")
    (node.share / "table").write_bytes(PARTITION_TABLE)
    await node.run("""
        dd if=/share/table of=/dev/pairvol/db conv=fsync
        kpartx -as -p -part $(ls /dev/mapper/3*)
        udevadm settle
        vgcreate --physicalextentsize 1M vg0 /dev/pairvol/db-part1
        lvcreate --size 2M --name data vg0
    """)
    assert await list_read_ahead() == [128] * 3

    await sites.cli(0, "volume", "set", "db", "--auto-failover", "--force")
    await set_up(sites, node)
    await node.run("lvchange --refresh vg0/data")
    assert await list_read_ahead() == [1024] * 3

    await sites.cli(0, "volume", "grow", "db", "128M")
    await set_up(sites, node)
    await node.run("multipathd reload map $(basename /dev/mapper/3*[0-9a-f][0-9a-f]); multipathd reconfigure all")
    assert await list_read_ahead() == [1024] * 3

    await reboot(node)
    assert await list_read_ahead() == [1024] * 3

    await node.run("blockdev --setra 8192 /dev/pairvol/db; udevadm trigger /dev/pairvol/db")
    assert await list_read_ahead() == [4096, 1024, 1024]

    (block,) = (each for each in page("target/docs/multipath.md").blocks if "71-read-ahead.rules" in each.text)
    await node.write_file("/etc/udev/rules.d/71-read-ahead.rules", block.text)
    await node.run("udevadm control --reload; udevadm trigger /dev/pairvol/db*")
    await set_up(sites, node)
    await node.run("vgchange -an vg0; vgchange -ay vg0")
    assert await list_read_ahead() == [128] * 3


async def test_script_sets_up_moves_and_removes_a_shim(sites: ClusterSites, node: Node) -> None:
    """the script for a shim, beside a running service, after a restore, for the other site and without the shim"""
    await sites.cli(0, "volume", "add", "quorum", "16M", "--quorum", "--group", "shop")

    # The first portal is on the replication network, which the host cannot reach.
    await sites.cli(0, "site", "set", "--portal", "10.98.0.1:3260")
    await sites.cli(0, "site", "set", "--portal", "10.98.0.1:3260", f"{address(0)}:3260")
    printed = await set_up(sites, node, "--group", "shop", "--near", "berlin")
    assert "skipping the portal 10.98.0.1:3260 for the shim" in printed and "/dev/pairvol/quorum is ready" in printed
    assert await list_portals(node) == ["127.0.0.1:3261,1"]
    await sites.cli(0, "site", "set", "--portal", f"{address(0)}:3260")
    await node.run("systemctl unmask pacemaker; systemctl show -p After pacemaker | grep pairvol-shim")
    await node.run("systemctl mask pacemaker")

    await sites.cli(0, "volume", "add", "data", "16M", "--active-passive", "--group", "shop")
    await set_up(sites, node, "--group", "shop")
    assert await count_paths(node, "data") == 2

    # The resource agent keeps a path that cannot grow out of the map.
    use = "exec 5</dev/pairvol/data"
    show_state = "iscsiadm -m session; systemctl show -p MainPID pairvol-shim"
    state = await node.run(show_state)
    await node.run("multipathd del path $(basename $(realpath /dev/disk/by-path/ip-10.99.0.2:*-lun-1))")
    await sites.cli(0, "volume", "grow", "data", "32M")
    await set_up(sites, node, first=use)
    assert await count_paths(node, "data") == 1
    assert await node.run(show_state) == state

    # The script leaves a shim alone while it is in use. The shim's own unit logs in at boot.
    await node.run(f"{SYSTEMCTL} disable pairvol-shim open-iscsi")
    with pytest.raises(StepFailed, match="run systemctl enable pairvol-shim"):
        await set_up(sites, node, first=use)

    await sites.cli(0, "snapshot", "create", "shop", "one")
    await sites.cli(0, "snapshot", "restore", "shop", "one", "--force")
    with pytest.raises(StepFailed, match="pairvol host reattach"):
        await set_up(sites, node)
    await sites.cli(0, "host", "reattach", HOST, "--force")
    await set_up(sites, node)
    assert await count_paths(node, "data") == 2
    assert (await node.run("multipath -ll")).count("PAIRVOL") == 1

    for change in ("--new-secret", "--near=paris"):
        with pytest.raises(StepFailed, match=r"failed to set up the services: .* in use"):
            await set_up(sites, node, change, first=use)
    assert await node.run(show_state) == state
    await set_up(sites, node)

    # A restart of iscsid leaves the sessions reconnecting with the old secret.
    await sites.cli(0, "host", "set", HOST, "--new-secret", "--force")
    await node.run("systemctl restart iscsid")
    await node.until("! grep -qx LOGGED_IN /sys/class/iscsi_session/*/state")
    await set_up(sites, node)
    await node.until("[ $(multipath -ll | grep -cE 'active (ready|ghost)') = 2 ]")
    await node.run("[ $(grep -rh reopen_max /etc/iscsi/nodes /var/lib/iscsi/nodes | grep -cv '= 0') = 0 ]")

    await reboot(node)
    await node.until("[ -e /dev/pairvol/quorum ] && [ $(iscsiadm -m session | wc -l) = 2 ]")
    assert await list_portals(node) == [PORTALS[0], "127.0.0.1:3261,2"]

    await node.run(f"{SYSTEMCTL} enable open-iscsi")
    await set_up(sites, node, "--read-only")
    assert await list_portals(node) == PORTALS


async def test_agent_attaches_the_new_volumes_of_its_group(sites: ClusterSites, node: Node) -> None:
    """a volume that joins under the owner, and three that joined before a start while the other site is down"""
    agent = "OCF_RESKEY_group=shop /usr/lib/ocf/resource.d/pairvol/quorum"

    async def add(name: str, *options: str) -> str:
        added = await sites.cli(0, "volume", "add", name, "16M", "--group", "shop", *options)
        return str(PLACEHOLDERS["WWID"].findall(added)[0])

    await add("quorum", "--quorum")
    await add("data")
    await set_up(sites, node, "--group", "shop", "--near", "berlin")
    await node.run(f"{agent} start")
    await add("joined")
    await until_attached(node, "joined")
    await node.run(f"{agent} monitor; {agent} stop")

    # A plain rescan leaves a disk without a map, on which LVM may create a mapping, or else a map without a name.
    scanned = await add("scanned")
    await node.run(f"multipath -a {await add('mapped')}; iscsiadm -m session --rescan; udevadm settle")
    await node.run(f"""
        for disk in $(realpath /dev/disk/by-path/ip-127.*); do
            [ $(/lib/udev/scsi_id -gu $disk) != {scanned} ] || dmsetup create stale --table "0 8 linear $disk 0"
        done
        dmsetup info stale
    """)
    await add("unseen")
    await sites.kill_array(1)
    await node.run("dd if=/dev/pairvol/data of=/dev/null count=1 iflag=direct")  # this waits for the tiebreak
    await node.run(f"{agent} start")
    names = "joined", "scanned", "mapped", "unseen"
    for name in names:
        await node.run(f"dd if=/dev/zero of=/dev/pairvol/{name} count=1 conv=nocreat,fsync")

    await sites.start_array(1)
    for name in names:
        await until_attached(node, name)

    # The script finds nothing to change.
    rules = await node.run("cat /etc/udev/rules.d/70-pairvol-*")
    await set_up(sites, node)
    assert await node.run("cat /etc/udev/rules.d/70-pairvol-*") == rules
