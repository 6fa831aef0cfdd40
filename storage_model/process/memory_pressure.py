"""The protection of a service that is in the I/O path of its own machine's initiator. [IO]

When memory runs short, the kernel writes the initiator's dirty pages through the shim and the array. If either then
waits for memory itself, or for its evicted code, both stall. The units grant the rights for these
precautions, and disable swap. Without those rights, or outside a service, the functions do nothing.
"""

import ctypes
import re
from pathlib import Path

from storage_model.process.service import is_service

_PR_SET_IO_FLUSHER = 57  # linux/prctl.h
_CAPABILITY_VERSION = 0x20080522  # linux/capability.h
_CAP_SYS_RESOURCE = 24
_CAPABILITY_SETS = 3  # effective, permitted and inheritable
_CODE_MAPPING = re.compile(rb"^(\w+)-(\w+) r..p .* /.*(?:\.so[.\d]*|/python[.\d]*)$", re.MULTILINE)


def become_io_flusher() -> None:
    """Keep this process from waiting for the writeback of other devices (prctl(2)).

    Call this before the first thread starts. It gives up the capability that it needs.
    """
    if not is_service():
        return
    libc = ctypes.CDLL(None)
    libc.prctl(_PR_SET_IO_FLUSHER, *map(ctypes.c_ulong, (1, 0, 0, 0)))

    header = (ctypes.c_uint32 * 2)(_CAPABILITY_VERSION, 0)
    masks = (ctypes.c_uint32 * (2 * _CAPABILITY_SETS))()  # the low words come first
    if libc.capget(header, masks) == 0:
        for position in range(_CAPABILITY_SETS):
            masks[position] &= ~(1 << _CAP_SYS_RESOURCE)
        libc.capset(header, masks)


def lock_loaded_code() -> None:
    """Keep the interpreter and its libraries in memory. mlockall(2) would also pin buffers and volumes."""
    if not is_service():
        return
    libc = ctypes.CDLL(None)
    for start, end in _CODE_MAPPING.findall(Path("/proc/self/maps").read_bytes()):
        libc.mlock(ctypes.c_void_p(int(start, 16)), ctypes.c_size_t(int(end, 16) - int(start, 16)))
