"""The processes of one Linux host on this machine: its kernel and its file servers, within their limits. [IO]"""

import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from storage_model.errors import UserError
from target.testing.linux import contain
from target.testing.linux.guest import (
    DISK,
    SYSTEM_DIRECTORIES,
    TEMPORARY_DIRECTORIES,
    Guest,
    describe_python,
    format_loop,
    load_program,
)
from target.testing.linux.journal import Recorder
from target.testing.linux.kernel import Hardware, Kernel, UserModeKernel
from target.testing.linux.limits import check_free_space, check_mappings
from target.testing.linux.machine import Machine
from target.testing.linux.placement import Placement

type Spawn = Callable[..., subprocess.Popen[bytes]]
"""Has the arguments of ``subprocess.Popen``."""

_FILE_SERVER_OPTIONS = (
    *("--shared-dir=/", "--sandbox=none", "--seccomp=none", "--log-level=error", "--inode-file-handles=never"),
    "--no-announce-submounts",  # overlayfs cannot cross them
)
_CACHE_OPTIONS = {"live": ("--cache=never", "--allow-mmap"), "cached": ("--cache=always", "--readonly")}
_PROJECT_MARKS = (".git", "pyproject.toml", "pytest.ini", "setup.cfg", "tox.ini")
_DELETED = " (deleted)"
_ALL_IDS = (1 << 32) - 1


