"""The short view of events: one line for each thing that happened.

The view omits steps, merges the reports of one change from both sites and from several pairs, and then counts the
repetitions of each line. It relies on the marks of the logging calls (``storage_model.event_marks``), and so shows an
event without marks in full.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterator, Sequence
from dataclasses import replace
from math import inf

from storage_model.errors import list_names
from target.api.commands.events import Event

MERGE_SECONDS = 2.0
"""The longest time between two reports of one change. If the sites' clocks differ by more, each site has its line."""
REPEAT_SECONDS = 120.0
"""The longest pause between two repetitions that share a line. It exceeds the usual intervals of cluster software."""


def summarize(events: Sequence[Event]) -> list[Event]:
    """Return the short view of ``events``, which are ordered by time.

    A merged event has the time and the ID of its first report, and its sites as ``a, b``.
    """
    return _count_repetitions([_merge(reports) for reports in _group(events)])


class LiveSummary:
    """The short view of events that arrive in batches.

    A line is held back for one batch, because the other site's report or the end of a command may be in the next one.
    An attempt that a host keeps repeating is returned only once. ``shown`` are the lines of the earlier events.
    """

    def __init__(self, shown: Sequence[Event] = ()) -> None:
        self._held: list[Event] = []
        self._attempted_at: dict[Hashable, float] = {}
        for line in shown:
            self._note_if_new(line)

    def add(self, events: Sequence[Event]) -> list[Event]:
        """Take the next batch, which may be empty, and return the lines that are now due."""
        held_ids = {event.id for event in self._held}
        lines = _group(sorted([*self._held, *events], key=lambda event: event.time))

        # A new line that precedes a held one is due as well, to keep the order.
        due_count = 0
        for count, reports in enumerate(lines, 1):
            if any(event.id in held_ids for event in reports):
                due_count = count

        self._held = [event for reports in lines[due_count:] for event in reports]
        return list(filter(self._note_if_new, map(_merge, lines[:due_count])))

    def _note_if_new(self, line: Event) -> bool:
        if _is_turning_point(line):
            self._attempted_at.clear()
        if not line.is_attempt:
            return True
        key = _identify_line(line)
        is_new = line.time - self._attempted_at.get(key, -inf) > REPEAT_SECONDS
        self._attempted_at[key] = line.last_time or line.time
        return is_new


def _identify_line(line: Event) -> Hashable:
    return line.site, line.level, line.text


def _is_turning_point(line: Event) -> bool:
    """Return True for a tiebreak or a failure of a pair. The attempts after it are the hosts' reaction to it."""
    return line.category == "pair" and line.level != "info"


def _count_repetitions(lines: Sequence[Event]) -> list[Event]:
    """Merge each line into the previous equal one, if it follows that directly or is an attempt.

    A state that changes and changes back therefore keeps its lines, and their order. No attempt is merged across a
    turning point.
    """
    counted: list[Event] = []
    latest: dict[Hashable, int] = {}  # the index of each kind of line
    for line in lines:
        key = _identify_line(line)
        index = latest.get(key)
        if index is not None and (line.is_attempt or index == len(counted) - 1):
            first = counted[index]
            if line.time - (first.last_time or first.time) <= REPEAT_SECONDS:
                counted[index] = replace(first, count=first.count + line.count, last_time=line.time)
                continue
        if _is_turning_point(line):
            latest.clear()
        latest[key] = len(counted)
        counted.append(line)
    return counted


def _omit_steps(events: Sequence[Event]) -> Iterator[Event]:
    """Yield the events that are not steps. The start of a command is a step only once the command has ended."""
    ended_jobs = {event.job for event in events if not event.is_step}
    for event in events:
        is_running = bool(event.job) and event.job not in ended_jobs
        if not event.is_step or is_running or event.level != "info":
            yield event


def _group(events: Sequence[Event]) -> list[list[Event]]:
    """Return the reports that belong to each line of the view.

    A line says that each of its sites has reported each of its objects. The objects are therefore joined first, site
    by site, and the sites are then joined only if they have the same objects.
    """
    lines = [[event] for event in _omit_steps(events)]
    lines = _join(lines, lambda reports: reports[0].site)
    return _join(lines, lambda reports: frozenset(event.object_name for event in reports), is_across_sites=True)


def _join(
    lines: Sequence[list[Event]], get_scope: Callable[[list[Event]], Hashable], *, is_across_sites: bool = False
) -> list[list[Event]]:
    """Join the lines that have the same change and the same scope, and that begin within ``MERGE_SECONDS``."""
    joined: list[list[Event]] = []
    indexes: defaultdict[Hashable, list[int]] = defaultdict(list)  # those of the lines of each change and scope
    latest: dict[tuple[str, str], int] = {}  # the index of the latest line of each site and object
    first_recent = 0  # the index of the first line that is recent enough for a merge

    for reports in lines:
        while first_recent < len(joined) and reports[0].time - joined[first_recent][0].time > MERGE_SECONDS:
            first_recent += 1

        # A report joins no line up to the previous one of its site and object. Their changes thus stay in order, and
        # a change that happens twice has two lines.
        sources = [(event.site, event.object_name) for event in reports]
        first_allowed = max(first_recent, *(latest.get(source, -1) + 1 for source in sources))
        if is_across_sites and reports[0].is_local:  # a change of its own, which must not move before another line
            first_allowed = max(first_allowed, len(joined) - 1)

        candidates = indexes[_identify_change(reports[0]), get_scope(reports)]
        position = bisect_left(candidates, first_allowed)
        if position == len(candidates):
            candidates.append(len(joined))
            joined.append([])
        joined[candidates[position]] += reports
        latest |= dict.fromkeys(sources, candidates[position])

    return joined


def _identify_change(event: Event) -> Hashable:
    """Return a key that is equal for the reports of one change."""
    return event.brief or event.text, event.level, event.object_type


def _merge(reports: Sequence[Event]) -> Event:
    first = reports[0]
    sites = sorted({event.site for event in reports if event.site})

    text = first.brief or first.text
    if first.object_type:
        names = list_names(sorted({name for event in reports for name in event.object_name.split(", ")}))
        text = f"{first.object_type} {names}: {text}"
    if first.is_local and len(sites) > 1:
        text += " (at each site)"
    return replace(first, site=", ".join(sites), text=text, object_type="", object_name="", brief="")
