"""Which medium a volume has: drawn once at random, and kept with its file. [IO]

An extended attribute stays with the file, however its path is spelled, and when it is renamed or moved. A plain copy is
another medium; ``cp -a``, ``rsync -X`` and ``tar --xattrs`` take the identity along to another machine. Where a file
system keeps no attributes, the identity lies beside the file. What can keep neither is known by its place.
"""

import errno
import os
import re
import secrets
import tempfile
from collections.abc import Iterable
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

from storage_model.errors import UserError
from target.runtime.machine_identity import machine_identity
from target.volumes.block_device import device_volume_id, is_block_device
from target.volumes.file_system import sync_parent_directory

VOLUME_ID_XATTR = "user.pairvol.identity"
_VOLUME_ID_PATTERN = re.compile(rb"[0-9a-f]{32}")


def sidecar_path(volume: Path) -> Path:
    """Where the identity lies when the file system keeps no attributes: the same by whatever link it is opened."""
    volume = volume.resolve()
    return volume.with_name(volume.name + ".identity")


def generate_volume_id() -> str:
    """A new one, 32 hexadecimal digits."""
    return secrets.token_hex(16)


def ensure_volume_id(descriptor: int, path: Path, *, new: bool) -> str:
    """The lasting identity of the open volume file ``path``, 32 hexadecimal digits; drawn if it has none.

    ``new``: the file has just been made, so that an identity which is found belongs to one that was there before.
    Raises ``UserError``.
    """
    if is_block_device(path):
        return device_volume_id(descriptor)
    known = None if new else read_volume_id(path, descriptor)
    if known is not None:
        return known
    drawn = generate_volume_id()
    try:
        os.setxattr(descriptor, VOLUME_ID_XATTR, drawn.encode(), 0 if new else os.XATTR_CREATE)
        if not new:  # the first flush of a new file takes the attribute along; one with data may have none to come
            os.fsync(descriptor)
        return drawn
    except FileExistsError:  # several arrays may serve a write-protected file, and another one was faster
        return _read_xattr(descriptor, path) or drawn
    except OSError:  # no attributes here, or none that we may write
        return _write_sidecar(path, drawn, new=new)


def read_volume_id(path: Path, descriptor: int | None = None) -> str | None:
    """What was drawn for the file, which need not be open; None: nothing is kept. Raises ``UserError``."""
    return _read_xattr(path if descriptor is None else descriptor, path) or _read_sidecar(sidecar_path(path), path)


def check_unique_volume_ids(files: Iterable[tuple[Path, str]]) -> None:
    """Raises ``UserError`` for two files with one identity: hosts would take them for two paths to one disk."""
    found: dict[str, Path] = {}
    for path, identity in files:
        other = found.setdefault(identity, path)
        if other is not path:
            if is_block_device(path) or path.samefile(other):
                raise UserError(f"volume files {other} and {path} are one disk, which an array serves once")
            raise UserError(
                f"volume files {other} and {path} have one identity, as one is a copy of the other;"
                f" if {path} is the copy: {_reset_id_command(path)}"
            )


def _reset_id_command(path: Path) -> str:
    """The command after which a new identity is drawn for the file."""
    beside = sidecar_path(path)
    return f"rm {beside}" if beside.exists() else f"setfattr -x {VOLUME_ID_XATTR} {path}"


def _read_xattr(file: int | Path, path: Path) -> str | None:
    try:
        return _parse_volume_id(os.getxattr(file, VOLUME_ID_XATTR), path)
    except OSError:
        return None


def _read_sidecar(beside: Path, path: Path) -> str | None:
    try:
        descriptor = os.open(beside, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise UserError(f"volume file {path}: its identity {beside}: {error.strerror}") from None
    try:
        return _parse_volume_id(os.read(descriptor, 64).rstrip(b"\n"), path)
    except OSError as error:
        raise UserError(f"volume file {path}: its identity {beside}: {error.strerror}") from None
    finally:
        os.close(descriptor)


def _parse_volume_id(identity: bytes, path: Path) -> str:
    if not _VOLUME_ID_PATTERN.fullmatch(identity):
        raise UserError(
            f"volume file {path}: its identity cannot be read; to have a new one drawn: {_reset_id_command(path)}"
        )
    return identity.decode()


def _write_sidecar(path: Path, drawn: str, *, new: bool) -> str:
    """Under a name of its own first: after a crash there is a whole identity or none."""
    beside = sidecar_path(path)
    try:
        descriptor, name = tempfile.mkstemp(prefix=f"{beside.name}.", dir=beside.parent)
        try:
            with open(descriptor, "w", encoding="ascii") as file:
                file.write(f"{drawn}\n")
                file.flush()
                os.fsync(descriptor)
                os.fchmod(descriptor, 0o644)  # no secret: whoever may read the volume may know which one it is
            if new:
                os.replace(name, beside)
            else:
                os.link(name, beside)  # not renamed: one that another array has drawn since stays
        finally:
            with suppress(FileNotFoundError):
                os.unlink(name)
        sync_parent_directory(beside)
        return drawn
    except FileExistsError:
        return _read_sidecar(beside, path) or drawn
    except OSError as error:
        if error.errno in (errno.EROFS, errno.EACCES, errno.EPERM):  # an image on a medium that nobody can write
            return sha256(f"{machine_identity()} {path.resolve()}".encode()).hexdigest()[:32]
        raise UserError(f"volume file {path}: cannot keep its identity in {beside}: {error.strerror}") from None
