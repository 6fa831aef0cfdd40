"""The side files of a volume's snapshots, as sparse files in a directory. [IO]"""

import asyncio
import errno
import logging
import os
import re
import tempfile
import threading
import time
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from weakref import WeakSet

from storage_model.errors import UserError
from storage_model.options.sizes import format_bytes
from storage_model.process.atomic_files import sync_parent_directory
from storage_model.shell import format_command
from storage_model.snapshot import UNLIMITED_BYTES, SnapshotRecord, SnapshotState, compute_reserve_bytes
from storage_model.volume import MediumFailure, SpaceExhausted, VolumeError
from target.runtime.worker_threads import WorkerThreads
from target.snapshots.interfaces import assume_alive
from target.snapshots.side_file import bitmap_bytes
from target.volume import Volume
from target.volumes.companions.companion_files import SIDE_DIRECTORY_SUFFIX
from target.volumes.file_volume import FileVolume
from target.volumes.store_access import CHANGE_TIMEOUT_SECONDS, access_store

log = logging.getLogger("pairvol.snapshot")

_MEASUREMENT_SECONDS = 0.05
"""How long a measurement of the free space is used."""
_BLOCK_LENGTH = 512
_NAME = re.compile(r"(?P<owner>[0-9a-f]+-[0-9a-f]+)\.(?P<number>[0-9]+)(?P<overlay>\.overlay)?")
_OPEN_FLAGS = os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK


class SnapshotsUnavailable(UserError):
    """A side file cannot be found or read. Writes to the volume would destroy the snapshots ``records``."""

    def __init__(self, problem: str, records: Sequence[SnapshotRecord]) -> None:
        super().__init__(problem, fix="make it available again; pairvol health shows how to abandon the snapshots")
        self.records = records


def directory_beside(volume: Path) -> Path:
    """Return the directory for the side files of a volume file."""
    return Path(f"{os.path.realpath(volume)}{SIDE_DIRECTORY_SUFFIX}")


def check_has_no_side_files(name: str, volume: Path) -> None:
    """Raise UserError if the file of a volume that an array without a state directory would write has snapshots."""
    if _list_side_files(directory := directory_beside(volume)):
        raise UserError(
            f"volume {name}: it has snapshots, which writes without their state directory would damage",
            fix=format_command("add --state-dir, make the volume write-protected, or delete them: rm -r {}", directory),
        )


def _list_side_files(directory: Path) -> list[re.Match[str]]:
    """Return the parsed names of the side files in a directory. An unreadable directory has none. Blocks."""
    try:
        return [match for name in os.listdir(directory) if (match := _NAME.fullmatch(name))]
    except OSError:
        return []


