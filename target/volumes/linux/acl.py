"""The entries of a POSIX access ACL, in the format of Linux's extended attribute (acl(5), posix_acl_xattr.h)."""

from enum import IntEnum
from struct import Struct

ACL_XATTR = "system.posix_acl_access"
READ = 4
WRITE = 2
SEARCH = 1

_HEADER = (2).to_bytes(4, "little")
_ENTRY = Struct("<HHI")  # tag, permissions, ID
_NO_ID = 0xFFFFFFFF


class _Tag(IntEnum):
    OWNER = 0x01
    USER = 0x02
    OWNING_GROUP = 0x04
    GROUP = 0x08
    MASK = 0x10
    OTHER = 0x20


type _Entries = dict[tuple[int, int], int]
_MASKED_TAGS = _Tag.USER, _Tag.OWNING_GROUP, _Tag.GROUP


def get_user_permissions(acl: bytes, mode: int, uid: int) -> int:
    """Return the effective permissions of the entry for ``uid``, or 0. ``acl`` is empty if the file has none."""
    return _decode(acl, mode).get((_Tag.USER, uid), 0)


def set_user_permissions(acl: bytes, mode: int, uid: int, permissions: int) -> bytes:
    """Return the ACL in which ``uid`` has ``permissions``, or no entry if they are 0. No other user gains any."""
    entries = _decode(acl, mode)
    entries.pop((_Tag.USER, uid), None)
    if permissions:
        entries[_Tag.USER, uid] = permissions
    return _encode(entries)


def get_group_permissions(acl: bytes, mode: int) -> int:
    """Return the effective permissions of the owning group. With an ACL, the mode has the mask in their place."""
    return _decode(acl, mode)[_Tag.OWNING_GROUP, _NO_ID]


def remove_unnamed_users(acl: bytes, mode: int, *, keeps_group: bool) -> bytes:
    """Return the ACL in which only the owner, the named entries and possibly the owning group have permissions."""
    entries = _decode(acl, mode)
    entries[_Tag.OTHER, _NO_ID] = 0
    if not keeps_group:
        entries[_Tag.OWNING_GROUP, _NO_ID] = 0
    return _encode(entries)


def _encode(entries: _Entries) -> bytes:
    # Named entries require a mask. A wider one grants nothing new, because _decode has applied the old one to each.
    if any(tag in (_Tag.USER, _Tag.GROUP) for tag, _ in entries):
        mask = 0
        for (tag, _), each in entries.items():
            mask |= each if tag in _MASKED_TAGS else 0
        entries[_Tag.MASK, _NO_ID] = mask
    return _HEADER + b"".join(_ENTRY.pack(tag, each, number) for (tag, number), each in sorted(entries.items()))


def _decode(acl: bytes, mode: int) -> _Entries:
    """Return the effective permissions by tag and ID, without the mask."""
    if not acl:
        shifts = {_Tag.OWNER: 6, _Tag.OWNING_GROUP: 3, _Tag.OTHER: 0}
        return {(tag, _NO_ID): mode >> shift & 0o7 for tag, shift in shifts.items()}
    entries = {(tag, number): each for tag, each, number in _ENTRY.iter_unpack(acl[len(_HEADER) :])}
    mask = entries.pop((_Tag.MASK, _NO_ID), 0o7)
    return {key: each & mask if key[0] in _MASKED_TAGS else each for key, each in entries.items()}
