"""Command descriptor blocks (CDBs): operation codes, service actions and the common fields of block commands.

Block commands have four CDB sizes with the same fields at different offsets (SBC-3 5). There is one ``struct`` decoder
per size, which is tested against the ``construct`` layout.
"""

from collections.abc import Callable
from enum import IntEnum
from struct import Struct
from typing import Final

import construct as c


class OperationCode(IntEnum):
    """SCSI operation codes (SPC-4 annex F.3, SBC-3). C0h and C1h are pairvol's vendor commands (``pair_cdb``).

    REZERO UNIT and SEEK are obsolete SCSI-2 commands. LIO and tgt still support them, and legacy guests use them.
    """

    TEST_UNIT_READY = 0x00
    REZERO_UNIT = 0x01
    REQUEST_SENSE = 0x03
    FORMAT_UNIT = 0x04
    READ_6 = 0x08
    WRITE_6 = 0x0A
    SEEK_6 = 0x0B
    INQUIRY = 0x12
    MODE_SELECT_6 = 0x15
    RESERVE_6 = 0x16
    RELEASE_6 = 0x17
    MODE_SENSE_6 = 0x1A
    START_STOP_UNIT = 0x1B
    SEND_DIAGNOSTIC = 0x1D
    PREVENT_ALLOW_MEDIUM_REMOVAL = 0x1E
    READ_CAPACITY_10 = 0x25
    READ_10 = 0x28
    WRITE_10 = 0x2A
    SEEK_10 = 0x2B
    WRITE_AND_VERIFY_10 = 0x2E
    VERIFY_10 = 0x2F
    PRE_FETCH_10 = 0x34
    SYNCHRONIZE_CACHE_10 = 0x35
    READ_DEFECT_DATA_10 = 0x37
    WRITE_BUFFER = 0x3B
    READ_BUFFER_10 = 0x3C
    WRITE_SAME_10 = 0x41
    UNMAP = 0x42
    SANITIZE = 0x48
    LOG_SELECT = 0x4C
    LOG_SENSE = 0x4D
    MODE_SELECT_10 = 0x55
    RESERVE_10 = 0x56
    RELEASE_10 = 0x57
    MODE_SENSE_10 = 0x5A
    PERSISTENT_RESERVE_IN = 0x5E
    PERSISTENT_RESERVE_OUT = 0x5F
    EXTENDED_COPY = 0x83
    RECEIVE_COPY_RESULTS = 0x84
    READ_16 = 0x88
    COMPARE_AND_WRITE = 0x89
    WRITE_16 = 0x8A
    ORWRITE_16 = 0x8B
    WRITE_AND_VERIFY_16 = 0x8E
    VERIFY_16 = 0x8F
    PRE_FETCH_16 = 0x90
    SYNCHRONIZE_CACHE_16 = 0x91
    WRITE_SAME_16 = 0x93
    WRITE_ATOMIC_16 = 0x9C
    SERVICE_ACTION_IN_16 = 0x9E
    REPORT_LUNS = 0xA0
    MAINTENANCE_IN = 0xA3
    MAINTENANCE_OUT = 0xA4
    READ_12 = 0xA8
    WRITE_12 = 0xAA
    WRITE_AND_VERIFY_12 = 0xAE
    VERIFY_12 = 0xAF
    READ_DEFECT_DATA_12 = 0xB7
    PAIR_CONTROL_IN = 0xC0
    PAIR_CONTROL_OUT = 0xC1


RESERVE_OPCODES = frozenset((OperationCode.RESERVE_6, OperationCode.RESERVE_10))


class ServiceActionIn16(IntEnum):
    """SERVICE ACTION IN(16), byte 1 bits 4:0 (SBC-3 5.1)."""

    READ_CAPACITY_16 = 0x10
    GET_LBA_STATUS = 0x12


class PrInAction(IntEnum):
    """PERSISTENT RESERVE IN, byte 1 bits 4:0 (SPC-4 6.15.1)."""

    READ_KEYS = 0x00
    READ_RESERVATION = 0x01
    REPORT_CAPABILITIES = 0x02
    READ_FULL_STATUS = 0x03


class PrOutAction(IntEnum):
    """Service actions of PERSISTENT RESERVE OUT, in byte 1 bits 4:0 (SPC-4 6.16.2).

    REPLACE LOST RESERVATION (08h) is unsupported (RLR_C 0, SPC-4 6.15.4), because reservation data can be lost only
    through a failure of the whole array.
    """

    REGISTER = 0x00
    RESERVE = 0x01
    RELEASE = 0x02
    CLEAR = 0x03
    PREEMPT = 0x04
    PREEMPT_AND_ABORT = 0x05
    REGISTER_AND_IGNORE_EXISTING_KEY = 0x06
    REGISTER_AND_MOVE = 0x07


