"""A secret: its bytes, hidden from every text that is made of it, and the rules for where it may come from."""

import re
import shlex
import struct
from collections.abc import Collection
from dataclasses import dataclass, field

from storage_model.errors import UserError

MIN_SECRET_BYTES = 12
"""96 bits: a shorter one is too weak without IPsec (RFC 7143 §9.2.1)."""
MAX_SECRET_BYTES = 255

# The extended attribute system.posix_acl_access (linux/posix_acl_xattr.h): a version, then tag, permissions and ID.
_ACL_HEADER = struct.pack("<I", 2)
_ACL_ENTRY = struct.Struct("<HHI")
_ACL_USER, _ACL_GROUP_OBJ, _ACL_GROUP = 0x02, 0x04, 0x08


class Secret:
    """``value`` are the bytes; repr, str and format never show them, so that no log line or traceback can."""

    __slots__ = ("value",)

    def __init__(self, value: bytes) -> None:
        self.value = value

    def __repr__(self) -> str:
        return "Secret(hidden)"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Secret) and self.value == other.value

    def __hash__(self) -> int:
        return hash(self.value)

    def __reduce__(self) -> "tuple[object, ...]":
        raise TypeError("a secret is not written anywhere")


@dataclass(frozen=True, slots=True)
class SecretSource:
    """Where a secret is: in a file, or in a variable of the environment. ``where`` is the key or option that says so.

    ``separator`` stands between the two in an error: a key is ``KEY: FILE``, an option may be as it was typed.
    """

    file: str | None = None
    variable: str | None = None
    key_label: str = field(default="", compare=False)
    separator: str = field(default=": ", compare=False)

    @property
    def location(self) -> str:
        """The file or the variable, for an error about what is in it."""
        return f"{self.key_label}{self.separator}{self.file if self.variable is None else self.variable}"


def make_secret(data: bytes, where: str, what: str = "CHAP secret", minimum: int = MIN_SECRET_BYTES) -> Secret:
    """What a file or a variable holds, without its last line end. ``where`` names it in the UserError."""
    value = data.removesuffix(b"\n").removesuffix(b"\r")
    if not minimum <= len(value) <= MAX_SECRET_BYTES:
        raise UserError(
            f"{where}: a {what} has {minimum} to {MAX_SECRET_BYTES} bytes (at least {minimum * 8} bits),"
            f" this one has {len(value)}"
        )
    return Secret(value)


def is_env_var_name(text: str) -> bool:
    """Whether an environment variable can have this name. If not, it may be the secret itself, in the wrong place."""
    return re.fullmatch(r"[A-Za-z_][A-Za-z0-9_]{0,254}", text) is not None


def check_secret_file(
    *, regular: bool, permissions: int, path: str, where: str, acl: bytes = b"", trusted_uids: Collection[int] = ()
) -> None:
    """Raise UserError unless only the file's owner and ``trusted_uids`` have access to it.

    ``permissions`` are the mode bits from stat. ``acl`` is the file's POSIX access ACL, or empty if it has none.
    """
    if not regular:
        raise UserError(f"{where}: {path} is not a regular file")
    if permissions & 0o007 or (permissions >> 3) & _group_class_permissions(acl, trusted_uids):
        raise UserError(f"{where}: {path} is open to others than its owner: chmod 600 {shlex.quote(path)}")


def _group_class_permissions(acl: bytes, trusted_uids: Collection[int]) -> int:
    """Return the rwx bits that the ACL grants to any group or untrusted user, before its mask applies.

    If a file has an ACL, the group bits of its mode are that mask (acl(5)). A systemd credential therefore shows mode
    0440, although only root and the service's user can read it. Without a valid ACL the group bits count in full.
    """
    entries = acl[len(_ACL_HEADER) :]
    if not acl.startswith(_ACL_HEADER) or not entries or len(entries) % _ACL_ENTRY.size:
        return 0o7
    granted = 0
    for tag, bits, uid in _ACL_ENTRY.iter_unpack(entries):
        if tag in (_ACL_GROUP_OBJ, _ACL_GROUP) or (tag == _ACL_USER and uid not in trusted_uids):
            granted |= bits
    return granted & 0o7
