"""The command of ``pairvol run --linux``, which runs in a Linux host with this process's streams and terminal. [IO]"""

import asyncio
import fcntl
import os
import select
import signal
import sys
import termios
import tty
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from functools import partial

from storage_model.errors import UserError
from target.command_line.command import print_error
from target.testing.linux import agent
from target.testing.linux.fetch import fetch_guest
from target.testing.linux.host import SYSTEM_PATH, LinuxHost
from target.testing.linux.machine import Command, Request
from target.testing.linux.network import LinuxNetwork, check_landlock

_SESSION_VARIABLES = ("USER", "LOGNAME", "XDG_RUNTIME_DIR", "DBUS_SESSION_BUS_ADDRESS", "SSH_AUTH_SOCK")
"""The variables that describe the user's login on this machine, and would be wrong for root in a host."""
_WINDOW_BYTES = 8  # struct winsize
_SIGNAL_POLL_SECONDS = 0.1


class LinuxCommand:
    """The command in a new host with further ``packages``. Construction downloads them, and raises UserError.

    It takes the place of the child process of ``pairvol run``. Without words, the command is a shell.
    """

    def __init__(self, packages: Sequence[str], is_in_foreground: Callable[[], bool]) -> None:
        check_landlock()
        fetch_guest(packages)  # now, while Ctrl-C still interrupts this thread
        self._packages = packages
        self._is_in_foreground = is_in_foreground
        self._command: Command | None = None
        self._early_signal: signal.Signals | None = None
        self._has_terminal = False

    @property
    def is_running(self) -> bool:
        return self._command is not None and not self._command.ended.is_set()

    async def run(self, words: Sequence[str], environment: dict[str, str]) -> int:
        """Boot, attach the disks and run the command. Return its exit status as a shell would. Raises UserError."""
        with LinuxNetwork() as network:
            host = network.add_host(packages=self._packages)
            host.allow(environment["PAIRVOL_CONTROL"])
            attaching = asyncio.ensure_future(asyncio.to_thread(_attach_all, host, environment["ISCSI_URLS"].split()))
            while not attaching.done() and self._early_signal is None:
                await asyncio.wait([attaching], timeout=_SIGNAL_POLL_SECONDS)
            if self._early_signal is not None:
                attaching.cancel()
                return 128 + self._early_signal

            disks = attaching.result()
            if not words and os.isatty(0):
                print(f"pairvol: a Linux host with the disks {' '.join(disks)}; exit discards it", file=sys.stderr)
            status = await self._run_in(host, words or ["bash"], _translate(environment, disks))
        return status if status >= 0 else 128 - status

    def forward(self, number: signal.Signals) -> None:
        if number is signal.SIGWINCH:
            if self._command is not None and self._has_terminal:
                self._command.send(agent.RESIZE, _read_window())
        elif self._command is None:
            self._early_signal = number
        else:
            self._command.send(agent.SIGNAL, b"%d" % number)

    async def _run_in(self, host: LinuxHost, words: Sequence[str], variables: dict[str, str]) -> int:
        can_read = not os.isatty(0) or self._is_in_foreground()  # a background job would be stopped
        self._has_terminal = can_read and os.isatty(0) and os.isatty(1)
        on_terminal = list(filter(os.isatty, range(3))) if self._has_terminal else []
        request = Request(words, os.getcwd(), variables, on_terminal, _read_window() if on_terminal else b"")

        machine = host.prepare()
        with _passing_keys() if self._has_terminal else nullcontext():
            command = self._command = machine.start(request, partial(self._write, 1), partial(self._write, 2))
            command.feed(_read_input if can_read else lambda _: b"")
            await asyncio.to_thread(command.ended.wait)
        if command.status is None:
            raise machine.explain_end()
        return command.status

    def _write(self, descriptor: int, data: bytes) -> None:
        try:
            while data:
                select.select([], [descriptor], [])  # another process may have made it non-blocking
                data = data[os.write(descriptor, data) :]
        except OSError:  # as if the command had written to the closed pipe itself
            self.forward(signal.SIGPIPE)


def _attach_all(host: LinuxHost, urls: Sequence[str]) -> list[str]:
    """Return the disk or the map of each LUN. If a login is refused, as without CHAP, the command can try by itself."""
    host.allow(*urls)
    host.prepare()
    disks = []
    for lun in dict.fromkeys(url.rpartition("/")[2] for url in urls):
        try:
            disks.append(host.attach(*(url for url in urls if url.endswith(f"/{lun}"))))
        except UserError as error:
            if not host.is_running:
                raise
            print_error(f"warning: {error}; the host is {host.initiator_name}, and has no CHAP account")
    return disks


def _translate(environment: dict[str, str], disks: Sequence[str]) -> dict[str, str]:
    """Return the variables of the command in the host."""
    variables = {name: value for name, value in environment.items() if name not in _SESSION_VARIABLES}
    variables["PATH"] = os.pathsep.join(filter(None, (environment.get("PATH"), SYSTEM_PATH)))
    for site in "", "_A", "_B":
        if url := environment.get(f"ISCSI_URL{site}"):  # a host cannot reach the socket in a state directory
            variables[f"PAIRVOL_ARRAY{site}"] = url.rpartition("/")[0]
    if disks:
        variables |= {"ISCSI_DISK": disks[0], "ISCSI_DISKS": " ".join(disks)}
    return variables


def _read_input(size: int) -> bytes:
    try:
        select.select([0], [], [])
        return os.read(0, size)
    except OSError:
        return b""


def _read_window() -> bytes:
    return fcntl.ioctl(0, termios.TIOCGWINSZ, bytes(_WINDOW_BYTES))


@contextmanager
def _passing_keys() -> Iterator[None]:
    """Leave echo, line editing and Ctrl-C to the host's terminal. Our own messages still start at the margin."""
    saved = termios.tcgetattr(0)
    try:
        tty.setraw(0, termios.TCSADRAIN)
        raw = termios.tcgetattr(0)
        raw[tty.OFLAG] = saved[tty.OFLAG]
        termios.tcsetattr(0, termios.TCSADRAIN, raw)
        yield
    finally:
        with suppress(termios.error):  # the terminal has been closed
            termios.tcsetattr(0, termios.TCSADRAIN, saved)
