"""Images: volumes, snapshots and recovery points behind one interface, which addresses whole regions. [C]"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Protocol

from storage_model.errors import ErrorCode, UserError
from storage_model.pair.digests import compute_digests
from storage_model.pair.dirty_bitmap import REGION_BYTES, DirtyBitmap
from storage_model.snapshot import BATCH_REGIONS
from storage_model.volume import Buffer, Extent, MediumFailure
from target.backup.model.protocol import (
    HASH,
    MAX_UNREADABLE_REGIONS,
    READ,
    SCAN,
    WRITE,
    RegionsRequest,
    ScanRequest,
    VaultAccess,
    WriteRequest,
)
from target.runtime.background_tasks import gather_all
from target.snapshots.interfaces import VolumeSnapshots
from target.snapshots.side_file import count_regions, list_runs, locate_run
from target.snapshots.snapshot_volume import SnapshotVolume
from target.snapshots.write_back import read_with_zeros
from target.volumes.scattered_reads import read_ranges

_MIN_DATA_REGIONS = 16
"""The regions that a scan skips once it has found data, which limits its time on a fragmented file."""
_HASHED_PER_TURN = 8
"""The regions (512 KiB) that an image hashes in one iteration of the event loop, which also serves the hosts."""


class SourceImage(Protocol):
    """Data that reads as zeros beyond its end. ``regions`` ascend. The methods raise VolumeError or UserError."""

    async def scan(self, regions: range) -> list[tuple[int, int]]:
        """Return the first and the end region of runs, outside which ``regions`` are holes."""
        ...

    async def hash(self, regions: list[int]) -> dict[int, bytes]:
        """Return the digests of those ``regions`` that are not all zeros."""
        ...

    async def read(self, regions: list[int]) -> bytes: ...

    def release(self, regions: DirtyBitmap) -> None:
        """Note that the copy makes no further request for ``regions``."""
        ...


class Image(SourceImage, Protocol):
    """A ``SourceImage`` that can be the target of a copy."""

    async def write(self, regions: list[int], data: bytes | None) -> None:
        """Write ``data`` to ``regions``, or deallocate them if it is None."""
        ...


@dataclass(frozen=True)
class _LocalImage(ABC):
    size_bytes: int
    _hashing: asyncio.Lock = field(default_factory=asyncio.Lock, init=False, compare=False)

    @abstractmethod
    async def _read(self, ranges: list[tuple[int, int]]) -> list[Buffer]: ...

    @abstractmethod
    async def _block_status(self, offset_bytes: int, length_bytes: int) -> Sequence[Extent]: ...

    async def scan(self, regions: range) -> list[tuple[int, int]]:
        runs: list[tuple[int, int]] = []
        first = regions.start
        stop = min(regions.stop, count_regions(self.size_bytes))
        while first < stop:
            extents = await self._block_status(*self._locate(range(first, stop)))
            for extent in extents[:-1] or extents:  # a store may have guessed the last of several
                end_bytes = extent.offset_bytes + extent.length_bytes
                if end_bytes <= first * REGION_BYTES:
                    continue

                end = end_bytes // REGION_BYTES
                if extent.is_mapped or end == first:
                    end = min(max(count_regions(end_bytes), first + _MIN_DATA_REGIONS), stop)
                    extends_last_run = runs and runs[-1][1] == first
                    run_start = runs.pop()[0] if extends_last_run else first
                    runs.append((run_start, end))
                first = end
        return runs

    async def hash(self, regions: list[int]) -> dict[int, bytes]:
        pieces = []
        for start, data in (await self._read_runs(regions)).items():
            offsets = range(0, len(data), REGION_BYTES)
            pieces += [(start + each, memoryview(data)[each : each + REGION_BYTES]) for each in offsets]

        digests: dict[int, bytes] = {}
        async with self._hashing:
            for first in range(0, len(pieces), _HASHED_PER_TURN):
                digests |= compute_digests(pieces[first : first + _HASHED_PER_TURN], REGION_BYTES)
                await asyncio.sleep(0)
        return {offset // REGION_BYTES: digest for offset, digest in digests.items()}

    async def read(self, regions: list[int]) -> bytes:
        return b"".join((await self._read_runs(regions)).values())

    def release(self, regions: DirtyBitmap) -> None:
        return

    async def _read_runs(self, regions: list[int]) -> dict[int, Buffer]:
        """Return the data of each run of adjacent regions, by ascending byte offset. The runs are read in parallel."""
        runs = list(list_runs(regions))
        pieces = await self._read(list(map(self._locate, runs)))
        return {
            run.start * REGION_BYTES: _pad(data, len(run) * REGION_BYTES)
            for run, data in zip(runs, pieces, strict=True)
        }

    def _locate(self, run: range) -> tuple[int, int]:
        return locate_run(run, self.size_bytes)


def _pad(data: Buffer, length_bytes: int) -> Buffer:
    return data if len(data) == length_bytes else bytes(data).ljust(length_bytes, b"\0")


@dataclass(frozen=True)
class VolumeImage(_LocalImage):
    """The ``Image`` of a volume that no host uses."""

    volume: SnapshotVolume

    async def _read(self, ranges: list[tuple[int, int]]) -> list[Buffer]:
        return await read_ranges(self.volume, ranges)

    async def _block_status(self, offset_bytes: int, length_bytes: int) -> Sequence[Extent]:
        return await self.volume.block_status(offset_bytes, length_bytes, limit=1)

    async def write(self, regions: list[int], data: bytes | None) -> None:
        ranges = map(self._locate, list_runs(regions))
        if data is None:
            await gather_all(self.volume.unmap(*each) for each in ranges)
            return

        writes = []
        rest = memoryview(data)
        for offset, length in ranges:
            writes.append((offset, rest[:length]))
            rest = rest[length:]
        await self.volume.write_batch(writes)


@dataclass(frozen=True)
class SnapshotImage(_LocalImage):
    """The ``SourceImage`` of the snapshot ``number``."""

    chain: VolumeSnapshots
    number: int

    def release(self, regions: DirtyBitmap) -> None:
        self.chain.release(self.number, regions)

    async def _read(self, ranges: list[tuple[int, int]]) -> list[Buffer]:
        found: list[Buffer] = [b""] * len(ranges)

        async def read(index: int) -> None:
            found[index] = await self._read_range(*ranges[index])

        await gather_all(read(index) for index, (_, length) in enumerate(ranges) if length)
        return found

    async def _read_range(self, offset_bytes: int, length_bytes: int) -> Buffer:
        return await self.chain.read(self.number, offset_bytes, length_bytes)

    async def _block_status(self, offset_bytes: int, length_bytes: int) -> Sequence[Extent]:
        return await self.chain.block_status(self.number, offset_bytes, length_bytes)


@dataclass(frozen=True)
class SalvagedSnapshotImage(SnapshotImage):
    """A ``SnapshotImage`` whose lost regions read as zeros. It adds them to ``lost``.

    It raises MediumFailure if they are so many that the whole disk seems to have failed.
    """

    lost: DirtyBitmap

    async def _read_range(self, offset_bytes: int, length_bytes: int) -> Buffer:
        return await read_with_zeros(self.chain, self.number, offset_bytes, length_bytes, self._add_lost)

    def _add_lost(self, region: int) -> None:
        self.lost.set_each([region])
        if len(self.lost) > min(MAX_UNREADABLE_REGIONS, self.lost.region_count // 2):
            raise MediumFailure(f"the disk cannot read {len(self.lost)} regions, so it seems to have failed")


@dataclass(frozen=True, slots=True)
class VaultImage:
    """The ``Image`` of one volume of a recovery point of ``name``, or of its running transfer."""

    vault: VaultAccess
    name: str
    id: str
    volume: str

    async def scan(self, regions: range) -> list[tuple[int, int]]:
        return await self.vault.call(SCAN, ScanRequest(self.name, self.id, self.volume, regions.start, len(regions)))

    async def hash(self, regions: list[int]) -> dict[int, bytes]:
        return await self.vault.call(HASH, RegionsRequest(self.name, self.id, self.volume, regions))

    async def read(self, regions: list[int]) -> bytes:
        return await self.vault.call(READ, RegionsRequest(self.name, self.id, self.volume, regions))

    async def write(self, regions: list[int], data: bytes | None) -> None:
        await self.vault.call(WRITE, WriteRequest(self.name, self.id, self.volume, regions, data))

    def release(self, regions: DirtyBitmap) -> None:
        return

    async def mark_missing(self, regions: list[int]) -> None:
        """List ``regions`` of the running transfer as damaged, because the source cannot read them."""
        for first in range(0, len(regions), BATCH_REGIONS):
            batch = regions[first : first + BATCH_REGIONS]
            await self.vault.call(WRITE, WriteRequest(self.name, self.id, self.volume, batch, None, is_missing=True))


@dataclass(frozen=True, slots=True)
class SalvagedImage(VaultImage):
    """A ``VaultImage`` whose damaged regions read as zeros. It adds them to ``lost``."""

    lost: DirtyBitmap

    async def read(self, regions: list[int]) -> bytes:
        try:
            return await VaultImage.read(self, regions)
        except UserError as error:
            if error.code is not ErrorCode.DAMAGED:
                raise

        # The error concerns the whole request, so bisect it to find the lost regions.
        if middle := len(regions) // 2:
            return await self.read(regions[:middle]) + await self.read(regions[middle:])
        self.lost.set_each(regions)
        return bytes(REGION_BYTES)
