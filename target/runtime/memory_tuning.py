"""Tuning of glibc's malloc and Python's garbage collector for large, short-lived I/O buffers. [IO]

Every 256 KiB read or write needs a buffer. By default, glibc maps, zero-fills and unmaps most of them each time, which
is expensive. Instead, freed memory is retained for reuse and returned to the system periodically.
Other C libraries are not tuned.
"""

import asyncio
import ctypes
import gc
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import cache
from typing import Any

from target.runtime.background_tasks import BackgroundTasks

# malloc.h
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
_M_ARENA_MAX = -8
_TRIM_THRESHOLD_BYTES = 64 << 20
_MMAP_THRESHOLD_BYTES = 4 << 20  # larger blocks are returned to the system when freed
_MIN_RECLAIM_INTERVAL_SECONDS = 10.0
_MAX_RECLAIM_CPU_SHARE = 0.002
"""The share of the event loop's time that reclaims may take. In a large array, this lengthens their interval."""
_GC_GEN0_THRESHOLD = 5_000
"""The net number of allocations that triggers a generation-0 garbage collection.

With the default of 700, a few dozen commands waiting for the peer trigger collections constantly, which slows down
mirrored writes. A higher value would retain too much memory: each rejected TLS connection leaves a
reference cycle of 50 objects and 256 KiB.
"""


@cache
def _libc() -> Any:
    return ctypes.CDLL(None)


def tune_malloc() -> None:
    """Set glibc's malloc thresholds and arena limit.

    Call this before the first thread starts. The limit does not remove existing arenas, and malloc_trim(3) cannot
    shrink the top of any arena but the first.
    """
    mallopt: Callable[[int, int], int] | None = getattr(_libc(), "mallopt", None)
    if mallopt is not None:
        mallopt(_M_TRIM_THRESHOLD, _TRIM_THRESHOLD_BYTES)
        mallopt(_M_MMAP_THRESHOLD, _MMAP_THRESHOLD_BYTES)
        mallopt(_M_ARENA_MAX, 1)  # per-thread arenas would retain memory too


def tune_gc() -> None:
    """Exempt all existing objects from garbage collection and raise the thresholds. Call before and after startup."""
    gc.freeze()
    gc.set_threshold(_GC_GEN0_THRESHOLD, 20, 100)


@asynccontextmanager
async def reclaiming_memory() -> AsyncIterator[None]:
    """Periodically collect all garbage, and return malloc's free memory to the system.

    Python schedules its collections by the number of objects, not by their size. A few reference cycles, such as the
    tracebacks of a failed backup, could therefore keep many large buffers for hours.
    """
    tasks = BackgroundTasks("memory reclaim")
    tasks.add(asyncio.create_task(_reclaim_periodically()))
    try:
        yield
    finally:
        await tasks.stop()


async def _reclaim_periodically() -> None:
    cpu_seconds = 0.0
    while True:
        await asyncio.sleep(max(_MIN_RECLAIM_INTERVAL_SECONDS, cpu_seconds / _MAX_RECLAIM_CPU_SHARE))
        start = time.thread_time()
        gc.collect()
        _trim_heap()
        cpu_seconds = time.thread_time() - start


def _trim_heap() -> None:
    trim: Callable[[int], int] | None = getattr(_libc(), "malloc_trim", None)
    if trim is not None:
        trim(0)
