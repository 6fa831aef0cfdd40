"""The changes that root makes to files, so that the array's user can reach a path, and their reversal. [IO]

An existing file, device or directory keeps its owner, and gets an ACL entry. So does each directory above it that the
user could not search. The user cannot write to the directory of a volume file, where it could replace other files. Root
therefore creates the file as a placeholder, and the directory for its side files, and gives both to the user.

The user must not decide to which file a name leads. A granted directory is therefore sticky, so that the user cannot
rename the files of others. In a directory that the user can change, root grants only a path that the operator has just
named: it neither repeats a grant there, nor looks for the companions of a volume file.

The functions block, and raise OSError or UserError.
"""

import errno
import os
import pwd
import stat
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import StrEnum
from pathlib import Path, PurePath

from storage_model.errors import UserError
from storage_model.formats import Stored
from storage_model.options.text import decode_text
from storage_model.process.user_files import read_limited
from storage_model.shell import format_command
from target.cli.paths.resolution import Node, Resolution, resolve
from target.volumes.companions.companion_files import (
    ATOMIC_LOG_SUFFIX,
    KEY_SUFFIX,
    SIDE_DIRECTORY_SUFFIX,
    mark_as_placeholder,
)
from target.volumes.linux.acl import ACL_XATTR, READ, SEARCH, WRITE, get_user_permissions, set_user_permissions
from target.volumes.linux.block_device import is_missing_device
from target.volumes.opening.private_files import make_private, read_acl


class PathUse(StrEnum):
    """The purpose for which the array needs a path."""

    VOLUME = "volume"
    PROTECTED_VOLUME = "write-protected volume"
    DIRECTORY = "directory of volumes"
    INPUT = "read-only file"
    CEPH = "Ceph credentials"


VOLUME_USES = PathUse.VOLUME, PathUse.PROTECTED_VOLUME


class AccessChange(Stored, frozen=True):
    """The change to one file: an ACL entry with ``permissions``, or its creation for the user."""

    permissions: int = 0
    previous_permissions: int = 0
    """Those of the entry that the administrator had set."""
    is_created: bool = False
    is_made_sticky: bool = False
    has_data: bool = False
    """True for a volume file that was not empty. If it is empty at the end, the array has erased it."""
    mount_point: str = ""

    def __or__(self, other: AccessChange) -> AccessChange:
        return AccessChange(
            permissions=self.permissions | other.permissions,
            previous_permissions=self.previous_permissions | other.previous_permissions,
            is_created=self.is_created or other.is_created,
            is_made_sticky=self.is_made_sticky or other.is_made_sticky,
            has_data=self.has_data or other.has_data,
            mount_point=max(self.mount_point, other.mount_point, key=len),
        )


@dataclass(frozen=True, slots=True)
class ServiceAccount:
    """The array's user."""

    name: str
    uid: int
    gid: int

    @classmethod
    def find(cls, name: str) -> ServiceAccount | None:
        try:
            entry = pwd.getpwnam(name)
        except KeyError:
            return None
        return cls(name, entry.pw_uid, entry.pw_gid)

    def get_mode_permissions(self, node: Node) -> int:
        status = node.status
        shift = 6 if status.st_uid == self.uid else 3 if status.st_gid == self.gid else 0
        return status.st_mode >> shift & 0o7

    def get_own_permissions(self, node: Node) -> int:
        """Like :meth:`get_mode_permissions`, but without those that the user has only because everybody has them."""
        is_other = node.status.st_uid != self.uid and node.status.st_gid != self.gid
        return 0 if is_other else self.get_mode_permissions(node)

    def get_acl_permissions(self, node: Node) -> int:
        return get_user_permissions(read_acl(node.alias), node.status.st_mode, self.uid)

    def can_write(self, node: Node) -> bool:
        return bool((self.get_mode_permissions(node) | self.get_acl_permissions(node)) & WRITE)

    def can_change(self, directory: Node) -> bool:
        """Return True if the user can add a name to ``directory``. Its owner can do that after a chmod."""
        return directory.status.st_uid == self.uid or self.can_write(directory)

    def can_rename_along(self, path: Resolution) -> bool:
        """Return True if the user can rename a file of another user in one of the directories of ``path``."""
        return any(
            each.status.st_uid == self.uid or (self.can_write(each) and not each.is_sticky) for each in path.directories
        )

    def can_redirect(self, path: Resolution) -> bool:
        """Return True if the user has any influence on the file to which ``path`` leads."""
        return self.can_change(path.parent) or self.can_rename_along(path)


