"""Opening, locking and validation of a volume's file or block device. [IO]"""

import errno
import fcntl
import logging
import os
import shutil
import stat
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from storage_model.errors import UserError, fix_for_file
from storage_model.process.atomic_files import sync_parent_directory
from storage_model.shell import format_command
from target.volumes.companions.atomic_write_log import replay_atomic_write
from target.volumes.companions.volume_identity import ensure_volume_id, read_volume_id
from target.volumes.linux.allocation import allocate_missing
from target.volumes.linux.block_device import check_device, device_volume_id, is_block_device, is_missing_device
from target.volumes.linux.file_system import is_open_for_writing
from target.volumes.linux.qemu_locks import lock_against_qemu
from target.volumes.opening.image_formats import SIGNATURE_BYTES, check_raw_header
from target.volumes.opening.path_errors import explain_open_error, explain_read_only_mode

log = logging.getLogger("pairvol.array")


class OpenedFile(NamedTuple):
    """A descriptor that the caller must close. ``is_new`` is True for an empty file, and for each block device."""

    descriptor: int
    size_bytes: int
    volume_id: str
    is_new: bool


def open_locked(
    path: Path, size_bytes: int | None, block_length: int, *, create: bool, read_only: bool, is_thin: bool
) -> OpenedFile:
    """Open and lock a store as ``FileVolume.open`` describes, and complete any atomic write. Raises UserError."""
    if size_bytes is not None and (size_bytes <= 0 or size_bytes % block_length):
        raise UserError(
            f"volume file {path}: {size_bytes} bytes are not whole {block_length}-byte blocks",
            fix=f"give a multiple of {block_length}",
        )
    if create and size_bytes is None and not path.exists():
        raise UserError(f"volume file {path}: a new file needs a size", fix="give one, such as 1G")

    descriptor = open_descriptor(path, create and not read_only, read_only)
    try:
        new = os.fstat(descriptor).st_size == 0  # also for each block device, whose size fstat(2) reports as 0
        size_bytes = lock_and_size(descriptor, path, size_bytes, block_length, create and not read_only, read_only)
        if not is_thin and not read_only and not is_block_device(path):
            preallocate(descriptor, path, size_bytes, new)

        # A log beside a new file belongs to an earlier file of that name and must not be replayed.
        replay_atomic_write(descriptor, path, 0 if new else size_bytes, read_only=read_only)
        volume_id = ensure_volume_id(descriptor, path, new=new)
        if new and not is_block_device(path):
            persist_new_file(descriptor, path)
    except BaseException:
        os.close(descriptor)
        raise
    return OpenedFile(descriptor, size_bytes, volume_id, new)


def open_unlocked(path: Path, block_length: int, *, is_read_only: bool) -> OpenedFile:
    """Open a store as ``FileVolume.inspect`` describes. Raises UserError or OSError."""
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
    except OSError as error:
        raise explain_open_error(path, error.errno, should_create=False, is_read_only=is_read_only) from None

    try:
        status = os.fstat(descriptor)
        if stat.S_ISBLK(status.st_mode):
            size_bytes = check_device(descriptor, path, None, block_length)
            volume_id = device_volume_id(status.st_rdev)
        elif stat.S_ISREG(status.st_mode):
            size_bytes = status.st_size
            volume_id = (read_volume_id(path, descriptor) or "") if size_bytes else ""
        else:
            raise explain_open_error(path, errno.EISDIR, should_create=False, is_read_only=is_read_only)
        return OpenedFile(descriptor, size_bytes, volume_id, is_new=not status.st_size)
    except BaseException:
        os.close(descriptor)
        raise


def open_descriptor(path: Path, create: bool, read_only: bool, *, is_exclusive: bool = True) -> int:
    """Open a file, or a block device exclusively, and return the descriptor. Raises UserError."""
    flags = os.O_CLOEXEC | os.O_NONBLOCK | (os.O_RDONLY if read_only else os.O_RDWR) | (os.O_CREAT if create else 0)
    if is_missing_device(path) or is_block_device(path):  # O_EXCL rejects a mounted device, and prevents mounting
        flags = flags & ~os.O_CREAT | (os.O_EXCL if is_exclusive else 0)
    elif is_exclusive and not read_only:
        _check_no_other_writer(path)
    try:
        return os.open(path, flags, 0o600)
    except OSError as error:
        raise explain_open_error(path, error.errno, should_create=create, is_read_only=read_only) from error


