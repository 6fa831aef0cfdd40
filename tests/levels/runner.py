"""The runner of a level: it runs the stages concurrently, labels their output, and reports the time of each."""

import asyncio
import contextlib
import os
import signal
import subprocess
import time
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from pathlib import Path

_LOW_PRIORITY = 10
"""The nice value of a stage with low priority."""
_INTERRUPT_SECONDS = 30
"""The time in which an interrupted stage may print its report, before it is killed."""
_LOG_POLL_SECONDS = 0.2
_REPEATED_LINES = 60
"""The number of lines from the end of a failed stage's output that the report repeats."""


@dataclass(frozen=True)
class Stage:
    """A shell command. It starts when the stages named in ``after`` have ended, even if they have failed."""

    name: str
    command: str
    after: tuple[str, ...] = ()
    is_low_priority: bool = False
    is_prerequisite: bool = False
    """If such a stage fails, no other stage starts."""


@dataclass(frozen=True)
class Result:
    """The outcome of a stage. Its times are in seconds since the start of the run."""

    name: str
    started: float
    ended: float
    has_passed: bool


def format_minutes(seconds: float) -> str:
    minutes, rest = divmod(round(seconds), 60)
    return f"{minutes}:{rest:02}"


class Runner:
    """One run of the ``selected`` stages. ``directory`` gets a log and a folder of temporary files for each."""

    def __init__(self, stages: Sequence[Stage], selected: Collection[str], directory: Path) -> None:
        self.results: list[Result] = []
        self._stages = stages
        self._selected = selected
        self._directory = directory
        self._ended = {stage.name: asyncio.Event() for stage in stages}
        self._width = max(map(len, ["stage", *selected]))
        self._began = time.monotonic()

    @property
    def elapsed_seconds(self) -> float:
        return time.monotonic() - self._began

    @property
    def failed(self) -> list[str]:
        return [result.name for result in self.results if not result.has_passed]

    async def run(self) -> None:
        """Run the stages. Cancellation interrupts those that are running, which then count as failed."""
        async with asyncio.TaskGroup() as tasks:
            for stage in self._stages:
                tasks.create_task(self._run_in_turn(stage))

    def print_report(self) -> None:
        """Repeat the end of each failed stage's output, which later stages have buried. Then print the times."""
        for name in self.failed:
            lines = self._log(name).read_text(errors="replace").splitlines()
            print(f"\nThe output of the failed stage '{name}' ends with:", *lines[-_REPEATED_LINES:], sep="\n")

        print(f"\n{'stage':{self._width}}   start    time  result")
        for result in sorted(self.results, key=lambda result: result.started):
            start = format_minutes(result.started)
            duration = format_minutes(result.ended - result.started)
            verdict = "passed" if result.has_passed else "FAILED"
            print(f"{result.name:{self._width}}  {start:>6}  {duration:>6}  {verdict}")

    async def _run_in_turn(self, stage: Stage) -> None:
        # A stage that is not selected waits too, so that the stages before and after it keep their order.
        for name in stage.after:
            await self._ended[name].wait()

        is_blocked = any(other.is_prerequisite and other.name in self.failed for other in self._stages)
        if stage.name in self._selected and not is_blocked:
            await self._run_stage(stage)
        self._ended[stage.name].set()

    async def _run_stage(self, stage: Stage) -> None:
        self._print(stage, f"$ {stage.command}")
        started = self.elapsed_seconds
        process = await self._start(stage)
        printing = asyncio.create_task(self._print_log(stage, process))

        has_passed = False
        try:
            has_passed = await process.wait() == 0
        finally:
            await _stop_group(process)
            self.results.append(Result(stage.name, started, self.elapsed_seconds, has_passed))
            await printing

    async def _start(self, stage: Stage) -> asyncio.subprocess.Process:
        scratch = self._directory / stage.name
        scratch.mkdir()
        scratch.chmod(0o711)  # some tests drop their privileges

        # The output goes to a file, because a pipe would stay open as long as any leftover child runs.
        with self._log(stage.name).open("wb") as log:
            return await asyncio.create_subprocess_exec(
                *("bash", "-c", stage.command),
                env=os.environ | {"TMPDIR": str(scratch), "PAIRVOL_BASETEMP": str(scratch / "t")},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                preexec_fn=_lower_priority if stage.is_low_priority else None,
            )

    async def _print_log(self, stage: Stage, process: asyncio.subprocess.Process) -> None:
        """Print each complete line of the stage's log, and the rest when the stage has ended."""
        with self._log(stage.name).open("rb") as log:
            rest = b""
            while process.returncode is None:
                lines, _, rest = (rest + log.read()).rpartition(b"\n")
                self._print(stage, lines.decode(errors="replace"))
                await asyncio.sleep(_LOG_POLL_SECONDS)
            self._print(stage, (rest + log.read()).decode(errors="replace"))

    def _print(self, stage: Stage, text: str) -> None:
        for line in text.splitlines():
            print(f"{stage.name:{self._width}} | {line}", flush=True)

    def _log(self, name: str) -> Path:
        return self._directory / f"{name}.log"


def _lower_priority() -> None:
    os.nice(_LOW_PRIORITY)

    # With autogroup scheduling, the nice value counts only within a session, which has its own value (sched(7)).
    with contextlib.suppress(OSError):
        Path("/proc/self/autogroup").write_text(str(_LOW_PRIORITY))


async def _stop_group(process: asyncio.subprocess.Process) -> None:
    """End the process group of a stage. SIGINT comes first, so that pytest still prints its failures."""
    with contextlib.suppress(ProcessLookupError, TimeoutError):
        os.killpg(process.pid, signal.SIGINT)
        await asyncio.wait_for(process.wait(), _INTERRUPT_SECONDS)

    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    await process.wait()
