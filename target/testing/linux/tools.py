"""The programs that download and install the guest, such as apt-get and the guest's own kernel. [IO]"""

import contextlib
import os
import re
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from target.testing.harness.processes import die_with_parent
from target.testing.linux.cache import GuestUnavailable, Progress

TOOL_TIMEOUT_SECONDS = 3600.0
_PROGRESS_INTERVAL_SECONDS = 3.0
_SHOWN_LINES = 6


class ToolFailed(GuestUnavailable):
    """A program has failed. The problem quotes apt's errors, or else the end of the output."""

    def __init__(self, program: str, output: str) -> None:
        self.output = output
        lines = hide_accounts(output).splitlines()
        errors = [line for line in lines if line.startswith(("E: ", "W: GPG")) or "Depends: " in line]
        super().__init__(f"{program}: {' '.join(' '.join((errors or lines)[-_SHOWN_LINES:]).split())}", fix="")


def hide_accounts(text: str) -> str:
    """Return ``text`` without the user and the password of its URLs."""
    return re.sub(r"(?<=://)[^/\s]*@", "", text)


def run_tool(
    command: Sequence[str | Path],
    *,
    cwd: Path | None = None,
    env: Mapping[str, str] | None = None,
    on_line: Callable[[str], None] = lambda line: None,
) -> str:
    """Run a program, which dies with this process, and return its output and error output. Raises ToolFailed."""
    program = Path(command[0]).name
    try:
        process = subprocess.Popen(  # noqa: S603 - there is no shell, and the callers check the users' words
            command,
            cwd=cwd,
            env={**os.environ, "LC_ALL": "C", **(env or {})},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            errors="replace",
            umask=0o022,
            start_new_session=True,  # a kernel signals its whole process group when it halts
            preexec_fn=die_with_parent,
        )
    except OSError as error:
        raise ToolFailed(program, str(error)) from None

    def kill() -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)

    lines = []
    timer = threading.Timer(TOOL_TIMEOUT_SECONDS, kill)
    with process:
        try:
            timer.start()
            for line in process.stdout or ():
                lines.append(line)
                on_line(line)
            process.wait()
        except BaseException:
            kill()
            raise
        finally:
            timer.cancel()

    if process.returncode:
        raise ToolFailed(program, "".join(lines) or f"exit status {process.returncode}")
    return "".join(lines)


def count_lines(prefixes: tuple[str, ...], total: int, what: str, progress: Progress) -> Callable[[str], None]:
    """Return an ``on_line`` that reports, every few seconds, the share of ``total`` lines that have had a prefix."""
    count, reported = 0, time.monotonic()

    def on_line(line: str) -> None:
        nonlocal count, reported
        count += line.startswith(prefixes)
        if time.monotonic() > reported + _PROGRESS_INTERVAL_SECONDS:
            reported = time.monotonic()
            progress(f"{what}: {min(100 * count // total, 99)}%")

    return on_line
