"""Sense keys and additional sense codes, and their text form for logs and error messages (SPC-4 4.5.6)."""

import re
from enum import IntEnum
from functools import cache
from typing import NamedTuple

from storage_model.standards.named_code import NamedCode, normalise_words


class SenseKey(NamedCode):
    """The SENSE KEY field (SPC-4 table 46)."""

    NO_SENSE = 0x0
    RECOVERED_ERROR = 0x1
    NOT_READY = 0x2
    MEDIUM_ERROR = 0x3
    HARDWARE_ERROR = 0x4
    ILLEGAL_REQUEST = 0x5
    UNIT_ATTENTION = 0x6
    DATA_PROTECT = 0x7
    BLANK_CHECK = 0x8
    VENDOR_SPECIFIC = 0x9
    COPY_ABORTED = 0xA
    ABORTED_COMMAND = 0xB
    VOLUME_OVERFLOW = 0xD
    MISCOMPARE = 0xE
    COMPLETED = 0xF


class AscAscq(IntEnum):
    """The additional sense codes that the project uses (SPC-4 annex F.2), ASC << 8 | ASCQ."""

    NO_ADDITIONAL_SENSE = 0x0000
    OPERATION_IN_PROGRESS = 0x0016
    LOGICAL_UNIT_NOT_READY_CAUSE_NOT_REPORTABLE = 0x0400
    LOGICAL_UNIT_IS_IN_PROCESS_OF_BECOMING_READY = 0x0401
    """Only for injected faults. After this code, ``qemu-img convert`` exits with 0 and leaves a wrong copy."""
    LOGICAL_UNIT_NOT_READY_INITIALIZING_COMMAND_REQUIRED = 0x0402
    LOGICAL_UNIT_NOT_READY_MANUAL_INTERVENTION_REQUIRED = 0x0403
    LOGICAL_UNIT_NOT_ACCESSIBLE_ASYMMETRIC_ACCESS_STATE_TRANSITION = 0x040A
    LOGICAL_UNIT_NOT_ACCESSIBLE_TARGET_PORT_IN_STANDBY_STATE = 0x040B
    LOGICAL_UNIT_NOT_ACCESSIBLE_TARGET_PORT_IN_UNAVAILABLE_STATE = 0x040C
    LOGICAL_UNIT_NOT_READY_FORMAT_IN_PROGRESS = 0x0404
    LOGICAL_UNIT_NOT_READY_OPERATION_IN_PROGRESS = 0x0407
    LOGICAL_UNIT_NOT_READY_SANITIZE_IN_PROGRESS = 0x041B
    UNREACHABLE_COPY_TARGET = 0x0804
    WRITE_ERROR = 0x0C00
    WRITE_ERROR_UNEXPECTED_UNSOLICITED_DATA = 0x0C0C
    WRITE_ERROR_NOT_ENOUGH_UNSOLICITED_DATA = 0x0C0D
    THIRD_PARTY_DEVICE_FAILURE = 0x0D01
    COPY_TARGET_DEVICE_NOT_REACHABLE = 0x0D02
    INCORRECT_COPY_TARGET_DEVICE_TYPE = 0x0D03
    INVALID_FIELD_IN_COMMAND_INFORMATION_UNIT = 0x0E03
    UNRECOVERED_READ_ERROR = 0x1100
    RECOVERED_DATA_WITH_RETRIES = 0x1701
    """Only for injected faults."""
    PARAMETER_LIST_LENGTH_ERROR = 0x1A00
    MISCOMPARE_DURING_VERIFY_OPERATION = 0x1D00
    INVALID_COMMAND_OPERATION_CODE = 0x2000
    ACCESS_DENIED_NO_ACCESS_RIGHTS = 0x2002
    LOGICAL_BLOCK_ADDRESS_OUT_OF_RANGE = 0x2100
    INVALID_FIELD_IN_CDB = 0x2400
    LOGICAL_UNIT_NOT_SUPPORTED = 0x2500
    INVALID_FIELD_IN_PARAMETER_LIST = 0x2600
    INVALID_RELEASE_OF_PERSISTENT_RESERVATION = 0x2604
    TOO_MANY_TARGET_DESCRIPTORS = 0x2606
    UNSUPPORTED_TARGET_DESCRIPTOR_TYPE_CODE = 0x2607
    TOO_MANY_SEGMENT_DESCRIPTORS = 0x2608
    UNSUPPORTED_SEGMENT_DESCRIPTOR_TYPE_CODE = 0x2609
    UNEXPECTED_INEXACT_SEGMENT = 0x260A
    INLINE_DATA_LENGTH_EXCEEDED = 0x260B
    WRITE_PROTECTED = 0x2700
    LOGICAL_UNIT_SOFTWARE_WRITE_PROTECTED = 0x2702
    SPACE_ALLOCATION_FAILED_WRITE_PROTECT = 0x2707
    NOT_READY_TO_READY_CHANGE_MEDIUM_MAY_HAVE_CHANGED = 0x2800
    POWER_ON_RESET_OR_BUS_DEVICE_RESET_OCCURRED = 0x2900
    POWER_ON_OCCURRED = 0x2901
    SCSI_BUS_RESET_OCCURRED = 0x2902
    BUS_DEVICE_RESET_FUNCTION_OCCURRED = 0x2903
    DEVICE_INTERNAL_RESET = 0x2904
    I_T_NEXUS_LOSS_OCCURRED = 0x2907
    MODE_PARAMETERS_CHANGED = 0x2A01
    RESERVATIONS_PREEMPTED = 0x2A03
    RESERVATIONS_RELEASED = 0x2A04
    REGISTRATIONS_PREEMPTED = 0x2A05
    LOG_PARAMETERS_CHANGED = 0x2A02
    ASYMMETRIC_ACCESS_STATE_CHANGED = 0x2A06
    CAPACITY_DATA_HAS_CHANGED = 0x2A09
    COMMAND_SEQUENCE_ERROR = 0x2C00
    COMMANDS_CLEARED_BY_ANOTHER_INITIATOR = 0x2F00
    MEDIUM_FORMAT_CORRUPTED = 0x3100
    FORMAT_COMMAND_FAILED = 0x3101
    SANITIZE_COMMAND_FAILED = 0x3103
    SAVING_PARAMETERS_NOT_SUPPORTED = 0x3900
    MEDIUM_NOT_PRESENT = 0x3A00
    MEDIUM_NOT_PRESENT_TRAY_OPEN = 0x3A02
    INQUIRY_DATA_HAS_CHANGED = 0x3F03
    REPORTED_LUNS_DATA_HAS_CHANGED = 0x3F0E
    ECHO_BUFFER_OVERWRITTEN = 0x3F0F
    INTERNAL_TARGET_FAILURE = 0x4400
    PROTOCOL_SERVICE_CRC_ERROR = 0x4705
    INVALID_MESSAGE_ERROR = 0x4900
    OVERLAPPED_COMMANDS_ATTEMPTED = 0x4E00
    MEDIUM_REMOVAL_PREVENTED = 0x5302
    INSUFFICIENT_REGISTRATION_RESOURCES = 0x5504


