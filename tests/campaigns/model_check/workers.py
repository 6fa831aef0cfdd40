"""Parallel searches in worker processes."""

import gc
import logging
import math
import multiprocessing
import queue
import signal
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from multiprocessing.context import SpawnProcess

from tests.campaigns.model_check.scope import Scope
from tests.campaigns.model_check.search import Limits, Outcome, Search

_PROGRESS_SECONDS = 10.0
_POLL_SECONDS = 0.5


@dataclass(frozen=True, slots=True)
class Line:
    """A progress message from one search."""

    text: str


class WorkerDied(Exception):
    """A worker process exited without an outcome."""


def run_search(scope: Scope, limits: Limits, report: Callable[[str], None] = lambda text: None) -> Outcome:
    """Search a scope in this process and return the outcome, reporting progress every 10 seconds."""
    reported_at = 0.0

    def progress(search: Search) -> None:
        nonlocal reported_at
        if search.seconds - reported_at >= _PROGRESS_SECONDS:
            reported_at = search.seconds
            report(
                f"{scope.name}: {search.states:,} states, {search.states / search.seconds:,.0f}/s,"
                f" depth {search.depth}, frontier {search.frontier:,}"
            )

    logging.disable(logging.CRITICAL)  # the arrays' link-loss messages would fill the disk
    thresholds = gc.get_threshold()
    gc.set_threshold(100_000)  # nearly all allocated objects stay alive
    try:
        return Search(scope, limits, progress).run()
    finally:
        gc.set_threshold(*thresholds)
        logging.disable(logging.NOTSET)


def _work(scope: Scope, limits: Limits, results: multiprocessing.Queue[Line | Outcome]) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent terminates its workers
    results.put(Line(f"{scope.name}: {scope.about}; {scope.bound}"))
    results.put(run_search(scope, limits, lambda text: results.put(Line(text))))


def search_all(
    scopes: Sequence[Scope],
    limits: Limits,
    processes: int,
    report: Callable[[str], None],
    found: Callable[[Outcome], None],
) -> None:
    """Search the scopes in up to ``processes`` workers, and call ``found`` with each outcome.

    ``limits.seconds``, if set, is shared: time that one scope does not use goes to later ones. Raise ``WorkerDied`` if
    a worker exits without an outcome. No worker outlives the call.
    """
    spawning = multiprocessing.get_context("spawn")
    results: multiprocessing.Queue[Line | Outcome] = spawning.Queue()
    deadline = time.monotonic() + limits.seconds if limits.seconds else math.inf
    waiting = list(scopes)
    running: dict[str, SpawnProcess] = {}
    try:
        while waiting or running:
            while waiting and len(running) < processes:
                scope = waiting.pop(0)
                share = (deadline - time.monotonic()) * processes / (len(waiting) + len(running) + 1)
                seconds = max(1.0, min(share, deadline - time.monotonic()))
                own = replace(limits, seconds=seconds) if limits.seconds else limits
                running[scope.name] = spawning.Process(target=_work, args=(scope, own, results), daemon=True)
                running[scope.name].start()
            message = _next(results, running)
            if isinstance(message, Line):
                report(message.text)
            elif message is not None:
                running.pop(message.scope.name).join()
                found(message)
    finally:
        for process in running.values():
            process.terminate()
            process.join()


def _next(results: multiprocessing.Queue[Line | Outcome], running: dict[str, SpawnProcess]) -> Line | Outcome | None:
    dead = [name for name, process in running.items() if not process.is_alive()]
    try:
        return results.get(timeout=_POLL_SECONDS)
    except queue.Empty:
        if dead:
            raise WorkerDied(f"the search of scope {dead[0]} ended without a result") from None
        return None
