"""The copying of a snapshot's data back to its volume, for a restore. [C]

The catalog alone cannot show that a volume is half restored, because it may come from a backup that was taken during
the restore. The volume therefore shows it too: the last block that will change is first overwritten with a *marker*,
and is restored when all other blocks are durable. If the catalog predates the marker, a digest of the old data in
the marker's region tells a restore that has not begun from one that has finished.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from hashlib import sha256
from itertools import islice, pairwise

from storage_model.pair.dirty_bitmap import REGION_BYTES, DirtyBitmap
from storage_model.pair.zeros import find_zero_mask, split_at_zeros
from storage_model.snapshot import RestoreSize, SnapshotRecord
from storage_model.volume import Buffer, VolumeError
from target.snapshots.interfaces import RegionLost, VolumeSnapshots
from target.snapshots.write_streams import MAX_AHEAD_REGIONS
from target.volume import Volume

_STEP_BYTES = 64 * REGION_BYTES
_MAX_STATUS_BYTES = 1 << 30


@dataclass(frozen=True, slots=True)
class Marker:
    """The block at ``offset_bytes``, filled with a ``token`` of 32 bytes that identifies one restore."""

    offset_bytes: int
    token: bytes

    async def write(self, volume: Volume) -> None:
        """Durably mark ``volume`` as half restored."""
        await volume.write(self.offset_bytes, self.token * (volume.block_length // len(self.token)))
        await volume.flush()

    async def is_in(self, volume: Volume) -> bool:
        """Return True if ``volume`` has the marker, or the rest of it after a torn write."""
        if self.offset_bytes >= volume.size_bytes:
            return False
        return self.token in bytes(await volume.read(self.offset_bytes, volume.block_length))


def find_marker(record: SnapshotRecord) -> Marker | None:
    """Return the marker of the restore of a snapshot, or None if it has none that changes its volume."""
    if record.restore is None or record.restore.marker_offset_bytes is None:
        return None
    token = sha256(f"pairvol restore {record.number} {record.created_at!r}".encode()).digest()
    return Marker(record.restore.marker_offset_bytes, token)


async def measure_changes(
    snapshots: VolumeSnapshots, changes: Iterable[tuple[int, int]], base: Volume, stored_bytes: int
) -> RestoreSize:
    """Return the effect of overwriting the ranges ``changes`` of ``base``. At most ``stored_bytes`` get data."""
    changed = 0
    unmapped = 0  # holes, which the restore may allocate
    overwritten = 0  # whole regions that have data
    copied = 0  # those of them that a snapshot must preserve first
    counted_to = 0  # the end of the last counted region, because several extents can share one

    for start, length in _split(changes, _MAX_STATUS_BYTES):
        changed += length
        end = start + length
        while start < end:
            for extent in await base.block_status(start, end - start):
                extent_end = extent.offset_bytes + extent.length_bytes
                start = extent_end  # block_status may cover only a part of the range
                if not extent.is_mapped:
                    unmapped += extent.length_bytes
                    continue

                first = max(counted_to, extent.offset_bytes - extent.offset_bytes % REGION_BYTES)
                regions = range(first, extent_end, REGION_BYTES)
                counted_to = first + len(regions) * REGION_BYTES
                overwritten += len(regions) * REGION_BYTES
                if regions and not snapshots.is_preserved(first, extent_end - first):
                    copied += REGION_BYTES * sum(not snapshots.is_preserved(each, 1) for each in regions)

    return RestoreSize(changed, min(unmapped, stored_bytes), overwritten, copied)


async def choose_marker(snapshots: VolumeSnapshots, record: SnapshotRecord, base: Volume) -> tuple[int | None, str]:
    """Return the byte offset for the marker, whose data is then preserved, and the digest of the old data there.

    The offset is None if the restore changes nothing.
    """
    if not (changes := await snapshots.list_changes(record.number)):
        return None, ""

    # The last regions may have been copied ahead and never written. Their digest would prove nothing.
    for end in islice(_list_region_ends_backwards(changes), MAX_AHEAD_REGIONS + 1):
        if digest := await _digest_old_data(snapshots, record, base, end - base.block_length):
            break
    else:
        end = sum(changes[-1])

    offset_bytes = end - base.block_length
    await snapshots.preserve([(offset_bytes, base.block_length)])
    return offset_bytes, digest


def _list_region_ends_backwards(changes: Sequence[tuple[int, int]]) -> Iterator[int]:
    """Yield the byte offset at which the changed part of each region ends, from the last region to the first."""
    for start, length in reversed(changes):
        for region in reversed(DirtyBitmap.regions(start, length)):
            yield min((region + 1) * REGION_BYTES, start + length)


async def digest_marker_region(base: Volume, offset_bytes: int) -> str:
    """Return the digest of the region that ends with the marker at ``offset_bytes``, or "" if it is unreadable."""
    try:
        return sha256(await base.read(*_locate_marker_region(base, offset_bytes))).hexdigest()
    except VolumeError:
        return ""


async def _digest_old_data(snapshots: VolumeSnapshots, record: SnapshotRecord, base: Volume, offset_bytes: int) -> str:
    """Like :func:`digest_marker_region`, but return "" if the restore of ``record`` leaves that region as it is."""
    start, length_bytes = _locate_marker_region(base, offset_bytes)
    restored: Buffer = b""
    if start < record.size_bytes:
        restored = await read_with_zeros(snapshots, record.number, start, min(length_bytes, record.size_bytes - start))
    digest = await digest_marker_region(base, offset_bytes)
    return "" if digest == sha256(bytes(restored).ljust(length_bytes, b"\0")).hexdigest() else digest


def _locate_marker_region(base: Volume, offset_bytes: int) -> tuple[int, int]:
    """Return the offset and the length in bytes of the marker's region, up to the end of the marker."""
    start = offset_bytes - offset_bytes % REGION_BYTES
    return start, offset_bytes + base.block_length - start


