"""The requests of a test as lines of its report. [IO]

A request of a device has the result that the test got, and the port and the faults that the array has recorded for it.
The requests of other initiators, such as QEMU, are as the array has recorded them.
"""

import math
from collections import defaultdict, deque
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from enum import IntEnum

from initiator_shim.command_journal import SentRequest
from initiator_shim.named_commands import decode_fields
from storage_model.nexus import normalise_name
from storage_model.protocol.pair_cdb import SHIM_INITIATOR_NAME
from storage_model.requests import RequestKind, identify_command, list_block_ranges, shorten_host
from storage_model.reservations.persistent import ReservationType
from storage_model.standards.scsi_cdb import OperationCode, cdb_length
from storage_model.standards.scsi_log import LogPage
from storage_model.standards.scsi_mode import ModePage
from storage_model.standards.scsi_pages import VpdPage
from storage_model.standards.scsi_persistent_reservation import BASIC_LENGTH, BASIC_PARAMETER_LIST
from target.api.commands.events import make_printable
from target.iscsi.request_history import RequestRecord
from target.testing.array import IscsiArray

_SHIM_SUFFIX = SHIM_INITIATOR_NAME.rpartition("}")[2]
_SESSION_KINDS = (RequestKind.LOGIN, RequestKind.NOP, RequestKind.LOGOUT)
_ROUTINE_OUTCOMES = ("GOOD", "SUCCESS", "PROCESSED", "COMPLETE")
_UNLISTED_FIELDS = ("lba", "blocks", "alloc_len", "parameter_list_length", "evpd", "dbd", "pf")
_VALUE_NAMES: dict[tuple[str, str], Iterable[IntEnum]] = {
    ("INQUIRY", "page_code"): VpdPage,
    ("MODE SENSE", "page_code"): ModePage,
    ("LOG SENSE", "page_code"): LogPage,
    ("PERSISTENT RESERVE OUT", "pr_type"): ReservationType,
}


@dataclass(frozen=True, slots=True)
class Line:
    """A request or an event at the Unix time ``time``. ``place`` is its site or port."""

    time: float
    place: str
    text: str
    blocks: str = ""
    cdb: bytes = b""
    end_time: float = 0.0
    """The end of a request, which is infinite while it is in flight. It is 0 for an event."""
    is_routine: bool = False
    """True for a request that has succeeded without a fault."""
    is_step: bool = False
    """True for a request that a device or a shim has sent by itself. Only the whole log has it."""

    def __str__(self) -> str:
        place = f"[{self.place}] " if self.place else ""
        cdb = f"[{self.cdb.hex(' ')}]" if self.cdb else ""
        return "  ".join(filter(None, (place + self.text, self.blocks, cdb)))


def list_request_lines(sent_requests: Sequence[SentRequest], arrays: Sequence[IscsiArray]) -> Iterator[Line]:
    """Yield one line for each request that a device has sent or an array has received, in no particular order."""
    devices = {normalise_name(sent.initiator) for sent in sent_requests}

    received = [
        (record, _name_place(array, record, arrays)) for array in arrays for record in array.list_all_requests()
    ]
    received.sort(key=lambda each: each[0].time)
    places = {id(record): place for record, place in received}
    session_places = {record.isid: place for record, place in received}  # for a request that has never arrived

    for request, record in _match_requests(sent_requests, [record for record, _ in received]):
        if isinstance(request, RequestRecord):
            line = _describe_request(request, request, places[id(request)])
            yield replace(line, is_step=_is_step(request, line, devices))
        elif record is not None:
            yield _describe_request(request, record, places[id(record)])
        else:
            other_target = str(request.portal) if arrays else ""
            yield _describe_request(request, None, session_places.get(request.isid, other_target))