def persist_new_file(descriptor: int, path: Path) -> None:
    """Make the name, size and attributes of a new volume file durable, as no flush would. Raises UserError."""
    try:
        os.fsync(descriptor)
        sync_parent_directory(path.resolve())
    except OSError as error:
        raise UserError(f"volume file {path}: cannot be synced: {error.strerror}", fix="check its disk") from None


def _check_no_other_writer(path: Path) -> None:
    """Raise UserError if a program without an array's lock, such as tgtd or QEMU, has the file open for writing."""
    with suppress(OSError), open(os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK), "rb") as file:
        if is_open_for_writing(file.fileno()):
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)  # fails for an array, which has its own error
            raise UserError(
                f"volume file {path}: another program has it open for writing",
                fix=format_command("stop that program; fuser -v {} names it", path),
            )


def _check_is_raw(descriptor: int, path: Path, *, has_right_size: bool) -> None:
    """Raise UserError if a file is a container. One with a volume ID and the right size has what a host has written.

    ``cp`` onto a volume's file keeps the ID.
    """
    if has_right_size and read_volume_id(path, descriptor) is not None:
        return
    check_raw_header(os.pread(descriptor, SIGNATURE_BYTES, 0), path)


def declare_raw(path: Path) -> None:
    """Give an existing file its volume ID, so that it opens whatever its hosts have written. Raises UserError."""
    if path.is_file():
        with open(open_descriptor(path, create=False, read_only=True), "rb") as file:
            ensure_volume_id(file.fileno(), path, new=False)


def lock_and_size(
    descriptor: int,
    path: Path,
    size_bytes: int | None,
    block_length: int,
    create: bool,
    read_only: bool,
    *,
    should_lock: bool = True,
    is_raw: bool = False,
) -> int:
    """Lock the file, then set or validate its size and return it. Locking first protects another array's file.

    ``is_raw`` is as for :func:`probe_file`. Raises UserError.
    """
    status = os.fstat(descriptor)
    if stat.S_ISBLK(status.st_mode):
        if should_lock:
            lock_against_qemu(descriptor, path, read_only=read_only)
        return check_device(descriptor, path, size_bytes, block_length)
    if not stat.S_ISREG(status.st_mode):
        raise UserError(f"volume file {path}: not a regular file", fix="name a file or a block device")
    if not read_only and (refusal := explain_read_only_mode(status.st_mode)):
        raise refusal.within(f"volume file {path}")

    try:
        if should_lock:
            fcntl.flock(descriptor, (fcntl.LOCK_SH if read_only else fcntl.LOCK_EX) | fcntl.LOCK_NB)
    except OSError as error:
        raise UserError(
            f"volume file {path}: in use by another array, or by another volume of this one", fix="choose another file"
        ) from error
    if should_lock:
        lock_against_qemu(descriptor, path, read_only=read_only)

    current_bytes = os.fstat(descriptor).st_size  # again, because it may have changed before the lock
    if not is_raw:
        with suppress(OSError):  # an unreadable file is still served, and its hosts get the read errors
            _check_is_raw(descriptor, path, has_right_size=size_bytes in (None, current_bytes))

    # Only an empty file is resized. Any other must have the volume's size already.
    if current_bytes == 0 and create and size_bytes is not None:
        try:
            os.ftruncate(descriptor, size_bytes)
        except OSError as error:
            raise UserError(
                f"volume file {path}: cannot extend it to {size_bytes} bytes: {error.strerror}", fix=fix_for_file(error)
            ) from error
        return size_bytes

    if size_bytes is not None and current_bytes != size_bytes:
        command = format_command("truncate -s {} {}", size_bytes, path)
        larger = f"; to make it larger: {command}" if current_bytes < size_bytes else ""
        raise UserError(
            f"volume file {path}: it has {current_bytes} bytes, not the {size_bytes} of the volume{larger}",
            fix="to keep its size, omit the size",
        )
    if current_bytes == 0 or current_bytes % block_length:
        raise UserError(
            f"volume file {path}: {current_bytes} bytes are not a whole number of {block_length}-byte blocks",
            fix=format_command("extend it with truncate -s %{} {}, or choose another file", block_length, path),
        )
    return current_bytes


