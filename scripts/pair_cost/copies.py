"""Measures of a pair's copies: the initial copy against other copy tools, resync under load, and delta resync."""

import json
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from scripts.benchmark import clients, peers
from scripts.benchmark.loads import Client, Load
from scripts.benchmark.samples import Pair
from scripts.benchmark.servers import BenchmarkError, Server, running, wait_for_server
from scripts.harness.processes import free_port
from scripts.pair_cost.sites import P_VOL, S_VOL, Copied, fill, two_sites
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.states import PairState
from storage_model.protocol.pair_cdb import PairOption, PairOut

MEBIBYTE = 1 << 20
SHARES = (0.001, 0.01, 0.1, 1.0)
"""The changed fractions of the volume for which a resync is measured."""
_LIMIT_SECONDS = 300.0
_MEMORY = Path("/dev/shm")


@dataclass(frozen=True, slots=True)
class Rates:
    """The bytes per second of an initial copy, and of another tool that ran directly after it."""

    ours: float
    other: float

    @property
    def ratio(self) -> float:
        return self.ours / self.other


@dataclass(frozen=True, slots=True)
class DeltaResync:
    """The cost of a resync after the fraction ``share`` of the volume had changed."""

    share: float
    changed_bytes: int
    copied: Copied

    @property
    def ratio(self) -> float:
        """Bytes sent per byte changed."""
        return self.copied.sent_bytes / self.changed_bytes


@dataclass(frozen=True, slots=True)
class Copier:
    """A reference tool. ``rate(source, target)`` runs it and returns its bytes per second.

    ``source`` is the P-VOL's backing file, and ``target`` is a file prepared like the S-VOL's. Files created in the
    directory of ``target`` are deleted with the arrays.
    """

    name: str
    rate: Callable[[Path, Path], float]


def initial_copies(
    directory: Path, root: Path, size: int, repetitions: int, other: Copier, *, onto_data: bool = False
) -> list[Rates]:
    """Time the initial copy of a filled, cached volume until it is durable, and then time ``other``.

    The destination is a sparse file. With ``onto_data`` it is already filled, so that no blocks have to be allocated.
    Raises BenchmarkError, also if the programs that ``other`` needs are missing.
    """
    if missing := peers.missing_packages({other.name}):
        raise BenchmarkError(f"tools are missing: apt-get install {' '.join(missing)}")
    rates = []
    for _ in range(repetitions):
        with two_sites(directory, root, size, full=(P_VOL, S_VOL) if onto_data else (P_VOL,)) as sites:
            target = sites.a.directory / "other.img"
            if onto_data:
                fill(target, size)
            else:
                with target.open("wb") as volume:
                    volume.truncate(size)
            copied = sites.copy(PairOut.CREATE, PairOption.OVERWRITE if onto_data else PairOption.NONE)
            rates.append(Rates(copied.sent_bytes / copied.seconds, other.rate(sites.volume_file(), target)))
    return rates


@contextmanager
def in_memory(size: int) -> Iterator[Path]:
    """Yield a tmpfs directory that is large enough for :func:`initial_copies`. Raises BenchmarkError.

    If mounting is permitted, the directory is a new tmpfs with huge pages, comparable to the large folios of ext4 and
    XFS. Otherwise it is in /dev/shm, whose 4 KiB pages halve the speed of file I/O.
    """
    needed = 4 * size
    if not _MEMORY.is_dir() or (free := shutil.disk_usage(_MEMORY).free) < needed:
        raise BenchmarkError(f"{_MEMORY}: {free if _MEMORY.is_dir() else 0} bytes are free, {needed} are needed")
    with tempfile.TemporaryDirectory(prefix="pairvol-copies-", dir=_MEMORY) as directory:
        mounted = _mounted(Path(directory), needed + (64 << 20))
        try:
            yield Path(directory)
        finally:
            if mounted:
                subprocess.run(["umount", "--lazy", directory], check=True)


