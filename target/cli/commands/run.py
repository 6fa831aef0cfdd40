"""``pairvol run``: a temporary array with fault injection, for the duration of one command. [IO]"""

import argparse
import asyncio
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Collection, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from storage_model.errors import UserError
from storage_model.pair.states import FenceLevel
from storage_model.process.service import configure_logging
from storage_model.shell import format_command
from target.assembly.config_source import ConfigSource
from target.cli.array import parse_fault_control, serving
from target.cli.commands.serve import VOLUME_SETTING_ADVICE
from target.command_framework.array_options import add_array_arguments
from target.command_framework.command import LocalCommand, print_error
from target.emulator.checks.rules import MUST, Rule, parse_rules
from target.emulator.control.testbed import Testbed
from target.iscsi import trace_output
from target.runtime.event_loop import new_event_loop
from target.runtime.signals import handle_signals
from target.testing.report import Report

if TYPE_CHECKING:
    from target.cli.linux_command import LinuxCommand

_EPILOG = """\
OPTION is any option of pairvol serve. The defaults are --volume 64MiB --portal 127.0.0.1:0 --log-level warning.
With --two-sites, --volume is only a size, and --portal and --http are given once per site. --access, --discovery,
--login, --trace and --broker apply to both sites. With --quorum, LUN 0 is the quorum disk, LUN 1 is the volume, and all
URLs and portals lead through shims. If pairvol run is killed, COMMAND is ended too. If COMMAND fails, a report of
its SCSI commands and the arrays' events is printed to standard error.

examples:
  pairvol run --two-sites --quorum --witness --trace cdb \\
    --portal 0.0.0.0:3260 --portal 0.0.0.0:3261 -- bash
  pairvol run --volume 64M -- \\
    sh -c 'curl -d fail,on=read,lba=100 "$PAIRVOL_CONTROL/faults" && make test'
  pairvol run --linux --two-sites -- multipath -ll

environment of COMMAND:
  ISCSI_URL        the first LUN at the first portal, as iscsi://HOST:PORT/TARGET/LUN
  ISCSI_URLS       every LUN at every portal, separated by spaces
  ISCSI_PORTAL     HOST:PORT of the first portal
  ISCSI_TARGET     the target name
  PAIRVOL_ARRAY    the array for pairvol commands, such as pairvol fault
  PAIRVOL_CONTROL  the URL of the HTTP control interface; a GET request lists its resources
  ISCSI_DISK       with --linux: the disk or multipath map of the first LUN; ISCSI_DISKS has all
  With --two-sites, ISCSI_URL_A, PAIRVOL_ARRAY_B and so on have the values for one site.

exit status:
  that of COMMAND, or 128 plus the number of the signal that ended it
  2    invalid options, or the array or the Linux host did not start
  3    with --strict: COMMAND succeeded, but an initiator broke a MUST rule, or none logged in
  126  COMMAND cannot be executed
  127  COMMAND was not found
"""
_ANY_PORT = "127.0.0.1:0"
_MARK = "="
_FORWARDED_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)
_END_WITH_PARENT = """
    list_tree() { echo "$1"; for child in $(cat /proc/"$1"/task/*/children); do list_tree "$child"; done; }
    read -r _
    processes=$(list_tree "$1")
    kill $processes
    sleep 2
    kill -KILL $processes
"""
"""A script that ends the process $1 and its descendants at the end of its standard input."""
_VIOLATED = 3
# the exit statuses of a shell
_NOT_EXECUTABLE = 126
_NOT_FOUND = 127


