"""One boot of a Linux host: its kernel's process, its console, and the commands that its agent runs. [IO]"""

import itertools
import marshal
import os
import re
import select
import signal
import socket
import subprocess
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from storage_model.errors import UserError
from target.testing.linux import agent
from target.testing.linux.debian import DRIFT_FIX
from target.testing.linux.journal import Recorder
from target.testing.report_lines import Weight

_CONSOLE_LINES = 12
_PIPE_BYTES = 65536
_TERMINAL_CONTROL = re.compile(r"\x1b(\[[^a-zA-Z]*.|\][^\a\\]*.)")
_KERNEL_WEIGHTS = {agent.KERNEL_WARNING: Weight.NOTABLE, agent.KERNEL_INFO: Weight.MINOR}
_MARSHAL_VERSION = 2  # every Python reads it
_CHECK_SECONDS = 1.0

type Write = Callable[[bytes], object]


@dataclass(frozen=True)
class Request:
    """A command for the agent. ``on_terminal`` lists the standard streams that get a terminal of size ``window``."""

    arguments: Sequence[str]
    directory: str = "/"
    variables: Mapping[str, str] = field(default_factory=dict)
    on_terminal: Sequence[int] = ()
    window: bytes = b""

    def encode(self) -> bytes:
        """Return the data of the frame START. Raises UserError for text that no process can get."""
        if others := [
            name for name, value in self.variables.items() if not isinstance(value, str | bytes | os.PathLike)
        ]:
            raise UserError(f"the variable {others[0]} is no string", fix="convert it with str()")
        arguments = [os.fsencode(each) for each in self.arguments]
        directory = os.fsencode(self.directory)
        variables = {os.fsencode(name): os.fsencode(value) for name, value in self.variables.items()}
        if not arguments:
            raise UserError("the command is an empty list")
        if any(b"\0" in each for each in (*arguments, directory, *variables, *variables.values())):
            raise UserError("a command or a variable contains a NUL character", fix="pass binary data as input=")
        if any(b"=" in name for name in variables):
            raise UserError("the name of a variable contains '='")
        return marshal.dumps((arguments, directory, variables, list(self.on_terminal), self.window), _MARSHAL_VERSION)


class Command:
    """A running command. The machine's thread passes its output to ``write_stdout`` and ``write_stderr``."""

    def __init__(self, send: agent.Send, write_stdout: Write, write_stderr: Write) -> None:
        self.send = send
        self.status: int | None = None
        """The exit status, or minus the number of the fatal signal. It stays None if the host goes off first."""
        self.ended = threading.Event()
        self._writers = {agent.STDOUT: write_stdout, agent.STDERR: write_stderr}
        self._consumed = threading.Semaphore(0)
        self.on_consumed: Callable[[], object] = self._consumed.release
        self._end: Future[None] = Future()

    def call_at_end(self, callback: Callable[[], object]) -> None:
        self._end.add_done_callback(lambda _: callback())

    def feed(self, read: Callable[[int], bytes]) -> None:
        """Pass the data of ``read`` to the standard input in the background, and then close that."""

        def copy() -> None:
            while not self.ended.is_set() and (data := read(agent.CHUNK_BYTES)):
                self.send(agent.INPUT, data)
                self._consumed.acquire()
            self.send(agent.INPUT, b"")

        threading.Thread(target=copy, name="input of a Linux host", daemon=True).start()

    def receive(self, kind: int, data: bytes) -> None:
        if kind == agent.CONSUMED:
            self.on_consumed()
        elif kind == agent.EXIT:
            self.end(int(data))
        else:
            self._writers[kind](data)

    def end(self, status: int | None) -> None:
        self.status = status
        self.ended.set()
        self._consumed.release()
        with suppress(InvalidStateError):
            self._end.set_result(None)


