"""The inotify(7) events that can reveal another program's change of an open file. [IO]

Writes are not among them, because the array's own would then each queue an event.
"""

import asyncio
import ctypes
import os
import struct
from collections.abc import Callable
from contextlib import suppress
from enum import IntFlag
from functools import partial

from target.volumes.opening.open_file import OpenFile
from target.volumes.store_access import access_store

_LIBC = ctypes.CDLL(None, use_errno=True)
_EVENT = struct.Struct("iIII")  # watch, mask, cookie, and the length of a name, which only a directory's events have


class FileEvent(IntFlag):
    ATTRIBUTES = 0x04
    """IN_ATTRIB: the mode, the owner, an extended attribute, the link count or both times were set."""
    WRITER_CLOSED = 0x08
    """IN_CLOSE_WRITE: a program has closed a writable descriptor. It need not have written."""


_MASK = FileEvent.ATTRIBUTES | FileEvent.WRITER_CLOSED
_MAX_CALLS = 32


class FileEvents:
    """One inotify instance for all files of an array, because a user may have only 128. The first watch opens it."""

    def __init__(self) -> None:
        self._descriptor = -1
        self._watchers: dict[int, Callable[[FileEvent], None]] = {}
        self.turns = asyncio.Semaphore(_MAX_CALLS)
        """Held during a watcher's call of ``access_store``, whose threads all files at once would exhaust."""

    async def watch(self, file: OpenFile, on_event: Callable[[FileEvent], None]) -> int:
        """Report the events of ``file``, and return the number of the watch. Raises OSError or StoreUnresponsive."""
        if self._descriptor < 0:
            self._descriptor = _check(_LIBC.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC))
            asyncio.get_running_loop().add_reader(self._descriptor, self.deliver)
        async with self.turns:
            number = await access_store(file.path, partial(self._add_watch, file))
        self._watchers[number] = on_event
        return number

    def _add_watch(self, file: OpenFile) -> int:
        """Blocks; raises OSError."""
        return _check(_LIBC.inotify_add_watch(self._descriptor, b"/proc/self/fd/%d" % file.descriptor, int(_MASK)))

    def unwatch(self, number: int) -> None:
        if self._watchers.pop(number, None) is not None:
            _LIBC.inotify_rm_watch(self._descriptor, number)  # it fails if an unmount has ended the watch

    def deliver(self) -> None:
        """Report the events that have happened so far."""
        with suppress(OSError):  # there are none
            for number, mask, _, _ in _EVENT.iter_unpack(os.read(self._descriptor, 4096 * _EVENT.size)):
                if mask & _MASK and (on_event := self._watchers.get(number)) is not None:
                    on_event(FileEvent(mask & _MASK))

    async def close(self) -> None:
        descriptor, self._descriptor = self._descriptor, -1
        self._watchers.clear()
        if descriptor >= 0:
            asyncio.get_running_loop().remove_reader(descriptor)
            await asyncio.to_thread(os.close, descriptor)  # the kernel takes some milliseconds to free the watches


def _check(result: int) -> int:
    """Return the result of a system call, or raise its OSError."""
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return result
