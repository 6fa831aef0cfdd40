"""Handling of CDB bits that the usage data marks as unused: rejected or ignored (SPC-4 6.34.3, 3.5).

A device need not check reserved bits, and LIO and tgt do not. Some initiators set them: iSCSIConsole sends READ
CAPACITY(10) with a length. Commands that modify no state therefore reject only the bits in REFUSED, which request
unsupported features. Commands that write or set state reject every unused bit except those in IGNORED, because the bit
might request a different change.

The tests take the usage data from the response to REPORT SUPPORTED OPERATION CODES, not from the command table.
"""

from collections.abc import Container, Iterator

import pytest

from storage_model.standards.scsi_sense import decode_sense
from storage_model.standards.scsi_task import ScsiStatus
from tests.conformance.scsi.bench import Bench, make_bench
from tests.support.supported_commands import SUPPORTED

pytestmark = pytest.mark.sample("one case")

COMMANDS: list[tuple[int, int | None]] = [
    (code, action) for code in sorted(SUPPORTED) for action in (*sorted(SUPPORTED[code]),) or (None,)
]

TEN = (0x28, 0x2A, 0x2E, 0x2F, 0x34, 0x35, 0x41, 0x42)
TWELVE = (0xA8, 0xAA, 0xAE, 0xAF)
SIXTEEN = range(0x88, 0x9D)
type Bits = tuple[tuple[Container[object], dict[int, int]], ...]
IGNORED: Bits = (
    # SBC-3 4.23: with the grouping function not supported GROUP NUMBER has no effect (six bits of it in SBC-4).
    (TEN, {6: 0x3F}),
    (TWELVE, {10: 0x3F}),
    (SIXTEEN, {14: 0x3F}),
    # SBC-3 5.30 to 5.33: FUA_NV (obsolete), RELADR (obsolete in SBC-2).
    ((0x2A, 0x8A, 0xAA), {1: 0x03}),
    ((0x89, 0x8B), {1: 0x02}),
    ((0x2E, 0x2F, 0x8E, 0x8F, 0xAE, 0xAF), {1: 0x01}),
    # SPC-4 table 216: SCOPE and TYPE are ignored by REGISTER, CLEAR, REGISTER AND IGNORE, REGISTER AND MOVE.
    (((0x5F, 0), (0x5F, 3), (0x5F, 6), (0x5F, 7)), {2: 0xFF}),
)
"""Unused bits that commands which write or set state ignore."""

REFUSED: Bits = (
    ((0x12,), {1: 0x02}),  # CMDDT (SPC-2 7.3): requests command support data
    ((0x16, 0x17, 0x56, 0x57), {1: 0x1F}),  # SPC-2 7.18, 7.21: third-party and extent reservations
    ((0x28, 0x88, 0xA8), {1: 0xE0}),  # RDPROTECT: there is no protection information
    ((0x4D,), {1: 0x03}),  # PPC, SP: changed parameters only, save parameters
    (((0x9E, 0x12),), {14: 0xFF}),  # REPORT TYPE (SBC-4 5.7): filters the result
    (((0xA3, 0x0A),), {1: 0xC0}),  # PARAMETER DATA FORMAT: reserved values
    ((0xC0,), dict.fromkeys(range(1, 15), 0xFF)),  # vendor-specific: reserved for later versions
)
"""Unused bits that commands which modify no state reject. Every command rejects bits in CONTROL, the last byte."""

STATE_CHANGING = bytes.fromhex("04 0a 15 2a 2e 2f 3b 41 42 48 4c 55 5f 83 89 8a 8b 8e 8f 93 9c a4 aa ae af c1")


def is_ignored(code: int, action: int | None, byte: int, bit: int, last: int) -> bool:
    if byte == last:
        return False
    fields = IGNORED if code in STATE_CHANGING else REFUSED
    listed = any(
        bits.get(byte, 0) >> bit & 1 for commands, bits in fields if code in commands or (code, action) in commands
    )
    return listed is (code in STATE_CHANGING)


