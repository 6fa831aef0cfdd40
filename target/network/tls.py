"""The TLS context of every connection between pairvol's own programs. [IO]

All of them use TLS 1.3, and none checks host names, because an address may change or be translated. A client
identifies its server by a certificate that it trusts, or by the fingerprint in a token.
"""

import ssl

from storage_model.process.pem_files import anonymous_file
from target.network.key_pair import KeyPair


def create_context(*, is_server: bool, own: KeyPair | None = None, trusted: str | None = None) -> ssl.SSLContext:
    """Return a context that presents ``own``. Raises ssl.SSLError or ValueError.

    With ``trusted``, which has certificates in PEM format, the other end must present one of them, or one that they
    have signed. Otherwise a server requests no certificate, and a client must compare the fingerprint.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False  # an address may change or be translated
    context.verify_mode = ssl.CERT_NONE if trusted is None else ssl.CERT_REQUIRED
    if is_server:
        context.num_tickets = 0  # no session resumption: every connection is fully authenticated

    if own is not None:
        load_key_pair(context, own)
    if trusted is not None:
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        context.load_verify_locations(cadata=trusted)
    return context


def load_key_pair(context: ssl.SSLContext, own: KeyPair) -> None:
    """Make ``context`` present ``own``. Raises ssl.SSLError or OSError."""
    with anonymous_file(f"{own.certificate}\n{own.private_key}") as path:
        context.load_cert_chain(path, password="")
