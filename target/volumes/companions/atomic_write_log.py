"""A write-ahead log that makes in-place file writes atomic (SBC-4 4.29). [IO]

File systems do not prevent torn writes: the kernel can stop between pages when the process is killed, and the disk
between sectors on power loss. An atomic write is therefore made durable in a small log beside the volume before it is
applied. A complete record found at startup is replayed. A log is emptied, and not deleted, so that the second pass of
a copy overwrites a record that the first has caught.

A block device or an NBD export has no place for that log, and does not offer WRITE ATOMIC to hosts. As a secondary it
still receives the atomic writes of its peer, which ``MirroredWriteLog`` logs in the state directory.
"""

import os
from asyncio import Lock, to_thread
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from struct import Struct
from typing import BinaryIO
from zlib import crc32

from storage_model.errors import UserError, fix_for_file
from storage_model.process.atomic_files import sync_parent_directory
from storage_model.volume import Buffer, MediumFailure
from target.runtime.worker_threads import WorkerThreads
from target.volume import Volume
from target.volumes.companions.companion_files import ATOMIC_LOG_SUFFIX, SIDE_DIRECTORY_SUFFIX
from target.volumes.linux.allocation import allocate_missing
from target.volumes.linux.file_system import evicting_on_error, write_durably
from target.volumes.store_access import CHANGE_TIMEOUT_SECONDS, access_store

_MAGIC = b"PVATOMIC"
_HEADER = Struct(">8sQII")  # magic, volume offset, data length, CRC-32 of offset, length and data
_OFFSET_AND_LENGTH = Struct(">QI")
_EMPTY_HEADER = bytes(_HEADER.size)
_EPOCH = Struct(">I")


def log_path(volume: Path) -> Path:
    """Return the path of the log, which is beside the volume file and so on the same disk.

    Symbolic links are resolved, because a log that is missed once and replayed later would undo newer writes.
    """
    return Path(f"{volume.resolve()}{ATOMIC_LOG_SUFFIX}")


def _second_log_path(real_volume: Path) -> Path:
    """Return the path of the log for an array that cannot create files beside the volume."""
    return Path(f"{real_volume}{SIDE_DIRECTORY_SUFFIX}", f"log{ATOMIC_LOG_SUFFIX}")


class AtomicWriteLog:
    """A log that holds one write, serialized by ``thread``. The first write creates the file.

    The path ``volume`` has no symbolic links.
    """

    def __init__(self, volume: Path, disk_id: int) -> None:
        self._paths = Path(f"{volume}{ATOMIC_LOG_SUFFIX}"), _second_log_path(volume)
        self._path = self._paths[0]
        self._descriptor = -1
        self.thread = WorkerThreads(1, "disk", disk_id)

    def write(self, volume: int, offset_bytes: int, data: Buffer) -> None:
        """Log the write, then apply it durably. On OSError the old data is restored. Runs in ``thread``."""
        before = _read_exactly(volume, offset_bytes, len(data))

        # Detect ENOSPC before modifying any data.
        try:
            os.posix_fallocate(volume, offset_bytes, len(data))
        except OSError:  # a full XFS also refuses a range that is allocated already
            allocate_missing(volume, offset_bytes, offset_bytes + len(data))

        if self._descriptor < 0:
            # The first write creates the log: beside the volume if permitted, or else in the volume's side directory.
            flags = os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
            can_create_beside = os.access(self._paths[0].parent, os.W_OK, effective_ids=True)
            self._path = self._paths[0 if can_create_beside else 1]
            if _is_empty(self._path):  # a log from an earlier run; O_EXCL refuses any other file
                self._path.unlink()
            self._descriptor = os.open(self._path, flags, 0o600)
            sync_parent_directory(self._path)

        # Once the record is durable, a restart completes a write that a crash has torn.
        try:
            _write_durably(self._descriptor, 0, _encode_record(offset_bytes, data))
            try:
                _write_durably(volume, offset_bytes, data)
            except OSError:
                with suppress(OSError):  # if the rollback fails too, the host still gets a medium error
                    _write_durably(volume, offset_bytes, before)
                raise
        finally:
            self._clear()

    def _clear(self) -> None:
        """Durably invalidate the record, so that a replay cannot undo later writes to the same blocks."""
        try:
            _write_durably(self._descriptor, 0, _EMPTY_HEADER)
        except OSError:
            self._path.unlink()
            sync_parent_directory(self._path)
            os.close(self._descriptor)
            self._descriptor = -1

    def erase(self) -> None:
        """Overwrite the log file with zeros, so that no user data remains. Runs in ``thread``."""
        if self._descriptor >= 0:
            _write_durably(self._descriptor, 0, bytes(os.fstat(self._descriptor).st_size))

    def close(self) -> None:
        """Wait for the write in flight, then empty the log file."""
        self.thread.shut_down()
        if self._descriptor >= 0:
            with suppress(OSError):  # the next open empties it
                os.ftruncate(self._descriptor, 0)
        self.abandon()

    def abandon(self) -> None:
        """Wait for the write in flight, then close the log file. The next open replays any record."""
        self.thread.shut_down()
        descriptor = self._descriptor
        self._descriptor = -1
        if descriptor >= 0:
            with suppress(OSError):  # a dead mount fails even this
                os.close(descriptor)


