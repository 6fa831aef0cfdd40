"""Read from a disk with SG_IO or read(2), and print the results as JSON. The program runs in the guest.

Usage: read_probe.py sg_io|read DEVICE LBA COUNT <EXPECTED_DATA

Each of the COUNT reads covers 8 blocks. DEVICE is a block device, such as /dev/sda.
"""

import ctypes
import errno
import fcntl
import json
import mmap
import os
import struct
import sys
from enum import IntEnum
from pathlib import Path
from typing import NamedTuple

BLOCKS = 8
BLOCK_BYTES = 512
_SG_IO = 0x2285
_SG_IO_HDR = struct.Struct("iiBBHIPPPIIiPBBBBHHiII0P")
"""struct sg_io_hdr of <scsi/sg.h>."""


class Direction(IntEnum):
    """SG_DXFER_… of <scsi/sg.h>."""

    NONE = -1
    TO_DEVICE = -2
    FROM_DEVICE = -3


class Reply(NamedTuple):
    """The result of SG_IO. ``sense`` has the form ``6/29/00``."""

    status: int
    host_status: int
    sense: str | None
    information: int | None
    resid: int


def _address(buffer: mmap.mmap | bytearray) -> int:
    return ctypes.addressof(ctypes.c_char.from_buffer(buffer)) if len(buffer) else 0


def send_sg_io(disk: int, cdb: bytes, direction: Direction, data: mmap.mmap | bytearray, timeout_seconds: int) -> Reply:
    """Send a command to the open device ``disk``. Raises OSError."""
    command = bytearray(cdb)
    sense = bytearray(32)
    request = (ord("S"), direction, len(command), len(sense), 0, len(data), *map(_address, (data, command, sense)))
    header = bytearray(_SG_IO_HDR.pack(*request, 1000 * timeout_seconds, *[0] * 12))
    fcntl.ioctl(disk, _SG_IO, header)
    status, _, _, sense_length, host_status, _, resid, _, _ = _SG_IO_HDR.unpack(header)[13:]
    code = f"{sense[2] & 15:X}/{sense[12]:02X}/{sense[13]:02X}" if sense_length else None
    return Reply(status, host_status, code, int.from_bytes(sense[3:7]) if sense[0] & 0x80 else None, resid)


def read_with_sg_io(sysfs: Path, lba: int, data: mmap.mmap) -> dict[str, object]:
    """Send READ(10) to the disk's sg device, because a block device raises the timeout to at least 7 s."""
    timeout_seconds = int((sysfs / "timeout").read_text())
    cdb = struct.pack(">BxIxHx", 0x28, lba, BLOCKS)
    (generic,) = (sysfs / "scsi_generic").iterdir()
    with Path("/dev", generic.name).open("rb") as disk:  # each time, or its buffer has the previous read's data
        return send_sg_io(disk.fileno(), cdb, Direction.FROM_DEVICE, data, timeout_seconds)._asdict()


def read_directly(sysfs: Path, lba: int, data: mmap.mmap) -> dict[str, object]:
    (block,) = (sysfs / "block").iterdir()
    disk = os.open(Path("/dev", block.name), os.O_RDONLY | os.O_DIRECT)
    try:
        return {"result": os.preadv(disk, [data], lba * BLOCK_BYTES)}
    except OSError as error:
        return {"result": errno.errorcode[error.errno or 0]}
    finally:
        os.close(disk)


def main(method: str, device: str, lba: str, count: str) -> None:
    expected = sys.stdin.buffer.read()
    sysfs = Path("/sys/block", Path(device).name, "device")
    dispatched = sysfs / "iorequest_cnt"  # includes the kernel's retries
    read = {"sg_io": read_with_sg_io, "read": read_directly}[method]
    results = []
    for _ in range(int(count)):
        data = mmap.mmap(-1, BLOCKS * BLOCK_BYTES)
        before = int(dispatched.read_text(), 16)
        result = read(sysfs, int(lba), data)
        result["commands"] = int(dispatched.read_text(), 16) - before
        if not isinstance(result.get("result"), str):  # after an error from read(2), the buffer is undefined
            result["right_bytes"] = sum(found == wanted for found, wanted in zip(data[:], expected, strict=True))
        results.append(result)
    print(json.dumps(results))


if __name__ == "__main__":
    main(*sys.argv[1:])
