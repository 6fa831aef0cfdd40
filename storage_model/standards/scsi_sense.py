"""Encoding and decoding of sense data in fixed and descriptor format (SPC-4 4.5).

ASC and ASCQ are handled as one 16-bit number with the ASC in the high byte. The codes are defined in
``scsi_sense_codes`` and re-exported here.
"""

from dataclasses import replace
from struct import Struct
from typing import SupportsIndex

from storage_model.errors import CheckCondition, UserError, did_you_mean
from storage_model.formats import FrozenStruct
from storage_model.standards.named_code import normalise_words
from storage_model.standards.scsi_sense_codes import AscAscq as AscAscq
from storage_model.standards.scsi_sense_codes import SenseKey as SenseKey
from storage_model.standards.scsi_sense_codes import format_sense as format_sense
from storage_model.standards.scsi_sense_codes import list_sense_names, parse_sense_code
from storage_model.standards.scsi_task import ScsiStatus

FIXED_CURRENT = 0x70
DESCRIPTOR_CURRENT = 0x72
FIXED_LENGTH = 18

_MAX_SENSE_BYTES = 252
_SENSE_KEYS = {int(key): key for key in SenseKey}
_INFORMATION_DESCRIPTOR = 0x00
_COMMAND_SPECIFIC_DESCRIPTOR = 0x01
_SENSE_KEY_SPECIFIC_DESCRIPTOR = 0x02
_FORWARDED_SENSE_DESCRIPTOR = 0x0C
_SENSE_DATA_SOURCE = (1, 2)
"""SENSE DATA SOURCE values for the source and the destination of a copy (SPC-4 table 42)."""
_VALID = 0x80
"""The INFORMATION field is valid."""
_SKSV = 0x80
"""The sense-key-specific field is valid."""
_COMMAND_DATA = 0x40
"""The C/D bit: the field pointer refers to the CDB, and not to the parameter list."""
_BPV = 0x08
"""Bit pointer valid: the low three bits name the leftmost bit of the field in error."""

# SPC-4 table 53: code, key, INFORMATION, length, COMMAND-SPECIFIC INFORMATION, ASC/ASCQ, sense key specific
_FIXED = Struct(">BxBIBIHxBH")
_DESCRIPTOR_HEADER = Struct(">BBH3xB")  # SPC-4 table 27
_DESCRIPTOR_INFORMATION = Struct(">BBBxQ")  # SPC-4 table 31
_DESCRIPTOR_COMMAND_SPECIFIC = Struct(">BB2xQ")  # SPC-4 table 33
_DESCRIPTOR_FORWARDED = Struct(">BBBB")  # SPC-4 table 41, before the sense data
_DESCRIPTOR_SENSE_KEY_SPECIFIC = Struct(">BB2xBHx")  # SPC-4 table 35


class SegmentError(FrozenStruct, frozen=True):
    """The extra sense information of COPY ABORTED: the failed segment, counted from 0 (SPC-4 6.4.3.3).

    ``status`` and ``sense`` are the response of the copy source or, with ``at_destination``, of the destination.
    ``status`` is None if the error did not come from either device.
    """

    number: int
    at_destination: bool = False
    status: int | None = None
    sense: bytes = b""


class CopyAborted(CheckCondition):
    """The failure of an EXTENDED COPY within a segment.

    ``information`` is the number of destination blocks of the segment that were not written. ``field_pointer`` is a
    byte offset in the segment descriptor.
    """

    def __init__(
        self,
        asc_ascq: int,
        segment: SegmentError,
        *,
        information: int | None = None,
        field_pointer: int | None = None,
    ) -> None:
        super().__init__(SenseKey.COPY_ABORTED, asc_ascq, information=information, field_pointer=field_pointer)
        self.segment = segment


class SenseData(FrozenStruct, frozen=True):
    """Decoded sense data, independent of its format. The fields match the arguments of ``CheckCondition``."""

    sense_key: int
    asc_ascq: int
    information: int | None = None
    field_pointer: int | None = None
    in_parameter_list: bool = False
    bit_pointer: int | None = None
    progress: int | None = None
    segment: SegmentError | None = None

    @property
    def asc(self) -> int:
        return self.asc_ascq >> 8

    @property
    def ascq(self) -> int:
        return self.asc_ascq & 0xFF

    def __str__(self) -> str:
        """Return the numbers only, as SPC-4 writes them. Logs and error messages use :func:`format_sense`."""
        return f"{self.sense_key:X}h {self.asc:02X}h/{self.ascq:02X}h"


