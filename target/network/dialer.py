"""The client's end of a connection to a ``target.network.listener``. [IO]"""

import asyncio
import socket
from contextlib import closing
from typing import NamedTuple

from storage_model.errors import PairvolError
from storage_model.options.address import Address
from storage_model.options.token import certificate_fingerprint
from storage_model.process.tcp import connect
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
    connected = await _connect(address, preamble)
    async with asyncio.timeout(CONNECT_TIMEOUT_SECONDS):
        reader, writer = await asyncio.open_connection(
            sock=connected, ssl=create_context(is_server=False), server_hostname="", limit=buffer_bytes
        )

    # The context verifies no certificate, so the fingerprint alone identifies the server.
    try:
        session = writer.get_extra_info("ssl_object")
        if session is None:
            raise ConnectionResetError
        certificate = session.getpeercert(binary_form=True)
        if fingerprint not in (None, certificate_fingerprint(certificate)):
            raise WrongServer(f"the server at {address} has another certificate")
    except BaseException:
        writer.transport.abort()
        raise
    return Dialed(reader, writer, certificate)


async def _connect(address: Address, preamble: bytes) -> socket.socket:
    """Return a connected socket on which ``preamble`` has been sent.

    TLS gets a transport of its own, because StreamWriter.start_tls fails with AttributeError if the server disconnects
    at the end of the handshake.
    """
    async with asyncio.timeout(CONNECT_TIMEOUT_SECONDS):
        transport, _ = await connect(asyncio.Protocol, *address)
    with closing(transport):
        transport.write(preamble)  # the empty send buffer takes it at once
        connected: socket.socket = transport.get_extra_info("socket").dup()
    return connected


def describe_network_error(error: Exception) -> str:
    """Return the cause of a failed connection in a few words."""
    if isinstance(error, ConnectionRefusedError):
        return "connection refused"
    if isinstance(error, EOFError | ConnectionError):
        return "connection closed"
    return "timeout" if isinstance(error, TimeoutError) else str(error) or type(error).__name__
