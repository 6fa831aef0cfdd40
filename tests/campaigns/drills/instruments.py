"""``pairvol`` with a wall clock that a test can advance, and with a block that it can make unreadable.

``python -m tests.campaigns.drills.instruments serve --state-dir DIRECTORY/SITE`` follows ``Instruments(DIRECTORY)``.
"""

import errno
import mmap
import os
import struct
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

from target.__main__ import main
from target.volumes.linux import file_system

BAD_BLOCK_BYTES = 4096
_SECONDS = struct.Struct("d")
_BAD_BLOCK = struct.Struct("q1024p")


class Instruments:
    """The settings of all arrays in ``directory``, in memory that their processes share."""

    def __init__(self, directory: Path) -> None:
        with (directory / "instruments").open("a+b") as file:
            file.truncate(_SECONDS.size + _BAD_BLOCK.size)
            self._memory = mmap.mmap(file.fileno(), 0)

    @property
    def skipped_seconds(self) -> float:
        return float(_SECONDS.unpack_from(self._memory)[0])

    def read_clock(self) -> float:
        """Return the Unix time of the arrays. Call it in another process than theirs."""
        return time.time() + self.skipped_seconds

    def skip_time(self, seconds: float) -> None:
        """Advance the wall clock of each array."""
        _SECONDS.pack_into(self._memory, 0, self.skipped_seconds + seconds)

    def damage(self, store: Path, offset_bytes: int) -> None:
        """Make each read of one block fail, until that block is written."""
        _BAD_BLOCK.pack_into(self._memory, _SECONDS.size, offset_bytes, bytes(store.resolve()))

    def repair(self) -> None:
        """Make the bad block readable again."""
        _BAD_BLOCK.pack_into(self._memory, _SECONDS.size, 0, b"")

    def _includes_bad_block(self, descriptor: int, offset_bytes: int, length_bytes: int) -> bool:
        bad_offset_bytes, path = _BAD_BLOCK.unpack_from(self._memory, _SECONDS.size)
        is_in_range = offset_bytes - BAD_BLOCK_BYTES < bad_offset_bytes < offset_bytes + length_bytes
        return bool(path) and is_in_range and os.readlink(b"/proc/self/fd/%d" % descriptor) == path

    def _read(self, read: Callable[..., Any], descriptor: int, wanted: Any, offset_bytes: int, *flags: int) -> Any:
        length_bytes = wanted if isinstance(wanted, int) else sum(map(len, wanted))
        if self._includes_bad_block(descriptor, offset_bytes, length_bytes):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return read(descriptor, wanted, offset_bytes, *flags)

    def _write(self, write: Callable[..., int], descriptor: int, data: Any, offset_bytes: int, *flags: int) -> int:
        length_bytes = write(descriptor, data, offset_bytes, *flags)
        if self._includes_bad_block(descriptor, offset_bytes, length_bytes):
            self.repair()
        return length_bytes

    @contextmanager
    def following_bad_block(self) -> Iterator[None]:
        """Apply :meth:`damage` to the I/O of this process for the duration of the block."""
        wrappers = {"pread": self._read, "preadv": self._read, "pwrite": self._write, "pwritev": self._write}
        with ExitStack() as patches:
            for name, wrapper in wrappers.items():
                patches.enter_context(patch.object(os, name, partial(wrapper, getattr(os, name))))
            read_cached = partial(self._read, file_system.read_cached)
            patches.enter_context(patch.object(file_system, "read_cached", read_cached))
            yield


def _serve() -> int:
    instruments = Instruments(Path(sys.argv[sys.argv.index("--state-dir") + 1]).parent)
    read_clock = time.time
    shifted_clock = patch.object(time, "time", lambda: read_clock() + instruments.skipped_seconds)
    with shifted_clock, instruments.following_bad_block():
        return main()


if __name__ == "__main__":
    sys.exit(_serve())