class SenseFields:
    """The decoded fields of sense data, and its comparison with a sense code. ``raw`` is the data as received.

    The object equals its code by number or by name, and each part of that code:
    ``"2/04/0B"``, ``"NOT READY, standby"``, ``"standby"``, ``"NOT READY"`` and ``SenseKey.NOT_READY``. The comparison
    with an unknown name, a plain number or CHECK CONDITION raises UserError, because ``!=`` would always be true.
    """

    raw: bytes
    key: int
    asc: int
    ascq: int
    information: int | None

    def _set_fields(self, raw: bytes, data: SenseData) -> None:
        self.raw = bytes(raw)
        self.key = _SENSE_KEYS.get(data.sense_key, data.sense_key)
        self.asc = data.asc
        self.ascq = data.ascq
        self.information = data.information

    @property
    def description(self) -> str:
        """The code by name and number: ``NOT READY, becoming ready (2/04/01)``."""
        return format_sense(self.key, self.asc << 8 | self.ascq)

    def __str__(self) -> str:
        return f"{self.key:X}/{self.asc:02X}/{self.ascq:02X}"

    def __repr__(self) -> str:
        return repr(self.description)

    def __hash__(self) -> int:
        return hash(str(self))

    def __eq__(self, other: object) -> bool:
        match other:
            case SenseFields():
                return str(self) == str(other)
            case SenseKey():
                return self.key == other
            case AscAscq():
                return self.asc << 8 | self.ascq == other
            case (int(), int(), int()):
                return (self.key, self.asc, self.ascq) == tuple(other)
            case str():
                return self._has_code(other)
            case bytes() | bytearray():
                return self.raw == other
            case ScsiStatus():
                return self._has_code(other.name)
            case int() | tuple() | list():
                fix = "give a name, a code such as '5/24/00', or compare .key, .asc or .ascq"
                raise UserError(f"{other!r} is not a sense code", fix=fix)
        return NotImplemented

    def __ne__(self, other: object) -> bool:
        return not self == other

    def _has_code(self, text: str) -> bool:
        if text == self.description:
            return True

        name, _, number = text.removesuffix(")").partition(" (")  # as in the description of another code
        codes = [code for code in map(parse_sense_code, (name, number)) if code is not None]
        if not codes:
            _reject_unknown_name(text)
            return False
        return all(key in (None, self.key) and asc_ascq in (None, self.asc << 8 | self.ascq) for key, asc_ascq in codes)


def _reject_unknown_name(text: str) -> None:
    """Raise UserError, unless ``text`` is a status, or one word like the "ok" that a script has for a missing code."""
    if normalise_words(text) == normalise_words(ScsiStatus.CHECK_CONDITION.name):
        raise UserError("CHECK CONDITION is a status, and not a sense code", fix="compare it with .status")

    names = list_sense_names()
    is_status = text.replace(" ", "_") in ScsiStatus.__members__
    is_word = not text or (text.isalpha() and not did_you_mean(text, filter(str.isalpha, names)))
    if not is_status and not is_word:
        raise UserError(
            f"{text!r} is not a known sense code{did_you_mean(text, names)}",
            fix="give its number, such as '3/11/04', or its full name as a reply prints it",
        )


class Sense(SenseFields, str):
    """The sense data of a reply: the string ``KEY/ASC/ASCQ`` in upper-case hexadecimal, such as ``"2/04/01"``.

    Raises ``ValueError`` if ``raw`` is not sense data.
    """

    def __new__(cls, raw: bytes) -> Sense:
        data = decode_sense(raw)
        sense = super().__new__(cls, f"{data.sense_key:X}/{data.asc:02X}/{data.ascq:02X}")
        sense._set_fields(raw, data)
        return sense

    def __contains__(self, part: object) -> bool:
        """Search the name too, and not only the number."""
        if isinstance(part, str) and part.lower() in self.description.lower():
            return True
        return isinstance(part, str) and parse_sense_code(part) is not None and self._has_code(part)

    def startswith(self, prefix: str | tuple[str, ...], *bounds: SupportsIndex | None) -> bool:
        """Test the beginning of the number, and that of the name."""
        return str(self).startswith(prefix, *bounds) or self.description.startswith(prefix, *bounds)

    def __getnewargs__(self) -> tuple[bytes]:  # type: ignore[override]  # copy and pickle pass this to __new__
        return (self.raw,)


