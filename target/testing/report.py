"""The report of a failed test: the commands of all initiators and the events of all sites, in order. [IO]

A command of a device is shown with the result that the test got, and with the site and the faults that the array has
recorded for it. The commands of other initiators, such as QEMU, are shown as the array has recorded them.
"""

import logging
import time
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from datetime import datetime
from itertools import groupby
from pathlib import Path

from initiator_shim.command_journal import SentRequest, open_journal
from storage_model.nexus import normalise_name
from storage_model.protocol.pair_cdb import SHIM_INITIATOR_NAME
from storage_model.requests import WITHOUT_LUN, RequestKind, list_block_ranges, shorten_host
from storage_model.standards.scsi_cdb import cdb_length
from target.api.commands.events import Event, make_printable
from target.events.history import get_current_site, make_event
from target.events.summary import summarize
from target.iscsi.request_history import RequestRecord
from target.testing.array import IscsiArray

LATEST_LINES = 25
"""The number of last lines that the report always has."""
EARLIER_LINES = 15
"""The number of earlier events, errors and faults that the report also has."""
_MAX_EVENTS = 100_000
_LOGGERS = ("pairvol", "initiator_shim")
_SHIM_LOGGERS = ("initiator_shim", "pairvol.shim")
_ROUTINE_OUTCOMES = ("GOOD", "SUCCESS", "PROCESSED", "COMPLETE")
_SESSION_KINDS = (RequestKind.LOGIN, RequestKind.NOP, RequestKind.LOGOUT)
_SHIM_SUFFIX = SHIM_INITIATOR_NAME.rpartition("}")[2]


@dataclass(frozen=True, slots=True)
class _Line:
    """A request or an event. ``place`` is its site or port."""

    time: float
    place: str
    text: str
    blocks: str = ""
    cdb: bytes = b""
    is_routine: bool = False
    """True for a request that has succeeded without a fault."""

    def __str__(self) -> str:
        place = f"[{self.place}] " if self.place else ""
        cdb = f"[{self.cdb.hex(' ')}]" if self.cdb else ""
        return "  ".join(filter(None, (place + self.text, self.blocks, cdb)))


class Report(logging.Handler):
    """The record of one test, from construction until :meth:`close`.

    With ``takes_log``, pairvol's log lines appear nowhere else, unless the user has enabled the level INFO for them.
    """

    def __init__(self, *, takes_log: bool) -> None:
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
        if takes_log and not any(logger.isEnabledFor(logging.INFO) for logger in loggers):
            self._take_log(loggers)

    def _take_log(self, loggers: Sequence[logging.Logger]) -> None:
        """Enable the level INFO, and hide the lines of ``loggers`` from the root logger's handlers, such as pytest's.

        Ending their propagation would not do that, because pytest 9 then adds its handlers to these loggers.
        """
        for logger in loggers:
            self._exit_stack.callback(logger.setLevel, logger.level)
            logger.setLevel(logging.INFO)
        for handler in logging.getLogger().handlers:
            handler.addFilter(_is_foreign)
            self._exit_stack.callback(handler.removeFilter, _is_foreign)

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

    def format_failure(self, choose_file: Callable[[], Path]) -> str:
        """Return the short report, and write the whole log to a file that it names. Return "" if nothing happened."""
        whole = self._format_whole()
        if not whole:
            return ""

        try:
            file = choose_file()
            file.write_text("".join(f"{line}\n" for line in whole), encoding="utf-8")
            last = f"The whole log, of {len(whole)} lines: {file}"
        except OSError as error:
            last = f"The whole log cannot be saved: {error}"
        return "\n".join([*self._format_short(), last])

    def _format_short(self) -> list[str]:
        """Return the lines after the setup, without steps, repetitions and routine earlier commands."""
        events = [event for event, _ in list(self._events) if event.level != "debug" and not self._is_setup(event)]
        events.sort(key=lambda event: event.time)
        lines = [self._describe_event(event) for event in summarize(events)]
        lines += [line for line in self._list_requests(is_complete=False) if line.time >= self._start]
        return _shorten(sorted(lines, key=lambda line: line.time))

    def _format_whole(self) -> list[str]:
        """Return every log line and every request, with the time of day."""
        lines = list(self._list_requests(is_complete=True))
        for event, traceback in list(self._events):
            line = self._describe_event(event)
            lines.append(replace(line, text=f"{line.text}\n{traceback}".rstrip()))
        lines.sort(key=lambda line: line.time)
        return [f"{datetime.fromtimestamp(line.time):%H:%M:%S.%f}  {line}" for line in lines]

    def _is_setup(self, event: Event) -> bool:
        return event.time < self._start or any(start <= event.time <= end for start, end in self._setups)

    def _describe_event(self, event: Event) -> _Line:
        level = "" if event.level == "info" else f"{event.level}: "
        return _Line(event.time, event.site if len(self._arrays) != 1 else "", level + event.text)

    def _list_requests(self, *, is_complete: bool) -> Iterator[_Line]:
        """Yield a line for each request. Without ``is_complete``, omit what devices and shims do by themselves."""
        sent_requests = list(self._sent)
        devices = {normalise_name(sent.initiator) for sent in sent_requests}

        for array in self._arrays:
            own = [sent for sent in sent_requests if sent.portal.port in array.tcp_ports]
            for sent, record in _match_requests(own, array.list_all_requests()):
                line = _describe_request(sent, record, self._name_place(array, record))
                if sent is not None or is_complete or not _is_implied(record, line, devices):
                    yield line

        known_ports = {port for array in self._arrays for port in array.tcp_ports}
        for sent in sent_requests:
            if sent.portal.port not in known_ports:
                yield _describe_request(sent, None, str(sent.portal) if self._arrays else "")

    def _name_place(self, array: IscsiArray, record: RequestRecord | None) -> str:
        """Return the site and the target port of a request, as far as the test has more than one."""
        site = array.array.config.site_name if len(self._arrays) > 1 else ""
        has_ports = len(array.array.server.port_groups.numbers) > 1
        port = f"port {record.port}" if record is not None and has_ports else ""
        return f"{site} {port}".strip()


