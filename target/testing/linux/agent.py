"""The program in a Linux host that runs the test's commands, and its protocol. [IO]

It exchanges frames with the test process on a serial line, and so works whatever a test does to the host's network. It
runs as a script, and imports little, because each import delays the boot.

The test sends START with a new number. The agent replies with STDOUT and STDERR, and then EXIT. It acknowledges each
INPUT with CONSUMED, so that a command that does not read cannot fill the host's memory. CONNECT starts a TCP connection
in the same way. The test acknowledges its STDOUT too, because a slow client must not delay the commands.

A frame to the agent has only the name of a file with its data. User-Mode Linux stops reading a serial line for good
once 4 KiB are unread.
"""

import ctypes
import fcntl
import marshal
import os
import select
import signal
import socket
import struct
import subprocess
import sys
import termios
import threading
import time
import tty
import weakref
from collections.abc import Callable, Iterator
from contextlib import suppress
from io import BufferedIOBase
from queue import SimpleQueue

# Frames to the agent. An empty INPUT is the end of the input.
START, CONNECT, INPUT, SIGNAL, RESIZE, KILL = range(6)
# Frames from the agent. Those about no command have the number 0.
READY, STDOUT, STDERR, CONSUMED, EXIT, KERNEL_WARNING, KERNEL_INFO = range(6, 13)

HOST_DIRECTORY = "/run/pairvol-host"
"""The path in a host of its directory on the machine."""
CHUNK_BYTES = 65536
WINDOW_CHUNKS = 8
"""The chunks of a connection that may be unacknowledged, in each direction."""
_HEADER = struct.Struct("!BII")  # the kind of the frame, the number of its command, and the length of its data
_MAX_BUFFERED_CHUNKS = 64
_KERNEL_LEVELS = {4: KERNEL_WARNING, 5: KERNEL_INFO, 6: KERNEL_INFO}
"""The frame for each level of the kernel's log. The console has the errors, which may be the kernel's last words."""
_NOT_EXECUTABLE = 126
_NOT_FOUND = 127
_LIVE_MOUNTS = b"/run/pairvol-files/overlays"
_CACHED_MOUNTS = (b"/", b"/run/pairvol-files/system", b"/run/pairvol-files/cached")
_REFRESH_SECONDS = 0.5
# From linux/mount.h.
_FSCONFIG, _FSPICK, _FSPICK_CLOEXEC, _FSCONFIG_CMD_RECONFIGURE = 431, 433, 1, 7

type Send = Callable[[int, bytes], None]


def encode_frame(kind: int, number: int, data: bytes) -> bytes:
    return _HEADER.pack(kind, number, len(data)) + data


def read_frames(stream: BufferedIOBase) -> Iterator[tuple[int, int, bytes]]:
    """Yield the kind, the number and the data of each frame, until the stream ends."""
    while len(header := stream.read(_HEADER.size)) == _HEADER.size:
        kind, number, length = _HEADER.unpack(header)
        yield kind, number, stream.read(length)


