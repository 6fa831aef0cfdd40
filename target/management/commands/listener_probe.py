"""The checks that a new address is usable, so that a dry run predicts the command's refusal. [IO]"""

import asyncio
import errno
import os
import socket
from collections.abc import Collection
from urllib.parse import parse_qs, urlsplit

from storage_model.errors import UserError, fix_for_listening
from storage_model.options.address import Address, is_wildcard_address
from storage_model.process.listening_sockets import open_probe
from storage_model.process.tcp import connect
from target.management.setup.site_directory import check_is_local

_NBD_PORT = 10809
_CONNECT_TIMEOUT_SECONDS = 5.0


async def probe_listener(option: str, address: Address, replaced: Collection[Address]) -> None:
    """Raise UserError unless the array can listen at ``address`` once it has closed its listeners at ``replaced``."""
    await asyncio.to_thread(_probe, option, address, replaced)


def _probe(option: str, address: Address, replaced: Collection[Address]) -> None:
    check_is_local(address.host, option)
    try:
        if not any(_overlaps(address, each) for each in replaced):
            open_probe(address).close()
    except OSError as error:
        if error.errno in (errno.EADDRINUSE, errno.EACCES):
            problem = f"{option} {address}: cannot listen: {os.strerror(error.errno)}"
            raise UserError(problem, fix=fix_for_listening(error)) from None


def _overlaps(one: Address, other: Address) -> bool:
    """Return True if a listener at one address excludes a listener at the other. Raises OSError."""
    if one.port != other.port:
        return False
    if is_wildcard_address(one.host) or is_wildcard_address(other.host):
        return True
    return not _resolve(one).isdisjoint(_resolve(other))


def _resolve(address: Address) -> set[object]:
    return {resolved for *_, resolved in socket.getaddrinfo(*address, type=socket.SOCK_STREAM)}


async def probe_nbd_server(uri: str) -> None:
    """Raise UserError unless a server listens at ``uri``. Omits the handshake, after which qemu-nbd would exit."""
    try:
        parts = urlsplit(uri)
        async with asyncio.timeout(_CONNECT_TIMEOUT_SECONDS):
            if paths := parse_qs(parts.query).get("socket"):
                transport, _ = await asyncio.get_running_loop().create_unix_connection(asyncio.Protocol, paths[0])
            elif parts.scheme in ("nbd", "nbds"):
                transport, _ = await connect(asyncio.Protocol, parts.hostname or "localhost", parts.port or _NBD_PORT)
            else:
                return  # asyncio has no vsock client
        transport.close()
    except OSError, ValueError:
        raise UserError(f"{uri}: cannot connect", fix="check the URI, and that the NBD server is running") from None
