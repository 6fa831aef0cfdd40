"""Text segments and key negotiation, driven by a table with one rule per key (RFC 7143 §6, §13)."""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import Enum, Flag, auto
from itertools import islice

from storage_model.errors import RemoteProtocolError
from storage_model.standards.iscsi_codes import LoginStatus
from storage_model.volume import Buffer

NONE = "None"
REJECT = "Reject"
NOT_UNDERSTOOD = "NotUnderstood"
IRRELEVANT = "Irrelevant"
"""Never sent by pairvol, even in discovery sessions, because some initiators (uiscsi) parse it as a value."""
YES = "Yes"
NO = "No"
RESERVED_VALUES = (REJECT, NOT_UNDERSTOOD, IRRELEVANT)

MAX_KEY_LENGTH = 63  # §6.1
MAX_PADDING_BYTES = 128  # pairvol's limit on NULs that end no pair; a PDU's padding has at most three
MAX_PAIRS = 128  # pairvol's limit; the standard defines fewer than forty keys


class NegotiationRule(Enum):
    """The rule that derives a key's negotiated value from the initiator's and the target's values (§6.2)."""

    LIST = auto()  # the first of the offered values that the responder supports
    MINIMUM = auto()
    MAXIMUM = auto()
    AND = auto()
    OR = auto()
    DECLARATIVE = auto()  # no answer
    OBSOLETE = auto()  # answered Reject (§13.25)


class Use(Flag):
    """The phases in which a key may appear (§13: IO, LO, FFPO)."""

    LOGIN = auto()
    FULL_FEATURE = auto()


_LOGIN = Use.LOGIN
_BOTH = Use.LOGIN | Use.FULL_FEATURE


@dataclass(frozen=True, slots=True)
class KeyRule:
    """One row of §13. ``minimum`` and ``maximum`` bound numeric keys; ``values`` are those that a LIST key may have."""

    kind: NegotiationRule
    default: str | None
    use: Use
    minimum: int = 0
    maximum: int = 0
    values: tuple[str, ...] = ()

    @property
    def numeric(self) -> bool:
        return self.maximum > 0


_DIGESTS = ("CRC32C", NONE)
_TASK_REPORTING = ("RFC3720", "ResponseFence", "FastAbort")
_LENGTH = (512, (1 << 24) - 1)

KEYS: Mapping[str, KeyRule] = {
    "AuthMethod": KeyRule(NegotiationRule.LIST, NONE, _LOGIN, values=("CHAP", "SRP", "KRB5", NONE)),
    "HeaderDigest": KeyRule(NegotiationRule.LIST, NONE, _LOGIN, values=_DIGESTS),
    "DataDigest": KeyRule(NegotiationRule.LIST, NONE, _LOGIN, values=_DIGESTS),
    "MaxConnections": KeyRule(NegotiationRule.MINIMUM, "1", _LOGIN, 1, 65535),
    "SendTargets": KeyRule(NegotiationRule.DECLARATIVE, None, Use.FULL_FEATURE),
    "TargetName": KeyRule(NegotiationRule.DECLARATIVE, None, _BOTH),
    "InitiatorName": KeyRule(NegotiationRule.DECLARATIVE, None, _LOGIN),
    "TargetAlias": KeyRule(NegotiationRule.DECLARATIVE, None, _BOTH),
    "InitiatorAlias": KeyRule(NegotiationRule.DECLARATIVE, None, _BOTH),
    "TargetAddress": KeyRule(NegotiationRule.DECLARATIVE, None, _BOTH),
    "TargetPortalGroupTag": KeyRule(NegotiationRule.DECLARATIVE, None, _LOGIN),
    "InitialR2T": KeyRule(NegotiationRule.OR, YES, _LOGIN),
    "ImmediateData": KeyRule(NegotiationRule.AND, YES, _LOGIN),
    "MaxRecvDataSegmentLength": KeyRule(NegotiationRule.DECLARATIVE, "8192", _BOTH, *_LENGTH),
    "MaxBurstLength": KeyRule(NegotiationRule.MINIMUM, "262144", _LOGIN, *_LENGTH),
    "FirstBurstLength": KeyRule(NegotiationRule.MINIMUM, "65536", _LOGIN, *_LENGTH),
    "DefaultTime2Wait": KeyRule(NegotiationRule.MAXIMUM, "2", _LOGIN, 0, 3600),
    "DefaultTime2Retain": KeyRule(NegotiationRule.MINIMUM, "20", _LOGIN, 0, 3600),
    "MaxOutstandingR2T": KeyRule(NegotiationRule.MINIMUM, "1", _LOGIN, 1, 65535),
    "DataPDUInOrder": KeyRule(NegotiationRule.OR, YES, _LOGIN),
    "DataSequenceInOrder": KeyRule(NegotiationRule.OR, YES, _LOGIN),
    "ErrorRecoveryLevel": KeyRule(NegotiationRule.MINIMUM, "0", _LOGIN, 0, 2),
    "SessionType": KeyRule(NegotiationRule.DECLARATIVE, "Normal", _LOGIN),
    "TaskReporting": KeyRule(NegotiationRule.LIST, "RFC3720", _LOGIN, values=_TASK_REPORTING),
    "iSCSIProtocolLevel": KeyRule(NegotiationRule.MINIMUM, "1", _LOGIN, 0, 31),  # RFC 7144 §7.1.1
    "IFMarker": KeyRule(
        NegotiationRule.AND, NO, _LOGIN
    ),  # obsolete too, but No is a permitted answer, and the one peers know
    "OFMarker": KeyRule(NegotiationRule.AND, NO, _LOGIN),
    "IFMarkInt": KeyRule(NegotiationRule.OBSOLETE, None, _LOGIN),
    "OFMarkInt": KeyRule(NegotiationRule.OBSOLETE, None, _LOGIN),
}


