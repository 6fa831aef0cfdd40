"""Snapshots across restarts, reloads and changes of a volume's file, on an array in the test's process."""

import asyncio
import os
import shutil
import stat
import threading
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from initiator_shim.named_commands import build_command
from storage_model.errors import UserError
from storage_model.nexus import ITNexus
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.snapshot import PointRestore, SnapshotKind
from storage_model.standards.scsi_sanitize import Overwrite
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import MediumFailure
from target.array.array import Array
from target.array.snapshot_operations import create_snapshot
from target.health.monitor import HealthMonitor
from target.management.reconcile.site_volume import SiteVolume
from target.scsi.unit.background_operation import BackgroundOperation
from target.scsi.unit.task import ScsiTask
from target.snapshots.file_store import SideFileDirectory
from target.snapshots.rollback import SnapshotRollback
from target.store_identity.file_attributes import advance_stamp, read_stamp
from target.testing.harness.waiting import wait_until
from target.volumes.file_io.blocking_io import BlockingIo
from tests.support.array_reload import reload_array
from tests.support.configuration import check_configuration
from tests.support.loop_device import AttachLoop
from tests.support.snapshot_array import (
    FILE,
    MEMORY,
    NEW,
    OLD,
    OTHER,
    SIZE_BYTES,
    list_states,
    make_config,
    read_snapshot,
    running,
    snapshot_and_overwrite,
)

pytestmark = pytest.mark.sample("none")

NEXUS = ITNexus("iqn.2026-11.org.example:a", b"\x80\0\0\0\0\x01")
PAIR = """
[remote_copy]
listen = "127.0.0.1:0"
peer = "127.0.0.1:9"
peer_serial = "30096"
[[pairs]]
name = "p"
volume = "v"
"""
FULL = FILE + 'provisioning = "full"\n'
MODIFIED = "invalid the volume file was modified or restored while the array did not serve it"


@pytest.fixture
async def number(tmp_path: Path) -> int:
    """The number of a snapshot of the volume v of a stopped array."""
    async with running(tmp_path) as array:
        return await snapshot_and_overwrite(array)


def is_refused(array: Array) -> bool:
    return "changed store" in "".join(array.volumes.offline.list_problems()) and list_states(array) == ["valid"]


def modify(path: Path) -> None:
    """Write to a sampled block. The file system's clock may not have advanced since the last write."""
    before = path.stat().st_mtime_ns
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), b"stranger", 0)
    os.utime(path, ns=(before + 1, before + 1))


@pytest.mark.sample("one case")
@pytest.mark.parametrize("has_crashed", [False, True])
async def test_snapshot_survives_restarts(tmp_path: Path, has_crashed: bool) -> None:
    async with running(tmp_path) as array:
        number = await snapshot_and_overwrite(array)
    async with running(tmp_path) as array:
        await array.units[0].volume.write(REGION_BYTES, NEW)
        if has_crashed:
            await array.crash()
    async with running(tmp_path) as array:
        assert await read_snapshot(array, number, length_bytes=SIZE_BYTES) == OLD.ljust(SIZE_BYTES, b"\0")
        (side_file,) = (tmp_path / "v.img.snapshots").iterdir()
        assert stat.S_IMODE(side_file.stat().st_mode) == 0o600 and side_file.stat().st_blocks * 512 < 3 * REGION_BYTES
        await array.snapshots.delete(number)
        assert not side_file.parent.exists()


async def test_side_files_of_a_block_device_are_in_the_state_directory(tmp_path: Path, attach_loop: AttachLoop) -> None:
    device = f'[[volumes]]\nname = "v"\nfile="{attach_loop()}"\n'
    async with running(tmp_path, device) as array:
        number = await snapshot_and_overwrite(array)
    async with running(tmp_path, device) as array:
        assert await read_snapshot(array, number) == OLD and len(list(tmp_path.glob("state/snapshots/*/*"))) == 1


async def test_preallocation_and_growth_at_startup_are_not_offline_changes(tmp_path: Path, number: int) -> None:
    async with running(tmp_path, FULL.replace(str(SIZE_BYTES), str(2 * SIZE_BYTES))) as array:
        await array.units[0].volume.write(SIZE_BYTES, NEW)
        assert await read_snapshot(array, number) == OLD


