"""A fuzzing campaign: concurrent fuzzing initiators and a canary against one array, then checks for leaks."""

import asyncio
import contextlib
import math
import random
import time
from collections import Counter, deque
from pathlib import Path

from tests.campaigns.fuzz.canary import Canary
from tests.campaigns.fuzz.episodes import EPISODES, FuzzContext, learn
from tests.campaigns.fuzz.findings import Finding
from tests.campaigns.fuzz.live_array import LiveArray
from tests.campaigns.fuzz.memory_trend import trend
from tests.campaigns.fuzz.wire import ConnectionClosed

SAMPLE_SECONDS = 2.0
QUIET_SECONDS = 20.0
EPISODE_SECONDS = 120.0
MAX_FINDINGS = 20
_QUIET_STEP = 0.2
_MEBIBYTE = 1 << 20


class Campaign:
    """One fuzzing run. ``findings`` is empty if the array passed."""

    def __init__(
        self, seed: int, workers: int, directory: Path, progress_seconds: float = 30.0, max_episodes: float = math.inf
    ) -> None:
        self.seed = seed
        self.findings: list[str] = []
        self.samples: list[int] = []
        self.episodes: Counter[str] = Counter()
        self._workers = workers
        self._directory = directory
        self._progress_seconds = progress_seconds
        self._max_episodes = max_episodes
        self._recent: deque[str] = deque(maxlen=4 * workers)
        self._context: FuzzContext | None = None
        self._canary: Canary | None = None
        self._started = time.monotonic()
        self._enough = asyncio.Event()

    def stop(self) -> None:
        """Make :meth:`run` end early but cleanly."""
        self._enough.set()

    async def run(self, minutes: float, only: str | None = None) -> None:
        """Fuzz for ``minutes``, or run just the episode ``only``, given as ``kind:worker:number``."""
        array = await LiveArray(self._directory).start()
        try:
            self._context = FuzzContext(array)
            await learn(self._context)
            self._canary = Canary(array, self.seed)
            await self._canary.step()
            resting = array.descriptors()
            await self._attack(minutes, only)
            await self._check_after_run(resting)
        except Finding as finding:
            self._found(str(finding))
        finally:
            if not array.running:
                self._found("the array exited unexpectedly")
            status = await array.end()
            if status != 0:
                self._found(f"the array ended with status {status}")
            for line in array.bad_lines[:5]:
                self._found(f"unexpected log line: {line}")

    async def _attack(self, minutes: float, only: str | None) -> None:
        assert self._canary is not None
        if only is not None:
            kind, worker, number = only.split(":")
            await self._episode(kind, int(worker), int(number))
            return
        tasks = [asyncio.create_task(self._worker(index)) for index in range(self._workers)]
        tasks.append(asyncio.create_task(self._watch_array()))
        canary = asyncio.create_task(self._watch_canary())
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(minutes * 60):
                await self._enough.wait()
        self.stop()  # the canary is not cancelled, because the final check needs its session
        for task in tasks:
            task.cancel()
        for result in await asyncio.gather(*tasks, canary, return_exceptions=True):
            if isinstance(result, BaseException) and not isinstance(result, asyncio.CancelledError):
                raise result

    async def _worker(self, worker: int) -> None:
        names = [name for name, (_, weight) in EPISODES.items() for _ in range(weight)]
        choice = random.Random(f"{self.seed}:{worker}")
        number = 0
        while self.episodes.total() < self._max_episodes:
            number += 1
            await self._episode(choice.choice(names), worker, number)
        self.stop()

    async def _episode(self, kind: str, worker: int, number: int) -> None:
        assert self._context is not None
        name = f"{kind}:{worker}:{number}"
        self._recent.append(name)
        self.episodes[kind] += 1
        try:
            async with asyncio.timeout(EPISODE_SECONDS):
                await EPISODES[kind][0](random.Random(f"{self.seed}:{name}"), self._context)
        except ConnectionClosed:  # closed during login, for example because another worker reinstated the session
            self.episodes["ended by the array"] += 1
        except Finding as finding:
            self._found(f"{name}: {finding}")
        except TimeoutError:
            self._found(f"{name}: timed out after {EPISODE_SECONDS:g} s")

    async def _watch_canary(self) -> None:
        assert self._canary is not None
        try:
            await self._canary.run(self._enough)
        except Finding as finding:
            self._found(f"canary: {finding}; recent episodes: {' '.join(self._recent)}")
            self.stop()

    async def _watch_array(self) -> None:
        assert self._context is not None
        array = self._context.array
        last_report = time.monotonic()
        while array.running:
            self.samples.append(array.resident_bytes())
            if time.monotonic() - last_report >= self._progress_seconds:
                last_report = time.monotonic()
                print(self._progress(), flush=True)
            if array.bad_lines:
                self._found(f"recent episodes: {' '.join(self._recent)}")
                self.stop()
                return
            await asyncio.sleep(min(SAMPLE_SECONDS, self._progress_seconds))
        self._found(f"the array has exited; recent episodes: {' '.join(self._recent)}")
        self.stop()

    async def _check_after_run(self, resting: list[str]) -> None:
        """Check that the idle array still serves correct data and has leaked no file descriptors or memory."""
        assert self._context is not None and self._canary is not None
        array = self._context.array
        await self._canary.check_all()
        for _ in range(int(QUIET_SECONDS / _QUIET_STEP)):
            if not _more_descriptors(array.descriptors(), resting):
                break
            await asyncio.sleep(_QUIET_STEP)
        else:
            more = _more_descriptors(array.descriptors(), resting)
            self._found(f"leaked file descriptors: {_counted(more)}")
        verdict = trend(self.samples)
        if verdict is not None and not verdict.flat:
            self._found(f"the array's memory use grows: {verdict}")
        await self._canary.close()

    def _found(self, finding: str) -> None:
        if len(self.findings) < MAX_FINDINGS:
            self.findings.append(finding)
            print(f"FOUND: {finding}", flush=True)
        else:
            self.stop()

    # ------------------------------------------------------------------------------------------------------ reporting

    def _progress(self) -> str:
        assert self._context is not None and self._canary is not None
        seconds = int(time.monotonic() - self._started)
        array = self._context.array
        sent = self._context.sent
        return (
            f"{seconds // 60:3d}:{seconds % 60:02d}  {sum(self.episodes.values())} episodes,"
            f" {sent['commands']} commands, {sent['PDUs']} PDUs, {sent['login requests']} login requests;"
            f" {array.resident_bytes() / _MEBIBYTE:.1f} MiB, {len(array.descriptors())} descriptors;"
            f" canary: {self._canary.counts['reads']} reads, slowest {self._canary.slowest:.2f} s"
        )

    def summary(self) -> str:
        """Return the multi-line final report."""
        context = self._context
        canary = self._canary
        if context is None or canary is None:
            return "the campaign did not begin"
        verdict = trend(self.samples)
        lines = [
            f"episodes   {_counted(self.episodes)}",
            f"sent       {_counted(context.sent)}",
            f"answers    {_counted(context.responses)}",
            f"log lines  {_counted(context.array.log_levels)}",
            f"canary     {_counted(canary.counts)}; slowest command {canary.slowest:.2f} s,"
            f" longest without a session {canary.longest_without:.2f} s",
            f"memory     {verdict or 'too short a campaign to judge'}",
            f"findings   {len(self.findings) or 'none'}",
        ]
        return "\n".join(lines)


def _more_descriptors(now: list[str], resting: list[str]) -> Counter[str]:
    """Count the descriptors opened since ``resting``, by file or kind. A single lazily opened one is allowed."""
    kinds = [Counter(name.partition(":")[0] for name in names) for names in (now, resting)]
    return Counter({name: count for name, count in (kinds[0] - kinds[1]).items() if kinds[0][name] > 1})


def _counted(counts: Counter[str]) -> str:
    return ", ".join(f"{name} {count}" for name, count in counts.most_common()) or "none"
