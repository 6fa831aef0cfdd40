"""Standard SCSI commands by name, such as ``build_command("READ(10)", lba=8, blocks=2, fua=True)``.

The names are those of ``storage_model.requests``, which faults and the request history use too. A command has the CDB
layout of pyscsi's class if there is one, and otherwise a layout in the same notation (SPC-4 6, SBC-3 5). pyscsi's
constructors are not used, because they are not thread-safe, and let a value overflow into the neighbouring field.
"""

from collections.abc import Callable
from functools import cache
from typing import Any, NamedTuple

from pyscsi.pyscsi.scsi_cdb_getlbastatus import GetLBAStatus
from pyscsi.pyscsi.scsi_cdb_inquiry import Inquiry
from pyscsi.pyscsi.scsi_cdb_modesense6 import ModeSelect6, ModeSense6
from pyscsi.pyscsi.scsi_cdb_modesense10 import ModeSelect10, ModeSense10
from pyscsi.pyscsi.scsi_cdb_preventallow_mediumremoval import PreventAllowMediumRemoval
from pyscsi.pyscsi.scsi_cdb_read10 import Read10
from pyscsi.pyscsi.scsi_cdb_read12 import Read12
from pyscsi.pyscsi.scsi_cdb_read16 import Read16
from pyscsi.pyscsi.scsi_cdb_readcapacity16 import ReadCapacity16
from pyscsi.pyscsi.scsi_cdb_report_luns import ReportLuns
from pyscsi.pyscsi.scsi_cdb_write10 import Write10
from pyscsi.pyscsi.scsi_cdb_write12 import Write12
from pyscsi.pyscsi.scsi_cdb_write16 import Write16
from pyscsi.pyscsi.scsi_cdb_writesame10 import WriteSame10
from pyscsi.pyscsi.scsi_cdb_writesame16 import WriteSame16
from pyscsi.utils.converter import decode_bits

from initiator_shim.pyscsi_commands import (
    Layout,
    PersistentReserveIn,
    PersistentReserveOut,
    check_field,
    encode_fields,
)
from storage_model.errors import UserError, did_you_mean
from storage_model.requests import COMMANDS, READS, WITH_DATA_IN, WRITES, RequestType, identify_command, normalise_words
from storage_model.standards.scsi_cdb import OperationCode, PrOutAction, cdb_length
from storage_model.standards.scsi_pages import unmap_parameter_list

type BlockSize = Callable[[], int]
"""A function that returns the size of a logical block in bytes. Only commands that transfer blocks call it."""

_DEFAULT_ALLOCATION_BYTES = 0xFFFF
_READ_CAPACITY_10_BYTES = 8
_MAX_BLOCKS_6 = 256


class ScsiRequest(NamedTuple):
    """A command as a session executes it. ``data_in_length`` is the number of bytes to receive."""

    cdb: bytes
    data_out: bytes
    data_in_length: int


def _get_layout(command: Any) -> Layout:
    """Return the CDB layout of a pyscsi class without the codes that a name implies. Its length becomes ``blocks``."""
    return {
        "blocks" if name in ("tl", "nb") else name: field
        for name, field in command._cdb_bits.items()
        if name not in ("opcode", "service_action")
    }


def _get_range(command: Any) -> Layout:
    """Return only the fields of a pyscsi class that all block commands of its CDB length have."""
    return {name: field for name, field in _get_layout(command).items() if name in ("lba", "blocks", "group")}


_RANGE_6 = {"lba": (0x1FFFFF, 1), "blocks": (0xFF, 4)}
_IMMED = {"immed": (0x02, 1)}
_VERIFY = {"vrprotect": (0xE0, 1), "dpo": (0x10, 1), "bytchk": (0x06, 1)}
_WRITE_AND_VERIFY = {"wrprotect": (0xE0, 1), "dpo": (0x10, 1), "bytchk": (0x06, 1)}
_BUFFER = {"mode": (0x1F, 1), "buffer_id": (0xFF, 2), "buffer_offset": (0xFFFFFF, 3)}
_LOG_PAGE = {"sp": (0x01, 1), "pc": (0xC0, 2), "page_code": (0x3F, 2), "sub_page_code": (0xFF, 3)}
_ALLOCATION_10 = {"alloc_len": (0xFFFF, 7)}
_ALLOCATION_12 = {"alloc_len": (0xFFFFFFFF, 6)}
_PARAMETERS_10 = {"parameter_list_length": (0xFFFF, 7)}