def _mounted(directory: Path, size: int) -> bool:
    """Try to mount a tmpfs with huge pages on ``directory``. Return True on success."""
    if shutil.which("mount") is None:
        return False
    command = ["mount", "-t", "tmpfs", "-o", f"huge=always,size={size}", "pairvol-copies", str(directory)]
    return subprocess.run(command, capture_output=True, check=False).returncode == 0


def _iperf3_rate(source: Path, target: Path) -> float:
    """Measure one TCP stream on loopback with reno, which like pairvol's loopback connections does not pace."""
    port, log = str(free_port()), target.with_name("iperf3.log")
    with running(["iperf3", "-s", "-1", "--forceflush", "-p", port], log) as server:
        wait_for_server(lambda: "listening" in log.read_text(errors="replace"), server, "iperf3", log)
        client = ["iperf3", "-c", "127.0.0.1", "-p", port, "-t", "2", "-C", "reno", "-J"]
        (output,) = clients.finish([client]).outputs
    return float(json.loads(output)["end"]["sum_received"]["bits_per_second"]) / 8


def _nbdcopy_rate(source: Path, target: Path) -> float:
    """Measure a copy between two NBD servers over TCP, including the final flush, as between two arrays."""
    with ExitStack() as stack:
        urls: list[str] = []
        for file in (source, target):
            server_directory = target.with_name(f"nbdkit-of-{file.name}")
            server_directory.mkdir()
            urls += stack.enter_context(peers.nbdkit(server_directory, file)).urls
        started = time.perf_counter()
        clients.finish([["nbdcopy", "--flush", *urls]])
        return source.stat().st_size / (time.perf_counter() - started)


def _dd_rate(source: Path, target: Path) -> float:
    """Measure a local file copy including the final fsync, which shows the limit of the disk."""
    started = time.perf_counter()
    clients.finish([["dd", f"if={source}", f"of={target}", "bs=1M", "conv=notrunc,fsync", "status=none"]])
    return source.stat().st_size / (time.perf_counter() - started)


IPERF3, NBDCOPY, DD = Copier("iperf3", _iperf3_rate), Copier("nbdcopy", _nbdcopy_rate), Copier("dd", _dd_rate)


def writes_during_resync(
    directory: Path, root: Path, size: int, repetitions: int, count: int
) -> tuple[list[Pair], int]:
    """Time ``count`` 4 KiB host writes at queue depth 32 during a full resync (``ours``) and without (``other``).

    Return the rounds, and the number of rounds in which the resync outlasted the writes.
    """
    load, pairs, longer = Load(4096, 32, write=True, client=Client.OWN), [], 0
    with two_sites(directory, root, size, full=(P_VOL,)) as sites:
        sites.copy(PairOut.CREATE)
        for _ in range(repetitions):
            alone = clients.run(sites.a, load, count)
            sites.control(PairOut.SPLIT)
            _change(sites.a, MEBIBYTE, size // MEBIBYTE)
            sites.control(PairOut.RESYNC)
            pairs.append(Pair(clients.run(sites.a, load, count), alone))
            longer += sites.status().state is PairState.COPY
            sites.until(PairState.PAIR)
    return pairs, longer


def delta_resyncs(directory: Path, root: Path, size: int, shares: Sequence[float] = SHARES) -> Iterator[DeltaResync]:
    """Change each fraction of a sparse volume in evenly spread regions while the pair is split, and time the resync."""
    with two_sites(directory, root, size) as sites:
        sites.copy(PairOut.CREATE)
        for share in shares:
            count = max(1, int(size // REGION_BYTES * share))
            sites.control(PairOut.SPLIT)
            _change(sites.a, REGION_BYTES, count)
            yield DeltaResync(share, count * REGION_BYTES, sites.copy(PairOut.RESYNC))


def _change(array: Server, length: int, count: int) -> None:
    """Write ``length`` bytes to each of ``count`` locations, spread evenly over the paired volume."""
    load = Load(length, 8, write=True, blocks=count, client=Client.OWN)
    clients.run(array, load, count, limit=_LIMIT_SECONDS)
