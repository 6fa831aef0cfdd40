"""The store of a promoted volume, which reads the regions that it lacks from a recovery point. [C]

It lies between the snapshot filter and the backing store, so snapshots, backups and replication see a complete volume.
Nothing is ever written to the point. *Flattening* copies the remaining regions, like QEMU's ``block-stream``.

The map is a file of its own, so that the flattened store is an ordinary one. The regions that the store has use the
fast path.
"""

from asyncio import create_task, gather
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Protocol, override

from storage_model.errors import ErrorCode, UserError
from storage_model.pair.dirty_bitmap import REGION_BYTES, DirtyBitmap
from storage_model.snapshot import BATCH_REGIONS, MAX_SCAN_REGIONS
from storage_model.volume import Buffer, Extent, FileRange, MediumFailure, NotReady, Writes
from target.runtime.background_tasks import RunningTasks
from target.runtime.shielding import shield
from target.snapshots.copy_on_write import CopyOnWrite
from target.snapshots.interfaces import SideFileStore
from target.snapshots.side_file import count_regions
from target.volume import Volume

_MAGIC = b"PVBACK01"


class BackingPoint(Protocol):
    """One volume of a recovery point, in whole regions. The methods raise UserError or VolumeError."""

    async def scan(self, regions: range) -> list[tuple[int, int]]:
        """Return the first region and the end of each run that may have data, for up to ``MAX_SCAN_REGIONS``."""
        ...

    async def read(self, regions: list[int]) -> bytes:
        """Return the data of up to ``BATCH_REGIONS``. The code of the error for lost data is DAMAGED."""
        ...


class PointDamaged(MediumFailure):
    """The recovery point has lost a region that was to be read."""


