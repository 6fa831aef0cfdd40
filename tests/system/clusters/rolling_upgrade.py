"""A cluster on two machines that runs the previous release, and its upgrade as ``target/docs/pacemaker.md`` says."""

import re
import shutil

from storage_model.process.version import PREVIOUS_RELEASE, RELEASE
from tests.system.clusters.quorum_cluster import Node, QuorumCluster
from tests.system.linux.guide_machines import Command
from tests.upgrade.history import export_release

_SOURCE = "/opt/pairvol/source"
_PREVIOUS_SOURCE = "/usr/local/lib/pairvol/previous"
_SEARCH_PATH = "/usr/local/lib/pairvol/lib/python*/site-packages/checkout.pth"
_STATEMENTS_OF_CHALLENGE = re.compile(r"^\w+ challenge\b(.*\\\n)*.*\n", re.MULTILINE)


class PreviousCluster(QuorumCluster):
    """The cluster without the resource ``challenge``, whose agent the previous release lacks."""

    def _fill_in(self, text: str) -> str:
        return _STATEMENTS_OF_CHALLENGE.sub("", super()._fill_in(text))

    async def set_up_host(self, node: Node, host_add: Command) -> None:
        """Paste the section and the commands that the previous release prints in place of a script."""
        printed = re.search(r"(?ms)^(devices \{$.*?^\})$(.*)", await self.run(host_add))
        assert printed is not None
        await node.run(f"cat >>/etc/multipath.conf <<'END'\n{printed[1]}\nEND{printed[2]}")

    async def install(self, node: Node) -> None:
        await super().install(node)

        code = self.sites.directory / f"previous-{node.name}"
        code.mkdir()
        shutil.make_archive(str(node.share / "previous"), "tar", export_release(PREVIOUS_RELEASE, code))
        await node.run(f"mkdir {_PREVIOUS_SOURCE}; tar -C {_PREVIOUS_SOURCE} -xf /share/previous.tar")
        await _install_from(node, _PREVIOUS_SOURCE, PREVIOUS_RELEASE)


async def _install_from(node: Node, source: str, release: str) -> None:
    """Do the work of ``scripts/install``, which needs the network."""
    await node.run(f"""
        sed -i '1c{source}' {_SEARCH_PATH}
        install -D -m 644 -t /usr/local/lib/systemd/system {source}/target/cli/units/*
        systemctl daemon-reload
    """)
    assert f"pairvol {release}" in await node.run("pairvol --version")


async def upgrade_in_turn(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    """Follow "Upgrade from 0.3.0". It begins with the standby, so that the service moves only once."""
    for node in (standby, owner):
        await node.run(f"crm_attribute --node {node.name} --name standby --update on; crm_resource --wait")

        await _install_from(node, _SOURCE, RELEASE)
        await node.run("pairvol config check")
        await node.run("systemctl restart pairvol")
        await node.run("systemctl restart pairvol-shim")

        await node.run("pairvol pair wait shop in-sync")
        printed = await node.run(f"pairvol host add iqn.1993-08.org.debian:{node.name}")
        (shim_command,) = re.findall(r"^echo ps1(?:.*\\\n)*.*", printed, re.MULTILINE)
        await node.run(shim_command)
        await node.run(f"crm_attribute --node {node.name} --name standby --update off")

    await QuorumCluster(cluster.sites, cluster.nodes, cluster.wwid).write_files()
    await standby.run("crm configure load update /root/shop.crm")
    await standby.until(f"crm_resource --locate --resource challenge | grep {standby.name}")
