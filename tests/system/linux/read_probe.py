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
from pathlib import Path

BLOCKS = 8
BLOCK_BYTES = 512
_SG_IO = 0x2285
_SG_DXFER_FROM_DEV = -3
_SG_IO_HDR = struct.Struct("iiBBHIPPPIIiPBBBBHHiII0P")
"""struct sg_io_hdr of <scsi/sg.h>."""


def _address(buffer: mmap.mmap) -> int:
    return ctypes.addressof(ctypes.c_char.from_buffer(buffer))


def read_with_sg_io(sysfs: Path, lba: int, data: mmap.mmap) -> dict[str, object]:
    """Send READ(10) to the disk's sg device, because a block device raises the timeout to at least 7 s."""
    timeout_seconds = int((sysfs / "timeout").read_text())
    cdb = mmap.mmap(-1, 10)
    sense = mmap.mmap(-1, 32)
    cdb.write(struct.pack(">BxIxHx", 0x28, lba, BLOCKS))
    request = (ord("S"), _SG_DXFER_FROM_DEV, len(cdb), len(sense), 0, len(data), *map(_address, (data, cdb, sense)))
    header = bytearray(_SG_IO_HDR.pack(*request, 1000 * timeout_seconds, *[0] * 12))
    (generic,) = (sysfs / "scsi_generic").iterdir()
    with Path("/dev", generic.name).open("rb") as disk:  # each time, or its buffer has the previous read's data
        fcntl.ioctl(disk, _SG_IO, header)
    status, _, _, sense_length, host_status, _, resid, _, _ = _SG_IO_HDR.unpack(header)[13:]
    return {
        "status": status,
        "host_status": host_status,
        "sense": f"{sense[2] & 15:X}/{sense[12]:02X}/{sense[13]:02X}" if sense_length else None,
        "information": int.from_bytes(sense[3:7]) if sense[0] & 0x80 else None,
        "resid": resid,
    }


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