def _is_foreign(record: logging.LogRecord) -> bool:
    return record.name.partition(".")[0] not in _LOGGERS


def _match_requests(
    sent_requests: Sequence[SentRequest], records: Sequence[RequestRecord]
) -> Iterator[tuple[SentRequest | None, RequestRecord | None]]:
    """Pair each request of a device with the array's record of it. Either can lack its counterpart."""
    waiting: defaultdict[tuple[object, ...], deque[RequestRecord]] = defaultdict(deque)
    for record in records:
        waiting[record.initiator, record.lun, record.full_name, record.cdb.rstrip(b"\0")].append(record)

    for sent in sent_requests:
        lun = None if sent.type in WITHOUT_LUN else sent.lun
        equal = waiting[normalise_name(sent.initiator), lun, sent.full_name, sent.cdb.rstrip(b"\0")]
        while equal and equal[0].time < sent.time:
            yield None, equal.popleft()
        yield sent, equal.popleft() if equal and equal[0].time <= sent.end_time else None

    for rest in waiting.values():
        yield from ((None, record) for record in rest)


def _is_implied(record: RequestRecord | None, line: _Line, devices: Collection[str]) -> bool:
    """Return True for a request of a shim without a fault, and for a device's routine login, ping or logout."""
    assert record is not None
    if record.initiator.endswith(_SHIM_SUFFIX):
        return not record.faults
    return record.initiator in devices and record.kind in _SESSION_KINDS and line.is_routine


def _describe_request(sent: SentRequest | None, record: RequestRecord | None, place: str) -> _Line:
    """Return the line of a request, with the result that the device got, or else with the one that the array sent."""
    request = sent or record
    assert request is not None
    faults = () if record is None else record.faults

    unit = "" if request.lun is None else f" LUN {request.lun}"
    text = f"{shorten_host(request.initiator)}{unit} {request.full_name}: {request.outcome}"
    text += "".join(f"; fault {fault}" for fault in faults)

    # The array pads each CDB to 16 bytes.
    cdb = request.cdb if sent is not None or not request.cdb else request.cdb[: cdb_length(request.cdb[0])]
    ranges = list_block_ranges(cdb.ljust(16, b"\0"), b"") if cdb else []
    if record is not None and record.lba is not None:  # UNMAP has its range in its data
        ranges = [(record.lba, record.blocks or 0)]
    blocks = "".join(f"LBA {lba}+{count}" for lba, count in ranges)

    is_routine = request.outcome in _ROUTINE_OUTCOMES and not faults
    return _Line(request.time, place, make_printable(text), blocks, cdb, is_routine)


def _shorten(lines: Sequence[_Line]) -> list[str]:
    """Format the lines with the seconds since the first. Merge repetitions, and omit early lines beyond the limits."""
    runs = [list(run) for _, run in groupby(lines, key=_identify_repetition)]
    first_latest = max(len(runs) - LATEST_LINES, 0)
    earlier = [index for index in range(first_latest) if not runs[index][0].is_routine]
    shown = {*earlier[-EARLIER_LINES:], *range(first_latest, len(runs))}

    formatted = []
    for is_shown, indexes in groupby(range(len(runs)), key=shown.__contains__):
        section = [runs[index] for index in indexes]
        if is_shown:
            formatted += [f"{run[0].time - lines[0].time:7.3f}  {_merge(run)}" for run in section]
        else:
            formatted.append(f"{'...':>7}  omitted lines: {sum(map(len, section))}")
    return formatted


def _identify_repetition(line: _Line) -> tuple[object, ...]:
    return line.place, line.text, b"" if line.blocks else line.cdb


def _merge(run: Sequence[_Line]) -> _Line:
    """Return one line for repetitions, with the CDB of the last."""
    last = run[-1]
    if len(run) == 1:
        return last
    blocks = last.blocks if all(each.blocks == last.blocks for each in run) else f"the last at {last.blocks}"
    return replace(last, text=f"{last.text} ({len(run)} times)", blocks=blocks)