class ChangePlanner:
    """Collects the changes for one grant, by real path. ``known`` has those of the existing grants.

    ``changes`` are to be made, in their order. ``kept`` have been made before, and must only stay recorded. With
    ``is_for_command``, a writable volume file will become private, so the permissions of others do not count for it.
    """

    def __init__(
        self, account: ServiceAccount, known: Mapping[str, AccessChange], *, is_for_command: bool = False
    ) -> None:
        self._is_for_command = is_for_command
        self._account = account
        self._known = known
        self.changes: dict[str, AccessChange] = {}
        self.kept: dict[str, AccessChange] = {}

    def plan(self, path: str, use: PathUse, *, may_create: bool) -> None:
        """Plan the ACL entries for a path that the operator has just named, and create a volume's missing files."""
        if use in VOLUME_USES and is_missing_device(Path(path)):
            return
        with resolve(path, may_follow=True) as found:
            self._plan_path(found, use, may_create=may_create)
            if use in VOLUME_USES and (found.target is None or stat.S_ISREG(found.target.status.st_mode)):
                self._plan_companions(found)

    def plan_renewal(self, path: str, use: PathUse, recorded: Mapping[str, AccessChange]) -> None:
        """Plan the ACL entries for a granted path, which may lead to a new file, unless the user can choose that."""
        if use in VOLUME_USES and is_missing_device(Path(path)):
            return
        with resolve(path, may_follow=True) as found:
            if self._account.can_redirect(found) or not _are_mounted(recorded.values()):
                self.kept = dict(recorded)
            else:
                self._plan_path(found, use, may_create=False)

    def _plan_path(self, found: Resolution, use: PathUse, *, may_create: bool) -> None:
        for directory in found.directories:
            self._require(directory, SEARCH)

        if found.target is not None:
            self._plan_existing(found.target, use)
        elif not (may_create and use is PathUse.VOLUME):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
        elif not self._account.can_write(found.parent):
            self._create_placeholder(found)

        if use in VOLUME_USES:
            self._keep_companions(str(found.parent.path / found.name))

    def _plan_existing(self, node: Node, use: PathUse) -> None:
        """Plan the access to an existing directory, file or device, whose type must fit ``use``."""
        mode = node.status.st_mode
        if use is PathUse.DIRECTORY:
            if not stat.S_ISDIR(mode):
                raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR))
            self._require(node, READ | WRITE | SEARCH)

            # A directory that becomes writable also becomes sticky, so that the user cannot rename others' files.
            # If an earlier grant has set the sticky bit, this grant records that change too.
            was_made_sticky = self._known.get(str(node.path), AccessChange()).is_made_sticky
            is_made_writable = self.changes.get(str(node.path), AccessChange()).permissions & WRITE
            if is_made_writable and (was_made_sticky or not node.is_sticky):
                self._add(node, AccessChange(is_made_sticky=True))
        elif stat.S_ISDIR(mode):
            raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR))
        elif not (stat.S_ISREG(mode) or stat.S_ISBLK(mode)):
            raise UserError(f"{node.path} is not a regular file", fix="name a file or a block device")
        elif use is PathUse.VOLUME and mode & 0o222:  # the array refuses a file that nobody may write to
            self._require(node, READ | WRITE, will_be_private=self._is_for_command and stat.S_ISREG(mode))
            if node.status.st_size:
                self._add(node, AccessChange(has_data=True))
        else:
            self._require(node, READ)

    def _keep_companions(self, stem: str) -> None:
        directory = stem + SIDE_DIRECTORY_SUFFIX
        for path, change in self._known.items():
            if path in (stem + KEY_SUFFIX, stem + ATOMIC_LOG_SUFFIX, directory) or path.startswith(f"{directory}/"):
                self.kept[path] = change

    def _plan_companions(self, volume: Resolution) -> None:
        """Plan the files beside a volume file. They exist if the volume has been served before."""
        stem = str(volume.parent.path / volume.name)
        with suppress(UserError), resolve(stem + SIDE_DIRECTORY_SUFFIX) as found:  # a link must not block the volume
            if found.target is None:
                self._create_side_directory(found)
            elif stat.S_ISDIR(found.target.status.st_mode) and not self._account.can_redirect(found):
                self._plan_side_directory(found.target)
        self._plan_companion_file(stem + KEY_SUFFIX)
        self._plan_companion_file(stem + ATOMIC_LOG_SUFFIX)

    def _plan_side_directory(self, directory: Node) -> None:
        if not self._account.can_change(directory):
            for name in os.listdir(directory.alias):
                self._plan_companion_file(str(directory.path / name))
        self._require(directory, READ | WRITE | SEARCH)  # last, because the user can then replace the files

    def _plan_companion_file(self, path: str) -> None:
        with suppress(UserError), resolve(path) as found:
            node = found.target
            if node is None or not stat.S_ISREG(node.status.st_mode) or self._account.can_redirect(found):
                return
            if node.status.st_uid != self._account.uid:
                self._require(node, READ | WRITE)

    def _create_placeholder(self, missing: Resolution) -> None:
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
        with open(os.open(missing.name, flags, 0o600, dir_fd=missing.parent.descriptor), "wb") as file:
            mark_as_placeholder(file.fileno())
            self._give_away(file.fileno(), missing)

    def _create_side_directory(self, missing: Resolution) -> None:
        if self._account.can_write(missing.parent) or os.statvfs(missing.parent.alias).f_flag & os.ST_RDONLY:
            return
        os.mkdir(missing.name, 0o700, dir_fd=missing.parent.descriptor)
        flags = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
        descriptor = os.open(missing.name, flags, dir_fd=missing.parent.descriptor)
        try:
            self._give_away(descriptor, missing)
        finally:
            os.close(descriptor)

    def _give_away(self, descriptor: int, created: Resolution) -> None:
        """Give a new file to the user. Its name is synced here, because the user may be unable to open the parent."""
        change = AccessChange(is_created=True, mount_point=_find_mount_point(created.parent.path))
        self.changes[str(created.parent.path / created.name)] = change
        os.fchown(descriptor, self._account.uid, self._account.gid)
        os.fsync(descriptor)
        parent = os.open(created.parent.alias, os.O_RDONLY | os.O_CLOEXEC)
        try:
            os.fsync(parent)
        finally:
            os.close(parent)

    def _require(self, node: Node, permissions: int, *, will_be_private: bool = False) -> None:
        """Plan an ACL entry, unless the mode or the administrator's own entry already gives ``permissions``."""
        known = self._known.get(str(node.path), AccessChange())
        if known.is_created:
            self._add(node, AccessChange(is_created=True))

        # Permissions from an earlier grant do not count, because they end with that grant.
        previous = self._account.get_acl_permissions(node)
        if known.permissions:
            previous &= known.previous_permissions
        get_from_mode = self._account.get_own_permissions if will_be_private else self._account.get_mode_permissions
        if permissions & ~(get_from_mode(node) | previous):
            node.check_has_one_name()
            self._add(node, AccessChange(permissions, previous))

    def _add(self, node: Node, change: AccessChange) -> None:
        directory = node.path if stat.S_ISDIR(node.status.st_mode) else node.path.parent
        change = replace(change, mount_point=_find_mount_point(directory))
        self.changes[str(node.path)] = self.changes.get(str(node.path), AccessChange()) | change


