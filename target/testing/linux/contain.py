"""The limits of a Linux host's processes on this machine. [IO]

This file is also the script that sets them: ``contain.py PARENT CPU [DIRECTORY ...] -- COMMAND ...``. It is no
``preexec_fn``, because the test process has threads. The command dies with the thread of PARENT that has started it.
If directories are given, Landlock lets it write only below them. Otherwise root in a host could mount this machine's
files with hostfs, and write to them.
"""

import ctypes
import errno
import os
import signal
import struct
import sys

MIN_LANDLOCK_VERSION = 2
"""Linux 5.19. Earlier versions forbid every move of a file to another directory."""
_TRUNCATE_VERSION = 3

# From linux/landlock.h and linux/prctl.h.
_CREATE_RULESET, _ADD_RULE, _RESTRICT_SELF = 444, 445, 446
_CREATE_RULESET_VERSION = _RULE_PATH_BENEATH = 1
_EXECUTE, _WRITE_FILE, _READ_FILE, _READ_DIR = (1 << bit for bit in range(4))
_TRUNCATE = 1 << 14
_ALL_CHANGES = ((1 << 15) - 1) & ~(_EXECUTE | _READ_FILE | _READ_DIR)
_PR_SET_PDEATHSIG, _PR_SET_SECCOMP, _PR_SET_NO_NEW_PRIVS = 1, 22, 38

# From linux/filter.h, linux/seccomp.h, and the system calls of x86-64.
_LOAD, _AND, _JUMP_IF_EQUAL, _RETURN = 0x20, 0x54, 0x15, 0x06
_SECCOMP_MODE_FILTER, _ALLOW, _FAIL = 2, 0x7FFF0000, 0x50000
_OPEN, _TRUNCATE_CALL, _OPENAT, _OPENAT2 = 2, 76, 257, 437
_NUMBER, _SECOND_ARGUMENT, _THIRD_ARGUMENT = 0, 24, 32
_FILTER = (
    # Each has the operation, the instructions to skip if a test is true and if it is false, and the operand.
    (_LOAD, 0, 0, _NUMBER),
    (_JUMP_IF_EQUAL, 9, 0, _TRUNCATE_CALL),
    (_JUMP_IF_EQUAL, 10, 0, _OPENAT2),
    (_JUMP_IF_EQUAL, 0, 2, _OPEN),
    (_LOAD, 0, 0, _SECOND_ARGUMENT),
    (0x05, 0, 0, 2),  # jump
    (_JUMP_IF_EQUAL, 0, 5, _OPENAT),
    (_LOAD, 0, 0, _THIRD_ARGUMENT),
    (_AND, 0, 0, os.O_TRUNC | os.O_ACCMODE),
    (_JUMP_IF_EQUAL, 1, 0, os.O_TRUNC | os.O_RDONLY),
    (_JUMP_IF_EQUAL, 0, 1, os.O_TRUNC | os.O_ACCMODE),
    (_RETURN, 0, 0, _FAIL | errno.EACCES),
    (_RETURN, 0, 0, _ALLOW),
    (_RETURN, 0, 0, _FAIL | errno.ENOSYS),  # its flags are out of a filter's reach, and callers then use openat
)
"""Denies each truncation that needs no file that is open for writing. Landlock decides on those."""

_libc = ctypes.CDLL(None, use_errno=True)


def has_landlock() -> bool:
    return _query_version() >= MIN_LANDLOCK_VERSION


def _query_version() -> int:
    version: int = _libc.syscall(_CREATE_RULESET, None, 0, _CREATE_RULESET_VERSION)
    return version


def build_command(command: list[str], processor: int | None, writable: list[str]) -> list[str]:
    """Return ``command`` within its limits. It runs only on ``processor``, unless that is None."""
    pinned = "any" if processor is None else str(processor)
    return [sys.executable, "-IS", __file__, str(os.getpid()), pinned, *writable, "--", *command]


def _check(result: int) -> int:
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


def _restrict_writes(directories: list[str]) -> None:
    knows_truncation = _query_version() >= _TRUNCATE_VERSION
    changes = _ALL_CHANGES if knows_truncation else _ALL_CHANGES & ~_TRUNCATE
    attributes = struct.pack("=Q", changes)
    ruleset = _check(_libc.syscall(_CREATE_RULESET, attributes, len(attributes), 0))
    for path in os.devnull, *directories:
        rule = struct.pack("=Qi", changes if os.path.isdir(path) else _WRITE_FILE, os.open(path, os.O_PATH))
        _check(_libc.syscall(_ADD_RULE, ruleset, _RULE_PATH_BENEATH, rule, 0))
    _check(_libc.prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0))
    _check(_libc.syscall(_RESTRICT_SELF, ruleset, 0))

    if not knows_truncation:  # as on Debian 12, with Linux 6.1
        code = ctypes.create_string_buffer(b"".join(struct.pack("=HBBI", *each) for each in _FILTER))
        program = struct.pack("HP", len(_FILTER), ctypes.addressof(code))
        _check(_libc.prctl(_PR_SET_SECCOMP, _SECCOMP_MODE_FILTER, program, 0, 0))


def _main(parent: str, processor: str, *rest: str) -> None:
    _check(_libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL))
    if os.getppid() != int(parent):  # it has died already
        return

    signal.pthread_sigmask(signal.SIG_SETMASK, ())  # the threads of pairvol run block some
    if processor != "any":
        os.sched_setaffinity(0, [int(processor)])
    end = rest.index("--")
    if end:
        _restrict_writes(list(rest[:end]))
    os.execvp(rest[end + 1], rest[end + 1 :])  # noqa: S606 - the command of our own caller


if __name__ == "__main__":
    _main(*sys.argv[1:])
