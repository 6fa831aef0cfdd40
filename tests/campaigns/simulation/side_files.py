"""Simulated storage for the side files of snapshots. It shares the device of the volumes, and has a volatile cache."""

from collections.abc import Collection, Mapping, Sequence
from random import Random
from typing import Any

from storage_model.volume import MAX_STATUS_EXTENTS, Extent, MediumFailure, SpaceExhausted
from target.snapshots.side_file import SECTOR_BYTES
from target.volume import Volume
from tests.campaigns.simulation.disks import BLOCK, Disk


class SideFileDisk:
    """The side files of one array, by volume and snapshot number. They outlive the array's processes."""

    def __init__(self, disk: Disk) -> None:
        self.disk = disk
        self.files: dict[tuple[str, int], SimulatedSideFile] = {}
        self.is_full = False
        self.shortage_count = 0
        """The faults of the device that were only a lack of space."""
        self.error_rate = 0.0
        """The probability that an operation fails, in addition to the faults of the device."""

    async def access(self, seconds: float, *, is_write: bool = True, is_flush: bool = False) -> None:
        """Take the time of one operation. Raises ``VolumeError`` if it fails."""
        device = self.disk.device
        await device.wait(seconds, is_write * device.write_seconds + is_flush * device.flush_seconds)
        if device.fails(max(self.error_rate, device.write_error_rate if is_write else device.read_error_rate)):
            raise MediumFailure("simulated")

    def require_space(self) -> None:
        if self.is_full:
            self.disk.device.fault_count += 1
            self.shortage_count += 1
            raise SpaceExhausted("simulated")

    def image(self) -> dict[tuple[str, int], bytes]:
        return {key: bytes(file.durable) for key, file in self.files.items()}

    def restore(self, image: Mapping[tuple[str, int], bytes]) -> None:
        self.files = {key: SimulatedSideFile(self, data) for key, data in image.items()}

    def crash(self, *, power: bool) -> None:
        for file in self.files.values() if power else ():
            file.lose_cache()


class SimulatedSideFiles:
    """The ``SideFileStore`` of one volume."""

    def __init__(self, storage: SideFileDisk, volume: str) -> None:
        self._storage = storage
        self._volume = volume

    async def list_numbers(self) -> Collection[int]:
        return [number for volume, number in self._storage.files if volume == self._volume]

    async def create(self, number: int, size_bytes: int) -> SimulatedSideFile:
        self._storage.require_space()
        await self._storage.access(0.001)
        file = self._storage.files[self._volume, number] = SimulatedSideFile(self._storage, bytes(size_bytes))
        return file

    async def open(self, number: int) -> SimulatedSideFile:
        file = self._storage.files[self._volume, number]
        file.reopen()
        return file

    async def delete(self, number: int) -> None:
        if (self._volume, number) in self._storage.files:
            await self._storage.access(0.001)
            self._storage.files.pop((self._volume, number), None)
            self._storage.disk.stepped()

    async def discard(self, number: int) -> None:
        await self.delete(number)

    async def check_space(self, length_bytes: int, *, is_low_priority: bool = False) -> None:
        self._storage.require_space()


class SimulatedSideFile(Volume):
    """A side file. A power loss or a failed flush keeps an arbitrary subset of its unflushed pages and sectors."""

    block_length = SECTOR_BYTES

    def __init__(self, storage: SideFileDisk, data: bytes) -> None:
        self._storage = storage
        self.size_bytes = len(data)
        self.durable = bytearray(data)
        self._live = bytearray(data)
        self._unflushed: list[tuple[int, int, bytes]] = []
        self._count = 0
        self._has_lost_writes = False

    @property
    def has_lost_writes(self) -> bool:
        return self._has_lost_writes

    def clear_lost_writes(self) -> bool:
        """Evict the lost data from the cache, as ``FileVolume`` does."""
        had_lost_writes, self._has_lost_writes = self._has_lost_writes, False
        self._live = self.durable.copy()
        for _, offset, data in self._unflushed:
            self._live[offset : offset + len(data)] = data
        return had_lost_writes

    def reopen(self) -> None:
        """Forget the lost writes, of which a new process does not know."""
        self._has_lost_writes = False

    async def read(self, offset_bytes: int, length_bytes: int) -> bytes:
        if length_bytes > SECTOR_BYTES:  # the sectors with metadata are in the cache
            await self._storage.access(0.0003, is_write=False)
        return bytes(memoryview(self._live)[offset_bytes : offset_bytes + length_bytes])

    async def write(self, offset_bytes: int, data: Any, *, fua: bool = False) -> None:
        assert not fua
        if len(data) > SECTOR_BYTES:
            self._storage.require_space()
            await self._storage.access(0.0002)
        self._live[offset_bytes : offset_bytes + len(data)] = data
        self._count += 1
        self._unflushed.append((self._count, offset_bytes, bytes(data)))

    async def flush(self) -> None:
        last = self._count
        try:
            await self._storage.access(0.002, is_flush=True)
        except MediumFailure:
            self.durable = self.sample(self._storage.disk.random)  # as in Linux, the cache keeps the lost data
            self._unflushed.clear()
            self._has_lost_writes = True
            raise
        if self._has_lost_writes:  # as in ``FileVolume``
            raise MediumFailure("simulated: unflushed writes were lost")
        self._storage.disk.stepped()
        while self._unflushed and self._unflushed[0][0] <= last:
            _, offset, data = self._unflushed.pop(0)
            self.durable[offset : offset + len(data)] = data

    async def unmap(self, offset_bytes: int, length_bytes: int) -> None:
        await self.write(offset_bytes, bytes(length_bytes))

    async def block_status(
        self, offset_bytes: int, length_bytes: int, limit: int = MAX_STATUS_EXTENTS
    ) -> Sequence[Extent]:
        return [
            Extent(
                offset_bytes,
                length_bytes,
                self._live.count(0, offset_bytes, offset_bytes + length_bytes) < length_bytes,
            )
        ]

    async def close(self) -> None:
        """Do nothing, because closing a file does not flush it."""

    def sample(self, random: Random) -> bytearray:
        """Return contents that a power loss at this moment could leave. The caller must not change them."""
        contents = self.durable.copy() if self._unflushed else self.durable
        for _, offset, data in self._unflushed:
            for start in range(0, len(data), BLOCK):
                if random.random() < 0.5:
                    piece = data[start : start + BLOCK]
                    contents[offset + start : offset + start + len(piece)] = piece
        return contents

    def lose_cache(self) -> None:
        self.durable = self.sample(self._storage.disk.random)
        self._live = self.durable.copy()
        self._unflushed.clear()