def make_change(account: ServiceAccount, path: str, change: AccessChange) -> None:
    """Give the user the permissions of ``change`` for the real ``path``."""
    with resolve(path) as found:
        if (node := found.target) is None:
            return
        if change.permissions & ~account.get_acl_permissions(node):
            node.check_has_one_name()
        if change.is_made_sticky:
            _set_sticky(node, is_sticky=True)
        _write_entry(node, account, change.permissions | change.previous_permissions)


def make_volume_private(account: ServiceAccount, path: str) -> None:
    """Close a granted volume file to other users.

    The user must keep write access. That also excludes any file of another user to which it could redirect ``path``.
    """
    with resolve(path, may_follow=True) as found:
        node = found.target
        if node is not None and (account.get_own_permissions(node) | account.get_acl_permissions(node)) & WRITE:
            make_private(node.alias, keeps_group=node.status.st_gid == account.gid)


def undo_change(account: ServiceAccount, path: str, change: AccessChange, remaining: AccessChange | None) -> None:
    """Undo the part of ``change`` to the real ``path`` that is not ``remaining``. This never adds a permission.

    If nothing remains, an empty file is deleted if root has created it, or if the array has erased it. Raises
    FileNotFoundError if the directory or its file system is absent, because the file may then return.
    """
    if not _are_mounted([change]):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))

    with resolve(path) as found:
        if (node := found.target) is None:
            return

        status = node.status
        is_created_for_user = change.is_created and status.st_uid == account.uid
        # A volume file that had data and is now empty was erased by the array. That conclusion is unsafe if the user
        # could have renamed another file to this path.
        may_be_erased = change.has_data and not account.can_rename_along(found)
        is_empty_file = stat.S_ISREG(status.st_mode) and not status.st_size

        if remaining is not None:  # another grant still needs the path
            _reduce_access(account, node, change, remaining)
        elif is_empty_file and (is_created_for_user or may_be_erased):
            os.unlink(found.name, dir_fd=found.parent.descriptor)
        elif is_created_for_user:
            # Root has created it for the user, and takes it back with its contents.
            os.chown(node.alias, 0, 0)
            os.chmod(node.alias, 0o700 if stat.S_ISDIR(status.st_mode) else 0o600)
            with suppress(OSError):  # it has no ACL
                os.removexattr(node.alias, ACL_XATTR)
            with suppress(OSError):  # it is not an empty directory
                os.rmdir(found.name, dir_fd=found.parent.descriptor)
        else:
            _reduce_access(account, node, change, AccessChange())


