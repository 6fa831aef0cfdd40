"""What every simulated run has: virtual time, a network, a journal, and an end."""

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
    """What the run of one seed came to."""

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
    """``random`` draws everything; the same seed is the same run."""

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
        """All of it."""

    def run(self) -> None:
        """Until the end, or the first violation."""
        loop = self.loop

        def wrong(_: object, context: dict[str, Any]) -> None:
            error = context.get("exception")
            task = context.get("future") or context.get("task")
            where = getattr(task.get_coro(), "__qualname__", "?") if isinstance(task, asyncio.Task) else ""
            self.journal.violated(f"an error that nobody handles: {context['message']}: {where} {error!r}")

        loop.set_exception_handler(wrong)
        main = loop.create_task(self.main())
        self.journal.ended = lambda: _ignore(main.cancel())
        try:
            loop.run_until_complete(main)
        except asyncio.CancelledError:
            assert self.journal.violations
        except Stuck as stuck:
            self.journal.violated(str(stuck))
        except Exception as error:  # the seed is told, and what led to it
            self.journal.violated(f"the run could not be ended: {error!r}")
        finally:
            self.close()

    def result(self, checked: int, explained: int, *, digest: bool, tail: int) -> Result:
        """After :meth:`run`; ``tail``: so many of the last lines of the journal."""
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
    """For a callback whose answer nobody wants."""


class _LogToJournal(logging.Handler):
    """Errors are violations: nothing that is injected here is worth more than a warning to an array."""

    def __init__(self, journal: Journal) -> None:
        super().__init__()
        self._journal = journal

    def emit(self, record: logging.LogRecord) -> None:
        process = PROCESS.get()
        name = process.name if process is not None else "?"
        self._journal.note("log", name, record.levelname, record.getMessage())


@contextmanager
def surroundings(run: Run, *, verbose: bool) -> Iterator[None]:
    """Logging, clocks, chance and the garbage collector are the simulator's while a seed runs."""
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
