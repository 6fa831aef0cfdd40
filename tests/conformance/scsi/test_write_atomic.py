"""WRITE ATOMIC(16) (SBC-4 5.48) and its limits in the Block Limits VPD page (SBC-4 6.6.4)."""

import pytest

from storage_model.standards.scsi_cdb import OperationCode as Code
from storage_model.standards.scsi_cdb import encode_block_cdb
from storage_model.standards.scsi_pages import BLOCK_LIMITS
from storage_model.standards.scsi_task import ScsiStatus
from target.scsi.device_server import DeviceServer
from target.scsi.unit.logical_unit import LogicalUnit, UnitIdentity
from target.volumes.memory_volume import MemoryVolume

pytestmark = pytest.mark.sample("one case")

READ = encode_block_cdb(Code.READ_16, 8, 4)


def write_atomic(lba, count, flags=0, boundary=0):
    return (
        bytes((0x9C, flags)) + lba.to_bytes(8, "big") + boundary.to_bytes(2, "big") + count.to_bytes(2, "big") + b"\0\0"
    )


async def limits_of(bench):
    return BLOCK_LIMITS.parse((await bench.good("12 01 b0 00 40"))[4:])


async def test_data_is_written(bench):
    outcome = await bench.run(write_atomic(9, 2), b"a" * 1024)
    assert outcome.status is ScsiStatus.GOOD and outcome.transfer_length_bytes == 1024
    assert await bench.good(READ) == bytes(512) + b"a" * 1024 + bytes(512)


async def test_zero_blocks_succeeds(bench):
    await bench.good(write_atomic(0, 0))


@pytest.mark.parametrize(("lba", "count"), [(2047, 2), (2048, 0x100), (1 << 63, 1), ((1 << 64) - 1, 2)])
async def test_range_beyond_the_capacity_is_rejected(bench, lba, count):
    sense = await bench.refused(write_atomic(lba, count), bytes(512 * count))
    assert (sense.sense_key, sense.asc_ascq) == (0x5, 0x2100)


@pytest.mark.parametrize("flags", [0x20, 0x40, 0x80, 0xE0])
async def test_protection_is_refused(bench, flags):
    assert (await bench.refused(write_atomic(0, 1, flags), bytes(512))).asc_ascq == 0x2400


@pytest.mark.parametrize("block_length", [512, 4096])
async def test_reported_maximum_atomic_transfer_length_is_enforced(bench, block_length):
    """SBC-4 6.6.4: MAXIMUM ATOMIC TRANSFER LENGTH must not exceed MAXIMUM TRANSFER LENGTH."""
    volume = MemoryVolume(4 << 20, block_length)
    bench.server = DeviceServer({0: LogicalUnit(0, volume, UnitIdentity("limits"))})
    limits = await limits_of(bench)
    max_blocks = limits.maximum_atomic_transfer_length
    assert 256 <= max_blocks <= limits.maximum_transfer_length
    await bench.good(write_atomic(1, max_blocks), b"m" * (max_blocks * block_length))
    sense = await bench.refused(write_atomic(1, max_blocks + 1), b"n" * ((max_blocks + 1) * block_length))
    assert (sense.asc_ascq, sense.field_pointer) == (0x2400, 12)
    assert await bench.good(encode_block_cdb(Code.READ_16, max_blocks, 1)) == b"m" * block_length


async def test_any_alignment_and_granularity_is_accepted(bench):
    """SBC-4 6.6.4: ATOMIC ALIGNMENT and ATOMIC TRANSFER LENGTH GRANULARITY 0 mean that there is no requirement."""
    limits = await limits_of(bench)
    assert (limits.atomic_alignment, limits.atomic_transfer_length_granularity) == (0, 0)
    for lba, count in ((1, 1), (7, 3), (2047, 1)):
        await bench.good(write_atomic(lba, count), b"x" * (512 * count))


async def test_a_boundary_is_refused(bench):
    """SBC-4 6.6.4: MAXIMUM ATOMIC BOUNDARY SIZE 0; ATOMIC BOUNDARY has to be 0."""
    limits = await limits_of(bench)
    assert limits.maximum_atomic_boundary_size == limits.maximum_atomic_transfer_length_with_atomic_boundary == 0
    sense = await bench.refused(write_atomic(0, 4, boundary=2), bytes(2048))
    assert (sense.asc_ascq, sense.field_pointer) == (0x2400, 11)


@pytest.mark.parametrize("sent", [0, 512, 1023, 1025, 1536])
async def test_wrong_data_out_length_is_rejected(bench, sent):
    """Unlike a WRITE with a residual, an atomic write must not be applied in part."""
    assert (await bench.refused(write_atomic(8, 2), b"s" * sent)).asc_ascq == 0x2400
    assert await bench.good(READ) == bytes(2048)


async def test_volume_without_atomic_writes_does_not_advertise_them(bench):
    """SBC-4 6.6.4: MAXIMUM ATOMIC TRANSFER LENGTH is 0, and the command is unsupported."""
    bench.volume.has_atomic_writes = False
    bench.lu.set_volume(bench.volume)
    assert (await limits_of(bench)).maximum_atomic_transfer_length == 0
    sense = await bench.refused(write_atomic(0, 1), bytes(512))
    assert (sense.asc_ascq, sense.field_pointer) == (0x2000, 0)
    assert (await bench.good("a3 0c 01 9c 0000 000000ff"))[1] & 0x07 == 0x01


async def test_write_protected_lu_rejects_atomic_writes(write_protected_bench):
    assert (await write_protected_bench.refused(write_atomic(0, 1), bytes(512))).asc_ascq == 0x2700
