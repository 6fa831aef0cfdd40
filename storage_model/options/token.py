"""The tokens for a join, a witness, a vault and a shim.

A token is one word with all that a command needs to connect: an address, the identity of the server, and a secret.
"""

import base64
import re
import struct
import zlib
from contextlib import suppress
from dataclasses import dataclass, field
from hashlib import sha256
from ipaddress import ip_address
from typing import ClassVar, Self

from storage_model.errors import UserError
from storage_model.formats import decode_json, encode_json
from storage_model.options.address import Address
from storage_model.quoting import quote
from storage_model.shell import format_command

LIFETIME_SECONDS = 24 * 3600
SECRET_BYTES = 12
_FINGERPRINT_BYTES = 16
_PREFIX = "pv1"
_HEADER = struct.Struct(f">?5sI{_FINGERPRINT_BYTES}s{SECRET_BYTES}sHH")
"""is_replacement, serial, expires_at, fingerprint, secret, port, length of the site name. Name and host follow.
A target name follows the site name, after a space."""
SERVICE_SECRET_BYTES = 16
_WITNESS_PREFIX = "pw1"
_SERVICE_HEADER = struct.Struct(f">{_FINGERPRINT_BYTES}s{SERVICE_SECRET_BYTES}sH")
"""fingerprint, secret, port. The host follows."""
_VAULT_PREFIX = "pb1"
_SHIM_PREFIX = "ps1"
_KINDS = {_PREFIX: "join", _WITNESS_PREFIX: "witness", _VAULT_PREFIX: "vault", _SHIM_PREFIX: "shim"}
API_TOKEN_PREFIX = "pa1"  # noqa: S105 - not a secret
_ANY_TOKEN = re.compile(f"{API_TOKEN_PREFIX}[0-9a-f]{{16,}}|(?:{'|'.join(_KINDS)})[a-z2-7]{{32,}}", re.IGNORECASE)
"""A token of any kind, or enough of its start to matter, because messages truncate long values."""
_MAX_SHIM_TOKEN_BYTES = 16 << 10
_CHECKSUM_BYTES = 3
_HOST_NAME = 0
"""The first byte of the host field if a name follows. Otherwise it is the IP version, and the address follows."""


@dataclass(frozen=True, slots=True)
class JoinToken:
    """An invitation from the site ``issuer``, whose link port is at ``address``, to become the array ``serial``."""

    issuer: str
    address: Address
    fingerprint: bytes
    serial: str
    expires_at: int
    """Seconds since the epoch."""
    is_replacement: bool
    secret: bytes = field(repr=False)
    target_name: str = ""
    """The iSCSI target name of both sites, or "" if each has its own."""

    def encode(self) -> str:
        """Return the token as one word of lower-case letters and digits."""
        name = f"{self.issuer} {self.target_name}".strip().encode()
        serial = int(self.serial).to_bytes(5, "big")
        values = self.is_replacement, serial, self.expires_at, self.fingerprint, self.secret, self.address.port
        return _encode_word(_PREFIX, _HEADER.pack(*values, len(name)) + name + _encode_host(self.address.host))

    @classmethod
    def decode(cls, text: str) -> JoinToken:
        """Parse a token, ignoring case and white space. Raises UserError, which does not repeat the token."""
        word = "".join(text.lower().split())
        if word.startswith(_WITNESS_PREFIX):
            raise UserError(
                "this is a witness token, not a join token", fix="pairvol site token prints one at the first site"
            )

        try:
            data = _decode_word(_PREFIX, word)
            is_replacement, serial, expires_at, fingerprint, secret, port, names_length = _HEADER.unpack_from(data)
            host_start = _HEADER.size + names_length
            issuer, _, target = data[_HEADER.size : host_start].decode().partition(" ")
            host = _decode_host(data[host_start:])
            number = str(int.from_bytes(serial, "big"))

            token = cls(issuer, Address(host, port), fingerprint, number, expires_at, is_replacement, secret, target)
            if token.encode() == word:  # verifies the prefix and the checksum
                return token
        except ValueError, IndexError, struct.error:
            pass

        raise UserError(
            _describe_invalid(word, _PREFIX),
            fix=f"copy the whole word that starts with {_PREFIX} from the output of pairvol init, pairvol site token or"
            " pairvol site replace",
        )


@dataclass(frozen=True, slots=True)
class _ServiceToken:
    """The access to the service at ``address``. It can be used any number of times, and does not expire."""

    _prefix: ClassVar[str]
    address: Address
    fingerprint: bytes
    secret: bytes = field(repr=False)

    def encode(self) -> str:
        """Return the token as one word of lower-case letters and digits."""
        header = _SERVICE_HEADER.pack(self.fingerprint, self.secret, self.address.port)
        return _encode_word(self._prefix, header + _encode_host(self.address.host))

    @classmethod
    def _parse(cls, word: str) -> Self | None:
        with suppress(ValueError, IndexError, struct.error):
            data = _decode_word(cls._prefix, word)
            fingerprint, secret, port = _SERVICE_HEADER.unpack_from(data)
            token = cls(Address(_decode_host(data[_SERVICE_HEADER.size :]), port), fingerprint, secret)
            if token.encode() == word:  # verifies the prefix and the checksum
                return token
        return None


