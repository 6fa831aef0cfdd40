"""A source with the volume ``v`` on a fake disk, and a vault with fake files, in one event loop."""

import time
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, ExitStack
from itertools import count
from typing import Any
from unittest.mock import patch

from storage_model.pair.dirty_bitmap import REGION_BYTES
from target.backup.data_path.copier import Copier
from target.backup.data_path.images import VolumeImage
from target.backup.data_path.transfer import Upload, download, verify_points
from target.backup.model.policy import Rules
from target.backup.model.protocol import LIST, ListRequest, RecoveryPoint, VolumeShape
from target.backup.vault import packs, receiver, region_tree, stored_volume
from target.backup.vault.vault import Vault
from target.catalog.retention import Retention
from target.snapshots.chain import SnapshotChain
from target.snapshots.snapshot_volume import SnapshotVolume
from tests.support.fake_disk import FakeDisk
from tests.support.snapshot_storage import SIZE_BYTES, Bench, FakeSideFiles, Power, block
from tests.support.vault_files import FakeVaultFiles

SHAPE = VolumeShape("v", SIZE_BYTES, 512)
SMALL_NODE_BYTES = 64


def as_image(disk: FakeDisk) -> VolumeImage:
    return VolumeImage(disk.size_bytes, SnapshotVolume(disk, SnapshotChain("v", disk, FakeSideFiles(Power(0)))))


def scale_down() -> AbstractContextManager[object]:
    """Give a volume of up to 16 regions a tree of several levels, and its transfers several checkpoints."""
    nodes: dict[str, Any] = {
        "_EMPTY_NODE": packs.HOLE * 2,
        "_LOST_NODE": packs.LOST * 2,
        "NODE_BYTES": SMALL_NODE_BYTES,
    }
    with ExitStack() as patches:
        patches.enter_context(patch.multiple(packs, NODE_BYTES=SMALL_NODE_BYTES, MAX_CACHED_NODES=2))
        patches.enter_context(patch.multiple(region_tree, FAN_OUT=2, HEIGHT=4, **nodes))
        patches.enter_context(patch.multiple(stored_volume, FAN_OUT=2, VERIFIED_TOGETHER=2))
        patches.enter_context(patch.multiple(receiver, CHECKPOINT_REGIONS=2))
        return patches.pop_all()


def count_slots(contents: Mapping[str, bytearray], suffix: str, slot_bytes: int = REGION_BYTES) -> int:
    """Return the number of slots with data in the packs of one kind."""
    files = [data for path, data in contents.items() if path.endswith(suffix)]
    slots = (data[at : at + slot_bytes] for data in files for at in range(0, len(data), slot_bytes))
    return sum(each.count(0) < len(each) for each in slots)


async def count_used(vault: Vault, name: str) -> tuple[int, int]:
    """Return the numbers of regions and of nodes that the manifests of ``name`` refer to."""
    archive = vault._backups[name].archive
    regions: set[bytes] = set()
    nodes: set[bytes] = set()
    for point in archive.manifests:
        for volume, root in point.roots.items():
            async for visit in archive.trees.walk(root, point.regions[volume]):
                regions.update(visit.data.values())
                nodes.add(visit.reference)
    return len(regions), len(nodes)


class VaultBench:
    """The ``vault`` in ``files``, which keeps 100 points of different seconds, and its ``source``."""

    async def start(self, seed: int = 0) -> VaultBench:
        self.source = Bench()
        await self.source.start()
        await self.source.volume.write(0, block(1))
        self._ids = map(str, count())
        self.clock: Callable[[], float] = count(time.time()).__next__
        self.files = FakeVaultFiles(Power(seed))
        self.pins: dict[str, str] = {}
        await self.restart()
        return self

    async def restart(self) -> None:
        """Replace the vault with one that knows only the files."""
        rules = Rules(Retention(seconds=100))
        self.vault = Vault("oslo", self.files, rules, lambda: self.clock(), self._ids.__next__, self.pins.copy)
        await self.vault.load()
        self.vault.resume_deletions()

    async def back_up(self, every_seconds: int = 60) -> RecoveryPoint:
        upload = Upload(self.source.snapshots, self.vault, Copier(), "v", "berlin", every_seconds, lambda: {"v": SHAPE})
        return await upload.run(0)

    async def list_points(self) -> tuple[RecoveryPoint, ...]:
        return (await self.vault.call(LIST, ListRequest("v"))).points

    async def verify(self) -> tuple[RecoveryPoint, ...]:
        await verify_points(self.vault, await self.list_points(), Copier())
        return await self.list_points()

    async def restore(self, point: RecoveryPoint) -> bytes:
        await download(self.vault, point, {"v": as_image(disk := FakeDisk(SIZE_BYTES))}, Copier())
        return disk.contents()

    async def salvage(self, point: RecoveryPoint) -> tuple[bytes, RecoveryPoint]:
        disk = FakeDisk(SIZE_BYTES)
        restored = await download(self.vault, point, {"v": as_image(disk)}, Copier(), accepts_damage=True)
        return disk.contents(), restored
