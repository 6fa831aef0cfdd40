"""The changes that root makes to files, so that the array's user can reach a path, and their reversal. [IO]

An existing file, device or directory keeps its owner, and gets an ACL entry. So does each directory above it that the
user could not search. The user cannot write to the directory of a volume file, where it could replace other files. Root
therefore creates the file as a placeholder, and the directory for its side files, and gives both to the user.

The functions block, and raise OSError or UserError.
"""

import errno
import os
import pwd
import stat
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path

from storage_model.errors import UserError
from storage_model.formats import Stored
from target.cli.paths.acl import ACL_XATTR, READ, SEARCH, WRITE, get_user_permissions, set_user_permissions
from target.cli.paths.resolution import Node, Resolution, resolve
from target.volumes.block_device import is_missing_device
from target.volumes.companion_files import ATOMIC_LOG_SUFFIX, KEY_SUFFIX, SIDE_DIRECTORY_SUFFIX, mark_as_placeholder

_MAX_TEXT_BYTES = 16 << 20


class Use(StrEnum):
    """The purpose for which the array needs a path."""

    VOLUME = "volume"
    PROTECTED_VOLUME = "write-protected volume"
    DIRECTORY = "directory of volumes"
    INPUT = "read-only file"
    CEPH = "Ceph credentials"


class Change(Stored, frozen=True):
    """The change to one file: an ACL entry with ``permissions``, or its creation for the user."""

    permissions: int = 0
    is_created: bool = False
    has_data: bool = False
    """True for a volume file that was not empty. If it is empty at the end, the array has erased it."""

    def __or__(self, other: "Change") -> "Change":
        return Change(
            self.permissions | other.permissions, self.is_created or other.is_created, self.has_data or other.has_data
        )


@dataclass(frozen=True, slots=True)
class Account:
    """The array's user."""

    name: str
    uid: int
    gid: int

    @classmethod
    def find(cls, name: str) -> "Account | None":
        try:
            entry = pwd.getpwnam(name)
        except KeyError:
            return None
        return cls(name, entry.pw_uid, entry.pw_gid)


class ChangePlanner:
    """Collects the ``changes`` for one grant, by real path. ``known`` has those of the existing grants."""

    def __init__(self, account: Account, known: Mapping[str, Change]) -> None:
        self._account = account
        self._known = known
        self.changes: dict[str, Change] = {}

    def plan(self, path: str, use: Use, *, may_create: bool) -> None:
        """Plan the ACL entries for ``path``, and create the missing files of a volume. A device may be missing."""
        is_volume = use in (Use.VOLUME, Use.PROTECTED_VOLUME)
        if is_volume and is_missing_device(Path(path)):
            return
        with resolve(path) as found:
            found.check_has_one_name()
            for directory in found.directories:
                self._require(directory, SEARCH)
            if found.target is not None:
                self._plan_existing(found.target, use)
            elif not (may_create and use is Use.VOLUME):
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
            elif not self._can_create_in(found.parent):
                self._create_placeholder(found)
            if is_volume and (found.target is None or stat.S_ISREG(found.target.status.st_mode)):
                self._plan_companions(found)

    def _plan_existing(self, node: Node, use: Use) -> None:
        mode = node.status.st_mode
        if use is Use.DIRECTORY:
            if not stat.S_ISDIR(mode):
                raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR))
            self._require(node, READ | WRITE | SEARCH)
        elif stat.S_ISDIR(mode):
            raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR))
        elif not (stat.S_ISREG(mode) or stat.S_ISBLK(mode)):
            raise UserError(f"{node.path} is not a regular file", fix="name a file or a block device")
        elif use is Use.VOLUME and mode & 0o222:  # the array refuses a file that nobody may write to
            self._require(node, READ | WRITE)
            if node.status.st_size:
                self._add(str(node.path), Change(has_data=True))
        else:
            self._require(node, READ)

    def _plan_companions(self, volume: Resolution) -> None:
        """Plan the files beside a volume file. They exist if the volume has been served before."""
        stem = str(volume.parent.path / volume.name)
        directory = stem + SIDE_DIRECTORY_SUFFIX
        with resolve(directory) as found:
            if found.target is None:
                names = []
                self._create_side_directory(found)
            else:
                self._plan_existing(found.target, Use.DIRECTORY)
                names = os.listdir(found.target.alias)
        for path in (stem + KEY_SUFFIX, stem + ATOMIC_LOG_SUFFIX, *(f"{directory}/{name}" for name in names)):
            with suppress(UserError), resolve(path) as found:  # an unsafe link must not block the volume
                found.check_has_one_name()
                if found.target is not None and stat.S_ISREG(found.target.status.st_mode):
                    self._require(found.target, READ | WRITE)

    def _create_placeholder(self, missing: Resolution) -> None:
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
        with open(os.open(missing.name, flags, 0o600, dir_fd=missing.parent.descriptor), "wb") as file:
            mark_as_placeholder(file.fileno())
            self._give_away(file.fileno(), missing)

    def _create_side_directory(self, missing: Resolution) -> None:
        if self._can_create_in(missing.parent) or os.statvfs(missing.parent.alias).f_flag & os.ST_RDONLY:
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
        self._add(str(created.parent.path / created.name), Change(is_created=True))
        os.fchown(descriptor, self._account.uid, self._account.gid)
        os.fsync(descriptor)
        parent = os.open(created.parent.alias, os.O_RDONLY | os.O_CLOEXEC)
        try:
            os.fsync(parent)
        finally:
            os.close(parent)

    def _require(self, node: Node, permissions: int) -> None:
        known = self._known.get(str(node.path))
        if known is not None and known.is_created:
            self._add(str(node.path), Change(is_created=True))
        available = self._get_mode_permissions(node)
        if known is None:
            available |= self._get_acl_permissions(node)  # the administrator's own entry
        if permissions & ~available:
            self._add(str(node.path), Change(permissions))

    def _add(self, path: str, change: Change) -> None:
        self.changes[path] = self.changes.get(path, Change()) | change

    def _can_create_in(self, directory: Node) -> bool:
        return bool((self._get_mode_permissions(directory) | self._get_acl_permissions(directory)) & WRITE)

    def _get_mode_permissions(self, node: Node) -> int:
        status = node.status
        shift = 6 if status.st_uid == self._account.uid else 3 if status.st_gid == self._account.gid else 0
        return status.st_mode >> shift & 0o7

    def _get_acl_permissions(self, node: Node) -> int:
        return get_user_permissions(_read_acl(node), node.status.st_mode, self._account.uid)


