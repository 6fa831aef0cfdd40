"""A network of Linux hosts, and the processes and temporary files behind it. [IO]"""

import os
import re
import socket
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Protocol, Self

from storage_model.errors import UserError
from storage_model.options.address import Address
from storage_model.options.sizes import parse_size
from storage_model.process.loop_thread import LoopThread
from target.emulator.storage_network import HostView
from target.testing.array import expand_host_name
from target.testing.linux import contain
from target.testing.linux.commands import StrPath
from target.testing.linux.fetch import fetch_guest, print_progress
from target.testing.linux.fetch_kernel import USER_MODE, KernelName, check_kernel, fetch_kernel
from target.testing.linux.guest import SYSTEM_DIRECTORIES, TEMPORARY_DIRECTORIES, Guest, load_program
from target.testing.linux.host import LinuxHost
from target.testing.linux.journal import Recorder
from target.testing.linux.kernel import BOOT_SECONDS
from target.testing.linux.launcher import Launcher
from target.testing.linux.limits import check_landlock, choose_memory_directory
from target.testing.linux.placement import Placement
from target.testing.linux.routes import Routes
from target.testing.linux.switch import MTU, Switch

DEFAULT_MEMORY = "512MiB"
_MIN_MEMORY_BYTES = 128 << 20
_MAX_HOSTS = 100
_FIRST_ADDRESS = 101
_HOST_NAME = re.compile(r"(?!localhost$)[a-z]([a-z0-9-]{0,30}[a-z0-9])?")
_REMOVE_AT_END_OF_INPUT = 'read -r _; chmod -R u+rwx -- "$1"; rm -rf -- "$1"'


class LinuxHostFactory(Protocol):
    """The type of the fixture ``linux_host``: a function with the arguments of :meth:`LinuxNetwork.add_host`."""

    def __call__(
        self,
        name: str | None = ...,
        *,
        packages: Sequence[str] = ...,
        memory: str = ...,
        kernel: KernelName = ...,
        shared: Sequence[StrPath] | StrPath = ...,
    ) -> LinuxHost: ...