class SenseCode(NamedTuple):
    """A sense code as a user gives it. A part that is None has been left open."""

    key: int | None
    asc_ascq: int | None


_HEX_BYTE = "(?:0x)?([0-9a-f]{1,2})h?"
_NUMBERS = re.compile(f"(?:(?:0x)?0?([0-9a-f])h?/)?{_HEX_BYTE}/{_HEX_BYTE}", re.IGNORECASE)
_FIRST_VENDOR_CODE = 0x8000
_KEY_NAMES = {int(key): key.name.replace("_", " ") for key in SenseKey}
_CODE_NAMES = {int(code): code.name.replace("_", " ").lower().replace("cdb", "CDB") for code in AscAscq} | {
    AscAscq.LOGICAL_UNIT_NOT_READY_CAUSE_NOT_REPORTABLE: "cause not reportable",
    AscAscq.LOGICAL_UNIT_IS_IN_PROCESS_OF_BECOMING_READY: "becoming ready",
    AscAscq.LOGICAL_UNIT_NOT_READY_INITIALIZING_COMMAND_REQUIRED: "initializing command required",
    AscAscq.LOGICAL_UNIT_NOT_READY_MANUAL_INTERVENTION_REQUIRED: "manual intervention required",
    AscAscq.LOGICAL_UNIT_NOT_READY_FORMAT_IN_PROGRESS: "format in progress",
    AscAscq.LOGICAL_UNIT_NOT_READY_OPERATION_IN_PROGRESS: "operation in progress",
    AscAscq.LOGICAL_UNIT_NOT_READY_SANITIZE_IN_PROGRESS: "sanitize in progress",
    AscAscq.LOGICAL_UNIT_NOT_ACCESSIBLE_ASYMMETRIC_ACCESS_STATE_TRANSITION: "ALUA transition",
    AscAscq.LOGICAL_UNIT_NOT_ACCESSIBLE_TARGET_PORT_IN_STANDBY_STATE: "standby",
    AscAscq.LOGICAL_UNIT_NOT_ACCESSIBLE_TARGET_PORT_IN_UNAVAILABLE_STATE: "unavailable",
    AscAscq.I_T_NEXUS_LOSS_OCCURRED: "I_T nexus loss occurred",
    # The names of RFC 7143 §11.4.7.2
    AscAscq.WRITE_ERROR_UNEXPECTED_UNSOLICITED_DATA: "unexpected unsolicited data",
    AscAscq.WRITE_ERROR_NOT_ENOUGH_UNSOLICITED_DATA: "incorrect amount of data",
    AscAscq.PROTOCOL_SERVICE_CRC_ERROR: "protocol service CRC error",
}


