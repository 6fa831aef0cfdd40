"""A test's command in a Linux host, with its captured output and its errors. [IO]"""

import io
import os
import re
import subprocess
import threading
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from storage_model.errors import PairvolError, UserError
from storage_model.shell import format_command
from target.testing.linux import agent
from target.testing.linux.journal import abbreviate
from target.testing.linux.machine import Machine, Request

MAX_OUTPUT_BYTES = 256 << 20
_KILL_SECONDS = 5.0
_QUOTED_OUTPUT_LENGTH = 4000
_NOT_FOUND = 127
_MISMATCH = re.compile(
    rb"error while loading shared libraries|symbol lookup error|version `[^'\n]+' not found|version mismatch"
    rb"|Can't locate \S+ in @INC|loadable library and perl binaries are mismatched|bad interpreter"
)
"""The complaints of a program of the machine whose libraries the host's own packages have replaced or hidden."""
_MISMATCH_HINT = (
    b"pairvol: this may be a program of your machine that does not fit the host's libraries;"
    b' install its Debian package in the host, with packages=["NAME"] or --package NAME\n'
)

type StrPath = str | os.PathLike[str]
type CommandLine = str | Sequence[StrPath | int]


class CommandFailed(subprocess.CalledProcessError, PairvolError):
    """A command in the Linux host ``host`` has ended with a status other than 0. The message has its output."""

    def __init__(self, host: str, result: subprocess.CompletedProcess[Any]) -> None:
        super().__init__(result.returncode, result.args, result.stdout, result.stderr)
        self.host = host

    def __str__(self) -> str:
        text = f"host {self.host}: {describe(self.cmd)}: exit {self.returncode}{quote_output(self.stdout, self.stderr)}"
        return text + '\nIf the host lacks a program, add packages=["NAME"].' * (self.returncode == _NOT_FOUND)


class Execution:
    """A command that starts at construction in ``machine``, a boot of ``host``. Raises UserError if it is invalid."""

    def __init__(
        self,
        host: str,
        machine: Machine,
        command: CommandLine,
        stdin: str | bytes = b"",
        cwd: str = "/",
        env: Mapping[str, str] | None = None,
    ) -> None:
        arguments = list_arguments(command)
        self._given = command if isinstance(command, str) else arguments
        self._host = host
        self._machine = machine
        self._stdout, self._stderr = io.BytesIO(), io.BytesIO()  # unlike a bytearray, they return bytes without a copy
        self._is_too_long = False
        self._is_over = threading.Event()

        outputs = partial(self._collect, self._stdout), partial(self._collect, self._stderr)
        self._running = machine.start(Request(arguments, cwd, env or {}), *outputs)
        self._running.call_at_end(self._is_over.set)
        self._running.feed(io.BytesIO(stdin.encode() if isinstance(stdin, str) else stdin).read)

    def finish(self, timeout: float) -> subprocess.CompletedProcess[bytes]:
        """Wait for the result. Raises TimeoutError after a kill, and UserError for too much output or a lost host."""
        try:
            self._is_over.wait(min(timeout, threading.TIMEOUT_MAX))
        finally:
            if not (has_ended := self._running.ended.is_set()):  # also after Ctrl-C
                self._running.send(agent.KILL, b"")

        subject = f"host {self._host}: {describe(self._given)}"
        if self._is_too_long:
            fix = "redirect it to a file, and use copy_out() or a shared directory"
            raise UserError(f"{subject}: its output exceeds the limit of {MAX_OUTPUT_BYTES >> 20} MiB", fix=fix)
        if not has_ended:
            self._running.ended.wait(_KILL_SECONDS)  # a process that waits for a disk cannot die
            output = quote_output(self._stdout.getvalue(), self._stderr.getvalue())
            raise TimeoutError(f"{subject}: killed after {timeout:g} s{output}")
        if (status := self._running.status) is None:
            raise self._machine.explain_end()

        stdout, stderr = self._stdout.getvalue(), self._stderr.getvalue()
        hint = advise_packages(status, stderr[-_QUOTED_OUTPUT_LENGTH:] + stdout[-_QUOTED_OUTPUT_LENGTH:])
        return subprocess.CompletedProcess(self._given, status, stdout, stderr + hint)

    def _collect(self, output: io.BytesIO, data: bytes) -> None:
        if self._stdout.tell() + self._stderr.tell() + len(data) <= MAX_OUTPUT_BYTES:
            output.write(data)
        else:
            self._is_too_long = True
            self._is_over.set()


def advise_packages(status: int, output: bytes | bytearray) -> bytes:
    """Return a line for standard error if a program has failed for the host's libraries, or else nothing."""
    return _MISMATCH_HINT if status and _MISMATCH.search(output) else b""


def list_arguments(command: CommandLine) -> list[str]:
    if isinstance(command, str):
        return ["bash", "-ec", "--", command]
    return [str(word) if isinstance(word, int) else os.fsdecode(word) for word in command]


def describe(command: CommandLine) -> str:
    if isinstance(command, str):
        return abbreviate(command)
    # Quoting would turn a whole script into octal escapes for its line breaks.
    words = [abbreviate(word) if "\n" in word else word for word in list_arguments(command)]
    return abbreviate(format_command("{:option}", words))


def decode(result: subprocess.CompletedProcess[bytes]) -> subprocess.CompletedProcess[str]:
    stdout, stderr = (each.decode(errors="replace") for each in (result.stdout, result.stderr))
    return subprocess.CompletedProcess(result.args, result.returncode, stdout, stderr)


def quote_output(*outputs: str | bytes) -> str:
    """Return the end of each output, on lines of its own."""
    ends = (each[-_QUOTED_OUTPUT_LENGTH:].rstrip() for each in outputs)
    return "".join(f"\n{end.decode(errors='replace') if isinstance(end, bytes) else end}" for end in ends if end)
