"""Common commands for a ``pairvol.testing.Device``."""

from concurrent.futures import Future

from pairvol.testing import Device, IscsiArray, Reply
from storage_model.standards.scsi_cdb import FUA, OperationCode, PrOutAction, encode_block_cdb
from target.testing.harness.waiting import wait_until

TEST_UNIT_READY = "00 00 00 00 00 00"
FLUSH = "35 00 00000000 00 0000 00"
RESERVE_6 = "16 00 00 00 00 00"
WRITE_EXCLUSIVE = 1


def read_cdb(lba: int, blocks: int = 1) -> bytes:
    return encode_block_cdb(OperationCode.READ_10, lba, blocks)


def write_cdb(lba: int, blocks: int = 1, *, fua: bool = False) -> bytes:
    return encode_block_cdb(OperationCode.WRITE_10, lba, blocks, FUA * fua)


def read(device: Device, lba: int = 0, blocks: int = 1) -> Reply:
    return device.send(read_cdb(lba, blocks), read=512 * blocks)


def write(device: Device, lba: int = 0, letters: bytes = b"x", *, fua: bool = False) -> Reply:
    """Write one block per byte of ``letters``, filled with that byte."""
    return device.send(write_cdb(lba, len(letters), fua=fua), write=b"".join(bytes([each]) * 512 for each in letters))


def read_letters(device: Device, lba: int = 0, blocks: int = 1) -> bytes:
    """Return the first byte of each block."""
    reply = read(device, lba, blocks)
    assert reply.is_good, reply
    return reply.data[::512]


async def abort(array: IscsiArray, command: Future[Reply]) -> None:
    """Abort a command that a fault has hit, and wait until the array has answered the test's only ABORT TASK.

    A short timeout is no substitute: a busy array reads the abort with the command, and drops that before any fault.
    """
    assert command.cancel(), "the command was answered"
    await wait_until(
        lambda: any(each.name == "ABORT TASK" and each.duration is not None for each in array.requests),
        what="the response to ABORT TASK",
    )


def reserve_out(device: Device, action: PrOutAction, key: int = 0, new_key: int = 0, flags: int = 0) -> Reply:
    cdb = bytes([0x5F, action, WRITE_EXCLUSIVE, 0, 0, 0, 0, 0, 24, 0])
    return device.send(cdb, write=key.to_bytes(8) + new_key.to_bytes(8) + bytes([0, 0, 0, 0, flags, 0, 0, 0]))
