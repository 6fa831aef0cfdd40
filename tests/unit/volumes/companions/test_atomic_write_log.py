"""WRITE ATOMIC is all or nothing (SBC-4 4.29) after a crash at any byte, and changes nothing if the disk fails."""

import asyncio
import errno
import os
import signal
import subprocess
import sys
import threading
from contextlib import suppress
from pathlib import Path

import pytest

from storage_model.errors import UserError
from storage_model.volume import MediumFailure, SpaceExhausted
from target.testing.harness.processes import ROOT
from target.volumes.companions.atomic_write_log import MirroredWriteLog, log_path
from target.volumes.file_volume import FileVolume
from target.volumes.memory_volume import MemoryVolume

SIZE = 64 << 10
OLD = b"o" * 4608
NEW = b"n" * 4608
OFFSET = 1024


class PowerFailure(BaseException):
    """A simulated power failure. It is a BaseException, so that error handlers do not catch it."""


class Disk:
    """A pwritev() wrapper that counts bytes and raises ``fault`` after ``after`` of them, even in mid-write."""

    def __init__(self, monkeypatch, after=None, fault=None):
        self.written = 0
        self._after = after
        self._fault = fault or PowerFailure()
        self._down = False
        self._pwritev = os.pwritev
        monkeypatch.setattr(os, "pwritev", self.pwritev)

    def pwritev(self, descriptor, buffers, offset, flags=0):
        if self._down:
            raise self._fault
        (data,) = (memoryview(buffer) for buffer in buffers)
        remaining = len(data) if self._after is None else self._after - self.written
        if remaining < len(data):
            self._down = isinstance(self._fault, PowerFailure)
            self._after = None
            self._pwritev(descriptor, [data[:remaining]], offset)
            raise self._fault
        self.written += len(data)
        return self._pwritev(descriptor, [data], offset)


def open_volume(path, **options):
    volume = FileVolume.open(path, **options)
    assert volume.has_atomic_writes
    return volume


@pytest.fixture
async def path(tmp_path):
    path = tmp_path / "v.img"
    volume = open_volume(path, size_bytes=SIZE, create=True)
    await volume.write(OFFSET, OLD)
    await volume.close()
    return path


async def contents(path):
    volume = open_volume(path)
    data = bytes(await volume.read(0, SIZE))
    await volume.close()
    assert not (log_path(path).exists() and log_path(path).read_bytes())
    return data


def image_with(middle):
    return bytes(OFFSET) + middle + bytes(SIZE - OFFSET - len(middle))


async def test_atomic_write_is_applied_and_close_removes_the_log(path):
    volume = open_volume(path)
    await volume.write_atomic(OFFSET, NEW)
    assert log_path(path).exists()
    assert await volume.read(OFFSET, len(NEW)) == NEW
    await volume.close()
    assert not log_path(path).read_bytes()
    assert await contents(path) == image_with(NEW)


async def bytes_of_one_write(path, monkeypatch):
    with monkeypatch.context() as patch:
        disk = Disk(patch)
        volume = open_volume(path)
        await volume.write_atomic(OFFSET, OLD)
        await volume.close()
    return disk.written


async def crash(path, monkeypatch, after):
    """Cut the power after ``after`` bytes of an atomic write, then close the descriptors as process exit would."""
    with monkeypatch.context() as patch:
        Disk(patch, after)
        volume = open_volume(path)
        with pytest.raises(PowerFailure):
            await volume.write_atomic(OFFSET, NEW)
    descriptor = volume.file.descriptor
    volume.file.descriptor = -1
    volume._workers.shut_down()
    volume._atomic_log.thread.shut_down()
    os.close(volume._atomic_log._descriptor)
    os.close(descriptor)


async def test_power_failure_at_any_point_leaves_old_or_new_data(path, monkeypatch):
    """Crash at every byte near the boundaries between steps, and at every 97th byte elsewhere."""
    length = await bytes_of_one_write(path, monkeypatch)
    record = length - 24 - len(NEW)
    boundaries = {at + near for at in (0, 24, record, record + len(NEW), length - 24) for near in range(-3, 4)}
    points = sorted(point for point in boundaries | set(range(0, length, 97)) if 0 <= point < length)
    seen = set()
    for point in points:
        await crash(path, monkeypatch, point)
        found = await contents(path)
        assert found in (image_with(OLD), image_with(NEW)), point
        assert found == (image_with(OLD) if point < record else image_with(NEW)), point
        seen.add(found)
        volume = open_volume(path)
        await volume.write(OFFSET, OLD)
        await volume.close()
    assert len(seen) == 2


