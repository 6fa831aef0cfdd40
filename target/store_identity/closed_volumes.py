"""The evidence of what happened to a volume while the array did not serve it. [IO]

The size and mtime of a file are recorded when it is closed, and compared when it is opened. The record
is deleted before the array itself changes the file. The record of a changed file remains until the array has stored the
consequences.

A record also has the changes that the file's backup has tracked, which thus never outlast a write. They are valid only
for the same *version* of the file: its inode and its ctime, which no program can set. That test is too strict for the
other consequences, because chmod and a move to another disk also change the version. Here, such a false alarm costs
only one full comparison.

After a crash there is no such record, and the mtime cannot tell a foreign write from the array's last one. An open file
therefore has a *stamp*, an increasing number in an extended attribute. Each stamp is durable in the file before it is
stored in the metadata, so a file with a lower one is an earlier copy, whatever a power loss or the clock has done.
"""

import asyncio
import logging
import os
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from threading import Lock
from typing import NamedTuple

from storage_model.errors import UserError
from storage_model.volume import VolumeError
from target.state.metadata_store import ClosedTracker, ClosedVolume, MetadataStore
from target.store_identity.file_attributes import advance_stamp, read_stamp
from target.store_identity.verdict import FileMatch
from target.volumes.companions.companion_files import SIDE_DIRECTORY_SUFFIX
from target.volumes.companions.volume_identity import read_volume_id
from target.volumes.copies.two_pass_copy import RECENT_SECONDS, advance_mtimes, settle_mtimes
from target.volumes.store_access import CHANGE_TIMEOUT_SECONDS, StoreUnresponsive, access_store

log = logging.getLogger("pairvol.array")

_NS_PER_SECOND = 10**9
_TRUNCATED = -1
"""The stamp of a file that is known to have lost data."""
MAX_TRACKER_LENGTH = 4 << 20
"""The limit for an encoded tracker. It is reached by about two million scattered changes."""


class _UnchangedFile(NamedTuple):
    """A file that matches its record ``closed``. ``tracker`` is the encoded tracker of that record, if it is valid."""

    closed: ClosedVolume
    path: Path
    tracker: str | None

    def renew(self) -> ClosedVolume:
        """Return the record with the current size, mtime and version of the file. Blocks."""
        closed = self.closed
        if not (closed.stat and _is_unchanged(self.path, closed.stat)):
            closed = closed._replace(stat=_sync_and_stat(self.path))
        return closed if self.tracker is None else _with_tracker(closed, self.path, self.tracker)


