"""``pairvol crash``: a check of a program's files after each power cut that could have interrupted it. [IO]"""

import argparse
import json
import os
import sys
import time
from dataclasses import asdict, fields

from storage_model.errors import UserError
from target.command_framework.command import LocalCommand
from target.runtime.output.blocks import Bar
from target.runtime.output.streams import LiveOutput

_DESCRIPTION = """\
Run a workload in a directory of a Linux host, and then run a check in each state in which a power cut could have left
that directory. This needs no root. Each command is a script for bash -e, with your working directory in $PROJECT."""
_EPILOG = """\
examples:
  pairvol crash --run 'echo 2 >new; mv new version' \\
    --check 'test ! -e version || grep -x 2 version'
  pairvol crash --setup '"$PROJECT"/app init' --run '"$PROJECT"/app save' \\
    --check '"$PROJECT"/app verify'

exit status:
  0  the check passes in every state
  1  the check fails in a state
  2  invalid options; the host, the setup or the workload fails; or the check fails without a power cut"""
_MAX_HOSTS = 4
_LOG_SECONDS = 10.0
"""The time between two lines of progress, if those cannot replace each other."""


def _add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--setup", metavar="COMMAND", help="create the files from before the workload, which count as durable")
    add("--run", metavar="COMMAND", required=True, help="the workload; each line of its standard output is a mark")
    add("--check", metavar="COMMAND", required=True, help="fail if the files are wrong; its input has the marks")
    add("--fs", choices=("ext4", "xfs", "btrfs"), help="the file system (default: ext4)")
    add("--mount-options", metavar="OPTION[,...]", help="its options, such as data=writeback,noatime")
    add("--sector", type=int, metavar="BYTES", help="the size of a write that the disk cannot tear (default: 4096)")
    add("--limit", type=int, metavar="N", help="check a sample if a run has more states (default: 5000)")
    add("--timeout-seconds", dest="timeout", type=float, metavar="S", help="the limit of each command (default: 120)")

    add = parser.add_argument_group("results").add_argument
    add("--keep", metavar="DIR", help="copy the files of each failure's first state to DIR/failure-N")
    add("--shell", action="store_true", help="open a shell in that state of the first failure")
    add("--json", action="store_true", help="print the result as a JSON object")

    add = parser.add_argument_group("Linux host").add_argument
    add("--package", action="append", default=[], metavar="NAME", help="add a Debian package; repeatable")
    add("--kernel", metavar="debian|PATH", help="boot this kernel under QEMU, and not User-Mode Linux")
    add("--memory", metavar="SIZE", help="the host's memory (default: 512MiB)")


class _ProgressBar:
    def __init__(self) -> None:
        self.output = LiveOutput(sys.stderr)
        self._next_line_at = 0.0

    def show(self, activity: str, done: int, total: int) -> None:
        if not total:
            self.output.show([activity])
        elif sys.stderr.isatty() or time.monotonic() >= self._next_line_at:
            self._next_line_at = time.monotonic() + _LOG_SECONDS
            self.output.show([Bar(activity, done / total, f"{done:,} of {total:,}")])


def _run(options: argparse.Namespace) -> int:
    progress = _ProgressBar()
    try:
        return _search(options, progress)
    finally:
        progress.output.erase()


def _search(options: argparse.Namespace, progress: _ProgressBar) -> int:
    # --help imports this module.
    from target.testing.crash.search import FS_PACKAGES, CrashSearch, CrashTest
    from target.testing.linux.network import LinuxNetwork

    given = {name: value for name, value in vars(options).items() if value is not None}
    test = CrashTest(**{each.name: given[each.name] for each in fields(CrashTest) if each.name in given})
    if options.shell and not os.isatty(0):
        raise UserError("--shell needs a terminal", fix="use --keep DIR in a script")

    packages = options.package + [FS_PACKAGES[test.fs]] * (test.fs != "ext4")  # the base system has that of ext4
    hardware = {name: given[name] for name in ("kernel", "memory") if name in given}
    with LinuxNetwork() as network:
        count = min(os.process_cpu_count() or 1, _MAX_HOSTS)
        hosts = [network.add_host(packages=packages, **hardware) for _ in range(count)]
        with CrashSearch(hosts, test, progress.show) as search:
            report = search.find_failures()
            progress.output.erase()
            print(json.dumps(asdict(report), indent=2) if options.json else report, flush=True)

            if options.shell and report.failures:
                print("pairvol: a shell in the first state of failure 1; exit discards it", file=sys.stderr)
                search.open_shell()
    return int(bool(report.failures))


COMMANDS = (
    LocalCommand(
        "crash",
        "find the power cuts after which a program's files are wrong",
        run=_run,
        add_arguments=_add_arguments,
        description=_DESCRIPTION,
        epilog=_EPILOG,
    ),
)
