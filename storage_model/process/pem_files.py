"""Certificates and private keys in PEM files, and their way into OpenSSL. [IO]"""

import os
import ssl
from collections.abc import Iterator
from contextlib import contextmanager

from storage_model.errors import UserError
from storage_model.options.secret import SecretSource
from storage_model.options.text import decode_text
from storage_model.process.secret_files import read_secret_file
from storage_model.process.user_files import open_file, read_limited

_MFD_CLOEXEC = 1


def read_pem(path: str, key_label: str) -> str:
    """Return the text of the PEM file that the option or key ``key_label`` names. Raises UserError."""
    where = f"{key_label}: {path}"
    with open_file(path, where) as file:
        return _decode_pem(read_limited(file, where))


def read_private_key(path: str, key_label: str) -> str:
    """Like :func:`read_pem`, but also raise UserError if others can access the file, or the key has a passphrase."""
    pem = _decode_pem(read_secret_file(SecretSource(path, key_label=key_label)))
    if "ENCRYPTED" in pem:
        raise UserError(f"{key_label}: {path} has a passphrase", fix="remove it with openssl pkey")
    return pem


def _decode_pem(data: bytes) -> str:
    """Return only the ASCII characters, as the ssl module requires. Others can only be in comments (RFC 7468 §2)."""
    return decode_text(data, "ignore").encode("ascii", "ignore").decode()


def create_outside_context(*, cafile: str | None = None, cadata: str | None = None) -> ssl.SSLContext:
    """Return a client context for another program's server, by default with the system's CAs. Raises OSError.

    Unlike Python's defaults, it accepts a CA without keyUsage, which ``openssl req -x509`` makes.
    """
    context = ssl.create_default_context(cafile=cafile, cadata=cadata)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


@contextmanager
def anonymous_file(pem: str) -> Iterator[str]:
    """Yield the path of a file in memory that contains ``pem``. Raises OSError.

    The ssl module reads keys only from files. This keeps a key off the disk, which may also be full.
    """
    import ctypes  # conda-forge's builds of Python lack os.memfd_create

    descriptor = ctypes.CDLL(None, use_errno=True).memfd_create(b"pairvol-key", _MFD_CLOEXEC)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    with open(descriptor, "wb", buffering=0) as file:
        file.write(pem.encode())
        yield f"/proc/self/fd/{descriptor}"
