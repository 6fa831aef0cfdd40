"""The resources that a program uses, and the check that they do not grow."""

import re
import statistics
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from target.events.history import MAX_EVENTS

GROWTH_LIMITS = {"memory MiB": 8, "threads": 4, "descriptors": 8, "files": 64, "metadata MiB": 0.5, "data MiB": 768}
"""The growth that is tolerated in the second half of a run.

Files and data vary by that much, because snapshots follow the primary site, and failovers add recovery points. If
neither expired, an hour would add over 200 files and 4 GiB.
"""
SIZE_LIMITS = {"events": MAX_EVENTS, "SQLite WAL MiB": 4}
"""The quantities that grow until they reach a limit. SQLite reuses its write-ahead log after each checkpoint."""
_MIB = 1 << 20
_WINDOW = 1 / 3
"""The part of the second half from which each of the two compared medians is taken."""


class Trend(NamedTuple):
    """The medians of a quantity at the start and at the end of the second half of a run."""

    machine: str
    quantity: str
    first: float
    last: float

    @property
    def is_excessive(self) -> bool:
        if self.quantity in SIZE_LIMITS:
            return self.last > SIZE_LIMITS[self.quantity]
        return self.last - self.first > GROWTH_LIMITS[self.quantity]

    def __str__(self) -> str:
        return f"{self.machine} {self.quantity}: {self.first:.4g} -> {self.last:.4g}"


class ResourceHistory:
    """Samples of each quantity, which are also appended to the CSV file ``file``."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._samples: defaultdict[tuple[str, str], list[tuple[float, float]]] = defaultdict(list)

    def add(self, progress: float, machine: str, values: dict[str, float]) -> None:
        """Add samples. ``progress`` is the elapsed part of the run, from 0 to 1."""
        with self._file.open("a") as file:
            for quantity, value in values.items():
                self._samples[machine, quantity].append((progress, value))
                file.write(f"{progress:.4f},{machine},{quantity},{value:.6g}\n")

    def list_trends(self) -> Iterator[Trend]:
        """Yield the trend of each quantity that has samples in both windows."""
        for (machine, quantity), samples in self._samples.items():
            first = [value for progress, value in samples if 0.5 <= progress <= 0.5 + _WINDOW / 2]
            last = [value for progress, value in samples if progress >= 1 - _WINDOW / 2]
            if first and last:
                yield Trend(machine, quantity, statistics.median(first), statistics.median(last))


def measure_process(pid: int) -> dict[str, float]:
    """Return the memory, threads and descriptors of a process. Mapped files, which the kernel evicts, do not count."""
    status = Path(f"/proc/{pid}/status").read_text()
    fields = {name: int(value) for name, value in re.findall(r"^(\w+):\s+(\d+)\b", status, re.MULTILINE)}
    return {
        "memory MiB": (fields["RssAnon"] + fields["VmSwap"]) * 1024 / _MIB,
        "threads": fields["Threads"],
        "descriptors": sum(not _is_open_side_file(link) for link in Path(f"/proc/{pid}/fd").iterdir()),
    }


def _is_open_side_file(link: Path) -> bool:
    """Return whether a descriptor belongs to an existing snapshot, which the quantity ``files`` counts instead."""
    try:
        file = link.readlink()
    except FileNotFoundError:  # closed meanwhile
        return False
    return file.parent.suffix == ".snapshots" and file.exists()


def measure_directory(state: Path) -> dict[str, float]:
    """Return the number and the sizes of the files in a state directory."""
    values = dict.fromkeys(("files", "events", "data MiB", "metadata MiB", "SQLite WAL MiB"), 0.0)
    for path in filter(Path.is_file, state.rglob("*")):
        with suppress(FileNotFoundError):  # an expired snapshot or recovery point
            if path.suffix == ".jsonl":
                values["events"] = max(values["events"], path.read_bytes().count(b"\n"))
            else:
                values[_classify(path)] += path.stat().st_blocks * 512 / _MIB
            values["files"] += 1
    return values


def _classify(path: Path) -> str:
    if path.suffix == ".img" or path.parent.suffix == ".snapshots" or path.parent.name == "packs":
        return "data MiB"
    return "SQLite WAL MiB" if path.name.endswith("-wal") else "metadata MiB"
