"""SEND DIAGNOSTIC (SPC-4 6.42), which supports only the default self-test."""

import pytest

from storage_model.standards.scsi_task import ScsiStatus
from tests.conformance.scsi.bench import make_bench

pytestmark = pytest.mark.sample("one case")


@pytest.mark.parametrize("byte_1", [0x04, 0x14, 0x07, 0x00, 0x10], ids=lambda byte: f"{byte:02X}h")
async def test_default_self_test_and_empty_parameter_list_succeed(bench, byte_1):
    """Covers SELFTEST with and without PF, DEVOFFL and UNITOFFL."""
    assert await bench.good(bytes((0x1D, byte_1))) == b""


async def test_scsi2_lun_field_is_accepted_with_selftest():
    """SELF-TEST CODE must be 000b if SELFTEST is 1, so bits 7:5 can only be the SCSI-2 LUN field."""
    bench = make_bench()
    bench.server.logical_units = bench.server.nexuses.logical_units = {3: bench.lu}
    outcome = await bench.run("1d 64", lun=3)
    assert outcome.status is ScsiStatus.GOOD


@pytest.mark.parametrize("code", range(1, 8))
async def test_other_self_tests_are_rejected(bench, code):
    """Background and foreground tests would have to leave a result in log page 10h."""
    sense = await bench.refused(bytes((0x1D, code << 5)))
    assert (sense.sense_key, sense.asc_ascq, sense.field_pointer, sense.bit_pointer) == (0x5, 0x2400, 1, 7)


@pytest.mark.parametrize("length", [1, 4, 256])
async def test_diagnostic_pages_are_rejected(bench, length):
    sense = await bench.refused(b"\x1d\x10\0" + length.to_bytes(2, "big"), bytes(length))
    assert (sense.sense_key, sense.asc_ascq, sense.field_pointer) == (0x5, 0x2400, 3)
