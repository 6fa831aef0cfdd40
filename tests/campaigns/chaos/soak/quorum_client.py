"""Send commands to a quorum disk with SG_IO. The program runs in the guest.

Usage: python -m tests.campaigns.chaos.soak.quorum_client DEVICE

Each line of the standard input is a request: RESERVE, RELEASE, WRITE or RESET. Each line of the standard output is its
result: DONE, REFUSED (RESERVATION CONFLICT) or UNKNOWN.
"""

import fcntl
import os
import struct
import sys

from tests.system.linux.read_probe import BLOCK_BYTES, Direction, send_sg_io

_CDBS = {"RESERVE": b"\x16" + bytes(5), "RELEASE": b"\x17" + bytes(5), "WRITE": struct.pack(">BxIxHx", 0x2A, 0, 1)}
_RESULTS = {(0x00, 0): "DONE", (0x18, 0): "REFUSED"}
"""By SCSI status and host status."""
_TIMEOUT_SECONDS = 30
_ATTEMPTS = 8
_SG_SCSI_RESET = 0x2284
_RESET_DEVICE_WITHOUT_ESCALATION = struct.pack("i", 0x101)


def send(disk: int, request: str) -> str:
    """Send a request, repeat it after a unit attention, and return the result. Raises OSError."""
    if request == "RESET":
        fcntl.ioctl(disk, _SG_SCSI_RESET, _RESET_DEVICE_WITHOUT_ESCALATION)
        return "DONE"
    data = bytearray(BLOCK_BYTES if request == "WRITE" else 0)
    direction = Direction.TO_DEVICE if data else Direction.NONE
    for _ in range(_ATTEMPTS):
        reply = send_sg_io(disk, _CDBS[request], direction, data, _TIMEOUT_SECONDS)
        if not (reply.sense or "").startswith("6/"):
            break
    return _RESULTS.get((reply.status, reply.host_status), "UNKNOWN")


def main(device: str) -> None:
    disk = os.open(device, os.O_RDWR | os.O_NONBLOCK)
    for line in sys.stdin:
        try:
            print(send(disk, line.strip()), flush=True)
        except OSError:
            print("UNKNOWN", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
