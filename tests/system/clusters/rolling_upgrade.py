"""A cluster on two machines that runs the previous release, and its upgrade as ``pacemaker-operations.md`` says."""

import shutil

from storage_model.process.version import PREVIOUS_RELEASE, RELEASE
from tests.system.clusters.quorum_cluster import Node, QuorumCluster
from tests.upgrade.history import export_release

_SOURCE = "/opt/pairvol/source"
_PREVIOUS_SOURCE = "/usr/local/lib/pairvol/previous"
_SEARCH_PATH = "/usr/local/lib/pairvol/lib/python*/site-packages/checkout.pth"


class PreviousCluster(QuorumCluster):
    """The cluster of the page, set up with the previous release."""

    async def _run_at_array(self, site: int, text: str) -> str:
        node = self.nodes[site]
        if text == "pairvol config check":  # the first command after the page's step "Install the new version"
            await _install_from(node, _SOURCE, RELEASE)
        if text == "systemctl restart pairvol":
            return await node.run(text)
        return await super()._run_at_array(site, text)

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
