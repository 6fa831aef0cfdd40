"""SIGKILL and restart of either array during replicated writes.

The pair must resync automatically and lose no acknowledged write. Every block is checked.
"""

import asyncio
import os
import re
import signal
import struct
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

import pytest

from initiator_shim.initiator.session_errors import SessionError
from initiator_shim.initiator.transport import IscsiSession
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.states import PairState
from storage_model.protocol.pair_cdb import PairOut
from storage_model.standards.scsi_cdb import OperationCode, encode_block_cdb
from target.replication.resync.copy_task import MAX_CHUNKS_IN_FLIGHT
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import TEST_UNIT_READY, write_cdb
from tests.support.config_sections import PairSpec
from tests.support.hand_written_sites import ArrayUnderTest, HandWrittenSites
from tests.support.operated_array import BLOCK

pytestmark = pytest.mark.sample("none")

WORKERS = 8
BLOCKS_EACH = 512
RECORD = struct.Struct("!8sQQ")


def record(lba: int, sequence: int) -> bytes:
    return RECORD.pack(b"pairvol!", lba, sequence).ljust(BLOCK, b"\xa5")


@dataclass
class Writer:
    """Concurrent writer of numbered records across the volume, which tracks the acknowledged ones."""

    acknowledged: dict[int, int] = field(default_factory=dict)
    attempted: dict[int, int] = field(default_factory=dict)
    count: int = 0

    async def run(self, session: IscsiSession) -> None:
        """Write until the session fails or a write is rejected."""
        await asyncio.gather(*(self._work(session, worker) for worker in range(WORKERS)))

    async def _work(self, session: IscsiSession, worker: int) -> None:
        step = 0
        while True:
            # A stride of 37 spreads consecutive records over regions and revisits each block.
            lba = worker * BLOCKS_EACH + step * 37 % BLOCKS_EACH
            step += 1
            sequence = self.attempted.get(lba, 0) + 1
            self.attempted[lba] = sequence
            try:
                outcome = await session.execute(0, write_cdb(lba, 1), record(lba, sequence), timeout=10)
            except SessionError:
                return
            if outcome.status != 0:
                return
            self.acknowledged[lba] = sequence
            self.count += 1

    def check(self, content: bytes) -> int:
        """Assert that each block holds its last acknowledged record or a later one. Return the number of blocks."""
        for lba, acknowledged in self.acknowledged.items():
            magic, at, sequence = RECORD.unpack_from(content, lba * BLOCK)
            assert (magic, at) == (b"pairvol!", lba), f"block {lba}: acknowledged record {acknowledged} is gone"
            assert acknowledged <= sequence <= self.attempted[lba], f"block {lba}: {sequence}, not {acknowledged}"
        return len(self.acknowledged)


async def read_all(array: ArrayUnderTest) -> bytes:
    content = bytearray()
    for lba in range(0, WORKERS * BLOCKS_EACH, 256):
        content += (await array.read(0, lba, 256)).data_in
    return bytes(content)


async def one_crash(arrays: HandWrittenSites, victim: ArrayUnderTest, writer: Writer) -> None:
    """Kill ``victim`` with writes in flight, restart it, and check every block on both arrays."""
    session = await arrays.a.connect("iqn.2026-11.org.pairvol:writer")
    await session.execute(0, TEST_UNIT_READY)
    goal = writer.count + 300
    writing = asyncio.create_task(writer.run(session))
    await wait_until(lambda: writer.count >= goal, within=30, what="300 records acknowledged")
    await victim.kill()
    if victim is arrays.b:
        more = writer.count + 100  # fence level never: the P-VOL keeps accepting writes
        await wait_until(lambda: writer.count >= more, within=30, what="100 more records without the other array")
    session.close()
    await writing
    await victim.start()
    await arrays.linked()
    writer.check(await read_all(arrays.a))
    await arrays.mirroring()
    assert arrays.equal()
    assert writer.check(await read_all(arrays.b)) > 100


@pytest.mark.slow
@pytest.mark.parametrize("victim", ["P-VOL's array", "S-VOL's array"])
async def test_no_acknowledged_write_is_lost(tmp_path: Path, victim: str) -> None:
    async with HandWrittenSites(tmp_path, [PairSpec("data", size="2MiB")]) as arrays:
        await arrays.create()
        writer = Writer()
        for _ in range(3):
            await one_crash(arrays, arrays.a if victim.startswith("P") else arrays.b, writer)


@pytest.mark.slow
async def test_s_vol_has_every_acknowledged_write_when_the_p_vol_array_is_killed(tmp_path: Path) -> None:
    """Replication is synchronous, so the S-VOL's file is checked without any resync."""
    async with HandWrittenSites(tmp_path, [PairSpec("data", size="2MiB", fence="data")]) as arrays:
        await arrays.create()
        writer = Writer()
        session = await arrays.a.connect("iqn.2026-11.org.pairvol:writer")
        await session.execute(0, TEST_UNIT_READY)
        writing = asyncio.create_task(writer.run(session))
        await wait_until(lambda: writer.count >= 500, within=30, what="500 records acknowledged")
        await arrays.a.kill()
        await writing
        assert writer.check(arrays.b.file("data")) > 100


