"""Hosts that write more than the link can carry. Each host must get a share, and no command may fail."""

import asyncio
from collections import Counter

from initiator_shim.initiator.session_errors import SessionError
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.timeouts import HOST_COMMAND_TIMEOUT_SECONDS
from tests.campaigns.simulation.arrays import LUNS, PORTAL, REGIONS, SimulatedArray
from tests.campaigns.simulation.cli_operator import CliOperator
from tests.campaigns.simulation.clients import Client
from tests.campaigns.simulation.disks import BLOCK, numbered
from tests.campaigns.simulation.event_loop import Process
from tests.campaigns.simulation.features import BULK
from tests.campaigns.simulation.invariants import Invariant
from tests.campaigns.simulation.multipath import Verdict, judge
from tests.campaigns.simulation.sites import SimulatedSites
from tests.support.cdbs import write_cdb

_WARM_UP_SECONDS = 8.0
_MEASURED_SECONDS = 24.0
"""Long enough for a full queue of writes to complete, because the pieces of large writes are interleaved."""
_MIN_SHARE = 0.1
"""The share of the link's bandwidth that the host at each site must get."""


async def saturate_link(sites: SimulatedSites, operator: CliOperator) -> None:
    """Saturate the link from both sites, with a random bandwidth, write size and queue depth. Then split the pair."""
    random = sites.random
    journal = sites.journal
    write_bytes = random.choice((1, 2, 4)) * REGION_BYTES
    depth = REGIONS[BULK] * REGION_BYTES // 2 // write_bytes // random.choice((1, 1, 4))
    rate = max(250e3, depth * write_bytes / random.uniform(2.0, 7.0))  # one host's queue takes that many seconds
    load = f"{rate / 1e6:.2f} MB/s, {depth} writes of {write_bytes >> 10} KiB in flight at each site"
    journal.fault("link full", load)
    for path in sites.link:
        path.bytes_per_second = rate
    written: Counter[str] = Counter()
    hosts = [_start_host(sites, array, write_bytes, depth, written) for array in sites.arrays]
    await asyncio.sleep(_WARM_UP_SECONDS)
    written.clear()
    await asyncio.sleep(_MEASURED_SECONDS)
    for array in sites.arrays:
        if (share := written[array.name] / rate / _MEASURED_SECONDS) < _MIN_SHARE:
            journal.violated(Invariant.FAIR_LINK, f"full link ({load}): the host at {array.name} got {share:.0%} of it")
    if (reply := await operator.run(random.choice(sites.arrays), f"pair split {BULK}")).status:
        journal.violated(Invariant.FAIR_LINK, f"full link ({load}): {reply.text}")
    for host in hosts:
        sites.network.kill(host, power=False)
    for path in sites.link:
        path.bytes_per_second *= 100


def _start_host(
    sites: SimulatedSites, array: SimulatedArray, write_bytes: int, depth: int, written: Counter[str]
) -> Process:
    """Start a host that keeps ``depth`` writes in flight in its half of the volume, and counts the written bytes."""
    name = f"writer-{array.name[-1]}"
    blocks = write_bytes // BLOCK
    client = Client(f"iqn.2026-11.org.pairvol:{name}", bytes.fromhex("00023d000001"), array.name, PORTAL)
    first = sites.arrays.index(array) * depth

    async def write_forever(slot: int) -> None:
        cdb = write_cdb(slot * blocks, blocks)
        data = numbered(slot + 1, blocks)
        while True:
            try:
                verdict = judge(await client.execute(LUNS[BULK], cdb, data, 0, HOST_COMMAND_TIMEOUT_SECONDS))
            except SessionError:
                verdict = Verdict.PATH_FAILED
            sites.journal.note(name, "writes slot", slot, verdict.name)
            if verdict is Verdict.GOOD:
                written[array.name] += write_bytes
            elif verdict in (Verdict.NOT_EXECUTED, Verdict.RETRY):
                await asyncio.sleep(0.2)
            else:
                sites.journal.violated(
                    Invariant.FAIR_LINK, f"full link: a write at {array.name} failed: {verdict.name}"
                )
                return

    process = Process(name, sites.network.machine(name), sites.loop)
    for slot in range(first, first + depth):
        _ = process.start(write_forever(slot))
    return process
