"""The lines of a report, and their reduction to those that matter.

A Linux host checks its paths every few seconds, and udev reads each disk after each change. The latest lines alone
would therefore show nothing else. The reduction has three steps:

1. Repeated queries join their first line, as long as nothing else happens. A query with a known result loses weight.
2. Adjacent equal lines become one *run*. In a long report, they may differ in their blocks.
3. Each weight gets a share of the report, so that a flood of one kind cannot push out another.
"""

import math
from bisect import bisect_right
from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass, replace
from enum import IntEnum
from itertools import groupby

MAX_LINES = 60
SLOW_SECONDS = 0.5
"""The duration from which a line shows when it has ended, even if nothing else has happened meanwhile."""
_LAST_LINES = 10
_USUAL_LINES = 25


class Weight(IntEnum):
    """The claim of a line to a place in the short report."""

    DETAIL = 0
    """None: only the whole log has the line."""
    ROUTINE = 1
    """A query without news, such as a path check."""
    MINOR = 2
    """A read, a write or a login that has succeeded."""
    CHANGE = 3
    """Any other command that has succeeded."""
    FENCING = 4
    """A change of reservations, or task management."""
    NOTABLE = 5
    """An event, an error, or a command that has waited."""


_SHARES = {Weight.NOTABLE: 25, Weight.FENCING: 10, Weight.CHANGE: 10, Weight.MINOR: 5}
"""The number of different lines that each weight is sure to get, besides the last lines."""


@dataclass(frozen=True, slots=True)
class Line:
    """A command or an event at the Unix time ``time``. ``place`` is its site, port or host."""

    time: float
    place: str
    text: str
    blocks: str = ""
    cdb: bytes = b""
    end_time: float = 0.0
    """The end of a command, which is infinite while it is in flight. It is 0 for an event."""
    weight: Weight = Weight.NOTABLE
    query: Hashable = None
    """For a request that changes nothing, a value that is equal whenever the same session repeats it."""

    @property
    def seconds(self) -> float:
        """The duration of a command that has ended, and otherwise 0."""
        return self.end_time - self.time if 0 < self.end_time < math.inf else 0.0

    @property
    def is_slow(self) -> bool:
        return self.seconds >= SLOW_SECONDS

    def __str__(self) -> str:
        place = f"[{self.place}] " if self.place else ""
        cdb = f"[{self.cdb.hex(' ')}]" if self.cdb else ""
        return "  ".join(filter(None, (place + self.text, self.blocks, cdb)))


def shorten(all_lines: Iterable[Line]) -> list[str]:
    """Format at most ``MAX_LINES`` of the lines in order, with the seconds since the first, and mark each gap."""
    lines = sorted((line for line in all_lines if line.weight), key=lambda line: line.time)
    folds = _fold_queries(lines)
    runs = _join_runs(folds, lambda line: (_identify(line), line.blocks))
    if len(runs) > _USUAL_LINES:
        runs = _join_runs(folds, _identify)
    shown = _select(runs)

    times = [line.time for line in lines]
    formatted = []
    for is_shown, indexes in groupby(range(len(runs)), key=shown.__contains__):
        section = [runs[index] for index in indexes]
        if is_shown:
            formatted += [f"{run[0].time - times[0]:7.3f}  {_merge(run, times)}" for run in section]
        else:
            formatted.append(f"{'...':>7}  omitted lines: {sum(map(len, section))}")
    return formatted


def _join_runs(folds: Sequence[Sequence[Line]], identify: Callable[[Line], Hashable]) -> list[list[Line]]:
    return [
        sorted((line for fold in adjacent for line in fold), key=lambda line: line.time)
        for _, adjacent in groupby(folds, key=lambda fold: identify(fold[0]))
    ]


def _identify(line: Line) -> Hashable:
    """Return a value that is equal for the repetitions of a line, which may access other blocks."""
    return line.place, line.text, line.is_slow, b"" if line.blocks else line.cdb


def _fold_queries(lines: Sequence[Line]) -> list[list[Line]]:
    """Return each line with its repetitions. A query is repeated only until a change, an event or a new result."""
    folds: list[list[Line]] = []
    open_folds: dict[Hashable, list[Line]] = {}
    results: dict[Hashable, Hashable] = {}  # the latest of each query

    for line in lines:
        identity = _identify(line)
        previous = results.get(line.query)
        weight = line.weight
        if line.query is None or previous not in (None, identity):
            open_folds.clear()
            if line.query is not None:  # such as a path that has recovered
                weight = max(weight, Weight.MINOR)
        elif previous is not None:
            weight = Weight.ROUTINE

        fold = open_folds.get((identity, line.cdb))
        if fold is None:
            folds.append(fold := [])
        fold.append(line if weight is line.weight else replace(line, weight=weight))
        if line.query is not None:
            results[line.query] = identity
            open_folds[identity, line.cdb] = fold
    return folds


def _select(runs: Sequence[Sequence[Line]]) -> set[int]:
    """Return the indexes of the runs to show."""
    latest_first = range(len(runs) - 1, -1, -1)
    weights = [max(line.weight for line in run) for run in runs]
    shown = set(latest_first[:_LAST_LINES])

    for weight, share in _SHARES.items():
        different: dict[Hashable, int] = {}
        for index in latest_first:
            if weights[index] is weight:
                different.setdefault(_identify(runs[index][0]), index)
        shown.update([index for index in different.values() if index not in shown][:share])

    # Unused shares go to the other changes and errors, and then to the latest reads and writes.
    for candidates, limit in (
        ([index for index in latest_first if weights[index] >= Weight.CHANGE], MAX_LINES),
        ([index for index in latest_first if weights[index] >= Weight.MINOR][:_USUAL_LINES], MAX_LINES),
        (latest_first, _USUAL_LINES),
    ):
        shown.update([index for index in candidates if index not in shown][: max(limit - len(shown), 0)])
    return shown


def _merge(run: Sequence[Line], times: Sequence[float]) -> Line:
    """Return one line for a run, with the CDB of its last. ``times`` has the start of each line of the report."""
    last = run[-1]
    text = last.text
    blocks = last.blocks
    if len(run) > 1:
        text += f" ({len(run)} times)"
        if any(each.blocks != blocks for each in run):
            blocks = f"the last at {blocks}"

    # The lines are in the order of their start, so a result can depend on a line below it.
    if waited := [each for each in run if each.is_slow or _is_overtaken(each, times)]:
        longest = max(each.seconds for each in waited)
        end = max(each.end_time for each in waited) - times[0]
        text += f"; took {'up to ' * (len(run) > 1)}{longest:.3f} s, until {end:.3f}"
    return replace(last, text=text, blocks=blocks)


def _is_overtaken(line: Line, times: Sequence[float]) -> bool:
    """Return True for a command during which another line has started."""
    following = bisect_right(times, line.time)
    return following < len(times) and times[following] < line.end_time < math.inf
