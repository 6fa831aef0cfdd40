"""Measures of a single array: login storm, memory per idle session, and startup time with many volumes."""

import contextlib
import resource
import socket
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from scripts.benchmark import arrays
from scripts.benchmark.own_login import LoginTexts, Unit, log_in, storm
from scripts.benchmark.samples import Value
from scripts.benchmark.servers import BenchmarkError, Server, resident_bytes

STORM = 1000
_WARM_SESSIONS = 50
_SESSIONS_OPTION = "--max-sessions"
_WANTED_SESSIONS = STORM + 2 * _WARM_SESSIONS
_SESSION_HEADROOM = 20
"""Headroom below the session limit for closed sessions that the array has not cleaned up yet."""
_VOLUMES = 1000


@dataclass(frozen=True, slots=True)
class SingleMeasure:
    """A measure that produces a Value instead of comparing two servers.

    ``take(directory, root, repetitions)`` starts and stops its own servers. ``quick`` includes it in --quick.
    """

    name: str
    take: Callable[[Path, Path, int], Value]
    quick: bool = True


def login_storm(directory: Path, root: Path, repetitions: int) -> Value:
    """Measure logins per second of 1,000 hosts, 16 at a time. They stay logged in if the session limit allows it."""
    figures = []
    with _array_for_sessions(directory, root) as (server, limit):
        for number in range(repetitions):
            seconds, held = storm(Unit.of(server.urls[0]), STORM, min(STORM, limit - _SESSION_HEADROOM), number * STORM)
            figures.append(STORM / seconds)
            _close(held)
            _wait_for_quiet(server)
    stays = (
        "all sessions stay open"
        if limit >= STORM + _SESSION_HEADROOM
        else f"at most {limit - _SESSION_HEADROOM} sessions open"
    )
    return Value(tuple(figures), "logins/s", stays)


def idle_sessions(directory: Path, root: Path, repetitions: int) -> Value:
    """Measure the resident memory in KiB of each additional idle session, after a warm-up of 50 sessions."""
    figures = []
    for _ in range(repetitions):  # a new array each time, because reuse of freed memory would hide the cost
        with _array_for_sessions(directory, root) as (server, limit), contextlib.ExitStack() as cleanup:
            unit, count = Unit.of(server.urls[0]), min(STORM, limit - _WARM_SESSIONS)
            _, warm = storm(unit, _WARM_SESSIONS, limit)
            cleanup.callback(_close, warm)
            before = resident_bytes(server.pid)
            _, idle = storm(unit, count, limit, _WARM_SESSIONS)
            cleanup.callback(_close, idle)
            figures.append((resident_bytes(server.pid) - before) / count / 1024)
    return Value(tuple(figures), "KiB", f"{count} sessions")


def start_of_many_volumes(directory: Path, root: Path, repetitions: int) -> Value:
    """Measure the seconds from process start to ``ready`` for an array with 1,000 existing volumes."""
    state = directory / "many"
    state.mkdir(exist_ok=True)
    configuration = directory / "many.toml"
    lines = ["[array]", f'state_dir = "{state}"']
    for lun in range(_VOLUMES):
        lines += ["[[volumes]]", f'name = "volume{lun}"', f"lun = {lun}", 'size = "64MiB"', f'file = "{lun}.img"']
    configuration.write_text("\n".join(lines))
    figures = []
    for _ in range(1 + repetitions):
        started = time.perf_counter()
        with arrays.array(directory, root, ["--config", str(configuration)], "many-volumes"):
            figures.append(time.perf_counter() - started)
    return Value(tuple(figures[1:]), "s", f"first start, which creates the files: {figures[0]:.2f} s")


SINGLE_MEASURES = (
    SingleMeasure("login-storm", login_storm),
    SingleMeasure("idle-sessions", idle_sessions),
    SingleMeasure("start-1000-volumes", start_of_many_volumes),
)


@contextlib.contextmanager
def _array_for_sessions(directory: Path, root: Path) -> Iterator[tuple[Server, int]]:
    """Run an array with one small in-memory volume. Yield the array and its session limit."""
    _raise_descriptor_limit()
    arguments = _array_arguments(root)
    limit = _session_limit(directory, root)
    with arrays.array(directory, root, arguments, "sessions") as server:
        yield server, limit


@cache
def _array_arguments(root: Path) -> tuple[str, ...]:
    more = (_SESSIONS_OPTION, str(_WANTED_SESSIONS)) if arrays.has_option(root, _SESSIONS_OPTION) else ()
    return "--volume", "1MiB", *more


@cache
def _session_limit(directory: Path, root: Path) -> int:
    """Find the session limit, up to ``_WANTED_SESSIONS``, by logging in to a temporary array until a login fails."""
    with arrays.array(directory, root, _array_arguments(root), "limit") as server, contextlib.ExitStack() as cleanup:
        unit = Unit.of(server.urls[0])
        texts = LoginTexts(unit.target)
        for number in range(_WANTED_SESSIONS):
            try:
                cleanup.callback(log_in(unit, texts, number)[0].close)
            except (BenchmarkError, OSError):
                return number
    return _WANTED_SESSIONS


def _raise_descriptor_limit() -> None:
    """Raise RLIMIT_NOFILE (usually 1,024) to allow one descriptor per session. The array inherits the limit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = STORM + 512
    if soft < wanted:
        if hard < wanted:
            raise BenchmarkError(f"the open file limit is {hard}, but {wanted} are needed; raise it with ulimit -Hn")
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def _close(connections: list[socket.socket]) -> None:
    for connection in connections:
        connection.close()


def _wait_for_quiet(server: Server) -> None:
    """Wait up to 10 s until the array is idle, which means that it has cleaned up the closed sessions."""
    end = time.monotonic() + 10
    before = server.cpu_seconds()
    while time.monotonic() < end:
        time.sleep(0.1)
        now = server.cpu_seconds()
        if now - before < 0.005:
            return
        before = now