def _initiator_error(message: str) -> RemoteProtocolError:
    return RemoteProtocolError(message, LoginStatus.INITIATOR_ERROR)


def parse_pairs(data: Buffer, max_pairs: int = MAX_PAIRS) -> list[tuple[str, str]]:
    """Return the key=value pairs of a complete text segment, in order. Keys may repeat, as in SendTargets.

    Raises ``RemoteProtocolError`` with ``LoginStatus.INITIATOR_ERROR`` for text that violates §6.1. The final NUL may
    be missing, because some initiators rely on the PDU padding for it.
    """
    raw = bytes(data)
    if not raw.strip(b"\0"):
        return []

    try:
        text = raw.decode()  # all at once: NUL and "=" are bytes of their own in UTF-8
    except UnicodeDecodeError:
        text = _decode_without_alias(raw)
    items = [match[0] for match in islice(re.finditer("[^\0]+", text), max_pairs + 1)]
    if len(items) > max_pairs:
        raise _initiator_error(f"more than {max_pairs} keys in one text")

    pairs: list[tuple[str, str]] = []
    for item in items:
        key, equals, value = item.partition("=")
        if not equals or not 1 <= len(key) <= MAX_KEY_LENGTH or not key.isascii():
            raise _initiator_error("text has an item that is not key=value with an ASCII key of 1 to 63 bytes")
        pairs.append((key, value))
    if text.count("\0") > len(pairs) + MAX_PADDING_BYTES:
        raise _initiator_error(f"more than {MAX_PADDING_BYTES} bytes of padding in one text")
    return pairs


def _decode_without_alias(raw: bytes) -> str:
    """Decode login text as UTF-8, leaving out the InitiatorAlias key.

    Some hosts send the alias in a legacy encoding. It is only informative (§13.7), so it must not fail the login.
    """
    items = (item for item in raw.split(b"\0") if not item.startswith(b"InitiatorAlias="))
    try:
        return b"\0".join(items).decode()
    except UnicodeDecodeError:
        raise _initiator_error("text is not UTF-8") from None


def parse_text(data: Buffer) -> dict[str, str]:
    """Parse like :func:`parse_pairs`, but return a dict and reject duplicate keys, as negotiation requires (§6.3).

    Raises RemoteProtocolError.
    """
    pairs = parse_pairs(data)
    parsed = dict(pairs)
    if len(parsed) != len(pairs):
        raise _initiator_error("text contains the same key twice")
    return parsed


def format_text(pairs: Mapping[str, str] | Iterable[tuple[str, str]]) -> bytes:
    """Encode the pairs as NUL-terminated ``key=value`` items."""
    items = pairs.items() if isinstance(pairs, Mapping) else pairs
    return "".join([f"{key}={value}\0" for key, value in items]).encode()


def parse_number(text: str) -> int:
    """Parse a decimal or 0x-prefixed hexadecimal value (§6.1). Raises ``ValueError``."""
    if len(text) > 20:
        raise ValueError("number too long: the limit is 20 characters")
    if text[:2] in ("0x", "0X"):
        return _parse_digits(text[2:], "0123456789abcdefABCDEF", 16)
    return _parse_digits(text, "0123456789", 10)


def _parse_digits(text: str, alphabet: str, base: int) -> int:
    if not text or text.strip(alphabet):  # int() alone would take "1_0" and " 1"
        raise ValueError(f"not a number: {text!r}")
    return int(text, base)


def negotiate(key: str, offered: str, own: str) -> str:
    """Return the responder's reply to ``key=offered``. Unless it is ``Reject``, it is also the negotiated value.

    ``own`` is the responder's value: a number, Yes or No, or a comma-separated list of supported values. The order of
    the offered list takes precedence (§6.2.1). The key must be in ``KEYS`` and must not be declarative.
    """
    kind = KEYS[key].kind
    if kind is NegotiationRule.OBSOLETE:
        return REJECT

    if kind is NegotiationRule.LIST:
        supported = own.split(",")
        return next((value for value in offered.split(",") if value in supported), REJECT)

    if kind is NegotiationRule.AND or kind is NegotiationRule.OR:
        if offered not in (YES, NO):
            return REJECT
        both = (offered, own)
        if kind is NegotiationRule.AND:
            return NO if NO in both else YES
        return YES if YES in both else NO

    number = parse_in_range(key, offered)
    if number is None:
        return REJECT
    choose = min if kind is NegotiationRule.MINIMUM else max
    return str(choose(number, int(own)))


def parse_in_range(key: str, text: str) -> int | None:
    """Parse the value of a numeric key. Return None if it is not a number or is outside the range of the key."""
    rule = KEYS[key]
    try:
        number = parse_number(text)
    except ValueError:
        return None
    return number if rule.minimum <= number <= rule.maximum else None
