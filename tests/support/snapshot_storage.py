"""In-memory storage for snapshots, whose unflushed writes a simulated power loss keeps or discards at random."""

import asyncio
import random
from collections.abc import Collection, Sequence

from storage_model.snapshot import SnapshotRecord
from storage_model.volume import Buffer, MediumFailure, SpaceExhausted, Volume
from target.volumes.memory_volume import MemoryVolume


class Power:
    """The source of the interleavings of one test. Every operation of the storage yields a random number of times."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)

    async def step(self) -> None:
        for _ in range(self.random.randrange(3)):
            await asyncio.sleep(0)


class CachingFile(MemoryVolume):
    """A volume with a volatile cache. ``durable`` has the data that survives a power loss."""

    def __init__(self, power: Power, size_bytes: int) -> None:
        super().__init__(size_bytes)
        self._power = power
        self.durable = MemoryVolume(size_bytes)
        self._unflushed: list[tuple[int, bytes]] = []

    async def grow(self, size_bytes: int) -> None:
        await super().grow(size_bytes)
        await self.durable.grow(size_bytes)

    async def read(self, offset_bytes: int, length_bytes: int) -> Buffer:
        await self._power.step()
        data = await super().read(offset_bytes, length_bytes)
        await self._power.step()
        return data

    async def write(self, offset_bytes: int, data: Buffer, *, fua: bool = False) -> None:
        await self._power.step()
        await super().write(offset_bytes, data)
        self._unflushed.append((offset_bytes, bytes(data)))
        await (self.flush() if fua else self._power.step())

    async def unmap(self, offset_bytes: int, length_bytes: int) -> None:
        await self._power.step()
        await super().unmap(offset_bytes, length_bytes)
        self._unflushed.append((offset_bytes, bytes(length_bytes)))

    async def flush(self) -> None:
        covered = list(self._unflushed)
        await self._power.step()
        for write in covered:
            if self._unflushed and self._unflushed[0] is write:  # otherwise a concurrent flush has written it
                await self.durable.write(*self._unflushed.pop(0))

    async def close(self) -> None:
        return

    async def lose_power(self) -> None:
        for write in self._unflushed:
            if self._power.random.random() < 0.5:
                await self.durable.write(*write)
        self._unflushed = []
        await MemoryVolume.write(self, 0, await self.durable.read(0, self.size_bytes))


class FakeSideFiles:
    """A ``SideFileStore``. ``is_full`` and ``can_delete`` make it fail."""

    def __init__(self, power: Power) -> None:
        self._power = power
        self.files: dict[int, CachingFile] = {}
        self.is_full, self.can_delete = False, True

    async def list_numbers(self) -> Collection[int]:
        return list(self.files)

    async def create(self, number: int, size_bytes: int) -> Volume:
        await self._power.step()
        self.files[number] = CachingFile(self._power, size_bytes)
        return self.files[number]

    async def open(self, number: int) -> Volume:
        return self.files[number]

    async def delete(self, number: int) -> None:
        await self._power.step()
        if not self.can_delete:
            raise MediumFailure("read-only file system")
        self.files.pop(number, None)

    async def check_space(self, length_bytes: int, *, is_overlay: bool = False) -> None:
        if self.is_full:
            raise SpaceExhausted("the disk is full")


class FakeCatalog:
    """A ``SnapshotCatalog``. ``is_broken`` makes it fail."""

    def __init__(self, power: Power) -> None:
        self._power = power
        self.records: dict[tuple[int, str], SnapshotRecord] = {}
        self.is_broken = False

    def load_snapshots(self) -> list[SnapshotRecord]:
        return list(self.records.values())

    async def save_snapshots(self, changed: Sequence[SnapshotRecord], removed: Sequence[SnapshotRecord]) -> None:
        await self._power.step()
        if self.is_broken:
            raise MediumFailure("the state directory has failed")
        self.records |= {(each.number, each.volume): each for each in changed}
        for each in removed:
            self.records.pop((each.number, each.volume), None)
        await self._power.step()
