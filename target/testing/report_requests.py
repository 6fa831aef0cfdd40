"""The requests of a test as lines of its report. [IO]

A request of a device has the result that the test got, and the port and the faults that the array has recorded for it.
The requests of other initiators, such as QEMU, are as the array has recorded them.
"""

import math
import time
from collections import defaultdict, deque
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import replace
from enum import IntEnum

from initiator_shim.command_journal import SentRequest
from initiator_shim.named_commands import decode_fields
from storage_model.nexus import normalise_name
from storage_model.protocol.pair_cdb import SHIM_INITIATOR_NAME
from storage_model.requests import (
    FLUSHES,
    READS,
    WITH_DATA_IN,
    WRITES,
    RequestKind,
    identify_command,
    list_block_ranges,
    shorten_host,
)
from storage_model.reservations.persistent import ReservationType
from storage_model.standards.iscsi_codes import Opcode
from storage_model.standards.scsi_cdb import OperationCode, cdb_length
from storage_model.standards.scsi_log import LogPage
from storage_model.standards.scsi_mode import ModePage
from storage_model.standards.scsi_pages import VpdPage
from storage_model.standards.scsi_persistent_reservation import BASIC_LENGTH, BASIC_PARAMETER_LIST
from storage_model.standards.scsi_sense import SenseKey
from target.api.commands.events import make_printable
from target.emulator.checks.rules import MUST
from target.emulator.control.testbed import Testbed
from target.iscsi.request_history import ABORTED, RequestRecord
from target.testing.report_lines import Line, Weight

_SHIM_SUFFIX = SHIM_INITIATOR_NAME.rpartition("}")[2]
_SESSION_KINDS = (RequestKind.LOGIN, RequestKind.NOP, RequestKind.LOGOUT)
_ROUTINE_OUTCOMES = ("GOOD", "SUCCESS", "PROCESSED", "COMPLETE")
_FENCING_FAMILIES = ("PERSISTENT RESERVE OUT", "RESERVE", "RELEASE", "PAIR CONTROL OUT")
_UNLISTED_FIELDS = ("lba", "blocks", "alloc_len", "parameter_list_length", "evpd", "dbd", "pf")
_VALUE_NAMES: dict[tuple[str, str], Iterable[IntEnum]] = {
    ("INQUIRY", "page_code"): VpdPage,
    ("MODE SENSE", "page_code"): ModePage,
    ("LOG SENSE", "page_code"): LogPage,
    ("PERSISTENT RESERVE OUT", "pr_type"): ReservationType,
}


def list_request_lines(sent_requests: Sequence[SentRequest], testbeds: Sequence[Testbed]) -> Iterator[Line]:
    """Yield one line for each request that a device has sent or an array has received, in no particular order."""
    devices = {normalise_name(sent.initiator) for sent in sent_requests}

    received = [
        (record, _name_place(testbed, testbeds, record.port))
        for testbed in testbeds
        if testbed.faults.history is not None
        for record in list(testbed.faults.history.all_records)
    ]
    received.sort(key=lambda each: each[0].time)
    places = {id(record): place for record, place in received}
    session_places = {record.isid: place for record, place in received}  # for a request that has never arrived

    for request, record in _match_requests(sent_requests, [record for record, _ in received]):
        if isinstance(request, RequestRecord):
            line = _describe_request(request, request, places[id(request)])
            yield replace(line, weight=Weight.DETAIL) if _is_step(request, devices) else line
        elif record is not None:
            yield _describe_request(request, record, places[id(record)])
        else:
            other_target = str(request.portal) if testbeds else ""
            yield _describe_request(request, None, session_places.get(request.isid, other_target))


def list_violation_lines(testbeds: Sequence[Testbed]) -> Iterator[Line]:
    """Yield one line for each rule that an initiator has broken, at the latest time that it did."""
    offset = time.time() - time.monotonic()
    for testbed in testbeds:
        for when, violation in testbed.checks.list_latest() if testbed.checks is not None else ():
            text = f"violation: {replace(violation, initiator=shorten_host(violation.initiator))}"
            # A command with a broken header, or before the login, has no other line.
            header = bytes.fromhex(violation.header)
            is_command = bool(header) and header[0] & 0x3F == Opcode.SCSI_COMMAND
            cdb = header[32 : 32 + cdb_length(header[32])] if is_command else b""
            weight = Weight.NOTABLE if violation.level == MUST else Weight.MINOR
            yield Line(when + offset, _name_place(testbed, testbeds), make_printable(text), cdb=cdb, weight=weight)


def _name_place(testbed: Testbed, testbeds: Sequence[Testbed], port: int | None = None) -> str:
    """Return the site and the target port, as far as the test has more than one."""
    site = testbed.array.config.site_name if len(testbeds) > 1 else ""
    has_ports = port is not None and len(testbed.array.server.port_groups.numbers) > 1
    return f"{site} port {port}".strip() if has_ports else site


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


def _is_step(record: RequestRecord, devices: Collection[str]) -> bool:
    """Return True for a request of a shim without a fault, and for a device's routine login, ping or logout."""
    if record.initiator.endswith(_SHIM_SUFFIX):
        return not record.faults
    is_routine = record.outcome in _ROUTINE_OUTCOMES and not record.faults
    return record.initiator in devices and record.kind in _SESSION_KINDS and is_routine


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

    result = request.outcome
    if record is not None:
        if record.cause and (request is record or record.cause != ABORTED):  # a device knows of its own abort
            result += f"; {record.cause}"
        result = "; fault ".join((result, *record.faults))
    text = make_printable(f"{' '.join(words)}: {result}")
    blocks = "".join(
        f"LBA {lba} to the end" if lba + count == 1 << 64 else f"LBA {lba}+{count}" for lba, count in ranges
    )

    weight, is_query = _classify(request, cdb)
    query = (place, request.initiator, request.isid, request.lun, request.full_name, cdb) if is_query else None
    line = Line(request.time, place, text, blocks, cdb, end_time, weight, query)
    if result in _ROUTINE_OUTCOMES and not line.is_slow:
        return line

    # An operating system finds the features of a disk by trying them.
    is_probe = weight is Weight.ROUTINE and request is record and record.sense == SenseKey.ILLEGAL_REQUEST
    return replace(line, weight=Weight.MINOR if is_probe else Weight.NOTABLE)


def _classify(request: SentRequest | RequestRecord, cdb: bytes) -> tuple[Weight, bool]:
    """Return the weight that a request has if it succeeds, and whether it changes nothing."""
    if request.kind is RequestKind.TASK_MANAGEMENT:
        return Weight.FENCING, False
    if request.kind is not RequestKind.COMMAND:
        is_session_change = request.kind in (RequestKind.LOGIN, RequestKind.LOGOUT)
        return Weight.MINOR if is_session_change else Weight.ROUTINE, True

    command = identify_command(cdb.ljust(2, b"\0"))
    if command in READS or command in WRITES or command in FLUSHES:
        return Weight.MINOR, command in READS
    if command in WITH_DATA_IN or command.code == OperationCode.TEST_UNIT_READY:
        return Weight.ROUTINE, True
    return Weight.FENCING if command.family in _FENCING_FAMILIES else Weight.CHANGE, False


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