@pytest.mark.slow
async def test_interrupted_initial_copy_resumes(tmp_path: Path) -> None:
    """Killing the S-VOL's array during the initial copy gives PSUE. The rest is copied after its restart."""
    async with HandWrittenSites(tmp_path, [PairSpec("data", size="64MiB")]) as arrays:
        for lba in range(0, 64 << 11, 2048):
            await arrays.a.write(0, lba, lba.to_bytes(4, "big") * (1 << 18))
        await arrays.a.control(0, PairOut.CREATE)
        await arrays.b.kill()
        left = await arrays.a.until(0, PairState.PSUE)
        await arrays.b.start()
        await arrays.linked()
        assert 0 < left.differing_bytes <= 64 << 20
        await arrays.mirroring()
        assert arrays.equal()


@pytest.mark.slow
@pytest.mark.parametrize("victim", ["P-VOL's array", "S-VOL's array"])
async def test_crash_during_resync_resumes_from_the_last_checkpoint(tmp_path: Path, victim: str) -> None:
    """The array is killed 2 s into a 3 s resync. Regions copied before the checkpoint at 1 s are not sent again."""
    regions = 192 * 16
    async with HandWrittenSites(tmp_path, [PairSpec("data", size="192MiB", copy_rate="64MiB")]) as arrays:
        await arrays.create()  # instant, because the volume is sparse
        await arrays.a.control(0, PairOut.SPLIT)
        for lba in range(0, 192 << 11, 2048):
            await arrays.a.write(0, lba, lba.to_bytes(4, "big") * (1 << 18))
        await arrays.a.control(0, PairOut.RESYNC)

        async def past_the_first_checkpoint() -> bool:
            return (await arrays.a.status(0)).differing_bytes < 64 << 20

        await wait_until(past_the_first_checkpoint, within=30, what="two thirds of it copied")
        died = arrays.a if victim.startswith("P") else arrays.b
        await died.kill()
        if died is arrays.b:
            await arrays.a.until(0, PairState.PSUE)
        await died.start()
        await arrays.linked()
        await arrays.mirroring()
        assert arrays.equal()
        copies = re.findall(r"(\d+) bytes sent, .* for (\d+) regions", arrays.a.log)
        sent, repeated = (int(figure) for figure in copies[-1])
        assert 0 < repeated <= regions - 1024

        # The kill can end the write of each chunk within a region, of which only the missing blocks are then sent.
        partial_regions = MAX_CHUNKS_IN_FLIGHT if died is arrays.b else 0
        assert repeated - partial_regions <= sent / (64 << 10) <= repeated


@pytest.mark.slow
async def test_write_intent_log_is_empty_once_idle_and_after_a_clean_stop(tmp_path: Path) -> None:
    async with HandWrittenSites(tmp_path, [PairSpec("data", size="2MiB")]) as arrays:
        await arrays.create()

        def is_log_empty() -> bool:
            return not any((arrays.a.state / "data.bitmap").read_bytes())

        await arrays.a.write(0, 0, record(0, 1))
        assert not is_log_empty()
        await wait_until(is_log_empty, within=60, what="an empty write-intent log")
        await arrays.a.write(0, 0, record(0, 2))
        await arrays.a.stop()
        assert is_log_empty()


@pytest.mark.slow
async def test_resync_after_scattered_writes_to_4_tib_and_a_crash_compares_little(tmp_path: Path) -> None:
    """The last write reaches only the P-VOL, so the resync must still find its region."""
    *lbas, last_lba = Random(1).sample(range((4 << 40) // BLOCK), 240)

    async with HandWrittenSites(tmp_path, [PairSpec("data", size="4TiB")]) as arrays:

        async def write(lba: int) -> None:
            cdb = encode_block_cdb(OperationCode.WRITE_16, lba, 1)
            assert (await arrays.a.execute(0, cdb, record(lba, 1))).status == 0

        await arrays.create()
        for lba in lbas:
            await write(lba)
        await arrays.b.kill()
        await write(last_lba)
        await arrays.a.kill()
        await arrays.b.start()
        await arrays.a.start()
        await arrays.a.until(0, PairState.PAIR, within=120)
        await arrays.b.until(0, PairState.PAIR)
        compared_bytes = int(re.findall(r"comparing (\d+) dirty regions", arrays.a.log)[-1]) * REGION_BYTES
        print(f"the resync compared {compared_bytes / (1 << 30):.1f} GiB")
        assert compared_bytes < 5 << 30
        for lba in (*lbas, last_lba):
            outcome = await arrays.b.execute(0, encode_block_cdb(OperationCode.READ_16, lba, 1), b"", BLOCK)
            assert outcome.data_in == record(lba, 1)


async def test_restart_of_the_primary_fails_no_command_of_a_host_with_one_path(tmp_path: Path) -> None:
    async with HandWrittenSites(tmp_path, [PairSpec("data", fence="data")]) as arrays:
        await arrays.create()
        await arrays.a.kill()
        os.kill(arrays.b.process.pid, signal.SIGSTOP)
        try:
            await arrays.a.start()
            writing = asyncio.create_task(arrays.a.write(0, 0, b"n" * BLOCK))
            await asyncio.wait([writing], timeout=0.2)  # time for a wrong answer
            assert not writing.done()
        finally:
            os.kill(arrays.b.process.pid, signal.SIGCONT)
        assert (await writing).status == 0