async def usage_of(bench: Bench, code: int, action: int | None) -> bytes:
    options = 1 if action is None else 2
    data = await bench.good(bytes((0xA3, 0x0C, options, code, 0, action or 0, 0, 0, 0xFF, 0xFF)))
    assert data[1] & 0x07 == 0x03, "not supported"
    return data[4 : 4 + int.from_bytes(data[2:4], "big")]


def bits(usage: bytes, *, used: bool) -> Iterator[tuple[int, int]]:
    """Yield (byte, bit) for each used or unused CDB bit after the operation code."""
    for byte in range(1, len(usage)):
        for bit in range(8):
            if bool(usage[byte] >> bit & 1) is used:
                yield byte, bit


def cdb_of(code: int, action: int | None, length: int, byte: int = 0, bit: int = -1) -> bytes:
    cdb = bytearray(length)
    cdb[0] = code
    cdb[1] = action or 0
    if bit >= 0:
        cdb[byte] |= 1 << bit
    return bytes(cdb)


def name(command: tuple[int, int | None]) -> str:
    code, action = command
    return f"{code:02X}h" if action is None else f"{code:02X}h-{action:02X}h"


@pytest.mark.parametrize("command", COMMANDS, ids=name)
async def test_unused_bits_are_refused(bench, command):
    code, action = command
    usage = await usage_of(bench, code, action)
    for byte, bit in bits(usage, used=False):
        if byte == 1 and bit < 5 and action is not None:
            continue  # another service action
        if is_ignored(code, action, byte, bit, len(usage) - 1):
            continue
        sense = await bench.refused(cdb_of(code, action, len(usage), byte, bit))
        assert (sense.sense_key, sense.asc_ascq) == (0x5, 0x2400), (byte, bit)
        assert (sense.field_pointer, sense.bit_pointer, sense.in_parameter_list) == (byte, bit, False)


@pytest.mark.parametrize("command", COMMANDS, ids=name)
async def test_ignored_bits_change_nothing(command):
    code, action = command
    usage = await usage_of(make_bench(), code, action)
    expected = await make_bench().run(cdb_of(code, action, len(usage)))
    for byte, bit in bits(usage, used=False):
        if byte == 1 and bit < 5 and action is not None:
            continue  # another service action
        if is_ignored(code, action, byte, bit, len(usage) - 1):
            assert await make_bench().run(cdb_of(code, action, len(usage), byte, bit)) == expected, (byte, bit)


@pytest.mark.parametrize("command", COMMANDS, ids=name)
async def test_usage_data_contains_the_operation_code_and_service_action(bench, command):
    """SPC-4 6.34.3: these two fields hold their values, not a bit mask."""
    code, action = command
    usage = await usage_of(bench, code, action)
    assert usage[0] == code
    if action is not None:
        assert usage[1] & 0x1F == action
    assert usage[-1] == 0, "CONTROL: NACA and the vendor's bits are refused (SAM-5 5.2)"


BLOCK_COMMANDS = [code for code in SUPPORTED if code in (*TEN, *TWELVE, *SIXTEEN) and code != 0x42]


@pytest.mark.parametrize("code", BLOCK_COMMANDS, ids=lambda code: f"{code:02X}h")
async def test_every_high_lba_bit_is_evaluated(bench, code):
    """SBC-3 4.5.2: each LBA bit that the usage data marks as used must count. The capacity is 2048 blocks."""
    usage = await usage_of(bench, code, None)
    width = 8 if len(usage) == 16 else 4
    assert usage[2 : 2 + width] == b"\xff" * width
    for bit in range(11, 8 * width):
        cdb = bytearray(cdb_of(code, None, len(usage)))
        cdb[2 : 2 + width] = (1 << bit).to_bytes(width, "big")
        outcome = await bench.run(bytes(cdb))
        assert outcome.status is ScsiStatus.CHECK_CONDITION
        assert decode_sense(outcome.sense).asc_ascq == 0x2100, bit
