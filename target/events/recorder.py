"""The event history of an array, and the log handler that fills it. [IO]

The log already has each state change with its cause, so every line of ``RECORDED_LOGGERS`` at level INFO or higher is
an event, whatever ``--log-level`` is. If a process runs several arrays, a context variable selects the history: the
tasks and callbacks of an array inherit it from :meth:`EventHistory.open`.
"""

import asyncio
import logging
import os
import threading
import time
import zlib
from contextvars import ContextVar
from pathlib import Path

from storage_model import __version__
from target.events.event import Event, make_printable, select_events
from target.events.event_log import EventLog

RECORDED_LOGGERS = tuple(
    f"pairvol.{category}" for category in ("array", "join", "link", "management", "pair", "scsi", "witness")
)
"""The loggers whose lines are events. Logins (``pairvol.iscsi``) are too frequent."""
CLOSE_TIMEOUT_SECONDS = 1.0
"""How long a shutdown waits for the last events to be written."""
_CLOSE_POLL_SECONDS = 0.002
_STOPPED, _START_FAILED = "array stopped", "array failed to start"

_current: ContextVar["EventHistory | None"] = ContextVar("history", default=None)


class EventHistory:
    """The events of this array (``local``), and a copy of the peer's events that outlives the loss of that site."""

    def __init__(self) -> None:
        self.site = ""
        """The site name for new events."""
        self.local = EventLog()
        self.peer_copy = EventLog()

    def open(self, state_dir: Path | None, site: str) -> None:
        """Load the stored events, record the start, and record the log lines of this task and its children."""
        self.site = site
        if state_dir is not None:
            self.local = EventLog(state_dir / "events.jsonl")
            self.peer_copy = EventLog(state_dir / "peer-events.jsonl")
        if all(last.text.startswith((_STOPPED, _START_FAILED)) for last in self.local.list_latest(1)):
            self._record_lifecycle(logging.INFO, "array starting", f"version {__version__}")
        else:
            cause = f"the previous run ended in a crash, a kill or a power loss; version {__version__}"
            self._record_lifecycle(logging.WARNING, "array starting after an unclean shutdown", cause)
        _handler.attach(self)
        self.make_current()

    def make_current(self) -> None:
        """Record the log lines of the current task, and of the tasks that it creates from now on, in this history."""
        _current.set(self)

    async def close(self, start_error: BaseException | None = None, *, has_crashed: bool = False) -> None:
        """Record the end of the run, and wait briefly for the files. Does nothing unless the history is open.

        With ``has_crashed`` nothing is recorded, so the next start reports an unclean shutdown.
        """
        if not _handler.detach(self):
            return
        if start_error is not None:
            self._record_lifecycle(logging.ERROR, _START_FAILED, str(start_error) or type(start_error).__name__)
        elif not has_crashed:
            self._record_lifecycle(logging.INFO, _STOPPED, "clean shutdown")
        self.local.close()
        self.peer_copy.close()
        deadline = time.monotonic() + CLOSE_TIMEOUT_SECONDS
        while (self.local.is_writing or self.peer_copy.is_writing) and time.monotonic() < deadline:  # noqa: ASYNC110 - set by a thread
            await asyncio.sleep(_CLOSE_POLL_SECONDS)

    def list_latest(self, count: int) -> list[Event]:
        """Return the latest ``count`` events of both sites, oldest first."""
        return select_events(self.local.list_latest(count) + self.peer_copy.list_latest(count))[-count:]

    def record(self, level: int, category: str, template: str, text: str) -> None:
        """Add an event. ``template`` is the part of ``text`` that is the same for all events of its kind."""
        kind = f"{zlib.crc32(f'{category} {template}'.encode(errors='replace')):08x}"
        level_name = logging.getLevelName(min(level, logging.ERROR)).lower()
        self.local.add(
            Event(os.urandom(8).hex(), time.time(), self.site, level_name, category, kind, make_printable(text))
        )

    def _record_lifecycle(self, level: int, what: str, detail: str) -> None:
        self.record(level, "array", what, f"{what}: {detail}")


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
                    logger.setLevel(self._raised_loggers.pop(logger, logger.level))
            return True

    def emit(self, record: logging.LogRecord) -> None:
        histories = self._histories
        history = histories[0] if len(histories) == 1 else _current.get()  # worker threads have no context
        if history is not None:
            try:
                history.record(record.levelno, record.name.rpartition(".")[2], str(record.msg), record.getMessage())
            except Exception:  # as in every log handler, an error must not reach the caller
                self.handleError(record)


_handler = _HistoryHandler()
