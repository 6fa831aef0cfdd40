"""A replication link of 40 Mbit/s that hosts at both sites saturate during a resync.

To print the shares: ``scripts/test --system -s tests/integration/replication/link/test_full_link.py``
"""

import asyncio
import os
import time
from collections import Counter
from pathlib import Path

import pytest

from storage_model.pair.states import PairState
from storage_model.protocol.pair_cdb import PairOut
from storage_model.standards.scsi_task import ScsiStatus
from target.testing.harness.waiting import wait_until
from tests.support.config_sections import PairSpec
from tests.support.hand_written_sites import ArrayUnderTest, HandWrittenSites
from tests.support.operated_array import BLOCK
from tests.support.witness_process import WitnessProcess

MIB = 1 << 20
LINK_BYTES_PER_SECOND = 5e6
QUEUE_DEPTH = 32
HOST_MIB = 2 * QUEUE_DEPTH
"""The part of the volume that hosts write. It stays in sync, or their writes would be left to the resync."""
VOLUME_MIB = HOST_MIB + 96
MEASURED_SECONDS = 15.0
MIN_SHARE = 0.15


class Hosts:
    """One host per site that keeps ``QUEUE_DEPTH`` writes of 1 MiB in flight. BUSY counts as a failure."""

    def __init__(self, arrays: HandWrittenSites) -> None:
        self.written: Counter[str] = Counter()
        self.failures: list[str] = []
        self._data = os.urandom(MIB)
        self.tasks = [
            asyncio.create_task(self._write_forever(array, first + number))
            for array, first in ((arrays.a, 0), (arrays.b, QUEUE_DEPTH))
            for number in range(QUEUE_DEPTH)
        ]

    async def _write_forever(self, array: ArrayUnderTest, mebibyte: int) -> None:
        for _ in range(mebibyte):  # start one by one, because the link's proxy runs in this event loop too
            await asyncio.sleep(0)
        while (outcome := await array.write(0, mebibyte * MIB // BLOCK, self._data)).status == ScsiStatus.GOOD:
            self.written[f"hosts at {array.site.upper()}"] += MIB
        self.failures.append(f"site {array.site}: status {outcome.status:02X}h, sense {outcome.sense.hex()}")


async def start_resync(arrays: HandWrittenSites) -> None:
    await arrays.create()
    await wait_until(lambda: is_failover_ready(arrays), within=60, what="an arbiter")
    await arrays.a.control(0, PairOut.SPLIT)
    data = os.urandom(MIB)
    for mebibyte in range(HOST_MIB, VOLUME_MIB):
        assert (await arrays.a.write(0, mebibyte * MIB // BLOCK, data)).status == ScsiStatus.GOOD
    arrays.cable.bytes_per_second = LINK_BYTES_PER_SECOND
    await arrays.a.control(0, PairOut.RESYNC)
    await arrays.b.until(0, PairState.COPY)


async def is_failover_ready(arrays: HandWrittenSites) -> bool:
    return bool((await arrays.a.status(0)).arbiter)


async def measure_shares(arrays: HandWrittenSites, hosts: Hosts) -> dict[str, float]:
    begun = time.monotonic()
    dirty = (await arrays.a.status(0)).differing_bytes
    written = hosts.written.copy()
    await asyncio.sleep(MEASURED_SECONDS)
    carried = {name: count - written[name] for name, count in hosts.written.items()}
    carried["resync"] = dirty - (await arrays.a.status(0)).differing_bytes
    return {name: count / (time.monotonic() - begun) / LINK_BYTES_PER_SECOND for name, count in carried.items()}


@pytest.mark.slow
async def test_both_sites_and_the_resync_share_a_full_link_and_a_split_completes(tmp_path: Path) -> None:
    async with WitnessProcess(tmp_path) as witness:
        await witness.until_serving()
        spec = PairSpec("data0", size=f"{VOLUME_MIB}MiB", active_active=True)
        async with HandWrittenSites(tmp_path, (spec,), witnesses=witness.urls) as arrays:
            await start_resync(arrays)
            hosts = Hosts(arrays)
            try:
                await wait_until(
                    lambda: len(hosts.written) == 2 or hosts.failures, within=60, what="a write at each site"
                )
                shares = await measure_shares(arrays, hosts)
                print("\n" + ", ".join(f"{name}: {share:.0%}" for name, share in shares.items()))
                assert not hosts.failures
                assert min(shares.values()) >= MIN_SHARE
                begun = time.monotonic()
                await arrays.a.control(0, PairOut.SPLIT)
                print(f"split: {time.monotonic() - begun:.2f} s")
            finally:
                for task in hosts.tasks:
                    task.cancel()
                await asyncio.gather(*hosts.tasks, return_exceptions=True)
