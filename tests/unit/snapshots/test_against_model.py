"""Random snapshots, transfers, deletions and restores under writes and power losses, compared with copies in memory."""

import asyncio
from itertools import count

import pytest

from storage_model.pair.dirty_bitmap import REGION_BYTES, DirtyBitmap
from storage_model.snapshot import SnapshotKind, SnapshotState
from target.snapshots import write_streams
from target.snapshots.array_snapshots import ArraySnapshots
from target.snapshots.interfaces import SnapshotLost
from target.snapshots.rollback import SnapshotRollback
from target.volumes.memory_volume import MemoryVolume
from tests.support.fake_disk import FakeDisk
from tests.support.snapshot_storage import FakeCatalog, FakeSideFiles, Power

pytestmark = pytest.mark.sample("one case")

NAMES = ("x", "y")
SIZE_BYTES = 3 * REGION_BYTES + 1024


class World:
    """Two volumes of one array. ``expected`` has the contents of both at each snapshot point."""

    def __init__(self, seed: int, transfer_share: float) -> None:
        self.transfer_share = transfer_share
        self.power = Power(seed)
        self.random = self.power.random
        self.disks = {name: FakeDisk(SIZE_BYTES, delay=self.power.step) for name in NAMES}
        self.stores = {name: FakeSideFiles(self.power) for name in NAMES}
        self.catalog = FakeCatalog(self.power)
        self.expected: dict[str, dict[str, bytes]] = {}
        self.must_exist: set[str] = set()
        self.released: dict[tuple[str, str], set[int]] = {}  # the regions, by transfer snapshot and volume
        self.names = map(str, count())
        self.writers: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        self.snapshots = ArraySnapshots(self.catalog, lambda: 0.0, lambda _: asyncio.sleep(0))
        self.transfers: dict[str, int] = {}  # the numbers of the running ones, by name
        for name in NAMES:
            await self.snapshots.attach(name, self.disks[name], self.stores[name])
        for name, number in self.list_snapshots(SnapshotState.RESTORING).items():
            await self.restore(name, number)

    def list_snapshots(self, state: SnapshotState = SnapshotState.VALID) -> dict[str, int]:
        lasting = (each for each in self.snapshots.table.list_records() if each.kind is SnapshotKind.USER)
        return {each.name: each.number for each in lasting if each.state is state}

    def read_disks(self) -> dict[str, bytes]:
        """Read both disks at one instant. ``MemoryVolume.read`` never suspends."""
        contents = {}
        for name, disk in self.disks.items():
            with pytest.raises(StopIteration) as result:
                MemoryVolume.read(disk, 0, disk.size_bytes).send(None)
            contents[name] = bytes(result.value.value)
        return contents

    async def write_forever(self) -> None:
        while self.writers:
            volume = self.snapshots.volumes[self.random.choice(NAMES)]
            offset = self.random.randrange(0, volume.size_bytes, 512)
            length = min(self.random.choice((512, 4096, REGION_BYTES, 2 * REGION_BYTES)), volume.size_bytes - offset)
            if self.random.random() < 0.2:
                await volume.unmap(offset, length)
            else:
                await volume.write(offset, self.random.randbytes(1) * length)
            for _ in range(self.random.randrange(40)):
                await asyncio.sleep(0)

    async def restore(self, name: str, number: int) -> None:
        await SnapshotRollback(self.snapshots).run(number)
        for volume, data in self.read_disks().items():
            assert data == self.expected[name][volume].ljust(len(data), b"\0")

    async def operate_transfers(self) -> None:
        """Start a transfer, release some of its regions, or end it."""
        choice = self.random.random()
        if choice < 0.3 or not self.transfers:
            name = next(self.names)
            self.transfers[name] = await self.snapshots.create(
                NAMES,
                "group",
                name,
                SnapshotKind.TRANSFER,
                check=lambda: self.expected.update({name: self.read_disks()}),
                on_active=lambda number: self.release(name, number),
            )
        elif choice < 0.6:
            self.release(*self.random.choice(list(self.transfers.items())))
        else:
            number = self.transfers.pop(self.random.choice(list(self.transfers)))
            self.snapshots.discard(self.snapshots.table.list_records(number=number))

    def release(self, name: str, number: int) -> None:
        for volume, data in self.expected[name].items():
            regions = DirtyBitmap(len(data))
            regions.set_each(self.random.sample(range(regions.region_count), self.random.randrange(3)))
            self.released.setdefault((name, volume), set()).update(regions)
            self.snapshots.get_snapshots(volume).release(number, regions)

    async def check_transfer(self, name: str, number: int) -> None:
        for volume, data in self.expected[name].items():
            chain = self.snapshots.get_snapshots(volume)
            for region, offset in enumerate(range(0, len(data), REGION_BYTES)):
                expected = data[offset : offset + REGION_BYTES]
                if region in self.released[name, volume]:
                    with pytest.raises(SnapshotLost, match="no longer preserves"):
                        await chain.read(number, offset, len(expected))
                else:
                    assert await chain.read(number, offset, len(expected)) == expected

    async def operate(self) -> None:
        self.writers = self.writers or [asyncio.create_task(self.write_forever()) for _ in range(3)]
        valid = self.list_snapshots()
        choice = self.random.random()
        if self.random.random() < self.transfer_share:
            await self.operate_transfers()
        elif choice < 0.4 or not valid:
            name = next(self.names)
            await self.snapshots.create(
                NAMES, "group", name, check=lambda: self.expected.update({name: self.read_disks()})
            )
            self.must_exist.add(name)
        elif choice < 0.75:
            self.must_exist.discard(name := self.random.choice(list(valid)))
            await self.snapshots.delete(valid[name], wait=self.random.random() < 0.3)
        elif choice < 0.8:
            await (disk := self.disks["x"]).grow(disk.size_bytes + REGION_BYTES // 2)
        else:
            writers = self.writers
            self.writers = []
            await asyncio.gather(*writers)
            await self.restore(*self.random.choice(list(valid.items())))
        await self.check()

    async def check(self) -> None:
        valid = self.list_snapshots()
        assert self.must_exist <= valid.keys() and not self.list_snapshots(SnapshotState.INVALID)
        for name, number in valid.items():
            for volume, data in self.expected[name].items():
                assert await self.snapshots.get_snapshots(volume).read(number, 0, len(data)) == data
        for name, number in self.transfers.items():
            await self.check_transfer(name, number)

    async def run_until_power_loss(self, before: set[asyncio.Task]) -> None:
        async def operate_forever() -> None:
            while True:
                await self.operate()

        operator = asyncio.create_task(operate_forever())
        for _ in range(self.random.randrange(1500)):
            await asyncio.sleep(0)
        failed = [task for task in (operator, *self.writers) if task.done()]
        while tasks := asyncio.all_tasks() - before:
            for task in tasks:
                task.cancel()
            await asyncio.sleep(0)
        await asyncio.gather(*failed)
        self.writers = []
        for file in (*self.disks.values(), *(file for store in self.stores.values() for file in store.files.values())):
            self.power.cut(file)


@pytest.mark.parametrize("seed", range(12))
@pytest.mark.parametrize("transfer_share", [0, 0.5])
async def test_snapshots_keep_their_contents(seed: int, transfer_share: float, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(write_streams, "HOST_WINDOW_SHARE", 2)  # so that these small volumes have copies ahead
    world = World(seed, transfer_share)
    before = asyncio.all_tasks()
    for _ in range(4):
        await world.start()
        await world.check()
        await world.run_until_power_loss(before)
    await world.start()
    await world.check()
    for number in {each.number for each in world.snapshots.table.list_records()}:
        await world.snapshots.delete(number)
    assert not world.catalog.records and not any(store.files for store in world.stores.values())
