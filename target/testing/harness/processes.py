"""Child processes that log to a file and never outlive their parent, and free ports for them. [IO]"""

import asyncio
import contextlib
import ctypes
import os
import secrets
import signal
import socket
import sys
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple, Protocol, cast

from storage_model.errors import PairvolError
from storage_model.formats import decode_json
from target.testing.harness.waiting import WaitTimeout, wait_until

ROOT = Path(__file__).resolve().parents[3]
"""The directory of pairvol's packages: a checkout, or site-packages. Children run here, and so import the same code."""
READY_SECONDS = 60.0
"""Limit for the startup of a server on a busy machine."""
_PR_SET_PDEATHSIG = 1
_LINE_LIMIT = 65536
_PORTS = range(12000, 32000)
"""Below 32768, so that the kernel never assigns one to an outgoing connection."""
_MAX_RESERVED_PORTS = 200
"""More than any setup needs at once. Without a limit, a long campaign would run out of descriptors and ports."""
_reservations: deque[int] = deque()  # the descriptors of UDP sockets, oldest first

spawn: Callable[..., Awaitable[asyncio.subprocess.Process]] = asyncio.create_subprocess_exec
"""Starts each child process. The default test suite replaces it with a fork server."""


class ProcessFailed(PairvolError):
    """A child process did not start, or exited unexpectedly."""


def free_port() -> int:
    """Return a free TCP port on loopback, and reserve it against the calls of all processes. Raises PairvolError.

    A port also looks free before its server has started, and after a kill. The reservation lasts until this process
    exits, or has reserved ``_MAX_RESERVED_PORTS`` newer ports.
    """
    start = secrets.randbelow(len(_PORTS))
    for port in chain(_PORTS[start:], _PORTS[:start]):
        with contextlib.suppress(OSError):
            _reserve_port(port)
            return port
    raise PairvolError(f"no port from {_PORTS[0]} to {_PORTS[-1]} can be reserved on 127.0.0.1")


def _reserve_port(port: int) -> None:
    """Hold the UDP port of the same number as a lock, which the kernel releases at exit. Raises OSError."""
    with socket.socket(type=socket.SOCK_DGRAM) as lock, socket.socket() as probe:
        lock.bind(("127.0.0.1", port))  # first, or the probe could block the server of the port's holder
        probe.bind(("127.0.0.1", port))
        _reservations.append(lock.detach())
    if len(_reservations) > _MAX_RESERVED_PORTS:
        os.close(_reservations.popleft())