class LinuxNetwork:
    """Linux hosts that reach each other and the fixtures of this process, until :meth:`close`.

    Use it in a ``with`` block, to share hosts between tests or to work without pytest. ``progress`` gets a line for
    each step of a download. The hosts and their files also vanish if this process is killed.
    """

    def __init__(self, progress: Callable[[str], None] = print_progress) -> None:
        self.hosts: list[LinuxHost] = []
        """The hosts, in the order of their creation."""
        self._progress = progress
        self._addresses: dict[str, str] = {}
        self._routes: dict[str, Routes] = {}
        self._lock = threading.Lock()
        self._switch: Switch | None = None  # the first guest brings the program of its uplink

        with ExitStack() as stack:
            # A process dies with the thread that has started it, so this one starts them all.
            self._thread = LoopThread("network of Linux hosts")
            stack.callback(self._thread.stop)
            self._directory = stack.enter_context(_private_directory(None))
            self._exit_stack = stack.pop_all()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Kill all hosts, and delete their files. May be called more than once."""
        for host in self.hosts:
            host.discard()
        self._exit_stack.close()

    def add_host(
        self,
        name: str | None = None,
        *,
        packages: Sequence[str] = (),
        memory: str = DEFAULT_MEMORY,
        kernel: KernelName = USER_MODE,
        shared: Sequence[StrPath] | StrPath = (),
    ) -> LinuxHost:
        """Start a host, by default ``host1``, ``host2`` and so on. Return without waiting for its boot.

        - ``packages``: further Debian packages.
        - ``memory``: a limit; a host takes only what it uses.
        - ``kernel``: ``"debian"``, or the path of a kernel's image or build directory, to boot under QEMU.
        - ``shared``: directories of this machine that the host can write, at the same paths.

        Raises UserError if an argument is invalid, if the download fails, or if this machine cannot contain a host.
        """
        memory_bytes = parse_memory(memory, kernel)
        shared_directories = resolve_shared(shared)
        if name is not None and not _HOST_NAME.fullmatch(name):
            raise UserError(f"{name!r} is no host name", fix="use at most 32 lower-case letters, digits and hyphens")
        check_kernel(kernel)
        is_confined = check_landlock()
        guest = fetch_guest(packages, self._progress)
        chosen_kernel = fetch_kernel(kernel, guest, self._progress)

        with self._lock:
            number = len(self._addresses)
            name = name or f"host{number + 1}"
            if name in self._addresses:
                raise UserError(f"host {name} exists already", fix="choose another name")
            if number == _MAX_HOSTS:
                raise UserError(f"a network has at most {_MAX_HOSTS} hosts")
            switch = self._switch = self._switch or self._start_switch(guest)
            self._addresses[name] = f"10.0.2.{_FIRST_ADDRESS + number}"
            routes = self._routes[name] = Routes(name, self._addresses, switch.cuts)

            directory = self._directory / str(number)
            directory.mkdir()
            memory_parent = choose_memory_directory(memory_bytes * (number + 1))
            memory_directory = self._exit_stack.enter_context(_private_directory(memory_parent))
            view = self._exit_stack.enter_context(HostView(expand_host_name(name)))

        launcher = Launcher(
            guest=guest,
            kernel=chosen_kernel,
            number=number,
            directory=directory,
            memory_bytes=memory_bytes,
            memory_directory=memory_directory,
            shared=shared_directories,
            placement=Placement(number),
            working_directory=os.getcwd(),
            is_confined=is_confined,
            recorder=Recorder(name, guest.summarize(chosen_kernel.version)),
            spawn=self._spawn,
            plug=partial(switch.plug, name, view),
        )
        host = LinuxHost(routes, launcher, self._thread)
        self.hosts.append(host)
        return host

    def _spawn(self, command: list[str], **options: Any) -> subprocess.Popen[bytes]:
        # A session of its own, because the kernel signals its whole process group when it halts.
        return self._thread.call(lambda: subprocess.Popen(command, start_new_session=True, **options))  # noqa: S603 - our own programs

    def _start_switch(self, guest: Guest) -> Switch:
        command = [
            *load_program(guest.programs, "usr/bin/slirp4netns"),
            "--target-type=bess",
            f"--mtu={MTU}",
            "--disable-dns",
            "uplink",
        ]
        log = self._directory / "uplink.log"
        with log.open("wb") as output:
            streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            slirp = self._spawn(contain.build_command(command, None, []), cwd=self._directory, **streams)
        self._exit_stack.callback(slirp.wait)
        self._exit_stack.callback(slirp.kill)

        uplink = self._exit_stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
        deadline = time.monotonic() + BOOT_SECONDS
        while uplink.connect_ex(f"/proc/{slirp.pid}/cwd/uplink"):  # the directory's own path may be too long
            if slirp.poll() is not None or time.monotonic() > deadline:
                raise UserError(f"the uplink of the Linux hosts did not start: slirp4netns: {log.read_text().strip()}")
            time.sleep(0.005)
        return self._exit_stack.enter_context(closing(Switch(self._thread, uplink, self._may_connect)))

    def _may_connect(self, name: str, address: Address) -> bool:
        return self._routes[name].can_reach(address)


def parse_memory(memory: str, kernel: KernelName) -> int:
    """Return the bytes of a host's memory. Raises UserError."""
    size_bytes = parse_size(str(memory), "memory")
    min_bytes = _MIN_MEMORY_BYTES * (1 if kernel == USER_MODE else 2)
    if size_bytes < min_bytes:
        raise UserError(f"memory={memory!r}: a host with this kernel requires at least {min_bytes >> 20}MiB")
    return size_bytes


def resolve_shared(shared: Sequence[StrPath] | StrPath) -> list[Path]:
    """Return the real paths of the directories that a host may write. Raises UserError."""
    names = list(shared) if isinstance(shared, Iterable) and not isinstance(shared, str) else [shared]
    if not all(name and isinstance(name, str | os.PathLike) for name in names):
        raise UserError(f"cannot share {shared!r}", fix="give the paths of directories")

    paths = [Path(name).resolve() for name in names]
    for path in paths:
        if not path.is_dir():
            raise UserError(f"cannot share {path}, which is no directory", fix="create it first")
        if str(path) in (*SYSTEM_DIRECTORIES, *TEMPORARY_DIRECTORIES):  # systemd cleans the latter at each boot
            raise UserError(f"cannot share {path}, because the host needs its own", fix="share a directory in it")
    return paths


@contextmanager
def _private_directory(parent: Path | None) -> Iterator[Path]:
    """Yield a new directory. Another process removes it after the block, or as soon as this process has died."""
    try:
        directory = os.path.realpath(tempfile.mkdtemp(prefix="pairvol-linux-", dir=parent))
    except OSError as error:
        raise UserError(f"cannot create the files of a Linux host: {error}", fix="make room, or set TMPDIR") from None
    command = ["/bin/sh", "-c", _REMOVE_AT_END_OF_INPUT, "pairvol-linux", directory]
    with subprocess.Popen(  # noqa: S603 - a fixed script
        command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, start_new_session=True
    ) as remover:
        try:
            yield Path(directory)
        finally:
            remover.communicate(b"\n")  # a forked child of the test may hold the pipe open
