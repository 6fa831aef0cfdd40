"""Path resolution for root, which no other user can redirect. [IO]

Each component is opened relative to the one before, and the kernel follows no link. Root then acts on the descriptors,
so a later rename changes nothing. A symbolic link is followed only if root has made it, and nobody else can have moved
it. Otherwise, the array's user could put one to /etc/shadow in the place of a granted file.
"""

import errno
import os
import stat
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import PurePath

from storage_model.errors import UserError

_MAX_LINKS = 40


@dataclass(frozen=True, slots=True)
class Node:
    """A file of any type. ``path`` has no symbolic link, and ``descriptor`` has O_PATH."""

    path: PurePath
    descriptor: int
    status: os.stat_result

    @property
    def alias(self) -> str:
        """A path that leads to this very inode, for the calls that do not accept the descriptor."""
        return f"/proc/self/fd/{self.descriptor}"

    @property
    def is_controlled_by_root(self) -> bool:
        """True if only root can write to it. With an ACL, the group bits are the limit for every entry."""
        return self.status.st_uid == 0 and not self.status.st_mode & (stat.S_IWGRP | stat.S_IWOTH)

    @property
    def is_sticky(self) -> bool:
        """True for a directory in which other users than its owner can rename only their own files."""
        return bool(self.status.st_mode & stat.S_ISVTX)

    def check_has_one_name(self) -> None:
        """Raise UserError for a hard link, because nothing shows who has made it."""
        if self.status.st_nlink > 1 and not stat.S_ISDIR(self.status.st_mode):
            raise UserError(f"{self.path} has several hard links", fix="name a copy of it")


@dataclass(frozen=True, slots=True)
class Resolution:
    """The ``directories`` that a path passes, and its ``target``, which is None if the last one lacks ``name``."""

    directories: tuple[Node, ...]
    name: str
    target: Node | None

    @property
    def parent(self) -> Node:
        return self.directories[-1]


def _is_link_of_root(link: Node, directories: list[Node]) -> bool:
    """Return True if only root can have put ``link`` at the end of ``directories``."""
    if link.status.st_uid != 0 or link.status.st_nlink > 1 or not directories[-1].is_controlled_by_root:
        return False
    return all(each.is_controlled_by_root or (each.is_sticky and each.status.st_uid == 0) for each in directories)


@contextmanager
def resolve(path: str, *, may_follow: bool = False) -> Iterator[Resolution]:
    """Resolve an absolute path. Blocks; raises OSError, or UserError for a symbolic link that is not followed.

    ``may_follow`` is only for a path that the operator has named.
    """
    with ExitStack() as stack:

        def open_node(real: PurePath, name: str, directory: int | None) -> Node:
            descriptor = os.open(name, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=directory)
            stack.callback(os.close, descriptor)
            return Node(real, descriptor, os.fstat(descriptor))

        current = open_node(PurePath("/"), "/", None)
        directories = [current]
        remaining = list(PurePath(path).parts)
        name = "/"
        target: Node | None = current
        link_count = 0

        # Open each component relative to the one before, so that the kernel follows no link.
        while remaining:
            name = remaining.pop(0)  # "/" starts again at the root
            directories.append(current)
            try:
                target = open_node(PurePath(os.path.normpath(current.path / name)), name, current.descriptor)
            except FileNotFoundError:
                if remaining:  # only the last component may be missing
                    raise
                target = None
                break
            if not stat.S_ISLNK(target.status.st_mode):
                current = target
                continue

            # Continue with the components of the link's text, if the link can be trusted.
            link_count += 1
            if link_count > _MAX_LINKS:
                raise OSError(errno.ELOOP, os.strerror(errno.ELOOP))
            if not (may_follow and _is_link_of_root(target, directories)):
                problem = f"{target.path} is a symbolic link that another user than root may have put there"
                raise UserError(problem, fix="name the path to which it should lead")
            remaining[:0] = PurePath(os.readlink("", dir_fd=target.descriptor)).parts
            target = current  # if the link is "."

        yield Resolution(tuple(directories), name, target)
