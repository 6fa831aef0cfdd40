"""A source and a vault in one event loop, each with the volume ``v`` on a fake disk."""

import asyncio
import time
from collections.abc import Collection
from itertools import count

from target.backup.copier import Copier
from target.backup.images import VolumeImage
from target.backup.transfer import Upload, download
from target.backup.vault import Vault
from target.model.backup.protocol import RecoveryPoint, VolumeShape
from target.snapshots.chain import SnapshotChain
from target.snapshots.snapshot_volume import SnapshotVolume
from tests.support.fake_disk import FakeDisk
from tests.support.snapshot_storage import SIZE_BYTES, Bench, FakeSideFiles, Power, block

SHAPE = VolumeShape("v", SIZE_BYTES, 512)


def as_image(disk: FakeDisk) -> VolumeImage:
    return VolumeImage(disk.size_bytes, SnapshotVolume(disk, SnapshotChain("v", disk, FakeSideFiles(Power(0)))))


class VaultBench:
    """The ``VaultStorage`` of ``vault``, whose snapshots are those of ``target``."""

    async def start(self) -> "VaultBench":
        self.source, self.target, ids = Bench(), Bench(), map(str, count())
        await asyncio.gather(self.source.start(), self.target.start())
        await self.source.volume.write(0, block(1))
        self.clock = time.time
        self.vault = Vault("oslo", self.target.snapshots, self, {1: 100}, lambda: self.clock(), lambda: next(ids))
        return self

    async def provide(self, name: str, shape: VolumeShape) -> str:
        return "v"

    async def check_space(self, volume: str, length_bytes: int) -> None:
        await self.target.store.check_space(length_bytes)

    async def on_committed(self, name: str, volumes: Collection[str]) -> None:
        return

    async def back_up(self, every_seconds: int = 60) -> RecoveryPoint:
        upload = Upload(self.source.snapshots, self.vault, Copier(), "v", "berlin", every_seconds, lambda: {"v": SHAPE})
        return await upload.run(0)

    async def restore(self, point: RecoveryPoint) -> bytes:
        await download(self.vault, point, {"v": as_image(disk := FakeDisk(SIZE_BYTES))}, Copier())
        return disk.contents()
