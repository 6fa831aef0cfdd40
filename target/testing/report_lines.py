"""The requests of a test as lines of its report. [IO]

A request of a device has the result that the test got, and the port and the faults that the array has recorded for it.
The requests of other initiators, such as QEMU, are as the array has recorded them.
"""

from collections import defaultdict, deque
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from enum import IntEnum

from initiator_shim.command_journal import SentRequest
from initiator_shim.named_commands import decode_fields
from storage_model.nexus import normalise_name
from storage_model.protocol.pair_cdb import SHIM_INITIATOR_NAME
from storage_model.requests import WITHOUT_LUN, RequestKind, identify_command, list_block_ranges, shorten_host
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

    for array in arrays:
        site = array.array.config.site_name if len(arrays) > 1 else ""
        has_ports = len(array.array.server.port_groups.numbers) > 1
        own_requests = [sent for sent in sent_requests if sent.portal.port in array.tcp_ports]

        for request, record in _match_requests(own_requests, array.list_all_requests()):
            port = f"port {record.port}" if has_ports and record is not None else ""
            line = _describe_request(request, record, f"{site} {port}".strip())
            is_step = isinstance(request, RequestRecord) and _is_step(request, line, devices)
            yield replace(line, is_step=is_step)

    # Other targets
    known_ports = {port for array in arrays for port in array.tcp_ports}
    for sent in sent_requests:
        if sent.portal.port not in known_ports:
            yield _describe_request(sent, None, str(sent.portal) if arrays else "")


def _match_requests(
    sent_requests: Sequence[SentRequest], records: Sequence[RequestRecord]
) -> Iterator[tuple[SentRequest | RequestRecord, RequestRecord | None]]:
    """Yield each request as its sender saw it, or else as the array did, together with the array's record if any."""
    waiting: defaultdict[tuple[object, ...], deque[RequestRecord]] = defaultdict(deque)
    for record in records:
        waiting[record.initiator, record.lun, record.full_name, record.cdb.rstrip(b"\0")].append(record)

    # The record of a request is the first equal one that has arrived while the request was in flight.
    for sent in sent_requests:
        lun = None if sent.type in WITHOUT_LUN else sent.lun
        equal = waiting[normalise_name(sent.initiator), lun, sent.full_name, sent.cdb.rstrip(b"\0")]
        while equal and equal[0].time < sent.time:
            record = equal.popleft()
            yield record, record
        has_arrived = bool(equal) and equal[0].time <= sent.end_time
        yield sent, equal.popleft() if has_arrived else None

    for rest in waiting.values():
        yield from ((record, record) for record in rest)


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
    else:
        cdb = request.cdb[: cdb_length(request.cdb[0])] if request.cdb else b""  # without its padding
        parameters = b""
        ranges = [] if request.lba is None else [(request.lba, request.blocks or 0)]

    words = [shorten_host(request.initiator)]
    if request.lun is not None:
        words.append(f"LUN {request.lun}")
    words.append(request.full_name)
    if cdb:
        words += _list_fields(cdb, parameters)

    faults = () if record is None else record.faults
    result = "; fault ".join((request.outcome, *faults))
    text = make_printable(f"{' '.join(words)}: {result}")
    blocks = "".join(f"LBA {lba}+{count}" for lba, count in ranges)
    return Line(request.time, place, text, blocks, cdb, is_routine=result in _ROUTINE_OUTCOMES)


def _list_fields(cdb: bytes, parameters: bytes) -> Iterator[str]:
    """Yield the fields in which commands of one name differ, such as ``fua=1``. Those that are 0 are omitted."""
    command = identify_command(cdb)
    fields = decode_fields(cdb)
    if command.code == OperationCode.PERSISTENT_RESERVE_OUT and len(parameters) == BASIC_LENGTH:
        keys = BASIC_PARAMETER_LIST.parse(parameters)  # REGISTER AND MOVE has them at the same place
        fields |= {"key": keys.key, "action_key": keys.action_key}

    for field, value in fields.items():
        is_first_page = field == "page_code" and fields.get("evpd", True)
        if (value or is_first_page) and field not in _UNLISTED_FIELDS:
            names = _VALUE_NAMES.get((command.family, field), ())
            yield f"{field}={next((each.name for each in names if each == value), value)}"
