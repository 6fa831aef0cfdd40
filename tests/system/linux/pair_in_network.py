"""Two arrays in the guests' network, with a quorum pair and a data pair, controlled through pairvol."""

import asyncio
import json
import sys
from pathlib import Path

from target.testing.harness.arrays import NamedTarget
from target.testing.harness.processes import READY_SECONDS
from target.testing.harness.waiting import wait_until
from tests.support.config_sections import PairSpec, section
from tests.support.hand_written_sites import ArrayUnderTest, HandWrittenSites
from tests.system.linux.network import HOST_ADDRESS, Network

PAIR = "quorum0"
DATA_PAIR = "data0"
TARGETS = ("iqn.2026-11.org.pairvol:site-a", "iqn.2026-11.org.pairvol:site-b")
_PAIRS = PairSpec(PAIR, "16MiB", fence="data", quorum=True), PairSpec(DATA_PAIR, "64MiB")
_PORTS = (3360, 3370)
_LINKS = ("127.0.0.1:3362", "127.0.0.1:3372")


def portal(site: int) -> str:
    return f"{HOST_ADDRESS}:{_PORTS[site]}"


class PairInNetwork(HandWrittenSites):
    """The arrays of sites 0 and 1. This process is outside their network, so they do not use its cable or sessions."""

    def __init__(self, network: Network, directory: Path) -> None:
        self.network = network
        super().__init__(directory, _PAIRS, has_operator=False)
        self._arrays = self.a, self.b

    def _make_array(self, site: str, listen: str, peer: str, witness: str) -> ArrayUnderTest:
        number = "ab".index(site)
        array = ArrayUnderTest(
            site,
            self.directory,
            self.pairs,
            _LINKS[number],
            _LINKS[1 - number],
            portal=NamedTarget((HOST_ADDRESS, _PORTS[number]), TARGETS[number]),
            tag=number + 2,
            wrapper=self.network.inside(),
        )
        array.config.write_text(array.config.read_text() + section("[[access]]", initiator="*", admin=True))
        return array

    async def linked(self) -> None:
        async def is_linked() -> bool:
            return all(unit["link_up"] for unit in json.loads(await self.cli(0, "cci", "pairdisplay", "--json")))

        await wait_until(is_linked, within=READY_SECONDS, what="the arrays' link")

    async def kill(self, site: int) -> None:
        """Kill the site's array with SIGKILL."""
        await self._arrays[site].kill()

    async def restart(self, site: int) -> None:
        """Start the site's array after :meth:`kill`."""
        await self._arrays[site].start()

    async def reattach(self, site: int, host: str) -> None:
        """Run ``host reattach`` at a site. Raises UserError."""
        await self._arrays[site].reattach(host)

    async def cli(self, site: int, *arguments: str, status: int = 0) -> str:
        """Run pairvol against a site's array, assert its exit status, and return its output."""
        url = f"iscsi://{portal(site)}"
        return await self.network.run(sys.executable, "-m", "target", "-a", url, *arguments, status=status)

    async def both_wait(self, state: str, pair: str = PAIR) -> None:
        """Wait until both arrays report ``state`` for the pair. Fails on timeout."""
        await asyncio.gather(*(self.cli(site, "pair", "wait", pair, state, "-t", "60") for site in (0, 1)))

    def logs(self) -> str:
        return "\n".join(f"{array.name}:\n{array.process.log_tail(30)}" for array in self._arrays)
