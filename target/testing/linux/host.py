"""A Linux host as a test sees it: its commands, its files, its disks, its power and its cables. [IO]"""

import io
import os
import re
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Literal, Protocol, overload

from initiator_shim.config import parse_unit_url
from initiator_shim.device import split_account
from storage_model.errors import PairvolError, UserError
from storage_model.options.address import Address
from storage_model.shell import format_command
from target.testing.array import IscsiArray, Port, expand_host_name
from target.testing.linux import agent
from target.testing.linux.journal import Recorder, abbreviate
from target.testing.linux.machine import Machine, Request
from target.testing.linux.routes import Routes, find_addresses
from target.testing.report_lines import Weight
from target.testing.site import Site

RUN_SECONDS = 120.0
"""The default time limit of a command, and of a wait."""
_MIN_PAUSE_SECONDS, _MAX_PAUSE_SECONDS = 0.2, 2.0
_PAUSE_PER_ATTEMPT = 3
"""A wait pauses for this multiple of its command's time, which leaves the host's one processor to the awaited work."""
_KILL_SECONDS = 5.0
_SYNC_SECONDS = 10.0
_JOURNAL_SECONDS = 20.0
_READ_JOURNAL = "journalctl --output=short-unix --no-hostname --cursor-file=/run/pairvol-journal | tail -n 2000"
_QUOTED_OUTPUT_LENGTH = 4000
_COPY = ("cp", "-RH", "--preserve=mode,timestamps", "--")
SYSTEM_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin"

type StrPath = str | os.PathLike[str]
type CommandLine = str | Sequence[StrPath | int]


class CommandFailed(subprocess.CalledProcessError, PairvolError):
    """A command in the Linux host ``host`` has ended with a status other than 0. The message has its output."""

    def __init__(self, host: str, result: subprocess.CompletedProcess[Any]) -> None:
        super().__init__(result.returncode, result.args, result.stdout, result.stderr)
        self.host = host

    def __str__(self) -> str:
        return f"host {self.host}: {_describe(self.cmd)}: exit {self.returncode}{_quote(self.stdout, self.stderr)}"


class Boot(Protocol):
    def __call__(self, setup: str) -> Machine:
        """Start the host's kernel. Its init runs the script ``setup`` before systemd."""


