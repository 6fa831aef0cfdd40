"""systemd integration: readiness notification and journal-aware logging. [IO]"""

import logging
import os
import socket

from storage_model.errors import UserError
from storage_model.process.log_rate_limit import limit_library_log
from storage_model.quoting import escape_controls

_SYSLOG_PRIORITIES = {logging.DEBUG: 7, logging.INFO: 6, logging.WARNING: 4, logging.ERROR: 3, logging.CRITICAL: 2}
"""The syslog priorities, which the journal parses from a ``<N>`` line prefix (sd-daemon(3))."""


def sd_notify(state: str) -> None:
    """Send a state such as ``READY=1`` to the service manager, if any (sd_notify(3)). Raises UserError."""
    address = os.environ.get("NOTIFY_SOCKET", "")
    if not address:
        return
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as manager:
            manager.sendto(state.encode(), "\0" + address[1:] if address.startswith("@") else address)
    except OSError as error:
        raise UserError(
            f"NOTIFY_SOCKET {address}: {error.strerror}", fix="unset NOTIFY_SOCKET unless systemd starts this process"
        ) from None


def configure_logging(level: str, *, always: logging.Logger | None = None) -> None:
    """Send log messages of severity ``level`` or higher, and all of the logger ``always``, to standard error.

    Each message starts with a timestamp. If standard error is connected to the systemd journal, which adds its own
    timestamps, each message starts with its syslog priority instead.
    """
    handler = logging.StreamHandler()
    handler.setLevel(level.upper())  # the array's event history lowers the level of some loggers
    plain = "%(levelname)s %(name)s: %(message)s"
    handler.setFormatter(_JournalFormatter(plain) if _is_journal(2) else _OneLineFormatter(f"%(asctime)s {plain}"))
    logging.basicConfig(level=level.upper(), handlers=[handler])
    limit_library_log(logging.getLogger("asyncio"))

    if always is not None and not always.handlers:
        unfiltered = logging.StreamHandler()
        unfiltered.setFormatter(handler.formatter)
        unfiltered.addFilter(lambda record: record.levelno < handler.level)  # the other handler prints the rest
        always.addHandler(unfiltered)
        always.setLevel(logging.DEBUG)


def is_service() -> bool:
    """Return whether this process runs as a systemd service, whose standard output is a log."""
    return _is_journal(1) or bool(os.environ.get("NOTIFY_SOCKET"))


def _is_journal(descriptor: int) -> bool:
    """Return whether the descriptor is connected to the journal ($JOURNAL_STREAM in systemd.exec(5))."""
    try:
        status = os.fstat(descriptor)
    except OSError:
        return False
    return os.environ.get("JOURNAL_STREAM") == f"{status.st_dev}:{status.st_ino}"


class _OneLineFormatter(logging.Formatter):
    """A formatter with which no value in a message can forge a line. Only a traceback has further lines."""

    def formatMessage(self, record: logging.LogRecord) -> str:
        return escape_controls(super().formatMessage(record))


class _JournalFormatter(_OneLineFormatter):
    def format(self, record: logging.LogRecord) -> str:
        priority = _SYSLOG_PRIORITIES.get(record.levelno, 5)
        return "\n".join(f"<{priority}>{line}" for line in super().format(record).splitlines())