def to_sense_data(error: CheckCondition) -> SenseData:
    """Return the sense data for a ``CheckCondition``."""
    return SenseData(
        error.sense_key,
        error.asc_ascq,
        error.information,
        error.field_pointer,
        error.in_parameter_list,
        error.bit_pointer,
        error.progress,
        error.segment if isinstance(error, CopyAborted) else None,
    )


def encode_sense(sense: SenseData, *, descriptor_format: bool = False) -> bytes:
    """Encode sense data in fixed format, or in descriptor format if ``descriptor_format`` (the D_SENSE bit) is set."""
    return _encode_descriptor(sense) if descriptor_format else _encode_fixed(sense)


def decode_sense(data: bytes) -> SenseData:
    """Decode sense data of either format. Raises ``ValueError`` for another format or fewer than 8 bytes."""
    if len(data) >= 8:
        response_code = data[0] & 0x7F
        if response_code in (FIXED_CURRENT, FIXED_CURRENT + 1):
            return _decode_fixed(data)
        if response_code in (DESCRIPTOR_CURRENT, DESCRIPTOR_CURRENT + 1):
            return _decode_descriptor(data)
    raise ValueError(f"not sense data: {bytes(data[:18]).hex()}")


def _field_pointer_bytes(sense: SenseData) -> tuple[int, int]:
    """Return the flags byte and the progress or field pointer of the sense-key-specific field (SPC-4 4.5.2.4.2)."""
    if sense.progress is not None:
        return _SKSV, sense.progress
    if sense.field_pointer is None:
        return 0, 0
    bit = 0 if sense.bit_pointer is None else _BPV | sense.bit_pointer
    if sense.sense_key == SenseKey.COPY_ABORTED:  # SD: the pointer counts from the segment descriptor
        return bit | (0x80 if sense.in_parameter_list else 0xA0), sense.field_pointer
    return bit | (0x80 if sense.in_parameter_list else 0xC0), sense.field_pointer


def _decode_specific(sense: SenseData, flags: int, value: int) -> SenseData:
    """Return ``sense`` with its sense-key-specific field, which is a progress or a field pointer (SPC-4 4.5.2.4)."""
    if not flags & _SKSV:
        return sense
    if sense.sense_key in (SenseKey.NO_SENSE, SenseKey.NOT_READY):
        return replace(sense, progress=value)
    if sense.sense_key == SenseKey.ILLEGAL_REQUEST:
        bit_pointer = flags & 0x07 if flags & _BPV else None
        return replace(sense, field_pointer=value, in_parameter_list=not flags & _COMMAND_DATA, bit_pointer=bit_pointer)
    return sense


def _encode_fixed(sense: SenseData) -> bytes:
    """Encode fixed format sense data (SPC-4 4.5.3).

    If the source or destination of an EXTENDED COPY has failed, its status and sense data follow the fixed part.
    """
    # An INFORMATION value that four bytes cannot hold is left out, VALID cleared (SPC-4 4.5.3).
    information = sense.information
    valid = information is not None and information <= 0xFFFFFFFF
    specific, pointer = _field_pointer_bytes(sense)
    forwarded = _encode_forwarded(sense)

    return (
        _FIXED.pack(
            FIXED_CURRENT | (_VALID if valid else 0),
            sense.sense_key,
            information if valid and information is not None else 0,
            FIXED_LENGTH - 8 + len(forwarded),
            _command_specific(sense),
            sense.asc_ascq,
            specific,
            pointer,
        )
        + forwarded
    )


def _encode_forwarded(sense: SenseData) -> bytes:
    """Encode the status and sense data that the copy manager received from the copy source or destination."""
    if sense.segment is None or sense.segment.status is None:
        return b""
    return bytes((sense.segment.status,)) + sense.segment.sense[: _MAX_SENSE_BYTES - FIXED_LENGTH - 1]


def _command_specific(sense: SenseData) -> int:
    """Return the COMMAND-SPECIFIC INFORMATION field for a failed EXTENDED COPY, otherwise 0 (SPC-4 6.4.3.3).

    The field holds the number of the failed segment. If the copy source or destination returned the error, it also
    holds the offset of that device's status within the sense data.
    """
    if sense.segment is None:
        return 0
    offset = 0 if sense.segment.status is None else FIXED_LENGTH
    return offset << (16 if sense.segment.at_destination else 24) | sense.segment.number


