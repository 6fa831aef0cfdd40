"""The start of Linux hosts: ``.venv/bin/python -m scripts.benchmark.linux_hosts``.

Each round times a setup from nothing to its first use, with a warm cache. The memory of a host is the part of its RAM
that it has touched, including its page cache. The exit status is 1 if a goal is missed.
"""

import argparse
import compileall
import math
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from statistics import mean, median

from pairvol.testing import LinuxCluster, LinuxHost, LinuxNetwork, start_array
from storage_model.options.sizes import format_bytes
from target.testing.harness.processes import ROOT

type _Setup = Callable[[], AbstractContextManager[Sequence[LinuxHost]]]


@contextmanager
def _host_with_disk(kernel: str = "user-mode") -> Iterator[Sequence[LinuxHost]]:
    with start_array() as array, LinuxNetwork() as network:
        host = network.add_host(kernel=kernel)
        host.attach(array.url)
        yield [host]


@contextmanager
def _cluster() -> Iterator[Sequence[LinuxHost]]:
    with (
        tempfile.TemporaryDirectory() as directory,
        LinuxNetwork() as network,
        closing(LinuxCluster(network, Path(directory), files="/srv/shop")) as cluster,
    ):
        yield cluster.nodes


_SETUPS: dict[str, tuple[_Setup, float]] = {
    "host": (_host_with_disk, 5.0),
    "cluster": (_cluster, 30.0),
    "qemu": (partial(_host_with_disk, "debian"), math.inf),
}
"""Each setup, with its goal in seconds."""


def _measure_memory(host: LinuxHost) -> int:
    """Return the bytes of the host's RAM that are allocated, plus the kernel process's own anonymous memory."""
    process = Path("/proc", str(host.prepare().pid))
    ram = 0
    for file in process.glob("fd/*"):
        with suppress(FileNotFoundError):  # the kernel opens and closes others all the time
            ram = max(ram, file.stat().st_blocks * 512 * ("(deleted)" in str(file.readlink())))
    status = dict(line.split(":") for line in (process / "status").read_text().splitlines())
    return ram + int(status["RssAnon"].split()[0]) * 1024


def _run_round(setup: _Setup) -> tuple[float, float]:
    """Return the seconds until the setup is ready, and the bytes of memory per host."""
    started_at = time.monotonic()
    with setup() as hosts:
        return time.monotonic() - started_at, mean(map(_measure_memory, hosts))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=list(_SETUPS), help="measure one setup")
    parser.add_argument("--rounds", type=int, default=3, help="runs per figure (default: %(default)s)")
    options = parser.parse_args()

    # As pip does. In a checkout without bytecode, each host would compile the shim and the agents again.
    for package in "initiator_shim", "storage_model", "target":
        compileall.compile_dir(ROOT / package, quiet=1)

    is_missed = False
    for name in [options.only] if options.only else _SETUPS:
        setup, goal = _SETUPS[name]
        _run_round(setup)  # fills the caches
        times, sizes = zip(*(_run_round(setup) for _ in range(options.rounds)), strict=True)
        rounds = ", ".join(f"{each:.1f}" for each in times)
        memory = format_bytes(median(sizes))
        print(f"{name}: ready in {median(times):.1f} s (median of {rounds}; goal {goal:g}); {memory} per host")
        is_missed |= median(times) > goal
    sys.exit(is_missed)


if __name__ == "__main__":
    main()
