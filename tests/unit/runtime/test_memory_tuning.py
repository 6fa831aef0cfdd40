"""Tuning of malloc and the garbage collector. Sessions that end within a second share one malloc_trim() call."""

import asyncio
import gc
import weakref
from pathlib import Path

import pytest

from target.harness.waiting import wait_until
from target.runtime import memory_tuning
from target.runtime.memory_tuning import MallocTrimmer


class Library:
    def __init__(self) -> None:
        self.trims = 0

    def malloc_trim(self, pad: int) -> int:
        self.trims += 1
        return 1


async def test_sessions_that_end_together_cost_one_trim(monkeypatch: pytest.MonkeyPatch) -> None:
    library = Library()
    monkeypatch.setattr(memory_tuning, "_libc", lambda: library)
    monkeypatch.setattr(memory_tuning, "_TRIM_DELAY_SECONDS", 0.01)
    trimmer = MallocTrimmer()
    for _ in range(3):
        trimmer.schedule_trim()
    await wait_until(lambda: library.trims)
    trimmer.schedule_trim()
    await wait_until(lambda: library.trims > 1)
    assert library.trims == 2
    trimmer.schedule_trim()
    trimmer.stop()
    await asyncio.sleep(0)
    assert library.trims == 2


async def test_c_library_without_mallopt_and_malloc_trim_is_left_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memory_tuning, "_libc", object)
    memory_tuning.tune_malloc()
    MallocTrimmer()._trim()


@pytest.mark.system  # needs glibc
async def test_trim_returns_freed_memory_to_the_kernel(monkeypatch: pytest.MonkeyPatch) -> None:
    """The blocks are transfer-sized. Every second one stays allocated, so that the heap cannot shrink by itself."""
    monkeypatch.setattr(memory_tuning, "_TRIM_DELAY_SECONDS", 0.01)
    memory_tuning.tune_malloc()
    blocks = [bytearray(b"x" * (256 << 10)) for _ in range(256)]
    kept = blocks[::2]
    del blocks
    before = _resident_bytes()
    trimmer = MallocTrimmer()
    trimmer.schedule_trim()
    await wait_until(lambda: before - _resident_bytes() > 16 << 20, what="a smaller process")
    assert len(kept) == 128


def _resident_bytes() -> int:
    fields = Path("/proc/self/statm").read_text().split()
    return int(fields[1]) * 4096


class Cycle:
    def __init__(self) -> None:
        self.itself = self


def test_tuned_gc_collects_cycles_but_less_often() -> None:
    thresholds = gc.get_threshold()
    try:
        memory_tuning.tune_gc()
        lost = weakref.ref(Cycle())
        young: list[list[int]] = [[] for _ in range(thresholds[0] * 2)]
        assert lost() is not None, "a few commands in flight must not trigger a collection"
        young += [[] for _ in range(10_000)]
        assert lost() is None
    finally:
        gc.set_threshold(*thresholds)
        gc.unfreeze()
