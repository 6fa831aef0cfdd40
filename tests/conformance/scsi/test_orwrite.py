"""ORWRITE(16) (SBC-3 5.6)."""

import asyncio

import pytest

from storage_model.standards.scsi_cdb import OperationCode as Code
from storage_model.standards.scsi_cdb import encode_block_cdb
from storage_model.standards.scsi_task import ScsiStatus
from target.scsi.commands.block import CHUNK_BYTES
from target.scsi.device_server import DeviceServer
from target.scsi.unit.logical_unit import LogicalUnit, UnitIdentity
from tests.support.fake_disk import FakeDisk

pytestmark = pytest.mark.sample("one case")

READ = encode_block_cdb(Code.READ_16, 8, 4)


def orwrite(lba, count, flags=0):
    return encode_block_cdb(Code.ORWRITE_16, lba, count, flags)


async def test_result_is_the_bitwise_or_of_old_and_new_data(bench):
    await bench.good(encode_block_cdb(Code.WRITE_16, 8, 4), b"\x0c\xf0" * 1024)
    outcome = await bench.run(orwrite(9, 2), b"\x0a\x0f" * 512)
    assert outcome.status is ScsiStatus.GOOD and outcome.transfer_length_bytes == 1024
    assert await bench.good(READ) == b"\x0c\xf0" * 256 + b"\x0e\xff" * 512 + b"\x0c\xf0" * 256


async def test_zero_blocks_succeeds(bench):
    await bench.good(orwrite(0, 0))


@pytest.mark.parametrize("flags", [0x20, 0x40, 0x80, 0xE0])
async def test_protection_is_refused(bench, flags):
    """SBC-3 table 37: without protection information ORPROTECT has to be 000b."""
    assert (await bench.refused(orwrite(0, 1, flags), bytes(512))).asc_ascq == 0x2400


async def test_fua_is_passed_to_the_volume(cached_bench):
    """SBC-3 5.6: with FUA the data is durable before the status is sent."""
    await cached_bench.good(orwrite(0, 1), bytes(512))
    await cached_bench.good(orwrite(0, 1, 0x08), bytes(512))
    assert [(call.length_bytes, call.fua) for call in cached_bench.volume.calls_of("write")] == [
        (512, False),
        (512, True),
    ]


async def test_short_data_out_is_applied_as_far_as_received(bench):
    """RFC 7143 §11.4.5.1: the missing bytes are reported as the residual."""
    outcome = await bench.run(orwrite(8, 3), b"\xff" * 1000)
    assert outcome.status is ScsiStatus.GOOD and outcome.transfer_length_bytes == 1536
    assert await bench.good(READ) == b"\xff" * 1000 + bytes(1048)


async def test_concurrent_commands_lose_no_bits(slow_bench, slow_volume):
    """SBC-3 5.6: the read-modify-write is an uninterrupted series of actions."""
    first = asyncio.create_task(slow_bench.run(orwrite(8, 1), b"\x01" * 512))
    await slow_volume.until_held("write")
    second = asyncio.create_task(slow_bench.run(orwrite(8, 1), b"\x80" * 512, slow_bench.nexus_b))
    await asyncio.sleep(0)
    slow_volume.release()
    for outcome in await asyncio.gather(first, second):
        assert outcome.status is ScsiStatus.GOOD
    assert await slow_bench.good(encode_block_cdb(Code.READ_16, 8, 1)) == b"\x81" * 512


async def test_long_transfer_is_written_in_chunks(bench):
    volume = FakeDisk(4 * CHUNK_BYTES)
    bench.server = DeviceServer({0: LogicalUnit(0, volume, UnitIdentity("large"))})
    data = bytes(range(256)) * (5 * CHUNK_BYTES // 512)
    await bench.good(orwrite(3, len(data) // 512), data)
    sizes = [call.length_bytes for call in volume.calls_of("write")]
    assert sum(sizes) == len(data) and max(sizes) == CHUNK_BYTES
    assert await bench.good(encode_block_cdb(Code.READ_16, 3, len(data) // 512)) == data


async def test_abort_after_the_read_writes_nothing(bench):
    """SAM-5 5.6: an abort may come between the read and the write."""
    task = bench.task(orwrite(8, 1), b"\xff" * 512)
    bench.volume.on_call = lambda call: setattr(task, "is_aborted", True)
    await bench.server.execute(task)
    assert await bench.good(encode_block_cdb(Code.READ_16, 8, 1)) == bytes(512)
