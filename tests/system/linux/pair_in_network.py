"""Two arrays in the guests' network, with a quorum pair and a data pair, controlled through pairvol."""

import asyncio
import json
import sys
from dataclasses import dataclass, field
from pathlib import Path

from scripts.harness.configuration import PairSpec
from target.testing.harness.arrays import NamedTarget
from target.testing.harness.processes import READY_SECONDS
from target.testing.harness.waiting import wait_until
from tests.support.management import reattach
from tests.support.site_array import SiteArray
from tests.system.linux.network import HOST_ADDRESS, Network

PAIR = "quorum0"
DATA_PAIR = "data0"
TARGETS = ("iqn.2026-11.org.pairvol:site-a", "iqn.2026-11.org.pairvol:site-b")
_PAIRS = PairSpec(PAIR, "16MiB", fence="data", quorum=True), PairSpec(DATA_PAIR, "64MiB")
_PORTS = (3360, 3370)
_LINKS = ("127.0.0.1:3362", "127.0.0.1:3372")


def portal(site: int) -> str:
    return f"{HOST_ADDRESS}:{_PORTS[site]}"


@dataclass
class PairInNetwork:
    """The arrays of sites 0 and 1."""

    network: Network
    directory: Path
    _arrays: list[SiteArray] = field(default_factory=list)

    async def start(self) -> None:
        for site, letter in enumerate("ab"):
            array = SiteArray(
                letter,
                self.directory,
                _PAIRS,
                _LINKS[site],
                _LINKS[1 - site],
                portal=NamedTarget((HOST_ADDRESS, _PORTS[site]), TARGETS[site]),
                tag=site + 2,
                wrapper=self.network.inside(),
            )
            self._arrays.append(await array.start())
        await wait_until(self._linked, within=READY_SECONDS, what="the arrays' link")

    async def _linked(self) -> bool:
        return all(unit["link_up"] for unit in json.loads(await self.cli(0, "cci", "pairdisplay", "--json")))

    async def stop(self) -> None:
        await asyncio.gather(*(array.stop() for array in self._arrays))

    async def kill(self, site: int) -> None:
        """Kill the site's array with SIGKILL."""
        await self._arrays[site].kill()

    async def restart(self, site: int) -> None:
        """Start the site's array after :meth:`kill`."""
        await self._arrays[site].start()

    async def reattach(self, site: int, host: str) -> None:
        """Run ``host reattach`` at a site. Raises UserError."""
        await reattach(self._arrays[site].state, host)

    async def cli(self, site: int, *arguments: str, status: int = 0) -> str:
        """Run pairvol against a site's array, assert its exit status, and return its output."""
        url = f"iscsi://{portal(site)}"
        return await self.network.run(sys.executable, "-m", "target", "-a", url, *arguments, status=status)

    async def both_wait(self, state: str, pair: str = PAIR) -> None:
        """Wait until both arrays report ``state`` for the pair. Fails on timeout."""
        await asyncio.gather(*(self.cli(site, "pair", "wait", pair, state, "-t", "60") for site in (0, 1)))

    def logs(self) -> str:
        return "\n".join(f"{array.name}:\n{array.process.log_tail(30)}" for array in self._arrays)
