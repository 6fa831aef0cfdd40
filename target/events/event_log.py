"""A bounded list of events, which a background thread copies to a file with one JSON object per line. [IO]

The file is deliberately outside the metadata store and its watchdog. If the disk is full or stalled, events stay in
memory until it recovers; no caller waits, and the array does not isolate itself.

An event is written at once, so it survives a crash of the process. Appends are not flushed, because a flush would
compete with the metadata commits of the failover that it records.
"""

import json
import logging
import os
import threading
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import islice, takewhile
from pathlib import Path

from target.events.event import Event, thin_out

log = logging.getLogger("pairvol.history")

MAX_EVENTS = 5000
"""The size at which the log is thinned out, to ``RECENT_EVENTS + OLDER_EVENTS``."""
RECENT_EVENTS = 1000
"""The number of latest events that are always kept."""
OLDER_EVENTS = 3000
RETRY_SECONDS = 5.0
_MAX_FILE_BYTES = 32 << 20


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
                self._events, self._needs_rewrite = {each.id: each for each in kept}, True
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
        has_failed = is_last = False
        while not is_last:
            with self._changed:
                if has_failed:
                    self._changed.wait_for(lambda: self._is_closed, RETRY_SECONDS)
                self._changed.wait_for(lambda: self._is_closed or self._unwritten or self._needs_rewrite)
                is_last, is_rewrite, count = self._is_closed, self._needs_rewrite, self._unwritten
                events = self.events if is_rewrite else self.list_latest(count)
                self._needs_rewrite, self._unwritten = False, 0
            try:
                if events:
                    (_replace_file if is_rewrite else _append_to_file)(path, events)
                has_failed = False
            except OSError as error:
                with self._changed:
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
    temporary = path.with_suffix(".new")
    try:
        with open(temporary, "wb", opener=_open_private) as file:
            file.write(_encode(events))
            file.flush()
            os.fsync(file.fileno())
        temporary.replace(path)
    finally:
        temporary.unlink(missing_ok=True)


def _read_events(path: Path) -> list[Event]:
    """Return the events in the file. Damaged lines are skipped, because the history must never prevent a start."""
    events = []
    try:
        with open(path, "rb", opener=_open_private) as file:
            file.seek(max(0, os.fstat(file.fileno()).st_size - _MAX_FILE_BYTES))
            for line in file:
                with suppress(ValueError, RecursionError):
                    events.append(Event.from_json(json.loads(line)))
    except FileNotFoundError:
        pass
    except OSError as error:
        log.warning("%s: cannot read: %s; earlier events are missing from the history", path, error.strerror)
    return events