class MirroredWriteLog:
    """The log of one mirrored write, in the file ``path``, which is emptied once the volume has that write.

    A write that fails leaves its record behind, and suspends the pair. Every later write belongs to a later epoch, so
    a record is valid only in its own. The methods raise VolumeError.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._lock = Lock()

    @asynccontextmanager
    async def logging(self, epoch: int, offset_bytes: int, data: Buffer) -> AsyncIterator[None]:
        """Durably log a write while the block applies it durably."""
        async with self._lock:
            await self._run(partial(self._save, _EPOCH.pack(epoch) + _encode_record(offset_bytes, data)))
            yield
            await self._run(self._delete)

    async def replay(self, volume: Volume, epoch: int | None) -> None:
        """Complete the write that was interrupted in ``epoch``, and delete any record. Call before the first read."""
        # The check has no deadline, because a slow state directory is no failure of the volume's disk.
        if not await to_thread(self._has_record):
            return

        record = await self._run(partial(self._load, epoch))
        if record is not None:
            await volume.write(*record, fua=True)
        await self._run(self._delete)

    async def _run[T](self, work: Callable[[], T]) -> T:
        try:
            return await access_store(self._path, work, CHANGE_TIMEOUT_SECONDS)
        except (OSError, UserError) as error:
            raise MediumFailure(f"{self._path}: {error}") from error

    def _has_record(self) -> bool:
        return self._path.exists() and not _is_empty(self._path)

    def _save(self, record: bytes) -> None:
        descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        try:
            _write_durably(descriptor, 0, record)
        finally:
            os.close(descriptor)
        sync_parent_directory(self._path)

    def _load(self, epoch: int | None) -> tuple[int, bytes] | None:
        with self._path.open("rb") as file:
            if epoch is None or file.read(_EPOCH.size) != _EPOCH.pack(epoch):
                return None
            return _decode_record(file.read(_HEADER.size), file)

    def _delete(self) -> None:
        _empty(self._path)


def _is_empty(log: Path) -> bool:
    return log.exists() and not log.stat().st_size


def _empty(log: Path) -> None:
    with open(os.open(log, os.O_WRONLY | os.O_TRUNC | os.O_NOFOLLOW | os.O_CLOEXEC), "wb") as file:
        os.fsync(file.fileno())


def replay_atomic_write(volume: int, path: Path, size_bytes: int, *, read_only: bool) -> None:
    """Replay an atomic write that a crash interrupted. Call before the first read.

    ``volume`` is the open, locked descriptor. Raises UserError with the volume's path.
    """
    _replay(volume, path, log_path(path), size_bytes, read_only=read_only)
    if os.path.exists(second := _second_log_path(path.resolve())):
        _replay(volume, path, second, size_bytes, read_only=read_only)


def _replay(volume: int, path: Path, log: Path, size_bytes: int, *, read_only: bool) -> None:
    """Apply the record in ``log``, if it is complete and within ``size_bytes``, and empty the log."""
    try:
        with log.open("rb") as file:
            header = file.read(_HEADER.size)
            # Leave a file of another program alone. In our own log, the magic may be truncated or partly zeroed.
            if any(byte not in (0, ours) for byte, ours in zip(header, _MAGIC, strict=False)):
                return
            record = _decode_record(header, file)  # the offset and the data

        if record is not None and record[0] + len(record[1]) <= size_bytes:
            if read_only:
                raise UserError(
                    f"volume file {path}: {log.name} holds an interrupted atomic write",
                    fix="serve it writable once so that the write is replayed",
                )
            with evicting_on_error(volume):
                _write_durably(volume, *record)

        # A record that stayed would be replayed over later writes.
        if header and not read_only:
            _empty(log)
    except FileNotFoundError:
        return
    except OSError as error:
        raise UserError(
            f"volume file {path}: cannot replay the atomic write in {log.name}: {error.strerror}",
            fix=fix_for_file(error),
        ) from error


def _encode_record(offset_bytes: int, data: Buffer) -> bytes:
    checksum = crc32(data, crc32(_OFFSET_AND_LENGTH.pack(offset_bytes, len(data))))
    return b"".join((_HEADER.pack(_MAGIC, offset_bytes, len(data), checksum), data))


def _decode_record(header: bytes, file: BinaryIO) -> tuple[int, bytes] | None:
    """Return (offset, data), or None if the record is cleared or incomplete and so needs no replay."""
    if len(header) < _HEADER.size:
        return None
    magic, offset_bytes, length, checksum = _HEADER.unpack(header)
    data = file.read(length)
    expected = crc32(data, crc32(_OFFSET_AND_LENGTH.pack(offset_bytes, length)))
    return (offset_bytes, data) if magic == _MAGIC and len(data) == length and checksum == expected else None


def _write_durably(descriptor: int, offset_bytes: int, data: Buffer) -> None:
    view = memoryview(data)
    done = 0
    while done < len(view):
        done += write_durably(descriptor, view[done:], offset_bytes + done)


def _read_exactly(descriptor: int, offset_bytes: int, length: int) -> bytes:
    data = b""
    while len(data) < length:
        piece = os.pread(descriptor, length - len(data), offset_bytes + len(data))
        if not piece:
            raise OSError(5, "the file is shorter than the volume")
        data += piece
    return data