async def write_back(
    snapshots: VolumeSnapshots,
    number: int,
    size_bytes: int,
    base: Volume,
    on_progress: Callable[[int], None],
    marker_offset_bytes: int | None,
) -> None:
    """Make ``base`` equal to a snapshot of ``size_bytes``, and flush it. If it has grown since, unmap the rest.

    The block at ``marker_offset_bytes`` marks the volume as half restored, and so is restored last.
    """

    async def copy(start: int, end: int) -> None:
        await snapshots.preserve([(start, end - start)])  # for the newer snapshots
        if start < size_bytes:
            await _write_sparse(base, start, await read_with_zeros(snapshots, number, start, end - start))
        else:
            await base.unmap(start, end - start)

    changes = await snapshots.list_changes(number)
    marker_start = base.size_bytes if marker_offset_bytes is None else marker_offset_bytes
    marker_end = marker_start + base.block_length

    # Restore everything except the marker's block, and make it durable.
    unyielded_bytes = 0
    async for start, length, is_needed in _list_steps(changes, size_bytes, base):
        end = start + length
        if is_needed and start < marker_start:
            await copy(start, min(end, marker_start))
        if is_needed and end > marker_end:
            await copy(max(start, marker_end), end)
        on_progress(length)

        unyielded_bytes += length
        if unyielded_bytes >= _STEP_BYTES:  # I/O in the page cache never suspends
            unyielded_bytes = 0
            await asyncio.sleep(0)

    await base.flush()

    # Restore the marker's block with the rest of its region, because one block may be too small for a hole.
    if marker_offset_bytes is not None:
        start = marker_start - marker_start % REGION_BYTES
        if marker_start >= size_bytes:  # the marker is beyond the snapshot's end, which one copy must not span
            start = max(start, size_bytes)
        await copy(start, marker_end)
        await base.flush()


async def _list_steps(
    changes: Iterable[tuple[int, int]], size_bytes: int, base: Volume
) -> AsyncIterator[tuple[int, int, bool]]:
    """Yield the offset and the length of each step of a restore, and whether it must be written.

    A hole beyond the snapshot's ``size_bytes`` is right already, unless it may hide a lost write.
    """
    for start, length in changes:
        end = start + length
        while start < end:
            hole_bytes = 0
            if start >= size_bytes and not base.has_lost_writes:
                first, *_ = await base.block_status(start, min(end - start, _MAX_STATUS_BYTES), limit=1)
                hole_bytes = 0 if first.is_mapped else first.length_bytes

            step_bytes = hole_bytes or min(_STEP_BYTES, end - start)
            yield start, step_bytes, not hole_bytes
            start += step_bytes


async def read_with_zeros(
    snapshots: VolumeSnapshots,
    number: int,
    offset_bytes: int,
    length_bytes: int,
    on_lost: Callable[[int], None] = lambda region: None,
) -> Buffer:
    """Read from a snapshot. Its lost regions read as zeros, and are passed to ``on_lost``."""
    try:
        return await snapshots.read(number, offset_bytes, length_bytes)
    except RegionLost:
        regions = DirtyBitmap.regions(offset_bytes, length_bytes)

    if len(regions) == 1:
        on_lost(regions.start)
        return bytes(length_bytes)

    # Read each region by itself, to find the lost ones.
    edges = [offset_bytes, *(each * REGION_BYTES for each in regions[1:]), offset_bytes + length_bytes]
    return b"".join(
        [await read_with_zeros(snapshots, number, low, high - low, on_lost) for low, high in pairwise(edges)]
    )


def _split(ranges: Iterable[tuple[int, int]], step_bytes: int) -> Iterator[tuple[int, int]]:
    for offset_bytes, length_bytes in ranges:
        for start in range(offset_bytes, offset_bytes + length_bytes, step_bytes):
            yield start, min(step_bytes, offset_bytes + length_bytes - start)


async def _write_sparse(base: Volume, offset_bytes: int, data: Buffer) -> None:
    for run, is_zero in split_at_zeros(find_zero_mask(data), len(data)):
        if is_zero:
            await base.unmap(offset_bytes + run.start, len(run))
        else:
            await base.write(offset_bytes + run.start, memoryview(data)[run.start : run.stop])
