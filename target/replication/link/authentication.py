"""Key derivation for mutual authentication of two arrays with a pre-shared key.

Both proofs and both frame keys are derived with HKDF (RFC 5869, HMAC-SHA-256) from the shared key and the handshake
transcript: both HELLOs (nonces, serial numbers, versions), the negotiated version, and the TLS channel binding if any.
This prevents replaying a proof on another connection and tampering with a HELLO. Each direction has its own keys, which
prevents reflection.
"""

import hmac
from dataclasses import dataclass, field
from hashlib import sha256

from storage_model.options.secret import Secret

MIN_KEY_BYTES = 16
"""Minimum length of the shared key. An eavesdropper could brute-force a shorter one offline from a handshake."""


@dataclass(frozen=True, slots=True)
class ConnectionKeys:
    """The authentication proofs and frame MAC keys of one connection, from the viewpoint of one end."""

    proof: bytes = field(repr=False)
    expected_proof: bytes = field(repr=False)
    send_key: bytes = field(repr=False)
    receive_key: bytes = field(repr=False)


def derive_connection_keys(
    key: Secret, local_hello: bytes, peer_hello: bytes, *, is_dialer: bool, version: int, binding: bytes
) -> ConnectionKeys:
    """Derive one connection's keys from both HELLO payloads. ``is_dialer`` is true on the array that connects."""
    hellos = (local_hello, peer_hello) if is_dialer else (peer_hello, local_hello)
    parts = (version.to_bytes(4, "big"), binding, *hellos)
    transcript = sha256(b"".join(len(part).to_bytes(8, "big") + part for part in parts)).digest()
    extracted = hmac.digest(b"pairvol remote-copy link key", key.value, "sha256")

    def expand(role: bytes, purpose: bytes) -> bytes:
        return hmac.digest(extracted, b"pairvol link, " + role + purpose + transcript + b"\x01", "sha256")

    own, other = (b"dials: ", b"listens: ") if is_dialer else (b"listens: ", b"dials: ")
    return ConnectionKeys(
        proof=expand(own, b"proof"),
        expected_proof=expand(other, b"proof"),
        send_key=expand(own, b"frames"),
        receive_key=expand(other, b"frames"),
    )