class ClosedVolumes:
    """The records of closed volumes, by volume ID. A ``path`` is None unless the volume is a regular file."""

    def __init__(self, store: MetadataStore) -> None:
        self._store = store
        self._started_at = time.time()
        self._closed = store.load_closed_volumes()
        self._stamps = store.load_stamps()
        self._stamp_locks: defaultdict[str, Lock] = defaultdict(Lock)  # an overdue thread must not lower a stamp
        self._open_ids: set[str] = set()  # from :meth:`clear` to :meth:`record`

    def get_name(self, volume_id: str) -> str | None:
        """Return the name under which a volume was last served, or None if it has no record."""
        return self._closed[volume_id].name if volume_id in self._closed else None

    def has_tracker(self, volume_id: str) -> bool:
        """Return True if the record of a volume has a tracker, valid or not."""
        return volume_id in self._closed and self._closed[volume_id].tracker is not None

    async def find_tracker(self, volume_id: str, path: Path) -> str | None:
        """Return the encoded tracker of a closed file, unless the file may have changed. Raises StoreUnresponsive."""
        return await access_store(path, partial(_find_valid_tracker, self._closed[volume_id], path))

    def find_record(self, name: str) -> ClosedVolume | None:
        """Return the record of the volume that was last served under ``name``, if any."""
        return self._closed.get(self.find_id(name))

    def find_id(self, name: str) -> str:
        """Return the ID of the volume that was last served under ``name``, or ""."""
        return next((key for key, closed in self._closed.items() if closed.name == name), "")

    def compare(self, volume_id: str, path: Path) -> FileMatch:
        """Compare a regular file with the record and the stamp of ``volume_id``. Blocks."""
        stat = self._closed[volume_id].stat if volume_id in self._closed else None
        if stat and _is_unchanged(path, stat):
            return FileMatch.AS_CLOSED

        recorded = self._stamps.get(volume_id)
        if recorded == _TRUNCATED:
            return FileMatch.OTHER_VERSION

        # Only a crash, which leaves no stat, can keep a later stamp from being recorded.
        if recorded and (stamp := read_stamp(path)):
            is_other_version = stamp != recorded if stat else stamp < recorded
            if is_other_version:
                return FileMatch.OTHER_VERSION
        return FileMatch.TOUCHED if stat else FileMatch.UNKNOWN

    async def stamp(self, volume_id: str, path: Path, inode: tuple[int, int]) -> None:
        """Make all present copies of an open file recognizable as older, if its file system and the metadata allow.

        Flush the volume first, so that the volume learns of a write-back error before this sync does.
        """
        lock = self._stamp_locks[volume_id]

        def advance() -> int:
            with lock:
                return advance_stamp(path, inode)

        with suppress(OSError, StoreUnresponsive, VolumeError):  # the previous stamp stays valid
            stamp = await access_store(path, advance, CHANGE_TIMEOUT_SECONDS)
            await self._store.save_stamps({volume_id: stamp})
            self._stamps[volume_id] = stamp

    def mark_truncated(self, volume_id: str) -> None:
        """Let only the file from a clean stop pass for one that has lost data. Blocks; raises UserError."""
        if self._stamps.get(volume_id) != _TRUNCATED:
            self._store.save_stamp_now(volume_id, _TRUNCATED)
            self._stamps[volume_id] = _TRUNCATED

    @asynccontextmanager
    async def opening(self, files: Mapping[str, Path]) -> AsyncIterator[None]:
        """Accept the changes that opening ``files``, by volume name, makes in the body. Raises MediumFailure.

        Preallocation and growth change a file's mtime and version. The records of unchanged files therefore have
        neither during the body, and get the current ones afterwards.
        """
        ids_by_name = {closed.name: volume_id for volume_id, closed in self._closed.items()}
        unchanged: dict[str, _UnchangedFile] = {}
        if self._closed:
            for name, path in files.items():
                find = partial(self._find_unchanged, path, ids_by_name.get(name, ""))
                with suppress(StoreUnresponsive):  # opening the file reports it
                    unchanged |= await access_store(path, find)

        # Clear the stored records first, so that after a crash the array's own changes do not look like foreign ones.
        cleared = {volume_id: ClosedVolume(file.closed.name, None) for volume_id, file in unchanged.items()}
        await self._store.save_closed_volumes(cleared)  # not in memory: the body needs the mtimes to recognize a file

        try:
            yield
        except asyncio.CancelledError:
            unchanged.clear()  # a thread may still be changing a file
            raise
        finally:
            self._closed |= cleared
            renewed = {}
            for volume_id, file in unchanged.items():
                with suppress(StoreUnresponsive):
                    renewed[volume_id] = await access_store(file.path, file.renew, CHANGE_TIMEOUT_SECONDS)
            await self._save(renewed)

    def _find_unchanged(self, path: Path, volume_id: str) -> dict[str, _UnchangedFile]:
        """Return the file's record by ID, if it matches. ``volume_id`` is for a file without a stored ID. Blocks."""
        with suppress(UserError):  # opening the file reports it
            volume_id = read_volume_id(path) or volume_id
        if self.compare(volume_id, path) is not FileMatch.AS_CLOSED:
            return {}
        closed = self._closed[volume_id]
        return {volume_id: _UnchangedFile(closed, path, _find_valid_tracker(closed, path))}

    async def clear(self, ids_by_name: Mapping[str, str]) -> None:
        """Durably delete the records and stamps with one of these volume names or IDs. Raises MediumFailure.

        Call this before the first write to the volumes.
        """
        names = ids_by_name.keys()
        ids = set(ids_by_name.values())
        await self._store.save_stamps(dict.fromkeys(sorted(ids & self._stamps.keys())))
        self._stamps = {key: stamp for key, stamp in self._stamps.items() if key not in ids}
        await self._save({key: None for key, closed in self._closed.items() if key in ids or closed.name in names})
        self._open_ids |= ids

    async def record(self, name: str, volume_id: str, path: Path | None) -> None:
        """Store the record of a volume after its last write. An mtime that has not been cleared is kept."""
        self._open_ids.discard(volume_id)
        stat = self._closed[volume_id].stat if volume_id in self._closed else None
        if stat is None and path is not None:
            with suppress(StoreUnresponsive):
                stat = await access_store(path, partial(self._set_final_mtime, volume_id, path), CHANGE_TIMEOUT_SECONDS)

        closed = self._closed[volume_id] = ClosedVolume(name, stat)
        try:
            await self._store.save_closed_volumes({volume_id: closed})
        except VolumeError as error:
            log.warning("volume %s: %s; the next start cannot detect a modified or restored file", name, error)

    def _set_final_mtime(self, volume_id: str, path: Path) -> tuple[int, int] | None:
        """Make rsync notice the last writes to a closed file and its side files. Return its size and mtime. Blocks."""
        with self._stamp_locks[volume_id]:
            advance_mtimes(_list_with_side_files(path), max(self._started_at, time.time() - RECENT_SECONDS))
        return _sync_and_stat(path)

    async def settle(self, volume_id: str, path: Path) -> None:
        """Make rsync notice the writes so far to an open file and its side files."""
        lock = self._stamp_locks[volume_id]

        def settle_if_open() -> None:
            with lock:  # a change after the record of the close would look foreign
                if volume_id in self._open_ids:
                    settle_mtimes(_list_with_side_files(path), self._started_at)

        with suppress(StoreUnresponsive):
            await access_store(path, settle_if_open)

    async def add_tracker(self, volume_id: str, path: Path, tracker: str) -> None:
        """Add an encoded tracker to the result of :meth:`record`. That is stored first, because it needs less space."""
        closed = self._closed[volume_id]
        if len(tracker) <= MAX_TRACKER_LENGTH:
            try:
                await self._save({volume_id: await access_store(path, partial(_with_tracker, closed, path, tracker))})
            except (StoreUnresponsive, VolumeError) as error:
                log.warning("volume %s: %s; its next backup compares the whole volume", closed.name, error)

    async def _save(self, changes: Mapping[str, ClosedVolume | None]) -> None:
        await self._store.save_closed_volumes(changes)
        for volume_id, closed in changes.items():
            if closed is None:
                del self._closed[volume_id]
            else:
                self._closed[volume_id] = closed