def _add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of ``pairvol run``: those for two sites, those of ``serve``, and those of the checks."""
    parser.usage = "pairvol run [OPTION ...] -- COMMAND [ARGUMENT ...]"
    sites = parser.add_argument_group("two sites")
    sites.add_argument(
        "--two-sites", action="store_true", help="serve one active/active volume from two arrays with a witness"
    )
    sites.add_argument(
        "--quorum", action="store_true", help="with --two-sites: serve a quorum disk and an active/passive volume"
    )
    sites.add_argument(
        "--witness", action="store_true", help="with --quorum: add a witness, so that either site can be lost"
    )
    sites.add_argument(
        "--fence",
        choices=[level.name.lower() for level in FenceLevel],
        help="with --quorum: use this fence level instead of automatic failover",
    )

    add_array_arguments(parser)

    linux = parser.add_argument_group("Linux host")
    linux.add_argument(
        "--linux", action="store_true", help="run COMMAND, or else a shell, as root in a Linux host with the disks"
    )
    linux.add_argument(
        "--package", action="append", metavar="NAME", help="with --linux: add a Debian package to the host; repeatable"
    )
    linux.add_argument(
        "--kernel", metavar="debian|PATH", help="with --linux: boot this kernel under QEMU, and not User-Mode Linux"
    )
    linux.add_argument("--memory", metavar="SIZE", help="with --linux: the host's memory (default: 512MiB)")
    linux.add_argument(
        "--share", action="append", metavar="DIR", help="with --linux: keep what the host writes there; repeatable"
    )

    checks = parser.add_argument_group("initiator checks")
    checks.add_argument(
        "--strict", action="store_true", help="print violations; fail for a MUST rule, or if no initiator logs in"
    )
    checks.add_argument(
        "--tolerate", action="append", metavar="RULE[,...]", help="omit these rules from --strict; repeatable"
    )

    parser.add_argument("--command", dest="words", action="append", help=argparse.SUPPRESS)
    parser.set_defaults(log_level="warning", allow_faults=True)


def _mark_command(arguments: list[str]) -> list[str]:
    """Turn each argument after ``--`` into an option, because argparse would drop a second ``--``."""
    end = arguments.index("--") if "--" in arguments else len(arguments)
    if not any(arguments[end + 1 : end + 2]) and not {"-h", "--help", "--linux"}.intersection(arguments[:end]):
        raise UserError("run: give the command after --, as in pairvol run --volume 64M -- make test")
    return [*arguments[:end], *(f"--command={_MARK}{word}" for word in arguments[end + 1 :])]


def _run(options: argparse.Namespace) -> int:
    """Run the command while an array serves, and return its exit status. Raises UserError if the array cannot start."""
    if options.quorum and not options.two_sites:
        raise UserError("--quorum needs two sites, between which the disk decides", fix="add --two-sites")
    if options.witness and not options.two_sites:
        raise UserError("--witness needs two sites, between which it decides", fix="add --two-sites")
    if options.fence and not options.quorum:
        raise UserError("--fence applies only to the group of a quorum disk", fix="give --two-sites --quorum")
    for name in "package", "kernel", "memory", "share":
        if getattr(options, name) and not options.linux:
            raise UserError(f"--{name} applies only to a Linux host", fix="add --linux")

    options.fault_control = options.fault_control or _ANY_PORT
    if not (options.config or options.two_sites):
        options.portal = options.portal or [_ANY_PORT]
        options.volume = options.volume or ["64MiB"]

    configure_logging(options.log_level, always=trace_output.log)

    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # an inherited SIG_IGN would discard the command's exit status
    child = _choose_child(options)
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        return runner.run(_serve_command(options, child, [word.removeprefix(_MARK) for word in options.words or ()]))


def _choose_child(options: argparse.Namespace) -> _Child | LinuxCommand:
    if not options.linux:
        return _Child()
    from target.cli.linux_command import LinuxCommand  # imported lazily, so that other commands start faster

    return LinuxCommand(
        options.package or (),
        _is_in_foreground,
        kernel=options.kernel,
        memory=options.memory,
        shared=options.share or (),
    )


async def _serve_command(options: argparse.Namespace, child: _Child | LinuxCommand, command: Sequence[str]) -> int:
    """Run ``command`` while the arrays serve, print the report and the warnings, and return the exit status."""
    tolerated = _parse_tolerated(options)
    signals = [*_FORWARDED_SIGNALS, signal.SIGWINCH] if options.linux else _FORWARDED_SIGNALS
    handlers = {number: partial(child.forward, number) for number in signals}

    report = Report(is_log_wanted=False)
    report.addFilter(lambda record: record.name != trace_output.log.name)  # it has each command already

    # A shell or a debugger survives Ctrl-C, and still needs its array afterwards.
    with closing(report), handle_signals(handlers, can_force_exit=lambda _: not child.is_running):
        async with AsyncExitStack() as arrays:
            with report.omitting_setup():
                testbeds, variables, url = await arrays.enter_async_context(_running_arrays(options))
            report.watch_testbeds(testbeds)
            status = await child.run(command, {**os.environ, **variables, "PAIRVOL_CONTROL": url, **_bypass_proxy(url)})
            with report.omitting_setup():
                await arrays.aclose()

    if status and (text := report.format_failure(partial(tempfile.mkdtemp, prefix="pairvol-report-"))):
        print(f"pairvol: the command has exited with status {status}; commands and events:\n{text}", file=sys.stderr)
    for testbed in testbeds:
        for fault in testbed.faults.list_unfired():
            print_error(f"warning: {_name_site(testbed, testbeds)}{fault.explain_no_hits()}")
    # The arrays have stopped, so the checks have seen the end of each connection.
    return _report_violations(testbeds, tolerated, status) if options.strict else status


@asynccontextmanager
async def _running_arrays(options: argparse.Namespace) -> AsyncIterator[tuple[list[Testbed], dict[str, str], str]]:
    """Yield the testbed of each array, their environment variables, and the control URL. Raises UserError."""
    if options.two_sites:
        from target.cli.two_sites import running_sites  # imported lazily: one array starts faster without replication

        async with running_sites(options) as (pair, url):
            variables = _describe(pair.a.public_urls + pair.b.public_urls, pair.a.state_dir)
            for site in pair.a, pair.b:
                for name, value in _describe(site.public_urls, site.state_dir).items():
                    variables[f"{name}_{site.name.upper()}"] = value
            yield [pair.a.testbed, pair.b.testbed], variables, url
    else:
        source = ConfigSource.from_options(options)
        testbed = Testbed(records=True)
        control = parse_fault_control(options, allows_faults=True)
        async with serving(source, source.prepare(), testbed, control, should_wait_for_ports=False) as (running, url):
            yield [testbed], _describe(running.array.urls, running.array.storage.state_dir), url


def _name_site(testbed: Testbed, testbeds: Sequence[Testbed]) -> str:
    return f"site {testbed.array.config.site_name}: " if len(testbeds) > 1 else ""


def _parse_tolerated(options: argparse.Namespace) -> list[Rule]:
    if options.tolerate and not options.strict:
        raise UserError("--tolerate has no effect without --strict", fix="add --strict")
    return parse_rules(options.tolerate or ())


def _report_violations(testbeds: Sequence[Testbed], tolerated: Collection[Rule], status: int) -> int:
    """Print the violations at all arrays, and return the exit status of --strict, given that of the command."""
    broken: set[str] = set()
    for testbed in testbeds:
        testbed.check_results.tolerated.update(tolerated)
        for violation in testbed.check_results.list_violations():
            level = "error" if violation.level == MUST else "warning"
            print(f"pairvol: {level}: {_name_site(testbed, testbeds)}{violation}", file=sys.stderr)
            if violation.level == MUST:
                broken.add(violation.rule)

    if broken:
        print(f"pairvol: to accept these errors, add --tolerate {','.join(sorted(broken))}", file=sys.stderr)
        return status or _VIOLATED

    if status == 0 and not any(testbed.check_results.has_host_login for testbed in testbeds):
        fix = "make the command use $ISCSI_URL, as in -- sh -c 'iscsi-inq \"$ISCSI_URL\"'"
        print(f"pairvol: error: --strict checked no session, because no initiator logged in; {fix}", file=sys.stderr)
        return _VIOLATED
    return status


def _describe(urls: Sequence[str], state_dir: Path | None) -> dict[str, str]:
    """Return the environment variables with which the command finds the array."""
    scheme, _, portal, target = urls[0].split("/")[:4]
    return {
        "ISCSI_URL": urls[0],
        "ISCSI_URLS": " ".join(urls),
        "ISCSI_PORTAL": portal,
        "ISCSI_TARGET": target,
        "PAIRVOL_ARRAY": str(state_dir or f"{scheme}//{portal}/{target}"),
    }


def _bypass_proxy(control_url: str) -> dict[str, str]:
    """Return the variables that keep HTTP clients from sending their requests for the control interface to a proxy."""
    if not any(name.lower() in ("http_proxy", "all_proxy") for name in os.environ):
        return {}
    hosts = os.environ.get("no_proxy") or os.environ.get("NO_PROXY")
    if hosts != "*":  # which is a wildcard only on its own
        hosts = ",".join(filter(None, [hosts, urlsplit(control_url).hostname]))
    return {"no_proxy": hosts, "NO_PROXY": hosts}


class _Child:
    """The process of the command, which inherits the standard streams and the process group."""

    def __init__(self) -> None:
        self._pid: int | None = None
        self._early_signal: signal.Signals | None = None

    @property
    def is_running(self) -> bool:
        return self._pid is not None

    async def run(self, command: Sequence[str], environment: dict[str, str]) -> int:
        """Start the command, wait for it, and return its exit status as a shell would report it."""
        if self._early_signal is not None:
            return 128 + self._early_signal

        try:
            self._pid = _spawn(command, environment)
        except OSError as error:
            fix = "give the path of an executable file, or a program on $PATH"
            if " " in command[0] and isinstance(error, FileNotFoundError):
                fix = format_command("for a command line, use -- sh -c {}", command[0])
            print_error(f"run: cannot execute {command[0]}: {error.strerror}; {fix}")
            return _NOT_FOUND if isinstance(error, FileNotFoundError) else _NOT_EXECUTABLE

        # WNOWAIT keeps the process ID reserved until no signal can be forwarded to it any more.
        with _ending_if_killed(self._pid):
            await asyncio.to_thread(os.waitid, os.P_PID, self._pid, os.WEXITED | os.WNOWAIT)
        pid = self._pid
        self._pid = None
        status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])  # noqa: ASYNC222 - the process has exited
        return status if status >= 0 else 128 - status

    def forward(self, number: signal.Signals) -> None:
        if self._pid is None:
            self._early_signal = number
        elif not (number in (signal.SIGINT, signal.SIGQUIT) and _is_in_foreground()):  # the terminal has signalled it
            os.kill(self._pid, number)


def _spawn(command: Sequence[str], environment: dict[str, str]) -> int:
    """Start a process without the signals that this one blocks and that Python ignores. Return its ID."""
    ignored = signal.SIGPIPE, signal.SIGXFSZ
    return os.posix_spawnp(command[0], list(command), environment, setsigmask=(), setsigdef=ignored)


@contextmanager
def _ending_if_killed(pid: int) -> Iterator[None]:
    """End the process ``pid`` if this one dies during the block, because its arrays would be gone.

    PR_SET_PDEATHSIG would miss the command's children, and fire when the event loop's thread is replaced.
    """
    command = "/bin/sh", "-c", _END_WITH_PARENT, "pairvol-run", str(pid)
    with subprocess.Popen(  # noqa: S603 - a fixed script
        command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, start_new_session=True
    ) as watcher:
        yield
        watcher.kill()


def _is_in_foreground() -> bool:
    with suppress(OSError), open("/dev/tty", "rb", buffering=0) as terminal:
        return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    return False


COMMANDS = [
    LocalCommand(
        "run",
        "run a command against a temporary array with fault injection",
        _run,
        _add_arguments,
        epilog=_EPILOG,
        translate=_mark_command,
        replaced_options=VOLUME_SETTING_ADVICE,
    )
]