class SideFileDirectory:
    """A ``SideFileStore`` in ``directory``, which exists only while it has files.

    The file names start with ``owner``, which is ``CATALOG-VOLUME``, the IDs of both. ``last_deleted`` is the
    highest number of a snapshot that the catalog has deleted. ``check_volume`` raises VolumeError if the handle of the
    volume has died.
    """

    def __init__(
        self,
        directory: Path,
        owner: str,
        last_deleted: int = 0,
        check_volume: Callable[[], Awaitable[None]] = assume_alive,
    ) -> None:
        self._check_volume = check_volume
        self._last_deleted = last_deleted
        self.directory = directory
        self._owner = owner
        self._found: list[int] = []
        self._obsolete: list[Path] = []
        self._unclaimed: dict[int, FileVolume] = {}  # opened by scan, by number
        self._directory_thread = WorkerThreads(1, "snapshots")  # serialises the changes of the directory
        self._busy_since: float | None = None  # when the work in that thread started
        self._files: WeakSet[FileVolume] = WeakSet()
        self._deletion_lock = threading.Lock()
        self._free_bytes = 0
        self._reserve_bytes = 0
        self._measured_at = 0.0
        self.device: int | None = None
        """The ID of the file system, once a file has been opened."""

    @property
    def is_stalled(self) -> bool:
        """True while the disk blocks I/O to a side file, or a change of the directory."""
        if (since := self._busy_since) is not None and time.monotonic() - since > CHANGE_TIMEOUT_SECONDS:
            return True
        return bool(self._files) and any(file.is_stalled for file in self._files)

    def list_files(self) -> list[FileVolume]:
        """Return the open side files."""
        return [file for file in self._files if file.is_open]

    def get_path(self, number: int) -> Path:
        """Return the path of the side file of a snapshot, or of its overlay if ``number`` is negative."""
        return self.directory / f"{self._owner}.{abs(number)}{'.overlay' if number < 0 else ''}"

    def on_reopened(self, files: Collection[FileVolume]) -> None:
        """Continue with those of ``files`` that are side files, whose handles had died.

        Only the lost writes of an overlay matter, because they are a host's. A copy counts only after its flush, and
        the loss of a volatile one shows as a wrong checksum.
        """
        for file in filter(self._files.__contains__, files):
            self.device = file.file.disk_id
            if file.path.suffix != ".overlay":
                file.unflushed.clear_lost()

    def scan(self, records: Sequence[SnapshotRecord], *, is_writable: bool) -> None:
        """Find the side files, and open those that the snapshots ``records`` need. Blocks, and changes nothing.

        Raises SnapshotsUnavailable, or UserError if the volume ``is_writable`` and another catalog has files here.
        """
        with suppress(OSError):  # the directory then keeps a thread of its own
            self._directory_thread = WorkerThreads(1, "disk", self._find_existing().stat().st_dev)

        self._classify_files(is_writable=is_writable)
        if records:
            self._set_aside_deleted({record.number for record in records})
        self._open_needed(records)

    def _classify_files(self, *, is_writable: bool) -> None:
        """Sort the side files by owner: this volume, an earlier volume of this catalog, or another catalog."""
        own_catalog = self._owner.partition("-")[0]
        for name in _list_side_files(self.directory):
            if name["owner"] == self._owner:
                number = int(name["number"])
                self._found.append(-number if name["overlay"] else number)
            elif is_writable and name["owner"].partition("-")[0] == own_catalog:
                self._obsolete.append(self.directory / name.string)
            elif is_writable:
                command = format_command("rm -r {}", self.directory)
                raise UserError(
                    f"{self.directory} has snapshots of another state directory, which writes would damage",
                    fix=f"use that state directory, make the volume write-protected, or run {command}",
                )

    def _open_needed(self, records: Sequence[SnapshotRecord]) -> None:
        """Open each file from which one of the snapshots ``records`` may read. Raises SnapshotsUnavailable."""
        known = {each.number: each for each in records}
        needed = [each for each in records if each.state not in (SnapshotState.INVALID, SnapshotState.REMOVING)]
        unknown = {number for number in self._found if number not in known}  # they may have copies for older ones

        for number in sorted(unknown.union(each.number for each in needed), reverse=True):
            dependent = [each for each in needed if each.number <= number]  # a snapshot reads from all newer files
            if not dependent:
                continue

            record = known.get(number)
            try:
                self._open_early(number, 0 if record is None else bitmap_bytes(record.size_bytes))
            except OSError as error:
                # A missing file is no error if the array may have removed it before updating the record. That applies
                # to temporary and deleted snapshots, and to dropped ones, which leave a tombstone file.
                is_lasting = record is not None and record.is_usable and not record.kind.is_temporary
                is_expected = is_lasting and not os.path.exists(self._tombstone(number))
                if is_expected or not isinstance(error, FileNotFoundError):
                    self.close_unclaimed()
                    problem = f"the side file {self.get_path(number)} is unavailable: {error.strerror}"
                    raise SnapshotsUnavailable(problem, dependent) from None

    def _set_aside_deleted(self, known: Collection[int]) -> None:
        """Treat the files of deleted snapshots as obsolete. A copy in two passes leaves them behind.

        Only a file with a higher number shows that the catalog is older than the side files.
        """
        for number in [each for each in self._found if 0 < each <= self._last_deleted and each not in known]:
            self._found.remove(number)
            self._obsolete.append(self.get_path(number))

    def _open_early(self, number: int, length_bytes: int) -> None:
        """Open a file for :meth:`open`, and check that its first ``length_bytes`` can be read. Blocks."""
        descriptor = os.open(self.get_path(number), _OPEN_FLAGS)
        self._unclaimed[number] = self._make_volume(descriptor, number)
        os.pread(descriptor, length_bytes, 0)
        if number not in self._found:  # the directory could not be listed
            self._found.append(number)

    def close_unclaimed(self) -> None:
        """Close the files that only :meth:`scan` has opened. Blocks."""
        while self._unclaimed:
            self._unclaimed.popitem()[1].close_now()

    async def delete_obsolete(self) -> None:
        """Delete the side files of deleted snapshots, and those of an earlier file with the volume's path."""
        while self._obsolete:
            path = self._obsolete.pop()
            log.warning("side file %s: its snapshot no longer exists; deleting it", path)
            with suppress(VolumeError):  # it only wastes space
                await self._run(partial(_delete_file, path))
                await self._run(self._remove_directory)

    async def list_numbers(self) -> Collection[int]:
        return self._found

    async def create(self, number: int, size_bytes: int) -> Volume:
        created: list[FileVolume] = []

        def close_created() -> None:
            for file in created:
                file.close_now()

        await self._check_volume()  # otherwise the directory could be created in an empty mount point
        try:
            await self._run(lambda: created.append(self._create(number, size_bytes)))
        except asyncio.CancelledError:
            # The thread still creates the file, and its descriptor would keep the file system from being unmounted.
            with suppress(OSError):  # the directory is closed
                _ = self._directory_thread.run(close_created)
            raise
        self._files.add(created[0])
        return created[0]

    async def open(self, number: int) -> Volume:
        if (file := self._unclaimed.pop(number, None)) is None:
            file = await self._run(lambda: self._make_volume(os.open(self.get_path(number), _OPEN_FLAGS), number))
        self._files.add(file)
        return file

    async def delete(self, number: int) -> None:
        await self._run(partial(self.delete_now, number))
        await self._run(self._remove_directory)

    async def discard(self, number: int) -> None:
        await self._run(partial(self._discard, number))

    def delete_now(self, number: int) -> None:
        """Durably delete a file and free its space, although it is open. Blocks; thread-safe. Raises OSError."""
        with self._deletion_lock:
            self._delete(number)

    async def check_space(self, length_bytes: int, *, is_low_priority: bool = False) -> None:
        """Deduct ``length_bytes`` from the estimate of the free space, or raise ``SpaceExhausted``.

        The reserve is the free space that snapshots leave for other data. A low-priority copy leaves twice as much.
        """
        reserves = 2 if is_low_priority else 1

        # The estimate saves a call in a thread for most copies, but only a new measurement can refuse one.
        is_old = time.monotonic() > self._measured_at + _MEASUREMENT_SECONDS
        if is_old or length_bytes > self._free_bytes - reserves * self._reserve_bytes:
            self._free_bytes, self._reserve_bytes = await self._run(self._measure)
            self._measured_at = time.monotonic()

            free_bytes = self._free_bytes
            reserve_bytes = reserves * self._reserve_bytes
            if length_bytes > free_bytes - reserve_bytes:
                raise SpaceExhausted(
                    f"{format_bytes(length_bytes)} is needed, but the file system of {self.directory} has"
                    f" {format_bytes(free_bytes)} free, and snapshots leave {format_bytes(reserve_bytes)} for other"
                    " data; free some space, or delete a snapshot"
                )

        self._free_bytes -= length_bytes

    async def measure_reserve(self) -> tuple[int, int]:
        """Return the ID of the file system, and the bytes that side files leave free in it. Raises UserError."""
        try:
            return await access_store(self.directory, lambda: (self._find_existing().stat().st_dev, self._measure()[1]))
        except OSError as error:
            raise UserError(f"{self.directory}: {error.strerror}", fix="see pairvol health") from None

    async def measure_room(self) -> int:
        """Return the free bytes beyond the reserve, which may be negative. Raises VolumeError."""
        free_bytes, reserve_bytes = await self._run(self._measure)
        return free_bytes - reserve_bytes

    def close(self) -> None:
        """Let the threads end. The files must have been closed."""
        if self._unclaimed:
            with suppress(OSError):  # an earlier call has queued it
                _ = self._directory_thread.run(self.close_unclaimed)
        self._directory_thread.abandon()

    async def _run[T](self, work: Callable[[], T]) -> T:
        def run_timed() -> T:
            self._busy_since = time.monotonic()
            try:
                return work()
            finally:
                self._busy_since = None

        try:
            return await self._directory_thread.run(run_timed)
        except OSError as error:
            kind = SpaceExhausted if error.errno in (errno.ENOSPC, errno.EDQUOT) else MediumFailure
            raise kind(f"{error.filename or self.directory}: {error.strerror}") from error

    # The following methods block.

    def _tombstone(self, number: int) -> Path:
        """Return the name of a discarded file, which stays, empty, until the catalog has recorded the loss."""
        return Path(f"{self.get_path(number)}.discarded")

    def _find_existing(self) -> Path:
        return next(filter(os.path.lexists, (self.directory, *self.directory.parents)))

    def _measure(self) -> tuple[int, int]:
        """Return the free and the reserved bytes of the file system."""
        space = os.statvfs(self._find_existing())
        if not space.f_blocks:  # it has no limit, or reports none
            return UNLIMITED_BYTES, 0
        return space.f_bavail * space.f_frsize, compute_reserve_bytes(space.f_blocks * space.f_frsize)

    def _create(self, number: int, size_bytes: int) -> FileVolume:
        for directory in (self.directory.parent, self.directory):
            if not directory.is_dir():
                directory.mkdir(0o700, exist_ok=True)
                sync_parent_directory(directory)

        descriptor = os.open(self.get_path(number), _OPEN_FLAGS | os.O_CREAT | os.O_TRUNC, 0o600)
        try:
            os.ftruncate(descriptor, size_bytes)
            sync_parent_directory(self.get_path(number))
        except OSError:
            os.close(descriptor)
            raise
        return self._make_volume(descriptor, number)

    def _make_volume(self, descriptor: int, number: int) -> FileVolume:
        status = os.fstat(descriptor)
        self.device = status.st_dev
        return FileVolume(descriptor, self.get_path(number), status.st_size, _BLOCK_LENGTH, False, True, "")

    def _delete(self, number: int) -> None:
        _delete_file(self.get_path(number))
        _delete_file(self._tombstone(number))

    def _discard(self, number: int) -> None:
        with self._deletion_lock:
            try:
                self.get_path(number).rename(tombstone := self._tombstone(number))
            except OSError:  # it is absent, or the file system is too full even for that
                _delete_file(self.get_path(number))
            else:
                sync_parent_directory(tombstone)
                with open(os.open(tombstone, _OPEN_FLAGS), "rb") as file:
                    os.ftruncate(file.fileno(), 0)

    def _remove_directory(self) -> None:
        with suppress(OSError):  # it has other files
            self.directory.rmdir()


