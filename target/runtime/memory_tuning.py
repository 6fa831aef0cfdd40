"""Tuning of glibc's malloc and Python's garbage collector for large, short-lived I/O buffers. [IO]

Every 256 KiB read or write needs a buffer. By default, glibc maps, zero-fills and unmaps most of them each time, which
took a fifth of an array's CPU time. Instead, freed memory is retained for reuse and returned to the system when
sessions end. Other C libraries are not tuned.
"""

import asyncio
import ctypes
import gc
from collections.abc import Callable
from functools import cache
from typing import Any

# malloc.h
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
_M_ARENA_MAX = -8
_TRIM_THRESHOLD_BYTES = 64 << 20
_MMAP_THRESHOLD_BYTES = 4 << 20  # larger blocks are returned to the system when freed
_TRIM_DELAY_SECONDS = 1.0
_GC_GEN0_THRESHOLD = 5_000
"""The net number of allocations that triggers a generation-0 garbage collection.

With the default of 700, a few dozen commands waiting for the peer trigger collections constantly, which took a fifth of
the time of a mirrored write. A higher value would retain too much memory: each rejected TLS connection leaves a
reference cycle of 50 objects and 256 KiB.
"""


@cache
def _libc() -> Any:
    return ctypes.CDLL(None)


def tune_malloc() -> None:
    """Set glibc's malloc thresholds and arena limit. Call once at startup."""
    mallopt: Callable[[int, int], int] | None = getattr(_libc(), "mallopt", None)
    if mallopt is not None:
        mallopt(_M_TRIM_THRESHOLD, _TRIM_THRESHOLD_BYTES)
        mallopt(_M_MMAP_THRESHOLD, _MMAP_THRESHOLD_BYTES)
        mallopt(_M_ARENA_MAX, 1)  # per-thread arenas would retain memory too


def tune_gc() -> None:
    """Exempt all existing objects from garbage collection and raise the thresholds. Call before and after startup."""
    gc.freeze()
    gc.set_threshold(_GC_GEN0_THRESHOLD, 20, 100)


class MallocTrimmer:
    """A timer that calls malloc_trim(3) one second after a session ends. Requests within that second are coalesced."""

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
