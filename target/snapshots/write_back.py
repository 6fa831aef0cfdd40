"""The copying of a snapshot's data back to its volume, for a restore. [C]"""

import asyncio
from collections.abc import Callable

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.zeros import find_zero_mask, split_at_zeros
from storage_model.volume import Buffer, Volume
from target.snapshots.interfaces import VolumeSnapshots

_STEP_BYTES = 64 * REGION_BYTES


async def write_back(
    snapshots: VolumeSnapshots, number: int, size_bytes: int, base: Volume, on_progress: Callable[[int], None]
) -> None:
    """Make ``base`` equal to a snapshot of ``size_bytes``, and flush it. If it has grown since, unmap the rest."""
    unyielded_bytes = 0
    for offset_bytes, length_bytes in await snapshots.list_changes(number):
        for start in range(offset_bytes, offset_bytes + length_bytes, _STEP_BYTES):
            length = min(_STEP_BYTES, offset_bytes + length_bytes - start)
            await snapshots.preserve(start, length)  # for the newer snapshots
            if start < size_bytes:
                await _write_sparse(base, start, await snapshots.read(number, start, length))
            else:
                await base.unmap(start, length)
            on_progress(length)
            if (unyielded_bytes := unyielded_bytes + length) >= _STEP_BYTES:  # I/O in the page cache never suspends
                unyielded_bytes = 0
                await asyncio.sleep(0)
    await base.flush()


async def _write_sparse(base: Volume, offset_bytes: int, data: Buffer) -> None:
    for run, is_zero in split_at_zeros(find_zero_mask(data), len(data)):
        if is_zero:
            await base.unmap(offset_bytes + run.start, len(run))
        else:
            await base.write(offset_bytes + run.start, memoryview(data)[run.start : run.stop])
