"""The test of every stack of filters on a backing store: write through each method, and read through each other one.

A new store needs a test that calls :func:`check_stack` for ``each_stack``. A new filter needs a layer in ``LAYERS``.
"""

import asyncio
import os
import random
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from unittest.mock import patch

import pytest

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.snapshot import SnapshotExport
from storage_model.volume import MAX_STATUS_EXTENTS
from target.array.snapshots.snapshot_exports import ExportedVolume
from target.emulator.faults.write_cache import WriteCache
from target.replication.data_path.paired_volume import PairedVolume
from target.snapshots.array_snapshots import ArraySnapshots
from target.snapshots.backed_volume import BackedVolume
from target.snapshots.copy_on_write import measure_map
from target.snapshots.memory_store import MemorySideFiles
from target.testing.harness.waiting import wait_until
from target.volume import VolumeFilter
from target.volumes.encrypted_volume import EncryptedVolume, MemoryKey
from target.volumes.memory_volume import MemoryVolume
from tests.support.snapshot_storage import FakeCatalog, Power
from tests.support.two_sites.pairs import Pair

PAGE = 4096
USED_BYTES = 12 * REGION_BYTES
"""The least size of a store. Each write method has a region of its own, so that it makes the first write to it."""


# The write methods. Each returns the data that the range then has, or None if the volume has declined.


async def _complete(submit):
    """Return whether a batch was started, and its result."""
    future = asyncio.get_running_loop().create_future()
    if not submit(future.set_result):
        return False, None
    if isinstance(result := await future, Exception):
        raise result
    return True, result


def _halve(offset, data):
    return [(offset, data[:PAGE]), (offset + PAGE, data[PAGE:])]


async def write(volume, offset, data):
    await volume.write(offset, data)
    return data


async def write_fua(volume, offset, data):
    await volume.write(offset, data, fua=True)
    return data


async def write_now(volume, offset, data):
    return data if volume.write_now(_halve(offset, data)) else None


async def commit_now(volume, offset, data):
    await volume.flush()  # a disk accepts only a lone write
    return data if volume.commit_now([(offset, data)]) else None


async def unacknowledged(volume, offset, data):
    with volume.unacknowledged([(offset, len(data))]):
        await volume.write(offset, data)
        await volume.flush()
    return data


async def submit_writes(volume, offset, data):
    is_started, _ = await _complete(lambda done: volume.submit_writes(_halve(offset, data), done))
    return data if is_started else None


async def submit_writes_fua(volume, offset, data):
    is_started, _ = await _complete(lambda done: volume.submit_writes([(offset, data)], done, fua=True))
    return data if is_started else None


async def write_atomic(volume, offset, data):
    if not volume.has_atomic_writes:
        return None
    await volume.write_atomic(offset, data)
    await volume.erase_atomic_journal()
    return data


async def write_zeros(volume, offset, data):
    await volume.write_zeros(offset, len(data))
    return bytes(len(data))


async def unmap(volume, offset, data):
    if not await volume.skip_holes([(offset, offset + len(data))]):
        await volume.unmap(offset, len(data))
    return bytes(len(data))


WRITES = (
    write,
    write_fua,
    write_now,
    commit_now,
    unacknowledged,
    submit_writes,
    submit_writes_fua,
    write_atomic,
    write_zeros,
    unmap,
)


# The read methods. Each returns the data, or None if the volume has declined.


async def read(volume, offset, length):
    return await volume.read(offset, length)


async def read_now(volume, offset, length):
    return volume.read_now(offset, length)


async def readv_now(volume, offset, length):
    view = memoryview(bytearray(length))
    return view if volume.readv_now(offset, [view[:PAGE], view[PAGE:]]) else None


async def file_range_now(volume, offset, length):
    found = volume.file_range_now(offset, length)
    return None if found is None else os.pread(found.descriptor, found.length_bytes, found.offset_bytes)


async def submit_reads(volume, offset, length):
    is_started, result = await _complete(lambda done: volume.submit_reads([(offset, length)], done))
    return b"".join(result) if is_started else None


async def read_allocated(volume, offset, length):
    parts = await volume.read_allocated([(offset, offset + length)], is_uncached=False)
    if parts is None:
        return None
    data = bytearray(length)
    for start, part in parts:
        data[start - offset : start - offset + len(part)] = part
    return data


