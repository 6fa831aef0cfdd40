"""The program in a Linux host that runs the commands of a crash test. [IO]

Each line of its input is the JSON of a call: the name of a method, and its arguments. It replies with a line that has
the ``result`` or the ``error``. Before that, it may send ``marks``, and then waits for a line.
"""

import ctypes
import os
import select
import subprocess
import sys
import tempfile
import time
import tty
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import IO, Any

from storage_model.formats import decode_json, encode_json
from target.testing.crash import disk
from target.testing.crash.steps import Step, pausing, start_pausing

_CGROUPS = Path("/sys/fs/cgroup")
_KEPT_OUTPUT_BYTES = 4000
_MAX_MARKS, _MAX_MARK_BYTES = 20_000, 1 << 20
_POLL_SECONDS = 0.005
_PIDFD_OPEN = 434

_syscall = ctypes.CDLL(None).syscall

type Outcome = tuple[int | None, str]
"""A command's exit status, or None after its time limit, and its output."""


class Worker:
    """The calls of one crash test. Each command is killed after ``timeout`` seconds. The methods raise OSError."""

    def __init__(self, fs: str, options: str, timeout: float) -> None:
        self._disk = disk.Disk(fs, options)
        self._timeout = timeout
        self._own_cgroup = _CGROUPS / Path("/proc/self/cgroup").read_text().strip().partition("0::/")[2]

    def format(self, mkfs: list[str]) -> int:
        """Create and mount the file system. Return the process whose mount namespace has it."""
        done = subprocess.run([*mkfs, self._disk.device], capture_output=True, text=True, check=False)  # noqa: S603
        if done.returncode:
            raise OSError(f"{mkfs[0]}: {done.stderr.strip()}")
        self._disk.mount(self._disk.device)
        os.mkdir(disk.DIRECTORY)
        return os.getpid()

    def mount_copy(self, device: str) -> None:
        """Mount the result of the setup on the empty disk ``device``."""
        self._disk.unmount()
        self._disk.copy_to(device)
        self._disk.mount(device)

    def show(self, record: str, pieces: list[tuple[int, int, int | None]], is_first: bool) -> tuple[str, str]:
        """Load and mount a state. Return a digest of its files, or else the damage of the file system."""
        self._disk.load(record, pieces, is_first=is_first)
        try:
            self._disk.mount(self._disk.device)
            return sha256(ascii(self.list_files()).encode()).hexdigest(), ""
        except OSError as error:
            return "", str(error)

    def list_files(self) -> dict[str, tuple[str, str]]:
        return dict(disk.list_files())

    def run(self, arguments: list[str], text: str = "") -> Outcome:
        """Run a command with ``text`` as its input."""
        with _open_temporary() as stdin, _open_temporary() as output:
            stdin.write(os.fsencode(text))
            stdin.seek(0)
            with self._ending_processes():
                process = self._start(arguments, stdin, output, output)
                with self._watching(process) as end:
                    select.select([end], [], [], self._timeout)
                    status = process.poll()
            return status, _read_output(output)

    def run_workload(self, arguments: list[str], has_commits: bool) -> Outcome:
        """Run a command, send its lines as marks, and unmount. ``has_commits`` commits the journal after each step."""
        with ExitStack() as stack:
            stack.callback(self._disk.unmount)  # which writes the page cache back
            errors = stack.enter_context(_open_temporary())
            stdin = stack.enter_context(_open_temporary())
            marks = _Marks(stack)
            # Popen's child reports a failed exec with a write, which would be paused before anything listens.
            arguments = ["sh", "-c", 'exec "$@"', "sh", *arguments]

            with self._ending_processes():
                listener, process = start_pausing(partial(self._start, arguments, stdin, marks.inner, errors))
                stack.callback(os.close, listener)
                with self._watching(process) as end:
                    self._follow(end, listener, marks, has_commits=has_commits)
                    status = process.poll()

            marks.send(is_over=True)
            if has_commits:
                self._disk.commit_journal()
            return status, _read_output(errors)

    def _follow(self, end: int, listener: int, marks: _Marks, *, has_commits: bool) -> None:
        """Let a workload proceed from step to step, until ``end`` is readable or the time is up."""
        device = os.stat(disk.DIRECTORY).st_dev
        previous = Step.NONE
        deadline = time.monotonic() + self._timeout
        while (seconds_left := deadline - time.monotonic()) > 0:
            ready, _, _ = select.select([end, listener, marks.outer], [], [], seconds_left)
            if end in ready:
                return
            if listener not in ready:
                marks.send()
                continue

            with pausing(listener, device) as step:
                if step is not Step.NONE:
                    marks.send()  # first, so that no commit makes a promise true before it is recorded
                    if has_commits and previous is Step.CHANGE:
                        self._disk.commit_journal()
                    previous = step

    def _start(
        self, arguments: list[str], stdin: IO[bytes], stdout: IO[bytes] | int, stderr: IO[bytes]
    ) -> subprocess.Popen[bytes]:
        return subprocess.Popen(  # noqa: S603 - the user's own command
            arguments, stdin=stdin, stdout=stdout, stderr=stderr, cwd=disk.DIRECTORY, process_group=0
        )

    @contextmanager
    def _watching(self, process: subprocess.Popen[bytes]) -> Iterator[int]:
        """Yield a descriptor that is readable after the end of ``process``, and then kill that."""
        end = _syscall(_PIDFD_OPEN, process.pid, 0)  # not every build of Python has os.pidfd_open
        try:
            yield end
        finally:
            os.close(end)
            process.kill()
            process.wait()

    @contextmanager
    def _ending_processes(self) -> Iterator[None]:
        """Kill the processes that the block has left behind, such as a server, because they would keep the mount."""
        cgroup = Path(tempfile.mkdtemp(prefix="pairvol-crash-", dir=_CGROUPS))
        (cgroup / "cgroup.procs").write_text("0")
        try:
            yield
        finally:
            (self._own_cgroup / "cgroup.procs").write_text("0")
            while "populated 1" in (cgroup / "cgroup.events").read_text():
                (cgroup / "cgroup.kill").write_text("1")
                time.sleep(_POLL_SECONDS)
            for directory, _, _ in cgroup.walk(top_down=False):
                directory.rmdir()


