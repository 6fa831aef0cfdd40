"""The event history of an array: a bounded list of events in a file, and the log handler that fills it. [IO]

The file has one JSON object per line, and is deliberately outside the metadata store and its watchdog. If the disk is
full or stalled, events stay in memory until it recovers; no caller waits, and the array does not isolate
itself.

An event is written at once, so it survives a crash of the process. Appends are not flushed, because a flush would
compete with the metadata commits of the failover that it records.

The log already has each state change with its cause, so every line of ``RECORDED_LOGGERS`` at level INFO or higher is
an event, whatever ``--log-level`` is. If a process runs several arrays, the running event loop selects the history. If
they share a loop, a context variable does, which their tasks and callbacks inherit from :meth:`EventHistory.open`.
"""

import asyncio
import json
import logging
import os
import re
import threading
import time
import zlib
from collections import Counter
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from contextlib import suppress
from contextvars import ContextVar
from itertools import islice, takewhile
from pathlib import Path
from typing import Any, Unpack

from storage_model.event_marks import EventMarks
from storage_model.process.atomic_files import write_atomically
from storage_model.process.version import VERSION
from target.api.commands.events import Event

_WITHOUT_DIGITS = str.maketrans("", "", "0123456789")

log = logging.getLogger("pairvol.history")

MAX_EVENTS = 5000
"""The size at which the log is thinned out, to ``RECENT_EVENTS + OLDER_EVENTS``."""
RECENT_EVENTS = 1000
"""The number of latest events that are always kept."""
OLDER_EVENTS = 3000
RETRY_SECONDS = 5.0
_MAX_FILE_BYTES = 32 << 20

RECORDED_LOGGERS = tuple(
    f"pairvol.{category}" for category in ("array", "join", "link", "management", "pair", "scsi", "witness")
)
"""The loggers whose lines are events. Logins (``pairvol.iscsi``) are too frequent."""
CLOSE_TIMEOUT_SECONDS = 1.0
"""How long a shutdown waits for the last events to be written."""
_CLOSE_POLL_SECONDS = 0.002
_STOPPED = "array stopped"
_START_FAILED = "array failed to start"

_current: ContextVar[EventHistory | None] = ContextVar("history", default=None)


def select_events(events: Sequence[Event], since: float = 0.0, names: Collection[str] = ()) -> list[Event]:
    """Return the events from the Unix time ``since`` on, oldest first.

    If ``names`` is not empty, an event must have one of them as its site, its category or a word of its text.
    """
    selected = [event for event in events if event.time >= since]
    if names:
        word = re.compile(rf"(?<![\w.-])(?:{'|'.join(map(re.escape, names))})(?![\w-]|\.\w)")
        selected = [each for each in selected if each.site in names or each.category in names or word.search(each.text)]
    return sorted(selected, key=lambda event: event.time)


def thin_out(events: Sequence[Event], count: int) -> list[Event]:
    """Return ``count`` of the ``events``, in their order. The oldest repetitions of frequent events are dropped first.

    Each kind gets a fair share, so a client that provokes one message with varying text displaces no other message.
    Within a kind, each text gets a fair share, so a flapping link does not displace the state changes of a failover.
    """
    newest_first = range(len(events) - 1, -1, -1)
    by_text = _interleave(newest_first, lambda index: events[index].text.translate(_WITHOUT_DIGITS))
    by_kind = _interleave(by_text, lambda index: events[index].kind)
    return [events[index] for index in sorted(by_kind[:count])]


def _interleave(items: Sequence[int], key: Callable[[int], Hashable]) -> list[int]:
    """Reorder ``items`` round-robin: the first item of each key, then the second of each key, and so on."""
    seen: Counter[Hashable] = Counter()

    def count_occurrence(item: int) -> int:
        seen[group := key(item)] += 1
        return seen[group]

    return sorted(items, key=count_occurrence)


