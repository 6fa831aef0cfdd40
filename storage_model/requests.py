"""The catalogue of requests that faults match and the request history names: SCSI commands and iSCSI requests."""

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from enum import Enum, IntEnum
from functools import cache
from typing import NamedTuple

from storage_model.errors import UserError, did_you_mean
from storage_model.pair.states import REFUSALS_BY_SENSE
from storage_model.protocol.pair_cdb import PairIn, PairOut
from storage_model.standards import scsi_cdb
from storage_model.standards.named_code import NamedCode
from storage_model.standards.named_code import normalise_words as normalise_words
from storage_model.standards.scsi_cdb import OperationCode, decode_block_cdb
from storage_model.standards.scsi_copy import ExtendedCopy, ReceiveCopyResults
from storage_model.standards.scsi_sanitize import Sanitize
from storage_model.standards.scsi_sense import Sense
from storage_model.standards.scsi_sense_codes import format_sense
from storage_model.standards.scsi_task import TaskFunction


class RequestKind(Enum):
    COMMAND = "SCSI command"
    TASK_MANAGEMENT = "task management function"
    LOGIN = "login"
    NOP = "NOP"
    TEXT = "Text Request"
    LOGOUT = "logout"


class ImplicitStatus(NamedCode):
    """The status that the request history gives a NOP or a Text Request, whose PDUs have no status field."""

    PROCESSED = 0


class RequestType(NamedTuple):
    """A SCSI command, a task management function or another iSCSI request.

    ``name`` is spelled as in the standards, such as ``READ(10)``. ``action`` is the service action of a command whose
    name covers several, such as ``PREEMPT`` for PERSISTENT RESERVE OUT. ``code`` is the operation code or the function.
    """

    kind: RequestKind
    name: str
    action: str = ""
    code: int | None = None
    service_action: int | None = None

    @property
    def family(self) -> str:
        """The name without the CDB length: ``READ`` for ``READ(10)``."""
        return self.name.partition("(")[0]

    def __str__(self) -> str:
        return f"{self.name}/{self.action}" if self.action else self.name


_SERVICE_ACTIONS: dict[int, type[IntEnum]] = {
    OperationCode.SANITIZE: Sanitize,
    OperationCode.PERSISTENT_RESERVE_IN: scsi_cdb.PrInAction,
    OperationCode.PERSISTENT_RESERVE_OUT: scsi_cdb.PrOutAction,
    OperationCode.EXTENDED_COPY: ExtendedCopy,
    OperationCode.RECEIVE_COPY_RESULTS: ReceiveCopyResults,
    OperationCode.SERVICE_ACTION_IN_16: scsi_cdb.ServiceActionIn16,
    OperationCode.MAINTENANCE_IN: scsi_cdb.MaintenanceIn,
    OperationCode.MAINTENANCE_OUT: scsi_cdb.MaintenanceOut,
    OperationCode.PAIR_CONTROL_IN: PairIn,
    OperationCode.PAIR_CONTROL_OUT: PairOut,
}
_NAMED_BY_ACTION = (
    OperationCode.EXTENDED_COPY,
    OperationCode.SERVICE_ACTION_IN_16,
    OperationCode.MAINTENANCE_IN,
    OperationCode.MAINTENANCE_OUT,
)
"""The operation codes whose service actions the standards name as commands of their own."""


def _spell(identifier: str) -> str:
    """Convert an identifier such as ``PRE_FETCH_10`` to the standard's spelling, ``PRE-FETCH(10)``."""
    return re.sub(r"_(\d+|LID1)$", r"(\1)", identifier).replace("PRE_", "PRE-").replace("_", " ")


def _list_commands() -> Iterator[RequestType]:
    for code in OperationCode:
        if code not in _SERVICE_ACTIONS:
            yield RequestType(RequestKind.COMMAND, _spell(code.name), "", code)
        for action in _SERVICE_ACTIONS.get(code, ()):
            names = (_spell(action.name), "") if code in _NAMED_BY_ACTION else (_spell(code.name), _spell(action.name))
            yield RequestType(RequestKind.COMMAND, *names, code, action)


COMMANDS = {(command.code, command.service_action): command for command in _list_commands()}
"""The SCSI commands that the array implements, by operation code and service action (None if there is none)."""
TASK_FUNCTIONS = {
    int(each): RequestType(RequestKind.TASK_MANAGEMENT, _spell(each.name), "", each) for each in TaskFunction
}
LOGIN = RequestType(RequestKind.LOGIN, "LOGIN")
DISCOVERY = RequestType(RequestKind.LOGIN, "DISCOVERY")
"""The login of a discovery session."""
NOP = RequestType(RequestKind.NOP, "NOP")
"""A NOP-Out with which the initiator pings the target."""
NOP_REPLY = RequestType(RequestKind.NOP, "NOP REPLY")
"""A NOP-Out with which the initiator answers a ping of the target."""
TEXT = RequestType(RequestKind.TEXT, "TEXT")
"""A Text Request, such as SendTargets. Each PDU of a continued exchange is one request."""
LOGOUT = RequestType(RequestKind.LOGOUT, "LOGOUT")