class LinuxHost:
    """A Linux host with systemd, open-iscsi and multipath, from the fixture ``linux_host``.

    The host boots in the background, and the first call that needs it waits. Several threads may use it at once.
    The methods raise UserError if an argument is invalid, or if they need a host that is powered off or frozen.
    """

    site: Site
    """The site of a node of ``linux_cluster``. Other hosts have none."""

    def __init__(self, routes: Routes, directory: Path, boot: Boot, recorder: Recorder) -> None:
        self.name = routes.name
        """The host name."""
        self.address = routes.address
        """The IPv4 address at which the other hosts reach this one."""
        self.initiator_name = expand_host_name(self.name)
        """The iSCSI name of the host's open-iscsi."""
        self._routes = routes
        self._directory = directory
        self._boot = boot
        self._recorder = recorder
        self._working_directory = os.getcwd()
        self._routes_lock = threading.Lock()
        self._is_frozen = False
        self._machine = self._start_machine()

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
        """
        machine = self.prepare()
        with self._recorder.timing(f"$ {_describe(command)}", Weight.CHANGE) as entry:
            raw = self._execute(machine, command, input, timeout, cwd, env)
            result = _decode(raw)
            entry.result = f"exit {result.returncode}"
            if result.returncode:
                entry.result = ": ".join(filter(None, (entry.result, abbreviate(result.stderr))))
                if check:
                    raise CommandFailed(self.name, result if text else raw)
        return result if text else raw

    def wait_until(self, command: CommandLine, timeout: float = RUN_SECONDS) -> subprocess.CompletedProcess[str]:
        """Repeat a command until it succeeds, and return that result. Raises TimeoutError after ``timeout`` seconds."""
        self.prepare()
        deadline = time.monotonic() + timeout
        last = "it has not ended"
        with self._recorder.timing(f"wait until $ {_describe(command)}", Weight.CHANGE) as entry:
            while (remaining := deadline - time.monotonic()) > 0:
                started_at = time.monotonic()
                try:
                    result = _decode(self._execute(self.prepare(), command, timeout=remaining))
                except TimeoutError:
                    break
                if result.returncode == 0:
                    entry.result = "exit 0"
                    return result
                last = f"its last result was exit {result.returncode}{_quote(result.stdout, result.stderr)}"
                pause = _PAUSE_PER_ATTEMPT * (time.monotonic() - started_at)
                time.sleep(max(_MIN_PAUSE_SECONDS, min(pause, _MAX_PAUSE_SECONDS, deadline - time.monotonic())))
            raise TimeoutError(f"host {self.name}: waited {timeout:g} s for {_describe(command)}; {last}")

    def copy_in(self, source: StrPath, destination: StrPath) -> None:
        """Copy a file or a directory from this machine into the host, like ``cp -R``. Raises CommandFailed."""
        with tempfile.TemporaryDirectory(dir=self._directory) as folder:
            _copy_here(source, folder)
            self._copy_there(_locate_copy(source, self._translate(Path(folder))), destination, f"copy in {source}")

    def copy_out(self, source: StrPath, destination: StrPath) -> None:
        """Copy a file or a directory from the host to this machine, like ``cp -R``. Raises CommandFailed."""
        with tempfile.TemporaryDirectory(dir=self._directory) as folder:
            self._copy_there(source, self._translate(Path(folder)), f"copy out {source}")
            _copy_here(_locate_copy(source, folder), destination)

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
            lines += [address.host, str(address.port), unit.target_name, str(unit.lun), *(account or ("", ""))]
            names.append(url)
        if any("\n" in line for line in lines):
            raise UserError("attach: a URL must not contain a line break")

        machine = self.prepare()
        with self._recorder.timing(f"attach {' '.join(names)}", Weight.CHANGE) as entry:
            command = ["bash", str(Path(__file__).with_name("attach.sh"))]
            try:
                result = _decode(self._execute(machine, command, "".join(f"{line}\n" for line in lines), timeout))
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
            self._machine = self._start_machine()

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
        """Wait for the boot, give the host its routes to new fixtures, and return its machine. Raises TimeoutError.

        :meta private:
        """
        if self._is_frozen:
            raise UserError(f"host {self.name} is frozen", fix="call thaw() first")
        machine = self._machine
        machine.wait_for_boot()
        with self._routes_lock:
            if script := self._routes.take_updates():
                self._execute(machine, script, cwd="/")
        return machine

    def record_journal(self) -> None:
        """Add the new lines of systemd's journal to the report's whole log, unless the host is off, frozen or hung.

        :meta private:
        """
        if self._is_frozen or not self._machine.has_booted:
            return
        with suppress(TimeoutError, UserError):
            output = _decode(self._execute(self._machine, _READ_JOURNAL, timeout=_JOURNAL_SECONDS, cwd="/")).stdout
            for seconds, text in re.findall(r"^(\d+\.\d+) (?!kernel: )(.*)", output, re.MULTILINE):
                self._recorder.add(text, Weight.DETAIL).time = float(seconds)

    def _start_machine(self) -> Machine:
        self._recorder.add("power on", Weight.ROUTINE)
        setup = format_command(
            "name={} initiator={} directory={} path={} python={} agent={}\n",
            self.name,
            self.initiator_name,
            self._working_directory,
            f"{Path(sys.executable).parent}:{SYSTEM_PATH}" if sys.prefix != sys.base_prefix else SYSTEM_PATH,
            sys.executable,
            agent.__file__,
        )
        return self._boot(setup + Path(__file__).with_name("boot.sh").read_text() + self._routes.take_setup())

    def _execute(
        self,
        machine: Machine,
        command: CommandLine,
        stdin: str | bytes = b"",
        timeout: float = RUN_SECONDS,
        cwd: StrPath | None = None,
        env: Mapping[str, str] | None = None,
    ) -> subprocess.CompletedProcess[bytes]:
        arguments = ["bash", "-ec", "--", command] if isinstance(command, str) else _list_words(command)
        request = Request(arguments, os.path.join(self._working_directory, cwd or ""), env or {})
        source = io.BytesIO(stdin.encode() if isinstance(stdin, str) else stdin)
        stdout, stderr = bytearray(), bytearray()

        running = machine.start(request, stdout.extend, stderr.extend)
        try:
            running.feed(source.read)
            has_ended = running.ended.wait(min(timeout, threading.TIMEOUT_MAX))
        finally:
            if not running.ended.is_set():  # also after Ctrl-C
                running.send(agent.KILL, b"")
        if not has_ended:
            running.ended.wait(_KILL_SECONDS)  # a process that waits for a disk cannot die
            output = _quote(bytes(stdout), bytes(stderr))
            raise TimeoutError(f"host {self.name}: {_describe(command)}: killed after {timeout:g} s{output}")
        if running.status is None:
            raise machine.explain_end()
        given = command if isinstance(command, str) else arguments
        return subprocess.CompletedProcess(given, running.status, bytes(stdout), bytes(stderr))

    def _translate(self, path: Path) -> Path:
        """Return the host's path for one in its directory."""
        return agent.HOST_DIRECTORY / path.relative_to(self._directory)

    def _copy_there(self, source: StrPath, destination: StrPath, description: str) -> None:
        machine = self.prepare()
        with self._recorder.timing(description, Weight.CHANGE) as entry:
            result = _decode(self._execute(machine, [*_COPY, source, destination]))
            entry.result = f"exit {result.returncode}"
            if result.returncode:
                raise CommandFailed(self.name, result)

    def _save_files(self) -> None:
        """Flush the host's own file system, and no attached disk. A host that hangs loses its latest files."""
        if not self._is_frozen:
            with suppress(TimeoutError, UserError):
                self._machine.wait_for_boot()  # the first one creates that file system
                self._execute(self._machine, ["sync", "--file-system", "/"], timeout=_SYNC_SECONDS, cwd="/")

    def _find_ends(self, others: Sequence[LinuxHost | IscsiArray | Port | str]) -> list[str | Address]:
        if not others:
            raise UserError("cut() requires a host, an array, a port or a URL")
        ends: list[str | Address] = []
        for other in others:
            ends += [other.name] if isinstance(other, LinuxHost) else find_addresses(other)
        return ends


