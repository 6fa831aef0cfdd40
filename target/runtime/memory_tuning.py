"""What the C library does with freed memory: keep it for the next transfers, give it back when sessions end. [IO]

Every read and write of 256 KiB needs a buffer. By glibc's own rules most of these are mapped, cleared page by page and
given back at once, which took a fifth of an array's CPU time. Other C libraries are left alone.

Python frees what nobody refers to by itself, and looks for cycles besides.
"""

import asyncio
import ctypes
import gc
from collections.abc import Callable
from functools import cache
from typing import Any

_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -3, -8  # malloc.h
_TRIM_THRESHOLD_BYTES = 64 << 20
_MMAP_THRESHOLD_BYTES = 4 << 20  # what is larger goes back at once when it is freed
_TRIM_DELAY_SECONDS = 1.0
_GC_GEN0_THRESHOLD = 5_000
"""So many objects more than before, and Python looks for cycles among them. By its own rule (700) a few dozen commands
that wait for another array set it off again and again, which took a fifth of the time of a mirrored write. Not more: a
TLS connection that was refused is such a cycle, of 50 objects and 256 KiB.
"""


@cache
def _libc() -> Any:
    return ctypes.CDLL(None)


def tune_malloc() -> None:
    """To be called once, at the start."""
    mallopt: Callable[[int, int], int] | None = getattr(_libc(), "mallopt", None)
    if mallopt is not None:
        mallopt(_M_TRIM_THRESHOLD, _TRIM_THRESHOLD_BYTES)
        mallopt(_M_MMAP_THRESHOLD, _MMAP_THRESHOLD_BYTES)
        mallopt(_M_ARENA_MAX, 1)  # the others, of threads, keep nothing


def tune_gc() -> None:
    """To be called once, when the array serves: what there is by then stays, and is not looked through again."""
    gc.freeze()
    gc.set_threshold(_GC_GEN0_THRESHOLD, 20, 100)


class MallocTrimmer:
    """Gives freed memory back a second after the end of a session, once for all that end until then."""

    def __init__(self) -> None:
        self._timer: asyncio.TimerHandle | None = None

    def schedule_trim(self) -> None:
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(_TRIM_DELAY_SECONDS, self._trim)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _trim(self) -> None:
        self._timer = None
        trim: Callable[[int], int] | None = getattr(_libc(), "malloc_trim", None)
        if trim is not None:
            trim(0)