_LAYOUTS: dict[str, Layout] = {
    "COMPARE AND WRITE": {**_get_layout(Write16), "blocks": (0xFF, 13)},
    "EXTENDED COPY(LID1)": {"parameter_list_length": (0xFFFFFFFF, 10)},
    "FORMAT UNIT": {
        "fmtpinfo": (0xC0, 1),
        "longlist": (0x20, 1),
        "fmtdata": (0x10, 1),
        "cmplst": (0x08, 1),
        "defect_list_format": (0x07, 1),
    },
    "GET LBA STATUS": _get_layout(GetLBAStatus),
    "INQUIRY": _get_layout(Inquiry),
    "LOG SELECT": {**_LOG_PAGE, "pcr": (0x02, 1), **_PARAMETERS_10},
    "LOG SENSE": {**_LOG_PAGE, "parameter_pointer": (0xFFFF, 5), **_ALLOCATION_10},
    "MODE SELECT(6)": _get_layout(ModeSelect6),
    "MODE SELECT(10)": _get_layout(ModeSelect10),
    "MODE SENSE(6)": _get_layout(ModeSense6),
    "MODE SENSE(10)": _get_layout(ModeSense10),
    "ORWRITE(16)": {"orprotect": (0xE0, 1), "dpo": (0x10, 1), "fua": (0x08, 1), **_get_range(Write16)},
    "PERSISTENT RESERVE IN": _get_layout(PersistentReserveIn),
    "PERSISTENT RESERVE OUT": _get_layout(PersistentReserveOut),
    "PRE-FETCH(10)": {**_IMMED, **_get_range(Read10)},
    "PRE-FETCH(16)": {**_IMMED, **_get_range(Read16)},
    "PREVENT ALLOW MEDIUM REMOVAL": _get_layout(PreventAllowMediumRemoval),
    "READ(6)": _RANGE_6,
    "READ(10)": _get_layout(Read10),
    "READ(12)": _get_layout(Read12),
    "READ(16)": _get_layout(Read16),
    "READ BUFFER(10)": {**_BUFFER, "alloc_len": (0xFFFFFF, 6)},
    "READ CAPACITY(10)": {},
    "READ CAPACITY(16)": _get_layout(ReadCapacity16),
    "READ DEFECT DATA(10)": {
        "req_plist": (0x10, 2),
        "req_glist": (0x08, 2),
        "defect_list_format": (0x07, 2),
        **_ALLOCATION_10,
    },
    "READ DEFECT DATA(12)": {
        "req_plist": (0x10, 1),
        "req_glist": (0x08, 1),
        "defect_list_format": (0x07, 1),
        "address_descriptor_index": (0xFFFFFFFF, 2),
        **_ALLOCATION_12,
    },
    "RECEIVE COPY RESULTS": {"list_identifier": (0xFF, 2), "alloc_len": (0xFFFFFFFF, 10)},
    "RELEASE(6)": {},
    "RELEASE(10)": {},
    "REPORT LUNS": _get_layout(ReportLuns),
    "REPORT SUPPORTED OPERATION CODES": {
        "rctd": (0x80, 2),
        "reporting_options": (0x07, 2),
        "requested_operation_code": (0xFF, 3),
        "requested_service_action": (0xFFFF, 4),
        **_ALLOCATION_12,
    },
    "REPORT SUPPORTED TASK MANAGEMENT FUNCTIONS": {"repd": (0x80, 2), **_ALLOCATION_12},
    "REPORT TARGET PORT GROUPS": {"parameter_data_format": (0xE0, 1), **_ALLOCATION_12},
    "REQUEST SENSE": {"desc": (0x01, 1), "alloc_len": (0xFF, 4)},
    "RESERVE(6)": {},
    "RESERVE(10)": {},
    "REZERO UNIT": {},
    "SANITIZE": {"immed": (0x80, 1), "ause": (0x20, 1), **_PARAMETERS_10},
    "SEEK(6)": {"lba": _RANGE_6["lba"]},
    "SEEK(10)": {"lba": _get_range(Read10)["lba"]},
    "SEND DIAGNOSTIC": {
        "self_test_code": (0xE0, 1),
        "pf": (0x10, 1),
        "selftest": (0x04, 1),
        "devoffl": (0x02, 1),
        "unitoffl": (0x01, 1),
        "parameter_list_length": (0xFFFF, 3),
    },
    "SET TARGET PORT GROUPS": {"parameter_list_length": (0xFFFFFFFF, 6)},
    "START STOP UNIT": {
        "immed": (0x01, 1),
        "power_condition_modifier": (0x0F, 3),
        "power_condition": (0xF0, 4),
        "no_flush": (0x04, 4),
        "loej": (0x02, 4),
        "start": (0x01, 4),
    },
    "SYNCHRONIZE CACHE(10)": {**_IMMED, **_get_range(Write10)},
    "SYNCHRONIZE CACHE(16)": {**_IMMED, **_get_range(Write16)},
    "TEST UNIT READY": {},
    "UNMAP": {"anchor": (0x01, 1), "group": (0x1F, 6), **_PARAMETERS_10},
    "VERIFY(10)": {**_VERIFY, **_get_range(Read10)},
    "VERIFY(12)": {**_VERIFY, **_get_range(Read12)},
    "VERIFY(16)": {**_VERIFY, **_get_range(Read16)},
    "WRITE(6)": _RANGE_6,
    "WRITE(10)": _get_layout(Write10),
    "WRITE(12)": _get_layout(Write12),
    "WRITE(16)": _get_layout(Write16),
    "WRITE AND VERIFY(10)": {**_WRITE_AND_VERIFY, **_get_range(Write10)},
    "WRITE AND VERIFY(12)": {**_WRITE_AND_VERIFY, **_get_range(Write12)},
    "WRITE AND VERIFY(16)": {**_WRITE_AND_VERIFY, **_get_range(Write16)},
    "WRITE ATOMIC(16)": {**_get_layout(Write16), "atomic_boundary": (0xFFFF, 10), "blocks": (0xFFFF, 12)},
    "WRITE BUFFER": {**_BUFFER, "parameter_list_length": (0xFFFFFF, 6)},
    "WRITE SAME(10)": _get_layout(WriteSame10),
    "WRITE SAME(16)": _get_layout(WriteSame16),
}
_PARAMETER_LISTS = {
    "UNMAP": ("lba", "blocks"),
    "PERSISTENT RESERVE OUT": (
        "reservation_key",
        "service_action_reservation_key",
        "aptpl",
        "all_tg_pt",
        "spec_i_pt",
        "to",
        "unreg",
    ),
}
"""The fields from which a parameter list is built. The other commands take theirs as bytes."""

