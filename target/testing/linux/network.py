"""A network of Linux hosts, and the processes and temporary files behind it. [IO]"""

import os
import re
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any, Protocol, Self

from storage_model.errors import UserError
from storage_model.options.address import Address
from storage_model.options.sizes import parse_size
from storage_model.process.loop_thread import LoopThread
from target.testing.linux import contain
from target.testing.linux.fetch import fetch_guest, print_progress
from target.testing.linux.guest import Guest
from target.testing.linux.host import LinuxHost
from target.testing.linux.journal import Recorder
from target.testing.linux.machine import BOOT_SECONDS, Machine
from target.testing.linux.routes import Routes
from target.testing.linux.switch import MTU, Switch

DEFAULT_MEMORY = "512MiB"
UNCONFINED_VARIABLE = "PAIRVOL_LINUX_WITHOUT_LANDLOCK"
_MIN_MEMORY_BYTES = 128 << 20
_MAX_HOSTS = 100
_FIRST_ADDRESS = 101
_HOST_NAME = re.compile(r"(?!localhost$)[a-z]([a-z0-9-]{0,30}[a-z0-9])?")
_SHARED_MEMORY = "/dev/shm"  # noqa: S108 - a private directory is made in it
_REMOVE_AT_END_OF_INPUT = 'read -r _; chmod -R u+rwx -- "$1"; rm -rf -- "$1"'


class LinuxHostFactory(Protocol):
    """The type of the fixture ``linux_host``: a function with the arguments of :meth:`LinuxNetwork.add_host`."""

    def __call__(self, name: str | None = ..., *, packages: Sequence[str] = ..., memory: str = ...) -> LinuxHost: ...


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
        self._machines: dict[str, Machine] = {}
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
        for machine in self._machines.values():
            machine.kill()
        self._exit_stack.close()

    def add_host(
        self, name: str | None = None, *, packages: Sequence[str] = (), memory: str = DEFAULT_MEMORY
    ) -> LinuxHost:
        """Start a host, by default ``host1``, ``host2`` and so on. Return without waiting for its boot.

        ``packages`` names further Debian packages. ``memory`` is a limit; a host takes only what it uses.
        Raises UserError if an argument is invalid, if the download fails, or if this machine cannot contain a host.
        """
        memory_bytes = parse_size(str(memory), "memory")
        if memory_bytes < _MIN_MEMORY_BYTES:
            raise UserError(f"memory={memory!r}: a host requires at least {_MIN_MEMORY_BYTES >> 20}MiB")
        if name is not None and not _HOST_NAME.fullmatch(name):
            raise UserError(f"{name!r} is no host name", fix="use at most 32 lower-case letters, digits and hyphens")
        is_confined = check_landlock()
        guest = fetch_guest(packages, self._progress)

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
            memory_directory = directory
            if _fits_shared_memory(memory_bytes * (number + 1)):
                memory_directory = self._exit_stack.enter_context(_private_directory(_SHARED_MEMORY))
        recorder = Recorder(name, guest.summary)

        def boot(setup: str) -> Machine:
            with switch.plug(routes.name) as card:
                kernel = [
                    *guest.prepare_boot(directory, setup),
                    f"mem={memory_bytes >> 20}M",
                    f"vec0:transport=fd,fd={card.fileno()},mtu={MTU},mac=52:54:00:00:00:{number + 1:02x}",
                ]
                # On one processor, the kernel and its processes hand over to each other much faster.
                processors = sorted(os.sched_getaffinity(0))
                processor = processors[(os.getpid() + number) % len(processors)]
                writable = [str(directory), str(memory_directory)] if is_confined else []

                def spawn(channels: list[str], **streams: Any) -> subprocess.Popen[bytes]:
                    command = contain.build_command([*kernel, *channels], processor, writable)
                    variables = {"TMPDIR": str(memory_directory), "HOME": str(directory)}
                    return self._spawn(command, cwd=directory, env=variables, pass_fds=[card.fileno()], **streams)

                machine = self._machines[routes.name] = Machine(spawn, directory, recorder)
                return machine

        host = LinuxHost(routes, directory, boot, recorder)
        self.hosts.append(host)
        return host

    def _spawn(self, command: list[str], **options: Any) -> subprocess.Popen[bytes]:
        # A session of its own, because the kernel signals its whole process group when it halts.
        return self._thread.call(lambda: subprocess.Popen(command, start_new_session=True, **options))  # noqa: S603 - our own programs

    def _start_switch(self, guest: Guest) -> Switch:
        command = [*guest.slirp, "--target-type=bess", f"--mtu={MTU}", "--disable-dns", "uplink"]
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
        return address in self._routes[name].list_reachable()


def check_landlock() -> bool:
    """Return True if Landlock can protect this machine's files. Raises UserError unless the user does without."""
    if sys.platform != "linux" or contain.has_landlock():  # the download explains other systems
        return True
    if os.environ.get(UNCONFINED_VARIABLE) == "1":
        return False
    raise UserError(
        "a Linux host could write to your files, because this machine lacks Landlock of Linux 6.2 or later",
        fix=f"enable Landlock, or set {UNCONFINED_VARIABLE}=1 to accept that",
    )


def _fits_shared_memory(size_bytes: int) -> bool:
    """Return True if /dev/shm can hold a host's memory. That of a container is small, and forbids execution."""
    if not os.access(_SHARED_MEMORY, os.W_OK):
        return False
    status = os.statvfs(_SHARED_MEMORY)
    return not status.f_flag & os.ST_NOEXEC and status.f_bavail * status.f_frsize >= size_bytes


@contextmanager
def _private_directory(parent: str | None) -> Iterator[Path]:
    """Yield a new directory. Another process removes it after the block, or as soon as this process has died."""
    directory = tempfile.mkdtemp(prefix="pairvol-linux-", dir=parent)
    command = ["/bin/sh", "-c", _REMOVE_AT_END_OF_INPUT, "pairvol-linux", directory]
    with subprocess.Popen(  # noqa: S603 - a fixed script
        command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, start_new_session=True
    ) as remover:
        try:
            yield Path(directory)
        finally:
            remover.communicate(b"\n")  # a forked child of the test may hold the pipe open
