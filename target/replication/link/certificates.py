"""Generation of self-signed certificates for the replication link, and the expiry dates of certificates. [IO]

Each site has its own key and certificate, and lists the peer's certificate in ``remote_copy.ca_file``. There is no CA
key to protect or lose, a private key never leaves its site, and removing a certificate from that file revokes it.
"""

import datetime
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache

from target.replication.link.tls import ARRAY_URI_PREFIX

LIFETIME = datetime.timedelta(days=3650)
_NOT_BEFORE = datetime.datetime(2000, 1, 1, tzinfo=datetime.UTC)
"""Far in the past, so that a peer whose clock is behind accepts a new certificate."""


@dataclass(frozen=True, slots=True)
class SiteCertificate:
    """A certificate and its private key, both in PEM format."""

    certificate: str
    private_key: str = field(repr=False)


def generate_certificate(serial: str, lifetime: datetime.timedelta = LIFETIME) -> SiteCertificate:
    """Generate a P-256 key, and a self-signed certificate that identifies the array with this serial number."""
    from cryptography import x509  # imported lazily: the import is slow
    from cryptography.hazmat.primitives import hashes
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

    key = ec.generate_private_key(ec.SECP256R1())
    # OpenSSL finds trusted certificates by subject, and the old and the new one are both trusted during a rotation.
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, f"pairvol link {secrets.token_hex(8)}")])
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(_NOT_BEFORE)
        .not_valid_after(datetime.datetime.now(datetime.UTC) + lifetime)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(key.public_key()), critical=False)
        .add_extension(
            x509.SubjectAlternativeName([x509.UniformResourceIdentifier(ARRAY_URI_PREFIX + serial)]), critical=False
        )
        .sign(key, hashes.SHA256())
    )
    return SiteCertificate(
        certificate.public_bytes(Encoding.PEM).decode(),
        key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode(),
    )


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
    except (ValueError, x509.InvalidVersion):  # OpenSSL accepts some encodings that this parser rejects
        return None