class _Marks:
    """The standard output of a workload. It is a terminal, because programs hold back their lines on a pipe."""

    def __init__(self, stack: ExitStack) -> None:
        self.outer, self.inner = os.openpty()
        for end in self.outer, self.inner:
            stack.callback(os.close, end)
        tty.setraw(self.inner)
        os.set_blocking(self.outer, False)
        self._pending = bytearray()
        self._received_bytes = self._received_lines = 0

    def send(self, *, is_over: bool = False) -> None:
        """Send the lines that have been printed, and wait until they are recorded."""
        with suppress(BlockingIOError):
            while True:
                self._pending += (data := os.read(self.outer, 1 << 16))
                self._received_bytes += len(data)
                self._received_lines += data.count(b"\n")
                if self._received_bytes > _MAX_MARK_BYTES or self._received_lines > _MAX_MARKS:
                    raise OSError("the workload has printed over 20,000 lines or 1 MiB; print only its marks")

        end = len(self._pending) if is_over else self._pending.rfind(b"\n") + 1
        if end:
            _send(marks=os.fsdecode(bytes(self._pending[:end])).removesuffix("\n").split("\n"))
            del self._pending[:end]
            sys.stdin.readline()


def _open_temporary() -> IO[bytes]:
    return tempfile.TemporaryFile(dir=disk.OWN_DISK)


def _read_output(file: IO[bytes]) -> str:
    file.seek(max(0, file.seek(0, os.SEEK_END) - _KEPT_OUTPUT_BYTES))
    return file.read().decode(errors="replace").rstrip()


def _send(**message: Any) -> None:
    sys.stdout.buffer.write(encode_json(message) + b"\n")
    sys.stdout.buffer.flush()


def _serve(fs: str, options: str, timeout: str) -> None:
    try:
        worker = Worker(fs, options, float(timeout))
    except OSError as error:
        sys.exit(str(error))

    for line in sys.stdin:
        name, *arguments = decode_json(list[Any], line)
        try:
            _send(result=getattr(worker, name)(*arguments))
        except OSError as error:
            _send(error=str(error))


if __name__ == "__main__":
    _serve(*sys.argv[1:])
