"""Mutual TLS 1.3 for the replication link. Both arrays present a certificate from the same CA. [IO]

A certificate identifies an array by the subjectAltName URI ``urn:pairvol:array:SERIAL``. Host names are not checked,
because the peer is configured by serial number and its address may change.

With generated certificates, each site has its own key and certificate, and lists the peer's certificate in
``remote_copy.ca_file``. There is no CA key to protect or lose, a private key never leaves its site, and removing a
certificate from that file revokes it.
"""

import asyncio
import base64
import datetime
import re
import secrets
import socket
import ssl
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

from storage_model.options.address import peer_address
from storage_model.volume import Buffer

if TYPE_CHECKING:
    from cryptography.x509 import GeneralName

ARRAY_URI_PREFIX = "urn:pairvol:array:"
_MAX_JOINED_BYTES = 32 << 10
"""Up to this size, copying the buffers into one costs less than a TLS record for each."""
_URI_TAG = 0x86
"""The DER tag of a URI in a subjectAltName (RFC 5280 §4.2.1.6)."""
_HANDSHAKE_RECORD = b"\x16"
"""The first byte that a TLS client sends (RFC 8446 §5.1)."""

LIFETIME = datetime.timedelta(days=3650)
_NOT_BEFORE = datetime.datetime(2000, 1, 1, tzinfo=datetime.UTC)
"""Far in the past, so that a peer whose clock is behind accepts a new certificate."""
_RELEASE_DATE = datetime.datetime(2026, 11, 1, tzinfo=datetime.UTC)
"""A clock that shows an earlier date is wrong. A lifetime counted from that date could have ended already."""


@dataclass(frozen=True, slots=True)
class LinkTls:
    """The TLS contexts of an array, its own ``certificate``, and those in its CA file (``trusted``), in DER format."""

    client_context: ssl.SSLContext
    server_context: ssl.SSLContext
    certificate: bytes
    trusted: tuple[bytes, ...]

    @classmethod
    def from_files(cls, certificate_file: str, private_key_file: str, ca_file: str) -> "LinkTls":
        """Load the certificate, private key and CA from PEM files. Raises ssl.SSLError, ValueError or OSError."""
        contexts = []
        for protocol in (ssl.PROTOCOL_TLS_CLIENT, ssl.PROTOCOL_TLS_SERVER):
            context = ssl.SSLContext(protocol)
            context.minimum_version = ssl.TLSVersion.TLSv1_3
            context.check_hostname = False  # the serial number is checked instead
            context.verify_mode = ssl.CERT_REQUIRED
            context.verify_flags |= ssl.VERIFY_X509_STRICT
            context.load_cert_chain(certificate_file, private_key_file)
            context.load_verify_locations(ca_file)
            contexts.append(context)
        contexts[1].num_tickets = 0  # no session resumption: every connection is fully authenticated
        own, *_ = read_certificates(certificate_file)
        return cls(contexts[0], contexts[1], own, read_certificates(ca_file))


