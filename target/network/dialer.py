"""The client's end of a connection to a ``target.network.listener``. [IO]"""

import asyncio
from typing import NamedTuple

from storage_model.errors import PairvolError
from storage_model.options.address import Address
from storage_model.options.token import certificate_fingerprint
from target.network.tls import create_context

CONNECT_TIMEOUT_SECONDS = 5.0
"""The time limit for the TCP connection, and again for the TLS handshake."""


class WrongServer(PairvolError):
    """The server has another certificate than the expected one. It has been sent nothing."""


class Dialed(NamedTuple):
    """An established TLS connection, and the server's certificate in DER format."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    certificate: bytes


async def dial(
    address: Address, fingerprint: bytes | None, *, preamble: bytes = b"", buffer_bytes: int = 64 << 10
) -> Dialed:
    """Connect to the server whose certificate has ``fingerprint``, or to any server if that is None.

    Raises WrongServer, or OSError, which includes timeouts and TLS errors.
    """
    async with asyncio.timeout(CONNECT_TIMEOUT_SECONDS):
        reader, writer = await asyncio.open_connection(*address, limit=buffer_bytes)
    transport = writer.transport
    try:
        writer.write(preamble)
        await writer.start_tls(create_context(is_server=False), ssl_handshake_timeout=CONNECT_TIMEOUT_SECONDS)
        session = writer.get_extra_info("ssl_object")
        if session is None:
            raise ConnectionResetError
        certificate = session.getpeercert(binary_form=True)
        if fingerprint not in (None, certificate_fingerprint(certificate)):
            raise WrongServer(f"the server at {address} has another certificate")
    except BaseException:
        transport.abort()
        raise
    return Dialed(reader, writer, certificate)


def describe_network_error(error: Exception) -> str:
    """Return the cause of a failed connection in a few words."""
    if isinstance(error, ConnectionRefusedError):
        return "connection refused"
    if isinstance(error, EOFError | ConnectionError):
        return "connection closed"
    return "timeout" if isinstance(error, TimeoutError) else str(error) or type(error).__name__
