"""A volume in memory with two snapshots, and ways to damage its storage."""

import asyncio

from storage_model.pair.dirty_bitmap import REGION_BYTES
from target.snapshots.array_snapshots import ArraySnapshots
from tests.support.fake_disk import FakeDisk
from tests.support.snapshot_storage import FakeCatalog, FakeSideFiles, Power

SIZE_BYTES = 4 * REGION_BYTES


def block(value: int) -> bytes:
    return bytes([value]) * 512


class Bench:
    """A volume whose first block is 1 in snapshot 1, 2 in snapshot 2, and 3 now."""

    def __init__(self) -> None:
        power = Power(0)
        self.disk, self.store, self.catalog = (
            FakeDisk(SIZE_BYTES, delay=power.step),
            FakeSideFiles(power),
            FakeCatalog(power),
        )

    async def start(self) -> None:
        self.changed = asyncio.Event()
        """Set after a record has changed."""
        self.snapshots = ArraySnapshots(
            self.catalog, lambda: 0.0, lambda _: asyncio.sleep(0), on_changed=self.changed.set
        )
        self.volume = await self.snapshots.attach("v", self.disk, self.store)

    async def create(self, name: str) -> int:
        return await self.snapshots.create(["v"], "v", name)

    async def read(self, number: int, offset_bytes: int = 0) -> bytes:
        return bytes(await self.volume.chain.read(number, offset_bytes, 512))

    @property
    def states(self) -> list[str]:
        return [each.state.value for each in self.snapshots.list_records()]

    @property
    def problem(self) -> str:
        return self.snapshots.list_records()[0].problem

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