@pytest.mark.parametrize("pair", ["", PAIR], ids=["unpaired", "paired"])
async def test_file_modified_while_the_array_was_stopped_is_refused_if_it_has_snapshots(
    tmp_path: Path, pair: str
) -> None:
    async with running(tmp_path, FILE + pair) as array:
        await array.snapshots.create(["v"], "v", "s")
    modify(tmp_path / "v.img")
    async with running(tmp_path, FILE + pair) as array:
        assert is_refused(array) and (tmp_path / "v.img.snapshots").exists()


async def test_file_restored_after_a_crash_is_refused_if_it_has_snapshots(tmp_path: Path) -> None:
    async with running(tmp_path) as array:
        wwid = array.units[0].identity.serial
        await array.volumes["v"].filter.write(0, NEW)  # an empty copy would stay offline
        shutil.copy2(tmp_path / "v.img", tmp_path / "copy")
        await array.volumes["v"].filter.write(0, OLD)
        await create_snapshot(array, "v", "s")
        await array.crash()
    shutil.copy2(tmp_path / "copy", tmp_path / "v.img")
    async with running(tmp_path, FILE) as array:
        assert is_refused(array) and array.units[0].identity.serial == wwid


async def test_crash_during_an_invalidation_leaves_the_volume_online(tmp_path: Path, number: int) -> None:
    async def fail_to_record(*_: object) -> None:
        raise MediumFailure("the array stops before the catalog has the loss")

    async with running(tmp_path) as array:
        array.volumes["v"].filter.chain._record_loss = fail_to_record  # type: ignore[attr-defined]
        await array.snapshots.invalidate("v", "no space")
        assert [each.stat().st_size for each in (tmp_path / "v.img.snapshots").iterdir()] == [0]
        await array.crash()
    async with running(tmp_path) as array:
        assert array.units[0].offline is None and list_states(array)[0].startswith("invalid")
        assert not (tmp_path / "v.img.snapshots").exists()


async def test_invalidation_leaves_no_file(tmp_path: Path, number: int) -> None:
    async with running(tmp_path) as array:
        await array.snapshots.invalidate("v", "no space")
        assert not (tmp_path / "v.img.snapshots").exists()


async def test_copy_that_replaces_the_open_file_is_not_stamped(tmp_path: Path) -> None:
    async with running(tmp_path) as array:
        await array.volumes["v"].filter.write(0, NEW)  # an empty copy would stay offline
        shutil.copy2(tmp_path / "v.img", tmp_path / "copy")
        await array.volumes["v"].filter.write(0, OLD)
        await create_snapshot(array, "v", "s")
        (tmp_path / "copy").replace(tmp_path / "v.img")
        await array.volumes.stamps.stamp(["v"])
        await array.crash()
    async with running(tmp_path, FILE) as array:
        assert is_refused(array)


