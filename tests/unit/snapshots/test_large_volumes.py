"""The memory and the work for the snapshots of a volume depend on its changes, and not on its size."""

import asyncio
import tracemalloc
from collections.abc import Coroutine
from typing import Any
from unittest.mock import AsyncMock

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.snapshot import SnapshotKind, SnapshotRecord, SnapshotState
from target.snapshots.array_snapshots import ArraySnapshots
from target.snapshots.chain import SnapshotChain
from target.snapshots.memory_store import MemorySideFiles
from target.volumes.memory_volume import MemoryVolume
from tests.support.snapshot_storage import FakeCatalog, Power

SIZE = 1 << 40
DATA = b"d" * REGION_BYTES
# These lie across the edges of a sector of the side file, and of a page in memory.
CHANGES = [(region * REGION_BYTES, 2 * REGION_BYTES) for region in (4031, 4095, 8063, SIZE // REGION_BYTES - 2)]
RECORDS = [
    SnapshotRecord(number, "db", "db", f"s{number}", SnapshotKind.USER, SnapshotState.VALID, 0.0, SIZE)
    for number in (1, 2)
]


async def make_snapshots() -> tuple[MemoryVolume, MemorySideFiles]:
    """Return a volume and the side files of two snapshots, after which ``CHANGES`` were unmapped."""
    base = MemoryVolume(SIZE)
    store = MemorySideFiles()
    chain = SnapshotChain("db", base, store)
    for record in RECORDS:
        await chain.prepare(record)
        chain.activate(record.number)
    for offset_bytes, _ in CHANGES:
        await base.write(offset_bytes, 2 * DATA)
    await chain.preserve(CHANGES)
    await base.unmap(0, SIZE)
    return base, store


async def count_turns(work: Coroutine[Any, Any, object]) -> int:
    """Return the number of turns of the event loop that ``work`` takes."""
    task = asyncio.create_task(work)
    turns = 0
    while not task.done():
        await asyncio.sleep(0)
        turns += 1
    await task
    return turns


async def test_loaded_snapshots_take_memory_only_for_their_changes() -> None:
    chain = SnapshotChain("db", *await make_snapshots())

    tracemalloc.start()
    await chain.open(RECORDS, AsyncMock())
    kept_bytes, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()

    assert kept_bytes < 1 << 20  # dense bitmaps would take 4 MiB
    assert await chain.list_changes(1) == CHANGES
    assert chain.get_used_bytes(2) == 8 * REGION_BYTES


async def test_merge_and_restore_skip_the_unchanged_parts() -> None:
    base, store = await make_snapshots()
    chain = SnapshotChain("db", base, store)
    await chain.open(RECORDS, AsyncMock())

    assert await chain.measure_merge(2) == 8 * REGION_BYTES
    assert await count_turns(chain.merge(2)) < 10
    assert await count_turns(chain.check_restore(1)) < 10
    assert await count_turns(chain.restore(1, lambda _: None)) < 10
    assert [await base.read(*each) for each in CHANGES] == [2 * DATA] * len(CHANGES)


async def test_long_operations_on_cached_data_let_the_event_loop_run() -> None:
    async def write_all(data: bytes) -> None:
        for offset_bytes in offsets:
            await volume.write(offset_bytes, data)

    async def read_all() -> set[bytes]:
        return {bytes(await volume.read(offset_bytes, 512)) for offset_bytes in offsets}

    size_bytes = 300 << 30  # more than one step of the bitmap's format and load
    offsets = [*range(0, 1280 * REGION_BYTES, 2 * REGION_BYTES), *range(2 << 30, size_bytes, 2 << 30), size_bytes - 512]
    snapshots = ArraySnapshots(FakeCatalog(Power(0)), lambda: 0.0, lambda _: asyncio.sleep(0))
    disk = MemoryVolume(size_bytes)
    store = MemorySideFiles()
    volume = await snapshots.attach("v", disk, store)
    older, newer = [await snapshots.create(["v"], "v", name) for name in "12"]
    await write_all(DATA[:512])
    volume = await snapshots.attach("v", disk, store)
    scan_turns = await count_turns(volume.chain.list_changes(older))
    assert scan_turns > 100
    assert await count_turns(volume.chain.merge(newer)) >= scan_turns + 10
    assert await count_turns(volume.chain.check_restore(older)) >= scan_turns + 10
    assert await count_turns(volume.chain.restore(older, lambda _: None)) >= scan_turns + 10
    assert await read_all() == {bytes(512)}


async def test_restore_of_a_grown_volume_writes_only_where_the_added_part_has_data(monkeypatch) -> None:
    snapshots = ArraySnapshots(FakeCatalog(Power(0)), lambda: 0.0, lambda _: asyncio.sleep(0))
    disk = MemoryVolume(1 << 20)
    volume = await snapshots.attach("v", disk, MemorySideFiles())
    small = await snapshots.create(["v"], "v", "small")
    await disk.grow(1 << 30)
    await disk.write(500 << 20, DATA)
    grown = await snapshots.create(["v"], "v", "grown")

    steps: list[int] = []
    await volume.chain.restore(small, steps.append)

    assert disk.used_bytes == 0
    assert sum(steps) == (1 << 30) - (1 << 20)
    assert await volume.chain.list_changes(grown) == [(500 << 20, 4 << 20)]
    assert await volume.chain.read(grown, 500 << 20, len(DATA)) == DATA

    # A lost write may be in any hole.
    await snapshots.delete(grown)
    monkeypatch.setattr(MemoryVolume, "has_lost_writes", True)
    vars(disk).update(clear_lost_writes=lambda: True, unmap=(unmap := AsyncMock()))
    await volume.chain.restore(small, lambda _: None)
    assert sum(call.args[1] for call in unmap.await_args_list) == sum(steps)
