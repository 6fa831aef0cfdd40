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
_PREVIOUS_SETTINGS = {
    "quorum params group=shop meta failure-timeout=60s": "quorum params lun=0 data=/dev/pairvol/data",
    "challenge params group=shop": "challenge params lun=0",
    "op monitor interval=5s timeout=60s\ncolocation": "op monitor interval=300s timeout=60s\ncolocation",
    " force_unmount=safe": "",
    "  consensus: 300\n": "",
}
"""Text in the files of the page, and the text that the previous release had in its place."""


class PreviousCluster(QuorumCluster):
    """The cluster as the page of the previous release has set it up."""

    has_new_settings = False

    def _fill_in(self, text: str) -> str:
        if self.has_new_settings:
            return text

        for new, previous in _PREVIOUS_SETTINGS.items():
            text = text.replace(new, previous)
        return text.replace("/dev/pairvol/data", self.device)

    async def run(self, command: Command) -> str:
        if command.text == "pairvol status" or "--script" in command.text:  # their output has changed
            command = command._replace(shown=())
        output = await super().run(command)
        if "volume add data" in command.text:
            self.device = f"/dev/mapper/{PLACEHOLDERS['WWID'].findall(output)[0]}"
        return output

    async def _run_at_array(self, site: int, text: str) -> str:
        node = self.nodes[site]
        if text == "pairvol config check":  # the first command after the page's step "Install the new version"
            await _install_from(node, _SOURCE, RELEASE)
        if text == "systemctl restart pairvol":
            return await node.run(text)
        return await super()._run_at_array(site, text)

    async def _run_at_node(self, node: Node, text: str) -> str:
        host_add = re.match(r"\((pairvol host add .*) --script", text)
        if host_add is None:
            return await super()._run_at_node(node, text)

        # In place of a script, the previous release prints a section and commands to paste.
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


async def upgrade_each_site(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    for node in (standby, owner):
        await cluster.until_whole()
        await cluster.follow("Upgrade each site", as_node1=node)


async def switch_to_the_new_settings(cluster: QuorumCluster, owner: Node, standby: Node) -> None:
    assert isinstance(cluster, PreviousCluster)
    cluster.has_new_settings = True
    await cluster.write_files()
    await cluster.follow("Switch to the new settings", as_node1=owner)

    for node in (owner, standby):
        assert "= 300" in await node.run("corosync-cmapctl -g runtime.config.totem.consensus")
