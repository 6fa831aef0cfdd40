"""The ordered record of a run's events, available as text and as a digest."""

import hashlib
from collections import Counter
from collections.abc import Callable

from tests.campaigns.simulation.invariants import Invariant

_LINE = 240


class Journal:
    """The events, counters and violations of a run. ``clock`` returns virtual seconds; formatting is lazy."""

    def __init__(self) -> None:
        self.clock: Callable[[], float] = lambda: 0.0
        self.entries: list[tuple[object, ...]] = []
        self.faults: Counter[str] = Counter()
        self.outcomes: Counter[str] = Counter()
        self.violations: list[str] = []
        self.violated_invariant: Invariant | None = None
        self.ended: Callable[[], None] = lambda: None

    def note(self, *what: object) -> None:
        self.entries.append((self.clock(), *what))

    def fault(self, kind: str, *what: object) -> None:
        self.faults[kind] += 1
        self.note("FAULT", kind, *what)

    def violated(self, invariant: Invariant, text: str) -> None:
        """Record that a checker has found a violation of ``invariant``."""
        if not self.violations:
            self.violated_invariant = invariant
        self.failed(text)

    def failed(self, text: str) -> None:
        """Record a failure, such as an exception. The first one ends the run, because later ones would follow it."""
        self.note("VIOLATION", text)
        if not self.violations:
            self.violations.append(text)
            self.ended()

    def digest(self) -> str:
        """Return a hash of the entries except log lines. A seed gives the same digest in every process."""
        state = hashlib.sha256()
        for entry in self.entries:
            if entry[1] != "log":
                state.update(repr(entry).encode())
        return state.hexdigest()

    def tail(self, count: int) -> list[str]:
        """Return the last ``count`` entries as text, omitting network traffic."""
        chosen = [entry for entry in self.entries if entry[1] != "net"]
        lines = (
            f"{entry[0]:10.4f}  {' '.join(str(part) for part in entry[1:])}"
            for entry in chosen[max(0, len(chosen) - count) :]
        )
        return [line[:_LINE] for line in lines]
