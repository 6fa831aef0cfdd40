"""The search for the power cuts after which a program's files are wrong. [IO]

1. Each host creates the file system, and runs the setup in it.
2. The workload runs twice, each time on a copy of that file system on an array that records the writes. In one run, the
   journal is committed after each step, which exposes names without their data. That could make a forgotten fsync of a
   directory harmless, so the other run has no such commits.
3. The hosts share the crash states of both runs. They mount each, and run the check unless another state had the same
   files and marks.
"""

import os
import re
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Literal, NamedTuple, Self

from storage_model.errors import UserError
from storage_model.shell import format_command
from target.assembly.config_source import ConfigSource
from target.command_framework.array_options import parse_array_arguments
from target.testing.array import IscsiArray
from target.testing.crash.disk import DIRECTORY, OWN_DISK, SIZE_BYTES
from target.testing.crash.report import CrashFailure, CrashReport, CrashUnsafe, Tree, compare_trees
from target.testing.crash.worker_client import StateDamaged, WorkerClient
from target.testing.crash_states import CrashState
from target.testing.linux.commands import CommandLine, StrPath, list_arguments
from target.testing.linux.host import RUN_SECONDS, LinuxHost

FS_PACKAGES = {"ext4": "e2fsprogs", "xfs": "xfsprogs", "btrfs": "btrfs-progs"}
SECTOR_SIZES = (512, 1024, 2048, 4096)
_MKFS_OPTIONS = {
    "ext4": "-qF -b 4096 -E assume_storage_prezeroed=1",  # or the kernel would write inode tables during the workload
    "xfs": "-qf -s size={sector}",
    "btrfs": "-qf",
}
_PROGRESS_SECONDS = 0.2
_UNKNOWN_COMMAND = re.compile(r"^bash: line \d+: .*: command not found$", re.MULTILINE)
_NUMBER = re.compile(r"\b[0-9a-f]+\b|\d+")

type FsName = Literal["ext4", "xfs", "btrfs"]
type _Key = tuple[str, int]
"""The digests of a state's files and of its marks."""
type ShowProgress = Callable[[str, int, int], None]
"""Gets the activity, and the states that are done and that there are, or 0 and 0."""


@dataclass(frozen=True, kw_only=True)
class CrashTest:
    """The arguments of :func:`assert_crash_safe`. Raises UserError if one is invalid."""

    run: CommandLine
    check: CommandLine
    setup: CommandLine = ""
    fs: FsName = "ext4"
    mount_options: str = ""
    sector: int = 4096
    limit: int = 5000
    timeout: float = RUN_SECONDS
    keep: StrPath | None = None

    def __post_init__(self) -> None:
        if not (self.run and self.check):
            raise UserError("the workload or the check is empty", fix="give a command for each")
        if self.fs not in FS_PACKAGES:
            raise UserError(f"the file system must be one of {', '.join(FS_PACKAGES)}, and not {self.fs!r}")
        if self.sector not in SECTOR_SIZES:
            raise UserError(f"the sector must have 512, 1024, 2048 or 4096 bytes, and not {self.sector!r}")
        if not (isinstance(self.limit, int) and self.limit > 0):
            raise UserError(f"the limit must be at least 1 state, and not {self.limit!r}")
        if not (isinstance(self.timeout, int | float) and 0 < self.timeout < threading.TIMEOUT_MAX):
            raise UserError(f"the timeout must be a positive number of seconds, and not {self.timeout!r}")
        if self.keep is not None and any(Path(self.keep).glob("failure-*")):
            pattern = Path(self.keep, "failure-*")
            raise UserError(f"{pattern} has the files of an earlier run", fix="delete those, or give another directory")


class _Run(NamedTuple):
    """One run of the workload. ``first`` and ``last`` lack no write, and may be missing from a sample of ``states``."""

    states: Sequence[CrashState]
    first: CrashState
    last: CrashState


class _Verdict(NamedTuple):
    problem: str
    """Empty if the state has passed."""
    output: str