class MaintenanceIn(IntEnum):
    """MAINTENANCE IN, byte 1 bits 4:0 (SPC-4 6.1)."""

    REPORT_TARGET_PORT_GROUPS = 0x0A
    REPORT_SUPPORTED_OPERATION_CODES = 0x0C
    REPORT_SUPPORTED_TASK_MANAGEMENT_FUNCTIONS = 0x0D


class MaintenanceOut(IntEnum):
    """MAINTENANCE OUT, byte 1 bits 4:0 (SPC-4 6.1)."""

    SET_TARGET_PORT_GROUPS = 0x0A


def cdb_length(operation_code: int) -> int:
    """Return the CDB length for an operation code (SPC-4 4.2.5.1). Vendor-specific groups count as 16 bytes."""
    return (6, 10, 10, 16, 16, 12, 16, 16)[operation_code >> 5]


type BlockFields = tuple[int, int, int]
"""The (flags, LBA, transfer length) of a block command. ``flags`` is CDB byte 1, or 0 for a 6-byte CDB.

This is a plain tuple for speed, because one is created for every read and write.
"""
type BlockDecoder = Callable[[bytes], BlockFields]

# Byte 1 of the block commands (SBC-3 5.10 and following).
FUA: Final = 0x08
ANCHOR = 0x10  # WRITE SAME only
UNMAP_BIT = 0x08  # WRITE SAME only
NDOB = 0x01  # WRITE SAME(16) only
UNMAP_ANCHOR = 0x01  # UNMAP only

BLOCK_CDB_10 = c.Struct(
    "operation_code" / c.Int8ub,
    "flags" / c.Int8ub,
    "lba" / c.Int32ub,
    "group_number" / c.Int8ub,
    "transfer_length" / c.Int16ub,
    "control" / c.Int8ub,
)
BLOCK_CDB_12 = c.Struct(
    "operation_code" / c.Int8ub,
    "flags" / c.Int8ub,
    "lba" / c.Int32ub,
    "transfer_length" / c.Int32ub,
    "group_number" / c.Int8ub,
    "control" / c.Int8ub,
)
BLOCK_CDB_16 = c.Struct(
    "operation_code" / c.Int8ub,
    "flags" / c.Int8ub,
    "lba" / c.Int64ub,
    "transfer_length" / c.Int32ub,
    "group_number" / c.Int8ub,
    "control" / c.Int8ub,
)


def decode_block_6(cdb: bytes) -> BlockFields:
    """Decode READ(6) or WRITE(6). The LBA has 21 bits, and a length of 0 means 256 blocks (SBC-3 5.9)."""
    return 0, (cdb[1] & 0x1F) << 16 | cdb[2] << 8 | cdb[3], cdb[4] or 256


# The structs return the three fields directly. A wrapper function would double the decoding time.
decode_block_10: BlockDecoder = Struct(">xBIxH").unpack_from
decode_block_12: BlockDecoder = Struct(">xBII").unpack_from
decode_block_16: BlockDecoder = Struct(">xBQI").unpack_from

_DECODE_BY_GROUP: tuple[BlockDecoder, ...] = (
    decode_block_6,
    decode_block_10,
    decode_block_10,
    decode_block_16,
    decode_block_16,
    decode_block_12,
    decode_block_16,
    decode_block_16,
)


def block_decoder(operation_code: int) -> BlockDecoder:
    return _DECODE_BY_GROUP[operation_code >> 5]


def decode_block_cdb(cdb: bytes) -> BlockFields:
    """Decode a block CDB of any size, selected by the group code in bits 7:5 of the operation code."""
    return _DECODE_BY_GROUP[cdb[0] >> 5](cdb)


def encode_block_cdb(operation_code: int, lba: int, transfer_length: int, flags: int = 0) -> bytes:
    """Encode a block CDB in the size that the operation code implies. CONTROL and GROUP NUMBER are zero."""
    length = cdb_length(operation_code)
    if length == 6:
        return bytes((operation_code, lba >> 16 & 0x1F, lba >> 8 & 0xFF, lba & 0xFF, transfer_length & 0xFF, 0))
    layout = {10: BLOCK_CDB_10, 12: BLOCK_CDB_12, 16: BLOCK_CDB_16}[length]
    fields = {"flags": flags, "lba": lba, "group_number": 0, "transfer_length": transfer_length, "control": 0}
    return bytes(layout.build({"operation_code": operation_code, **fields}))