async def test_torn_write_is_replayed_on_open(path, monkeypatch):
    length = await bytes_of_one_write(path, monkeypatch)
    await crash(path, monkeypatch, length - 24 - 1000)
    assert path.read_bytes() not in (image_with(OLD), image_with(NEW))
    assert await contents(path) == image_with(NEW)


async def test_log_of_a_volume_in_a_read_only_directory_is_replayed_from_its_side_directory(path, monkeypatch):
    length = await bytes_of_one_write(path, monkeypatch)
    (side_directory := path.with_name("v.img.snapshots")).mkdir()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "access", lambda directory, mode, effective_ids: False)
        await crash(path, monkeypatch, length - 24 - 1000)
    assert not log_path(path).read_bytes() and path.read_bytes() not in (image_with(OLD), image_with(NEW))
    assert await contents(path) == image_with(NEW)
    assert not any(each.read_bytes() for each in side_directory.iterdir())


async def test_replay_does_not_undo_a_later_write(path):
    """The log is cleared durably before the command completes."""
    volume = open_volume(path)
    await volume.write_atomic(OFFSET, NEW)
    await volume.write(OFFSET, OLD)
    left_behind = log_path(path).read_bytes()
    await volume.close()
    log_path(path).write_bytes(left_behind)
    assert await contents(path) == image_with(OLD)


@pytest.mark.parametrize(("code", "error"), [(errno.ENOSPC, SpaceExhausted), (errno.EIO, MediumFailure)])
async def test_disk_error_during_the_write_leaves_the_old_data(path, monkeypatch, code, error):
    length = await bytes_of_one_write(path, monkeypatch)
    for point in (0, 20, 4000, length - 24 - len(NEW) + 700):
        volume = open_volume(path)
        with monkeypatch.context() as patch:
            Disk(patch, point, OSError(code, os.strerror(code)))
            with pytest.raises(error):
                await volume.write_atomic(OFFSET, NEW)
        assert await volume.read(0, SIZE) == image_with(OLD), point
        await volume.write_atomic(OFFSET, OLD)
        await volume.close()
    assert await contents(path) == image_with(OLD)


async def test_a_full_disk_is_noticed_before_anything_changes(path, monkeypatch):
    def full(*_arguments):
        raise OSError(errno.ENOSPC, "full")

    volume = open_volume(path)
    await volume.unmap(4096, 4096)  # only a hole needs space
    before = path.read_bytes()
    with monkeypatch.context() as patch:
        patch.setattr(os, "posix_fallocate", full)
        with pytest.raises(SpaceExhausted):
            await volume.write_atomic(OFFSET, NEW)
    assert not log_path(path).exists()
    await volume.close()
    assert await contents(path) == before


async def test_a_log_that_cannot_be_cleared_is_removed(path, monkeypatch):
    length = await bytes_of_one_write(path, monkeypatch)
    volume = open_volume(path)
    with monkeypatch.context() as patch:
        Disk(patch, length - 24, OSError(errno.EIO, "bad"))
        await volume.write_atomic(OFFSET, NEW)
    assert not log_path(path).exists()
    await volume.write_atomic(OFFSET, OLD)
    await volume.close()
    assert await contents(path) == image_with(OLD)


async def test_a_read_only_volume_is_not_served_half_written(path, monkeypatch):
    length = await bytes_of_one_write(path, monkeypatch)
    await crash(path, monkeypatch, length - 24 - 1000)
    with pytest.raises(UserError, match="serve it writable once"):
        FileVolume.open(path, read_only=True)
    assert await contents(path) == image_with(NEW)


async def test_foreign_file_with_the_logs_name_is_not_overwritten(path):
    log_path(path).write_bytes(b"my own notes")
    volume = open_volume(path)
    with pytest.raises(MediumFailure):
        await volume.write_atomic(OFFSET, NEW)
    await volume.close()
    assert log_path(path).read_bytes() == b"my own notes"
    log_path(path).unlink()
    assert await contents(path) == image_with(OLD)


@pytest.mark.parametrize(
    "left", [b"", b"PV", b"PVATOMIC", b"PVATOMIC" + b"\xff" * 100, bytes(24), b"\0\0\0TOMIC" + bytes(99)]
)
async def test_incomplete_log_is_discarded(path, left):
    log_path(path).write_bytes(left)
    assert await contents(path) == image_with(OLD)


