"""The image locks of QEMU, which ignores flock(2) and the exclusive open of a block device. [IO]

QEMU takes shared open file description locks on single bytes (``block/file-posix.c``). Byte 100 + N says that the
holder uses permission N, and byte 200 + N that it denies that permission to others.
"""

import fcntl
import os
import struct
from contextlib import suppress
from pathlib import Path

from storage_model.errors import UserError
from storage_model.shell import format_command
from target.volumes.linux.file_system import read_file_system_type

_USES, _DENIES = 100, 200
_READ, _WRITE, _RESIZE = 0, 1, 3
"""The bit numbers of BLK_PERM_CONSISTENT_READ, BLK_PERM_WRITE and BLK_PERM_RESIZE."""
_SMB_MAGICS = 0xFF534D42, 0xFE534D42
"""SMB enforces its locks, so that a shared one would fail the holder's own writes to the first block."""
_FLOCK = struct.Struct("hhqqi0q")  # struct flock: type, whence, start, length, process ID


def lock_against_qemu(descriptor: int, path: Path, *, read_only: bool) -> None:
    """Keep QEMU and its tools from changing a store until it is closed, if its file system has such locks. Blocks.

    They can still read a ``read_only`` store. Raises UserError if one of them is changing the store, or forbids the
    use that the array makes of it, as a virtual machine does for its backing file.
    """
    if read_file_system_type(descriptor) in _SMB_MAGICS:
        return

    used = (_READ,) if read_only else (_READ, _WRITE)
    denied = _WRITE, _RESIZE
    with suppress(OSError):
        # Lock first and test afterwards, as QEMU does, so that two programs cannot both miss each other.
        for byte in (*(_USES + each for each in used), *(_DENIES + each for each in denied)):
            fcntl.fcntl(descriptor, fcntl.F_OFD_SETLK, _FLOCK.pack(fcntl.F_RDLCK, os.SEEK_SET, byte, 1, 0))

        fix = format_command("stop that program; fuser -v {} names it", path)
        if any(_has_other_holder(descriptor, _USES + each) for each in denied):
            raise UserError(f"volume file {path}: another program has it open for writing", fix=fix)
        if any(_has_other_holder(descriptor, _DENIES + each) for each in used):
            problem = f"volume file {path}: another program has locked it, as QEMU does a backing file"
            raise UserError(problem, fix=f"make the volume write-protected, or {fix}")


def _has_other_holder(descriptor: int, byte: int) -> bool:
    """Return True if another open file has a shared lock. An exclusive one may be our flock(2) on a network mount."""
    found = fcntl.fcntl(descriptor, fcntl.F_OFD_GETLK, _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, byte, 1, 0))
    lock_type: int = _FLOCK.unpack(found)[0]
    return lock_type == fcntl.F_RDLCK