def _reduce_access(account: ServiceAccount, node: Node, change: AccessChange, remaining: AccessChange) -> None:
    if change.permissions:
        allowed = remaining.permissions | change.previous_permissions
        _write_entry(node, account, account.get_acl_permissions(node) & allowed)
    if change.is_made_sticky and not remaining.is_made_sticky:
        _set_sticky(node, is_sticky=False)


def _set_sticky(directory: Node, *, is_sticky: bool) -> None:
    mode = stat.S_IMODE(os.fstat(directory.descriptor).st_mode)  # a new ACL has changed the group bits
    os.chmod(directory.alias, mode | stat.S_ISVTX if is_sticky else mode & ~stat.S_ISVTX)


def _find_mount_point(directory: PurePath) -> str:
    return next(str(each) for each in (directory, *directory.parents) if os.path.ismount(each))


def _are_mounted(changes: Iterable[AccessChange]) -> bool:
    return all(os.path.ismount(each.mount_point) for each in changes)


def read_trusted_text(account: ServiceAccount, path: str) -> str:
    """Return the text of a file that names further paths to grant, and that the user must not be able to change.

    Raises FileNotFoundError or UserError.
    """
    with resolve(path, may_follow=True) as found:
        if (node := found.target) is None or not stat.S_ISREG(node.status.st_mode):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))

        if node.status.st_uid == account.uid or node.status.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
            raise UserError(
                f"{path} names files for the array, and other users than root can change it",
                fix=format_command("run chown root {0}, and chmod go-w {0}", path),
            )
        if account.can_rename_along(found):
            raise UserError(
                f"{path} names files for the array, and user {account.name} can replace it",
                fix="move it to a directory of root",
            )

        with open(node.alias, "rb") as file:
            return decode_text(read_limited(file, path), "replace")


def _write_entry(node: Node, account: ServiceAccount, permissions: int) -> None:
    old = read_acl(node.alias)
    new = set_user_permissions(old, node.status.st_mode, account.uid, permissions)
    if new == old or not (old or permissions):
        return

    try:
        os.setxattr(node.alias, ACL_XATTR, new)
    except OSError as error:
        if error.errno != errno.EOPNOTSUPP:
            raise
        remedy = (
            format_command("chmod o+x {}", node.path)
            if permissions == SEARCH
            else format_command("chown {} {}", account.name, node.path)
        )
        raise UserError(f"the file system of {node.path} has no POSIX ACLs", fix=f"first run {remedy}") from None