class _Process:
    """A command in a session of its own. Raises OSError if it cannot start.

    ``on_terminal`` has the numbers of the standard streams that get a terminal of the size ``window``.
    """

    def __init__(
        self,
        send: Send,
        arguments: list[bytes],
        directory: bytes,
        variables: dict[bytes, bytes],
        on_terminal: list[int],
        window: bytes,
    ) -> None:
        self._send = send
        self._input: SimpleQueue[bytes] = SimpleQueue()
        self._output_lock = threading.Lock()
        self.has_exited = False

        self._terminal, inner = os.openpty() if on_terminal else (-1, -1)
        streams = [inner if number in on_terminal else subprocess.PIPE for number in range(3)]
        if on_terminal:
            self.resize(window)
        self._process = subprocess.Popen(  # noqa: S603 - the test's own command
            arguments,
            bufsize=0,
            stdin=streams[0],
            stdout=streams[1],
            stderr=streams[2],
            cwd=directory,
            env={**os.environb, **variables},
            start_new_session=True,
            preexec_fn=(lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0)) if on_terminal else None,
        )
        if on_terminal:
            os.close(inner)

        pipes = {STDOUT: self._process.stdout, STDERR: self._process.stderr}
        self._outputs = {pipe.fileno(): kind for kind, pipe in pipes.items() if pipe is not None}
        if on_terminal:
            self._outputs[self._terminal] = STDOUT
            weakref.finalize(self, os.close, self._terminal)  # after the last of these threads
        for job in self._feed, self._follow, self._wait:
            threading.Thread(target=job, daemon=True).start()

    def write(self, data: bytes) -> None:
        self._input.put(data)

    def resize(self, window: bytes) -> None:
        fcntl.ioctl(self._terminal, termios.TIOCSWINSZ, window)

    def send_signal(self, number: int) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self._process.pid, number)

    def kill(self) -> None:
        """Kill the whole session, because programs such as timeout(1) start process groups of their own."""
        self.send_signal(signal.SIGKILL)
        for pid in map(int, filter(str.isdecimal, os.listdir("/proc"))):
            with suppress(ProcessLookupError):
                if os.getsid(pid) == self._process.pid:
                    os.kill(pid, signal.SIGKILL)

    def _feed(self) -> None:
        pipe = self._process.stdin
        with suppress(OSError), pipe or open(self._terminal, "wb", buffering=0, closefd=False) as stream:
            while data := self._input.get():
                while data:
                    data = data[stream.write(data) :]
                self._send(CONSUMED, b"")

    def _follow(self) -> None:
        """Read the output to its end, so that a daemon that the command has left behind gets no SIGPIPE."""
        # This thread must not preempt the command at each write, or it would send many small chunks.
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
        while outputs := list(self._outputs):
            select.select(outputs, [], [])
            with self._output_lock:
                self._forward_output()

    def _wait(self) -> None:
        status = self._process.wait()
        self.write(b"")
        with self._output_lock:
            for _ in range(_MAX_BUFFERED_CHUNKS):  # a daemon may never stop writing
                if not self._forward_output():
                    break
            self.has_exited = True
        self._send(EXIT, b"%d" % status)

    def _forward_output(self) -> bool:
        """Send a chunk of each stream that has one. Return False if none had anything to read."""
        readable, _, _ = select.select(list(self._outputs), [], [], 0)
        for descriptor in readable:
            try:
                data = os.read(descriptor, CHUNK_BYTES)
            except OSError:  # the end of a terminal
                data = b""
            if not data:
                del self._outputs[descriptor]
            elif not self.has_exited:
                self._send(self._outputs[descriptor], data)
        return bool(readable)


class _Connection:
    """A connection to a TCP port of this host, with the methods of a process that the test needs for it."""

    def __init__(self, send: Send, port: int) -> None:
        self._send = send
        self._input: SimpleQueue[bytes] = SimpleQueue()
        self._credit = threading.Semaphore(WINDOW_CHUNKS)
        self._socket = socket.socket()
        self._is_killed = False
        self.has_exited = False
        threading.Thread(target=self._run, args=[port], daemon=True).start()

    def write(self, data: bytes) -> None:
        self._input.put(data)

    def acknowledge(self) -> None:
        self._credit.release()

    def kill(self) -> None:
        self._is_killed = True
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self.write(b"")
        self._credit.release()

    def _run(self, port: int) -> None:
        try:
            self._connect(port)
            feeder = threading.Thread(target=self._feed, daemon=True)
            feeder.start()
            while self._credit.acquire() and not self._is_killed and (data := self._socket.recv(CHUNK_BYTES)):
                self._send(STDOUT, data)
            self._send(STDOUT, b"")
            feeder.join()
        except OSError as error:
            self._send(STDERR, str(error.strerror).encode())
            self.write(b"")
        self._socket.close()
        self.has_exited = True
        self._send(EXIT, b"0")

    def _connect(self, port: int) -> None:
        """Try each address at which a service may listen alone."""
        for host in "127.0.0.1", socket.gethostname(), "::1":
            with suppress(OSError):
                connected = socket.create_connection((host, port))
                connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                self._socket.close()
                self._socket = connected
                return
        raise OSError(0, "nothing listens there")

    def _feed(self) -> None:
        with suppress(OSError):
            while data := self._input.get():
                self._socket.sendall(data)
                self._send(CONSUMED, b"")
            self._socket.shutdown(socket.SHUT_WR)