class TemporarySideFiles(SideFileDirectory):
    """Side files without names in the existing ``directory``. They vanish with the process, even if it is killed."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory, "temporary-snapshot")
        self._descriptors: dict[int, int] = {}

    def close(self) -> None:
        super().close()
        while self._descriptors:
            os.close(self._descriptors.popitem()[1])

    def _remove_directory(self) -> None:
        return

    def _discard(self, number: int) -> None:
        self.delete_now(number)

    def _delete(self, number: int) -> None:
        if (descriptor := self._descriptors.pop(number, None)) is not None:
            try:
                os.ftruncate(descriptor, 0)
            finally:
                os.close(descriptor)

    def _create(self, number: int, size_bytes: int) -> FileVolume:
        with tempfile.TemporaryFile(dir=self.directory) as file:
            file.truncate(size_bytes)
            self._descriptors[number] = os.dup(file.fileno())
            return self._make_volume(os.dup(file.fileno()), number)


def _delete_file(path: Path) -> None:
    """Durably delete a file, if it exists, and free its space even if it is still open. Blocks."""
    with ExitStack() as stack:
        descriptor = None
        with suppress(OSError):
            descriptor = os.open(path, _OPEN_FLAGS)
            stack.callback(os.close, descriptor)

        with suppress(FileNotFoundError, NotADirectoryError):
            path.unlink(missing_ok=True)
            sync_parent_directory(path)

        if descriptor is not None and not os.fstat(descriptor).st_nlink:
            os.ftruncate(descriptor, 0)  # otherwise the last close would free the space, on the event loop
