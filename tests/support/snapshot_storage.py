"""In-memory storage for snapshots, whose unflushed writes a simulated power loss keeps or discards at random."""

import asyncio
import random
from collections.abc import Collection, Sequence

from storage_model.snapshot import SnapshotRecord
from storage_model.volume import MediumFailure, SpaceExhausted, Volume
from tests.support.fake_disk import FakeDisk


class Power:
    """The source of the interleavings of one test. Every operation of the storage yields a random number of times."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)

    async def step(self) -> None:
        for _ in range(self.random.randrange(3)):
            await asyncio.sleep(0)

    def cut(self, disk: FakeDisk) -> None:
        """Keep or discard each unflushed write of ``disk`` at random."""
        disk.power_cut(survives=lambda: self.random.random() < 0.5)


class FakeSideFiles:
    """A ``SideFileStore``. ``is_full`` and ``can_delete`` make it fail."""

    def __init__(self, power: Power) -> None:
        self._power = power
        self.files: dict[int, FakeDisk] = {}
        self.is_full, self.can_delete = False, True

    async def list_numbers(self) -> Collection[int]:
        return list(self.files)

    async def create(self, number: int, size_bytes: int) -> Volume:
        await self._power.step()
        self.files[number] = FakeDisk(size_bytes, delay=self._power.step)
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
