"""A Linux host as a test sees it: its commands, its files, its disks, its power and its cables. [IO]"""

import math
import os
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Literal, overload

from initiator_shim.config import parse_unit_url
from initiator_shim.device import split_account
from storage_model.errors import UserError
from storage_model.options.address import Address
from storage_model.process.loop_thread import LoopThread
from storage_model.shell import format_command
from target.emulator.storage_network import get_alias, get_portal
from target.testing.array import IscsiArray, Port, expand_host_name
from target.testing.linux import agent, copies
from target.testing.linux.commands import (
    CommandFailed,
    CommandLine,
    Execution,
    StrPath,
    decode,
    describe,
    list_arguments,
    quote_output,
)
from target.testing.linux.forwarding import Forwarder
from target.testing.linux.guest import PYTHON, SCRIPTS
from target.testing.linux.journal import Entry, abbreviate
from target.testing.linux.launcher import Launcher
from target.testing.linux.machine import Machine, Request
from target.testing.linux.routes import Routes, find_addresses
from target.testing.linux.system_journal import JournalStream
from target.testing.linux.terminal import run_on_terminal
from target.testing.report_lines import Weight
from target.testing.site import Site

RUN_SECONDS = 120.0
"""The default time limit of a command, and of a wait."""
_MIN_PAUSE_SECONDS, _MAX_PAUSE_SECONDS = 0.2, 2.0
_PAUSE_PER_ATTEMPT = 3
"""A wait pauses for this multiple of its command's time, which leaves the host's one processor to the awaited work."""
_COPY_IN = """
    [ -d "$1" ] || [ ! -d "$2" ] || set -- "$1" "$2/$3"
    [ ! "$1" -ef "$2" ] || exit 0 # it is shared
    if [ -d "$1" ]; then kept=timestamps; else kept=mode,timestamps; fi # the mode of a directory such as /etc must stay
    umask 0
    cp -RTf --preserve=$kept -- "$1" "$2"
"""
_COPY_SECONDS = 3600.0
_SYNC_SECONDS = 10.0
_JOURNAL_SECONDS = 5.0
MACHINE_FILES = "/run/pairvol-files/machine"
"""The path in a host of the machine's root, without the host's own files on top."""
_MAX_PORT = 65535
SYSTEM_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin"


