"""Servers that go on where the system has no descriptor or memory for one more connection. [IO]

asyncio tries again every second by itself, but it logs a traceback for each attempt, and makes as many attempts at a
time as its backlog says, each of which starts further ones.

Why no connection could be accepted: the system has no descriptor, or no memory, for one more.
"""

import asyncio
import errno
import logging
from collections.abc import Callable, Mapping
from typing import Any

from storage_model.process.log_rate_limit import LogRateLimit
from storage_model.process.loopback_tcp import disable_loopback_pacing

ACCEPT_BATCH_SIZE = 1
"""The ``backlog`` for ``create_server``."""
_LISTEN_BACKLOG = 1024
_LOG_LINES_PER_SECOND = 1 / 600


async def listen(new_protocol: Callable[[], asyncio.BaseProtocol], host: str, port: int) -> asyncio.Server:
    """A server that accepts, at every address of ``host``. Raises OSError."""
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
    """Serve, with a queue for those who come at once."""
    await server.start_serving()
    for sock in server.sockets:
        with sock.dup() as listening:
            listening.listen(_LISTEN_BACKLOG)


def log_accept_failures(log: logging.Logger) -> None:
    """The running loop says in one line that it cannot accept; what else asyncio has to tell stays as it is."""
    budget = LogRateLimit(1, _LOG_LINES_PER_SECOND)

    def handle(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        reason = accept_failure_reason(context)
        if reason is None:
            loop.default_exception_handler(context)
        elif budget.try_acquire(loop.time()) is not None:
            log.warning("new connections have to wait, those that exist go on: %s", reason)

    asyncio.get_running_loop().set_exception_handler(handle)


_EXHAUSTION_ERRNOS = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)


def accept_failure_reason(context: Mapping[str, object]) -> str | None:
    """The system's words, out of what asyncio tells its exception handler; None: that is about something else."""
    error = context.get("exception")
    if "socket" in context and isinstance(error, OSError) and error.errno in _EXHAUSTION_ERRNOS:
        return error.strerror or str(error)
    return None