def _list_with_side_files(path: Path) -> Iterator[Path]:
    """Yield a volume file and its side files. Blocks."""
    yield path
    yield from Path(f"{os.path.realpath(path)}{SIDE_DIRECTORY_SUFFIX}").glob("*")


def _read_version(path: Path) -> str | None:
    """Return the inode and ctime of a file, or None if stat fails. The device number can change at a reboot."""
    try:
        status = path.stat()
    except OSError:
        return None
    return f"{status.st_ino} {status.st_ctime_ns}"


def _with_tracker(closed: ClosedVolume, path: Path, tracker: str) -> ClosedVolume:
    """Return the record with an encoded tracker that is valid for the present version of its file. Blocks."""
    version = _read_version(path) if closed.stat else None  # without a stat, the sync has failed
    return closed._replace(tracker=None if version is None else ClosedTracker(version, tracker))


def _find_valid_tracker(closed: ClosedVolume, path: Path) -> str | None:
    """Return the encoded tracker of a record, if its file still has the same version. Blocks."""
    tracker = closed.tracker
    return tracker.record if tracker is not None and tracker.file_version == _read_version(path) else None


def _is_unchanged(path: Path, recorded: tuple[int, int]) -> bool | None:
    """Return whether the file has the recorded size and mtime, or None if stat fails."""
    try:
        status = path.stat()
    except OSError:
        return None
    size, mtime_ns = recorded
    # Some archives and file systems truncate the mtime to seconds; moving a file is not a change.
    return status.st_size == size and status.st_mtime_ns in (mtime_ns, mtime_ns - mtime_ns % _NS_PER_SECOND)


def _sync_and_stat(path: Path) -> tuple[int, int] | None:
    """Sync a file and return (size, mtime in ns), or None on error.

    Volumes flush with fdatasync, which does not persist the mtime, so a power loss could otherwise revert it.
    """
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
        try:
            os.fsync(descriptor)
            status = os.fstat(descriptor)
        finally:
            os.close(descriptor)
    except OSError:
        return None
    return status.st_size, status.st_mtime_ns
