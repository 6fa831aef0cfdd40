"""Secrets from the environment, or from files that only their owner and this process's user can access. [IO]

Every error is a UserError that names the key and the file or variable, and never contains the secret.
"""

import os
import stat
from pathlib import Path

from storage_model.errors import UserError
from storage_model.options.secret import (
    MIN_SECRET_BYTES,
    Secret,
    SecretSource,
    check_secret_file,
    decode_secret_file,
    make_secret,
    trim_token,
)
from storage_model.process.locations import SYSTEM_STATE_DIR
from storage_model.process.pod_group import has_pod_group
from storage_model.process.user_files import MAX_FILE_BYTES, open_file, read_limited
from storage_model.shell import format_command


def read_secret(source: SecretSource, what: str = "CHAP secret", minimum: int = MIN_SECRET_BYTES) -> Secret:
    """Read a secret of at least ``minimum`` bytes. Raises UserError, which calls the secret ``what``."""
    return make_secret(_read_value(source), source.location, what, minimum)


def read_http_token(source: SecretSource) -> Secret:
    """Read an HTTP token or password. Raises UserError."""
    return make_secret(trim_token(_read_value(source), source.location), source.location, "token")


def _read_value(source: SecretSource) -> bytes:
    if source.value is not None:
        return source.value.value
    if source.variable is None:
        return decode_secret_file(read_secret_file(source), source.location)
    if (found := os.environb.get(os.fsencode(source.variable))) is None:
        raise UserError(
            f"{source.key_label}: environment variable {source.variable} is not set",
            fix=format_command("export {} with the secret as its value", source.variable),
        )
    return found


def read_secret_file(source: SecretSource, limit_bytes: int = MAX_FILE_BYTES) -> bytes:
    """Return the bytes of the file. Raises UserError, also if another user or a group has access to it."""
    path = source.file
    assert path is not None

    with open_file(path, source.location, may_be_pipe=False) as file:
        # Check the descriptor, not the path, so that the file cannot be replaced between the check and the read.
        status = os.fstat(file.fileno())
        acl = read_acl(file.fileno())
        permissions = stat.S_IMODE(status.st_mode)
        if permissions & stat.S_IRWXG and not acl and _is_on_pod_volume(path, status):
            permissions &= ~stat.S_IRWXG

        check_secret_file(
            permissions=permissions,
            path=path,
            where=source.key_label,
            acl=acl,
            trusted_uids=(0, status.st_uid, os.geteuid(), *_find_service_uid()),
        )
        return read_limited(file, source.location, limit_bytes)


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