class EventLog:
    """The events of one site, in the order of their arrival. All methods are thread-safe.

    If ``path`` is None, the events are only in memory. Only the constructor blocks.
    """

    def __init__(self, path: Path | None = None) -> None:
        self._path = path
        self._changed = threading.Condition()  # reentrant, and never held during I/O
        self._events = {} if path is None else {event.id: event for event in _read_events(path)}
        self.cursor = next(reversed(self._events), "")
        """The ID of the event that was last passed to :meth:`add`, even if the log already had it."""
        self._unwritten = 0  # the number of latest events that the file lacks
        self._needs_rewrite = False
        self._is_closed = False
        self._writer: threading.Thread | None = None

    @property
    def events(self) -> list[Event]:
        with self._changed:
            return list(self._events.values())

    def list_latest(self, count: int) -> list[Event]:
        with self._changed:
            return list(islice(reversed(self._events.values()), count))[::-1]

    def list_after(self, event_id: str) -> list[Event]:
        """Return the events after the one with this ID, or all events if the log does not have that one."""
        with self._changed:
            return list(takewhile(lambda event: event.id != event_id, reversed(self._events.values())))[::-1]

    def add(self, event: Event) -> None:
        """Append an event, unless the log already has it or is closed."""
        with self._changed:
            self.cursor = event.id
            if self._is_closed or event.id in self._events:
                return
            self._events[event.id] = event
            self._unwritten += 1

            if len(self._events) > MAX_EVENTS:
                events = list(self._events.values())
                kept = thin_out(events[:-RECENT_EVENTS], OLDER_EVENTS) + events[-RECENT_EVENTS:]
                self._events = {each.id: each for each in kept}
                self._needs_rewrite = True

            # A thread writes the file, so that no caller waits for a full or stalled disk.
            if self._path is not None and self._writer is None:
                with suppress(RuntimeError):  # out of threads; the next event tries again
                    writer = threading.Thread(target=self._run_writer, args=(self._path,), name="events", daemon=True)
                    writer.start()
                    self._writer = writer
            self._changed.notify()

    def close(self) -> None:
        """Accept no more events. The thread makes one more attempt to write, and ends."""
        with self._changed:
            self._is_closed = True
            self._changed.notify()

    @property
    def is_writing(self) -> bool:
        """True until the thread has ended."""
        return self._writer is not None and self._writer.is_alive()

    def _run_writer(self, path: Path) -> None:
        """Write new events to the file until the log is closed, and retry after errors. Runs in its own thread.

        Events are appended, unless the log has been thinned out. The whole file is then replaced.
        """
        has_failed = is_last = False
        while not is_last:
            with self._changed:
                if has_failed:
                    self._changed.wait_for(lambda: self._is_closed, RETRY_SECONDS)
                self._changed.wait_for(lambda: self._is_closed or self._unwritten or self._needs_rewrite)

                is_last = self._is_closed
                is_rewrite = self._needs_rewrite
                count = self._unwritten
                events = self.events if is_rewrite else self.list_latest(count)
                self._needs_rewrite = False
                self._unwritten = 0

            # The lock is not held during I/O, because add() would then wait for the disk.
            try:
                if events:
                    write = _replace_file if is_rewrite else _append_to_file
                    write(path, events)
                has_failed = False
            except OSError as error:
                with self._changed:  # return the work for the next attempt
                    self._needs_rewrite |= is_rewrite
                    self._unwritten += count
                if not (has_failed or is_last):
                    log.warning("%s: cannot write: %s; new events are kept in memory; retrying", path, error.strerror)
                has_failed = True


def _open_private(path: str, flags: int) -> int:
    return os.open(path, flags | os.O_NOFOLLOW, 0o600)


def _encode(events: Iterable[Event]) -> bytes:
    return "".join(f"{json.dumps(event.as_json())}\n" for event in events).encode()


def _append_to_file(path: Path, events: Sequence[Event]) -> None:
    with open(path, "a+b", opener=_open_private) as file:
        size = file.tell()
        is_torn = size and os.pread(file.fileno(), 1, size - 1) != b"\n"
        file.write((b"\n" if is_torn else b"") + _encode(events))


def _replace_file(path: Path, events: Sequence[Event]) -> None:
    with write_atomically(path) as file:
        file.write(_encode(events))


def _read_events(path: Path) -> list[Event]:
    """Return the events in the file. Damaged lines are skipped, because the history must never prevent a start."""
    events = []
    try:
        with open(path, "rb", opener=_open_private) as file:
            file.seek(max(0, os.fstat(file.fileno()).st_size - _MAX_FILE_BYTES))
            for line in file:
                with suppress(ValueError):
                    events.append(Event.decode(line))
    except FileNotFoundError:
        pass
    except OSError as error:
        log.warning("%s: cannot read: %s; earlier events are missing from the history", path, error.strerror)
    return events