def _families(names: str) -> frozenset[RequestType]:
    families = names.split(", ")
    return frozenset(command for command in COMMANDS.values() if command.family in families)


PLAIN_WRITES = _families("WRITE")
READS = _families("READ, VERIFY")
FLUSHES = _families("SYNCHRONIZE CACHE")
_BLOCK_WRITES = _families("WRITE, WRITE AND VERIFY, WRITE SAME, WRITE ATOMIC, ORWRITE, COMPARE AND WRITE, UNMAP")
WRITES = _BLOCK_WRITES | _families("FORMAT UNIT, SANITIZE")
WITH_LBA = READS | _BLOCK_WRITES | _families("PRE-FETCH")
"""The commands for which :func:`list_block_ranges` decodes the blocks."""
WITH_DATA_IN = _families(
    "READ, REQUEST SENSE, INQUIRY, MODE SENSE, LOG SENSE, READ BUFFER, READ CAPACITY, READ DEFECT DATA, GET LBA STATUS,"
    " REPORT LUNS, REPORT TARGET PORT GROUPS, REPORT SUPPORTED OPERATION CODES, PERSISTENT RESERVE IN,"
    " REPORT SUPPORTED TASK MANAGEMENT FUNCTIONS, RECEIVE COPY RESULTS, PAIR CONTROL IN"
)
WITH_PAGE = _families("INQUIRY, MODE SENSE, LOG SENSE")
_ALLOCATION_BY_CDB_LENGTH = {6: slice(4, 5), 10: slice(7, 9), 12: slice(6, 10), 16: slice(10, 14)}
_ALLOCATION_FIELDS = {
    code: {"INQUIRY": slice(3, 5), "READ BUFFER": slice(6, 9)}.get(
        each.family, _ALLOCATION_BY_CDB_LENGTH[scsi_cdb.cdb_length(code)]
    )
    for (code, _), each in COMMANDS.items()
    if code and each in WITH_DATA_IN - READS and code != OperationCode.READ_CAPACITY_10
}
"""The ALLOCATION LENGTH field by operation code. All but two commands use the typical CDBs of SPC-4 4.2.2."""
_SESSION_REQUESTS = (LOGIN, DISCOVERY, NOP, NOP_REPLY, TEXT, LOGOUT)
ALL_REQUESTS = frozenset((*COMMANDS.values(), *TASK_FUNCTIONS.values(), *_SESSION_REQUESTS))
WITHOUT_LUN = frozenset(
    (*_SESSION_REQUESTS, *(each for each in TASK_FUNCTIONS.values() if each.name.startswith("TARGET")))
)
"""The requests that address the target rather than a logical unit."""


def identify_command(cdb: bytes) -> RequestType:
    """Return the command of a CDB. One that the array does not implement is named by its operation code."""
    action = cdb[1] & 0x1F if cdb[0] in _SERVICE_ACTIONS else None
    if known := COMMANDS.get((cdb[0], action)):
        return known
    name = f"0x{cdb[0]:02X}" if action is None else f"0x{cdb[0]:02X}/0x{action:02X}"
    return RequestType(RequestKind.COMMAND, name, "", cdb[0], action)


def list_block_ranges(cdb: bytes, data_out: bytes | bytearray | memoryview) -> list[tuple[int, int]]:
    """Return the (LBA, block count) of each range that a command accesses. Empty unless it is in ``WITH_LBA``."""
    if identify_command(cdb) not in WITH_LBA:
        return []
    if cdb[0] == OperationCode.UNMAP:  # SBC-3 5.28.2
        end = min(len(data_out), int.from_bytes(cdb[7:9]), 8 + int.from_bytes(data_out[2:4]))
        descriptors = (data_out[at : at + 16] for at in range(8, end - 15, 16))
        return [(int.from_bytes(each[:8]), int.from_bytes(each[8:12])) for each in descriptors]
    _, lba, blocks = decode_block_cdb(cdb)
    if not blocks and cdb[0] in (OperationCode.WRITE_SAME_10, OperationCode.WRITE_SAME_16):
        blocks = (1 << 64) - lba  # to the end of the medium (SBC-3 5.41)
    return [(lba, blocks)]


