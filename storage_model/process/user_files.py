"""The reading of files that users name, with one limit and one decoding. [IO]

All functions block. Each error is a UserError that starts with ``where``, the option or key and the file's name.
"""

import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from storage_model.errors import UserError
from storage_model.options.text import decode_text
from storage_model.process.locations import fix_for_path

MAX_FILE_BYTES = 16 << 20
"""The limit for a file that is read into memory. It stops a disk image or /dev/zero that was named by mistake."""


@contextmanager
def open_file(path: str | Path, where: str, *, fix: str = "", may_be_pipe: bool = True) -> Iterator[BinaryIO]:
    """Open a file for reading, and turn each OSError of the block into a UserError, by default with the usual ``fix``.

    Unless ``may_be_pipe``, only a regular file is accepted, and the call does not wait for the writer of a FIFO.
    """
    if "\0" in str(path):
        raise UserError(f"{where}: not a valid path", fix="remove the NUL character")

    extra_flags = 0 if may_be_pipe else os.O_NONBLOCK
    try:
        with open(path, "rb", opener=lambda name, flags: os.open(name, flags | extra_flags)) as file:
            if not (may_be_pipe or stat.S_ISREG(os.fstat(file.fileno()).st_mode)):
                raise UserError(f"{where}: not a regular file", fix=fix or "name a file, not a pipe or a device")
            yield file
    except OSError as error:
        raise UserError(f"{where}: {error.strerror}", fix=fix or fix_for_path(error, path)) from None


def read_limited(file: BinaryIO, where: str, limit_bytes: int = MAX_FILE_BYTES) -> bytes:
    """Return the rest of ``file``. Raises UserError as soon as that exceeds the limit, or OSError."""
    data = file.read(limit_bytes + 1)
    if len(data) > limit_bytes:
        limit = f"{limit_bytes >> 20} MiB" if limit_bytes >> 20 else f"{limit_bytes >> 10} KiB"
        raise UserError(f"{where}: larger than the limit of {limit}", fix="check that this is the right file")
    return data


def require_text(data: bytes, where: str) -> str:
    """Decode the content of a file. Raises UserError if it is not text."""
    try:
        return decode_text(data)
    except UnicodeDecodeError as error:
        line = decode_text(data[: len(data) - len(error.object) + error.start]).count("\n") + 1
        raise UserError(f"{where}: line {line} is not UTF-8 text", fix="save the file as UTF-8") from None


def read_text(path: str | Path, where: str, *, fix: str = "") -> str:
    """Return the text of a file or a pipe. Raises UserError, with ``fix`` if it cannot be opened."""
    with open_file(path, where, fix=fix) as file:
        return require_text(read_limited(file, where), where)