def set_acl_entry(account: Account, path: str, permissions: int) -> None:
    """Give the user exactly these permissions for the real ``path``."""
    with resolve(path) as found:
        if found.target is None:
            return
        if permissions & ~get_user_permissions(_read_acl(found.target), found.target.status.st_mode, account.uid):
            found.check_has_one_name()
        _write_entry(found.target, account, permissions)


def undo_change(account: Account, path: str, change: Change) -> None:
    """Take the real ``path`` away from the user. Delete it if it is empty, and root has created it."""
    with resolve(path) as found:
        if (node := found.target) is None:
            return
        status = node.status
        is_given = change.is_created and status.st_uid == account.uid
        if stat.S_ISREG(status.st_mode) and not status.st_size and (is_given or change.has_data):
            os.unlink(found.name, dir_fd=found.parent.descriptor)
        elif is_given:
            os.chown(node.alias, 0, 0)
            os.chmod(node.alias, 0o700 if stat.S_ISDIR(status.st_mode) else 0o600)
            with suppress(OSError):  # it has no ACL
                os.removexattr(node.alias, ACL_XATTR)
            with suppress(OSError):  # it is not an empty directory
                os.rmdir(found.name, dir_fd=found.parent.descriptor)
        elif change.permissions:
            _write_entry(node, account, 0)


def read_trusted_text(account: Account, path: str) -> str:
    """Return the text of a file that names further paths to grant, and that the user must not be able to change."""
    with resolve(path) as found:
        if (node := found.target) is None or not stat.S_ISREG(node.status.st_mode):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
        if node.status.st_uid == account.uid or node.status.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
            raise UserError(
                f"{path} names files for the array, and other users than root can change it",
                fix=f"run chown root {path}, and chmod go-w {path}",
            )
        with open(node.alias, encoding="utf-8", errors="replace") as file:
            return file.read(_MAX_TEXT_BYTES)


def _read_acl(node: Node) -> bytes:
    try:
        return os.getxattr(node.alias, ACL_XATTR)
    except OSError as error:
        if error.errno in (errno.ENODATA, errno.EOPNOTSUPP):
            return b""
        raise


def _write_entry(node: Node, account: Account, permissions: int) -> None:
    old = _read_acl(node)
    new = set_user_permissions(old, node.status.st_mode, account.uid, permissions)
    if new == old or not (old or permissions):
        return
    try:
        os.setxattr(node.alias, ACL_XATTR, new)
    except OSError as error:
        if error.errno != errno.EOPNOTSUPP:
            raise
        remedy = f"chmod o+x {node.path}" if permissions == SEARCH else f"chown {account.name} {node.path}"
        raise UserError(f"the file system of {node.path} has no POSIX ACLs", fix=f"first run {remedy}") from None
