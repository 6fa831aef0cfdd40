"""The pause of a workload before each system call that may change or flush a file. It runs in a Linux host. [IO]

A seccomp filter hands those calls to a listener, which lets them continue unchanged (seccomp_unotify(2)). Unlike
ptrace, this costs nothing for other calls, and leaves debuggers and sanitizers working.
"""

import ctypes
import fcntl
import os
import struct
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from enum import Enum, auto

# The system calls of x86-64.
_FILE_CHANGES = {
    **dict.fromkeys((1, 18, 20, 296, 328, 40), 0),  # write, pwrite64, writev, pwritev, pwritev2, sendfile
    **dict.fromkeys((77, 285, 91, 93, 190, 199), 0),  # ftruncate, fallocate, fchmod, fchown, fsetxattr, fremovexattr
    **dict.fromkeys((275, 326), 2),  # splice, copy_file_range
}
"""The calls that change an open file, each with the position of its descriptor."""
_OTHER_CHANGES = (
    *(82, 264, 316, 86, 265, 88, 266, 87, 263),  # rename, link, symlink, unlink, and their variants
    *(83, 258, 84, 133, 259, 85, 437, 76),  # mkdir, mkdirat, rmdir, mknod, mknodat, creat, openat2, truncate
    *(90, 268, 452, 92, 94, 260, 188, 189, 197, 198),  # chmod, chown, setxattr, removexattr, and their variants
    *(209, 426),  # io_submit, io_uring_enter
)
_FLUSHES = (26, 74, 75, 162, 277, 306)  # msync, fsync, fdatasync, sync, sync_file_range, syncfs

# From linux/filter.h and linux/seccomp.h.
_LOAD, _JUMP_IF_EQUAL, _JUMP_IF_SET, _RETURN = 0x20, 0x15, 0x45, 0x06
_NUMBER, _ARGUMENTS = 0, 16
_ALLOW, _NOTIFY = 0x7FFF0000, 0x7FC00000
_SECCOMP, _SET_MODE_FILTER, _NEW_LISTENER, _WAIT_KILLABLE = 317, 1, 8, 32
_RECEIVE, _SEND, _CONTINUE = 0xC0502100, 0xC0182101, 1
_CHANGES_BY_ARGUMENT = (
    (2, 1, _JUMP_IF_SET, os.O_CREAT | os.O_TRUNC),  # open
    (257, 2, _JUMP_IF_SET, os.O_CREAT | os.O_TRUNC),  # openat
    (16, 1, _JUMP_IF_EQUAL, 0x40049409),  # ioctl FICLONE
    (16, 1, _JUMP_IF_EQUAL, 0x4020940D),  # ioctl FICLONERANGE
)
"""The calls that make a change only if the argument at a position passes a test."""
_NOTIFICATION = struct.Struct("=QI4xi12x6Q")  # its ID, the thread, the number of the call, and its arguments

_libc = ctypes.CDLL(None, use_errno=True)


class Step(Enum):
    """The effect that a paused call may have on the file system under test."""

    NONE = auto()
    CHANGE = auto()
    FLUSH = auto()


def start_pausing[T](start: Callable[[], T]) -> tuple[int, T]:
    """Call ``start``, and return the listener for the processes that it starts, with its result. Raises OSError."""

    def filter_and_start() -> tuple[int, T]:
        code = ctypes.create_string_buffer(b"".join(struct.pack("=HBBI", *each) for each in _list_instructions()))
        program = struct.pack("HP", len(code) // 8, ctypes.addressof(code))
        # With the second flag, a signal cannot fail a call with EINTR once the listener has received it.
        listener = _libc.syscall(_SECCOMP, _SET_MODE_FILTER, _NEW_LISTENER | _WAIT_KILLABLE, program)
        if listener < 0:
            raise OSError(f"this kernel cannot pause the workload: seccomp: {os.strerror(ctypes.get_errno())}")
        return listener, start()

    with ThreadPoolExecutor(1) as thread:  # a filter stays with its thread, and with that thread's children
        return thread.submit(filter_and_start).result()


@contextmanager
def pausing(listener: int, device: int) -> Iterator[Step]:
    """Hold the next call of a readable ``listener`` during the block. ``device`` is that of the file system."""
    notification = bytearray(_NOTIFICATION.size)
    try:
        fcntl.ioctl(listener, _RECEIVE, notification)
    except FileNotFoundError:  # a signal has ended the call
        yield Step.NONE
        return

    identity, thread, number, *arguments = _NOTIFICATION.unpack(notification)
    step = Step.FLUSH if number in _FLUSHES else Step.CHANGE
    if number in _FILE_CHANGES:
        with suppress(OSError):  # the call will fail too
            if os.stat(f"/proc/{thread}/fd/{arguments[_FILE_CHANGES[number]]}").st_dev != device:
                step = Step.NONE
    yield step
    with suppress(FileNotFoundError):  # the process was killed
        fcntl.ioctl(listener, _SEND, struct.pack("=QqiI", identity, 0, 0, _CONTINUE))


def _list_instructions() -> Iterator[tuple[int, int, int, int]]:
    """Yield the operation, the instructions to skip if a test is true and if it is false, and the operand."""
    notify = _RETURN, 0, 0, _NOTIFY
    yield _LOAD, 0, 0, _NUMBER
    for number in *_FILE_CHANGES, *_OTHER_CHANGES, *_FLUSHES:
        yield from [(_JUMP_IF_EQUAL, 0, 1, number), notify]
    for number, position, test, operand in _CHANGES_BY_ARGUMENT:
        yield from [(_LOAD, 0, 0, _NUMBER), (_JUMP_IF_EQUAL, 0, 3, number), (_LOAD, 0, 0, _ARGUMENTS + 8 * position)]
        yield from [(test, 0, 1, operand), notify]
    yield _RETURN, 0, 0, _ALLOW