class _MachineFiles:
    """The mounts of the machine's files, which the test may change at any time.

    overlayfs remembers the result of each lookup, so it misses a new file, and keeps the cache of a changed one. A
    remount makes it forget each name that is not in use.
    """

    def __init__(self) -> None:
        self._syscall = ctypes.CDLL(None).syscall
        threading.Thread(target=self._refresh_for_services, daemon=True).start()

    def refresh(self) -> None:
        self._refresh_live()
        for path in _CACHED_MOUNTS:
            self._remount(path)

    def _refresh_for_services(self) -> None:
        while True:
            time.sleep(_REFRESH_SECONDS)
            self._refresh_live()

    def _refresh_live(self) -> None:
        with suppress(OSError):
            for entry in os.scandir(_LIVE_MOUNTS):
                self._remount(entry.path)

    def _remount(self, path: bytes) -> None:
        """Unlike mount(2), this keeps all flags."""
        if (context := self._syscall(_FSPICK, -1, path, _FSPICK_CLOEXEC)) >= 0:
            self._syscall(_FSCONFIG, context, _FSCONFIG_CMD_RECONFIGURE, None, None, 0)
            os.close(context)


class _Agent:
    """The server of the serial line at ``path``."""

    def __init__(self, path: str) -> None:
        self._files = _MachineFiles()
        self._line = os.open(path, os.O_RDWR | os.O_NOCTTY)
        self._directory = os.open(HOST_DIRECTORY, os.O_RDONLY)
        self._line_lock = threading.Lock()
        self._processes: dict[int, _Process | _Connection] = {}
        if os.isatty(self._line):
            tty.setraw(self._line)

    def serve(self) -> None:
        log = os.open("/dev/kmsg", os.O_RDONLY)
        os.lseek(log, 0, os.SEEK_END)
        threading.Thread(target=self._follow_kernel, args=[log], daemon=True).start()

        self._send(READY, 0, b"")
        with open(self._line, "rb") as line:
            for kind, number, name in read_frames(line):
                data = self._take_file(name) if name else b""
                if kind in (START, CONNECT):
                    self._start(kind, number, data)
                elif (process := self._processes.get(number)) is None:
                    continue
                elif kind == INPUT:
                    process.write(data)
                elif kind == KILL:
                    process.kill()
                elif isinstance(process, _Connection):
                    process.acknowledge()
                elif kind == SIGNAL:
                    process.send_signal(int(data))
                elif kind == RESIZE:
                    process.resize(data)

    def _follow_kernel(self, log: int) -> None:
        while True:
            with suppress(BrokenPipeError):  # the kernel has overwritten unread messages
                prefix, _, text = os.read(log, CHUNK_BYTES).partition(b";")
                if kind := _KERNEL_LEVELS.get(int(prefix.partition(b",")[0])):
                    self._send(kind, 0, text.partition(b"\n")[0])

    def _take_file(self, name: bytes) -> bytes:
        with open(os.open(name, os.O_RDONLY, dir_fd=self._directory), "rb") as file:
            data = file.read()
        os.unlink(name, dir_fd=self._directory)
        return data

    def _start(self, kind: int, number: int, request: bytes) -> None:
        def send(kind: int, data: bytes) -> None:
            self._send(kind, number, data)

        self._processes = {each: process for each, process in self._processes.items() if not process.has_exited}
        if kind == CONNECT:
            self._processes[number] = _Connection(send, int(request))
            return

        self._files.refresh()
        arguments, directory, *options = marshal.loads(request)  # noqa: S302 - from the test process
        try:
            self._processes[number] = _Process(send, arguments, directory, *options)
        except OSError as error:
            send(STDERR, os.fsencode(f"{os.fsdecode(error.filename or 'command')}: {error.strerror}\n"))
            is_missing = isinstance(error, FileNotFoundError) and error.filename != directory
            send(EXIT, b"%d" % (_NOT_FOUND if is_missing else _NOT_EXECUTABLE))

    def _send(self, kind: int, number: int, data: bytes) -> None:
        frame = encode_frame(kind, number, data)
        with self._line_lock:
            while frame:
                frame = frame[os.write(self._line, frame) :]


if __name__ == "__main__":
    _Agent(sys.argv[1]).serve()
