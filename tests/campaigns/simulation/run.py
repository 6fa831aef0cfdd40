"""The execution of a simulated run: its clocks, logging, cleanup and result."""

import asyncio
import gc
import logging
import random
import time
import traceback
import warnings
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

import target.iscsi.portal
import target.iscsi.transport
from storage_model.volume import VolumeError
from target.runtime import background_tasks
from tests.campaigns.simulation.event_loop import PROCESS, Stuck
from tests.campaigns.simulation.invariants import Invariant
from tests.campaigns.simulation.sites import Environment


@dataclass
class Result:
    """The result of running one seed."""

    seed: int
    violations: list[str]
    violated_invariant: Invariant | None
    """None if the run has passed, or if an exception or a deadlock has ended it."""
    events: int
    virtual_seconds: float
    checked: int
    explained: int
    faults: Counter[str] = field(default_factory=Counter)
    outcomes: Counter[str] = field(default_factory=Counter)
    digest: str = ""
    tail: list[str] = field(default_factory=list)


def summarize_run(sites: Environment, seed: int, checked: tuple[int, int], *, digest: bool, tail: int) -> Result:
    """Return the result of a run that has ended, with the last ``tail`` lines of its journal."""
    journal = sites.journal
    return Result(
        seed,
        journal.violations,
        journal.violated_invariant,
        sites.loop.handled,
        sites.loop.time(),
        *checked,
        journal.faults,
        journal.outcomes,
        journal.digest() if digest else "",
        journal.tail(tail),
    )


def run_until_violation(sites: Environment, scenario: Coroutine[None, None, None]) -> None:
    """Run ``scenario`` until it returns or a violation occurs, then kill all processes and close the loop."""
    loop = sites.loop
    journal = sites.journal

    def on_unhandled(_: object, context: dict[str, Any]) -> None:
        error = context.get("exception")
        task = context.get("future") or context.get("task")
        where = getattr(task.get_coro(), "__qualname__", "?") if isinstance(task, asyncio.Task) else ""
        journal.failed(f"unhandled exception: {context['message']}: {where} {error!r}")

    loop.set_exception_handler(on_unhandled)
    main = loop.create_task(scenario)
    journal.ended = lambda: _ignore(main.cancel())
    try:
        loop.run_until_complete(main)
    except asyncio.CancelledError:
        assert journal.violations
    except Stuck as stuck:
        journal.failed(str(stuck))
    except Exception as error:  # as a violation, it is reported with its seed and journal
        where = traceback.extract_tb(error.__traceback__)[-1]
        journal.failed(f"the run raised {error!r} at {where.filename}:{where.lineno}")
    finally:
        _close(sites)


def _close(sites: Environment) -> None:
    loop = sites.loop
    sites.journal.ended = lambda: None
    with loop.as_running():
        for process in [process for machine in sites.network.machines.values() for process in machine.processes]:
            process.kill()
        for task in asyncio.all_tasks(loop):
            task._log_destroy_pending = False  # type: ignore[attr-defined]  # private to asyncio
            task.get_coro().close()
    loop.set_exception_handler(lambda loop, context: None)
    loop.close()
    for array in sites.arrays:
        array.state.close()


def _ignore(_: object) -> None:
    """Discard a return value."""


class _LogToJournal(logging.Handler):
    """A logging handler that copies records into the journal. A logged exception is a violation."""

    def __init__(self, sites: Environment) -> None:
        super().__init__()
        self._journal = sites.journal
        self._sites = sites

    def emit(self, record: logging.LogRecord) -> None:
        process = PROCESS.get()
        name = process.name if process is not None else "?"
        self._journal.note("log", name, record.levelname, record.getMessage())
        if record.exc_info or (
            record.pathname == background_tasks.__file__ and not self._is_storage_fault(name, record)
        ):
            cause = repr(record.exc_info[1]) if record.exc_info else "a background task has failed"
            self._journal.failed(f"{name} logged an exception: {record.getMessage()} ({cause})")

    def _is_storage_fault(self, name: str, record: logging.LogRecord) -> bool:
        """Return True if ``record`` reports a disk error at an array whose storage has had a fault."""
        is_disk_error = any(isinstance(each, VolumeError) for each in record.args or ())
        return is_disk_error and self._sites.has_storage_fault(name)


def _set_clocks(wall_clock: Callable[[], float], monotonic: Callable[[], float]) -> None:
    vars(time).update(time=wall_clock, monotonic=monotonic)
    for module in (target.iscsi.portal, target.iscsi.transport):  # they import the function by name
        vars(module).update(monotonic=monotonic)


@contextmanager
def surroundings(sites: Environment, seed: int, *, verbose: bool) -> Iterator[None]:
    """Take over logging, the clocks and the global random generator, and disable garbage collection, for a run."""
    root = logging.getLogger()
    wall_clock = time.time
    monotonic = time.monotonic
    chance = random.getstate()
    handler = _LogToJournal(sites)
    level = root.level
    disabled = logging.root.manager.disable
    root.addHandler(handler)
    root.setLevel(logging.INFO if verbose else logging.ERROR)
    logging.disable(logging.NOTSET)
    _set_clocks(sites.read_wall_clock, sites.loop.time)
    random.seed(seed)
    gc.disable()
    try:
        with warnings.catch_warnings():  # a killed process leaves coroutines that have not started
            warnings.filterwarnings("ignore", "coroutine .* was never awaited")
            yield
    finally:
        gc.enable()
        random.setstate(chance)
        _set_clocks(wall_clock, monotonic)
        logging.disable(disabled)
        root.setLevel(level)
        root.removeHandler(handler)
