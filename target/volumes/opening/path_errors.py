"""Errors for a volume path that the array cannot use, which name the cause: the path, a mount or the unit. [IO]"""

import errno
import os
import pwd
import re
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from storage_model.errors import UserError, list_names
from storage_model.process.locations import is_confined, suggest_grant
from target.volumes.linux.block_device import is_block_device, is_missing_device
from target.volumes.linux.device_holders import list_holders

_EDIT_UNIT = "with systemctl edit pairvol, and restart it"


class StoreMissing(UserError):
    """Nothing is at the path of a store. A device or a mount may still appear there.

    The same holds for a store that has not been granted, because udev grants a device shortly after it has appeared.
    """


class FileMissing(StoreMissing):
    """The path of a volume file does not exist."""


class CephUnreachable(StoreMissing):
    """The cluster of an RBD image does not answer. Each attempt takes many seconds."""


class _Mount(NamedTuple):
    device: str
    is_read_only: bool


def explain_open_error(path: Path, number: int | None, *, should_create: bool, is_read_only: bool) -> UserError:
    """Return the error for the errno ``number``, with which ``path`` could not be opened or created. Blocks."""
    is_device = is_block_device(path) or is_missing_device(path)
    subject = f"{'block device' if is_device else 'volume file'} {path}"

    # A unit's sandbox causes the same errors as a wrong path, but needs another fix.
    may_be_sandboxed = number in (errno.ENOENT, errno.EACCES, errno.EROFS)
    if may_be_sandboxed and (obstacle := _find_sandbox_obstacle(path, is_read_only=is_read_only)):
        return obstacle.within(subject)

    match number:
        case errno.ENOENT | errno.ENXIO if is_device:
            return StoreMissing(f"{subject}: no such device", fix="lsblk lists the devices")
        case errno.ENOENT if should_create:
            return UserError(f"{subject}: no such directory", fix=f"create or mount {path.parent} first")
        case errno.ENOENT:
            fix = "" if is_read_only else "to create it, give the volume a size"
            return FileMissing(f"{subject}: no such file", fix=fix)
        case errno.EISDIR:
            return UserError(f"{subject}: not a regular file", fix=f"name a file in it, such as {path / 'disk.img'}")
        case errno.EBUSY:
            return _explain_busy_device(path).within(subject)
        case errno.EROFS:
            return UserError(f"{subject}: read-only file system", fix="mount it read-write, or choose another path")
        case errno.EPERM if is_device:
            fix = f"add DeviceAllow={path} {_EDIT_UNIT}; in a container, pass it with --device"
            return UserError(f"{subject}: the device policy of the array's unit or container denies it", fix=fix)
        case errno.EACCES if is_confined():
            fix = suggest_grant(path, is_read_only=is_read_only)
            return StoreMissing(f"{subject}: it has not been granted to the array's service", fix=fix)
        case errno.EACCES:
            return _explain_permissions(path, is_read_only=is_read_only).within(subject)
    return UserError(f"{subject}: {os.strerror(number or errno.EIO)}", fix="choose a regular file or a block device")


def _explain_busy_device(path: Path) -> UserError:
    if not (holders := list_holders(path)):
        return UserError("in use by a program or as swap, or served already", fix="release it, or choose another")

    commands = " && ".join(each.command for each in holders)
    return UserError(
        f"in use by {list_names(sorted({each.description for each in holders}))}",
        fix=f"unless this machine needs that, run {commands}; for the next boot, {holders[-1].prevention}",
    )


def explain_read_only_mode(mode: int) -> UserError | None:
    """Return an error if a file's mode lets no user write. It is the same for root, who could open the file."""
    if mode & 0o222:
        return None
    return UserError("it is read-only", fix="to serve it, make the volume write-protected")


def _explain_permissions(path: Path, *, is_read_only: bool) -> UserError:
    """Return an error that names the first obstacle on the way to ``path``: a directory, or the file itself."""
    user = f"user {os.geteuid()}"
    with suppress(KeyError):
        user = f"user {pwd.getpwuid(os.geteuid()).pw_name}"
    fix = f"give {user} access, or choose another path"

    for directory in reversed(path.absolute().parents):
        if not os.access(directory, os.X_OK, effective_ids=True):
            return UserError(f"the array's {user} may not enter {directory}", fix=fix)

    if not os.path.exists(path):
        return UserError(f"{path.parent} is read-only for the array's {user}", fix=fix)
    if is_read_only or not os.access(path, os.R_OK, effective_ids=True):
        return UserError(f"the array's {user} may not read it", fix=fix)
    with suppress(OSError):
        if error := explain_read_only_mode(os.stat(path).st_mode):
            return error
    return UserError(f"it is read-only for the array's {user}", fix=f"{fix}, or make the volume write-protected")


def _find_sandbox_obstacle(path: Path, *, is_read_only: bool) -> UserError | None:
    """Return an error if ``path`` is on another mount for this process than for PID 1, as in a unit's sandbox."""
    real = Path(os.path.realpath(path))
    own = _find_mount("self", real)
    system = _find_mount("1", real)
    if own is None or system is None:
        return None

    if own.device != system.device:
        if "INVOCATION_ID" not in os.environ:  # systemd sets it, so another program has made the mount namespace
            return None
        fix = f"choose another path, or turn off ProtectHome=, PrivateDevices= or InaccessiblePaths= {_EDIT_UNIT}"
        return UserError(f"the array's systemd unit hides {real.parent}", fix=fix)
    if own.is_read_only and not (system.is_read_only or is_read_only):
        fix = f"choose another directory, such as /srv, or add ReadWritePaths={real.parent} {_EDIT_UNIT}"
        return UserError(f"the array's systemd unit makes {real.parent} read-only", fix=fix)
    return None


def _find_mount(process: str, path: Path) -> _Mount | None:
    """Return the mount that has ``path`` for a process, or None if that is unknown (proc_pid_mountinfo(5))."""
    mounts = {}
    with suppress(OSError):
        for line in Path("/proc", process, "mountinfo").read_bytes().splitlines():
            _, _, device, _, escaped, options, *_ = os.fsdecode(line).split(" ")
            point = re.sub(r"\\([0-7]{3})", lambda code: chr(int(code[1], 8)), escaped)
            mounts[Path(point)] = _Mount(device, "ro" in options.split(","))
    return next((mounts[each] for each in (path, *path.parents) if each in mounts), None)