class CrashSearch:
    """The execution of ``test`` in ``hosts``, as a context manager. Raises UserError unless it finds a verdict."""

    def __init__(self, hosts: Sequence[LinuxHost], test: CrashTest, show_progress: ShowProgress) -> None:
        if not hosts or not all(isinstance(host, LinuxHost) for host in hosts):
            raise UserError("a crash test needs one Linux host or several", fix="pass linux_host() as first argument")
        self._hosts = hosts
        self._test = test
        self._show_progress = show_progress
        self._workers: dict[LinuxHost, WorkerClient] = {}
        self._pids: dict[WorkerClient, int] = {}
        self._verdicts: dict[_Key, _Verdict | None] = {}  # None during the check
        self._keys: dict[CrashState, _Key] = {}
        self._state_count = 0
        self._failed_states: list[CrashState] = []

        self._exit_stack = ExitStack()
        self._threads = self._exit_stack.enter_context(ThreadPoolExecutor(len(hosts), "crash test"))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._exit_stack.close()  # the workers end first, and with them the calls in the threads

    def find_failures(self) -> CrashReport:
        test = self._test
        if test.keep is not None:
            Path(test.keep).mkdir(parents=True, exist_ok=True)  # now, so that an error cannot cost the result
        for host in self._hosts:
            self._show_progress("booting", 0, 0)
            worker = WorkerClient(host, test.fs, test.mount_options, test.timeout)
            self._workers[host] = self._exit_stack.enter_context(closing(worker))
        self._run_in_all("running the setup", self._set_up)

        recorded: dict[bool, _Run] = {}
        kinds = iter([True, False])
        self._run_in_all(
            "running the workload", lambda each: recorded.update((k, self._record(each, k)) for k in kinds)
        )
        runs = [recorded[True], recorded[False]]
        self._run_in_all("checking the files without a power cut", partial(self._require_pass, runs))

        started_at = time.monotonic()
        self._state_count = sum(len(run.states) for run in runs)
        states = iter([state for run in runs for state in run.states])
        self._run_in_all("checking states", partial(self._check_states, states))
        seconds = time.monotonic() - started_at

        is_sample = any(len(run.states) == test.limit for run in runs)
        self._require_change(recorded[True])
        failures = [self._explain(number, *group) for number, group in enumerate(self._group_failures(runs), 1)]
        return CrashReport(test.fs, self._state_count, len(self._verdicts), seconds, is_sample, failures)

    def open_shell(self) -> None:
        """Run a shell on this process's terminal, in the first state of the first failure."""
        worker = self._workers[self._hosts[0]]
        worker.show(self._failed_states[0])
        enter = "nsenter", f"--target={self._pids[worker]}", "--mount", f"--wdns={DIRECTORY}"
        worker.host.shell([*enter, "env", f"PROJECT={os.getcwd()}", "bash"])

    def _run_in_all(self, activity: str, work: Callable[[WorkerClient], None]) -> None:
        pending = {self._threads.submit(work, worker) for worker in self._workers.values()}
        while pending:
            self._show_progress(activity, len(self._keys), self._state_count)
            done, pending = wait(pending, _PROGRESS_SECONDS, FIRST_EXCEPTION)
            for future in done:
                future.result()

    def _set_up(self, worker: WorkerClient) -> None:
        test = self._test
        mkfs = f"mkfs.{test.fs}"
        if worker.host.run([mkfs, "-V"], check=False).returncode:
            fix = f'give it packages=["{FS_PACKAGES[test.fs]}"]'
            raise UserError(f"host {worker.host.name} has no working {mkfs}", fix=fix)

        self._pids[worker] = worker.call("format", [mkfs, *_MKFS_OPTIONS[test.fs].format(sector=test.sector).split()])
        if test.setup:
            _require_success("the setup", self._judge(*worker.call("run", list_arguments(test.setup))))

    def _record(self, worker: WorkerClient, has_commits: bool) -> _Run:
        test = self._test
        options = ["--portal=127.0.0.1:0,1", f"--volume={SIZE_BYTES},physical={test.sector}", "--allow-faults"]
        with IscsiArray(ConfigSource.from_options(parse_array_arguments(options))) as array:
            device = worker.host.attach(array.url)
            try:
                worker.call("mount_copy", device)
                with array.record_writes() as log:
                    outcome = worker.call("run_workload", list_arguments(test.run), has_commits, on_mark=log.mark)
            finally:
                with suppress(UserError):  # the host has stopped, which the call has reported
                    node = format_command("iscsiadm --mode node --targetname {}", array.iqn)
                    worker.host.run(f"{node} --logout; {node} --op delete", check=False)

        _require_success("the workload", self._judge(*outcome))
        return _Run(list(log.crash_states(test.limit)), *log.get_ends())

    def _require_pass(self, runs: Sequence[_Run], worker: WorkerClient) -> None:
        """Raise UserError if the check fails in this host after a whole run, which no power cut can explain."""
        for run in runs:
            worker.show(run.last)
            _require_success("even without a power cut, the check", self._run_check(worker, run.last))

    def _require_change(self, run: _Run) -> None:
        worker = self._workers[self._hosts[0]]
        if len({worker.show(run.first), worker.show(run.last), *(self._keys[state][0] for state in run.states)}) == 1:
            raise UserError("the workload changes no file in its directory", fix="give it relative paths to write to")

    def _check_states(self, states: Iterator[CrashState], worker: WorkerClient) -> None:
        for state in states:
            try:
                key = worker.show(state), hash(tuple(state.marks))
            except StateDamaged as error:
                key = error.problem, 0
                self._verdicts[key] = _Verdict("the file system is damaged", error.problem)

            if key not in self._verdicts:
                self._verdicts[key] = None
                self._verdicts[key] = self._run_check(worker, state)
            self._keys[state] = key

    def _run_check(self, worker: WorkerClient, state: CrashState) -> _Verdict:
        marks = "".join(f"{mark}\n" for mark in state.marks)
        return self._judge(*worker.call("run", list_arguments(self._test.check), marks))

    def _judge(self, status: int | None, output: str) -> _Verdict:
        if status is None:
            return _Verdict(f"killed after {self._test.timeout:g} s", output)
        return _Verdict(f"signal {-status}" if status < 0 else f"exit {status}" if status else "", output)

    def _group_failures(self, runs: Sequence[_Run]) -> list[tuple[_Run, CrashState, _Verdict, int]]:
        """Return the first state of each group, with its run and the group's size. Numbers and hashes may differ."""
        groups: dict[tuple[str, str], list[tuple[_Run, CrashState, _Verdict]]] = {}
        for run in runs:
            for state in run.states:
                if (verdict := self._verdicts[self._keys[state]]) and verdict.problem:
                    likeness = verdict.problem, _NUMBER.sub("#", verdict.output)
                    groups.setdefault(likeness, []).append((run, state, verdict))
        return [(*group[0], len(group)) for group in groups.values()]

    def _explain(self, number: int, run: _Run, state: CrashState, verdict: _Verdict, count: int) -> CrashFailure:
        self._show_progress("comparing the files of the failures", 0, 0)
        self._failed_states.append(state)
        worker = self._workers[self._hosts[0]]
        differences: tuple[list[str], list[str]] = [], []
        kept = None
        with suppress(StateDamaged):  # the verdict says that the state cannot be mounted
            old, new, tree = (_list_files(worker, each) for each in (run.first, run.last, state))
            differences = compare_trees(tree, old, new)
            kept = None if self._test.keep is None else _keep(worker, Path(self._test.keep, f"failure-{number}"))
        return CrashFailure(count, *verdict, str(state.marks[-1]) if state.marks else None, *differences, kept)


