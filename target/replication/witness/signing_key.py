"""An array's Ed25519 key, with which it signs its records at the witness. [IO]

The array's identity is a digest of the public key, and each record contains that key. The identity that the peer stores
at the first connection is therefore all that it needs to verify a record. No secret is shared or sent, so a replaced
array cannot sign for its successor, and the certificates of the link can change independently.
"""

from base64 import b64decode, b64encode
from collections.abc import Collection
from functools import lru_cache
from hashlib import sha256

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

_PUBLIC_KEY_BYTES = 32
_IDENTITY_DIGITS = 32
_MAX_CACHED_RECORDS = 1024
"""Polls read the same records again and again: a few for the array, and one for each group."""
_MAX_CACHED_LENGTH = 1024


class SigningKey:
    """The ``Signer`` that is derived from an array's random ``secret``."""

    def __init__(self, secret: bytes) -> None:
        self._private_key = Ed25519PrivateKey.from_private_bytes(sha256(b"signing key " + secret).digest())
        self._public_key = self._private_key.public_key().public_bytes_raw()
        self.identity = _derive_identity(self._public_key)

    def sign(self, key: str, text: str) -> str:
        """Return ``text``, followed by a space, the public key and a signature that is valid only under ``key``."""
        signature = self._private_key.sign(_encode_message(key, text))
        return f"{text} {b64encode(self._public_key + signature).decode()}"

    def verify(self, key: str, value: str, identities: Collection[str]) -> str | None:
        """Return the text of ``value`` if one of the arrays ``identities`` has signed it for ``key``, or else None."""
        find_author = _find_author if len(value) > _MAX_CACHED_LENGTH else _find_author_cached
        return value.rpartition(" ")[0] if find_author(key, value) in identities else None


def _find_author(key: str, value: str) -> str | None:
    """Return the identity of the array that has signed ``value`` for ``key``, or None if the signature is invalid."""
    text, _, suffix = value.rpartition(" ")
    try:
        proof = b64decode(suffix, validate=True)
        public_key = proof[:_PUBLIC_KEY_BYTES]
        Ed25519PublicKey.from_public_bytes(public_key).verify(proof[_PUBLIC_KEY_BYTES:], _encode_message(key, text))
    except InvalidSignature, ValueError:
        return None
    return _derive_identity(public_key)


_find_author_cached = lru_cache(_MAX_CACHED_RECORDS)(_find_author)


def _derive_identity(public_key: bytes) -> str:
    return sha256(public_key).hexdigest()[:_IDENTITY_DIGITS]


def _encode_message(key: str, text: str) -> bytes:
    return f"{len(key)} {key} {text}".encode()
