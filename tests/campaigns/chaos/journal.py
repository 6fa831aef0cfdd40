"""Timestamped event log, counters and violations of a chaos test run."""

import time
from collections import Counter
from pathlib import Path

_VIOLATIONS_MAX = 50


class Journal:
    """Record of one run. ``file`` is line-buffered, so that the log is complete even if the test is killed."""

    def __init__(self, file: Path) -> None:
        self.counts: Counter[str] = Counter()
        self.violations: list[str] = []
        self._file = file.open("a", buffering=1)
        self._began = time.monotonic()

    def note(self, *fields: object) -> None:
        self._file.write(f"{time.monotonic() - self._began:9.3f} {' '.join(map(str, fields))}\n")

    def violated(self, text: str) -> None:
        """Log a violation, and keep it if it is among the first 50. The run ends after the current cycle."""
        self.note("VIOLATION:", text)
        if len(self.violations) < _VIOLATIONS_MAX:
            self.violations.append(text)

    def close(self) -> None:
        self._file.close()