def _list_words(command: Sequence[StrPath | int]) -> list[str]:
    return [str(word) if isinstance(word, int) else os.fsdecode(word) for word in command]


def _describe(command: CommandLine) -> str:
    if isinstance(command, str):
        return abbreviate(command)
    # Quoting would turn a whole script into octal escapes for its line breaks.
    words = [abbreviate(word) if "\n" in word else word for word in _list_words(command)]
    return abbreviate(format_command("{:option}", words))


def _decode(result: subprocess.CompletedProcess[bytes]) -> subprocess.CompletedProcess[str]:
    stdout, stderr = (each.decode(errors="replace") for each in (result.stdout, result.stderr))
    return subprocess.CompletedProcess(result.args, result.returncode, stdout, stderr)


def _quote(*outputs: str | bytes) -> str:
    """Return the end of each output, on lines of its own."""
    ends = (each[-_QUOTED_OUTPUT_LENGTH:].rstrip() for each in outputs)
    return "".join(f"\n{end.decode(errors='replace') if isinstance(end, bytes) else end}" for end in ends if end)


def _locate_copy(source: StrPath, folder: StrPath) -> str:
    """Return the path of the copy that cp makes of ``source`` in ``folder``. Of "DIR/.", it copies the contents."""
    name = os.path.basename(os.fspath(source).rstrip("/"))
    return os.path.join(folder, "." if name in ("", "..") else name)


def _copy_here(source: StrPath, destination: StrPath) -> None:
    done = subprocess.run([*_COPY, source, destination], capture_output=True, text=True, check=False)  # noqa: S603 - the test's own paths
    if done.returncode:
        raise UserError(done.stderr.strip())
