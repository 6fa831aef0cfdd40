"""The Secret type, which keeps its value out of logs, and validation of secrets and their files."""

import base64
import hmac
import re
import struct
from collections.abc import Collection
from dataclasses import dataclass, field

from storage_model.errors import UserError
from storage_model.options.text import decode_text
from storage_model.shell import format_command

MIN_SECRET_BYTES = 12
"""96 bits. A shorter CHAP secret is too weak without IPsec (RFC 7143 §9.2.1)."""
MAX_SECRET_BYTES = 255
_BYTE_ORDER_MARKS = b"\xef\xbb\xbf", b"\xff\xfe", b"\xfe\xff"

# The extended attribute system.posix_acl_access (linux/posix_acl_xattr.h): a version, then tag, permissions and ID.
_ACL_HEADER = struct.pack("<I", 2)
_ACL_ENTRY = struct.Struct("<HHI")
_ACL_USER = 0x02
_ACL_GROUP_OBJ = 0x04
_ACL_GROUP = 0x08


class Secret:
    """A secret byte string (``value``). repr, str and format hide it, so it cannot leak into logs or tracebacks."""

    __slots__ = ("value",)

    def __init__(self, value: bytes) -> None:
        self.value = value

    def __repr__(self) -> str:
        return "Secret(hidden)"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Secret) and self.value == other.value

    def __hash__(self) -> int:
        return hash(self.value)

    def __reduce__(self) -> tuple[object, ...]:
        raise TypeError("a Secret cannot be pickled or copied")


@dataclass(frozen=True, slots=True)
class SecretSource:
    """The file or environment variable that holds a secret, or else its ``value``.

    ``key_label`` is the configuration key or command-line option that names the file or variable. Error messages show
    the label, then ``separator``, then the name. That gives ``KEY: FILE`` for a key, and the typed form for an option.
    """

    file: str | None = None
    variable: str | None = None
    key_label: str = field(default="", compare=False)
    separator: str = field(default=": ", compare=False)
    value: Secret | None = None

    @property
    def location(self) -> str:
        """The key label and the file or variable name, as a prefix for error messages."""
        if self.value is not None:
            return self.key_label
        return f"{self.key_label}{self.separator}{self.file if self.variable is None else self.variable}"


def decode_secret_file(data: bytes, where: str) -> bytes:
    """Return a secret file's content in UTF-8 if it has a byte order mark, and otherwise unchanged.

    Raises UserError, prefixed with ``where``, if the content is not in the encoding that the mark names.
    """
    try:
        return decode_text(data).encode() if data.startswith(_BYTE_ORDER_MARKS) else data
    except UnicodeDecodeError:
        problem = f"{where}: starts with a byte order mark, but is not text in that encoding"
        raise UserError(problem, fix="save the secret as UTF-8, or choose another one") from None


def trim_token(data: bytes, where: str) -> bytes:
    """Return an HTTP token or password without the white space around it. Raises UserError if it has several lines."""
    text = data.decode(errors="surrogateescape").strip()
    if "\n" in text or "\r" in text:
        raise UserError(f"{where}: the token has more than one line", fix="delete all other lines")
    return text.encode(errors="surrogateescape")


def make_secret(data: bytes, where: str, what: str = "CHAP secret", minimum: int = MIN_SECRET_BYTES) -> Secret:
    """Strip the final line ending from ``data`` and return it as a Secret.

    Raises UserError, prefixed with ``where``, if the length is out of range.
    """
    value = data.removesuffix(b"\n").removesuffix(b"\r")
    if not minimum <= len(value) <= MAX_SECRET_BYTES:
        raise UserError(
            f"{where}: a {what} must have {minimum} to {MAX_SECRET_BYTES} bytes (at least {minimum * 8} bits),"
            f" this one has {len(value)}",
            fix="openssl rand -hex 8 prints a suitable one",
        )
    return Secret(value)


def check_new_secret(text: str, what: str) -> None:
    """Raise UserError unless ``text`` is printable, apart from a final line ending.

    Only the commands that set a secret check this, so that an existing one still loads.
    """
    if not text.removesuffix("\n").removesuffix("\r").isprintable():
        raise UserError(f"{what} has a control character", fix="give one line of printable text")


def has_token(authorization: str, token: Secret) -> bool:
    """Return whether an HTTP Authorization header has ``token``, as a bearer token or any user's Basic password."""
    scheme, _, given = authorization.partition(" ")
    if scheme.lower() == "basic":
        try:
            given = base64.b64decode(given).decode().partition(":")[2]
        except ValueError:
            return False
    return hmac.compare_digest(given.strip().encode(errors="replace"), token.value)


def is_env_var_name(text: str) -> bool:
    """Return whether ``text`` is a valid environment variable name. Invalid text may be a misplaced secret."""
    return re.fullmatch(r"[A-Za-z_][A-Za-z0-9_]{0,254}", text) is not None


def check_secret_file(
    *, permissions: int, path: str, where: str, acl: bytes = b"", trusted_uids: Collection[int] = ()
) -> None:
    """Raise UserError unless only the file's owner and ``trusted_uids`` have access to it.

    ``permissions`` are the mode bits from stat. ``acl`` is the file's POSIX access ACL, or empty if it has none.
    """
    if permissions & 0o007 or (permissions >> 3) & _group_class_permissions(acl, trusted_uids):
        raise UserError(f"{where}: {path} is accessible to other users", fix=format_command("chmod 600 {}", path))


def _group_class_permissions(acl: bytes, trusted_uids: Collection[int]) -> int:
    """Return the rwx bits that a POSIX ACL grants to groups and to untrusted users, ignoring the ACL's mask.

    The mode bits alone can mislead: if a file has an ACL, the group bits of its mode show the mask (acl(5)). For
    example, a systemd credential has mode 0440, although only root and the service's user can read it. If the ACL is
    missing or invalid, the result is 0o7, so that the group bits of the mode decide.
    """
    entries = acl[len(_ACL_HEADER) :]
    if not acl.startswith(_ACL_HEADER) or not entries or len(entries) % _ACL_ENTRY.size:
        return 0o7

    granted = 0
    for tag, bits, uid in _ACL_ENTRY.iter_unpack(entries):
        if tag in (_ACL_GROUP_OBJ, _ACL_GROUP) or (tag == _ACL_USER and uid not in trusted_uids):
            granted |= bits
    return granted & 0o7
