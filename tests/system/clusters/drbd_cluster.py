"""The cluster of ``target/docs/pacemaker.md`` on DRBD instead of pairvol, for the comparison of outages.

DRBD is the kernel's module, with protocol C and its default timeouts. It has no fencing, so it does less than pairvol.
The guests, the service, Corosync's settings and the resources of the file system and the service are the same.
"""

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

from tests.support.page_commands import list_commands
from tests.system.clusters.quorum_cluster import EmptySites, Node, QuorumCluster, node_files
from tests.system.clusters.sites import SITES
from tests.system.linux.guest_files import run_tool

_DRBD_CONF = """\
global { usage-count no; }
resource shop {
  device /dev/drbd0;
  disk /dev/ubdb;
  meta-disk internal;
  net { protocol C; }
  disk { c-plan-ahead 0; resync-rate 20M; }
  on guest1 { address 192.0.2.101:7789; }
  on guest2 { address 192.0.2.102:7789; }
}
"""
_DRBD_STATEMENTS = """\
primitive disk ocf:linbit:drbd params drbd_resource=shop op start timeout=240s op stop timeout=100s \
  op monitor interval=5s role=Promoted op monitor interval=6s role=Unpromoted
clone disks disk meta promotable=true notify=true
group shop files server
colocation shop-with-disk inf: shop disks:Promoted
order disk-first Mandatory: disks:promote shop:start
"""
_SHARED_STATEMENT = re.compile(r"^(?:property|rsc_defaults|primitive files|primitive server) .*\n", re.MULTILINE)


class _NetworkOnly(EmptySites):
    """The network of the two sites, without arrays and without a witness."""

    async def _begin(self) -> None:
        pass

    async def until_whole(self) -> None:
        pass

    async def kill_array(self, site: int) -> None:
        pass

    async def repair(self) -> None:
        await self.repair_cables()


class DrbdCluster(QuorumCluster):
    device = "/dev/drbd0"

    async def install(self, node: Node) -> None:
        disk = self.sites.directory / f"{node.name}-data.img"
        run_tool("truncate", "--size=1G", str(disk))
        node.disks.append(disk)
        await node.install()

        await node.write_file("/etc/drbd.conf", _DRBD_CONF)
        await node.run("modprobe drbd; drbdadm create-md --force shop; drbdadm up shop; drbdadm wait-connect shop")

    async def set_up_storage(self) -> None:
        await self.nodes[0].run(f"""
            drbdadm new-current-uuid --clear-bitmap shop/0
            drbdadm primary shop
            mkfs.ext4 -q -E nodiscard {self.device}
            udevadm settle
            drbdadm secondary shop
        """)
        await asyncio.gather(*(node.run("drbdadm down shop") for node in self.nodes))

    async def set_up_cluster(self) -> None:
        await self.write_files()
        for command in list_commands("Set up the cluster"):
            await self.run(command)
            if command.text == "crm_resource --wait":  # the rest checks pairvol
                break
        await asyncio.gather(*(node.run("sync") for node in self.nodes))

    async def until_whole(self) -> tuple[Node, Node]:
        owner, standby = await super().until_whole()
        await owner.until("grep -q UpToDate/UpToDate /proc/drbd")
        return owner, standby

    def _fill_in(self, text: str) -> str:
        if "primitive quorum" not in text:
            return text
        statements = text.replace("\\\n", "").replace(QuorumCluster.device, self.device)
        return "".join(_SHARED_STATEMENT.findall(statements)) + _DRBD_STATEMENTS


@asynccontextmanager
async def running_drbd_cluster(directory: Path) -> AsyncIterator[DrbdCluster]:
    async with AsyncExitStack() as stack:
        files = stack.enter_context(node_files("pacemaker-drbd-node", "drbd-utils"))
        sites = await _NetworkOnly.start(directory)
        stack.push_async_callback(sites.stop)

        cluster = DrbdCluster(sites, [Node(site, files, sites) for site in SITES])
        for node in cluster.nodes:
            stack.push_async_callback(node.kill)
        await asyncio.gather(*map(cluster.install, cluster.nodes))
        await cluster.set_up_storage()
        await cluster.set_up_cluster()
        yield cluster
