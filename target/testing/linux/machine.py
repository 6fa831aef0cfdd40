"""One boot of a Linux host: its User-Mode Linux process, its console, and the commands that its agent runs. [IO]"""

import itertools
import marshal
import os
import re
import select
import signal
import socket
import subprocess
import threading
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from storage_model.errors import UserError
from target.testing.linux import agent
from target.testing.linux.journal import Recorder
from target.testing.report_lines import Weight

BOOT_SECONDS = 180.0
"""The limit for a boot on a very busy machine."""
_CONSOLE_LINES = 12
_PIPE_BYTES = 65536
_TERMINAL_CONTROL = re.compile(r"\x1b(\[[^a-zA-Z]*.|\][^\a\\]*.)")
_KERNEL_WEIGHTS = {agent.KERNEL_WARNING: Weight.NOTABLE, agent.KERNEL_INFO: Weight.MINOR}
_MARSHAL_VERSION = 2  # every Python reads it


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

    def __init__(
        self, send: agent.Send, write_stdout: Callable[[bytes], object], write_stderr: Callable[[bytes], object]
    ) -> None:
        self.send = send
        self.status: int | None = None
        """The exit status, or minus the number of the fatal signal. It stays None if the host goes off first."""
        self.ended = threading.Event()
        self._writers = {agent.STDOUT: write_stdout, agent.STDERR: write_stderr}
        self._consumed = threading.Semaphore(0)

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
            self._consumed.release()
        elif kind == agent.EXIT:
            self.end(int(data))
        else:
            self._writers[kind](data)

    def end(self, status: int | None) -> None:
        self.status = status
        self.ended.set()
        self._consumed.release()


class Machine:
    """A kernel that runs from construction until :meth:`kill`, or until it halts.

    ``spawn`` gets the arguments for the console and the serial line, and the streams for ``subprocess.Popen``.
    The host has mounted ``directory``.
    """

    def __init__(self, spawn: Callable[..., subprocess.Popen[bytes]], directory: Path, recorder: Recorder) -> None:
        self.is_running = True
        self.has_booted = False
        self._directory = directory
        self._recorder = recorder
        self._boot_ended = threading.Event()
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
            channels = ["con=null", "con0=null,fd:2", "ssl=null", "ssl0=fd:0,fd:1"]
            self._process = spawn(channels, stdin=serial, stdout=serial, stderr=subprocess.PIPE)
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
        if not self._boot_ended.wait(BOOT_SECONDS):
            raise TimeoutError(f"host {self._recorder.host}: no boot in {BOOT_SECONDS:g} s; {self._quote_console()}")
        if not self.is_running:
            raise self.explain_end()

    def explain_end(self) -> UserError:
        """Return the error for a call that the end of the kernel prevents."""
        if self._is_killed:
            return UserError(f"host {self._recorder.host} is powered off", fix="call power_on() first")
        event = "has stopped by itself" if self.has_booted else "did not boot"
        return UserError(f"host {self._recorder.host} {event}; {self._quote_console()}")

    def start(
        self, request: Request, write_stdout: Callable[[bytes], object], write_stderr: Callable[[bytes], object]
    ) -> Command:
        """Start a command after the boot. Raises UserError if the request is invalid."""
        data = request.encode()
        number = next(self._numbers)
        command = self._commands[number] = Command(partial(self._send, number), write_stdout, write_stderr)
        if not self.is_running:  # the reader may have ended the others already
            command.end(None)
        command.send(agent.START, data)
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
        if data and self.is_running:
            (self._directory / name).write_bytes(data)
        with self._send_lock, suppress(OSError):  # the reader notices the end of the kernel
            self._serial.sendall(agent.encode_frame(kind, number, name.encode()), socket.MSG_NOSIGNAL)

    def _read_serial(self) -> None:
        try:
            with self._serial, self._serial.makefile("rb") as stream, suppress(ConnectionError):
                for kind, number, data in agent.read_frames(stream):
                    if kind == agent.READY:
                        self.has_booted = True
                        self._boot_ended.set()
                    elif kind in _KERNEL_WEIGHTS:
                        self._recorder.add(f"kernel: {data.decode(errors='replace')}", _KERNEL_WEIGHTS[kind])
                    elif command := self._commands.get(number):
                        if kind == agent.EXIT:  # a test may fail at once, and its report needs the kernel's errors
                            self._read_console()
                        command.receive(kind, data)
                        if command.ended.is_set():
                            del self._commands[number]
        finally:
            self._process.kill()
            self._process.wait()
            self._console_reader.join()
            self._console_pipe.close()
            if not self._is_killed:
                self._recorder.add("the kernel has stopped")

            self.is_running = False
            self._boot_ended.set()
            for command in list(self._commands.values()):
                command.end(None)

    def _follow_console(self) -> None:
        poll = select.poll()
        poll.register(self._console_pipe, select.POLLIN)
        while poll.poll() and self._read_console():
            pass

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