STANDARD_COMMANDS = {str(each): each for each in COMMANDS.values() if each.name in _LAYOUTS}
"""The commands that have a name, by that name. The vendor-specific pair commands have classes instead."""


def list_fields(command: RequestType) -> list[str]:
    """Return the fields that :func:`build_command` accepts for a command."""
    return [*_LAYOUTS[command.name], *_PARAMETER_LISTS.get(command.name, ())]


def decode_fields(cdb: bytes) -> dict[str, int]:
    """Return the fields of a CDB by name, or nothing for a command without a name."""
    fields: dict[str, int] = {}
    decode_bits(cdb, _LAYOUTS.get(identify_command(cdb).name, {}), fields)
    return fields


def build_command(
    name: str, block_size: BlockSize = lambda: 512, /, *, read: int | None = None, write: bytes = b"", **fields: Any
) -> ScsiRequest:
    """Return the command for a name such as ``READ(10)`` or ``PERSISTENT RESERVE IN/READ KEYS``.

    ``fields`` are those of the CDB, in lower case. ``read`` is the number of bytes to receive, and ``write`` the data
    to send. The lengths in the CDB follow from these two, and ``read`` follows from the CDB. Raises UserError.
    """
    command = _find_command(name)
    try:
        _check_names(command, fields)
        return _build(command, block_size, read, write, fields)
    except UserError as error:
        raise error.within(str(command)) from None


@cache
def _find_command(name: str) -> RequestType:
    wanted = normalise_words(name)
    for known, command in STANDARD_COMMANDS.items():
        if normalise_words(known) == wanted:
            return command

    # A name without its CDB length or its service action, or a service action alone.
    similar = [
        known
        for known, command in STANDARD_COMMANDS.items()
        if wanted in (normalise_words(command.family), normalise_words(command.action) or None)
    ]
    if similar:
        raise UserError(f"command {name!r} must be one of {', '.join(similar)}")
    raise UserError(
        f"{name!r} is neither hexadecimal nor a known command{did_you_mean(name, STANDARD_COMMANDS)}",
        fix="give a name such as 'READ(10)', a pyscsi command, or a CDB such as '12 00 00 00 24 00'",
    )


