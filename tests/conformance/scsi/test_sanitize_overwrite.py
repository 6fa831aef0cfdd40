"""SANITIZE, service action OVERWRITE (SBC-3 5.24.2.2)."""

import pytest

from storage_model.standards.scsi_sanitize import Overwrite
from storage_model.standards.scsi_sense import decode_sense
from storage_model.standards.scsi_task import ScsiStatus
from tests.conformance.scsi.bench import NEXUS_B
from tests.conformance.scsi.sanitize_bench import SIZE, STEPS, SanitizeBench
from tests.support.fake_disk import Call

pytestmark = pytest.mark.sample("one case")


@pytest.fixture
async def unit():
    return await SanitizeBench().fill()


async def test_every_block_becomes_the_pattern(unit):
    """The pattern restarts in each block."""
    pattern = bytes(range(100))
    unit.steps.allow(STEPS)
    assert (await unit.overwrite(Overwrite(pattern), immed=False)).status is ScsiStatus.GOOD
    assert await unit.content() == (pattern * 6)[:512] * (SIZE // 512)
    assert unit.lu.operation is None


@pytest.mark.parametrize(("passes", "invert", "wanted"), [(1, True, [0x0F]), (3, True, [0x0F, 0xF0, 0x0F])])
async def test_invert_alternates_the_pattern_between_passes(unit, passes, invert, wanted):
    """The last pass writes the pattern uninverted."""
    disk = unit.bench.volume
    written = []

    def note_pass(call: Call) -> None:
        if call.operation == "flush":
            written.append(disk.contents(0, 512)[0])

    disk.on_call = note_pass
    unit.steps.allow(passes * STEPS)
    assert (await unit.overwrite(Overwrite(b"\x0f", passes, invert), immed=False)).status == 0
    assert written == wanted
    assert await unit.content() == b"\x0f" * SIZE


async def test_each_pass_is_flushed_before_the_next(unit):
    unit.bench.volume.calls.clear()
    unit.steps.allow(2 * STEPS)
    await unit.overwrite(Overwrite(b"x", 2), immed=False)
    one_pass = [step << 20 for step in range(STEPS)]
    log = [call.offset_bytes if call.operation == "write" else call.operation for call in unit.bench.volume.calls]
    assert log == [*one_pass, "flush", *one_pass, "flush"]


async def test_immed_returns_before_the_operation_ends(unit):
    assert (await unit.overwrite(immed=True)).status is ScsiStatus.GOOD
    await unit.at_step()
    assert unit.lu.operation is not None
    unit.steps.allow(STEPS)
    await unit.done()
    assert await unit.content() == b"\xaa" * SIZE


@pytest.mark.parametrize("length", [0, 1, 4, 512 + 5, 0xFFFF])
async def test_invalid_parameter_list_length_is_rejected(unit, length):
    """SBC-3 table 105: the length must be greater than 4 and less than the block length plus 5."""
    cdb = bytes((0x48, 0x01, 0, 0, 0, 0, 0)) + length.to_bytes(2, "big") + b"\0"
    sense = await unit.bench.refused(cdb, bytes(length))
    assert (str(sense), sense.field_pointer) == ("5h 24h/00h", 7)
    assert unit.lu.operation is None


@pytest.mark.parametrize(
    ("data", "code", "byte"),
    [
        ("00 00 0001 aa", "26h/00h", 0),  # OVERWRITE COUNT 0 is reserved
        ("21 00 0001 aa", "26h/00h", 0),  # TEST
        ("01 00 0000 aa", "26h/00h", 2),  # no pattern
        ("01 00 0201 aa", "26h/00h", 2),  # longer than a block
        ("01 00 0002 aa", "1Ah/00h", None),  # the pattern is shorter than its declared length
    ],
)
async def test_invalid_parameter_list_is_rejected(unit, data, code, byte):
    raw = bytes.fromhex(data)
    sense = await unit.bench.refused(bytes((0x48, 1, 0, 0, 0, 0, 0, 0, len(raw), 0)), raw)
    assert (str(sense), sense.field_pointer) == (f"5h {code}", byte)
    assert unit.lu.operation is None and await unit.content() == b"k" * SIZE


async def test_data_out_shorter_than_the_list_length_is_rejected(unit):
    assert str(await unit.bench.refused("48 01 0000000000 0005", b"\x01\0\0\x01")) == "5h 1Ah/00h"


@pytest.mark.parametrize("cdb", ["48 41", "48 11", "48 01 01", "48 01 00 00 00 00 01"])
async def test_reserved_bits_are_rejected(unit, cdb):
    """ZNR is defined by SBC-4 for zoned devices. The other bits are reserved."""
    assert str(await unit.bench.refused(bytes.fromhex(cdb).ljust(8, b"\0") + b"\x05\0", bytes(5))) == "5h 24h/00h"


@pytest.mark.parametrize("action", [0x00, 0x03, 0x04, 0x1E])
async def test_unsupported_service_action_is_rejected(unit, action):
    """CRYPTOGRAPHIC ERASE (03h) is unsupported because this LU is not encrypted."""
    assert str(await unit.bench.refused(bytes((0x48, action)))) == "5h 24h/00h"


async def test_overwrite_of_write_protected_lu_is_rejected(unit):
    unit.lu.is_write_protected = True
    outcome = await unit.overwrite()
    assert str(decode_sense(outcome.sense)) == "7h 27h/02h"
    assert await unit.content() == b"k" * SIZE


async def test_overwrite_conflicts_with_a_reservation_of_another_nexus(unit):
    await unit.bench.good("16", nexus=NEXUS_B)
    assert (await unit.overwrite()).status is ScsiStatus.RESERVATION_CONFLICT
    assert unit.lu.operation is None
