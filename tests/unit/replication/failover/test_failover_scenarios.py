"""The failover table in ``replication.md``: which array serves hosts after each sequence of faults."""

import asyncio
from contextlib import suppress

import pytest

from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import InTransition
from tests.support.cdbs import write_cdb
from tests.support.pages import page
from tests.support.two_sites.array import Site, block, sleep
from tests.support.two_sites.hosts import execute, read
from tests.support.two_sites.pairs import ActiveActive

pytestmark = pytest.mark.sample("one case")

_RETRY_SECONDS = 1.0
ROWS = page("target/docs/replication.md").table("events, in order", "array that serves hosts")


class _Scenario:
    """An active/active pair, and the up/down state of its arrays, link and witness."""

    def __init__(self, pair: ActiveActive) -> None:
        self._pair = pair
        self._sites = {"A": pair.a, "B": pair.b}
        self.up = {"A": True, "B": True, "the link": True, "the witness": True}

    async def apply(self, event: str) -> None:
        component = next(name for name in self.up if event.startswith(name))
        self.up[component] = event.endswith("returns")
        if component in self._sites:
            site = self._sites[component]
            await (site.start() if self.up[component] else site.crash())
        self._pair.witness.set_reachable_from(*(self._sites.values() if self.up["the witness"] else ()))
        connects = self.up["A"] and self.up["B"] and self.up["the link"]
        if connects and not self._pair.wire.up:
            await self._pair.connect()
        elif not connects:
            self._pair.wire.cut()
        await self._settled()

    async def _settled(self) -> None:
        """Wait for arbiter selection if the link is up; otherwise for the tiebreak, which may time out."""
        sites = [site for name, site in self._sites.items() if self.up[name]]
        if self._pair.wire.up:
            await (self._pair.until_failover_ready() if self.up["the witness"] else self._pair.until_p_vol_is_arbiter())
            return
        with suppress(TimeoutError, InTransition):
            async with asyncio.timeout(0.2):  # 20 s of simulated time
                await asyncio.gather(*(site.replica.group.wait_for_tiebreak() for site in sites))

    async def serving(self) -> str:
        served = [name for name, site in self._sites.items() if self.up[name] and await _serves(site)]
        return "both" if len(served) == 2 else served[0] if served else "neither"


async def _serves(site: Site) -> bool:
    """Return whether a host can write and read at this site. Like Linux, it retries during an ALUA transition."""
    try:
        async with asyncio.timeout(0.5):
            while (outcome := await execute(site, write_cdb(1), block("x"))).sense[12:14] == b"\x04\x0a":
                await sleep(_RETRY_SECONDS)
            return outcome.status is ScsiStatus.GOOD and await read(site, 1) == "x"
    except TimeoutError:
        return False


@pytest.mark.parametrize(("events", "serves"), ROWS, ids=[row[0] for row in ROWS])
async def test_documented_array_serves_hosts_after_faults(pair: ActiveActive, events: str, serves: str) -> None:
    scenario = _Scenario(pair)
    for event in events.split(", "):
        await scenario.apply(event)
    assert await scenario.serving() == serves
