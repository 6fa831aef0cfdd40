"""The volume ID: a random identifier that is generated once and stored with the volume file. [IO]

The ID is an extended attribute, so it is independent of the path and survives renames and moves. A plain copy gets a
new ID; ``cp -a``, ``rsync -X`` and ``tar --xattrs`` preserve it. Without extended attributes, the ID is stored in a
sidecar file. If neither can be written, it is derived from the machine and the path.
"""

import errno
import os
import re
import secrets
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from hashlib import sha256
from pathlib import Path
from threading import Lock, Thread

from storage_model.errors import UserError, fix_for_file
from storage_model.process.atomic_files import write_atomically
from storage_model.shell import format_command
from target.runtime.machine_identity import machine_identity
from target.volumes.linux.block_device import device_volume_id, is_block_device
from target.volumes.linux.file_system import evicting_on_error
from target.volumes.store_access import access_store

VOLUME_ID_XATTR = "user.pairvol.identity"
_VOLUME_ID_PATTERN = re.compile(rb"[0-9a-f]{32}")

PAIR_XATTR = "user.pairvol.paired"


def sidecar_path(volume: Path) -> Path:
    """Return the path of the sidecar file that holds the ID without extended attributes. Resolves symbolic links."""
    volume = volume.resolve()
    return volume.with_name(volume.name + ".identity")


def generate_volume_id() -> str:
    """Return a new random volume ID of 32 hexadecimal digits."""
    return secrets.token_hex(16)


def ensure_volume_id(descriptor: int, path: Path, *, new: bool) -> str:
    """Return the volume ID of an open file, generating and storing one if necessary. Raises UserError.

    If ``new`` is true, the file has just been created, and any existing ID belongs to an earlier file and is replaced.
    """
    if is_block_device(path):
        return device_volume_id(os.fstat(descriptor).st_rdev)

    stored_id = None if new else read_volume_id(path, descriptor)
    if stored_id is not None:
        return stored_id

    new_id = generate_volume_id()
    try:
        os.setxattr(descriptor, VOLUME_ID_XATTR, new_id.encode(), 0 if new else os.XATTR_CREATE)
        if not new:  # the caller syncs a new file
            with evicting_on_error(descriptor):
                os.fsync(descriptor)
        return new_id
    except FileExistsError:  # another array that serves this write-protected file won the race
        return _read_xattr(descriptor, path) or new_id
    except OSError:  # extended attributes are unsupported or not writable
        return _write_sidecar(path, new_id, new=new)


def write_volume_id(path: Path, volume_id: str) -> None:
    """Durably replace the volume ID of a file that is not open. Raises UserError."""
    try:
        with path.open("rb") as file:
            os.setxattr(file.fileno(), VOLUME_ID_XATTR, volume_id.encode())
            os.fsync(file.fileno())
    except OSError:  # extended attributes are unsupported or not writable
        _write_sidecar(path, volume_id, new=True)


def read_volume_id(path: Path, descriptor: int | None = None) -> str | None:
    """Return the stored volume ID of a file, which need not be open, or None. Raises UserError."""
    return _read_xattr(path if descriptor is None else descriptor, path) or _read_sidecar(sidecar_path(path), path)


async def check_unique_volume_ids(files: Iterable[tuple[Path, str]]) -> None:
    """Raise UserError if two files have the same ID, because hosts would treat them as two paths to one disk."""
    found: dict[str, Path] = {}
    for path, volume_id in files:
        other = found.setdefault(volume_id, path)
        if other is not path:
            raise await access_store(path, partial(_describe_duplicate, path, other))


def _describe_duplicate(path: Path, other: Path) -> UserError:
    if is_block_device(path) or path.samefile(other):
        return UserError(f"volume files {other} and {path} are the same disk", fix="configure it only once")
    return UserError(
        f"volume files {other} and {path} have the same volume ID because one is a copy",
        fix=f"if {path} is the copy: {format_reset_id_command(path)}",
    )


def format_reset_id_command(path: Path) -> str:
    """Return the shell command that deletes the file's ID, so that a new one is generated."""
    sidecar = sidecar_path(path)
    if sidecar.exists():
        return format_command("rm {}", sidecar)
    return format_command("setfattr -x {} {}", VOLUME_ID_XATTR, path)


def _read_xattr(file: int | Path, path: Path) -> str | None:
    try:
        return _parse_volume_id(os.getxattr(file, VOLUME_ID_XATTR), path)
    except OSError:
        return None


def _read_sidecar(sidecar: Path, path: Path) -> str | None:
    try:
        descriptor = os.open(sidecar, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise UserError(
            f"volume file {path}: cannot read its volume ID from {sidecar}: {error.strerror}", fix=fix_for_file(error)
        ) from None

    try:
        return _parse_volume_id(os.read(descriptor, 64).rstrip(b"\n"), path)
    except OSError as error:
        raise UserError(
            f"volume file {path}: cannot read its volume ID from {sidecar}: {error.strerror}", fix=fix_for_file(error)
        ) from None
    finally:
        os.close(descriptor)


def _parse_volume_id(volume_id: bytes, path: Path) -> str:
    if not _VOLUME_ID_PATTERN.fullmatch(volume_id):
        raise UserError(
            f"volume file {path}: its volume ID is corrupt",
            fix=f"to generate a new one: {format_reset_id_command(path)}",
        )
    return volume_id.decode()


def _write_sidecar(path: Path, new_id: str, *, new: bool) -> str:
    """Store the volume ID atomically in a sidecar file beside the volume, and return the ID to use.

    That is normally ``new_id``. If another array has just stored an ID, it is that one. In a read-only location, it is
    derived from the machine and the path. Raises UserError.
    """
    sidecar = sidecar_path(path)
    try:
        # The ID is not secret, and every reader of the volume needs it.
        with write_atomically(sidecar, mode=0o644, may_replace=new) as file:
            file.write(f"{new_id}\n".encode())
        return new_id
    except FileExistsError:
        return _read_sidecar(sidecar, path) or new_id
    except OSError as error:
        if error.errno in (errno.EROFS, errno.EACCES, errno.EPERM):  # an image in a read-only location
            return sha256(f"{machine_identity()} {path.resolve()}".encode()).hexdigest()[:32]
        raise UserError(
            f"volume file {path}: cannot store its volume ID in {sidecar}: {error.strerror}", fix=fix_for_file(error)
        ) from None


class PairMarker:
    """The marker of one file. ``is_set`` is its state when the object is created, and then the last requested state.

    The state directory can be lost while the file survives. The file may then hold old data under the pair's WWID, and
    only the marker shows that. It is best effort, because not every file system has extended attributes. The
    constructor blocks.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._lock = Lock()
        self.is_set = False
        with suppress(OSError):
            self.is_set = bool(os.getxattr(path, PAIR_XATTR))

    def update(self, is_set: bool) -> None:
        """Set or remove the marker in the background, because the disk may be stalled."""
        if is_set != self.is_set:
            self.is_set = is_set
            Thread(target=self._write, name="pair-marker", daemon=True).start()

    def _write(self) -> None:
        with self._lock, suppress(OSError):
            if self.is_set:
                os.setxattr(self._path, PAIR_XATTR, b"1")
            else:
                os.removexattr(self._path, PAIR_XATTR)
