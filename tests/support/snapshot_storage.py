"""In-memory storage for snapshots with random delays and power losses, and a volume with two snapshots on it."""

import asyncio
import random
from collections.abc import Callable, Collection, Sequence

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.snapshot import SnapshotRecord
from storage_model.volume import MediumFailure, SpaceExhausted
from target.snapshots.array_snapshots import ArraySnapshots
from target.volume import Volume
from tests.support.fake_disk import FakeDisk

SIZE_BYTES = 4 * REGION_BYTES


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
        self.is_full = False
        self.can_delete = True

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

    async def discard(self, number: int) -> None:
        await self.delete(number)

    async def check_space(self, length_bytes: int, *, is_low_priority: bool = False) -> None:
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


def block(value: int) -> bytes:
    return bytes([value]) * 512


class Bench:
    """A volume whose first block is 1 in snapshot 1, 2 in snapshot 2, and 3 now."""

    def __init__(self) -> None:
        power = Power(0)
        self.disk = FakeDisk(SIZE_BYTES, delay=power.step)
        self.store = FakeSideFiles(power)
        self.catalog = FakeCatalog(power)

    async def start(self, clock: Callable[[], float] = lambda: 0.0) -> None:
        self.changed = asyncio.Event()
        """Set after a record has changed."""
        self.snapshots = ArraySnapshots(self.catalog, clock, lambda _: asyncio.sleep(0), on_changed=self.changed.set)
        self.volume = await self.snapshots.attach("v", self.disk, self.store)

    async def create(self, name: str) -> int:
        return await self.snapshots.create(["v"], "v", name)

    async def read(self, number: int, offset_bytes: int = 0) -> bytes:
        return bytes(await self.volume.chain.read(number, offset_bytes, 512))

    @property
    def states(self) -> list[str]:
        return [each.state.value for each in self.snapshots.table.list_records()]

    @property
    def problem(self) -> str:
        return self.snapshots.table.list_records()[0].problem

    async def settle(self) -> None:
        while tasks := asyncio.all_tasks() - {asyncio.current_task()}:
            await asyncio.wait(tasks)

    async def check_volume_works(self) -> None:
        await self.volume.write(REGION_BYTES, block(9))
        assert (await self.volume.read(0, 512), await self.volume.read(REGION_BYTES, 512)) == (block(3), block(9))


async def make_bench() -> Bench:
    bench = Bench()
    await bench.start()
    for number in (1, 2):
        await bench.volume.write(0, block(number))
        await bench.create(str(number))
    await bench.volume.write(0, block(3))
    return bench


async def flip_bit(file: FakeDisk, offset_bytes: int) -> None:
    sector = bytearray(await file.read(offset_bytes - offset_bytes % 512, 512))
    sector[offset_bytes % 512] ^= 1
    await file.write(offset_bytes - offset_bytes % 512, sector)