class TlsStream:
    """One TLS connection, without I/O. Its methods raise ssl.SSLError; :meth:`encrypt` then returns the alert.

    asyncio's TLS transport would cost about 20 more Python calls for each frame.
    """

    def __init__(self, tls: LinkTls, *, is_dialer: bool) -> None:
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        context = tls.client_context if is_dialer else tls.server_context
        self._session = context.wrap_bio(self._incoming, self._outgoing, server_side=not is_dialer)
        self._records: Any = getattr(self._session, "_sslobj", self._session)  # saves a Python call for each record
        self.receive_data = self._incoming.write
        """Add bytes from the socket."""
        self.has_data = False
        """Whether the last call of :meth:`decrypt_into` may have left data for another call."""

    def try_handshake(self) -> bool:
        """Continue the handshake with the received bytes. Return True if it is complete."""
        try:
            self._session.do_handshake()
        except ssl.SSLWantReadError:
            return False
        return True

    def decrypt_into(self, buffer: memoryview) -> int:
        """Fill ``buffer`` with received data as far as possible, and return the number of bytes."""
        filled, size, incoming, read = 0, len(buffer), self._incoming, self._records.read
        try:
            while count := read(size - filled, buffer[filled:]):
                filled += count
                if filled == size or not incoming.pending:
                    break
            else:
                if not filled:  # close_notify; OpenSSL would ignore, and so accumulate, all further bytes
                    raise ssl.SSLZeroReturnError
        except ssl.SSLWantReadError:  # the rest of a record has not arrived yet
            pass
        self.has_data = filled == size
        return filled

    def encrypt(self, buffers: Sequence[Buffer] = ()) -> bytes:
        """Return the bytes to send: those of the handshake, and the records with ``buffers``."""
        if sum(map(len, buffers)) > _MAX_JOINED_BYTES:
            for buffer in buffers:
                self._records.write(buffer)
        elif buffers:
            self._records.write(b"".join(buffers))
        return self._outgoing.read()

    @property
    def peer_certificate(self) -> bytes:
        """The peer's certificate in DER format, after the handshake."""
        return self._session.getpeercert(binary_form=True) or b""

    def find_mismatch(self, serial: str) -> str | None:
        """Return why the peer's CA-verified certificate does not identify array ``serial``, or None if it does."""
        certificate: Any = self._session.getpeercert() or {}
        names = [value for kind, value in certificate.get("subjectAltName", ()) if kind == "URI"]
        if ARRAY_URI_PREFIX + serial in names:
            return None
        found = ", ".join(map(str, names)) or "no array"
        return f"the certificate at the other end is for {found}, not for {ARRAY_URI_PREFIX}{serial}"


def names_array(certificate: bytes, serial: str) -> bool:
    """Return True if the DER ``certificate`` has the URI of the array ``serial``. The certificate is not verified."""
    uri = (ARRAY_URI_PREFIX + serial).encode()
    return bytes((_URI_TAG, len(uri))) + uri in certificate


def read_certificates(file: str) -> tuple[bytes, ...]:
    """Return the certificates of a PEM file in DER format. Raises OSError or ValueError."""
    found = re.findall(rb"-----BEGIN CERTIFICATE-----([^-]*)-----END CERTIFICATE-----", Path(file).read_bytes())
    return tuple(map(base64.b64decode, found))


async def detach_unless_tls(transport: asyncio.Transport) -> socket.socket | None:
    """Wait for the client's first byte without consuming it. Return a duplicate of the socket if it is not TLS.

    Call this before the transport has read anything. It stays paused. Raises OSError.
    """
    transport.pause_reading()
    loop, is_readable = asyncio.get_running_loop(), asyncio.Event()
    with transport.get_extra_info("socket").dup() as duplicate:
        loop.add_reader(duplicate, is_readable.set)
        try:
            await is_readable.wait()
        finally:
            loop.remove_reader(duplicate)
        return None if duplicate.recv(1, socket.MSG_PEEK) in (b"", _HANDSHAKE_RECORD) else duplicate.dup()


@dataclass(frozen=True, slots=True)
class SiteCertificate:
    """A certificate and its private key, both in PEM format."""

    certificate: str
    private_key: str = field(repr=False)


def generate_certificate(serial: str) -> SiteCertificate:
    """Generate a P-256 key, and a self-signed certificate that identifies the array with this serial number."""
    from cryptography import x509  # imported lazily: the import is slow

    return _generate_self_signed("link", x509.UniformResourceIdentifier(ARRAY_URI_PREFIX + serial))


def generate_service_certificate(purpose: str, host: str) -> SiteCertificate:
    """Generate a P-256 key, and a self-signed certificate for a witness or a vault at this IP address or host name."""
    from cryptography import x509

    address = peer_address(host)
    return _generate_self_signed(purpose, x509.DNSName(host) if address is None else x509.IPAddress(address))


def _generate_self_signed(purpose: str, subject: "GeneralName") -> SiteCertificate:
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