def _decode_fixed(data: bytes) -> SenseData:
    """Decode fixed format sense data (SPC-4 4.5.3). Missing bytes count as zeros."""
    fields = _FIXED.unpack(bytes(data[:FIXED_LENGTH]).ljust(FIXED_LENGTH, b"\0"))
    code, key, information, length, command_specific, asc_ascq, specific, pointer = fields
    sense_key = key & 0x0F

    segment = None
    if sense_key == SenseKey.COPY_ABORTED:
        # These are the offsets of the failed device's status and sense data, or 0 (SPC-4 6.4.3.3).
        source_offset = command_specific >> 24
        destination_offset = command_specific >> 16 & 0xFF
        offset = source_offset or destination_offset
        forwarded = bytes(data[offset : 8 + length]) if offset else b""
        status = forwarded[0] if forwarded else None
        segment = SegmentError(command_specific & 0xFFFF, bool(destination_offset), status, forwarded[1:])

    information = information if code & _VALID else None
    return _decode_specific(SenseData(sense_key, asc_ascq, information, segment=segment), specific, pointer)


def _encode_descriptor(sense: SenseData) -> bytes:
    """Encode descriptor format sense data (SPC-4 4.5.2). Each descriptor starts with its type and its length."""
    descriptors = b""
    if sense.information is not None:
        descriptors += _DESCRIPTOR_INFORMATION.pack(_INFORMATION_DESCRIPTOR, 0x0A, _VALID, sense.information)
    if sense.segment is not None:
        descriptors += _DESCRIPTOR_COMMAND_SPECIFIC.pack(_COMMAND_SPECIFIC_DESCRIPTOR, 0x0A, sense.segment.number)
    if sense.field_pointer is not None or sense.progress is not None:
        specific, pointer = _field_pointer_bytes(sense)
        descriptors += _DESCRIPTOR_SENSE_KEY_SPECIFIC.pack(_SENSE_KEY_SPECIFIC_DESCRIPTOR, 0x06, specific, pointer)

    if sense.segment is not None and sense.segment.status is not None:
        forwarded = sense.segment.sense + bytes(-len(sense.segment.sense) % 4)
        source = _SENSE_DATA_SOURCE[sense.segment.at_destination]
        status = sense.segment.status
        descriptors += _DESCRIPTOR_FORWARDED.pack(_FORWARDED_SENSE_DESCRIPTOR, 2 + len(forwarded), source, status)
        descriptors += forwarded

    header = _DESCRIPTOR_HEADER.pack(DESCRIPTOR_CURRENT, sense.sense_key, sense.asc_ascq, len(descriptors))
    return header + descriptors


def _decode_descriptor(data: bytes) -> SenseData:
    """Decode descriptor format sense data (SPC-4 4.5.2). Unknown descriptors are skipped."""
    _, key, asc_ascq, additional_length = _DESCRIPTOR_HEADER.unpack(bytes(data[:8]))
    sense_key = key & 0x0F
    information: int | None = None
    specific = pointer = 0
    segment: SegmentError | None = None

    rest = bytes(data[8 : 8 + additional_length])
    while len(rest) >= 2:
        kind = rest[0]
        length = 2 + rest[1]
        descriptor = rest[:length]
        rest = rest[length:]

        if kind == _INFORMATION_DESCRIPTOR and len(descriptor) == _DESCRIPTOR_INFORMATION.size:
            _, _, valid, value = _DESCRIPTOR_INFORMATION.unpack(descriptor)
            information = value if valid & _VALID else None
        elif kind == _SENSE_KEY_SPECIFIC_DESCRIPTOR and len(descriptor) == _DESCRIPTOR_SENSE_KEY_SPECIFIC.size:
            _, _, specific, pointer = _DESCRIPTOR_SENSE_KEY_SPECIFIC.unpack(descriptor)
        elif kind == _COMMAND_SPECIFIC_DESCRIPTOR and sense_key == SenseKey.COPY_ABORTED:
            segment = SegmentError(int.from_bytes(descriptor[-2:], "big"))
        elif kind == _FORWARDED_SENSE_DESCRIPTOR and segment is not None and len(descriptor) >= 4:
            at_destination = descriptor[2] & 0x0F == 2  # SENSE DATA SOURCE
            segment = SegmentError(segment.number, at_destination, status=descriptor[3], sense=descriptor[4:])

    return _decode_specific(SenseData(sense_key, asc_ascq, information, segment=segment), specific, pointer)
