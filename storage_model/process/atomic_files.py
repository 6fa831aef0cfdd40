"""Atomic and durable changes of files: a crash leaves the old content or the new one. [IO]

All functions block, and raise OSError.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

_PRIVATE_MODE = 0o600
_CREATE_FLAGS = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC


@contextmanager
def write_atomically(
    path: Path,
    *,
    mode: int = _PRIVATE_MODE,
    may_replace: bool = True,
    temporary_name: str = "",
    directory: int | None = None,
) -> Iterator[BinaryIO]:
    """Yield an empty file, which durably becomes ``path`` at the end of the block. An exception discards it.

    The file gets ``mode`` regardless of the umask. Unless ``may_replace``, an existing ``path`` is kept, also one that
    another process has just created, and FileExistsError is raised.

    The file is written as ``.NAME.new``, so that the next call removes the leftover of a crash. If several processes
    may replace ``path`` at once, each must give its own ``temporary_name``.

    ``directory`` is a descriptor of the parent of ``path``. With it, no symbolic link can redirect the write.
    """
    if not temporary_name:
        temporary_name = f".{path.name}.new" if may_replace else f"{path.name}.{os.urandom(4).hex()}"
    final = path if directory is None else Path(path.name)
    temporary = final.with_name(temporary_name)

    with suppress(FileNotFoundError):  # not O_TRUNC, because the leftover may be a link to another file
        os.unlink(temporary, dir_fd=directory)
    descriptor = os.open(temporary, _CREATE_FLAGS, _PRIVATE_MODE, dir_fd=directory)
    try:
        with open(descriptor, "wb") as file:
            if mode != _PRIVATE_MODE:  # FAT and SMB may refuse any chmod
                os.fchmod(descriptor, mode)
            yield file
            file.flush()
            os.fsync(descriptor)
        publish = os.replace if may_replace else os.link
        publish(temporary, final, src_dir_fd=directory, dst_dir_fd=directory)
    finally:
        with suppress(FileNotFoundError):
            os.unlink(temporary, dir_fd=directory)

    if directory is None:
        sync_parent_directory(path)
    else:
        os.fsync(directory)


def sync_parent_directory(path: Path) -> None:
    """Sync the directory of ``path``, so that creating, linking or removing the file is durable (fsync(2))."""
    try:
        directory = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    except PermissionError:
        if os.access(path.parent, os.W_OK, effective_ids=True):
            raise
        return  # this process cannot have changed the directory, and root syncs the files that it creates there
    try:
        os.fsync(directory)
    finally:
        os.close(directory)
