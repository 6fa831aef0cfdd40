"""A vault's directory in a file system. [IO]

Its content is untrusted: a symbolic link or another special file counts as damage. No file stays open.
"""

import errno
import os
import stat
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import groupby, islice
from pathlib import Path

from storage_model.process.atomic_files import sync_parent_directory, write_atomically
from storage_model.snapshot import compute_reserve_bytes
from storage_model.volume import Buffer, MediumFailure, SpaceExhausted
from target.backup.vault.deleted_files import DeletedFiles
from target.backup.vault.files import TEMPORARY, Place
from target.runtime.worker_threads import WorkerThreads
from target.volumes.linux.file_system import (
    FILE_BLOCK_BYTES,
    FileExtents,
    count_allocated_bytes,
    evicting_on_error,
    punch_hole,
)

MAX_NAMES = 1 << 22
"""The most names in one directory. Full packs of that number would have 85 TiB."""
_THREADS = 8
_CHUNK_BYTES = 1 << 16
_FLAGS = os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
_DAMAGE = errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.EIO, errno.EBADMSG, errno.EUCLEAN, errno.ENODATA
"""The errors that concern the stored data. Others, such as a lack of permissions or memory, prove no damage."""


class VaultDirectory:
    """The ``VaultFiles`` in ``path``. Unless it ``is_writable``, each change fails as on a read-only file system."""

    def __init__(self, path: Path, *, is_writable: bool) -> None:
        self.path = path
        self._is_writable = is_writable
        self._workers = WorkerThreads(_THREADS, "vault")
        self.deleted = DeletedFiles(path)

    def close(self) -> None:
        self._workers.abandon()

    async def list_names(self, directory: str) -> list[str]:
        return await self._run(directory, partial(_list_names, self.path / directory))

    async def read(self, places: Sequence[Place], *, is_uncached: bool = False) -> list[bytes]:
        def read_all() -> list[bytes]:
            by_file = groupby(places, lambda place: place[0])
            return [data for path, each in by_file for data in _read(self.path / path, list(each), is_uncached)]

        return await self._run(places[0][0], read_all) if places else []

    async def write(self, path: str, pieces: Sequence[tuple[int, Buffer]]) -> None:
        await self._change(path, partial(_write, self.path / path, pieces))

    async def replace(self, path: str, data: bytes) -> None:
        await self._change(path, partial(_replace, self.path / path, [(0, data)], len(data)))

    async def rename(self, path: str, new_path: str) -> None:
        await self._change(path, partial(os.rename, self.path / path, self.path / new_path), may_delete=[path])

    async def remove(self, paths: Sequence[str]) -> None:
        await self._change("", partial(_remove, [self.path / each for each in paths]), may_delete=paths)

    async def sync(self, path: str) -> None:
        await self._change(path, partial(_sync, self.path / path))

    async def free(self, path: str, ranges: Sequence[tuple[int, int]]) -> None:
        await self._change(path, partial(_free, self.path / path, ranges), may_delete=[path])

    async def check_space(self, length_bytes: int) -> None:
        await self._change("", partial(_check_space, self.path, length_bytes))

    async def measure(self, directory: str) -> int:
        return await self._run(directory, partial(_measure, self.path / directory))

    async def compute[T](self, work: Callable[[], T]) -> T:
        return await self._run("", work)

    async def _change(self, path: str, work: Callable[[], None], may_delete: Sequence[str] = ()) -> None:
        def change() -> None:
            work()
            for each in may_delete:
                self.deleted.add(each)

        if not self._is_writable:
            raise MediumFailure(f"{self.path} is opened only for reading")
        await self._run(path, change)

    async def _run[T](self, path: str, work: Callable[[], T]) -> T:
        try:
            return await self._workers.run(work)
        except OSError as error:
            kind = SpaceExhausted if error.errno in (errno.ENOSPC, errno.EDQUOT) else MediumFailure
            raise kind(f"{error.filename or self.path / path}: {error.strerror}") from None


@contextmanager
def _open(path: Path, flags: int) -> Iterator[int]:
    if flags & os.O_CREAT:
        _make_directory(path.parent)
    descriptor = os.open(path, flags | _FLAGS, 0o600)
    try:
        if not stat.S_ISREG(os.fstat(descriptor).st_mode):
            raise OSError(errno.ENODATA, "not a regular file", str(path))
        yield descriptor
    finally:
        os.close(descriptor)


def _make_directory(path: Path) -> None:
    if not path.is_dir():
        _make_directory(path.parent)
        path.mkdir(0o700, exist_ok=True)
        sync_parent_directory(path)


def _list_names(path: Path) -> list[str]:
    try:
        with os.scandir(path) as entries:
            names = [each.name for each in islice(entries, MAX_NAMES)]
            if next(entries, None):
                raise OSError(errno.EFBIG, f"it has more than {MAX_NAMES} files", str(path))
            return names
    except FileNotFoundError, NotADirectoryError:
        return []


