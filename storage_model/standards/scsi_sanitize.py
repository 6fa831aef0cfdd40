"""SANITIZE and FORMAT UNIT: service actions and parameter lists (SBC-3 5.24, 5.3)."""

from dataclasses import dataclass
from enum import IntEnum

import construct as c

from storage_model.errors import CheckCondition
from storage_model.standards.scsi_sense import AscAscq, SenseKey


class Sanitize(IntEnum):
    """SANITIZE, byte 1 bits 4:0 (SBC-3 5.24.2)."""

    OVERWRITE = 0x01
    BLOCK_ERASE = 0x02
    CRYPTOGRAPHIC_ERASE = 0x03
    EXIT_FAILURE_MODE = 0x1F


SANITIZE_IMMED = 0x80
SANITIZE_AUSE = 0x20
_INVERT = 0x80
_TEST = 0x60
_OVERWRITE_COUNT = 0x1F

_OVERWRITE = c.Struct(
    "flags" / c.Int8ub,  # INVERT, TEST, OVERWRITE COUNT
    c.Padding(1),
    "pattern" / c.Prefixed(c.Int16ub, c.GreedyBytes),
)


def _invalid_parameter(byte: int, bit: int | None = None) -> CheckCondition:
    return CheckCondition(
        SenseKey.ILLEGAL_REQUEST,
        AscAscq.INVALID_FIELD_IN_PARAMETER_LIST,
        field_pointer=byte,
        in_parameter_list=True,
        bit_pointer=bit,
    )


def _length_error() -> CheckCondition:
    return CheckCondition(SenseKey.ILLEGAL_REQUEST, AscAscq.PARAMETER_LIST_LENGTH_ERROR)


@dataclass(frozen=True, slots=True)
class Overwrite:
    """The parameters of SANITIZE OVERWRITE. ``passes`` is 1 to 31, and ``pattern`` is one byte to one block long."""

    pattern: bytes
    passes: int = 1
    invert: bool = False

    def encode(self) -> bytes:
        return bytes(
            _OVERWRITE.build({"flags": (_INVERT if self.invert else 0) | self.passes, "pattern": self.pattern})
        )


def parse_overwrite(data: bytes, block_length: int) -> Overwrite:
    """Parse the OVERWRITE parameter list, which must exceed 4 bytes (SBC-3 5.24.2.2). Raises ``CheckCondition``."""
    flags = data[0]
    pattern_length = data[2] << 8 | data[3]
    if flags & _TEST:
        raise _invalid_parameter(byte=0, bit=6)
    if not flags & _OVERWRITE_COUNT:
        raise _invalid_parameter(byte=0, bit=4)
    if not 0 < pattern_length <= block_length:
        raise _invalid_parameter(byte=2)
    if pattern_length > len(data) - 4:
        raise _length_error()
    return Overwrite(data[4 : 4 + pattern_length], flags & _OVERWRITE_COUNT, bool(flags & _INVERT))


# FORMAT UNIT

FORMAT_LONGLIST = 0x20
FORMAT_FMTDATA = 0x10
FORMAT_CMPLST = 0x08
FORMAT_DEFECT_LIST = 0x07

_FOV = 0x80
_OPTIONS = 0x78  # DPRY, DCRT, STPF, IP
_IP = 0x08
_IMMED = 0x02
_OBSOLETE = 0x05  # DSP, vendor specific

_SHORT_HEADER = c.Struct("protection" / c.Int8ub, "flags" / c.Int8ub, "defect_list_length" / c.Int16ub)
_LONG_HEADER = c.Struct(
    "protection" / c.Int8ub, "flags" / c.Int8ub, c.Padding(1), "interval" / c.Int8ub, "defect_list_length" / c.Int32ub
)
_INITIALIZATION_PATTERN = c.Struct("flags" / c.Int8ub, "type" / c.Int8ub, "length" / c.Int16ub)
_DEFAULT_PATTERN = 0x00
_REPEATED_PATTERN = 0x01


@dataclass(frozen=True, slots=True)
class Format:
    """The parameters of FORMAT UNIT. An empty ``pattern`` selects the default, which is zeros."""

    immediate: bool = False
    pattern: bytes = b""


def parse_format(data: bytes, block_length: int, *, long_list: bool) -> Format:
    """Parse the FORMAT UNIT parameter list (SBC-3 5.3.2). Raises ``CheckCondition``.

    A volume has no defects, so the defect options (DPRY, DCRT, STPF) have no effect. Defect lists and protection
    information are rejected.
    """
    layout = _LONG_HEADER if long_list else _SHORT_HEADER
    size = layout.sizeof()
    if len(data) < size:
        raise _length_error()

    header = layout.parse(data)
    if header.protection:
        raise _invalid_parameter(byte=0)
    has_options_without_fov = header.flags & _OPTIONS and not header.flags & _FOV
    if header.flags & _OBSOLETE or has_options_without_fov:
        raise _invalid_parameter(byte=1)
    if long_list and header.interval:
        raise _invalid_parameter(byte=3)
    if header.defect_list_length:
        raise _invalid_parameter(byte=4 if long_list else 2)

    pattern = _parse_pattern(data, size, block_length) if header.flags & _IP else b""
    return Format(bool(header.flags & _IMMED), pattern)


def _parse_pattern(data: bytes, at: int, block_length: int) -> bytes:
    """Parse the initialization pattern descriptor and return the pattern (SBC-3 5.3.2.3)."""
    if len(data) < at + 4:
        raise _length_error()

    descriptor = _INITIALIZATION_PATTERN.parse(data[at:])
    if descriptor.flags:  # IP MODIFIER and SI are obsolete or unsupported
        raise _invalid_parameter(byte=at)
    if descriptor.type not in (_DEFAULT_PATTERN, _REPEATED_PATTERN):
        raise _invalid_parameter(byte=at + 1)
    # A repeated pattern must have a length, and the default pattern must not.
    repeated = descriptor.type == _REPEATED_PATTERN
    if repeated != bool(descriptor.length) or descriptor.length > block_length:
        raise _invalid_parameter(byte=at + 2)

    if len(data) < at + 4 + descriptor.length:
        raise _length_error()
    return data[at + 4 : at + 4 + descriptor.length]
