"""The base of every simulated run: virtual time, network, journal and cleanup."""

import asyncio
import gc
import logging
import random
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from random import Random
from typing import Any

from tests.simulation.event_loop import PROCESS, Stuck, VirtualLoop
from tests.simulation.journal import Journal
from tests.simulation.network import Network


@dataclass
class Result:
    """The result of running one seed."""

    seed: int
    violations: list[str]
    events: int
    virtual_seconds: float
    checked: int
    explained: int
    faults: Counter[str] = field(default_factory=Counter)
    outcomes: Counter[str] = field(default_factory=Counter)
    digest: str = ""
    tail: list[str] = field(default_factory=list)


class Run(ABC):
    """One run. All randomness derives from the seed, so the same seed gives the same run."""

    def __init__(self, seed: int, random: Random) -> None:
        self.seed = seed
        self.random = random
        self.journal = Journal()
        self.network = Network(random, self.journal)
        self.loop = VirtualLoop(self.network.connect, self.network.listen)
        self.network.loop = self.loop
        self.journal.clock = self.loop.now
        self.wall_offset = 1.7e9

    @abstractmethod
    async def main(self) -> None:
        """Run the scenario."""

    def run(self) -> None:
        """Run :meth:`main` until it returns or a violation occurs, then clean up."""
        loop = self.loop

        def wrong(_: object, context: dict[str, Any]) -> None:
            error = context.get("exception")
            task = context.get("future") or context.get("task")
            where = getattr(task.get_coro(), "__qualname__", "?") if isinstance(task, asyncio.Task) else ""
            self.journal.violated(f"unhandled exception: {context['message']}: {where} {error!r}")

        loop.set_exception_handler(wrong)
        main = loop.create_task(self.main())
        self.journal.ended = lambda: _ignore(main.cancel())
        try:
            loop.run_until_complete(main)
        except asyncio.CancelledError:
            assert self.journal.violations
        except Stuck as stuck:
            self.journal.violated(str(stuck))
        except Exception as error:  # as a violation, it is reported with its seed and journal
            self.journal.violated(f"the run raised an exception: {error!r}")
        finally:
            self.close()

    def result(self, checked: int, explained: int, *, digest: bool, tail: int) -> Result:
        """Return the result after :meth:`run`, with the last ``tail`` lines of the journal."""
        journal = self.journal
        return Result(
            self.seed,
            journal.violations,
            self.loop.handled,
            self.loop.time(),
            checked,
            explained,
            journal.faults,
            journal.outcomes,
            journal.digest() if digest else "",
            journal.tail(tail),
        )

    def close(self) -> None:
        self.journal.ended = lambda: None
        machines = self.network.machines.values()
        with self.loop.as_running():
            for process in [process for machine in machines for process in machine.processes]:
                process.kill()
            for task in asyncio.all_tasks(self.loop):
                task._log_destroy_pending = False  # type: ignore[attr-defined]
                task.get_coro().close()
        self.loop.set_exception_handler(lambda loop, context: None)
        self.loop.close()


def _ignore(_: object) -> None:
    """Discard a return value."""


class _LogToJournal(logging.Handler):
    """A logging handler that copies records into the journal."""

    def __init__(self, journal: Journal) -> None:
        super().__init__()
        self._journal = journal

    def emit(self, record: logging.LogRecord) -> None:
        process = PROCESS.get()
        name = process.name if process is not None else "?"
        self._journal.note("log", name, record.levelname, record.getMessage())


@contextmanager
def surroundings(run: Run, *, verbose: bool) -> Iterator[None]:
    """Take over logging, the clocks and the global random generator, and disable garbage collection, for a run."""
    root, wall_clock, monotonic, chance = logging.getLogger(), time.time, time.monotonic, random.getstate()
    handler, level, disabled = _LogToJournal(run.journal), root.level, logging.root.manager.disable
    root.addHandler(handler)
    root.setLevel(logging.INFO if verbose else logging.ERROR)
    logging.disable(logging.NOTSET)
    time.time = lambda: run.wall_offset + run.loop.time()
    time.monotonic = run.loop.time
    random.seed(run.seed)
    gc.disable()
    try:
        yield
    finally:
        gc.enable()
        random.setstate(chance)
        time.time, time.monotonic = wall_clock, monotonic
        logging.disable(disabled)
        root.setLevel(level)
        root.removeHandler(handler)
