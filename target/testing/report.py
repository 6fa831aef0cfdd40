"""The report of a failed test: the commands of all initiators and the events of all sites, in order. [IO]"""

import logging
import math
import time
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from itertools import groupby
from pathlib import Path

from initiator_shim.command_journal import open_journal
from target.api.commands.events import Event
from target.events.history import get_current_site, make_event
from target.events.summary import summarize
from target.runtime.output.times import TimeForm, format_time
from target.testing.array import IscsiArray
from target.testing.report_lines import Line, list_request_lines

LATEST_LINES = 25
"""The number of last lines that the report always has."""
EARLIER_LINES = 15
"""The number of earlier events, errors and faults that the report also has."""
_MAX_EVENTS = 100_000
_LOGGERS = ("pairvol", "initiator_shim")
_SILENT_LOGGERS = ("pairvol.faults", "pairvol.iscsi", "initiator_shim")
"""The loggers that the report needs, and for which an array's event history does not enable the level INFO."""
_SHIM_LOGGERS = ("initiator_shim", "pairvol.shim")


class Report(logging.Handler):
    """The record of one test, from construction until :meth:`close`.

    It replaces pytest's log sections, unless ``is_log_wanted`` is set, or the user has enabled the level INFO.
    """

    def __init__(self, *, is_log_wanted: bool) -> None:
        super().__init__()
        self._arrays: list[IscsiArray] = []
        self._events: deque[tuple[Event, str]] = deque(maxlen=_MAX_EVENTS)  # with the traceback of each
        self._start = 0.0
        self._setups: list[tuple[float, float]] = []

        self._exit_stack = ExitStack()
        self._sent = self._exit_stack.enter_context(open_journal())
        loggers = [logging.getLogger(name) for name in _LOGGERS]
        for logger in loggers:
            logger.addHandler(self)
            self._exit_stack.callback(logger.removeHandler, self)

        self.replaces_log = not is_log_wanted and not any(logger.isEnabledFor(logging.INFO) for logger in loggers)
        """True as long as pytest's log has no line that the user has asked for, or that is not from pairvol."""
        if self.replaces_log:
            self._enable_info()

    def _enable_info(self) -> None:
        """Enable the level INFO for the report, but not for the root logger's handlers, such as pytest's."""
        for logger in map(logging.getLogger, _SILENT_LOGGERS):
            if not logger.isEnabledFor(logging.INFO):
                self._exit_stack.callback(logger.setLevel, logger.level)
                logger.setLevel(logging.INFO)
        for handler in logging.getLogger().handlers:
            handler.addFilter(self._is_for_root)
            self._exit_stack.callback(handler.removeFilter, self._is_for_root)

    def _is_for_root(self, record: logging.LogRecord) -> bool:
        if record.name.partition(".")[0] in _LOGGERS:
            return record.levelno > logging.INFO
        self.replaces_log = False
        return True

    def close(self) -> None:
        """Stop recording. The report can still be formatted."""
        self._exit_stack.close()
        super().close()

    def watch(self, *arrays: IscsiArray) -> None:
        """Also report the requests that these arrays receive. The fixtures do that for their own."""
        self._arrays += [array for array in arrays if array not in self._arrays]

    def omit_before(self, start: float) -> None:
        """Omit everything before the Unix time ``start`` from the short report."""
        self._start = start

    @contextmanager
    def omitting_setup(self) -> Iterator[None]:
        """Omit the events of the block from the short report, unless the block raises an exception."""
        start = time.time()
        yield
        self._setups.append((start, time.time()))

    def emit(self, record: logging.LogRecord) -> None:
        try:
            site = get_current_site()
            is_shim = record.name.startswith(_SHIM_LOGGERS)
            event = make_event(record, f"{site} shim".strip() if is_shim else site)
            traceback = logging.Formatter().formatException(record.exc_info) if record.exc_info else ""
            self._events.append((event, traceback))
        except Exception:  # as in every log handler, an error must not reach the caller
            self.handleError(record)

    def format_failure(self, make_directory: Callable[[], Path | str]) -> str:
        """Return the short report, and write the whole log to a file that it names. Return "" if nothing happened."""
        requests = list(list_request_lines(list(self._sent), self._arrays))
        whole = self._format_whole(requests)
        if not whole:
            return ""

        try:
            file = Path(make_directory(), "test.log")
            file.write_text("".join(f"{line}\n" for line in whole), encoding="utf-8", errors="backslashreplace")
            last = f"The whole log, of {len(whole)} lines: {file}"
        except OSError as error:
            last = f"The whole log cannot be saved: {error}"
        return "\n".join([*self._format_short(requests), last])

    def _format_short(self, requests: Sequence[Line]) -> list[str]:
        """Return the lines after the setup, without steps, repetitions and routine earlier commands."""
        events = [event for event, _ in list(self._events) if event.level != "debug" and not self._is_setup(event)]
        events.sort(key=lambda event: event.time)
        lines = [self._describe_event(event) for event in summarize(events)]
        lines += [line for line in requests if line.time >= self._start and not line.is_step]
        return _shorten(sorted(lines, key=lambda line: line.time))

    def _format_whole(self, requests: Sequence[Line]) -> list[str]:
        """Return every log line and every request, with the time of day."""
        lines = list(requests)
        for event, traceback in list(self._events):
            line = self._describe_event(event)
            lines.append(replace(line, text=f"{line.text}\n{traceback}".rstrip()))
        lines.sort(key=lambda line: line.time)
        return [f"{format_time(line.time, TimeForm.PRECISE_CLOCK)}  {line}" for line in lines]

    def _is_setup(self, event: Event) -> bool:
        return event.time < self._start or any(start <= event.time <= end for start, end in self._setups)

    def _describe_event(self, event: Event) -> Line:
        level = "" if event.level == "info" else f"{event.level}: "
        return Line(event.time, event.site if len(self._arrays) != 1 else "", level + event.text)