def die_with_parent() -> None:
    """Make Linux kill this process when its parent dies, even by SIGKILL. Use as ``preexec_fn``."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)


class ProcessResult(NamedTuple):
    """The exit status, standard output and standard error of a command."""

    status: int
    output: str
    error: str

    def json(self) -> Any:
        """Return the parsed output. Raises ProcessFailed unless the exit status is 0."""
        if self.status:
            raise ProcessFailed(f"exit status {self.status}: {self.error}{self.output}")
        return decode_json(cast("type[Any]", Any), self.output)


async def run_to_end(command: Sequence[str], timeout: float) -> ProcessResult:
    """Run ``command`` in ROOT. It is killed if the caller is cancelled, or with TimeoutError.

    ``timeout`` is in seconds.
    """
    process = await spawn(
        *command, cwd=ROOT, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE, preexec_fn=die_with_parent
    )

    try:
        async with asyncio.timeout(timeout):
            output, error = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
            await process.communicate()

    assert process.returncode is not None
    return ProcessResult(process.returncode, output.decode(), error.decode())


class ChildProcess:
    """A child process. Its standard error is appended to ``<log_directory>/<name>.log``; standard output is a pipe."""

    def __init__(self, name: str, process: asyncio.subprocess.Process, log: Path) -> None:
        self.name = name
        self.log = log
        self._process = process
        self._drain: asyncio.Task[None] | None = None

    @classmethod
    async def start(cls, name: str, command: Sequence[str], log_directory: Path, root: Path = ROOT) -> ChildProcess:
        """Start ``command`` in the checkout ``root``, whose packages take precedence over installed ones.

        The child gets its own session, so that Ctrl-C reaches only the parent.
        """
        log = log_directory / f"{name}.log"
        search_path = {} if root == ROOT else {"PYTHONPATH": str(root)}

        with log.open("ab") as log_file:
            process = await spawn(
                *command,
                cwd=root,
                env=os.environ | search_path,
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=log_file,
                start_new_session=True,
                preexec_fn=die_with_parent,
                limit=_LINE_LIMIT,
            )
        return cls(name, process, log)

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def running(self) -> bool:
        return self._process.returncode is None

    @property
    def exit_status(self) -> int | None:
        return self._process.returncode

    async def read_line(self) -> bytes:
        """Return the next line of standard output, or b"" at end of file."""
        assert self._process.stdout is not None
        return await self._process.stdout.readline()

    async def write_line(self, line: bytes) -> None:
        """Write to standard input. Raises ProcessFailed if the child has closed it."""
        assert self._process.stdin is not None
        try:
            self._process.stdin.write(line)
            await self._process.stdin.drain()
        except (ConnectionError, RuntimeError) as error:
            raise ProcessFailed(f"{self.name} has closed its standard input: {error}") from None

    async def until_ready(self, deadline: float) -> list[str]:
        """Wait for the output line ``ready`` and return the lines before it. Later output goes to the log.

        Raises ProcessFailed if the process exits or ``deadline`` seconds pass first.
        """
        lines: list[str] = []
        try:
            async with asyncio.timeout(deadline):
                while (line := (await self.read_line()).decode().strip()) != "ready":
                    if not line and not await self._still_running():
                        raise ProcessFailed(f"{self.name} exited before it was ready:\n{self.log_tail()}")
                    lines.append(line)
        except TimeoutError:
            raise ProcessFailed(f"{self.name} was not ready within {deadline:g} s:\n{self.log_tail()}") from None

        # Without a reader, the pipe would fill up and block the child.
        self._drain = asyncio.create_task(self._drain_output())
        return lines

    async def until_listening(self, port: int, deadline: float = READY_SECONDS) -> None:
        """Wait until loopback ``port`` accepts connections.

        If the process exits or ``deadline`` seconds pass first, kill it and raise ProcessFailed.
        """

        async def is_listening() -> bool:
            if not self.running:
                raise ProcessFailed(f"{self.name} exited during startup:\n{self.log_tail()}")
            _, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.close()
            return True

        try:
            await wait_until(is_listening, within=deadline, retry_on=(OSError,))
        except BaseException as error:
            await self.kill()
            if isinstance(error, WaitTimeout):
                raise ProcessFailed(f"{self.name} did not listen within {deadline:g} s:\n{self.log_tail()}") from None
            raise

    async def _still_running(self) -> bool:
        """Return True unless standard output has ended; in that case, wait for the process to exit."""
        assert self._process.stdout is not None
        if self._process.stdout.at_eof():
            await self._process.wait()
            return False
        return True

    async def _drain_output(self) -> None:
        with self.log.open("ab", buffering=0) as log_file:
            while line := await self.read_line():
                log_file.write(line)

    def log_tail(self, lines: int = 12) -> str:
        """Return the last lines of the log, indented."""
        with contextlib.suppress(OSError):
            tail = self.log.read_text(errors="replace").splitlines()[-lines:]
            return "\n".join(f"    {line}" for line in tail)
        return ""

    def send_signal(self, number: signal.Signals) -> None:
        """Send a signal, unless the process has exited."""
        with contextlib.suppress(ProcessLookupError):
            self._process.send_signal(number)

    async def kill(self) -> None:
        """Send SIGKILL and wait until the process has exited."""
        with contextlib.suppress(ProcessLookupError):
            self._process.kill()
        await self._finish()

    async def end(self, grace: float = 3.0) -> None:
        """Send SIGTERM, then SIGKILL after ``grace`` seconds if necessary, and wait until the process has exited."""
        if self.running:
            with contextlib.suppress(ProcessLookupError):
                self._process.terminate()
            try:
                async with asyncio.timeout(grace):
                    await self._process.wait()
            except TimeoutError:
                with contextlib.suppress(ProcessLookupError):
                    self._process.kill()
        await self._finish()

    async def _finish(self) -> None:
        await self._process.wait()
        if self._drain is not None:
            self._drain.cancel()
            await asyncio.gather(self._drain, return_exceptions=True)

        # In Python 3.15, wait() returns while a descendant still holds the pipes, and Process has no close().
        if transport := getattr(self._process, "_transport", None):
            transport.close()


async def end_all(children: Iterable[ChildProcess]) -> None:
    """Terminate all children concurrently, ignoring errors."""
    await asyncio.gather(*(child.end() for child in children), return_exceptions=True)


class Stoppable(Protocol):
    """An array, a shim, a witness or two sites."""

    async def start(self) -> object: ...

    async def stop(self) -> None: ...


@contextlib.asynccontextmanager
async def running[ServiceT: Stoppable](service: ServiceT) -> AsyncIterator[ServiceT]:
    """Run ``service`` for the duration of an ``async with`` block."""
    try:
        await service.start()
        yield service
    finally:
        await service.stop()
