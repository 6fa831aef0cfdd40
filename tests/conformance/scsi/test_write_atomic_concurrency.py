"""WRITE ATOMIC is isolated from concurrent reads and writes: no command sees a partial write (SBC-4 4.29.3.2)."""

import asyncio

import pytest

from storage_model.standards.scsi_cdb import OperationCode as Code
from storage_model.standards.scsi_cdb import encode_block_cdb
from storage_model.standards.scsi_task import ScsiStatus, TaskAttribute
from target.volumes.memory_volume import MemoryVolume
from tests.conformance.scsi.bench import BLOCK, BLOCKS, make_bench

READ = encode_block_cdb(Code.READ_16, 0, 4)
OLD = b"o" * 2048
NEW = b"n" * 2048
WRITE_ATOMIC = bytes((0x9C, 0)) + bytes(8) + b"\0\0\0\x04\0\0"


class TornVolume(MemoryVolume):
    """A volume that splits reads and atomic writes in two and yields to the event loop between the halves."""

    def __init__(self) -> None:
        super().__init__(BLOCKS * BLOCK, BLOCK)
        self.read_turns = self.write_turns = 1
        self.half = asyncio.Event()
        """Set when an atomic write has written its first half."""

    async def read(self, offset_bytes, length_bytes):
        first = bytes(await super().read(offset_bytes, length_bytes // 2))
        for _ in range(self.read_turns):
            await asyncio.sleep(0)
        return first + await super().read(offset_bytes + len(first), length_bytes - len(first))

    async def write_atomic(self, offset_bytes, data):
        half = len(data) // 2
        await super().write(offset_bytes, data[:half])
        self.half.set()
        for _ in range(self.write_turns):
            await asyncio.sleep(0)
        await super().write(offset_bytes + half, data[half:])


SLOW = 20


@pytest.fixture
def volume():
    return TornVolume()


@pytest.fixture
def bench(volume):
    return make_bench(volume)


async def test_read_during_atomic_write_returns_the_new_data(bench, volume):
    volume.write_turns = SLOW
    await bench.good(encode_block_cdb(Code.WRITE_16, 0, 4), OLD)
    writing = asyncio.create_task(bench.run(WRITE_ATOMIC, NEW))
    await volume.half.wait()
    assert await bench.good(READ, nexus=bench.nexus_b) == NEW
    assert (await writing).status is ScsiStatus.GOOD


async def test_first_atomic_write_waits_for_an_earlier_read(bench, volume):
    """Reads are not serialized until the LU's first atomic write, so that write must wait for reads in flight."""
    volume.read_turns = SLOW
    await bench.good(encode_block_cdb(Code.WRITE_16, 0, 4), OLD)
    reading = asyncio.create_task(bench.good(READ))
    await asyncio.sleep(0)
    await bench.good(WRITE_ATOMIC, NEW, nexus=bench.nexus_b)
    assert await reading == OLD


async def test_later_atomic_write_waits_for_an_earlier_read(bench, volume):
    volume.read_turns = SLOW
    await bench.good(WRITE_ATOMIC, OLD)
    reading = asyncio.create_task(bench.good(READ))
    await asyncio.sleep(0)
    await bench.good(WRITE_ATOMIC, NEW, nexus=bench.nexus_b)
    assert await reading == OLD


async def test_verify_during_atomic_write_sees_the_new_data(bench, volume):
    volume.write_turns = SLOW
    await bench.good(encode_block_cdb(Code.WRITE_16, 0, 4), OLD)
    writing = asyncio.create_task(bench.run(WRITE_ATOMIC, NEW))
    await volume.half.wait()
    await bench.good(encode_block_cdb(Code.VERIFY_16, 0, 4, 0x02), NEW)
    await writing


async def test_write_during_atomic_write_waits_for_it(bench, volume):
    volume.write_turns = SLOW
    writing = asyncio.create_task(bench.run(WRITE_ATOMIC, NEW))
    await volume.half.wait()
    await bench.good(encode_block_cdb(Code.WRITE_16, 0, 4), OLD, nexus=bench.nexus_b)
    assert writing.done()
    assert await bench.good(READ) == OLD


async def test_concurrent_atomic_writes_do_not_interleave(bench):
    """These are the LU's first atomic writes, which must also agree on an order between themselves."""
    outcomes = await asyncio.gather(
        bench.run(WRITE_ATOMIC, OLD), bench.run(WRITE_ATOMIC, NEW, bench.nexus_b), bench.good(READ), bench.good(READ)
    )
    assert [outcome.status for outcome in outcomes[:2]] == [ScsiStatus.GOOD] * 2
    for seen in outcomes[2:]:
        assert seen in (bytes(2048), OLD, NEW)
    assert await bench.good(READ) in (OLD, NEW)


async def test_ordered_atomic_write_does_not_wait_for_later_commands(bench, volume):
    """SAM-5 8.7: later tasks wait for an ORDERED task, so waiting for them would deadlock."""
    volume.read_turns = SLOW
    reading = asyncio.create_task(bench.good(READ))
    await asyncio.sleep(0)
    ordered = bench.task(WRITE_ATOMIC, NEW)
    ordered.attribute = TaskAttribute.ORDERED
    writing = asyncio.create_task(bench.server.execute(ordered))
    await asyncio.sleep(0)
    behind = asyncio.create_task(bench.good(READ, nexus=bench.nexus_b))
    async with asyncio.timeout(5):
        assert await reading == bytes(2048)
        assert (await writing).status is ScsiStatus.GOOD
        assert await behind == NEW


async def test_atomic_write_aborted_while_waiting_writes_nothing(bench, volume):
    """SAM-5 5.6."""
    volume.write_turns = SLOW
    first = asyncio.create_task(bench.run(WRITE_ATOMIC, OLD))
    await volume.half.wait()
    second = bench.task(WRITE_ATOMIC, NEW)
    waiting = asyncio.create_task(bench.server.execute(second))
    await asyncio.sleep(0)
    second.is_aborted = True
    await asyncio.gather(first, waiting)
    assert await bench.good(READ) == OLD


async def test_head_of_queue_atomic_write_does_not_wait_for_a_blocked_older_one(bench, volume):
    """SAM-5 8.7: HEAD OF QUEUE overtakes the tasks behind an ORDERED task, including another atomic write."""
    volume.read_turns = SLOW
    before = bench.task(READ)
    ordered = bench.task(READ)
    ordered.attribute = TaskAttribute.ORDERED
    older = bench.task(WRITE_ATOMIC, OLD)
    younger = bench.task(WRITE_ATOMIC, NEW)
    younger.attribute = TaskAttribute.HEAD_OF_QUEUE
    async with asyncio.timeout(5):
        outcomes = await asyncio.gather(*(bench.server.execute(task) for task in (before, ordered, older, younger)))
    assert [outcome.status for outcome in outcomes] == [ScsiStatus.GOOD] * 4
    assert await bench.good(READ) in (OLD, NEW)


async def test_head_of_queue_atomic_write_does_not_wait_for_a_blocked_ordered_task(bench, volume):
    """SAM-5 8.7: the ORDERED task waits for the older atomic write, which waits for the newer write's predecessors."""
    volume.read_turns = SLOW
    first = bench.task(READ)
    older = bench.task(WRITE_ATOMIC, OLD)
    ordered = bench.task(READ)
    younger = bench.task(WRITE_ATOMIC, NEW)
    first.attribute = ordered.attribute = TaskAttribute.ORDERED
    younger.attribute = TaskAttribute.HEAD_OF_QUEUE
    async with asyncio.timeout(5):
        outcomes = await asyncio.gather(*(bench.server.execute(task) for task in (first, older, ordered, younger)))
    assert [outcome.status for outcome in outcomes] == [ScsiStatus.GOOD] * 4
    assert outcomes[2].data_in in (OLD, NEW), "the ORDERED read must see at least the older write"
