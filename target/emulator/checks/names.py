"""The syntax of iSCSI names (RFC 7143 §4.2.7) and key names (§6.1), with a description of the first mistake."""

import re

from storage_model.nexus import MAX_NAME_BYTES, is_valid_name_length, normalise_name
from storage_model.standards.iscsi_text import KEYS

ISER_KEYS = (
    "RDMAExtensions",
    "TargetRecvDataSegmentLength",
    "InitiatorRecvDataSegmentLength",
    "MaxOutstandingUnexpectedPDUs",
    "MaxAHSLength",
    "TaggedBufferForSolicitedDataOnly",
    "iSERHelloRequired",
)
"""The keys of RFC 7145 §6. An initiator may offer them over TCP, and the target answers NotUnderstood."""
_NAME_FORMS = {
    "iqn.": (r"\d{4}-\d\d\..+", "a date and a domain, as in iqn.2026-11.org.example"),
    "eui.": ("[0-9a-fA-F]{16}", "16 hexadecimal digits"),
    "naa.": ("([0-9a-fA-F]{16}){1,2}", "16 or 32 hexadecimal digits"),
}
"""The pattern that follows each type designator, and its description."""
_NOT_IN_IQN = re.compile(r"[^a-z0-9.:\x80-\U0010ffff-]")
_NOT_IN_KEY = re.compile(r"[^\w.+@-]")


def find_name_mistake(name: str) -> str | None:
    """Return the rest of a sentence that explains why ``name`` is no iSCSI name, or None if it is valid."""
    if not is_valid_name_length(name):
        return f"is longer than {MAX_NAME_BYTES} bytes"

    designator = name[:4]
    if designator not in _NAME_FORMS:
        return "does not start with iqn., eui. or naa. in lower case"
    if designator == "iqn." and (found := _NOT_IN_IQN.search(name)):
        return f"has the character {found[0]!r}; use only lower-case letters, digits, '-', '.' and ':'"

    pattern, description = _NAME_FORMS[designator]
    if not re.fullmatch(pattern, name[4:]):
        return f"must continue after {designator} with {description}"
    if not name.isascii() and name != normalise_name(name):
        return "has a non-ASCII character that is not normalized to lower case and NFKC"
    return None


def find_key_mistake(key: str) -> str | None:
    """Return the rest of a sentence about an invalid key, or None. It omits the key, which could be misframed CHAP."""
    if key in KEYS or key in ISER_KEYS:
        return None
    if not key[0].isupper():
        return f"starts with {key[0]!r} instead of a capital letter"
    if found := _NOT_IN_KEY.search(key.removeprefix("X#")):
        return f"has the character {found[0]!r}"
    return None
