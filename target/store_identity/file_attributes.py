"""The extended attributes that show whether a volume's file or the state directory is the older one. [IO]

They are the stamp, the version of the content samples, and the incarnation.
"""

import errno
import os
import re
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

STAMP_XATTR = "user.pairvol.stamp"
SAMPLES_XATTR = "user.pairvol.samples"
INCARNATION_XATTR = "user.pairvol.generation"
_INCARNATION_PATTERN = re.compile(rb"([0-9a-f]{32}) ([0-9]{1,19}) ([!-~]+)")


def read_stamp(file: int | Path) -> int | None:
    """Return the stamp of a file (``closed_volumes``), or None if it has none. Blocks."""
    try:
        return int(os.getxattr(file, STAMP_XATTR))
    except OSError, ValueError:
        return None


def advance_stamp(path: Path, inode: tuple[int, int]) -> int:
    """Durably increase the stamp of a file, and return it. Blocks; raises OSError.

    The stamp follows the clock if it can, so that it also exceeds those of copies that were served meanwhile.
    ``inode`` has the device and inode numbers of the file. Any other file at ``path`` is not stamped.
    """
    with changing_attributes(path, inode) as descriptor:
        stamp = max((read_stamp(descriptor) or 0) + 1, time.time_ns())
        os.setxattr(descriptor, STAMP_XATTR, str(stamp).encode())
    return stamp


def read_samples_version(path: Path) -> int:
    """Return the version of the last content samples of a file, or 0 if it is unknown. Blocks."""
    try:
        return int(os.getxattr(path, SAMPLES_XATTR))
    except OSError, ValueError:
        return 0


def write_samples_version(path: Path, inode: tuple[int, int], version: int, *, is_durable: bool) -> None:
    """Replace the version of a file's content samples. ``inode`` is as for the stamp. Blocks; raises OSError."""
    with changing_attributes(path, inode, is_durable=is_durable) as descriptor:
        os.setxattr(descriptor, SAMPLES_XATTR, str(version).encode())


class Incarnation(NamedTuple):
    """The record of its latest incarnation that a file has (``incarnations``)."""

    volume_id: str
    number: int
    wwid: str
    """The WWID that an array which has never served the file gives it, in place of the volume ID."""


def read_incarnation(path: Path) -> Incarnation | None:
    """Return the incarnation of a file, or None if it has no valid one. Blocks."""
    try:
        match = _INCARNATION_PATTERN.fullmatch(os.getxattr(path, INCARNATION_XATTR))
    except OSError:
        return None
    if match is None or int(match[2]) >= 1 << 63:  # SQLite's limit
        return None
    return Incarnation(match[1].decode(), int(match[2]), match[3].decode())


def write_incarnation(path: Path, inode: tuple[int, int], incarnation: Incarnation) -> None:
    """Durably replace the incarnation of a file. ``inode`` is as for the stamp. Blocks; raises OSError."""
    with changing_attributes(path, inode) as descriptor:
        os.setxattr(descriptor, INCARNATION_XATTR, " ".join(map(str, incarnation)).encode())


@contextmanager
def changing_attributes(path: Path, inode: tuple[int, int], *, is_durable: bool = True) -> Iterator[int]:
    """Yield a descriptor of the file ``inode`` at ``path``, and sync it if ``is_durable``. Blocks; raises OSError."""
    with open(os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK), "rb") as file:
        descriptor = file.fileno()
        status = os.fstat(descriptor)
        if (status.st_dev, status.st_ino) != inode:
            raise OSError(errno.ESTALE, "another file has replaced it")
        yield descriptor
        if is_durable:
            os.fsync(descriptor)
