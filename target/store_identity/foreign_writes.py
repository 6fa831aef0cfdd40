"""The detection of another program's write to a file or block device that the array serves. [IO]

Linux reports that a program has closed the store after opening it for writing, but not whether it has written. The
mtime decides that: if it is later than the end of the array's own last change, another program has set it.

The mtime proves nothing in four cases, and the close then only raises a doubt:

- A host has written since, and so has replaced the mtime.
- The attributes have changed too, as ``touch`` changes them.
- The file has become larger than the volume, as ``truncate`` makes it before a ``volume grow``.
- The file system is not local, so that the mtime is the time of the writeback, by another machine's clock.
"""

import asyncio
import logging
import os
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress

from storage_model.volume import VolumeError
from target.runtime.background_tasks import BackgroundTasks
from target.store_identity.file_events import FileEvent, FileEvents
from target.volumes.file_volume import FileVolume
from target.volumes.linux.file_system import is_on_local_fs
from target.volumes.store_access import StoreUnresponsive, access_store

log = logging.getLogger("pairvol.array")

_CLOCK_ERROR_SECONDS = 0.001
"""More than the error of converting a monotonic time to a Unix time."""
_NO_EVENTS = FileEvent(0)


class ForeignWrites:
    """Watches ``store`` until :meth:`stop`. The coroutines ``on_write`` and ``on_doubt`` may raise VolumeError."""

    def __init__(
        self,
        store: FileVolume,
        events: FileEvents,
        on_write: Callable[[], Awaitable[None]],
        on_doubt: Callable[[], Awaitable[None]],
    ) -> None:
        self._store = store
        self._events = events
        self._on_write = on_write
        self._on_doubt = on_doubt

        self._watch_number: int | None = None
        self._unexamined = _NO_EVENTS
        self._has_news = asyncio.Event()
        self._lock = asyncio.Lock()
        self._is_paused = False
        self._known_mtime_ns = 0  # one that has been examined
        self._known_size_bytes = 0
        self._clock_offset = _measure_clock_offset()
        self._tasks = BackgroundTasks(f"volume file {store.path}")
        self.restart()

    def restart(self) -> None:
        """Watch the file to which the store's descriptor refers now."""
        self.stop()
        self._unexamined = _NO_EVENTS
        self._tasks.add(asyncio.create_task(self._watch()))

    def stop(self) -> None:
        self._tasks.cancel()
        if self._watch_number is not None:
            self._events.unwatch(self._watch_number)
            self._watch_number = None

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Ignore what happens during the block, in which the array uses a second descriptor of the store."""
        self._is_paused = True
        self._on_event(FileEvent.ATTRIBUTES)  # for a check in flight
        try:
            yield
        finally:
            self._events.deliver()
            self._is_paused = False
            self._unexamined = _NO_EVENTS
            self._on_event(FileEvent.ATTRIBUTES)

    async def _watch(self) -> None:
        try:
            self._watch_number = await self._events.watch(self._store.file, self._on_event)
        except (OSError, StoreUnresponsive) as error:
            log.warning(
                "volume file %s: cannot be watched with inotify: %s; only the content check detects other writers",
                self._store.path,
                error,
            )
            return

        self._on_event(FileEvent.ATTRIBUTES)  # they may have changed before the watch
        while True:
            await self._has_news.wait()
            self._has_news.clear()
            await self.check()

    def _on_event(self, event: FileEvent) -> None:
        self._unexamined |= event
        self._has_news.set()

    async def check(self) -> None:
        """Examine the mtime and the events so far. That also finds a writer that still has the store open."""
        store = self._store
        async with self._lock:
            if self._watch_number is None or self._is_paused or store.handle.death:
                return
            self._events.deliver()
            events, self._unexamined = self._unexamined, _NO_EVENTS
            mtime_ns = size_bytes = 0
            with suppress(OSError, StoreUnresponsive):  # health reports the disk
                async with self._events.turns:
                    mtime_ns, size_bytes = await access_store(store.path, self._read_local_status)

            # A change of the attributes during that read may have caused its result.
            self._events.deliver()
            is_extended = size_bytes > max(store.size_bytes, self._known_size_bytes)
            is_touched = is_extended or FileEvent.ATTRIBUTES in events | self._unexamined
            is_foreign = not is_touched and mtime_ns != self._known_mtime_ns and self._follows_own_changes(mtime_ns)
            if mtime_ns:
                self._known_mtime_ns = mtime_ns
                self._known_size_bytes = size_bytes
                self._clock_offset = _measure_clock_offset()
            else:
                self._unexamined |= events & FileEvent.ATTRIBUTES  # that excuses the next mtime instead

            with suppress(VolumeError):  # the array reports a failed state directory
                if is_foreign:
                    await self._on_write()
                elif FileEvent.WRITER_CLOSED in events:
                    await self._on_doubt()

    def _read_local_status(self) -> tuple[int, int]:
        """Return the mtime in ns and the size in bytes, or zeros on a remote file system. Blocks; raises OSError."""
        descriptor = self._store.file.descriptor
        if not is_on_local_fs(descriptor):
            return 0, 0
        status = os.fstat(descriptor)
        return status.st_mtime_ns, status.st_size

    def _follows_own_changes(self, mtime_ns: int) -> bool:
        if self._store.is_writing:  # first, because a thread sets ``changed_at`` before it ends its write
            return False
        offset = max(self._clock_offset, _measure_clock_offset())  # the clock may have been set back
        own_time = self._store.file.changed_at + offset + _CLOCK_ERROR_SECONDS
        return own_time < mtime_ns / 1e9 <= time.time()


def _measure_clock_offset() -> float:
    """Return the Unix time at which the monotonic clock was 0. A delay between the two reads makes it later."""
    monotonic_time = time.monotonic()
    return time.time() - monotonic_time
