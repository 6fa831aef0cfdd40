"""The load generators: qemu-img bench, iscsi-perf and ``own_client``. Each run produces one Sample."""

import contextlib
import json
import re
import resource
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from scripts.benchmark.arrays import read_through
from scripts.benchmark.loads import Client, Load
from scripts.benchmark.samples import Pair, Sample
from scripts.benchmark.servers import BenchmarkError, Server, python_command
from scripts.harness.processes import ROOT, die_with_parent

LIMIT_SECONDS = 60.0
"""Time limit for one run. Clients wait indefinitely for a dead server, and libiscsi's also for a busy one."""
_STRIDE = 5
"""The step, in I/O sizes, with which qemu-img approximates random access."""
_PERF_BLOCK = 4096
_BENCH_SECONDS = re.compile(r"^Run completed in ([0-9.]+) seconds\.$", re.MULTILINE)
_PERF_RATE = re.compile(r"iops average (\d+) \(")


@dataclass(frozen=True, slots=True)
class Finished:
    """The output of each client that exited successfully, and the total CPU time of these clients."""

    outputs: tuple[str, ...]
    client_seconds: float


def parse_qemu_img(output: str) -> float:
    """Return the run time in seconds that ``qemu-img bench`` printed, excluding login and logout.

    Raises BenchmarkError if the output has none.
    """
    found = _BENCH_SECONDS.search(output)
    if found is None:
        raise BenchmarkError(f"qemu-img bench: {_last_line(output)}")
    return float(found[1])


def parse_iscsi_perf(output: str) -> float:
    """Return the average IOPS of a whole ``iscsi-perf`` run. Raises BenchmarkError if it is missing or zero."""
    found = _PERF_RATE.findall(output)
    if not found or float(found[-1]) == 0:
        raise BenchmarkError(f"iscsi-perf: {_last_line(output)}")
    return float(found[-1])


def _last_line(output: str) -> str:
    return next((line for line in reversed(re.split(r"[\r\n]+", output)) if line.strip()), "no output")


def operations_for(server: Server, load: Load, seconds: float) -> int:
    """Estimate the number of operations that take ``seconds``, with a trial run that also warms up the server."""
    if load.blocks:  # write the blocks first, so that no server reads holes while another reads data
        run(server, replace(load, write=True, random=False, sessions=1), load.blocks * load.units, seconds)
    trial = run(server, load, _trial(load), min(seconds, 1.0))
    return max(_trial(load), round(trial.rate * seconds))


def _trial(load: Load) -> int:
    """Return the operation count of a trial run, over all sessions: about 0.1 s on an average server."""
    count = 1000 if load.length <= 16384 else 100
    return max(count, 4 * load.depth * load.sessions)


def pairs(
    servers: Sequence[Server], loads: Sequence[Load], counts: Sequence[int], repetitions: int, seconds: float = 1.0
) -> list[Pair]:
    """Alternate between two servers for ``repetitions`` rounds. Index 0 of each sequence is "ours", 1 is "other"."""
    found = []
    for _ in range(repetitions):
        ours, other = (run(*side, seconds) for side in zip(servers, loads, counts, strict=True))
        found.append(Pair(ours, other))
    return found


def run(server: Server, load: Load, count: int, seconds: float = 1.0, *, limit: float = LIMIT_SECONDS) -> Sample:
    """Run ``count`` operations, summed over all sessions. iscsi-perf instead runs for ``seconds``, at least 1."""
    count -= count % load.sessions
    seconds = max(1, round(seconds))
    commands = list(_commands(server, load, count, seconds))
    if not load.write:
        read_through(server.directory)
    server_before, relay_before = server.cpu_seconds(), server.relay_cpu_seconds()
    finished = finish(commands, limit)
    server_seconds = server.cpu_seconds() - server_before
    relay_seconds = server.relay_cpu_seconds() - relay_before
    match load.client:
        case Client.QEMU:
            # The processes start and finish almost together, so the slowest one gives the elapsed time.
            elapsed = max(parse_qemu_img(output) for output in finished.outputs)
        case Client.PERF:
            elapsed = float(seconds)
            count = round(sum(parse_iscsi_perf(output) for output in finished.outputs) * seconds)
        case Client.OWN:
            result = json.loads(finished.outputs[0])
            elapsed, count = float(result["seconds"]), int(result["operations"])
            # The client reports its own CPU time, which excludes Python's startup and the encoding of commands.
            return Sample(count, elapsed, load.length, server_seconds, float(result["cpu"]), relay_seconds)
    return Sample(count, elapsed, load.length, server_seconds, finished.client_seconds, relay_seconds)


