"""TCP listeners that tolerate running out of file descriptors or memory in accept(2). [IO]

asyncio retries a failed accept every second, but it logs a traceback per attempt, makes ``backlog`` attempts at a time,
and schedules a further retry for each of them. This module limits both the attempts and the log lines.
"""

import asyncio
import errno
import logging
from collections.abc import Callable, Mapping
from typing import Any

from storage_model.process.log_rate_limit import LogRateLimit
from storage_model.process.loopback_tcp import disable_loopback_pacing

ACCEPT_BATCH_SIZE = 1
"""The ``backlog`` argument for ``create_server``, which asyncio also uses as the number of accepts per wake-up."""
_LISTEN_BACKLOG = 1024
_LOG_LINES_PER_SECOND = 1 / 600
_EXHAUSTION_ERRNOS = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)


async def listen(new_protocol: Callable[[], asyncio.BaseProtocol], host: str, port: int) -> asyncio.Server:
    """Listen on every address of ``host`` and return the running server. Raises OSError."""
    loop = asyncio.get_running_loop()
    server = await loop.create_server(new_protocol, host, port, backlog=ACCEPT_BATCH_SIZE, start_serving=False)
    try:
        disable_loopback_pacing(server)
        await start_accepting(server)
    except BaseException:
        server.close()
        raise
    return server


async def start_accepting(server: asyncio.Server) -> None:
    """Start serving, and enlarge the kernel's listen backlog to absorb bursts of connections."""
    await server.start_serving()
    for sock in server.sockets:
        with sock.dup() as listening:
            listening.listen(_LISTEN_BACKLOG)


def log_accept_failures(log: logging.Logger) -> None:
    """Make the running loop log accept failures as one rate-limited line. Other errors go to the default handler."""
    rate_limit = LogRateLimit(1, _LOG_LINES_PER_SECOND)

    def handle(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        reason = accept_failure_reason(context)
        if reason is None:
            loop.default_exception_handler(context)
        elif rate_limit.try_acquire(loop.time()) is not None:
            log.warning("cannot accept new connections: %s; existing connections are not affected", reason)

    asyncio.get_running_loop().set_exception_handler(handle)


def accept_failure_reason(context: Mapping[str, object]) -> str | None:
    """Return the error text if an asyncio exception context reports descriptor or memory exhaustion, else None."""
    error = context.get("exception")
    if "socket" in context and isinstance(error, OSError) and error.errno in _EXHAUSTION_ERRNOS:
        return error.strerror or str(error)
    return None
