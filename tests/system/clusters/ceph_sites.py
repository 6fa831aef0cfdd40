"""Two sites with one Ceph gateway each, and a Ceph cluster at the third site instead of the witness."""

import asyncio
import itertools
import signal

from storage_model.protocol.pair_cdb import ADMIN_INITIATOR_NAME
from target.testing.harness.arrays import ArrayProgram
from target.testing.harness.processes import ProcessResult
from target.testing.harness.waiting import wait_until
from tests.system.ceph.small_ceph import OSDS, small_ceph
from tests.system.clusters.sites import SITES, THIRD_PLACE, ClusterSites, address


def portal(site: int) -> str:
    return f"{address(site)}:3260"


def target(site: int) -> str:
    return f"iqn.2026-11.org.pairvol:site-{'ab'[site]}"


class CephSites(ClusterSites):
    """Sites backed by one RBD image. The active gateway takes the role of the P-VOL's array.

    Gateways have no replication link and so do not join each other. They are started as in ``target/docs/ceph.md``.
    """

    async def _begin(self) -> None:
        (directory := self.directory / "ceph").mkdir()
        self._ceph = self.cleanup.enter_context(small_ceph(directory, THIRD_PLACE, self.network.inside()))
        self._ceph.run("rbd", "create", "--size", "1G", "rbd/disk")
        self._osds = itertools.cycle(OSDS)
        for site, machine in enumerate(self._machines):
            machine.array = await self._make_array(site).start()

    def _make_array(self, site: int) -> ArrayProgram:
        volume = f"rbd=rbd/disk,ceph-conf={self._ceph.conf}"
        arguments = ["--portal", f"{portal(site)},{site + 2}", "--iqn", target(site), "--volume", volume]
        arguments += ["--access", f"initiator={ADMIN_INITIATOR_NAME},address={address(site)},admin"]
        arguments += ["--access", "initiator=*"]
        return ArrayProgram(
            self.directory, *arguments, name=f"array-{'ab'[site]}", wrapper=self._machines[site].namespace.inside()
        )

    async def run(self, site: int, *arguments: str) -> ProcessResult:
        return await super().run(site, "-a", f"iscsi://{portal(site)}", *arguments)

    async def add_host(self, initiator: str) -> str:
        nodes = [f"iscsiadm -m node -T {target(site)} -p {portal(site)}" for site in SITES]
        return "".join(f"{node} -o new\n{node} --login\n" for node in nodes)

    def kill_osd(self) -> None:
        """Kill the next OSD in round-robin order."""
        self._ceph.signal_osd(next(self._osds), signal.SIGKILL)

    def count_moves(self) -> int:
        """Return how often a gateway has become the active one."""
        return sum(array.log.count("gateway standby -> active") for array in self._arrays)

    async def _repair_third_site(self) -> None:
        await asyncio.to_thread(self._ceph.repair)

    async def until_whole(self) -> None:
        async def both_there() -> bool:
            shown = "".join([await self.cli(site, "status", "-v") for site in SITES])
            return "(active)" in shown and "(standby)" in shown

        await wait_until(both_there, within=90, what="an active gateway, and one that stands by")

    async def move_p_vol(self, site: int) -> None:
        await self.cli(site, "volume", "activate", "0")
