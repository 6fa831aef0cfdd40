"""Tuning of malloc and the garbage collector, and the periodic reclaim of memory."""

import asyncio
import gc
import re
import weakref
from pathlib import Path
from types import SimpleNamespace

import pytest

from target.runtime import memory_tuning
from target.runtime.memory_tuning import reclaiming_memory
from target.testing.harness.waiting import wait_until
from tests.support.array_process import running_array


class Cycle:
    def __init__(self) -> None:
        self.itself = self


@pytest.fixture(autouse=True)
def frequent_reclaims(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memory_tuning, "_MIN_RECLAIM_INTERVAL_SECONDS", 0.01)
    monkeypatch.setattr(memory_tuning, "_MAX_RECLAIM_CPU_SHARE", 1)


@pytest.mark.parametrize("has_glibc", [True, False])
async def test_old_reference_cycles_are_reclaimed(monkeypatch: pytest.MonkeyPatch, has_glibc: bool) -> None:
    if not has_glibc:
        monkeypatch.setattr(memory_tuning, "_libc", object)
        memory_tuning.tune_malloc()
    cycles = weakref.WeakSet[Cycle]()
    async with reclaiming_memory():
        for _ in range(2):
            cycle = Cycle()
            cycles.add(cycle)
            gc.collect(1)  # moves it to the oldest generation
            del cycle
            await wait_until(lambda: not cycles, what="the collection of the cycle")


async def test_slow_reclaim_delays_the_next_one(monkeypatch: pytest.MonkeyPatch) -> None:
    delays: list[float] = []
    is_waiting = asyncio.Event()

    async def sleep(seconds: float) -> None:
        delays.append(seconds)
        if len(delays) == 2:
            is_waiting.set()
            await asyncio.Future()

    monkeypatch.setattr(memory_tuning, "asyncio", SimpleNamespace(sleep=sleep, create_task=asyncio.create_task))
    monkeypatch.setattr(memory_tuning, "time", SimpleNamespace(thread_time=iter([1.0, 1.5]).__next__))
    monkeypatch.setattr(memory_tuning, "_MAX_RECLAIM_CPU_SHARE", 0.01)
    async with reclaiming_memory():
        await is_waiting.wait()
    assert delays == [0.01, 50]


@pytest.mark.system  # needs glibc
async def test_reclaim_returns_freed_memory_to_the_kernel() -> None:
    """The blocks are transfer-sized. Every second one stays allocated, so that the heap cannot shrink by itself."""
    memory_tuning.tune_malloc()
    blocks = [bytearray(b"x" * (256 << 10)) for _ in range(256)]
    kept = blocks[::2]
    del blocks
    before = _resident_bytes()
    async with reclaiming_memory():
        await wait_until(lambda: before - _resident_bytes() > 16 << 20, what="a smaller process")
    assert len(kept) == 128


@pytest.mark.system  # needs glibc
async def test_array_process_has_only_the_main_arena(tmp_path: Path) -> None:
    """Each further arena reserves 64 MiB of addresses, which stay inaccessible until they are used."""
    async with running_array(tmp_path, "--volume", "1MiB") as array:
        await array.assert_serving()
        maps = Path(f"/proc/{array.process.pid}/maps").read_text()
    reserved = [int(end, 16) - int(start, 16) for start, end in re.findall(r"(\w+)-(\w+) ---p", maps)]
    assert max(reserved) < 32 << 20


def _resident_bytes() -> int:
    fields = Path("/proc/self/statm").read_text().split()
    return int(fields[1]) * 4096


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
