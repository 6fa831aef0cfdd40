"""The cluster of "Use pcs" in ``pacemaker-operations.md``, and a power switch for "Use beside STONITH"."""

import asyncio

from target.testing.harness.waiting import wait_until
from tests.system.clusters.cluster import GUEST_SCRIPTS
from tests.system.clusters.quorum_cluster import RECOVERY_SECONDS, Node, QuorumCluster

_PASSWORD = "password-of-the-test"
_PREPARE = """
    install -d -m 700 /var/lib/pcsd /var/log/pcsd  # the work of the package's maintainer script
    rm /etc/init.d/*  # in a guest, systemctl needs so long for these that pcs would time out
"""


class PcsCluster(QuorumCluster):
    """A cluster that pcs has created."""

    async def set_up_cluster(self) -> None:
        await asyncio.gather(*(node.run(_PREPARE) for node in self.nodes))

        await self.follow("Use pcs", as_node1=self.nodes[0])
        await asyncio.gather(*(node.run("sync") for node in self.nodes))

    def _fill_in(self, text: str) -> str:
        """Answer the prompts for the password."""
        if text.startswith("passwd"):
            return f"echo hacluster:{_PASSWORD} | chpasswd"
        if text.startswith("pcs host auth"):
            return f"echo {_PASSWORD} | {text}"
        return text


async def add_power_switches(cluster: QuorumCluster) -> None:
    """Add a fence device that waits until the test has called :func:`switch_off_on_request`."""
    for node in cluster.nodes:
        await node.run(f"install $PAIRVOL_GUEST/{GUEST_SCRIPTS}/fence_switch.sh /usr/sbin/fence_switch; sync")
    await cluster.nodes[0].run("pcs stonith create switch fence_switch pcmk_host_list='node1 node2' --force --wait")


def is_switch_off_requested(node: Node, *, by: Node) -> bool:
    return (by.share / f"switch-off-{node.name}").exists()


async def switch_off_on_request(node: Node, *, by: Node) -> None:
    """Wait until the node ``by`` fences ``node``. Then cut its power, and confirm that."""
    await wait_until(lambda: is_switch_off_requested(node, by=by), within=RECOVERY_SECONDS, what="fencing")
    await node.kill()
    (by.share / f"switch-off-{node.name}").unlink()
