"""The limits of a Linux host's processes on this machine. [IO]

This file is also the script that sets them: ``contain.py PARENT CPU [DIRECTORY ...] -- COMMAND ...``. It is no
``preexec_fn``, because the test process has threads. The command dies with the thread of PARENT that has started it.
If directories are given, Landlock lets it write only below them. Otherwise root in a host could mount this machine's
files with hostfs, and write to them.
"""

import ctypes
import os
import signal
import struct
import sys

MIN_LANDLOCK_VERSION = 3
"""Linux 6.2. Earlier versions let a process truncate any file."""

# From linux/landlock.h and linux/prctl.h.
_CREATE_RULESET, _ADD_RULE, _RESTRICT_SELF = 444, 445, 446
_CREATE_RULESET_VERSION = _RULE_PATH_BENEATH = 1
_EXECUTE, _WRITE_FILE, _READ_FILE, _READ_DIR = (1 << bit for bit in range(4))
_ALL_CHANGES = ((1 << 15) - 1) & ~(_EXECUTE | _READ_FILE | _READ_DIR)
_PR_SET_PDEATHSIG, _PR_SET_NO_NEW_PRIVS = 1, 38

_libc = ctypes.CDLL(None, use_errno=True)


def has_landlock() -> bool:
    version: int = _libc.syscall(_CREATE_RULESET, None, 0, _CREATE_RULESET_VERSION)
    return version >= MIN_LANDLOCK_VERSION


def build_command(command: list[str], processor: int | None, writable: list[str]) -> list[str]:
    """Return ``command`` within its limits. It runs only on ``processor``, unless that is None."""
    pinned = "any" if processor is None else str(processor)
    return [sys.executable, "-IS", __file__, str(os.getpid()), pinned, *writable, "--", *command]


def _check(result: int) -> int:
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


def _restrict_writes(directories: list[str]) -> None:
    attributes = struct.pack("=Q", _ALL_CHANGES)
    ruleset = _check(_libc.syscall(_CREATE_RULESET, attributes, len(attributes), 0))
    for path, rights in {os.devnull: _WRITE_FILE, **dict.fromkeys(directories, _ALL_CHANGES)}.items():
        rule = struct.pack("=Qi", rights, os.open(path, os.O_PATH))
        _check(_libc.syscall(_ADD_RULE, ruleset, _RULE_PATH_BENEATH, rule, 0))
    _check(_libc.prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0))
    _check(_libc.syscall(_RESTRICT_SELF, ruleset, 0))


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
