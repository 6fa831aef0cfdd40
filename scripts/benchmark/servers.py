"""Server processes under measurement: their CPU time and memory, and a launcher for third-party servers."""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from scripts.harness.processes import READY_SECONDS, die_with_parent
from scripts.harness.waiting import WaitTimeout, wait_until
from storage_model.errors import PairvolError

END_SECONDS = 5.0


class BenchmarkError(PairvolError):
    """A measure failed because of a server, a client or a missing requirement."""


@dataclass(frozen=True, slots=True)
class Server:
    """A running server, with one URL per LUN.

    ``relay`` is the process ID of a second process whose CPU time is measured: a shim, or the peer array.
    """

    name: str
    pid: int
    urls: tuple[str, ...]
    relay: int | None = None
    directory: Path = field(default_factory=Path)

    def cpu_seconds(self) -> float:
        return cpu_seconds(self.pid)

    def relay_cpu_seconds(self) -> float:
        return cpu_seconds(self.relay) if self.relay is not None else 0.0


def cpu_seconds(pid: int) -> float:
    """Return the user plus system time of process ``pid``, including exited threads, with nanosecond resolution.

    /proc/PID/stat has a resolution of only 10 ms. Python lacks clock_getcpuclockid(3), so this computes the clock ID
    from the process ID as Linux does. Raises BenchmarkError if the process does not exist.
    """
    clock = (~pid << 3) | 2  # CPUCLOCK_SCHED
    try:
        return time.clock_gettime(clock)
    except OSError:
        raise BenchmarkError(f"process {pid} has exited") from None


def resident_bytes(pid: int) -> int:
    """Return the resident set size (VmRSS) of process ``pid``."""
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith("VmRSS:"):
            return int(line.split()[1]) * 1024
    raise BenchmarkError(f"process {pid} has no VmRSS; it has probably exited")


@contextlib.contextmanager
def running(
    command: Sequence[str],
    log: Path,
    *,
    environment: Mapping[str, str] | None = None,
    end: signal.Signals = signal.SIGTERM,
) -> Iterator["subprocess.Popen[bytes]"]:
    """Run ``command`` in its own session during a ``with`` block. Then send ``end``, and SIGKILL after 5 s."""
    with log.open("wb") as log_file:
        process = subprocess.Popen(
            command,
            env={**os.environ, **(environment or {})},
            stdin=subprocess.DEVNULL,
            stdout=log_file,
            stderr=log_file,
            start_new_session=True,
            preexec_fn=die_with_parent,
        )
    try:
        yield process
    finally:
        if process.poll() is None:
            process.send_signal(end)
            try:
                process.wait(END_SECONDS)
            except subprocess.TimeoutExpired:
                process.kill()
        process.wait()


def wait_for_server(is_ready: Callable[[], bool], process: "subprocess.Popen[bytes]", name: str, log: Path) -> None:
    """Wait until ``is_ready`` returns True. Raises BenchmarkError if the process exits or times out first."""
    with contextlib.suppress(WaitTimeout):
        asyncio.run(wait_until(lambda: is_ready() or process.poll() is not None, within=READY_SECONDS))
        if process.poll() is None:
            return
    raise BenchmarkError(f"{name} did not start: {tail(log)}")


def tail(log: Path, lines: int = 5) -> str:
    """Return the last lines of a log file, joined into one line."""
    return " / ".join(log.read_text(errors="replace").splitlines()[-lines:]) or "the log is empty"


def python_command(module: str, *arguments: str) -> list[str]:
    return [sys.executable, "-m", module, *arguments]