def _require_success(subject: str, verdict: _Verdict) -> None:
    """Raise UserError for a failed command, or for a typo in a condition, which bash only mentions."""
    if verdict.problem or _UNKNOWN_COMMAND.search(verdict.output):
        is_missing = verdict.problem in ("", "exit 127")
        fix = 'start a program of your working directory as "$PROJECT"/NAME, or add its Debian package' * is_missing
        raise UserError(": ".join(filter(None, (f"{subject} fails", verdict.problem, verdict.output))), fix=fix)


def _list_files(worker: WorkerClient, state: CrashState) -> Tree:
    worker.show(state)
    tree: Tree = worker.call("list_files")
    return tree


def _keep(worker: WorkerClient, destination: Path) -> str:
    """Copy the files of the mounted state to this machine."""
    copy = f"{OWN_DISK}/crash-state"
    worker.call("run", ["sh", "-c", 'rm -rf "$0"; cp -a . "$0"', copy])  # it copies all that is readable
    worker.host.copy_out(copy, destination)
    return str(destination)


def assert_crash_safe(
    *hosts: LinuxHost,
    run: CommandLine,
    check: CommandLine,
    setup: CommandLine = CrashTest.setup,
    fs: FsName = CrashTest.fs,
    mount_options: str = CrashTest.mount_options,
    sector: int = CrashTest.sector,
    limit: int = CrashTest.limit,
    timeout: float = CrashTest.timeout,
    keep: StrPath | None = None,
) -> CrashReport:
    """Run ``check`` in each state in which a power cut during ``run`` could have left a directory.

    The arguments are the options of ``pairvol crash``. Each of the ``hosts`` uses one processor. Raises CrashUnsafe if
    a state fails, and UserError if the setup or the workload fails, or the check does without a power cut.
    """
    __tracebackhide__ = True
    test = CrashTest(
        run=run, check=check, setup=setup, fs=fs, mount_options=mount_options,
        sector=sector, limit=limit, timeout=timeout, keep=keep,
    )  # fmt: skip
    with CrashSearch(hosts, test, lambda *_: None) as search:
        report = search.find_failures()
    if report.failures:
        raise CrashUnsafe(report)
    return report
