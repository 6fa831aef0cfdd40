"""The control socket: a Unix socket through which a local command makes a request of a running array. [IO]

Each connection carries one request and its reply, each one line of JSON: ``{"command": "reload"}``, then
``{"error": null}`` or ``{"error": "the reason"}``. The reply is sent after the command has completed. The socket has
mode 0600, so only the array's user and root can connect.
"""

import asyncio
import errno
import json
import logging
import os
import socket
import stat
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import ExitStack, asynccontextmanager, suppress

from storage_model.errors import UserError

log = logging.getLogger("pairvol.control")

MAX_REQUEST_BYTES = 4096
MAX_REPLY_BYTES = 1 << 20
MAX_WAITING_CLIENTS = 16
REQUEST_TIMEOUT_SECONDS = 5.0
ACCEPT_RETRY_SECONDS = 1.0

Command = Callable[[], Awaitable[str | None]]
"""A handler that executes a request and returns None or the reason for its failure."""


def send_command(path: str, command: str) -> None:
    """Execute ``command`` in the array that listens at ``path``, and wait until it completes. Raises UserError."""
    try:
        with socket.socket(socket.AF_UNIX) as connection, connection.makefile("rb") as replies:
            connection.connect(path)
            connection.sendall(_encode(command=command))
            reply = replies.readline(MAX_REPLY_BYTES)
        error = json.loads(reply)["error"]
    except OSError as failure:
        hint = "check that the array is running with the same --control-socket"
        raise UserError(f"--control-socket {path}: {failure.strerror or failure}; {hint}") from None
    except (ValueError, LookupError, TypeError):
        raise UserError(f"--control-socket {path}: no valid reply to {command}", fix="see the array's log") from None
    if error is not None:
        raise UserError(error)


@asynccontextmanager
async def serving_commands(path: str | None, commands: Mapping[str, Command]) -> AsyncIterator[None]:
    """Serve requests at ``path``, one at a time, until the block ends; do nothing if it is None. Raises UserError."""
    if path is None:
        yield
        return
    with ExitStack() as cleanup:
        try:
            listener = cleanup.enter_context(socket.socket(socket.AF_UNIX))
            _remove_stale_socket(path)
            listener.bind(path)
            cleanup.callback(_unlink, path)
            os.chmod(path, 0o600)  # before listen(), so that no other user can connect in between
            listener.listen(MAX_WAITING_CLIENTS)
            listener.setblocking(False)
        except OSError as error:
            raise UserError(f"--control-socket {path}: cannot listen: {error.strerror or error}") from None
        server = asyncio.create_task(_accept_clients(listener, commands))
        try:
            yield
        finally:
            server.cancel()
            await asyncio.gather(server, return_exceptions=True)


def _remove_stale_socket(path: str) -> None:
    """Remove the socket of an array that was killed. Leave any other file in place, so that bind() fails."""
    with suppress(FileNotFoundError), socket.socket(socket.AF_UNIX) as probe:
        probe.setblocking(False)
        if stat.S_ISSOCK(os.lstat(path).st_mode) and probe.connect_ex(path) == errno.ECONNREFUSED:
            os.unlink(path)


def _unlink(path: str) -> None:
    with suppress(OSError):
        os.unlink(path)


async def _accept_clients(listener: socket.socket, commands: Mapping[str, Command]) -> None:
    loop = asyncio.get_running_loop()
    while True:
        try:
            connection, _ = await loop.sock_accept(listener)
        except OSError as error:  # out of descriptors or memory; the client stays in the backlog
            log.debug("control socket: accept failed: %s", error)
            await asyncio.sleep(ACCEPT_RETRY_SECONDS)
            continue
        with connection, suppress(OSError):  # the client has disconnected or timed out
            error_text = await _execute(await _read_request(connection), commands)
            async with asyncio.timeout(REQUEST_TIMEOUT_SECONDS):
                await loop.sock_sendall(connection, _encode(error=error_text))


async def _read_request(connection: socket.socket) -> bytes:
    request = b""
    async with asyncio.timeout(REQUEST_TIMEOUT_SECONDS):
        while not request.endswith(b"\n") and (space := MAX_REQUEST_BYTES - len(request)):
            if not (data := await asyncio.get_running_loop().sock_recv(connection, space)):
                break
            request += data
    return request


async def _execute(request: bytes, commands: Mapping[str, Command]) -> str | None:
    try:
        command = commands[json.loads(request)["command"]]
    except (ValueError, LookupError, TypeError, RecursionError):
        return f"invalid request; this array supports the commands: {', '.join(commands)}"
    return await command()


def _encode(**message: str | None) -> bytes:
    return json.dumps(message).encode() + b"\n"
