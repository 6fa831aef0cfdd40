"""A write of up to MAXIMUM TRANSFER LENGTH (SBC-3 6.6.4) is split into chunks small enough to replicate."""

from storage_model.standards.scsi_cdb import OperationCode, encode_block_cdb
from target.scsi.commands.block import MAX_VOLUME_WRITE_BYTES
from target.scsi.device_server import DeviceServer
from target.scsi.unit.limits import MAXIMUM_TRANSFER_BYTES
from target.scsi.unit.logical_unit import LogicalUnit, UnitIdentity
from tests.support.fake_disk import FakeDisk


async def test_large_write_is_split_into_chunks(bench):
    volume = FakeDisk(2 * MAXIMUM_TRANSFER_BYTES)
    bench.server = DeviceServer({0: LogicalUnit(0, volume, UnitIdentity("large"))})
    data = bytes(range(256)) * (MAXIMUM_TRANSFER_BYTES // 256 - 2)
    await bench.good(encode_block_cdb(OperationCode.WRITE_16, 3, len(data) // 512), data)
    sizes = [call.length_bytes for call in volume.calls_of("write")]
    assert sum(sizes) == len(data) and max(sizes) == MAX_VOLUME_WRITE_BYTES
    assert await bench.good(encode_block_cdb(OperationCode.READ_16, 3, len(data) // 512)) == data
    too_long = MAXIMUM_TRANSFER_BYTES // 512 + 1
    assert (await bench.refused(encode_block_cdb(OperationCode.WRITE_16, 3, too_long))).field_pointer == 10
