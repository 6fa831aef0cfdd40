"""The requests to device-mapper that a failover needs, by ioctl. A run of ``dmsetup`` for each would delay it. [IO]"""

import fcntl
import struct
from pathlib import Path

from initiator_shim.resource_agent.ownership import DiskError

# From <linux/dm-ioctl.h>
_CONTROL = Path("/dev/mapper/control")
_DM_DEV_STATUS = 0xC138FD07
_DM_TABLE_STATUS = 0xC138FD0C
_DM_TARGET_MSG = 0xC138FD0E
_MAJOR_VERSION = 4
_HEADER = struct.Struct("=I8xII4xi12xQ264x")
"""The major version, data_size, data_start, open_count and dev of ``struct dm_ioctl``."""
_FIRST_SECTOR = bytes(8)
_TARGET_SPEC_BYTES = 40
_MAX_STATUS_BYTES = 16384  # a path takes about 30


def read_open_count(device: Path) -> int:
    """Return the number of programs, file systems and devices that have ``device`` open. Raises DiskError."""
    _, _, _, open_count, _ = _HEADER.unpack_from(_request(_DM_DEV_STATUS, device))
    return int(open_count)


def read_status(device: Path) -> str:
    """Return the status of the first target of ``device``, as ``dmsetup status`` prints it. Raises DiskError."""
    reply = _request(_DM_TABLE_STATUS, device, bytes(_MAX_STATUS_BYTES))
    return reply[_HEADER.size + _TARGET_SPEC_BYTES :].partition(b"\0")[0].decode()


def send_message(device: Path, message: str) -> None:
    """Send a message to the target of ``device``, as ``dmsetup message`` does. Raises DiskError."""
    _request(_DM_TARGET_MSG, device, _FIRST_SECTOR + message.encode() + b"\0")


def _request(request: int, device: Path, data: bytes = b"") -> bytearray:
    try:
        header = _HEADER.pack(_MAJOR_VERSION, _HEADER.size + len(data), _HEADER.size, 0, device.stat().st_rdev)
        buffer = bytearray(header + data)
        with _CONTROL.open("r+b", buffering=0) as control:
            fcntl.ioctl(control, request, buffer)
    except OSError as error:
        raise DiskError(f"device-mapper: {error.strerror}: {device}") from None
    return buffer
