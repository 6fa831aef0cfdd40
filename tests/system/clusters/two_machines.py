"""The layout "Two machines" of ``target/docs/pacemaker.md``: each node runs its array as a service."""

import asyncio
import shlex
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

from target.testing.harness.processes import ProcessResult
from tests.support.page_commands import PLACEHOLDERS, list_commands
from tests.system.clusters.quorum_cluster import SERVER_PACKAGES, EmptySites, Node, QuorumCluster, node_files
from tests.system.clusters.sites import SITES
from tests.system.linux.guide_machines import WITNESS_ADDRESS


class SitesOnNodes(EmptySites):
    """The network and the witness. The arrays run on ``nodes``, and start when those boot."""

    is_on_nodes = True
    witness_address = WITNESS_ADDRESS
    witness_bridge = "san-a"
    nodes: Sequence[Node] = ()

    async def _begin(self) -> None:
        await self.network.run("ip", "link", "set", self.witness_bridge, "address", "02:00:00:00:00:0a")
        self.witness_token = await self.start_witness()

    async def until_whole(self) -> None:
        if self.nodes:
            await super().until_whole()

    async def repair(self) -> None:
        await self.repair_cables()

    async def run(self, site: int, *arguments: str) -> ProcessResult:
        output = await self.nodes[site].run(f"pairvol {shlex.join(arguments)} && echo 0 || echo $?")
        text, _, status = output.rstrip().rpartition("\n")
        return ProcessResult(int(status), text + "\n", "")


@asynccontextmanager
async def empty_machines(directory: Path) -> AsyncIterator[SitesOnNodes]:
    """Yield sites whose machines have not been installed yet. They will have LVM and mdadm, as servers do."""
    async with AsyncExitStack() as stack:
        files = stack.enter_context(node_files("array-machine", *SERVER_PACKAGES))
        sites = await SitesOnNodes.start(directory)
        stack.push_async_callback(sites.stop)

        sites.nodes = [Node(site, files, sites) for site in SITES]
        for node in sites.nodes:
            stack.push_async_callback(node.kill)
        yield sites


async def set_up_sites(sites: SitesOnNodes, kind: type[QuorumCluster] = QuorumCluster) -> QuorumCluster:
    """Install both machines, and follow the page until the arrays run."""
    cluster = kind(sites, list(sites.nodes))
    await asyncio.gather(*map(cluster.install, sites.nodes))

    init, join = list_commands("Two machines")
    output = await cluster.run(init._replace(text=init.text.replace("WITNESS_TOKEN", sites.witness_token)))
    token = PLACEHOLDERS["JOIN_TOKEN"].findall(output)[0]
    await cluster.run(join._replace(text=join.text.replace("JOIN_TOKEN", token)))
    return cluster


async def set_up_cluster(sites: SitesOnNodes, kind: type[QuorumCluster] = QuorumCluster) -> QuorumCluster:
    """Install both machines, and follow the page."""
    cluster = await set_up_sites(sites, kind)
    await cluster.set_up_storage()
    await cluster.set_up_cluster()
    return cluster
