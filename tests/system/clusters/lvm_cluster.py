"""The cluster of "Use LVM and XFS" in ``target/docs/pacemaker.md``, and the ordinary work of that page."""

import re

from tests.support.pages import page
from tests.system.clusters.quorum_cluster import Node, QuorumCluster
from tests.system.linux.guide_machines import Command

_REPLACED_STATEMENTS = re.compile(r"^primitive files .*?^group shop .*?\n", re.MULTILINE | re.DOTALL)


class LvmCluster(QuorumCluster):
    """A service with LVM-activate, XFS and a floating address."""

    async def run(self, command: Command) -> str:
        if command.text == "mkfs.ext4 -q /dev/pairvol/data":
            await self.follow("Use LVM and XFS", as_node1=self.nodes[0])
            return ""
        return await super().run(command)

    def _fill_in(self, text: str) -> str:
        (block,) = (each for each in page("target/docs/pacemaker.md").blocks if "LVM-activate" in each.text)
        return _REPLACED_STATEMENTS.sub(lambda _: f"{block.text.rstrip()}\n", text)


async def do_ordinary_work(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    """Do everything that once broke the next failover, except for a restore."""
    await standby.write_file("/etc/multipath.conf", "defaults {\n  user_friendly_names yes\n}\n")
    await standby.run("multipathd reconfigure")
    await standby.until("[ -e /dev/mapper/mpatha ]")

    await cluster.follow("Add a volume", as_node1=owner)
    await standby.run("! dd if=/dev/zero of=/dev/pairvol/logs count=1 oflag=direct")
    await owner.run("echo , | sfdisk --no-reread --no-tell-kernel --wipe always /dev/pairvol/logs")
    await cluster.follow("Add a second service", as_node1=owner)

    # The mappings that udev can create on a standby. They are stale after the growth.
    await standby.run("kpartx -as -p -part $(realpath /dev/pairvol/logs)")
    system_id = (await owner.run("uname -n")).strip()
    as_owner = f'global/system_id_source="lvmlocal" local/system_id="{system_id}"'
    await standby.run(f"vgchange -ay shop --config '{as_owner}'")
    await cluster.follow("Grow a volume", as_node1=owner)
    await cluster.follow("Check a standby", as_node1=owner)
