"""The command of ``pairvol run --linux``, which runs in a Linux host with this process's streams and terminal. [IO]"""

import asyncio
import os
import select
import signal
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack, nullcontext
from functools import partial

from storage_model.errors import UserError
from target.command_framework.command import print_error
from target.testing.addresses import list_addresses, publishing
from target.testing.linux import agent
from target.testing.linux.commands import advise_packages
from target.testing.linux.fetch import fetch_guest, print_progress
from target.testing.linux.fetch_kernel import USER_MODE, check_kernel, fetch_kernel
from target.testing.linux.host import SYSTEM_PATH, LinuxHost
from target.testing.linux.limits import check_landlock
from target.testing.linux.machine import Command, Request
from target.testing.linux.network import DEFAULT_MEMORY, LinuxNetwork, parse_memory, resolve_shared
from target.testing.linux.routes import find_addresses
from target.testing.linux.terminal import passing_keys, read_window, write_all

_SESSION_VARIABLES = ("USER", "LOGNAME", "XDG_RUNTIME_DIR", "DBUS_SESSION_BUS_ADDRESS", "SSH_AUTH_SOCK")
"""The variables that describe the user's login on this machine, and would be wrong for root in a host."""
_KEPT_OUTPUT_BYTES = 4000
_SIGNAL_POLL_SECONDS = 0.1


class LinuxCommand:
    """The command in a new host, with the arguments of ``add_host``. Construction downloads it, and raises UserError.

    It takes the place of the child process of ``pairvol run``. Without words, the command is a shell.
    """

    def __init__(
        self,
        packages: Sequence[str],
        is_in_foreground: Callable[[], bool],
        *,
        kernel: str | None = None,
        memory: str | None = None,
        shared: Sequence[str] = (),
    ) -> None:
        kernel, memory = kernel or USER_MODE, memory or DEFAULT_MEMORY
        parse_memory(memory, kernel)
        resolve_shared(shared)
        check_kernel(kernel)
        check_landlock()
        fetch_kernel(kernel, fetch_guest(packages), print_progress)  # now, while Ctrl-C still interrupts this thread

        self._add_host = partial(LinuxNetwork.add_host, packages=packages, kernel=kernel, memory=memory, shared=shared)
        self._last_output = b""
        self._is_in_foreground = is_in_foreground
        self._command: Command | None = None
        self._early_signal: signal.Signals | None = None
        self._has_terminal = False

    @property
    def is_running(self) -> bool:
        return self._command is not None and not self._command.ended.is_set()

    async def run(self, words: Sequence[str], environment: dict[str, str]) -> int:
        """Boot, attach the disks and run the command. Return its exit status as a shell would. Raises UserError."""
        urls = environment["ISCSI_URLS"].split()
        with ExitStack() as stack:
            for address in {address for url in urls for address in find_addresses(url)} - set(list_addresses()):
                stack.enter_context(publishing(address, self))  # a single array is no fixture

            host = self._add_host(stack.enter_context(LinuxNetwork()))
            host.allow(environment["PAIRVOL_CONTROL"])
            attaching = asyncio.ensure_future(asyncio.to_thread(_attach_all, host, urls))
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
                self._command.send(agent.RESIZE, read_window(0))
        elif self._command is None:
            self._early_signal = number
        else:
            self._command.send(agent.SIGNAL, b"%d" % number)

    async def _run_in(self, host: LinuxHost, words: Sequence[str], variables: dict[str, str]) -> int:
        can_read = not os.isatty(0) or self._is_in_foreground()  # a background job would be stopped
        self._has_terminal = can_read and os.isatty(0) and os.isatty(1)
        on_terminal = list(filter(os.isatty, range(3))) if self._has_terminal else []
        request = Request(words, os.getcwd(), variables, on_terminal, read_window(0) if on_terminal else b"")

        machine = host.prepare()
        with passing_keys(0) if self._has_terminal else nullcontext():
            command = self._command = machine.start(request, partial(self._write, 1), partial(self._write, 2))
            command.feed(_read_input if can_read else lambda _: b"")
            await asyncio.to_thread(command.ended.wait)
        if command.status is None:
            raise machine.explain_end()
        write_all(2, advise_packages(command.status, self._last_output))
        return command.status

    def _write(self, descriptor: int, data: bytes) -> None:
        self._last_output = (self._last_output + data)[-_KEPT_OUTPUT_BYTES:]
        write_all(descriptor, data, partial(self.forward, signal.SIGPIPE))  # as if the command had the closed pipe


def _attach_all(host: LinuxHost, urls: Sequence[str]) -> list[str]:
    """Return the disk or the map of each LUN. If a login is refused, as without CHAP, the command can try by itself."""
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