async def test_written_file_is_stamped_periodically(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("target.array.upkeep.store_stamps.STAMP_INTERVAL_SECONDS", 0.01)
    async with running(tmp_path) as array:
        stamp = read_stamp(tmp_path / "v.img")
        await array.units[0].volume.write(0, NEW)
        await wait_until(lambda: stamp not in array.metadata.load_stamps().values(), what="a later stamp")
        assert stamp is not None


async def test_power_loss_between_the_stamp_and_its_record_is_no_change(tmp_path: Path, number: int) -> None:
    async with running(tmp_path) as array:
        status = (tmp_path / "v.img").stat()
        advance_stamp(tmp_path / "v.img", (status.st_dev, status.st_ino))
        await array.crash()
    async with running(tmp_path) as array:
        assert await read_snapshot(array, number) == OLD


async def test_renamed_volume_keeps_its_snapshots(tmp_path: Path, number: int) -> None:
    async with running(tmp_path, FILE.replace('"v"', '"w"')) as array:
        assert [(each.volume, each.scope) for each in array.snapshots.table.list_records()] == [("w", "w")]
        assert await read_snapshot(array, number, "w") == OLD


async def test_renamed_volume_stays_not_ready_if_it_is_half_restored(tmp_path: Path) -> None:
    async with running(tmp_path, FILE) as array:
        restore = PointRestore("id", "v", "point", volume_id=array.volumes["v"].backend.volume_id)
        await array.volumes.point_restores.save({"v": restore})
    async with running(tmp_path, FILE.replace('"v"', '"w"')) as array:
        assert array.volumes["w"].unit.is_restoring
        assert array.storage.metadata.load_point_restores() == {"w": restore}


@pytest.mark.parametrize("is_modified", [False, True])
async def test_volume_removed_and_added_by_reloads(tmp_path: Path, is_modified: bool) -> None:
    async with running(tmp_path, FILE + OTHER) as array:
        number = await snapshot_and_overwrite(array)
        await reload_array(array, make_config(tmp_path, OTHER))
        if is_modified:
            modify(tmp_path / "v.img")
        await reload_array(array, make_config(tmp_path, FILE + OTHER))
        assert list_states(array) == [MODIFIED if is_modified else "valid"]
        assert is_modified or await read_snapshot(array, number) == OLD


async def test_offline_volume_keeps_its_snapshots(tmp_path: Path, number: int) -> None:
    (tmp_path / "v.img").rename(tmp_path / "unmounted")
    async with running(tmp_path, FILE + OTHER) as array:
        with pytest.raises(UserError, match="volume v is offline"):
            await array.snapshots.create(["v"], "v", "another")
        (tmp_path / "unmounted").rename(tmp_path / "v.img")
        await reload_array(array, make_config(tmp_path, FILE + OTHER))
        assert await read_snapshot(array, number) == OLD


async def test_writes_are_copied_after_a_pair_is_attached_and_detached(tmp_path: Path) -> None:
    unpaired = FILE + PAIR.partition("[[pairs]]")[0]
    async with running(tmp_path, unpaired) as array:
        number = await array.snapshots.create(["v"], "v", "s")
        for region, sections in enumerate((FILE + PAIR, unpaired)):
            await reload_array(array, make_config(tmp_path, sections))
            await array.units[0].volume.write(region * REGION_BYTES, NEW)
        assert await read_snapshot(array, number, length_bytes=SIZE_BYTES) == bytes(SIZE_BYTES)


async def test_snapshots_of_a_memory_volume_end_with_the_process(tmp_path: Path) -> None:
    async with running(tmp_path, MEMORY) as array:
        assert await read_snapshot(array, await snapshot_and_overwrite(array)) == OLD
        await array.crash()
    async with running(tmp_path, MEMORY) as array:
        assert list_states(array) == []


async def test_array_without_a_state_directory_leaves_no_side_files(tmp_path: Path) -> None:
    async with running(tmp_path, state=None) as array:
        files = set(tmp_path.iterdir())
        assert await read_snapshot(array, await snapshot_and_overwrite(array)) == OLD
        assert set(tmp_path.iterdir()) == files
    assert not [link for link in Path("/proc/self/fd").iterdir() if link.resolve().is_relative_to(tmp_path)]


async def test_array_without_the_state_directory_does_not_write_to_the_file(tmp_path: Path, number: int) -> None:
    for attempt in (
        Array.open(make_config(tmp_path, state=None), HealthMonitor).start(),
        check_configuration(make_config(tmp_path, state=None)),
    ):
        with pytest.raises(UserError, match=r"volume v: it has snapshots, .* rm -r .*v\.img\.snapshots$"):
            await attempt
    for state in (None, "another"):
        async with running(tmp_path, FILE + "write_protected = true\n", state=state):
            pass
    await check_configuration(make_config(tmp_path))
    async with running(tmp_path) as array:
        assert await read_snapshot(array, number) == OLD


async def test_array_with_another_state_directory_does_not_write_to_the_file(tmp_path: Path, number: int) -> None:
    with pytest.raises(UserError, match=r"has snapshots of another state directory, .* rm -r .*v\.img\.snapshots$"):
        await Array.open(make_config(tmp_path, state="another"), HealthMonitor).start()
    async with running(tmp_path) as array:
        assert await read_snapshot(array, number) == OLD


async def test_side_files_of_a_volume_share_their_threads(tmp_path: Path) -> None:
    def count_threads() -> int:
        return sum(
            thread.name.startswith(("snapshots", "disk-")) and thread.name != "disk-watch"
            for thread in set(threading.enumerate()) - before
        )

    before = set(threading.enumerate())
    async with running(tmp_path) as array:
        for name in "abcdefgh":
            await array.snapshots.create(["v"], "v", name)
            await array.units[0].volume.write(0, NEW)
        assert 0 < count_threads() <= 5
    await wait_until(lambda: not count_threads(), what="the end of the threads")


async def test_no_plaintext_of_an_encrypted_volume_reaches_a_side_file(tmp_path: Path) -> None:
    async with running(tmp_path, FILE + "encrypted = true\n") as array:
        number = await snapshot_and_overwrite(array)
        (side_file,) = (tmp_path / "v.img.snapshots").iterdir()
        assert (
            await read_snapshot(array, number) in side_file.read_bytes() and b"old!old!" not in side_file.read_bytes()
        )
        await SnapshotRollback(array.snapshots).run(number)
        assert await array.units[0].volume.read(0, len(OLD)) == OLD


async def execute(array: Array, cdb: bytes, data: bytes = b"") -> None:
    outcome = await array.server.execute(ScsiTask(NEXUS, 0, 1, cdb.ljust(16, b"\0"), data))
    assert outcome.status is ScsiStatus.GOOD


async def start_sanitize(array: Array) -> None:
    data = Overwrite(b"\xaa").encode()
    await array.server.execute(ScsiTask(NEXUS, 0, 1, bytes(16), b""))  # clears the unit attention
    await execute(array, build_command("SANITIZE/OVERWRITE", immed=True, write=data).cdb, data)


async def take_temporary_snapshot(array: Array) -> int:
    await array.units[0].volume.write(0, OLD)
    number = await array.snapshots.create(["v"], "v", "image", SnapshotKind.RESYNC)
    await array.units[0].volume.write(0, NEW)
    return number


@pytest.mark.parametrize("kind", [SnapshotKind.USER, SnapshotKind.SCHEDULED])
async def test_sanitize_is_refused_until_the_snapshots_are_deleted(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, kind: SnapshotKind
) -> None:
    async with running(tmp_path) as array:
        await array.units[0].volume.write(0, OLD)
        number = await array.snapshots.create(["v"], "v", "monday", kind)
        with pytest.raises(AssertionError):
            await start_sanitize(array)
        assert "SANITIZE refused: it would erase snapshots; first delete monday" in caplog.text
        assert array.units[0].operation is None and await array.units[0].volume.read(0, len(OLD)) == OLD
        assert list_states(array) == ["valid"]

        await array.snapshots.delete(number)
        await start_sanitize(array)


@pytest.mark.parametrize("is_resumed", [False, True])
async def test_sanitize_erases_temporary_snapshots_first(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_resumed: bool
) -> None:
    async with running(tmp_path) as array:
        await take_temporary_snapshot(array)
        monkeypatch.setattr(SideFileDirectory, "check_space", lambda *_: pytest.fail("the volume is being copied"))
        with monkeypatch.context() as patch:
            if is_resumed:
                patch.setattr(BackgroundOperation, "resume", lambda self: None)
            await start_sanitize(array)
        await wait_until(lambda: is_resumed or array.units[0].operation is None, what="the end of the SANITIZE")
        assert (tmp_path / "v.img.snapshots").exists() == is_resumed
    async with running(tmp_path) as array:
        await wait_until(lambda: array.units[0].operation is None, what="the end of the SANITIZE")
        assert list_states(array) == ["invalid erased by SANITIZE"] and not (tmp_path / "v.img.snapshots").exists()


async def test_no_snapshot_is_created_or_restored_during_a_sanitize(tmp_path: Path) -> None:
    async with running(tmp_path) as array:
        number = await take_temporary_snapshot(array)
        array.snapshots.erase = lambda *_: asyncio.Future()  # never ends
        await start_sanitize(array)
        for attempt in (array.snapshots.create(["v"], "v", "another"), SnapshotRollback(array.snapshots).run(number)):
            with pytest.raises(UserError, match="volume v: a SANITIZE is in progress"):
                await attempt


async def test_sanitize_fails_if_a_side_file_cannot_be_deleted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise OSError(30, "Read-only file system")

    async with running(tmp_path) as array:
        await take_temporary_snapshot(array)
        monkeypatch.setattr(SideFileDirectory, "delete_now", refuse)
        await start_sanitize(array)
        operation = array.units[0].operation
        assert operation is not None
        await wait_until(lambda: operation.has_failed, what="the failure of the SANITIZE")


async def test_format_unit_keeps_snapshots(tmp_path: Path) -> None:
    async with running(tmp_path) as array:
        await array.units[0].volume.write(0, OLD)
        number = await array.snapshots.create(["v"], "v", "s")
        await array.server.execute(ScsiTask(NEXUS, 0, 1, bytes(16), b""))  # clears the unit attention
        await execute(array, b"\x04")
        assert await array.units[0].volume.read(0, 512) == bytes(512) and await read_snapshot(array, number) == OLD


async def test_write_that_hangs_in_a_side_file_counts_as_a_stall_of_the_volume(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Health, a reload and the shutdown must notice it, although no write reaches the volume's own file."""

    def hang(file: BlockingIo, *arguments: Any, **options: Any) -> None:
        resumed.wait()
        write_all(file, *arguments, **options)

    resumed = threading.Event()
    write_all = BlockingIo.pwrite
    monkeypatch.setattr("target.volumes.file_volume._HUNG_SECONDS", 0.0)
    monkeypatch.setattr("target.volumes.file_volume.is_on_memory_fs", lambda _: False)
    async with running(tmp_path) as array:
        volume = array.units[0].volume
        data = OLD * (SIZE_BYTES // len(OLD))
        await volume.write(0, data)
        await array.snapshots.create(["v"], "v", "s")
        monkeypatch.setattr(BlockingIo, "pwrite", hang)
        write = asyncio.create_task(volume.write(0, data))
        try:
            await wait_until(lambda: array.volumes["v"].is_stalled, what="the stall")
            assert not array.volumes["v"].store.is_stalled
        finally:
            resumed.set()
        await write
        assert not array.volumes["v"].is_stalled


@pytest.mark.parametrize("is_hung", [False, True])
async def test_removal_waits_for_the_deletion_of_side_files_unless_their_disk_hangs(
    is_hung: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The removal holds the locks that every other change of the configuration needs."""

    def delete_late(directory: SideFileDirectory, number: int) -> None:
        resumed.wait(10 if is_hung else 0.1)
        delete_now(directory, number)

    resumed = threading.Event()
    delete_now = SideFileDirectory.delete_now
    async with running(tmp_path) as array:
        await snapshot_and_overwrite(array)
        monkeypatch.setattr("target.array.serving.stall_check.SLOW_WRITE_SECONDS", 0.01)
        monkeypatch.setattr("target.snapshots.file_store.CHANGE_TIMEOUT_SECONDS", 0.05 if is_hung else 10.0)
        monkeypatch.setattr(SideFileDirectory, "delete_now", delete_late)
        try:
            assert await asyncio.wait_for(SiteVolume(array, Mock(), "v").try_erase(), 5)
            assert array.volumes["v"].is_stalled == is_hung
            assert any(tmp_path.glob("v.img.*/*")) == is_hung
        finally:
            resumed.set()


async def test_change_after_a_cancelled_start_invalidates_the_snapshots(
    tmp_path: Path, number: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    array = Array.open(make_config(tmp_path), HealthMonitor)
    monkeypatch.setattr(array.storage, "open_backend", AsyncMock(side_effect=asyncio.CancelledError))
    with pytest.raises(asyncio.CancelledError):
        await array.start()
    modify(tmp_path / "v.img")
    async with running(tmp_path) as array:
        assert is_refused(array)