def preallocate(descriptor: int, path: Path, size_bytes: int, new: bool) -> None:
    """Preallocate the whole volume, so that ENOSPC occurs now instead of during a write. Raises UserError.

    A lack of space is only logged unless the file is ``new``, because hosts can still use the data that it has.
    """
    try:
        allocate_missing(descriptor, 0, size_bytes)
    except OSError as error:
        if new:
            os.ftruncate(descriptor, 0)  # free the space; a non-empty file would be accepted at the next start
        if new or error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise UserError(
                f"volume file {path}: cannot allocate its {size_bytes} bytes: {error.strerror}", fix=fix_for_file(error)
            ) from error

        log.warning(
            "volume file %s: cannot allocate its holes: %s; the volume is served, but writes to the holes can fail."
            " Free some space, and restart the array to allocate them",
            path,
            error.strerror,
        )


def probe_file(
    path: Path,
    size_bytes: int | None,
    block_length: int,
    *,
    read_only: bool,
    is_thin: bool,
    is_served: bool,
    is_raw: bool = False,
) -> tuple[str, int]:
    """Check that ``FileVolume.open`` would succeed, but create and change nothing. Raises UserError.

    Returns the volume ID, or "" if the file has none yet, and the size in bytes. If ``is_served``, a running array may
    have locked the file. If ``is_raw``, the file may start like a container, and needs :func:`declare_raw` later.
    """
    # A missing or empty file would be created, which needs permission, and space unless it is thin.
    can_create = size_bytes is not None and not read_only and not is_block_device(path) and not is_missing_device(path)
    if can_create and not (os.path.exists(path) and os.path.getsize(path)):
        assert size_bytes is not None
        _check_can_create(path)
        if not is_thin and size_bytes > shutil.disk_usage(path.parent).free:
            raise UserError(
                f"volume file {path}: cannot allocate its {size_bytes} bytes: not enough free space",
                fix="give a smaller size, or make the volume thin",
            )
        return "", size_bytes

    # The array that serves the file would take a writable descriptor for that of a foreign writer.
    can_skip_writing = is_served and os.access(path, os.W_OK, effective_ids=True)
    descriptor = open_descriptor(
        path, create=False, read_only=read_only or can_skip_writing, is_exclusive=not is_served
    )
    try:
        size_bytes = lock_and_size(
            descriptor, path, size_bytes, block_length, False, read_only, should_lock=not is_served, is_raw=is_raw
        )
        if is_block_device(path):
            return device_volume_id(os.fstat(descriptor).st_rdev), size_bytes
        return read_volume_id(path, descriptor) or "", size_bytes
    finally:
        os.close(descriptor)


def _check_can_create(path: Path) -> None:
    """Raise UserError unless this process may create ``path``, or write to it if it is an empty file."""
    try:
        is_mount_read_only = os.statvfs(f"{path.parent}/").f_flag & os.ST_RDONLY
        if not os.access(path if os.path.exists(path) else path.parent, os.W_OK, effective_ids=True):
            raise OSError(errno.EROFS if is_mount_read_only else errno.EACCES, "")
    except OSError as error:
        raise explain_open_error(path, error.errno, should_create=True, is_read_only=False) from None


def extend_file(
    descriptor: int, path: Path, old_size_bytes: int, size_bytes: int, *, is_thin: bool, read_only: bool
) -> None:
    """Make the file of a volume of ``old_size_bytes`` at least ``size_bytes`` long.

    Blocks. On UserError, the size is unchanged.
    """
    before = file_size(descriptor)
    if before >= size_bytes and (is_thin or read_only):
        return

    if read_only:
        raise UserError(
            f"volume file {path}: cannot grow from {before} to {size_bytes} bytes: it is read-only",
            fix="make it writable first",
        )
    if before < size_bytes and is_block_device(path):
        raise UserError(
            f"block device {path}: cannot grow from {before} to {size_bytes} bytes", fix="extend the device first"
        )

    try:
        if before < size_bytes:
            os.ftruncate(descriptor, size_bytes)
    except OSError as error:
        raise UserError(
            f"volume file {path}: cannot extend it to {size_bytes} bytes: {error.strerror}", fix=fix_for_file(error)
        ) from error

    # A thick file is allocated even if it was long enough, because it may have been extended with a hole.
    try:
        if not is_thin and not is_block_device(path):
            allocate_missing(descriptor, old_size_bytes, size_bytes)
    except OSError as error:
        os.ftruncate(descriptor, before)
        raise UserError(
            f"volume file {path}: cannot allocate {size_bytes - old_size_bytes} more bytes: {error.strerror}",
            fix=fix_for_file(error),
        ) from error


def file_size(descriptor: int) -> int:
    """Return the size in bytes of a file or block device. fstat(2) reports 0 for block devices.

    No other I/O depends on the file position.
    """
    return os.lseek(descriptor, 0, os.SEEK_END)
