"""Mutual TLS 1.3 for the replication link. Both arrays present a certificate from the same CA. [IO]

A certificate identifies an array by the subjectAltName URI ``urn:pairvol:array:SERIAL``. Host names are not checked,
because the peer is configured by serial number and its address may change.

With generated certificates, each site has its own key and certificate, and lists the peer's certificate in
``remote_copy.ca_file``. There is no CA key to protect or lose, a private key never leaves its site, and removing a
certificate from that file revokes it. The dates of such a *pinned* certificate are not checked, as for SSH host keys.
Otherwise an expiry or a wrong clock would take down the link, over which the certificates are renewed.
"""

import asyncio
import socket
import ssl
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from storage_model.volume import Buffer
from target.network.certificates import generate_self_signed, parse_certificates
from target.network.key_pair import KeyPair
from target.network.tls import create_context

ARRAY_URI_PREFIX = "urn:pairvol:array:"
_MAX_JOINED_BYTES = 32 << 10
"""Up to this size, copying the buffers into one costs less than a TLS record for each."""
_NO_CHECK_TIME = 0x200000
"""OpenSSL's X509_V_FLAG_NO_CHECK_TIME, for which the ssl module has no name."""
_URI_TAG = 0x86
"""The DER tag of a URI in a subjectAltName (RFC 5280 §4.2.1.6)."""
_HANDSHAKE_RECORD = b"\x16"
"""The first byte that a TLS client sends (RFC 8446 §5.1)."""


@dataclass(frozen=True, slots=True)
class LinkTls:
    """The TLS contexts of an array, its own ``certificate``, and those in its CA file (``trusted``), in DER format."""

    client_context: ssl.SSLContext
    server_context: ssl.SSLContext
    certificate: bytes
    trusted: tuple[bytes, ...]

    @classmethod
    def from_pem(cls, own: KeyPair, trusted: str, *, is_pinned: bool = False) -> LinkTls:
        """Load an array's credentials, and the certificates that it accepts. Raises ssl.SSLError or ValueError."""
        client_context = create_context(is_server=False, own=own, trusted=trusted)
        server_context = create_context(is_server=True, own=own, trusted=trusted)
        if is_pinned:
            client_context.verify_flags |= _NO_CHECK_TIME
            server_context.verify_flags |= _NO_CHECK_TIME

        certificate, *_ = parse_certificates(own.certificate)
        return cls(client_context, server_context, certificate, parse_certificates(trusted))


class TlsStream:
    """One TLS connection, without I/O. Its methods raise ssl.SSLError; :meth:`encrypt` then returns the alert.

    asyncio's TLS transport would cost about 20 more Python calls for each frame.
    """

    def __init__(self, tls: LinkTls, *, is_dialer: bool) -> None:
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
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
        filled = 0
        size = len(buffer)
        incoming = self._incoming
        read = self._records.read

        try:
            while count := read(size - filled, buffer[filled:]):
                filled += count
                if filled == size or not incoming.pending:
                    break
            else:
                # A read of 0 bytes means that the peer has sent close_notify. Fail once all data has been returned,
                # because OpenSSL would buffer any further bytes without limit.
                if not filled:
                    raise ssl.SSLZeroReturnError
                self.has_data = True  # so that the caller reads again, and gets that error
                return filled
        except ssl.SSLWantReadError:  # the rest of a record has not arrived yet
            pass

        self.has_data = filled == size  # a full buffer may have left data unread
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


async def detach_unless_tls(transport: asyncio.Transport) -> socket.socket | None:
    """Wait for the client's first byte without consuming it. Return a duplicate of the socket if it is not TLS.

    Call this before the transport has read anything. It stays paused. Raises OSError.
    """
    transport.pause_reading()
    loop = asyncio.get_running_loop()
    is_readable = asyncio.Event()
    with transport.get_extra_info("socket").dup() as duplicate:
        loop.add_reader(duplicate, is_readable.set)
        try:
            await is_readable.wait()
        finally:
            loop.remove_reader(duplicate)
        return None if duplicate.recv(1, socket.MSG_PEEK) in (b"", _HANDSHAKE_RECORD) else duplicate.dup()


def generate_certificate(serial: str) -> KeyPair:
    """Generate a P-256 key, and a self-signed certificate that identifies the array with this serial number."""
    from cryptography import x509  # imported lazily: the import is slow

    return generate_self_signed("link", x509.UniformResourceIdentifier(ARRAY_URI_PREFIX + serial))
