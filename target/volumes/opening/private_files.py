"""The permissions of a volume's file, through which other users of the machine would bypass the access rules. [IO]

Only regular files are changed, because udev owns the permissions of a device. Named ACL entries stay: one is the grant
to the array's service, and the administrator has chosen the others. The functions block.
"""

import errno
import logging
import os
import stat
from contextlib import suppress
from pathlib import Path

from storage_model.errors import UserError
from storage_model.process.locations import is_confined
from storage_model.process.pod_group import has_pod_group
from storage_model.shell import format_command
from target.volumes.linux.acl import ACL_XATTR, get_group_permissions, remove_unnamed_users

log = logging.getLogger("pairvol.array")


def read_acl(path: str | Path) -> bytes:
    """Return the access ACL of a file, or b"" if it has none. Raises OSError."""
    try:
        return os.getxattr(path, ACL_XATTR)
    except OSError as error:
        if error.errno in (errno.ENODATA, errno.EOPNOTSUPP):
            return b""
        raise


def read_shared_bits(path: str | Path) -> int:
    """Return the bits that the owning group and others have on a regular file, as in a mode. Otherwise return 0."""
    with suppress(OSError):
        if stat.S_ISREG(mode := os.stat(path).st_mode):
            return get_group_permissions(read_acl(path), mode) << 3 | mode & stat.S_IRWXO
    return 0


def make_private(path: str | Path, *, keeps_group: bool = False) -> None:
    """Remove the permissions of others and of the owning group from a regular file. Raises OSError."""
    removed = stat.S_IRWXO if keeps_group else stat.S_IRWXG | stat.S_IRWXO
    if not read_shared_bits(path) & removed:
        return

    mode = stat.S_IMODE(os.stat(path).st_mode)
    if acl := read_acl(path):  # chmod would clear the mask, and with it the named entries
        os.setxattr(path, ACL_XATTR, remove_unnamed_users(acl, mode, keeps_group=keeps_group))
    else:
        os.chmod(path, mode & ~removed)


def check_can_be_private(path: Path) -> None:
    """Raise UserError if everybody can use the file, and neither the array nor the grant of root will change that."""
    if read_shared_bits(path) & stat.S_IRWXO and os.geteuid() not in (0, path.stat().st_uid) and not is_confined():
        raise UserError(
            f"{path} is open to every user of this machine, and the array cannot change that, as it is not the owner",
            fix=format_command("give the file to the array's user with sudo chown {} {}", str(os.geteuid()), path),
        )


def adopt_file(path: Path) -> None:
    """Make the new writable file of a volume private, if the array may. Root does that for a file that it grants."""
    before = read_shared_bits(path)
    with suppress(OSError):  # the command warns if the file stays open
        make_private(path, keeps_group=has_pod_group(path.parent.stat()))
    if read_shared_bits(path) != before:
        log.info("%s: open to other users -> private, because it is now the file of a writable volume", path)