def _commands(server: Server, load: Load, count: int, seconds: int) -> Iterator[list[str]]:
    match load.client:
        case Client.OWN:
            yield _own_command(server, load, count)
        case Client.PERF:
            # iscsi-perf counts in logical blocks and aligns random offsets to one block, so it uses the 4 KiB LUN.
            arguments = ["-m", str(load.depth), "-b", str(load.length // _PERF_BLOCK), "-t", str(seconds), "-x", "0"]
            arguments += ["-r"] if load.random else []
            for _ in range(load.sessions):
                yield ["iscsi-perf", *arguments, server.urls[1]]
        case Client.QEMU:
            arguments = ["-c", str(count // load.sessions), "-d", str(load.depth), "-s", str(load.length)]
            arguments += ["-w", "--pattern=90"] if load.write else []
            arguments += ["-S", str(_STRIDE * load.length)] if load.random else []  # no two accesses are adjacent
            for _ in range(load.sessions):
                yield ["qemu-img", "bench", "-f", "raw", "-t", "none", *arguments, server.urls[0]]


def _own_command(server: Server, load: Load, count: int) -> list[str]:
    arguments = ["--length", str(load.length), "--depth", str(load.depth), "--sessions", str(load.sessions)]
    arguments += ["--count", str(count), "--blocks", str(load.blocks)]
    arguments += ["--write"] if load.write else []
    arguments += ["--random"] if load.random else []
    arguments += ["--digests"] if load.digests else []
    return python_command("scripts.benchmark.own_client", *arguments, *server.urls[: load.units])


def finish(commands: Sequence[Sequence[str]], limit: float = LIMIT_SECONDS) -> Finished:
    """Run the commands concurrently until all have exited.

    Raises BenchmarkError if one fails or if they take longer than ``limit`` seconds.
    """
    before, started = _children_seconds(), time.monotonic()
    with contextlib.ExitStack() as cleanup:
        outputs = [Path(cleanup.enter_context(tempfile.NamedTemporaryFile()).name) for _ in commands]
        processes = [cleanup.enter_context(_client(*each)) for each in zip(commands, outputs, strict=True)]
        for process in processes:
            try:
                process.wait(max(0.0, started + limit - time.monotonic()))
            except subprocess.TimeoutExpired:
                raise BenchmarkError(f"{commands[0][0]} did not finish within {limit:g} s") from None
        texts = tuple(output.read_text(errors="replace") for output in outputs)
        for process, command, text in zip(processes, commands, texts, strict=True):
            if process.returncode != 0:
                raise BenchmarkError(f"{command[0]}: exit status {process.returncode}: {_last_line(text)}")
    return Finished(texts, _children_seconds() - before)


@contextlib.contextmanager
def _client(command: Sequence[str], output: Path) -> Iterator["subprocess.Popen[bytes]"]:
    with output.open("wb") as file:
        process = subprocess.Popen(
            command, cwd=ROOT, stdin=subprocess.DEVNULL, stdout=file, stderr=subprocess.STDOUT,
            start_new_session=True, preexec_fn=die_with_parent,
        )  # fmt: skip
    try:
        yield process
    finally:
        if process.poll() is None:
            process.kill()
        process.wait()


def _children_seconds() -> float:
    """Return the CPU time of all exited children. The difference counts only clients, unless a server also exits."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime
