"""Side files in a file system that reports a lack of space only at the flush, as NFS does for a quota."""

import asyncio
import errno
import os
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import patch

import pytest

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.snapshot import SnapshotKind
from storage_model.volume import Buffer, MediumFailure, SpaceExhausted
from target.snapshots.array_snapshots import ArraySnapshots
from target.snapshots.file_store import SideFileDirectory
from target.snapshots.interfaces import SnapshotLost
from target.snapshots.side_file import SideFile, side_file_bytes
from target.volumes.memory_volume import MemoryVolume
from tests.support.snapshot_storage import FakeCatalog, Power, block, make_bench

pytestmark = pytest.mark.sample("none")

OLD = b"x" * 32 * REGION_BYTES
OVER_QUOTA = patch.object(os, "fdatasync", side_effect=OSError(errno.EDQUOT, "Disk quota exceeded"))


@pytest.fixture
async def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[SideFileDirectory]:
    monkeypatch.setattr(SideFileDirectory, "_measure", lambda self: (1 << 40, 0))
    store = SideFileDirectory(tmp_path / "snapshots", "a-b")
    yield store
    store.close()


async def test_copy_ahead_over_the_quota_costs_no_snapshot(store: SideFileDirectory) -> None:
    async def write(region: int) -> None:
        await volume.write(region * REGION_BYTES, block(1))
        await volume.chain.check_restore(number)  # it waits for the copies ahead

    snapshots = ArraySnapshots(FakeCatalog(Power(0)), lambda: 0.0, asyncio.sleep)
    volume = await snapshots.attach("v", MemoryVolume(len(OLD)), store)
    await volume.write(0, OLD)
    number = await snapshots.create(["v"], "v", "s")
    for region in range(3):
        await write(region)

    with OVER_QUOTA as fdatasync:
        await write(3)
    assert fdatasync.called

    await write(20)
    await write(4)
    assert await volume.chain.read(number, 0, len(OLD)) == OLD
    await snapshots.detach("v")


@pytest.mark.parametrize(("code", "kind"), [(errno.EDQUOT, SpaceExhausted), (errno.EIO, MediumFailure)])
async def test_failed_flush_during_a_backup_costs_only_the_transfer(
    store: SideFileDirectory, code: int, kind: type[Exception]
) -> None:
    snapshots = ArraySnapshots(FakeCatalog(Power(0)), lambda: 0.0, asyncio.sleep)
    volume = await snapshots.attach("v", MemoryVolume(len(OLD)), store)
    await volume.write(0, OLD)
    number = await snapshots.create(["v"], "v", "s")
    await volume.write(0, block(1))
    transfer = await snapshots.create(["v"], "v", "transfer", SnapshotKind.TRANSFER)
    await volume.write(0, block(2))  # a volatile copy

    def lose_writes(descriptor: int) -> None:
        os.pwrite(descriptor, bytes(REGION_BYTES), 2 * REGION_BYTES)
        raise OSError(code, os.strerror(code))

    with patch.object(os, "fdatasync", lose_writes), pytest.raises(kind):
        await volume.write(10 * REGION_BYTES, block(3))
    await volume.write(20 * REGION_BYTES, block(3))
    with pytest.raises(SnapshotLost):
        await volume.chain.read(transfer, 0, 512)

    await snapshots.delete(transfer)
    assert await volume.chain.read(number, 0, len(OLD)) == OLD
    await snapshots.detach("v")


async def test_copy_fails_if_the_flush_of_another_has_lost_its_data(store: SideFileDirectory) -> None:
    async def write_and_fail_another(offset_bytes: int, data: Buffer) -> None:
        interception.stop()
        await file.write(offset_bytes, data)
        with OVER_QUOTA, pytest.raises(SpaceExhausted):
            await side_file.store({1: OLD[:REGION_BYTES]})

    record, *_ = (await make_bench()).snapshots.table.list_records()
    file = await store.create(record.number, side_file_bytes(record.size_bytes))
    side_file = SideFile(file, record)
    await side_file.format()

    interception = patch.object(file, "write", write_and_fail_another)
    interception.start()
    with pytest.raises(SpaceExhausted):
        await side_file.store({0: OLD[:REGION_BYTES]})
    assert not side_file.regions

    # Both copies have failed, so nothing needs the lost data, and the file is usable when there is room again.
    await side_file.store({1: OLD[:REGION_BYTES]})
    reloaded = SideFile(file, record)
    await reloaded.load()
    assert 0 not in reloaded and 1 in reloaded
    assert await reloaded.read(1) == OLD[:REGION_BYTES]
    await file.close()