@contextmanager
def _ignoring_damage() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno not in _DAMAGE:
            raise


def _read(path: Path, places: Sequence[Place], is_uncached: bool) -> list[bytes]:
    found = [b""] * len(places)
    with _ignoring_damage(), _open(path, os.O_RDONLY) as descriptor:
        size_bytes = os.fstat(descriptor).st_size
        for _, offset, length in places if is_uncached else ():
            os.posix_fadvise(descriptor, offset, length, os.POSIX_FADV_DONTNEED)
        for index, (_, offset, length) in enumerate(places):
            with _ignoring_damage():
                found[index] = os.pread(descriptor, max(0, min(length, size_bytes - offset)), offset)
    return found


def _write_all(descriptor: int, data: Buffer, offset: int) -> None:
    rest = memoryview(data)
    while rest:
        rest = rest[os.pwrite(descriptor, rest, offset + len(data) - len(rest)) :]


def _write(path: Path, pieces: Sequence[tuple[int, Buffer]]) -> None:
    with _open(path, os.O_WRONLY | os.O_CREAT) as descriptor:
        for offset, data in pieces:
            _write_all(descriptor, data, offset)
        # This starts the write-back, so that the sync has little left to do. Unlike a sync, it consumes no error.
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)


def _locate_temporary(path: Path) -> Path:
    return path.with_name(TEMPORARY + path.suffix)


def _replace(path: Path, pieces: Iterable[tuple[int, bytes]], size_bytes: int) -> None:
    _make_directory(path.parent)
    with write_atomically(path, temporary_name=_locate_temporary(path).name) as file:
        for offset, data in pieces:
            _write_all(file.fileno(), data, offset)
        file.truncate(size_bytes)


def _remove(paths: Sequence[Path]) -> None:
    for path in paths:
        try:
            path.unlink(missing_ok=True)
        except IsADirectoryError:
            with suppress(OSError):  # it has files that are not the vault's
                path.rmdir()


def _sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        with evicting_on_error(descriptor):
            os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _free(path: Path, ranges: Sequence[tuple[int, int]]) -> None:
    with _ignoring_damage(), _open(path, os.O_RDWR) as descriptor:
        status = os.fstat(descriptor)
        if status.st_nlink > 1:  # another link is a copy of the vault, as from cp -l, which must keep its data
            _unshare(path, descriptor, _list_gaps(ranges, status.st_size), status.st_size)
            return

        _locate_temporary(path).unlink(missing_ok=True)
        for offset, length in ranges:
            end = min(offset + length, status.st_size)
            if offset < end and not punch_hole(descriptor, offset, end - offset):
                for at in range(offset, end, _CHUNK_BYTES):
                    _write_all(descriptor, bytes(min(_CHUNK_BYTES, end - at)), at)
        with evicting_on_error(descriptor):
            os.fsync(descriptor)

        if not any(_read_data(descriptor, [(0, status.st_size)])):
            path.unlink()
            sync_parent_directory(path)


def _unshare(path: Path, descriptor: int, kept: Sequence[tuple[int, int]], size_bytes: int) -> None:
    """Replace the link ``path`` with a file that has only the (start, end) ranges ``kept``, or remove it."""
    if any(_read_data(descriptor, kept)):
        _replace(path, _read_data(descriptor, kept), size_bytes)
    else:
        path.unlink()
        sync_parent_directory(path)


def _list_gaps(ranges: Sequence[tuple[int, int]], size_bytes: int) -> list[tuple[int, int]]:
    """Return the (start, end) ranges of a file that are outside the (offset, length) ``ranges``."""
    gaps = []
    start = 0
    for offset, length in sorted([*ranges, (size_bytes, 0)]):
        if start < offset <= size_bytes:
            gaps.append((start, offset))
        start = max(start, offset + length)
    return gaps


def _read_data(descriptor: int, extents: Sequence[tuple[int, int]]) -> Iterator[tuple[int, bytes]]:
    """Yield the pieces of the (start, end) ``extents`` that are not zeros, each with its offset."""
    for start, end in FileExtents(descriptor, FILE_BLOCK_BYTES).find_allocated(extents):
        for at in range(start, end, _CHUNK_BYTES):
            data = os.pread(descriptor, min(_CHUNK_BYTES, end - at), at)
            if not bytes(_CHUNK_BYTES).startswith(data):
                yield at, data


def _measure(path: Path) -> int:
    used_bytes = 0
    for directory, _, names in os.walk(path):
        for name in names:
            with suppress(FileNotFoundError):  # a deletion is running
                used_bytes += count_allocated_bytes(os.lstat(Path(directory, name)))
    return used_bytes


def _check_space(path: Path, length_bytes: int) -> None:
    space = os.statvfs(path if path.exists() else path.parent)
    reserve_bytes = compute_reserve_bytes(space.f_blocks * space.f_frsize)
    if space.f_blocks and space.f_bavail * space.f_frsize < length_bytes + reserve_bytes:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
