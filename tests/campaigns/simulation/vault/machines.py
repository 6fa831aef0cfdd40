"""The machines of a backup simulation: the real snapshot code on fake disks, in a process that can be killed."""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from random import Random
from typing import Any

from storage_model import checksum
from storage_model.snapshot import SnapshotRecord
from storage_model.volume import Buffer, MediumFailure, Writes
from target.runtime import eager
from target.runtime.background_tasks import gather_all
from target.snapshots.array_snapshots import ArraySnapshots
from tests.campaigns.simulation.event_loop import Process
from tests.campaigns.simulation.invariants import Invariant
from tests.campaigns.simulation.sites import Environment
from tests.support.fake_disk import FakeDisk
from tests.support.snapshot_storage import FakeCatalog, FakeSideFiles, Power

GROUP = "shop"
BLOCK_BYTES = 32 << 10
"""Half a region, so that writes and volumes can end inside one."""
_ZERO_BLOCK = bytes(BLOCK_BYTES)

type State = Mapping[str, Mapping[int, int]]
"""The data of a group: the result of :func:`summarize` for each volume."""


def summarize(data: Buffer) -> dict[int, int]:
    """Return the CRC of each block that is not all zeros, by block number."""
    blocks = (memoryview(data)[at : at + BLOCK_BYTES] for at in range(0, len(data), BLOCK_BYTES))
    return {number: checksum.crc32c(each) for number, each in enumerate(blocks) if not _ZERO_BLOCK.startswith(each)}


class _Latency(Power):
    """Most operations hit the cache and do not suspend. A few take as long as a whole transfer."""

    def __init__(self, random: Random) -> None:
        self.random = random

    async def step(self) -> None:
        if (draw := self.random.random()) < 0.3:
            await asyncio.sleep(self.random.uniform(0, 0.1 if draw < 0.004 else 0.002))


class Disk(FakeDisk):
    """A fake disk with every write path, which can lose its cache. It calls ``on_changed`` after each change."""

    has_batch_io = True
    has_lost_writes = False

    def __init__(self, size_bytes: int, power: Power, on_changed: Callable[[], None] = lambda: None) -> None:
        super().__init__(size_bytes, BLOCK_BYTES, delay=power.step)
        self.enable_fast_path()
        self._on_changed = on_changed
        self.has_lost_cache = False
        self.has_lost_writes = False
        """Set by the first flush after the loss of the cache, because Linux reports a write-back error only then."""

    def _store(self, *change: Any) -> None:
        super()._store(*change)
        self._on_changed()

    async def flush(self) -> None:
        await super().flush()
        if self.has_lost_cache:
            self.has_lost_writes = True
            raise MediumFailure("write-back has failed")

    def clear_lost_writes(self) -> bool:
        self.has_lost_cache = self.has_lost_writes = False
        return True

    def submit_writes(self, writes: Writes, done: Callable[[Exception | None], None], *, fua: bool = False) -> bool:
        batch = gather_all(self.write(offset, data, fua=fua) for offset, data in writes)
        return bool(asyncio.create_task(eager.report(batch, done)))


class Server(ABC):
    """One machine. Its ``disks``, ``stores`` and ``catalog`` outlive its ``process`` and ``snapshots``."""

    def __init__(self, name: str, environment: Environment) -> None:
        self.name = name
        self.random = environment.random
        self.journal = environment.journal
        self._machine = environment.network.machine(name)
        self._loop = environment.loop
        self.power = _Latency(self.random)
        self.catalog = FakeCatalog(self.power)
        self.disks: dict[str, Disk] = {}
        self.stores: dict[str, FakeSideFiles] = {}
        self.is_ready = self.is_sanitizing = False

    @abstractmethod
    async def serve(self) -> None:
        """Do the work of the process, whose volumes are attached."""

    @abstractmethod
    async def check_end(self) -> None:
        """Check the machine after all work has ended."""

    def start(self) -> None:
        self.is_ready = self.is_sanitizing = False
        self.process = Process(self.name, self._machine, self._loop)
        self.snapshots = ArraySnapshots(
            self.catalog, self._loop.now, asyncio.sleep, is_sanitizing=lambda _: self.is_sanitizing
        )
        self.main = self.process.start(self._boot())
        self.main.add_done_callback(asyncio.Task.result)  # an exception is a violation

    async def _boot(self) -> None:
        for name, disk in self.disks.items():
            await self.snapshots.attach(name, disk, self.stores[name])
        self.is_ready = True
        await self.serve()

    def restart(self, *, is_power_lost: bool) -> None:
        self.process.kill()
        for disk in self.list_files() if is_power_lost else ():
            self.power.cut(disk)
        self.start()

    def list_files(self) -> list[FakeDisk]:
        return [*self.disks.values(), *(file for store in self.stores.values() for file in store.files.values())]

    async def read_snapshot(self, records: Sequence[SnapshotRecord]) -> State:
        """Return the data of a snapshot, without using the backup code. Raises VolumeError."""
        chains = {each: self.snapshots.get_snapshots(each.volume) for each in records}
        return {each.volume: summarize(await chains[each].read(each.number, 0, each.size_bytes)) for each in records}

    def require(self, invariant: Invariant, condition: object, violation: str) -> None:
        if not condition:
            self.journal.violated(invariant, f"{self.name}: {violation}")