class BackedVolume(CopyOnWrite):
    """The ``Volume`` of ``store`` over the first ``point_bytes`` of a point, with the abilities of ``store``.

    ``open_point`` returns the point, or raises VolumeError. ``identity`` tells this map from those of other stores and
    points. With a ``space_limit``, first writes leave as much space free as those to an export do.
    """

    def __init__(
        self,
        store: Volume,
        map_file: Volume,
        identity: str,
        point_bytes: int,
        open_point: Callable[[], BackingPoint],
        space_limit: SideFileStore | None,
    ) -> None:
        super().__init__(store, _MAGIC + identity.encode(), point_bytes)
        self.map_file = map_file
        self._open_point = open_point
        self._space_limit = space_limit
        self._fills = RunningTasks()
        self._is_stopped = False
        self.has_fast_path = store.has_fast_path
        self.has_batch_io = store.has_batch_io
        self.has_atomic_writes = store.has_atomic_writes

    # Copy-on-write

    @property
    @override
    def _map(self) -> Volume:
        return self.map_file

    @override
    async def _read_base(self, offset_bytes: int, length_bytes: int) -> Buffer:
        regions = self._find_regions(offset_bytes, length_bytes)
        pieces = []
        for index in range(0, len(regions), BATCH_REGIONS):
            batch = regions[index : index + BATCH_REGIONS]
            try:
                pieces.append(await self._open_point().read(list(batch)))
            except UserError as error:
                kind = PointDamaged if error.code is ErrorCode.DAMAGED else MediumFailure
                raise kind(error.problem, offset_bytes=max(offset_bytes, batch[0] * REGION_BYTES)) from None
        return memoryview(b"".join(pieces))[offset_bytes % REGION_BYTES :][:length_bytes]

    async def _scan(self, regions: range) -> list[tuple[int, int]]:
        try:
            return await self._open_point().scan(regions)
        except UserError as error:
            raise MediumFailure(error.problem) from None

    @override
    async def _get_base_status(self, offset_bytes: int, length_bytes: int) -> Sequence[Extent]:
        regions = self._find_regions(offset_bytes, length_bytes)[:MAX_SCAN_REGIONS]
        first, stop = next(iter(await self._scan(regions)), (regions.stop, regions.stop))
        is_mapped = first <= regions.start
        end = min((stop if is_mapped else first) * REGION_BYTES, offset_bytes + length_bytes)
        return [Extent(offset_bytes, end - offset_bytes, is_mapped)]

    @override
    async def _admit(self, copied_bytes: int) -> None:
        if self._space_limit is not None:
            await self._space_limit.check_space(copied_bytes, is_low_priority=True)

    @override
    async def load(self) -> None:
        await super().load()
        await self.map_file.flush()  # a killed process may have left a mark in the page cache

    # The interface of a volume

    @override
    async def write(self, offset_bytes: int, data: Buffer, *, fua: bool = False) -> None:
        await self._add(offset_bytes, len(data), partial(self.backing.write, offset_bytes, data, fua=fua))

    @override
    async def write_zeros(self, offset_bytes: int, length_bytes: int) -> None:
        await self._add(offset_bytes, length_bytes, partial(self.backing.write_zeros, offset_bytes, length_bytes))

    @override
    async def write_atomic(self, offset_bytes: int, data: Buffer) -> None:
        write = partial(self.backing.write_atomic, offset_bytes, data)
        await self._add(offset_bytes, len(data), write)

    async def _add(self, offset_bytes: int, length_bytes: int, write: Callable[[], Awaitable[None]]) -> None:
        if not self.has(offset_bytes, length_bytes):
            await self._admit(length_bytes)
        await self._change(offset_bytes, length_bytes, write)

    @override
    async def unmap(self, offset_bytes: int, length_bytes: int) -> None:
        await self._change(offset_bytes, length_bytes, partial(self.backing.unmap, offset_bytes, length_bytes))

    def _has_all(self, writes: Writes) -> bool:
        return all(self.has(offset, len(data)) for offset, data in writes)

    @override
    def read_now(self, offset_bytes: int, length_bytes: int) -> Buffer | None:
        return self.backing.read_now(offset_bytes, length_bytes) if self.has(offset_bytes, length_bytes) else None

    @override
    def file_range_now(self, offset_bytes: int, length_bytes: int) -> FileRange | None:
        return self.backing.file_range_now(offset_bytes, length_bytes) if self.has(offset_bytes, length_bytes) else None

    @override
    def write_now(self, writes: Writes) -> bool:
        return self._has_all(writes) and self.backing.write_now(writes)

    @override
    def commit_now(self, writes: Writes) -> bool:
        return self._has_all(writes) and self.backing.commit_now(writes)

    @override
    def skip_flush(self) -> bool:
        return self.backing.skip_flush()

    @override
    def readv_now(self, offset_bytes: int, buffers: list[memoryview]) -> bool:
        return self.has(offset_bytes, sum(map(len, buffers))) and self.backing.readv_now(offset_bytes, buffers)

    @override
    def submit_reads(
        self, extents: Sequence[tuple[int, int]], done: Callable[[Sequence[Buffer] | Exception], None]
    ) -> bool:
        return all(self.has(*each) for each in extents) and self.backing.submit_reads(extents, done)

    @override
    def submit_writes(self, writes: Writes, done: Callable[[Exception | None], None], *, fua: bool = False) -> bool:
        return self._has_all(writes) and self.backing.submit_writes(writes, done, fua=fua)

    @override
    def submit_flush(self, done: Callable[[Exception | None], None]) -> bool:
        return self.backing.submit_flush(done)

    @override
    async def read_allocated(
        self, extents: Sequence[tuple[int, int]], *, is_uncached: bool
    ) -> Sequence[tuple[int, Buffer]] | None:
        runs = [run for start, end in extents for run in self._list_runs(start, end - start)]
        present = [(offset, offset + length) for has_run, offset, length in runs if has_run]
        stored = await self.backing.read_allocated(present, is_uncached=is_uncached) if present else ()
        if stored is None:
            return None

        missing = [(offset, await self._read_base(offset, length)) for has_run, offset, length in runs if not has_run]
        return sorted([*stored, *missing], key=lambda each: each[0])

    @override
    async def close(self) -> None:
        await self.close_map()
        await self.backing.close()

    # Flattening

    @property
    def is_complete(self) -> bool:
        """True if the store has all regions."""
        return self.used_bytes >= self._base_bytes and self.has(0, self._base_bytes)

    def list_missing(self) -> DirtyBitmap:
        """Return the regions that the store lacks."""
        runs = self._list_runs(0, self._base_bytes)
        return DirtyBitmap.from_ranges(self._base_bytes, ((at, length) for has_run, at, length in runs if not has_run))

    async def list_missing_data(self) -> DirtyBitmap:
        """Return the regions that the store lacks, without the holes of the point. Raises VolumeError."""
        holes = self.list_missing()
        missing = holes.copy()
        regions = range(count_regions(self._base_bytes))
        for start in regions[::MAX_SCAN_REGIONS]:
            for first, stop in await self._scan(regions[start : start + MAX_SCAN_REGIONS]):
                holes.clear_range(range(first, stop))
        missing.subtract(holes)
        return missing

    async def fill(self, regions: range, *, is_zeros: bool = False) -> None:
        """Durably add those ``regions`` that the store lacks: from the point, or as holes. Raises VolumeError."""
        if self._is_stopped:
            raise NotReady("the volume is being closed")
        self._fills.add(task := create_task(self._fill(regions, is_zeros=is_zeros)))
        task.add_done_callback(lambda done: done.cancelled() or done.exception())  # the caller may have been cancelled
        await shield(task)  # a cancelled write could land after a host's

    async def _fill(self, regions: range, *, is_zeros: bool) -> None:
        if not (new := await self._list_missing(regions)):
            return
        async with self._adding(new):
            for run in new:
                offset, length = self._locate(run.start, len(run))
                if is_zeros:
                    await self.backing.unmap(offset, length)
                else:
                    await self.backing.write(offset, await self._read_base(offset, length))

    async def stop_filling(self) -> None:
        """Refuse further calls of :meth:`fill`, and wait for those in flight."""
        self._is_stopped = True
        await gather(*map(shield, self._fills), return_exceptions=True)

    async def close_map(self) -> None:
        """Close the map, but not the store. That stays usable through this object only if it lacks no region."""
        await self.stop_filling()
        await self.map_file.close()
