"""A local SCSI device, reached with the SG_IO ioctl of Linux. It can only receive data. [IO]"""

import ctypes
import fcntl
import os
from struct import Struct

from initiator_shim.initiator.session_errors import SessionError
from initiator_shim.initiator.task import ScsiOutcome
from storage_model.volume import Buffer

_SG_IO = 0x2285
_FROM_DEVICE = -3
_SENSE_BYTES = 252
_REQUEST = Struct("iiBBHIPPPIIiP")
"""The input fields of ``struct sg_io_hdr``, from ``interface_id`` to ``usr_ptr``."""
_RESULT = Struct("B2xBH2xi8x0P")
"""Its output fields ``status``, ``sb_len_wr``, ``host_status`` and ``resid``."""


class SgDevice:
    """A ``CommandExecutor`` for a device such as /dev/sg3, which it opens read-only. Its methods raise OSError."""

    def __init__(self, path: str) -> None:
        self._descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK)

    def close(self) -> None:
        os.close(self._descriptor)

    async def execute(
        self, lun: int, cdb: bytes, data_out: Buffer = b"", data_in_length: int = 0, timeout: float = 30.0
    ) -> ScsiOutcome:
        """Execute a command, and block the event loop meanwhile. ``lun`` is unused.

        ``timeout`` is in seconds. Raises SessionError if the command ends without a SCSI status.
        """
        assert not data_out
        data = ctypes.create_string_buffer(data_in_length)
        sense = ctypes.create_string_buffer(_SENSE_BYTES)
        command = ctypes.create_string_buffer(cdb)

        # Build a ``struct sg_io_hdr``. The zeros are its iovec_count, flags, pack_id and usr_ptr.
        lengths = (len(cdb), _SENSE_BYTES, 0, data_in_length)
        addresses = map(ctypes.addressof, (data, command, sense))
        request = _REQUEST.pack(ord("S"), _FROM_DEVICE, *lengths, *addresses, int(timeout * 1000), 0, 0, 0)

        header = fcntl.ioctl(self._descriptor, _SG_IO, request + bytes(_RESULT.size))
        status, sense_length, host_status, residual = _RESULT.unpack_from(header, _REQUEST.size)
        if host_status and not status:
            raise SessionError(f"the command did not reach the disk (host status {host_status:02X}h); check its path")
        return ScsiOutcome(status, sense.raw[:sense_length], data.raw[: data_in_length - residual], residual)
