"""aiohttp's server with the limits for unauthenticated clients, for the web UI and the fault control. [IO]"""

import asyncio
import logging
from typing import Any, cast

from aiohttp import web
from aiohttp.http import HttpProcessingError

from storage_model.process.connection_limits import EvictingPool
from storage_model.process.input_throttle import InputThrottle
from storage_model.process.log_rate_limit import limit_library_log
from storage_model.process.tcp import HTTP_CONNECTION_LIMITS, get_remote_host


def _is_server_error(record: logging.LogRecord) -> bool:
    """Return False for a malformed request, whose error may quote the password. The client gets status 400."""
    error = record.exc_info[1] if record.exc_info else None
    return not isinstance(error, HttpProcessingError | web.RequestPayloadError)


log = logging.getLogger("pairvol.http")
log.addFilter(_is_server_error)
limit_library_log(log)


class WebRunner(web.AppRunner):
    """A runner whose connections are limited in number, and throttled until ``lift_throttle(request.transport)``.

    A connection beyond ``HTTP_CONNECTION_LIMITS`` evicts the oldest of the busiest address. An HTTP client reconnects,
    so idle clients can lock out neither other clients nor the users of other listeners.
    """

    def __init__(self, application: web.Application, **options: Any) -> None:
        # Decompression would multiply the work per byte of throttled input. A handler that outlived its client would
        # escape the limit on connections.
        super().__init__(
            application, logger=log, access_log=None, auto_decompress=False, handler_cancellation=True, **options
        )
        self._pool = EvictingPool[asyncio.Transport](*HTTP_CONNECTION_LIMITS)
        self._throttle = InputThrottle()

    def create_protocol(self) -> asyncio.BaseProtocol:
        """Return the protocol for a new connection. Call ``setup`` first."""
        assert self.server is not None
        return self._throttle.wrap(_PooledProtocol(self.server(), self._pool))


class _PooledProtocol(asyncio.Protocol):
    """A wrapper of ``protocol`` that keeps its connection in ``pool``."""

    def __init__(self, protocol: asyncio.Protocol, pool: EvictingPool[asyncio.Transport]) -> None:
        self._protocol = protocol
        self._pool = pool

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._entry = get_remote_host(transport), cast(asyncio.Transport, transport)
        if (evicted := self._pool.add(*self._entry)) is not None:
            evicted.abort()
        self._protocol.connection_made(transport)

    def connection_lost(self, error: Exception | None) -> None:
        self._pool.discard(*self._entry)
        self._protocol.connection_lost(error)

    def data_received(self, data: bytes) -> None:
        self._protocol.data_received(data)

    def eof_received(self) -> bool | None:
        return self._protocol.eof_received()

    def pause_writing(self) -> None:
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._protocol.resume_writing()