def _shorten(lines: Sequence[Line]) -> list[str]:
    """Format the lines with the seconds since the first. Merge repetitions, and omit early lines beyond the limits."""
    runs = [list(run) for _, run in groupby(lines, key=_identify_repetition)]
    first_latest = max(len(runs) - LATEST_LINES, 0)
    earlier = [index for index in range(first_latest) if not runs[index][0].is_routine]
    shown = {*earlier[-EARLIER_LINES:], *range(first_latest, len(runs))}

    request_times = [line.time for line in lines if line.end_time]
    formatted = []
    for is_shown, indexes in groupby(range(len(runs)), key=shown.__contains__):
        section = [runs[index] for index in indexes]
        if is_shown:
            formatted += [f"{run[0].time - lines[0].time:7.3f}  {_merge(run, request_times)}" for run in section]
        else:
            formatted.append(f"{'...':>7}  omitted lines: {sum(map(len, section))}")
    return formatted


def _identify_repetition(line: Line) -> tuple[object, ...]:
    return line.place, line.text, b"" if line.blocks else line.cdb


def _merge(run: Sequence[Line], request_times: Sequence[float]) -> Line:
    """Return one line for repetitions, with the CDB of the last. ``request_times`` has the start of each request."""
    last = run[-1]
    if len(run) > 1:
        blocks = last.blocks if all(each.blocks == last.blocks for each in run) else f"the last at {last.blocks}"
        last = replace(last, text=f"{last.text} ({len(run)} times)", blocks=blocks)

    # The lines are in the order of their start, so a result can depend on a request that is below it.
    following = bisect_right(request_times, last.time)
    if following < len(request_times) and request_times[following] < last.end_time < math.inf:
        last = replace(last, text=f"{last.text}; took {last.end_time - last.time:.3f} s")
    return last