async def block_status(volume, offset, length, limit=MAX_STATUS_EXTENTS):
    """Read only the mapped extents, as a copy does."""
    data = b""
    while len(data) < length:
        for extent in await volume.block_status(offset + len(data), length - len(data), limit):
            assert extent.offset_bytes == offset + len(data)
            count = extent.length_bytes
            data += await volume.read(extent.offset_bytes, count) if extent.is_mapped else bytes(count)
    return data


async def single_block_status(volume, offset, length):
    """Request one extent at a time, as QEMU does."""
    return await block_status(volume, offset, length, limit=1)


READS = read, read_now, readv_now, file_range_now, submit_reads, read_allocated, block_status, single_block_status


# The layers. Each yields its volume on top of the given one, and then checks that no write has bypassed it.


async def _read_used(volume):
    return bytes(await volume.read(0, USED_BYTES))


class _Point:
    def __init__(self):
        self.data = random.Random(1).randbytes(USED_BYTES)

    async def scan(self, regions):
        return [(regions.start, regions.stop)]

    async def read(self, regions):
        return b"".join(self.data[each * REGION_BYTES : (each + 1) * REGION_BYTES] for each in regions)


@asynccontextmanager
async def promoted(below):
    point = _Point()
    volume = BackedVolume(below, MemoryVolume(measure_map(USED_BYTES)), "id", USED_BYTES, lambda: point, None)
    await volume.format()
    assert await _read_used(volume) == point.data
    yield volume

    written = await _read_used(volume)
    await volume.fill(range(USED_BYTES // REGION_BYTES))
    assert await _read_used(below) == written


@asynccontextmanager
async def _attach(below):
    snapshots = ArraySnapshots(FakeCatalog(Power(0)), lambda: 0.0, asyncio.sleep)
    yield snapshots, await snapshots.attach("v", below, MemorySideFiles())
    await snapshots.detach("v")


@asynccontextmanager
async def no_snapshot(below):
    async with _attach(below) as (_, volume):
        yield volume


@asynccontextmanager
async def snapshot(below):
    before = await _read_used(below)
    async with _attach(below) as (snapshots, volume):
        number = await snapshots.create(["v"], "v", "s")
        yield volume
        assert await volume.chain.read(number, 0, USED_BYTES) == before


@asynccontextmanager
async def export(below):
    before = await _read_used(below)
    async with _attach(below) as (snapshots, volume):
        number = await snapshots.create(["v"], "v", "s")
        await snapshots.export(number, {"v": SnapshotExport("host", 1, "serial", USED_BYTES)})
        (record,) = snapshots.table.list_records()
        yield ExportedVolume(record, below.block_length, volume.chain, volume.chain.overlays.get(number), lambda: "")
        assert await volume.chain.read(number, 0, USED_BYTES) == await _read_used(below) == before


@asynccontextmanager
async def encryption(below):
    key = MemoryKey()
    volume = EncryptedVolume(below, key)
    yield volume
    assert await _read_used(volume) != await _read_used(below)


@asynccontextmanager
async def write_cache(below):
    volume = WriteCache(below)
    yield volume

    # A write that the cache has not seen could not be undone.
    await volume.flush()
    before = await _read_used(volume)
    assert not volume.commit_now([(0, b"u" * PAGE)])
    for method in write, write_now, submit_writes, write_zeros:
        if await method(volume, 0, b"u" * 2 * PAGE) is not None:
            assert not volume.skip_flush(), method.__name__
        await volume.discard(None, lun=0)
        assert await _read_used(volume) == before, method.__name__


class _PairInRealTime(Pair):
    """A pair on stores with threads or servers, which rule out virtual time."""

    async def quiet(self):
        await wait_until(lambda: all(each.is_connected for each in self.replicas), what="the connection")

    async def until(self, state):
        await wait_until(lambda: {each.record.visible_state for each in self.replicas} == {state}, what=state.name)

    async def stop(self):
        await self.wire.close()
        for array in self.arrays:
            await array.stop()
        assert not self.wire.errors


@asynccontextmanager
async def p_vol(below):
    """Mirror the volume to one in memory. Each replica has its own snapshot filter."""
    pair = _PairInRealTime(quorum=False)
    pair.a.disk.volume = below
    pair.b.disk.volume = MemoryVolume(below.size_bytes)
    for site in pair.a, pair.b:
        site.identity = replace(site.identity, has_atomic_writes=site.disk.volume.has_atomic_writes)

    async with pair:
        await pair.mirror()
        yield pair.a.volume
        assert await _read_used(pair.b.disk.volume) == await _read_used(below)


class _Inverter(VolumeFilter):
    """A filter that stores the complement of each byte, and has only the mandatory methods."""

    _COMPLEMENT = bytes(range(255, -1, -1))

    async def read(self, offset_bytes, length_bytes):
        return bytes(await self.backing.read(offset_bytes, length_bytes)).translate(self._COMPLEMENT)

    async def write(self, offset_bytes, data, *, fua=False):
        await self.backing.write(offset_bytes, bytes(data).translate(self._COMPLEMENT), fua=fua)

    async def unmap(self, offset_bytes, length_bytes):
        await self.write_zeros(offset_bytes, length_bytes)


@asynccontextmanager
async def minimal_filter(below):
    yield _Inverter(below)


LAYERS = (
    (),
    (no_snapshot,),
    (snapshot,),
    (snapshot, encryption),
    (snapshot, write_cache),
    (no_snapshot, encryption, write_cache),
    (export,),
    (export, encryption),
    (p_vol,),
    (minimal_filter,),
)
"""The filters that an array can put on a store or on a promoted volume, from the bottom up."""
_STACKS = [*LAYERS, *((promoted, *each) for each in LAYERS)]
each_stack = pytest.mark.parametrize(
    "layers", _STACKS, ids=["+".join(layer.__name__ for layer in each) or "bare" for each in _STACKS]
)


async def check_stack(store, layers):
    """Test ``layers`` on ``store``. Return the names of the read and write methods that have not always declined."""
    await store.write(0, random.Random(2).randbytes(USED_BYTES), fua=True)

    async with AsyncExitStack() as stack:
        volume = store
        for layer in layers:
            volume = await stack.enter_async_context(layer(volume))

        accepted = await _check_data(volume)
        if export not in layers:  # it neither writes to the store, nor shares its state
            _check_state(store, volume)

    assert volume.has_fast_path or not accepted & {"read_now", "readv_now", "file_range_now", "write_now"}
    assert volume.has_batch_io or not accepted & {"submit_reads", "submit_writes", "submit_writes_fua"}
    return accepted


async def _check_data(volume):
    model = bytearray(await _read_used(volume))
    choices = random.Random(3)
    accepted = set()

    async def check_reads(start, after):
        for method in READS:
            if (data := await method(volume, start, 6 * PAGE)) is not None:
                assert bytes(data) == model[start : start + 6 * PAGE], f"{method.__name__} after {after}"
                accepted.add(method.__name__)

    # Descending, or a snapshot would copy the next regions ahead, and so hide a write that bypasses it.
    for index, method in enumerate(WRITES, 1):
        start = USED_BYTES - index * REGION_BYTES
        await check_reads(start, "no write")

        # A filter copies the region for the first write, and may let the second one take a shortcut.
        for offset in start + PAGE, start + 2 * PAGE:
            data = choices.randbytes(2 * PAGE)
            if (written := await method(volume, offset, data)) is None:
                written = await write(volume, offset, data)
            else:
                accepted.add(method.__name__)
            model[offset : offset + len(written)] = written
            await check_reads(start, method.__name__)

        is_started, _ = await _complete(volume.submit_flush)
        if not is_started:
            await volume.flush()

    assert await _read_used(volume) == model
    return accepted


def _check_state(store, volume):
    """Check that no layer hides the state of the store."""
    assert (volume.size_bytes, volume.block_length) == (store.size_bytes, store.block_length)
    for name in "is_stalled", "has_lost_writes", "needs_first_flush":
        assert not getattr(volume, name), name
        with patch.object(type(store), name, property(lambda _: True)):
            assert getattr(volume, name), name

    for name in "is_unmap_slow", "clear_lost_writes":
        with patch.object(store, name, return_value=True):
            assert getattr(volume, name)(), name
    with patch.object(store, "skip_flush", return_value=False):
        assert not volume.skip_flush() or isinstance(volume, PairedVolume)  # a pair knows that it has cached nothing
    with patch.object(store, "unacknowledged") as open_context:
        assert volume.unacknowledged([(PAGE, PAGE)]) is open_context.return_value
        open_context.assert_called_once_with([(PAGE, PAGE)])
    with patch.object(store, "watch_losses") as watch_losses:
        volume.watch_losses(print)
        watch_losses.assert_called_once_with(print)