class LinuxHost:
    """A Linux host with systemd, open-iscsi and multipath, from the fixture ``linux_host``.

    The host boots in the background, and the first call that needs it waits. Several threads may use it at once.
    The methods raise UserError if an argument is invalid, or if they need a host that is powered off or frozen.
    """

    site: Site
    """The site of a node of ``linux_cluster``. Other hosts have none."""

    def __init__(self, routes: Routes, launcher: Launcher, thread: LoopThread) -> None:
        self.name = routes.name
        """The host name."""
        self.address = routes.address
        """The IPv4 address at which the other hosts reach this one."""
        self.initiator_name = expand_host_name(self.name)
        """The iSCSI name of the host's open-iscsi."""
        self.versions = launcher.recorder.versions
        """The suite, the kernel and the versions of the main packages, in one line."""
        self._routes = routes
        self._launcher = launcher
        self._thread = thread
        self._recorder = launcher.recorder
        self._forwarders: dict[int, Forwarder] = {}
        self._routes_lock = threading.Lock()
        self._is_frozen = False
        self._boot()

    def __repr__(self) -> str:
        return f"<Linux host {self.name}>"

    @property
    def is_running(self) -> bool:
        """False after :meth:`power_off`, and after the host has halted, rebooted or crashed by itself."""
        return self._machine.is_running

    @property
    def is_frozen(self) -> bool:
        """True from :meth:`freeze` until :meth:`thaw` or :meth:`power_off`."""
        return self._is_frozen

    @overload
    def run(
        self,
        command: CommandLine,
        *,
        input: str | bytes = ...,
        check: bool = ...,
        timeout: float = ...,
        cwd: StrPath | None = ...,
        env: Mapping[str, str] | None = ...,
        text: Literal[True] = ...,
    ) -> subprocess.CompletedProcess[str]: ...
    @overload
    def run(
        self,
        command: CommandLine,
        *,
        input: str | bytes = ...,
        check: bool = ...,
        timeout: float = ...,
        cwd: StrPath | None = ...,
        env: Mapping[str, str] | None = ...,
        text: Literal[False],
    ) -> subprocess.CompletedProcess[bytes]: ...
    def run(
        self,
        command: CommandLine,
        *,
        input: str | bytes = b"",
        check: bool = True,
        timeout: float = RUN_SECONDS,
        cwd: StrPath | None = None,
        env: Mapping[str, str] | None = None,
        text: bool = True,
    ) -> subprocess.CompletedProcess[Any]:
        """Run a command as root, and capture its output. A string is a script for ``bash -e``; a list needs no quoting.

        ``input`` is the standard input, and ``env`` has further variables. ``cwd`` is by default the directory in which
        the test has started the host. With ``text=False``, the output is bytes. With ``check``, a status other than 0
        raises CommandFailed. After ``timeout`` seconds, the command is killed with its children, and TimeoutError is
        raised. A process that the command has left in the background continues, and its later output is discarded.
        More than 256 MiB of output raise UserError.
        """
        return self._finish(*self._begin(command, input, cwd, env), check, timeout, text)

    def submit(
        self,
        command: CommandLine,
        *,
        input: str | bytes = b"",
        check: bool = True,
        timeout: float = math.inf,
        cwd: StrPath | None = None,
        env: Mapping[str, str] | None = None,
        text: bool = True,
    ) -> Future[subprocess.CompletedProcess[Any]]:
        """Start a command as :meth:`run` does, by default without a time limit, and return the future of its result.

        The future raises the errors of :meth:`run`, and UserError if the host goes off first.
        """
        begun = self._begin(command, input, cwd, env)
        future: Future[subprocess.CompletedProcess[Any]] = Future()
        future.set_running_or_notify_cancel()

        def wait() -> None:
            try:
                future.set_result(self._finish(*begun, check, timeout, text))
            except Exception as error:  # the future carries it
                future.set_exception(error)

        threading.Thread(target=wait, name=f"command in {self.name}", daemon=True).start()
        return future

    def shell(self, command: CommandLine = ("bash",)) -> int:
        """Run a shell, or another command, on this process's terminal, and return its exit status.

        It also works while pytest captures the output, and at the prompt of ``pytest --pdb``.
        """
        machine = self.prepare()
        try:
            terminal = os.open("/dev/tty", os.O_RDWR)
        except OSError:
            raise UserError("shell() needs a terminal, and this process has none", fix="use run()") from None

        variables = {"TERM": os.environ.get("TERM", "dumb")}
        request = Request(list_arguments(command), self._launcher.working_directory, variables)
        try:
            with self._recorder.timing(f"shell $ {describe(command)}", Weight.CHANGE) as entry:
                if (status := run_on_terminal(machine, request, terminal).status) is None:
                    raise machine.explain_end()
                entry.result = f"exit {status}"
        finally:
            os.close(terminal)
        return status

    def forward(self, port: int) -> str:
        """Return a ``127.0.0.1:PORT`` of this machine that leads to the host's TCP ``port``, also after a reboot.

        It admits only this process's user. A connection is closed at once if nothing listens in the host.
        """
        if not isinstance(port, int) or not 0 < port <= _MAX_PORT:
            raise UserError(f"forward({port!r}): the port must be a number from 1 to {_MAX_PORT}")
        self.prepare()
        with self._routes_lock:
            if port not in self._forwarders:
                self._forwarders[port] = Forwarder(self._thread, lambda: self._machine, port, self._recorder)
        return str(self._forwarders[port].address)

    def portal(self, server: IscsiArray | Port | str) -> str:
        """Return the ``ADDRESS:3260`` at which the host finds a port, a URL, or an array's or site's first port."""
        (address,) = find_addresses(server.address if isinstance(server, IscsiArray) else server)
        return str(get_alias(address))

    def wait_until(self, command: CommandLine, timeout: float = RUN_SECONDS) -> subprocess.CompletedProcess[str]:
        """Repeat a command until it succeeds, and return that result. Raises TimeoutError after ``timeout`` seconds."""
        self.prepare()
        deadline = time.monotonic() + timeout
        last = "it has not ended"
        with self._recorder.timing(f"wait until $ {describe(command)}", Weight.CHANGE) as entry:
            while (remaining := deadline - time.monotonic()) > 0:
                started_at = time.monotonic()
                try:
                    result = self._execute(self.prepare(), command, timeout=remaining)
                except TimeoutError:
                    break
                if result.returncode == 0:
                    entry.result = "exit 0"
                    return result
                last = f"its last result was exit {result.returncode}{quote_output(result.stdout, result.stderr)}"
                pause = _PAUSE_PER_ATTEMPT * (time.monotonic() - started_at)
                time.sleep(max(_MIN_PAUSE_SECONDS, min(pause, _MAX_PAUSE_SECONDS, deadline - time.monotonic())))
            raise TimeoutError(f"host {self.name}: waited {timeout:g} s for {describe(command)}; {last}")

    def copy_in(self, source: StrPath, destination: StrPath) -> None:
        """Copy a file from this machine into the host, or merge a directory into ``destination``, like ``cp -RT``.

        A file goes into an existing directory. Raises UserError if ``source`` is missing, and CommandFailed.
        """
        try:
            path = os.path.realpath(source, strict=True)
        except OSError as error:
            raise UserError(f"copy_in {os.fspath(source)}: {error.strerror}", fix="") from None

        words = MACHINE_FILES + path, destination, os.path.basename(source)
        self._copy(["sh", "-c", _COPY_IN, "copy_in", *words], f"copy in {source}")

    def copy_out(self, source: StrPath, destination: StrPath) -> None:
        """Copy a file from the host to this machine, or merge a directory into ``destination``, like ``cp -RT``.

        A file goes into an existing directory. Raises CommandFailed or UserError after it has copied what it can.
        """
        with tempfile.TemporaryDirectory(dir=self._launcher.directory) as folder:
            copy = os.path.join(folder, "copy")
            copy_in_host = f"{agent.HOST_DIRECTORY}/{os.path.basename(folder)}/copy"
            try:
                self._copy([PYTHON, "-IS", f"{SCRIPTS}/copies.py", source, copy_in_host], f"copy out {source}")
            finally:
                errors = copies.place(copy, os.fspath(destination), os.path.basename(source))
        if errors:
            raise UserError(f"host {self.name}: copy_out {os.fspath(source)}: {'; '.join(errors)}", fix="")

    def attach(self, *urls: str, timeout: float = RUN_SECONDS) -> str:
        """Log in with open-iscsi, and return the path of the disk. For several URLs, return their multipath map.

        The URLs must name one volume. One with CHAP has the form ``iscsi://USER%SECRET@HOST:PORT/TARGET/LUN``. An
        existing session is used again. Raises TimeoutError after ``timeout`` seconds, and UserError if a login fails.
        """
        if not urls or not all(isinstance(url, str) for url in urls):
            raise UserError("attach() requires one URL or several, as in attach(array.url) or attach(*pair.urls)")
        lines, names = [], []
        for url, account in (split_account(url, None) for url in urls):
            unit = parse_unit_url(url, "attach")
            if unit.target_name is None or unit.lun is None:
                raise UserError(f"attach {url}: target and LUN are required: iscsi://HOST:PORT/TARGET/LUN")
            address = self._routes.admit_portal(unit.address)
            lines += [
                str(address),
                str(get_portal(address) or address),
                unit.target_name,
                str(unit.lun),
                *(account or ("", "")),
            ]
            names.append(url)
        if any("\n" in line for line in lines):
            raise UserError("attach: a URL must not contain a line break")

        machine = self.prepare()
        with self._recorder.timing(f"attach {' '.join(names)}", Weight.CHANGE) as entry:
            command = ["bash", f"{SCRIPTS}/attach.sh"]
            try:
                result = self._execute(machine, command, "".join(f"{line}\n" for line in lines), timeout)
            except TimeoutError:
                raise TimeoutError(f"host {self.name}: no disk after {timeout:g} s: {' '.join(names)}") from None
            entry.result = abbreviate(result.stderr if result.returncode else result.stdout)
            if result.returncode:
                reason = "; ".join(result.stderr.splitlines())
                raise UserError(f"host {self.name}: cannot attach {' '.join(names)}: {reason}")
        return result.stdout.strip()

    def power_off(self) -> None:
        """Cut the power. Connections go silent, and unflushed writes to attached disks are lost.

        The host's own files stay for :meth:`power_on`. Does nothing if the host is off.
        """
        if self.is_running:
            self._save_files()
            self._recorder.add("power off")
        self._machine.kill()
        self._is_frozen = False

    def power_on(self) -> None:
        """Boot with the earlier files and the enabled services. Does nothing if the host is running."""
        if not self.is_running:
            self._is_frozen = False
            self._boot()

    def freeze(self) -> None:
        """Stop the host as a hypervisor's pause would. It sends nothing until :meth:`thaw`, but its clock continues."""
        if not self._is_frozen:
            self.prepare()
            self._save_files()
            self._machine.pause()
            self._is_frozen = True
            self._recorder.add("frozen")

    def thaw(self) -> None:
        """Let a frozen host continue. Does nothing for another host."""
        if self._is_frozen:
            self._recorder.add("thawed")
            self._machine.resume()
            self._is_frozen = False

    def cut(self, *others: LinuxHost | IscsiArray | Port | str) -> None:
        """Silently drop all traffic, in both directions, between this host and each of ``others``.

        Give another host, an array or a site for all its portals and shims, a port, a URL or a ``HOST:PORT``.
        """
        ends = self._find_ends(others)
        self._routes.cut(ends)
        self._recorder.add(f"cut off from {', '.join(map(str, ends))}")

    def restore(self, *others: LinuxHost | IscsiArray | Port | str) -> None:
        """End the cuts between this host and each of ``others``. Without arguments, end all its cuts."""
        ends = self._find_ends(others) if others else self._routes.list_cut_ends()
        self._routes.restore(ends)
        if ends:
            self._recorder.add(f"connected again to {', '.join(map(str, ends))}")

    def allow(self, *servers: str) -> None:
        """Let the host connect to TCP servers that are not fixtures. Each is a URL or a ``HOST:PORT``."""
        for server in servers:
            self._routes.allow(*find_addresses(server))
        if self._machine.has_booted and self.is_running and not self._is_frozen:
            self.prepare()

    def prepare(self) -> Machine:
        """Wait for the boot, show the host new fixtures and files, and return its machine. Raises TimeoutError.

        :meta private:
        """
        if self._is_frozen:
            raise UserError(f"host {self.name} is frozen", fix="call thaw() first")
        machine = self._machine
        machine.wait_for_boot()
        with self._routes_lock:
            if script := self._routes.take_updates():
                Execution(self.name, machine, script).finish(RUN_SECONDS)
            if paths := self._launcher.take_deleted_paths():
                command = ["xargs", "--null", "bash", f"{SCRIPTS}/renew.sh"]
                Execution(self.name, machine, command, os.fsencode("\0".join(paths))).finish(RUN_SECONDS)
        return machine

    def record_journal(self) -> None:
        """Wait until the report has all lines of systemd's journal, unless the host is off, frozen or hung.

        :meta private:
        """
        if not self._is_frozen and self._machine.has_booted:
            self._journal.catch_up(_JOURNAL_SECONDS)

    def discard(self) -> None:
        """End the host's processes and listeners at once.

        :meta private:
        """
        while self._forwarders:
            self._forwarders.popitem()[1].close()
        self._machine.kill()

    def _boot(self) -> None:
        self._recorder.add("power on", Weight.ROUTINE)
        setup = format_command(
            "name={} initiator={} directory={} path={} python={} agent={}\n",
            self.name,
            self.initiator_name,
            self._launcher.working_directory,
            f"{Path(sys.executable).parent}:{SYSTEM_PATH}" if sys.prefix != sys.base_prefix else SYSTEM_PATH,
            PYTHON,
            f"{SCRIPTS}/agent.py",
        )
        script = setup + Path(__file__).with_name("boot.sh").read_text() + self._routes.take_setup()
        self._machine = self._launcher.boot(script)
        self._journal = JournalStream(self._machine, self._recorder)

    def _begin(
        self, command: CommandLine, stdin: str | bytes, cwd: StrPath | None, env: Mapping[str, str] | None
    ) -> tuple[Execution, Entry, ExitStack]:
        """Start a command of the test, with its entry in the report, which the stack completes."""
        machine = self.prepare()
        with ExitStack() as stack:
            entry = stack.enter_context(self._recorder.timing(f"$ {describe(command)}", Weight.CHANGE))
            directory = os.path.join(self._launcher.working_directory, cwd or "")
            return Execution(self.name, machine, command, stdin, directory, env), entry, stack.pop_all()

    def _finish(
        self, execution: Execution, entry: Entry, stack: ExitStack, check: bool, timeout: float, text: bool
    ) -> subprocess.CompletedProcess[Any]:
        with stack:
            raw = execution.finish(timeout)
            result = decode(raw) if text else raw
            entry.result = f"exit {raw.returncode}"
            if raw.returncode:
                entry.result = ": ".join(filter(None, (entry.result, abbreviate(raw.stderr.decode(errors="replace")))))
                if check:
                    raise CommandFailed(self.name, result)
        return result

    def _execute(
        self, machine: Machine, command: CommandLine, stdin: str = "", timeout: float = RUN_SECONDS
    ) -> subprocess.CompletedProcess[str]:
        """Run a command without an entry in the report."""
        return decode(Execution(self.name, machine, command, stdin, self._launcher.working_directory).finish(timeout))

    def _copy(self, command: CommandLine, description: str) -> None:
        machine = self.prepare()
        with self._recorder.timing(description, Weight.CHANGE) as entry:
            result = self._execute(machine, command, timeout=_COPY_SECONDS)
            entry.result = f"exit {result.returncode}"
            if result.returncode:
                result.args = description
                raise CommandFailed(self.name, result)

    def _save_files(self) -> None:
        """Save the host's journal and its own files, and flush no attached disk. A hung host loses the latest."""
        if not self._is_frozen:
            with suppress(TimeoutError, UserError):
                self._machine.wait_for_boot()  # the first one creates that file system
                self.record_journal()
                Execution(self.name, self._machine, ["sync", "--file-system", "/"]).finish(_SYNC_SECONDS)

    def _find_ends(self, others: Sequence[LinuxHost | IscsiArray | Port | str]) -> list[str | Address]:
        if not others:
            raise UserError("cut() requires a host, an array, a port or a URL")
        ends: list[str | Address] = []
        for other in others:
            ends += [other.name] if isinstance(other, LinuxHost) else find_addresses(other)
        return ends
