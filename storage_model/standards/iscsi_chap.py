"""CHAP in iSCSI login text (RFC 7143 §12.1.3, RFC 1994): algorithms, responses, and binary values as text (§6.1)."""

import hashlib
from binascii import Error, a2b_base64
from collections.abc import Callable
from contextlib import suppress
from enum import IntEnum
from typing import Any

from storage_model.options.secret import Secret
from storage_model.standards.iscsi_text import parse_number

MAX_BINARY_BYTES = 1024  # §12.1.3, of the decoded value
MAX_NAME_BYTES = 255
CHAP_KEYS = ("CHAP_A", "CHAP_I", "CHAP_C", "CHAP_N", "CHAP_R")

_HEX_DIGITS = frozenset("0123456789abcdefABCDEF")
_TOO_LONG = f"longer than {MAX_BINARY_BYTES} bytes"


class ChapAlgorithm(IntEnum):
    """The numbers of CHAP_A (RFC 7143 §12.1.3; IANA, PPP authentication algorithms)."""

    MD5 = 5
    SHA1 = 6
    SHA256 = 7
    SHA3_256 = 8


_HASHES: dict[ChapAlgorithm, Callable[[bytes], Any]] = {
    ChapAlgorithm.MD5: hashlib.md5,
    ChapAlgorithm.SHA1: hashlib.sha1,
    ChapAlgorithm.SHA256: hashlib.sha256,
    ChapAlgorithm.SHA3_256: hashlib.sha3_256,
}


def chap_response(algorithm: ChapAlgorithm, identifier: int, secret: Secret, challenge: bytes) -> bytes:
    """Return the CHAP response: the hash of identifier, secret and challenge (RFC 1994 §4.1)."""
    digest: bytes = _HASHES[algorithm](bytes((identifier,)) + secret.value + challenge).digest()
    return digest


def challenge_length(algorithm: ChapAlgorithm) -> int:
    """Return the challenge length in bytes, which equals the digest size. Older initiators reject more for MD5."""
    return len(chap_response(algorithm, 0, Secret(b""), b""))


def choose_algorithm(offered: str) -> ChapAlgorithm | None:
    """Return the first supported algorithm of a CHAP_A list, in the offered order (§6.2.1), or None."""
    for text in offered.split(","):
        with suppress(ValueError):
            return ChapAlgorithm(parse_number(text))
    return None


def decode_identifier(text: str) -> int:
    """Parse CHAP_I, a number from 0 to 255 (RFC 1994 §4.1). Raises ``ValueError``."""
    try:
        number = parse_number(text)
    except ValueError:
        number = -1
    if not 0 <= number <= 255:
        raise ValueError("not a number from 0 to 255")
    return number


def encode_binary(value: bytes) -> str:
    """Encode a binary value in hexadecimal, which every initiator accepts."""
    return "0x" + value.hex()


def decode_binary(text: str) -> bytes:
    """Decode a binary value: ``0x`` followed by hexadecimal digits, or ``0b`` followed by base64 (§6.1).

    An odd number of hexadecimal digits has an implicit leading zero. Raises ``ValueError`` for malformed, empty or
    oversized values, with a message that follows "the value is". The length is checked before decoding; a missing check
    caused a buffer overflow in the Linux target (CVE-2018-14633).
    """
    prefix = text[:2]
    digits = text[2:]
    if prefix not in ("0x", "0X", "0b", "0B") or not digits:
        raise ValueError("neither 0x with hexadecimal digits nor 0b with base64")
    if len(digits) > 2 * MAX_BINARY_BYTES:
        raise ValueError(_TOO_LONG)

    value = _decode_hexadecimal(digits) if prefix in ("0x", "0X") else _decode_base64(digits)
    if len(value) > MAX_BINARY_BYTES:  # base64 is denser than the limit on the digits assumes
        raise ValueError(_TOO_LONG)
    return value


def _decode_hexadecimal(digits: str) -> bytes:
    if not _HEX_DIGITS.issuperset(digits):  # bytes.fromhex alone would take spaces
        raise ValueError("not hexadecimal")
    return bytes.fromhex("0" * (len(digits) % 2) + digits)


def _decode_base64(digits: str) -> bytes:
    with suppress(Error, UnicodeEncodeError):
        if value := a2b_base64(digits.encode("ascii"), strict_mode=True):
            return value
    raise ValueError("not base64 with the padding of RFC 4648")
