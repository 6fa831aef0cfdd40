"""Self-signed X.509 certificates. cryptography is imported on first use, because its import is slow. [IO]"""

import base64
import datetime
import re
import secrets
from collections.abc import Mapping, Sequence
from functools import lru_cache
from hashlib import sha256
from typing import TYPE_CHECKING

from storage_model.options.address import peer_address
from target.network.key_pair import KeyPair

if TYPE_CHECKING:
    from cryptography.x509 import GeneralName

LIFETIME = datetime.timedelta(days=3650)
_NOT_BEFORE = datetime.datetime(2000, 1, 1, tzinfo=datetime.UTC)
"""Far in the past, so that a peer whose clock is behind accepts a new certificate."""
_RELEASE_DATE = datetime.datetime(2026, 11, 1, tzinfo=datetime.UTC)
"""A clock that shows an earlier date is wrong. A lifetime counted from that date could have ended already."""


def parse_certificates(pem: str) -> tuple[bytes, ...]:
    """Return the certificates of a PEM text in DER format. Raises ValueError."""
    found = re.findall("-----BEGIN CERTIFICATE-----([^-]*)-----END CERTIFICATE-----", pem)
    return tuple(map(base64.b64decode, found))


def generate_service_certificate(purpose: str, host: str) -> KeyPair:
    """Generate a P-256 key, and a self-signed certificate for the service at this IP address or host name."""
    from cryptography import x509

    address = peer_address(host)
    return generate_self_signed(purpose, x509.DNSName(host) if address is None else x509.IPAddress(address))


def generate_self_signed(purpose: str, subject: GeneralName) -> KeyPair:
    """Generate a P-256 key, and a self-signed certificate with the subjectAltName ``subject``."""
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

    key = ec.generate_private_key(ec.SECP256R1())
    # OpenSSL finds trusted certificates by subject, and the old and the new one are both trusted during a rotation.
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, f"pairvol {purpose} {secrets.token_hex(8)}")])

    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(_NOT_BEFORE)
        .not_valid_after(max(datetime.datetime.now(datetime.UTC), _RELEASE_DATE) + LIFETIME)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(key.public_key()), critical=False)
        .add_extension(x509.SubjectAlternativeName([subject]), critical=False)
        .sign(key, hashes.SHA256())
    )

    return KeyPair(
        certificate.public_bytes(Encoding.PEM).decode(),
        key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode(),
    )


def format_pinned_key(certificate: bytes) -> str:
    """Return the value of curl's ``--pinnedpubkey`` for a DER ``certificate``."""
    from cryptography import x509
    from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

    key = x509.load_der_x509_certificate(certificate).public_key()
    digest = sha256(key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)).digest()
    return f"sha256//{base64.b64encode(digest).decode()}"


def is_self_signed(certificate: bytes) -> bool:
    """Return True if the DER ``certificate`` is its own issuer."""
    from cryptography import x509

    parsed = x509.load_der_x509_certificate(certificate)
    return parsed.issuer == parsed.subject


def list_expiry_dates(certificates: Mapping[str, Sequence[bytes]]) -> list[tuple[str, datetime.datetime]]:
    """Return the expiry date (UTC) for each label. Of several DER certificates, the one that expires last counts."""
    dates = {label: list(filter(None, map(_read_expiry, each))) for label, each in certificates.items()}
    return [(label, max(each)) for label, each in dates.items() if each]


@lru_cache(maxsize=512)
def _read_expiry(certificate: bytes) -> datetime.datetime | None:
    from cryptography import x509

    try:
        return x509.load_der_x509_certificate(certificate).not_valid_after_utc
    except ValueError, x509.InvalidVersion:  # OpenSSL accepts some encodings that this parser rejects
        return None
