"""Who goes on after which faults, as the page for operators says."""

import asyncio
from contextlib import suppress

import pytest

from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import InTransition
from tests.support.pages import page
from tests.support.pair_in_memory import Site, block
from tests.support.stretched_in_memory import Stretched, execute, read, sleep, stretched_pair

_RETRY_SECONDS = 1.0
ROWS = page("target/docs/active-active.md").table("events, in order", "array that serves hosts")


class _Story:
    """What is whole, and what is not."""

    def __init__(self, pair: Stretched) -> None:
        self._pair = pair
        self._sites = {"A": pair.a, "B": pair.b}
        self.up = {"A": True, "B": True, "the link": True, "the witness": True}

    async def happens(self, event: str) -> None:
        what = next(name for name in self.up if event.startswith(name))
        self.up[what] = event.endswith("returns")
        if what in self._sites:
            site = self._sites[what]
            await (self._pair.start_one(site) if self.up[what] else site.crash())
        self._pair.registers.reach(*(self._sites.values() if self.up["the witness"] else ()))
        connects = self.up["A"] and self.up["B"] and self.up["the link"]
        if connects and not self._pair.wire.up:
            await self._pair.connect()
        elif not connects:
            self._pair.wire.cut()
        await self._settled()

    async def _settled(self) -> None:
        """Both mirror, and have the arbiter that they can have; or it is known who goes on; or that nobody will."""
        sites = [site for name, site in self._sites.items() if self.up[name]]
        if self._pair.wire.up:
            await (self._pair.armed() if self.up["the witness"] else self._pair.without_witness())
            return
        with suppress(TimeoutError, InTransition):
            async with asyncio.timeout(0.2):  # twenty seconds of theirs
                await asyncio.gather(*(site.replica.group.wait_for_tiebreak() for site in sites))

    async def serving(self) -> str:
        served = [name for name, site in self._sites.items() if self.up[name] and await _serves(site)]
        return "both" if len(served) == 2 else served[0] if served else "neither"


async def _serves(site: Site) -> bool:
    """Return whether a host can write and read at this site. Like Linux, it retries during an ALUA transition."""
    try:
        async with asyncio.timeout(0.5):
            while (outcome := await execute(site, "2a000000000100000100", block("x"))).sense[12:14] == b"\x04\x0a":
                await sleep(_RETRY_SECONDS)
            return outcome.status is ScsiStatus.GOOD and await read(site, 1) == "x"
    except TimeoutError:
        return False


@pytest.mark.parametrize(("events", "serves"), ROWS, ids=[row[0] for row in ROWS])
async def test_who_serves(events: str, serves: str) -> None:
    async with stretched_pair() as pair:
        story = _Story(pair)
        for event in events.split(", "):
            await story.happens(event)
        assert await story.serving() == serves
