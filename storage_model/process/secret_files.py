"""Secrets from the environment, or from files that only their owner and this process's user can access. [IO]

Every error is a UserError that names the key and the file or variable, and never contains the secret.
"""

import os
import stat
from pathlib import Path

from storage_model.errors import UserError
from storage_model.options.secret import (
    MAX_SECRET_BYTES,
    MIN_SECRET_BYTES,
    Secret,
    SecretSource,
    check_secret_file,
    make_secret,
)
from storage_model.process.locations import SYSTEM_STATE_DIR, fix_for_path
from storage_model.process.pod_group import has_pod_group
from storage_model.shell import format_command

_MAX_PRIVATE_KEY_BYTES = 64 << 10


def read_secret(source: SecretSource, what: str = "CHAP secret", minimum: int = MIN_SECRET_BYTES) -> Secret:
    """Read a secret of at least ``minimum`` bytes. Raises UserError, which calls the secret ``what``."""
    if source.value is not None:
        value = source.value.value
    elif source.variable is None:
        value = read_secret_file(source, MAX_SECRET_BYTES + 3)  # CR LF, plus one byte to detect excess length
    elif (found := os.environb.get(os.fsencode(source.variable))) is not None:
        value = found
    else:
        raise UserError(
            f"{source.key_label}: environment variable {source.variable} is not set",
            fix=format_command("export {} with the secret as its value", source.variable),
        )
    return make_secret(value, source.location, what, minimum)


def read_secret_file(source: SecretSource, limit: int) -> bytes:
    """Return up to ``limit`` bytes of the file. Raises UserError if another user or a group has access to it."""
    path = source.file
    assert path is not None

    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)  # do not block on a FIFO
        try:
            # Check the descriptor, not the path, so that the file cannot be replaced between the check and the read.
            status = os.fstat(descriptor)
            acl = read_acl(descriptor)
            permissions = stat.S_IMODE(status.st_mode)
            if permissions & stat.S_IRWXG and not acl and _is_on_pod_volume(path, status):
                permissions &= ~stat.S_IRWXG

            check_secret_file(
                regular=stat.S_ISREG(status.st_mode),
                permissions=permissions,
                path=path,
                where=source.key_label,
                acl=acl,
                trusted_uids=(0, status.st_uid, os.geteuid(), *_find_service_uid()),
            )
            return os.read(descriptor, limit)
        finally:
            os.close(descriptor)
    except OSError as error:
        raise UserError(f"{source.location}: {error.strerror}", fix=fix_for_path(error, path)) from None


def check_private_key(path: str, where: str) -> None:
    """Check a TLS private key file before OpenSSL loads it.

    Raises UserError if other users can access the file, or if the key has a passphrase, for which OpenSSL would prompt.
    """
    if b"ENCRYPTED" in read_secret_file(SecretSource(path, key_label=where), _MAX_PRIVATE_KEY_BYTES):
        raise UserError(f"{where}: {path} has a passphrase", fix="remove it with openssl pkey")


def _is_on_pod_volume(path: str, status: os.stat_result) -> bool:
    directory = os.stat(os.path.dirname(os.path.abspath(path)))
    return directory.st_gid == status.st_gid and has_pod_group(directory)


def _find_service_uid() -> list[int]:
    """Return the ID of the user of the array's service, if any. Root grants it the secrets of a hand-written file."""
    try:
        return [SYSTEM_STATE_DIR.stat().st_uid]
    except OSError:
        return []


def read_acl(file: int | Path) -> bytes:
    """Return the file's POSIX access ACL, or b"" if it has none or the ACL cannot be read.

    Ignoring an unreadable ACL is safe, because the permission check is stricter without one.
    """
    try:
        return os.getxattr(file, "system.posix_acl_access")
    except OSError:
        return b""