def format_sense(sense_key: int, asc_ascq: int, vendor_name: str = "vendor specific") -> str:
    """Format a sense code by name, then as hexadecimal key/ASC/ASCQ: ``NOT READY, standby (2/04/0B)``.

    ``asc_ascq`` is ASC << 8 | ASCQ. Keys and codes without a known name are accepted. ``vendor_name`` is the name
    of a vendor-specific code.
    """
    key = _KEY_NAMES.get(sense_key, "unknown sense key")
    code = _CODE_NAMES.get(asc_ascq, vendor_name if asc_ascq >= _FIRST_VENDOR_CODE else "unknown code")
    return f"{key}, {code} ({sense_key:X}/{asc_ascq >> 8:02X}/{asc_ascq & 0xFF:02X})"


def parse_sense_code(text: str) -> SenseCode | None:
    """Parse a sense code by number or by name. Return None if ``text`` is neither.

    A number is ``KEY/ASC/ASCQ`` or ``ASC/ASCQ`` in hexadecimal. A name is that of a sense key, of an additional sense
    code, or of both: ``NOT READY``, ``standby`` or ``NOT READY, standby``. Case and punctuation are ignored.
    """
    if numbers := _NUMBERS.fullmatch(text.strip()):
        key, asc, ascq = numbers.groups()
        return SenseCode(None if key is None else int(key, 16), int(asc, 16) << 8 | int(ascq, 16))
    return _index_names().get(normalise_words(text))


def list_sense_names() -> list[str]:
    """Return the names that :func:`parse_sense_code` accepts, with the short name of each additional sense code."""
    both = [f"{key}, {code}" for key in _KEY_NAMES.values() for code in _CODE_NAMES.values()]
    return [*_KEY_NAMES.values(), *_CODE_NAMES.values(), *both]


@cache
def _index_names() -> dict[str, SenseCode]:
    keys: dict[str, int | None] = {key.name: key for key in SenseKey}
    codes: dict[str, int | None] = {name: code for code in AscAscq for name in (code.name, _CODE_NAMES[code])}
    codes["no additional sense information"] = AscAscq.NO_ADDITIONAL_SENSE  # SPC's name
    return {
        normalise_words(key_name + code_name): SenseCode(key, code)
        for key_name, key in (keys | {"": None}).items()
        for code_name, code in (codes | {"": None}).items()
        if key_name or code_name
    }
