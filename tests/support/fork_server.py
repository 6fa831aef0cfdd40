"""A fork server, which starts ``python -m MODULE`` without the cost of importing pairvol again.

Imports take half a second of CPU time in each ``pairvol`` process, and the tests start hundreds of them.
The server imports everything once and forks for each command. The result is a real process with its own arguments,
environment, signals and exit status. Unlike a new interpreter, it has all modules loaded, cannot read standard input,
and shows the server's command line in /proc; a test for which that matters uses the fixture ``without_fork_server``.
"""

import asyncio
import atexit
import contextlib
import gc
import importlib
import json
import os
import runpy
import signal
import socket
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any, BinaryIO

from target.runtime.shielding import shield
from target.testing.harness.processes import ROOT, ProcessFailed, die_with_parent

_LOADED_ON_DEMAND = (
    "target.cli.check",
    "target.management.setup.command_line",
    "target.management.setup.witness_service",
)
_MAX_REQUEST_BYTES = 1 << 18


class ForkServer:
    """The client of a fork server, which starts at the first command and exits when this process does."""

    def __init__(self) -> None:
        self._requests, self._server_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self._server: subprocess.Popen[bytes] | None = None

    def close(self) -> None:
        """Stop the server, and with it every process that it has started."""
        self._requests.close()
        self._server_end.close()
        if self._server is not None:
            self._server.wait()

    async def spawn(self, *command: str, **options: Any) -> asyncio.subprocess.Process:
        """Replace ``target.testing.harness.processes.spawn``. Any command but a module of this checkout is executed."""
        if command[:2] != (sys.executable, "-m") or options["cwd"] != ROOT:
            return await asyncio.create_subprocess_exec(*command, **options)
        if self._server is None:
            server = [sys.executable, "-m", __name__]
            with self._server_end:
                self._server = subprocess.Popen(
                    server, cwd=ROOT, stdin=self._server_end.fileno(), stdout=subprocess.DEVNULL, start_new_session=True
                )
        process = _ForkedProcess()
        await process.start(self._requests, command[2:], options.get("env", os.environ), options["stderr"])
        return process


class _Pipe(asyncio.StreamReaderProtocol):
    """The reading end of a pipe from a forked process."""

    def __init__(self) -> None:
        self.reader = asyncio.StreamReader()
        self.closed = asyncio.Event()
        self.transport: asyncio.ReadTransport | None = None
        super().__init__(self.reader)

    async def open(self, cleanup: contextlib.ExitStack) -> BinaryIO:
        """Create the pipe and return its writing end, which ``cleanup`` closes."""
        read_end, write_end = os.pipe()
        writer = cleanup.enter_context(os.fdopen(write_end, "wb"))
        self.transport, _ = await asyncio.get_running_loop().connect_read_pipe(lambda: self, os.fdopen(read_end, "rb"))
        return writer

    def connection_lost(self, error: Exception | None) -> None:
        super().connection_lost(error)
        self.closed.set()


class _ForkedProcess(asyncio.subprocess.Process):
    """A process of the fork server. Its parent reports first its process ID, then its exit status, on a pipe."""

    pid: int

    def __init__(self) -> None:
        self._pipes = self._reports, self._output, self._errors = _Pipe(), _Pipe(), _Pipe()
        self.stdin = None
        self.stdout = self._output.reader
        self.stderr = self._errors.reader
        self._status: int | None = None

    async def start(
        self, requests: socket.socket, arguments: tuple[str | Path, ...], env: Mapping[str, str], stderr: int | BinaryIO
    ) -> None:
        try:
            with contextlib.ExitStack() as writers:
                reports, out, err = [await pipe.open(writers) for pipe in self._pipes]
                errors = {subprocess.PIPE: err, subprocess.STDOUT: out}[stderr] if isinstance(stderr, int) else stderr
                request = json.dumps([list(map(str, arguments)), dict(env)]).encode()
                socket.send_fds(requests, [request], [reports.fileno(), out.fileno(), errors.fileno()])
            if not (line := await self._reports.reader.readline()):
                raise ProcessFailed("the fork server has exited; see the captured standard error")
        except BaseException:
            self._close_pipes()
            raise
        self.pid = int(line)
        self._exited = asyncio.create_task(self._read_status())
        # The reports end after the exit status, so the test may end first. Its loop then cancels the task.
        self._exited.add_done_callback(lambda _: self._close_pipes())

    async def _read_status(self) -> int:
        self._status = int(await self._reports.reader.readline() or -signal.SIGKILL)  # no report if the server exits
        for pipe in self._pipes:
            await pipe.closed.wait()
        return self._status

    def _close_pipes(self) -> None:
        for pipe in self._pipes:
            if pipe.transport is not None:
                pipe.transport.close()

    @property
    def returncode(self) -> int | None:
        return self._status

    async def wait(self) -> int:
        return await shield(self._exited)

    async def communicate(self, input: object = None) -> tuple[bytes, bytes]:
        output, errors, _ = await asyncio.gather(self._output.reader.read(), self._errors.reader.read(), self.wait())
        return output, errors

    def send_signal(self, signal: int) -> None:
        if self._status is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, signal)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


# The server


def _import_programs() -> None:
    gc.disable()
    importlib.import_module("target.assembly.running_array").import_deferred_modules()
    importlib.import_module("target.cli.main")
    importlib.import_module("target.cli.table").load_commands()
    for name in _LOADED_ON_DEMAND:
        importlib.import_module(name)
    gc.freeze()
    gc.enable()


def _save_coverage() -> None:
    """Under coverage.py, save the lines that the imports have run. Otherwise each child would save them again."""
    coverage = sys.modules.get("coverage")
    if coverage is not None and (measurement := coverage.Coverage.current()):
        measurement.save()


def _fork_for_each_request() -> tuple[bytes, list[int]]:
    """Serve the socket on standard input until it is closed. Returns only in a child, with its request."""
    with socket.socket(fileno=os.dup(0)) as requests:
        while True:
            request, descriptors, _, _ = socket.recv_fds(requests, _MAX_REQUEST_BYTES, 3)
            with contextlib.suppress(ChildProcessError):
                while os.waitpid(-1, os.WNOHANG)[0]:
                    pass
            if not request:
                os._exit(0)
            if os.fork() == 0:
                die_with_parent()
                return request, descriptors
            for descriptor in descriptors:
                os.close(descriptor)


def _fork_and_report(reports: int) -> None:
    """Return in a new child. The parent writes the child's process ID and exit status to ``reports``, and exits."""
    if pid := os.fork():
        with contextlib.suppress(BrokenPipeError):
            os.write(reports, b"%d\n" % pid)
            os.write(reports, b"%d\n" % os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
        os._exit(0)
    os.close(reports)
    os.setsid()
    die_with_parent()


def _exit_without_teardown(status: int) -> None:
    """Exit without freeing the modules, which would copy every page that is shared with the server."""
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(status)


def _serve() -> None:
    _import_programs()
    _save_coverage()
    request, (reports, output, errors) = _fork_for_each_request()
    _fork_and_report(reports)
    for number, descriptor in enumerate((os.open(os.devnull, os.O_RDONLY), output, errors)):
        os.dup2(descriptor, number)
        os.close(descriptor)
    sys.argv[:], environment = json.loads(request)
    os.environ.clear()
    os.environ.update(environment)
    try:
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    except SystemExit as end:
        if isinstance(end.code, int):
            atexit.register(_exit_without_teardown, end.code)  # runs after the threads have been joined
        raise


if __name__ == "__main__":
    _serve()