async def test_erasing_the_log_removes_the_written_data(path):
    """SBC-3 4.11: SANITIZE must leave no copy of the data."""
    volume = open_volume(path)
    await volume.erase_atomic_journal()
    await volume.write_atomic(OFFSET, NEW)
    assert b"nnnn" in log_path(path).read_bytes()
    await volume.erase_atomic_journal()
    assert not any(log_path(path).read_bytes())
    await volume.write_atomic(OFFSET, OLD)
    await volume.close()
    assert await contents(path) == image_with(OLD)


async def test_atomic_write_to_a_closed_volume_fails(path):
    volume = open_volume(path)
    await volume.close()
    with pytest.raises(MediumFailure):
        await volume.write_atomic(OFFSET, NEW)


async def test_memory_volume_supports_atomic_writes():
    volume = MemoryVolume(SIZE)
    assert volume.has_atomic_writes
    await volume.write_atomic(512, b"m" * 1024)
    assert await volume.read(0, 2048) == bytes(512) + b"m" * 1024 + bytes(512)


KILLED = """
import asyncio, sys
from target.volumes.file_volume import FileVolume
async def main():
    volume = FileVolume.open(sys.argv[1])
    print("ready", flush=True)
    letter = 0
    while True:
        letter = (letter + 1) % 26
        await volume.write_atomic(512, bytes((97 + letter,)) * (1 << 20))
asyncio.run(main())
"""


async def test_sigkill_during_atomic_writes_leaves_no_torn_data(tmp_path):
    """SIGKILL can end a plain write between two pages. Each write here repeats one letter, so tearing would show."""
    path = tmp_path / "v.img"
    await open_volume(path, size_bytes=2 << 20, create=True).close()
    for round_ in range(5):
        root = ROOT
        process = subprocess.Popen([sys.executable, "-c", KILLED, str(path)], cwd=root, stdout=subprocess.PIPE)
        assert process.stdout is not None and process.stdout.readline() == b"ready\n"
        with pytest.raises(subprocess.TimeoutExpired):
            process.wait(0.05 + 0.013 * round_)
        process.send_signal(signal.SIGKILL)
        process.communicate()
        volume = open_volume(path)
        data = bytes(await volume.read(512, 1 << 20))
        await volume.close()
        assert len(set(data)) == 1, f"round {round_}: {sorted(set(data))}"


async def test_old_log_is_not_replayed_into_a_new_file(path, monkeypatch):
    """The backing file was deleted after the crash, but its log was not."""
    length = await bytes_of_one_write(path, monkeypatch)
    await crash(path, monkeypatch, length - 24 - 1000)
    path.unlink()
    volume = open_volume(path, size_bytes=SIZE, create=True)
    assert await volume.read(0, SIZE) == bytes(SIZE)
    await volume.close()
    assert await contents(path) == bytes(SIZE)


async def test_log_is_found_through_a_symlink(path, monkeypatch):
    """Otherwise a later open by the real name would replay the log and undo newer writes."""
    length = await bytes_of_one_write(path, monkeypatch)
    await crash(path, monkeypatch, length - 24 - 1000)
    link = path.with_name("link.img")
    link.symlink_to(path)
    assert await contents(link) == image_with(NEW)
    assert not log_path(path).read_bytes()


@pytest.mark.parametrize(
    ("error", "epoch", "is_replayed"), [(True, 7, True), (True, 8, False), (True, None, False), (False, 7, False)]
)
async def test_mirrored_write_is_replayed_only_if_it_was_interrupted_in_the_current_epoch(
    tmp_path: Path, error: bool, epoch: int | None, is_replayed: bool
) -> None:
    data = b"n" * 1024
    with suppress(MediumFailure):
        async with MirroredWriteLog(tmp_path / "log").logging(7, 512, data):
            if error:
                raise MediumFailure("torn")
    volume = MemoryVolume(4096)
    await MirroredWriteLog(tmp_path / "log").replay(volume, epoch)
    assert await volume.read(512, len(data)) == (data if is_replayed else bytes(len(data)))
    assert not (tmp_path / "log").read_bytes()


async def test_event_loop_continues_while_the_check_for_a_mirrored_write_blocks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    has_recovered = threading.Event()

    def block(path: Path) -> bool:
        assert has_recovered.wait(5)
        return False

    asyncio.get_running_loop().call_soon(has_recovered.set)
    with monkeypatch.context() as patch:
        patch.setattr(Path, "exists", block)
        await MirroredWriteLog(tmp_path / "log").replay(MemoryVolume(4096), 7)
