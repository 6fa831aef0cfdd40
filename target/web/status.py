"""The status document behind the web UI and the metrics. [IO]"""

import logging
import time
from collections import deque
from typing import Any

from storage_model.nexus import ITNexus
from storage_model.protocol.pair_json import pair_as_json
from target.array import Array

MAX_EVENTS = 200
_UNRESTRICTED_NEXUS = ITNexus("", bytes(6))
"""A nexus that no access rule applies to, so that the report includes every logical unit."""


class EventLog(logging.Handler):
    """A log handler that keeps the latest MAX_EVENTS lines for the web UI."""

    def __init__(self) -> None:
        super().__init__(logging.INFO)
        self.events: deque[dict[str, object]] = deque(maxlen=MAX_EVENTS)

    def emit(self, record: logging.LogRecord) -> None:
        event = {"time": record.created, "level": record.levelname.lower(), "text": record.getMessage()}
        self.events.append(event)


_CAPTURED_LOGGERS = "pairvol.array", "pairvol.link", "pairvol.pair", "pairvol.witness"


def start_event_log() -> EventLog:
    """Start capturing the array, link, pair and witness loggers, and return the handler."""
    event_log = EventLog()
    for name in _CAPTURED_LOGGERS:
        logging.getLogger(name).addHandler(event_log)
    return event_log


def stop_event_log(event_log: EventLog) -> None:
    for name in _CAPTURED_LOGGERS:
        logging.getLogger(name).removeHandler(event_log)


def build_status(array: Array, event_log: EventLog) -> dict[str, Any]:
    """Return the status as a JSON object.

    ``link`` is null without a peer; pairs have the keys of ``pairctl --json``.
    """
    pairs = [
        {"lun": lun, **pair_as_json(status)}
        for lun, unit in sorted(array.units.items())
        if (status := unit.pair.status() if unit.pair is not None else unit.offline and unit.offline.status)
    ]
    link = None if array.peer is None else {"peer": array.peer.link.hello.peer_serial, "up": array.peer.link.is_up}
    return {
        "array": array.report(_UNRESTRICTED_NEXUS).as_json(),
        "link": link,
        "witness": {
            "usable": array.peer is not None and array.peer.is_witness_responding,
            "endpoints": array.witness.endpoint_states,
        },
        "pairs": pairs,
        "events": list(event_log.events),
        "now": time.time(),
    }