def _check_names(command: RequestType, fields: dict[str, Any]) -> None:
    known = list_fields(command)
    if unknown := [name for name in fields if name not in known]:
        fix = f"use one of {', '.join(known)}" if known else "omit it"
        raise UserError(f"the command has no field {unknown[0]}", fix=fix)


def _build(
    command: RequestType, block_size: BlockSize, read: int | None, write: bytes, fields: dict[str, Any]
) -> ScsiRequest:
    layout = _LAYOUTS[command.name]
    assert command.code is not None

    if write and command in WITH_DATA_IN:
        raise UserError("the command receives data", fix="omit write=")
    write = _build_parameter_list(command, write, fields)

    if "blocks" in layout and "blocks" not in fields:
        fields["blocks"] = _count_blocks(command, block_size, len(write) or read or 0)
    if read is None:
        read = _measure_data_in(command, block_size, fields)

    # The fields that follow from the other arguments. A test of a mismatch gives them itself.
    implied = {
        "alloc_len": read,
        "parameter_list_length": len(write),
        "evpd": "page_code" in fields,
        "bytchk": bool(write) and command in READS,
        "fmtdata": bool(write),
        "pf": command.family == "MODE SELECT",
    }
    fields = implied | fields

    if layout is _RANGE_6:  # 0 stands for 256 blocks (SBC-3 5.9)
        if fields["blocks"] not in range(1, _MAX_BLOCKS_6 + 1):
            raise UserError(f"blocks={fields['blocks']!r} must be a number from 1 to {_MAX_BLOCKS_6}")
        fields["blocks"] %= _MAX_BLOCKS_6

    cdb = bytearray(cdb_length(command.code))
    cdb[:2] = command.code, command.service_action or 0
    encode_fields(layout, fields, cdb)
    return ScsiRequest(bytes(cdb), write, check_field("read", read, 32))


def _build_parameter_list(command: RequestType, write: bytes, fields: dict[str, Any]) -> bytes:
    """Return the data to send: ``write``, or else the parameter list of the fields that are not in the CDB."""
    listed = {name: value for name, value in fields.items() if name not in _LAYOUTS[command.name]}
    if write and listed:
        raise UserError(f"{min(listed)} is a field of the parameter list", fix="give either the fields or write=")
    if write:
        return write

    if command.code == OperationCode.UNMAP and listed:
        lba = check_field("lba", listed.get("lba", 0), 64)
        blocks = check_field("blocks", listed.get("blocks", 1), 32)
        return unmap_parameter_list([(lba, blocks)])
    if command.code == OperationCode.PERSISTENT_RESERVE_OUT:
        assert command.service_action is not None
        if command.service_action == PrOutAction.REGISTER_AND_MOVE and "to" not in listed:
            raise UserError("the destination is missing", fix="give to=, the result of a device's read_nexus()")
        return bytes(PersistentReserveOut(service_action=command.service_action, **listed).dataout)
    return b""


def _count_blocks(command: RequestType, block_size: BlockSize, data_bytes: int) -> int:
    """Return the default of ``blocks``: those of the data, one for a READ or VERIFY, and otherwise 0 for all."""
    if not data_bytes:
        if command in WRITES:
            raise UserError("the data is missing", fix="give write=, or blocks= for a command without data")
        return 1 if command in READS else 0

    size = block_size() * (2 if command.code == OperationCode.COMPARE_AND_WRITE else 1)
    if data_bytes % size:
        raise UserError(f"the data has {data_bytes} bytes, but must be a multiple of {size}")
    return data_bytes // size


def _measure_data_in(command: RequestType, block_size: BlockSize, fields: dict[str, Any]) -> int:
    """Return the default of ``read`` in bytes."""
    layout = _LAYOUTS[command.name]
    if "alloc_len" in layout:
        (mask, _offset) = layout["alloc_len"]
        return check_field("alloc_len", fields.get("alloc_len", min(mask, _DEFAULT_ALLOCATION_BYTES)), 32)
    if command.family == "READ":
        return check_field("blocks", fields["blocks"], 32) * block_size()
    return _READ_CAPACITY_10_BYTES if command.code == OperationCode.READ_CAPACITY_10 else 0
