"""The pacer of background copies, and its measure of the hosts' load. The tests run on virtual time."""

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from heapq import heappop, heappush
from itertools import count
from typing import Any

import pytest

from storage_model.options.copy_priority import CopyPriority
from target.runtime.host_load import HostLoad
from target.runtime.pacer import MIN_BYTES_PER_SECOND, RESYNC_WEIGHT, SHARES, PacedJob, Pacer

pytestmark = pytest.mark.sample("one case")

MIB = 1 << 20
WORKERS = 16
STEP_SECONDS = 0.02
SECONDS = 10.0
NORMAL_STEPS = SHARES[CopyPriority.NORMAL] * SECONDS / STEP_SECONDS
UNPACED_STEPS = WORKERS * SECONDS / STEP_SECONDS


@dataclass
class Copy:
    """A job whose workers repeat a step of ``seconds``."""

    job: PacedJob
    seconds: float
    steps: int = 0


@dataclass
class Bench:
    """A pacer, its hosts and its copies."""

    now: float = 1000.0
    is_waiting: bool = False
    _timers: list[tuple[float, int, asyncio.Event]] = field(default_factory=list)
    _work: list[Coroutine[Any, Any, None]] = field(default_factory=list)

    def __post_init__(self) -> None:
        self._numbers = count()
        self.pacer = Pacer(HostLoad(lambda: self.is_waiting), lambda: self.now, self.sleep)

    async def sleep(self, seconds: float) -> None:
        heappush(self._timers, (self.now + seconds, next(self._numbers), woken := asyncio.Event()))
        await woken.wait()

    def add_hosts(self, commands: int = 100, every_seconds: float = 0.01, until_seconds: float = 1000.0) -> None:
        async def send(end: float) -> None:
            while self.now < end:
                self.pacer.hosts.commands += commands
                await self.sleep(every_seconds)

        self._work.append(send(self.now + until_seconds))

    def add_copy(self, seconds: float = STEP_SECONDS, **options: Any) -> Copy:
        copy = Copy(PacedJob(self.pacer, **options), seconds)

        async def work() -> None:
            await self.sleep(STEP_SECONDS)  # the hosts start first
            while True:
                with await copy.job.begin_step(MIB):
                    await self.sleep(copy.seconds)
                copy.steps += 1

        self._work += [work() for _ in range(WORKERS)]
        return copy

    def at(self, seconds: float, call: Callable[[], None]) -> None:
        async def wait() -> None:
            await self.sleep(seconds)
            call()

        self._work.append(wait())

    async def run(self) -> None:
        end = self.now + SECONDS
        tasks = list(map(asyncio.create_task, self._work))
        while self.now < end:
            for _ in range(3):
                await asyncio.sleep(0)
            self.now = self._timers[0][0]
            while self._timers and self._timers[0][0] == self.now:
                heappop(self._timers)[2].set()
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        assert self.pacer.waiting_jobs == 0


def about(steps: float) -> object:
    return pytest.approx(steps, rel=0.1)


@pytest.fixture
def bench() -> Bench:
    return Bench()


@pytest.mark.parametrize(("commands", "every_seconds", "is_waiting"), [(0, 1, False), (1, 0.2, True), (1, 0.01, False)])
async def test_light_load_does_not_slow_a_copy(
    bench: Bench, commands: int, every_seconds: float, is_waiting: bool
) -> None:
    bench.is_waiting = is_waiting
    bench.add_hosts(commands, every_seconds)
    copy = bench.add_copy()
    await bench.run()
    assert copy.steps == pytest.approx(UNPACED_STEPS, rel=0.01)


async def test_priority_of_a_job_replaces_that_of_the_pacer(bench: Bench) -> None:
    bench.pacer.priority = CopyPriority.HIGH
    bench.add_hosts()
    copy = bench.add_copy(get_priority=lambda: CopyPriority.LOW)
    await bench.run()
    assert copy.steps == about(SHARES[CopyPriority.LOW] * SECONDS / STEP_SECONDS)


@pytest.mark.parametrize("priority", SHARES)
@pytest.mark.parametrize("weight", [1.0, RESYNC_WEIGHT])
async def test_copy_gets_its_share_beside_busy_hosts(bench: Bench, priority: CopyPriority, weight: float) -> None:
    bench.pacer.priority = priority
    bench.add_hosts()
    copy = bench.add_copy(weight=weight)
    await bench.run()
    assert copy.steps == about(SHARES[priority] * weight * SECONDS / STEP_SECONDS)


async def test_few_commands_on_a_saturated_disk_count_as_busy(bench: Bench) -> None:
    bench.is_waiting = True
    bench.add_hosts(1, 0.02)
    copy = bench.add_copy()
    await bench.run()
    assert copy.steps < 2 * NORMAL_STEPS


async def test_copies_divide_one_budget(bench: Bench) -> None:
    bench.add_hosts()
    copies = [bench.add_copy() for _ in range(3)]
    await bench.run()
    assert [each.steps for each in copies] == 3 * [about(NORMAL_STEPS / 3)]


async def test_stalled_copy_leaves_its_share_to_the_others(bench: Bench) -> None:
    bench.add_hosts()
    bench.add_copy(seconds=1000)
    copy = bench.add_copy()
    await bench.run()
    assert copy.steps == about(NORMAL_STEPS)


async def test_slow_steps_keep_the_minimum_rate(bench: Bench) -> None:
    bench.pacer.priority = CopyPriority.LOW
    bench.add_hosts()
    copy = bench.add_copy(seconds=0.2)
    await bench.run()
    assert copy.steps == about(MIN_BYTES_PER_SECOND * SECONDS / MIB)


async def test_delay_of_the_link_does_not_slow_a_paced_copy(bench: Bench) -> None:
    bench.add_hosts()
    copy = bench.add_copy(seconds=STEP_SECONDS + 0.1, get_round_trip=lambda: 0.1)
    await bench.run()
    assert copy.steps == about(NORMAL_STEPS)


async def test_copy_yields_to_the_hosts_of_its_peer(bench: Bench) -> None:
    copy = bench.add_copy(has_busy_peer=lambda: True)
    await bench.run()
    assert copy.steps == about(NORMAL_STEPS)


async def test_urgent_copy_is_not_paced(bench: Bench) -> None:
    bench.add_hosts()
    copy = bench.add_copy(is_urgent=lambda: True)
    await bench.run()
    assert copy.steps == about(UNPACED_STEPS)


async def test_copy_returns_to_full_speed_after_the_hosts_stop(bench: Bench) -> None:
    bench.add_hosts(until_seconds=SECONDS / 2)
    copy = bench.add_copy()
    await bench.run()
    assert copy.steps == about((NORMAL_STEPS + UNPACED_STEPS) / 2)


async def test_high_priority_applies_to_a_waiting_copy(bench: Bench) -> None:
    bench.add_hosts()
    copy = bench.add_copy()
    bench.at(SECONDS / 2, lambda: setattr(bench.pacer, "priority", CopyPriority.HIGH))
    await bench.run()
    assert copy.steps == about((NORMAL_STEPS + UNPACED_STEPS) / 2)


def test_load_that_has_ended_before_a_copy_starts_is_ignored(bench: Bench) -> None:
    assert not bench.pacer.has_busy_hosts()
    bench.pacer.hosts.commands += 100_000
    bench.now += 1
    PacedJob(bench.pacer)
    assert not bench.pacer.has_busy_hosts()