class Machine:
    """A kernel that runs from construction until :meth:`kill`, or until it halts.

    ``spawn`` gets the streams for ``subprocess.Popen``. The host has mounted ``directory``. ``supervise`` gets the
    kernel's process ID once a second, and otherwise None. It stops the host by raising UserError. ``clean_up`` runs at
    the end.
    """

    def __init__(
        self,
        spawn: Callable[..., subprocess.Popen[bytes]],
        directory: Path,
        recorder: Recorder,
        boot_seconds: float,
        supervise: Callable[[int | None], None],
        clean_up: Callable[[], None],
    ) -> None:
        self._boot_seconds = boot_seconds
        self._supervise = supervise
        self._clean_up = clean_up
        self._exceeded_limit: UserError | None = None
        self.is_running = True
        self.has_booted = False
        self._directory = directory
        self._recorder = recorder
        self._boot_ended = threading.Event()
        self._ready: Future[None] = Future()
        self._console: deque[str] = deque(maxlen=_CONSOLE_LINES)
        self._console_rest = b""
        self._console_lock = threading.Lock()
        self._has_panicked = False
        self._commands: dict[int, Command] = {}
        self._numbers = itertools.count(1)
        self._send_lock = threading.Lock()
        self._is_killed = False

        self._serial, serial = socket.socketpair()
        with serial:
            self._process = spawn(stdin=serial, stdout=serial, stderr=subprocess.PIPE)
        assert self._process.stderr is not None
        self._console_pipe = self._process.stderr
        os.set_blocking(self._console_pipe.fileno(), False)
        self._console_reader = threading.Thread(target=self._follow_console, name="Linux console", daemon=True)
        self._serial_reader = threading.Thread(target=self._read_serial, name="Linux agent", daemon=True)
        self._console_reader.start()
        self._serial_reader.start()

    @property
    def pid(self) -> int:
        return self._process.pid

    def wait_for_boot(self) -> None:
        """Return when the agent is ready. Raises UserError if the kernel has ended, and TimeoutError."""
        if not self._boot_ended.wait(self._boot_seconds):
            problem = f"no boot in {self._boot_seconds:g} s"
            raise TimeoutError(f"host {self._recorder.host}: {problem}; {self._quote_console()}")
        if not self.is_running:
            raise self.explain_end()

    def call_after_boot(self, callback: Callable[[], object]) -> None:
        self._ready.add_done_callback(lambda _: callback())

    def explain_end(self) -> UserError:
        """Return the error for a call that the end of the kernel prevents."""
        host = f"host {self._recorder.host}"
        if self._exceeded_limit is not None:
            return self._exceeded_limit.within(f"{host} was stopped")
        if self._is_killed:
            return UserError(f"{host} is powered off", fix="call power_on() first")
        if self.has_booted:
            return UserError(f"{host} has stopped by itself; {self._quote_console()}", fix="power_on() boots it")
        return UserError(f"{host} did not boot; {self._quote_console()}; {self._recorder.versions}", fix=DRIFT_FIX)

    def start(self, request: Request, write_stdout: Write, write_stderr: Write) -> Command:
        """Start a command after the boot. Raises UserError if the request is invalid."""
        return self._start(agent.START, request.encode(), write_stdout, write_stderr)

    def connect(self, port: int, write: Write, write_error: Write) -> Command:
        """Connect to a TCP port of the host after the boot. The end of its data is an empty chunk."""
        return self._start(agent.CONNECT, b"%d" % port, write, write_error)

    def _start(self, kind: int, data: bytes, write_stdout: Write, write_stderr: Write) -> Command:
        number = next(self._numbers)
        command = self._commands[number] = Command(partial(self._send, number), write_stdout, write_stderr)
        if not self.is_running:  # the reader may have ended the others already
            command.end(None)
        command.send(kind, data)
        return command

    def pause(self) -> None:
        """Stop the kernel. Its other processes cannot get past their next system call."""
        self._process.send_signal(signal.SIGSTOP)
        with suppress(ChildProcessError):
            os.waitid(os.P_PID, self.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def resume(self) -> None:
        self._process.send_signal(signal.SIGCONT)

    def kill(self) -> None:
        """End the kernel, and with it all its processes. May be called more than once."""
        self._is_killed = self._is_killed or self.is_running
        self._process.kill()
        self._serial_reader.join()

    def _send(self, number: int, kind: int, data: bytes) -> None:
        name = f"frame-{next(self._numbers)}" if data else ""
        try:
            if data and self.is_running:
                (self._directory / name).write_bytes(data)
        except OSError as error:
            if self._enforce_limits(None):
                self._stop_for(UserError(f"cannot write to {self._directory}: {error.strerror}", fix="check TMPDIR"))
            return
        with self._send_lock, suppress(OSError):  # the reader notices the end of the kernel
            self._serial.sendall(agent.encode_frame(kind, number, name.encode()), socket.MSG_NOSIGNAL)

    def _enforce_limits(self, pid: int | None) -> bool:
        """Return True if the host can continue, and otherwise stop it."""
        try:
            self._supervise(pid)
        except UserError as error:
            self._stop_for(error)
        return self._exceeded_limit is None

    def _stop_for(self, error: UserError) -> None:
        self._exceeded_limit = self._exceeded_limit or error
        self._process.kill()

    def _read_serial(self) -> None:
        try:
            with self._serial, self._serial.makefile("rb") as stream, suppress(ConnectionError):
                for kind, number, data in agent.read_frames(stream):
                    if kind == agent.READY and not self.has_booted:
                        self.has_booted = True
                        self._console.clear()  # the messages of a successful boot explain no later failure
                        self._ready.set_result(None)
                        self._boot_ended.set()
                    elif kind in _KERNEL_WEIGHTS:
                        self._recorder.add(f"kernel: {data.decode(errors='replace')}", _KERNEL_WEIGHTS[kind])
                    elif command := self._commands.get(number):
                        if kind == agent.EXIT:  # a test may fail at once, and its report needs the kernel's errors
                            self._read_console()
                            if not self._enforce_limits(None):  # which may be the cause of the result
                                break
                        command.receive(kind, data)
                        if command.ended.is_set():
                            del self._commands[number]
        finally:
            self._process.kill()
            self._process.wait()
            self._console_reader.join()
            self._console_pipe.close()
            if not self._is_killed:
                self._enforce_limits(None)
                self._recorder.add(
                    f"stopped: {self._exceeded_limit}" if self._exceeded_limit else "the kernel has stopped"
                )
            self._clean_up()

            self.is_running = False
            self._boot_ended.set()
            for command in list(self._commands.values()):
                command.end(None)

    def _follow_console(self) -> None:
        poll = select.poll()
        poll.register(self._console_pipe, select.POLLIN)
        checked_at = time.monotonic()
        while not poll.poll(_CHECK_SECONDS * 1000) or self._read_console():
            if time.monotonic() >= checked_at + _CHECK_SECONDS:
                self._enforce_limits(self.pid)
                checked_at = time.monotonic()

    def _read_console(self) -> bool:
        """Record the lines that have arrived, without a wait. Return False at the end of the console."""
        with self._console_lock:
            try:
                data = os.read(self._console_pipe.fileno(), _PIPE_BYTES)
            except BlockingIOError:
                return True
            *lines, self._console_rest = (self._console_rest + (data or b"\n")).split(b"\n")
            for line in lines:
                if text := _TERMINAL_CONTROL.sub("", line.decode(errors="replace")).strip():
                    self._record_console_line(text)
        return bool(data)

    def _record_console_line(self, text: str) -> None:
        is_news = self.has_booted and not self._has_panicked
        self._recorder.add(f"kernel: {text}", Weight.NOTABLE if is_news else Weight.DETAIL)
        if not self._has_panicked:  # a long stack trace follows a panic
            self._console.append(text)
            self._has_panicked = text.startswith("Kernel panic")

    def _quote_console(self) -> str:
        return f"its last messages: {' | '.join(self._console) or 'none'}"