def decode_page(cdb: bytes) -> tuple[int, int] | None:
    """Return the page and subpage code of a command in ``WITH_PAGE``. None for others, and for a standard INQUIRY."""
    if cdb[0] == OperationCode.INQUIRY:
        return (cdb[2], 0) if cdb[1] & 1 else None
    return (cdb[2] & 0x3F, cdb[3]) if identify_command(cdb) in WITH_PAGE else None


def decode_allocation_length(cdb: bytes) -> int | None:
    """Return the allocation length in bytes, or None if the CDB has none or its layout is unknown."""
    field = _ALLOCATION_FIELDS.get(cdb[0])
    if cdb[0] == OperationCode.PAIR_CONTROL_IN and identify_command(cdb) not in ALL_REQUESTS:  # another vendor's CDB
        return None
    return None if field is None else int.from_bytes(cdb[field])


@cache
def _index_names() -> dict[str, frozenset[RequestType]]:
    """Return the requests that each accepted name selects."""
    by_action: dict[str, set[RequestType]] = {}
    by_name: dict[str, set[RequestType]] = {}
    for request in sorted(ALL_REQUESTS, key=str):
        for name in (request.family, request.name, str(request)):
            by_name.setdefault(name, set()).add(request)
        if request.action and request.code not in (OperationCode.PAIR_CONTROL_IN, OperationCode.PAIR_CONTROL_OUT):
            by_action.setdefault(request.action, set()).add(request)
    classes = {"READ": READS, "WRITE": WRITES, "FLUSH": FLUSHES, "ANY": frozenset(COMMANDS.values())}
    return {name: frozenset(requests) for name, requests in (by_action | by_name).items()} | classes


def _select_by_code(text: str, code: int, action: int | None) -> frozenset[RequestType]:
    """Return the commands with an operation code and, unless it is None, a service action. ``text`` is for errors."""
    if action is not None and (code not in _SERVICE_ACTIONS or action > 0x1F):
        raise UserError(f"on={text}: the array knows no such service action", fix=f"use on=0x{code:02X}")

    implemented = frozenset(
        command for command in COMMANDS.values() if command.code == code and action in (None, command.service_action)
    )
    return implemented or frozenset({identify_command(bytes((code, action or 0)))})


def select_requests(text: str) -> frozenset[RequestType]:
    """Return the requests that a class, a name or an operation code selects. Raises UserError.

    Examples: ``read``, ``MODE SENSE``, ``READ(10)``, ``PERSISTENT RESERVE OUT/PREEMPT``, ``0x28``, ``0x9e/0x10``.
    A code can also select a command that the array does not implement, which is not in ``ALL_REQUESTS``.
    """
    if codes := re.fullmatch(r"(?:0x)?([0-9a-f]{1,2})h?(?:/(?:0x)?([0-9a-f]{1,2})h?)?", text, re.IGNORECASE):
        if not re.match("0x|..?h", text, re.IGNORECASE):
            raise UserError(f"on={text} is ambiguous", fix="write an operation code in hexadecimal, as 0x28 or 28h")
        return _select_by_code(text, int(codes[1], 16), int(codes[2], 16) if codes[2] else None)

    index = _index_names()
    for name, requests in index.items():
        if normalise_words(name) == normalise_words(text):
            return requests

    others = ", ".join(sorted({each.family for each in ALL_REQUESTS} - {"READ", "WRITE"}))
    guess = did_you_mean(text.upper(), index) or "."
    raise UserError(
        f"on={text} is not a known command{guess} Use read, write, flush, any, an operation code such as 0x28, or one"
        f" of {others}"
    )


@dataclass(frozen=True, slots=True)
class ReceivedRequest:
    """One received request, as faults and the history see it.

    ``ranges`` has the (LBA, block count) of a block command.
    """

    type: RequestType
    initiator_name: str
    port: int
    lun: int | None = None
    ranges: Iterable[tuple[int, int]] = ()
    page: tuple[int, int] | None = None
    """The page code and subpage code of a command that reads a VPD, mode or log page."""
    isid: bytes = b""


def shorten_host(initiator_name: str) -> str:
    """Return the part of an iSCSI name after its last colon, which usually names the host."""
    return initiator_name.rpartition(":")[2]


def format_outcome(status: IntEnum, sense: Sense | None) -> str:
    """Return a request's status in words, followed by its sense code. A refused pair command gets its reason."""
    words = status.name.replace("_", " ")
    if sense is None:
        return words

    asc_ascq = sense.asc << 8 | sense.ascq
    if refusal := REFUSALS_BY_SENSE.get((sense.key, asc_ascq)):
        return f"{words}, {format_sense(sense.key, asc_ascq, refusal.text)}"
    return f"{words}, {sense.description}"
