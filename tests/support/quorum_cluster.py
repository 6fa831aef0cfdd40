"""Two arrays with a quorum pair, each behind a shim."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from initiator_shim.initiator.transport import IscsiSession
from storage_model.pair.states import PairState
from storage_model.protocol.pair_cdb import PairOut
from tests.support.cdbs import RESERVE_6
from tests.support.config_sections import PairSpec
from tests.support.hand_written_sites import HandWrittenSites
from tests.support.shims import ShimUnderTest, shim

DEADLINE = 1.5
QUORUM = 0
DATA = 1


@dataclass
class HandWrittenCluster:
    """Two sites, each with an array, a shim and one host."""

    arrays: HandWrittenSites
    shim_a: ShimUnderTest
    shim_b: ShimUnderTest
    host_a: IscsiSession
    host_b: IscsiSession

    async def race(self, cdb: bytes = RESERVE_6) -> tuple[int, int]:
        """Send RESERVE to the quorum volume from both hosts at once; return both statuses."""
        a, b = await asyncio.gather(self.host_a.execute(QUORUM, cdb), self.host_b.execute(QUORUM, cdb))
        return a.status, b.status

    async def split(self) -> None:
        await self.arrays.a.control(QUORUM, PairOut.SPLIT)
        for array in (self.arrays.a, self.arrays.b):
            await array.until(QUORUM, PairState.PSUS)


@asynccontextmanager
async def cluster(directory: Path, *data: PairSpec, group: str = "") -> AsyncIterator[HandWrittenCluster]:
    """Run a cluster with the quorum pair in PSUS (Figure 7 of the patent) and the data pairs in PAIR."""
    pairs = (PairSpec("quorum0", quorum=True, fence="data", group=group), *(data or [PairSpec("data0")]))
    deadline = ("--deadline", str(DEADLINE))
    async with (
        HandWrittenSites(directory, pairs) as arrays,
        shim(directory, arrays.a.port, *deadline, name="shim-a") as shim_a,
        shim(directory, arrays.b.port, *deadline, name="shim-b") as shim_b,
    ):
        for lun in range(len(pairs)):
            await arrays.create(lun)
        host_a = await shim_a.host("a")
        host_b = await shim_b.host("b")
        running = HandWrittenCluster(arrays, shim_a, shim_b, host_a, host_b)
        await running.split()
        try:
            yield running
        finally:
            host_a.close()
            host_b.close()