class VaultToken(_ServiceToken):
    """The right to add and read the recovery points of a vault."""

    _prefix = _VAULT_PREFIX

    @classmethod
    def decode(cls, text: str) -> VaultToken:
        """Parse a token, ignoring case and white space. Raises UserError, which does not repeat the token."""
        if token := cls._parse(word := "".join(text.lower().split())):
            return token
        raise UserError(
            _describe_invalid(word, cls._prefix),
            fix=f"run pairvol backup vault at the vault, and copy the whole word that starts with {cls._prefix}",
        )


class WitnessToken(_ServiceToken):
    """The access to the built-in witness."""

    _prefix = _WITNESS_PREFIX

    @property
    def url(self) -> str:
        return f"https://{self.address}"

    @property
    def password(self) -> str:
        return self.secret.hex()

    @classmethod
    def decode(cls, text: str) -> WitnessToken:
        """Parse a token, ignoring case and white space. Raises UserError, which does not repeat the token."""
        if token := cls._parse(word := "".join(text.lower().split())):
            return token
        if "." in word or ":" in word:
            problem = f"{quote(text.rpartition('@')[2])} is neither a witness token nor an http or https URL of etcd"
        else:
            problem = _describe_invalid(word, cls._prefix)
        fix = f"run pairvol witness token at the witness, and copy the whole word that starts with {_WITNESS_PREFIX}"
        raise UserError(problem, fix=fix)


@dataclass(frozen=True, slots=True)
class ShimToken:
    """The settings of the shim of the initiator ``host``: the array at its site, and the host's own CHAP accounts."""

    host: str
    array: Address
    target_name: str
    accounts: tuple[tuple[str, str], ...] = field(repr=False)
    """(user, secret) for CHAP and then for mutual CHAP, as far as the host uses them."""

    def encode(self) -> str:
        """Return the token as one word of lower-case letters and digits."""
        fields = [self.host, self.array, self.target_name, self.accounts]
        return _encode_word(_SHIM_PREFIX, zlib.compress(encode_json(fields)))  # the names repeat each other

    @classmethod
    def decode(cls, text: str) -> ShimToken:
        """Parse a token, ignoring case and white space. Raises UserError, which does not repeat the token."""
        word = "".join(text.lower().split())
        with suppress(ValueError, zlib.error):
            data = _decode_word(_SHIM_PREFIX, word)
            if _encode_word(_SHIM_PREFIX, data) == word:  # verifies the prefix and the checksum
                fields = zlib.decompressobj().decompress(data, _MAX_SHIM_TOKEN_BYTES)
                return cls(*decode_json(tuple[str, Address, str, tuple[tuple[str, str], ...]], fields))
        raise UserError(
            _describe_invalid(word, _SHIM_PREFIX),
            fix=f"run pairvol host add IQN at an array, and copy the whole word that starts with {_SHIM_PREFIX}",
        )


def redact_tokens(text: str) -> str:
    """Return ``text`` with a placeholder for each word that has the format of a token, including an API token."""
    return _ANY_TOKEN.sub("[token]", text)


def renewal_hint(issuer: str, peer: str) -> str:
    """Return the instruction for getting a new token. ``peer`` is the issuer's second site, or "" if it has none."""
    if not peer:
        return f"for a new token, run at {issuer}: pairvol site token"
    command = format_command("pairvol site replace {}", peer)
    return (
        f"{issuer} already has its second site, {peer}, and cannot have a third; run pairvol serve at {peer}; only"
        f" if {peer} is lost, get a new token at {issuer} with {command}"
    )


def certificate_fingerprint(der: bytes) -> bytes:
    """Return the truncated SHA-256 of a certificate. Forging it takes a second preimage of 128 bits."""
    return sha256(der).digest()[:_FINGERPRINT_BYTES]


def _describe_invalid(word: str, prefix: str) -> str:
    """Return the problem of a ``word`` that is not a valid token of the kind that has ``prefix``."""
    expected = _KINDS[prefix]
    found = _KINDS.get(word[: len(prefix)], expected)
    if found != expected:
        return f"this is a {found} token, not a {expected} token"
    return f"the {expected} token is mistyped or incomplete"


def _encode_word(prefix: str, data: bytes) -> str:
    checksum = zlib.crc32(data).to_bytes(4, "big")[:_CHECKSUM_BYTES]
    return prefix + base64.b32encode(data + checksum).decode().rstrip("=").lower()


def _decode_word(prefix: str, word: str) -> bytes:
    """Return the data of a token, without verifying its prefix and checksum. Raises ValueError."""
    digits = word.removeprefix(prefix).upper()
    return base64.b32decode(digits + "=" * (-len(digits) % 8))[:-_CHECKSUM_BYTES]


def _encode_host(host: str) -> bytes:
    try:
        address = ip_address(host)
    except ValueError:
        return bytes([_HOST_NAME]) + host.encode()
    return bytes([address.version]) + address.packed


def _decode_host(data: bytes) -> str:
    return data[1:].decode() if data[0] == _HOST_NAME else str(ip_address(data[1:]))
