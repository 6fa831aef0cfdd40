"""Helpers that write blocks and read their data and provisioning status."""

from storage_model.standards.scsi_cdb import OperationCode as Code
from storage_model.standards.scsi_cdb import encode_block_cdb


async def fill(bench, count=64):
    await bench.good(encode_block_cdb(Code.WRITE_10, 0, count), b"f" * 512 * count)


async def read(bench, lba, count):
    return await bench.good(encode_block_cdb(Code.READ_10, lba, count))


async def status(bench, lba, allocation_length=1024):
    data = await bench.good(b"\x9e\x12" + lba.to_bytes(8, "big") + allocation_length.to_bytes(4, "big") + b"\0\0")
    body = data[8:]
    return [
        (int.from_bytes(body[i : i + 8], "big"), int.from_bytes(body[i + 8 : i + 12], "big"), body[i + 12] & 0xF)
        for i in range(0, len(body), 16)
    ]
