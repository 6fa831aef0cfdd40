"""A host with systemd attaches to two default sites, by discovery or with the printed commands, and reboots."""

import re
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack

import pytest
import pytest_asyncio

from tests.system.clusters.quorum_cluster import EmptySites, Node, node_files
from tests.system.clusters.sites import SITES, ClusterSites, address
from tests.system.linux.guest import StepFailed
from tests.system.linux.guide_machines import PLACEHOLDERS, list_commands, make_setup_script

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]

HOST = "iqn.1993-08.org.debian:node1"
PORTALS = ["10.99.0.1:3260,1", "10.99.0.2:3260,2"]


@pytest_asyncio.fixture(loop_scope="session")
async def sites(require_root: None, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[ClusterSites]:
    sites = await EmptySites.start(tmp_path_factory.mktemp("attach"))
    yield sites
    await sites.stop()


@pytest_asyncio.fixture(loop_scope="session")
async def node(sites: ClusterSites) -> AsyncIterator[Node]:
    async with AsyncExitStack() as stack:
        node = Node(0, stack.enter_context(node_files()), sites)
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


async def run_twice(node: Node, printed: str, first: str = "") -> None:
    """Run the host's commands in the output of a command twice, under ``set -e`` and after ``first``."""
    commands = re.findall(r"(?m)^ *(?:iscsiadm|multipathd?|systemctl|echo|for) .*", printed)
    assert commands, printed
    await node.run("\n".join(["set -x", first, *commands, *commands]))


async def test_host_that_discovers_survives_the_loss_of_either_site(sites: ClusterSites, node: Node, wwid: str) -> None:
    """one discovery and one login, a second discovery, a reboot, and the loss of each site"""
    printed = await sites.cli(0, "host", "add", HOST, "--volume", "db")
    settings = "".join(re.findall(r"(?m)^node\.\S+ = .*\n", printed))
    await node.run(f"cat >>/etc/iscsi/iscsid.conf <<'END'\n{settings}END")
    await node.run(make_setup_script(printed).partition("# Then log in")[0])

    discovery, login = list_commands("multipath", "Attach by discovery")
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


async def test_printed_commands_can_be_repeated_and_survive_a_reboot(
    sites: ClusterSites, node: Node, wwid: str
) -> None:
    """the commands for a new host, a new secret, a larger volume and a restore, each twice"""
    printed = await sites.cli(0, "host", "add", HOST, "--volume", "db", "--mutual")
    await node.run(make_setup_script(printed))
    sessions = await node.run("iscsiadm -m session")
    await sites.kill_array(1)
    await run_twice(node, printed)
    await sites.start_array(1)
    await sites.until_whole()
    assert await node.run("iscsiadm -m session") == sessions

    await run_twice(node, await sites.cli(0, "host", "set", HOST, "--new-secret", "--force"))
    await reboot(node)
    await until_two_paths(node, wwid)

    await run_twice(node, await sites.cli(0, "volume", "grow", "db", "128M"))
    assert int(await node.run(f"blockdev --getsize64 /dev/mapper/{wwid}")) == 128 << 20

    await sites.cli(0, "snapshot", "create", "db", "one")
    restored = await sites.cli(0, "snapshot", "restore", "db", "one", "--force")
    removal, _, addition = restored.partition("pairvol host reattach")
    with pytest.raises(StepFailed, match="in use"):
        await run_twice(node, removal, first=f"exec 5</dev/mapper/{wwid}")
    await run_twice(node, removal)
    await run_twice(node, await sites.cli(0, "host", "reattach", HOST, "--force"))
    await until_two_paths(node, PLACEHOLDERS["WWID"].findall(addition)[0])

    await node.run("iscsiadm -m node --logoutall=all")
    with pytest.raises(StepFailed, match="authorization failure"):
        await run_twice(node, printed)  # with the old secret


async def test_commands_for_a_shim_can_be_repeated_and_survive_a_reboot(sites: ClusterSites, node: Node) -> None:
    """the commands that set up a shim, move it to the other site and remove it, each twice"""
    await sites.cli(0, "volume", "add", "quorum", "16M", "--quorum")
    await run_twice(node, await sites.cli(0, "host", "add", HOST, "--volume", "quorum", "--near", "berlin"))
    assert await list_portals(node) == ["127.0.0.1:3261,1"]

    moved = await sites.cli(0, "host", "set", HOST, "--near", "paris", "--force")
    await run_twice(node, moved)
    await reboot(node)
    await node.until(f"[ -e {moved.split()[-1]} ]")
    assert await list_portals(node) == ["127.0.0.1:3261,2"]

    await run_twice(node, await sites.cli(0, "host", "set", HOST, "--read-only", "--force"))
    assert await list_portals(node) == PORTALS