class EventHistory:
    """The events of this array (``local``), and a copy of the peer's events that outlives the loss of that site."""

    def __init__(self) -> None:
        self.site = ""
        """The site name for new events."""
        self.local = EventLog()
        self.peer_copy = EventLog()
        self.loop: asyncio.AbstractEventLoop | None = None
        """The event loop of the array, once the history is open."""
        self.has_crashed = False

    def open(self, state_dir: Path | None, site: str) -> None:
        """Load the stored events, record the start, and record the log lines of this task and its children."""
        self.site = site
        self.loop = _find_running_loop()
        if state_dir is not None:
            self.local = EventLog(state_dir / "events.jsonl")
            self.peer_copy = EventLog(state_dir / "peer-events.jsonl")
        clean_ends = _make_kind("array", _STOPPED), _make_kind("array", _START_FAILED)
        if all(last.kind in clean_ends for last in self.local.list_latest(1)):
            self._record_lifecycle(logging.INFO, "array starting", f"version {VERSION}")
        else:
            cause = f"the previous run ended in a crash, a kill or a power loss; version {VERSION}"
            self._record_lifecycle(logging.WARNING, "array starting after an unclean shutdown", cause)
        _handler.attach(self)
        self.make_current()

    def make_current(self) -> None:
        """Record the log lines of the current task, and of the tasks that it creates from now on, in this history."""
        _current.set(self)

    def crash(self) -> None:
        """Record nothing more, so that the next start reports an unclean shutdown. For tests.

        A killed process is silent. Until :meth:`close`, the array therefore logs only errors.
        """
        self.has_crashed = True
        self.local.close()
        self.peer_copy.close()
        self.make_current()

    async def close(self, start_error: BaseException | None = None) -> None:
        """Record the end of the run, and wait briefly for the files. Does nothing unless the history is open."""
        if not _handler.detach(self):
            return

        if start_error is not None:
            self._record_lifecycle(logging.ERROR, _START_FAILED, str(start_error) or type(start_error).__name__)
        else:
            self._record_lifecycle(logging.INFO, _STOPPED, "clean shutdown")

        self.local.close()
        self.peer_copy.close()
        deadline = time.monotonic() + CLOSE_TIMEOUT_SECONDS
        while (self.local.is_writing or self.peer_copy.is_writing) and time.monotonic() < deadline:  # noqa: ASYNC110 - set by a thread
            await asyncio.sleep(_CLOSE_POLL_SECONDS)

    def list_latest(self, count: int) -> list[Event]:
        """Return the latest ``count`` events of both sites, oldest first."""
        return select_events(self.local.list_latest(count) + self.peer_copy.list_latest(count))[-count:]

    def record(self, level: int, category: str, template: str, text: str, **marks: Unpack[EventMarks]) -> None:
        """Add an event that is not logged. ``template`` is the part of ``text`` that all events of its kind share."""
        self.local.add(_build_event(time.time(), self.site, level, category, template, text, marks))

    def _record_lifecycle(self, level: int, what: str, detail: str) -> None:
        self.record(level, "array", what, f"{what}: {detail}", is_local=True)


def make_event(record: logging.LogRecord, site: str) -> Event:
    """Return the event for a log line of ``site``, with the marks that the logging call gave as ``extra``."""
    category = record.name.rpartition(".")[2]
    marks = {name: getattr(record, name) for name in EventMarks.__annotations__ if hasattr(record, name)}
    return _build_event(record.created, site, record.levelno, category, str(record.msg), record.getMessage(), marks)


def get_current_site() -> str:
    """Return the site name of the array whose event loop or context the caller runs in, or ""."""
    # A thread without a loop may be a test's, which does not belong to the only array that the test has left running.
    history = _current.get() if _find_running_loop() is None else _handler.find_current()
    return "" if history is None else history.site


def _build_event(
    when: float, site: str, level: int, category: str, template: str, text: str, marks: Mapping[str, Any]
) -> Event:
    level_name = logging.getLevelName(min(level, logging.ERROR)).lower()
    kind = _make_kind(category, template)
    event = Event(os.urandom(8).hex(), when, site, level_name, category, kind, text, **marks)
    event.validate()
    return event


def _find_running_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


def _make_kind(category: str, template: str) -> str:
    return f"{zlib.crc32(f'{category} {template}'.encode(errors='replace')):08x}"


class _HistoryHandler(logging.Handler):
    """The process's one handler on ``RECORDED_LOGGERS``. It is installed while any history is open."""

    def __init__(self) -> None:
        super().__init__(logging.INFO)
        self._histories: tuple[EventHistory, ...] = ()
        self._raised_loggers: dict[logging.Logger, int] = {}  # with their previous levels
        self._attach_lock = threading.Lock()

    def attach(self, history: EventHistory) -> None:
        with self._attach_lock:
            self._histories += (history,)
            for logger in map(logging.getLogger, RECORDED_LOGGERS):
                logger.addHandler(self)
                logger.addFilter(self._should_log)
                if not logger.isEnabledFor(logging.INFO):
                    self._raised_loggers[logger] = logger.level
                    logger.setLevel(logging.INFO)

    def detach(self, history: EventHistory) -> bool:
        """Stop recording in ``history``. Return False if it was not attached."""
        with self._attach_lock:
            if history not in self._histories:
                return False
            self._histories = tuple(each for each in self._histories if each is not history)
            if not self._histories:
                for logger in map(logging.getLogger, RECORDED_LOGGERS):
                    logger.removeHandler(self)
                    logger.removeFilter(self._should_log)
                    logger.setLevel(self._raised_loggers.pop(logger, logger.level))
            return True

    def find_current(self) -> EventHistory | None:
        """Return the history of the only array that the caller can belong to, or else that of its context."""
        loop = _find_running_loop()  # None in a worker thread, which has no context either
        candidates = [each for each in self._histories if loop is None or each.loop is loop]
        return candidates[0] if len(candidates) == 1 else _current.get()

    def _should_log(self, record: logging.LogRecord) -> bool:
        """Return False for a line with which a crashed array would report the release of its resources."""
        history = self.find_current()
        is_silent = history is not None and history.has_crashed and history in self._histories
        return not is_silent or record.levelno >= logging.ERROR

    def emit(self, record: logging.LogRecord) -> None:
        if (history := self.find_current()) is not None:
            try:
                history.local.add(make_event(record, history.site))
            except Exception:  # as in every log handler, an error must not reach the caller
                self.handleError(record)


_handler = _HistoryHandler()
