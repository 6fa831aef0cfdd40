"""MEDIUM ERROR names the block that could not be read or written (SBC-3 4.18.1, SPC-4 4.5.2.2, 4.5.3)."""

import os
from unittest.mock import AsyncMock

import pytest

from storage_model.standards.scsi_sense import DESCRIPTOR_CURRENT, FIXED_CURRENT, decode_sense
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import Extent, MediumFailure
from target.scsi.device_server import DeviceServer
from target.scsi.unit.logical_unit import LogicalUnit, UnitIdentity
from target.volumes.file_volume import FileVolume
from tests.support.fake_disk import FakeDisk

pytestmark = pytest.mark.sample("one case")

READ = "28 00 00000010 00 0008"
WRITE = "2a 00 00000010 00 0008"


@pytest.mark.parametrize(("method", "cdb", "code"), [("read", READ, 0x1100), ("write", WRITE, 0x0C00)])
async def test_information_field_holds_the_failing_lba(bench, method, cdb, code):
    bench.volume.fail(method, MediumFailure("injected", offset_bytes=0x13 * 512 + 100))
    sense = await bench.refused(cdb, b"x" * 4096)
    assert (sense.sense_key, sense.asc_ascq, sense.information) == (0x3, code, 0x13)


async def test_verify_reads_the_blocks_beyond_a_short_block_status(bench):
    bench.volume.block_status = AsyncMock(return_value=[Extent(0x10 * 512, 512, False)])
    bench.volume.fail("read", MediumFailure("injected", offset_bytes=0x13 * 512))
    sense = await bench.refused("2f 00 00000010 00 0008")
    assert (sense.asc_ascq, sense.information) == (0x1100, 0x13)


async def test_valid_bit_is_clear_if_the_failing_lba_is_unknown(bench):
    bench.volume.fail("read")
    sense = await bench.refused(READ)
    assert (sense.asc_ascq, sense.information) == (0x1100, None)


@pytest.mark.parametrize("descriptor_format", [False, True])
async def test_lba_over_32_bits_is_reported_only_in_descriptor_format(bench, descriptor_format):
    """SPC-4 4.5.3: INFORMATION has four bytes in fixed format, so VALID is 0. Descriptor format has eight."""
    lba = (1 << 32) + 5
    volume = FakeDisk(8 << 40)
    bench.server = DeviceServer({0: LogicalUnit(0, volume, UnitIdentity("large"))})
    bench.server.logical_units[0].uses_descriptor_sense = descriptor_format
    volume.fail("read", MediumFailure("injected", offset_bytes=lba * 512))
    outcome = await bench.run(b"\x88\0" + lba.to_bytes(8, "big") + b"\0\0\0\x01\0\0")
    assert outcome.sense[0] & 0x7F == (DESCRIPTOR_CURRENT if descriptor_format else FIXED_CURRENT)
    assert decode_sense(outcome.sense).information == (lba if descriptor_format else None)


@pytest.fixture
async def truncated_bench(bench, tmp_path):
    """A bench with a 2048-block file volume whose file was truncated inside block 18."""
    path = tmp_path / "volume"
    volume = FileVolume.open(path, 2048 * 512, create=True)
    bench.server = DeviceServer({0: LogicalUnit(0, volume, UnitIdentity("cut"))})
    os.truncate(path, 18 * 512 + 100)
    yield bench
    await volume.close()


async def test_read_of_truncated_file_reports_the_first_incomplete_block(truncated_bench):
    await truncated_bench.good("28 00 00000010 00 0002")
    sense = await truncated_bench.refused(READ)
    assert (sense.sense_key, sense.asc_ascq, sense.information) == (0x3, 0x1100, 18)
    sense = await truncated_bench.refused("28 00 00000020 00 0001")
    assert sense.information == 32


async def test_verify_of_truncated_file_reports_the_first_incomplete_block(truncated_bench):
    await truncated_bench.good("2a 00 00000011 00 0001", b"d" * 512)
    outcome = await truncated_bench.run("2f 02 00000011 00 0004", b"d" * 512 + bytes(1536))
    assert outcome.status is ScsiStatus.CHECK_CONDITION
    assert decode_sense(outcome.sense).information == 18