@dataclass(frozen=True)
class Launcher:
    """The host ``number`` of a network, with its files in ``directory``.

    With ``is_confined``, it can write only there, in ``memory_directory``, and in the ``shared`` directories.
    """

    guest: Guest
    kernel: Kernel
    number: int
    directory: Path
    memory_bytes: int
    memory_directory: Path
    shared: Sequence[Path]
    placement: Placement
    working_directory: str
    is_confined: bool
    recorder: Recorder
    spawn: Spawn
    plug: Callable[[], socket.socket]
    """Returns a new network card."""
    _servers: dict[str, int] = field(default_factory=dict, init=False)  # the process ID by tag
    _deleted: set[tuple[str, int]] = field(default_factory=set, init=False)

    def boot(self, script: str) -> Machine:
        """Start the kernel, whose init runs the shell ``script`` before systemd. Raises UserError."""
        check_free_space(self._temporary_directory)
        self._write_files(script)

        with ExitStack() as stack, self.plug() as card:
            for tag in self.kernel.file_servers:
                stack.enter_context(self._serving_files(tag))

            mac_address = f"52:54:00:00:00:{self.number + 1:02x}"
            hardware = Hardware(self.directory, self.guest.disks, self.memory_bytes, card.fileno(), mac_address)
            writable = [self.directory, self.memory_directory, *map(Path, self.kernel.devices)]
            start = partial(self._start, self.kernel.build_command(hardware), writable, pass_fds=[card.fileno()])
            clean_up = stack.pop_all().close
            return Machine(start, self.directory, self.recorder, self.kernel.boot_seconds, self._supervise, clean_up)

    def take_deleted_paths(self) -> list[str]:
        """Return the paths of the live files that the host knows, and that were deleted since the last call.

        The file server has a descriptor for each file that the host knows.
        """
        deleted = set()
        with suppress(OSError):
            for entry in os.scandir(f"/proc/{self._servers['live']}/fd"):
                with suppress(OSError):
                    if (target := os.readlink(entry)).endswith(_DELETED) and not target.startswith(self._own_paths):
                        deleted.add((target.removesuffix(_DELETED), os.stat(entry).st_ino))

        new = deleted - self._deleted
        self._deleted.clear()
        self._deleted.update(deleted)
        return sorted({path for path, _ in new})

    @property
    def _own_paths(self) -> tuple[str, ...]:
        return str(self.directory), str(self.memory_directory), "/memfd:"

    def _write_files(self, script: str) -> None:
        python, python_directories = describe_python()
        settings = {"MODULES": self.kernel.modules, "CONFIG": self.kernel.config or "", "PYTHON": python}

        live = _list_directories(_find_project(self.working_directory), tempfile.gettempdir(), *TEMPORARY_DIRECTORIES)
        python_homes = _list_directories(sys.prefix, sys.base_prefix)
        cached = [home for home in python_homes if not any(f"{each}/".startswith(f"{home}/") for each in live)]
        prologue = format_loop("each_python_directory", python_directories)
        prologue += format_loop("each_live_directory", live)
        prologue += format_loop("each_cached_directory", cached)
        prologue += format_loop("each_shared_directory", sorted(map(str, self.shared)))

        self.guest.write_boot_files(self.directory, "init.sh", {**settings, **self.kernel.settings}, prologue)
        (self.directory / "boot.sh").write_text(script, errors="surrogateescape")

    @contextmanager
    def _serving_files(self, tag: str) -> Iterator[None]:
        """Run virtiofsd for the block. Each file that the host creates belongs to this user."""
        (self.directory / f"{tag}.socket").unlink(missing_ok=True)
        with socket.socket(socket.AF_UNIX) as listener, (self.directory / f"{tag}.log").open("wb") as log:
            descriptor = os.open(self.directory, os.O_PATH)
            try:
                listener.bind(f"/proc/self/fd/{descriptor}/{tag}.socket")  # the directory's own path may be too long
            finally:
                os.close(descriptor)
            listener.listen()

            command = [
                *load_program(self.guest.programs, "usr/libexec/virtiofsd"),
                *(f"--fd={listener.fileno()}", f"--tag={tag}", *_FILE_SERVER_OPTIONS, *_CACHE_OPTIONS[tag]),
                f"--translate-uid=squash-guest:0:{os.geteuid()}:{_ALL_IDS}",
                f"--translate-gid=squash-guest:0:{os.getegid()}:{_ALL_IDS}",
            ]
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            server = self._start(command, [self.directory, *self.shared], pass_fds=[listener.fileno()], **streams)
        self._servers[tag] = server.pid
        with server:
            try:
                yield
            finally:
                server.kill()

    def _start(self, command: list[str], writable: Sequence[Path], **options: Any) -> subprocess.Popen[bytes]:
        processor = self.placement.processor if isinstance(self.kernel, UserModeKernel) else None
        command = contain.build_command(command, processor, list(map(str, writable)) if self.is_confined else [])
        variables = {"TMPDIR": str(self.memory_directory), "HOME": str(self.directory)}
        return self.spawn(command, cwd=self.directory, env=variables, **options)

    def _supervise(self, pid: int | None) -> None:
        """Raise UserError if the host cannot continue. With a ``pid``, also make the slower checks, and rebalance."""
        try:
            check_free_space(self._temporary_directory)
        except UserError as error:
            # The disk has lost writes. Its space must be free at once, because pytest cannot go on without.
            for name in "has-booted", DISK:
                (self.directory / name).unlink(missing_ok=True)
            raise UserError(f"{error.problem}, so the host's own files are lost", fix=error.fix) from None

        if isinstance(self.kernel, UserModeKernel):
            check_free_space(self.memory_directory.parent)
            if pid is not None:
                check_mappings(pid)
                self.placement.rebalance(pid, self._servers.values())

    @property
    def _temporary_directory(self) -> Path:
        """The directory that has that of the network."""
        return self.directory.parents[1]


def _find_project(directory: str) -> str:
    """Return the outermost directory around ``directory`` that looks like a project's root, or else that itself."""
    parents = (parent for parent in reversed(Path(directory).parents) if str(parent) not in SYSTEM_DIRECTORIES)
    return next(
        (str(each) for each in parents if any(os.path.exists(each / name) for name in _PROJECT_MARKS)), directory
    )


def _list_directories(*paths: str) -> list[str]:
    """Return the real paths of the existing directories that are neither the system's nor inside one of the others."""
    found = {path for path in map(os.path.realpath, paths) if os.path.isdir(path) and path not in SYSTEM_DIRECTORIES}
    return sorted(path for path in found if not any(path.startswith(f"{other}/") for other in found))