def _name_place(array: IscsiArray, record: RequestRecord, arrays: Sequence[IscsiArray]) -> str:
    """Return the site and the target port of a request, as far as the test has more than one."""
    site = array.array.config.site_name if len(arrays) > 1 else ""
    port = f"port {record.port}" if len(array.array.server.port_groups.numbers) > 1 else ""
    return f"{site} {port}".strip()


def _match_requests(
    sent_requests: Sequence[SentRequest], records: Sequence[RequestRecord]
) -> Iterator[tuple[SentRequest | RequestRecord, RequestRecord | None]]:
    """Yield each request as its sender saw it, with the array's record if there is one; and each other record."""
    waiting: defaultdict[tuple[object, ...], deque[RequestRecord]] = defaultdict(deque)
    for record in records:
        waiting[_identify(record)].append(record)

    # The record of a request is the first equal one that has arrived while the request was in flight.
    for sent in sent_requests:
        equal = waiting[_identify(sent)]
        while equal and equal[0].time < sent.time:
            yield equal.popleft(), None
        has_arrived = bool(equal) and equal[0].time <= sent.end_time
        yield sent, equal.popleft() if has_arrived else None

    for rest in waiting.values():
        yield from ((record, None) for record in rest)


def _identify(request: SentRequest | RequestRecord) -> tuple[object, ...]:
    """Return the session and the content of a request. The array pads a CDB with zeros."""
    return normalise_name(request.initiator), request.isid, request.full_name, request.cdb.rstrip(b"\0")


def _is_step(record: RequestRecord, line: Line, devices: Collection[str]) -> bool:
    """Return True for a request of a shim without a fault, and for a device's routine login, ping or logout."""
    if record.initiator.endswith(_SHIM_SUFFIX):
        return not record.faults
    return record.initiator in devices and record.kind in _SESSION_KINDS and line.is_routine


def _describe_request(request: SentRequest | RequestRecord, record: RequestRecord | None, place: str) -> Line:
    if isinstance(request, SentRequest):
        cdb = request.cdb
        parameters = request.parameters
        ranges = list_block_ranges(cdb.ljust(16, b"\0"), parameters) if cdb else []
        end_time = request.end_time
    else:
        cdb = request.cdb[: cdb_length(request.cdb[0])] if request.cdb else b""  # without its padding
        parameters = b""
        ranges = [] if request.lba is None else [(request.lba, request.blocks or 0)]
        end_time = math.inf if request.duration is None else request.time + request.duration

    words = [shorten_host(request.initiator)]
    if request.lun is not None:
        words.append(f"LUN {request.lun}")
    words.append(request.full_name)
    if cdb:
        words += _list_fields(cdb, parameters)

    faults = () if record is None else record.faults
    result = "; fault ".join((request.outcome, *faults))
    text = make_printable(f"{' '.join(words)}: {result}")
    blocks = "".join(
        f"LBA {lba} to the end" if lba + count == 1 << 64 else f"LBA {lba}+{count}" for lba, count in ranges
    )
    return Line(request.time, place, text, blocks, cdb, end_time, is_routine=result in _ROUTINE_OUTCOMES)


def _list_fields(cdb: bytes, parameters: bytes) -> Iterator[str]:
    """Yield the fields in which commands of one name differ, such as ``fua=1``. Those that are 0 are omitted."""
    cdb = cdb.ljust(16, b"\0")
    command = identify_command(cdb)
    fields = decode_fields(cdb)
    if command.code == OperationCode.PERSISTENT_RESERVE_OUT and len(parameters) == BASIC_LENGTH:
        keys = BASIC_PARAMETER_LIST.parse(parameters)  # REGISTER AND MOVE has them at the same place
        fields |= {"reservation_key": keys.key, "service_action_reservation_key": keys.action_key}

    for field, value in fields.items():
        is_first_page = field == "page_code" and fields.get("evpd", True)
        if (value or is_first_page) and field not in _UNLISTED_FIELDS:
            names = _VALUE_NAMES.get((command.family, field), ())
            yield f"{field}={next((each.name for each in names if each == value), value)}"
