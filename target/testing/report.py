"""The report of a failed test: the commands of all initiators and the events of all sites, in order. [IO]"""

import logging
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from target.api.commands.events import Event
from target.emulator.control.testbed import Testbed
from target.events.history import get_current_site, make_event
from target.events.summary import summarize
from target.runtime.output.times import TimeForm, format_time
from target.testing.linux.journal import HOST_JOURNAL, SYSTEM_JOURNAL, list_host_lines
from target.testing.report_lines import Line, shorten

if TYPE_CHECKING:
    from target.testing.array import IscsiArray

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
        self._testbeds: list[Testbed] = []
        self._events: deque[tuple[Event, str]] = deque(maxlen=_MAX_EVENTS)  # with the traceback of each
        self._start = time.time()
        self._fixtures: set[tuple[float, float]] = set()
        self._setups: list[tuple[float, float]] = []

        self._exit_stack = ExitStack()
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
        self.watch_testbeds(array._testbed for array in arrays)

    def watch_testbeds(self, testbeds: Iterable[Testbed]) -> None:
        self._testbeds += [testbed for testbed in testbeds if testbed not in self._testbeds]

    def include(self, start: float, end: float) -> None:
        """Also report the commands between two earlier Unix times, during which a fixture of the test was set up."""
        self._fixtures.add((start, end))

    @contextmanager
    def omitting_setup(self) -> Iterator[None]:
        """Omit the commands and events of the block from the short report, unless the block raises an exception."""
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
        # Imported here, because they need pyscsi and the initiator, which would delay each `pairvol run`.
        from initiator_shim.command_journal import JOURNAL
        from target.testing.report_requests import list_request_lines, list_violation_lines

        sent = [request for request in list(JOURNAL) if self._is_of_test(request.time)]
        lines = list(list_request_lines(sent, self._testbeds))
        lines += list_host_lines(
            [each for each in (*HOST_JOURNAL.copy(), *SYSTEM_JOURNAL.copy()) if self._is_of_test(each.time)]
        )
        violations = list(list_violation_lines(self._testbeds))

        # Some violations are found only when an array stops.
        short = [line for line in lines if self._is_of_test(line.time) and not self._is_setup(line.time)]
        short += [line for line in violations if self._is_of_test(line.time)]
        formatted = shorten([*self._summarize_events(), *short])
        if not formatted:
            return ""

        whole = self._format_whole([*lines, *violations])
        try:
            file = Path(make_directory(), "test.log")
            file.write_text("".join(f"{line}\n" for line in whole), encoding="utf-8", errors="backslashreplace")
            last = f"The whole log, of {len(whole)} lines: {file}"
        except OSError as error:
            last = f"The whole log cannot be saved: {error}"
        return "\n".join([*formatted, last])

    def _summarize_events(self) -> list[Line]:
        """Return the events after the setup, without steps, and with one line for both sites' reports of a change."""
        events = [event for event, _ in list(self._events) if event.level != "debug" and not self._is_setup(event.time)]
        events.sort(key=lambda event: event.time)
        return [self._describe_event(event) for event in summarize(events)]

    def _format_whole(self, commands: Sequence[Line]) -> list[str]:
        """Return every log line and every command, with the time of day."""
        lines = [
            replace(line, text=f"{line.text}; took {line.seconds:.4f} s") if line.seconds else line for line in commands
        ]
        for event, traceback in list(self._events):
            line = self._describe_event(event)
            lines.append(replace(line, text=f"{line.text}\n{traceback}".rstrip()))
        lines.sort(key=lambda line: line.time)
        return [f"{format_time(line.time, TimeForm.PRECISE_CLOCK)}  {line}" for line in lines]

    def _is_of_test(self, when: float) -> bool:
        """Return False for the time of an earlier test, whose commands a shared array still has."""
        return when >= self._start or any(start <= when <= end for start, end in self._fixtures)

    def _is_setup(self, when: float) -> bool:
        return any(start <= when <= end for start, end in self._setups)

    def _describe_event(self, event: Event) -> Line:
        level = "" if event.level == "info" else f"{event.level}: "
        return Line(event.time, event.site if len(self._testbeds) != 1 else "", level + event.text)
