"""Invariants that are checked at the end of each cycle, after recovery and without load."""

import os
import re
from pathlib import Path

from target.testing.harness.processes import ChildProcess
from tests.chaos.pairs.stage import Stage
from tests.chaos.pairs.volumes import SITES
from tests.chaos.pairs.writers import VolumeUnderTest

DESCRIPTORS_MAX = 48
"""Limit on the open file descriptors of an idle process. An array normally has up to about 35."""
_BAD_LINE = re.compile(r"Traceback|internal error|never retrieved|never awaited|RuntimeWarning| CRITICAL ")
_BAD_LINES_MAX = 5


class Logs:
    """Incremental scanner of the array and shim logs."""

    def __init__(self) -> None:
        self._read: dict[Path, int] = {}

    def check(self, stage: Stage) -> list[str]:
        """Return new log lines that indicate a bug, such as tracebacks (at most five per log)."""
        found = []
        for log in (child.log for child in stage.children()):
            with log.open("rb") as file:
                file.seek(self._read.get(log, 0))
                text = file.read()
            self._read[log] = self._read.get(log, 0) + len(text)
            bad = [line for line in text.decode(errors="replace").splitlines() if _BAD_LINE.search(line)]
            found += [f"{log.name}: {line}" for line in bad[:_BAD_LINES_MAX]]
        return found


def check_volume(stage: Stage, volume: VolumeUnderTest) -> list[str]:
    """Return violations of the rule that both replicas are identical and contain every acknowledged write."""
    contents = {name: stage.sites[name].content(volume.pair) for name in SITES}
    found = [f"{volume.pair.name} at berlin: {text}" for text in volume.blocks.check(contents["berlin"])[:4]]
    if contents["berlin"] != contents["paris"]:
        size = min(len(content) for content in contents.values())
        at = next((at for at in range(size) if contents["berlin"][at] != contents["paris"][at]), size)
        found.append(f"{volume.pair.name}: the copies differ, first at byte {at}")
    return found


def descriptors(child: ChildProcess) -> int:
    """Return the number of open file descriptors of a process, or 0 if /proc cannot be read."""
    try:
        return len(os.listdir(f"/proc/{child.pid}/fd"))
    except OSError:
        return 0


def check_descriptors(stage: Stage) -> list[str]:
    counts = {child.name: descriptors(child) for child in stage.children()}
    return [f"{name} has {count} open descriptors" for name, count in counts.items() if count > DESCRIPTORS_MAX]
