"""A cluster on two machines that runs the previous release, and its upgrade as ``target/docs/pacemaker.md`` says."""

import re
import shutil

from storage_model.process.version import PREVIOUS_RELEASE, RELEASE
from tests.system.clusters.quorum_cluster import Node, QuorumCluster
from tests.system.linux.guide_machines import PLACEHOLDERS, Command
from tests.upgrade.history import export_release

_SOURCE = "/opt/pairvol/source"
_PREVIOUS_SOURCE = "/usr/local/lib/pairvol/previous"
_SEARCH_PATH = "/usr/local/lib/pairvol/lib/python*/site-packages/checkout.pth"
_PACEMAKER_ORDER = "[Unit]\nAfter=pairvol-shim.service open-iscsi.service multipathd.service\n"
_STATEMENTS_OF_CHALLENGE = re.compile(r"^\w+ challenge\b(.*\\\n)*.*\n", re.MULTILINE)


class PreviousCluster(QuorumCluster):
    """The cluster without the resource ``challenge``, whose agent the previous release lacks."""

    has_challenge = False

    def _fill_in(self, text: str) -> str:
        text = text.replace("/dev/pairvol/data", self.device)
        text = text.replace("quorum params group=shop", f"quorum params lun=0 data={self.device}")
        return text if self.has_challenge else _STATEMENTS_OF_CHALLENGE.sub("", text)

    async def run(self, command: Command) -> str:
        if command.text == "pairvol status" or "--script" in command.text:  # their output has changed
            command = command._replace(shown=())
        output = await super().run(command)
        if "volume add data" in command.text:
            self.device = f"/dev/mapper/{PLACEHOLDERS['WWID'].findall(output)[0]}"
        return output

    async def _run_at_node(self, node: Node, text: str) -> str:
        """Paste the section and the commands that the previous release prints in place of a script."""
        host_add = re.match(r"\((pairvol host add .*) --script", text)
        if host_add is None:
            return await node.run(text)

        ((section, commands),) = re.findall(r"(?ms)^(devices \{$.*?^\})$(.*)", await node.run(host_add[1]))
        await node.write_file("/etc/multipath.conf", f"{section}\n")
        await node.write_file("/etc/systemd/system/pacemaker.service.d/pairvol.conf", _PACEMAKER_ORDER)
        return await node.run(f"{commands}\nudevadm wait --timeout=60 {self.device}")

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
        await node.run(f"(pairvol host set {node.name} --script || echo exit 1) | sh")
        await node.run(f"crm_attribute --node {node.name} --name standby --update off")

    assert isinstance(cluster, PreviousCluster)
    cluster.has_challenge = True
    await cluster.write_files()
    await standby.run("crm configure load update /root/shop.crm")
    await standby.until(f"crm_resource --locate --resource challenge | grep {standby.name}")
