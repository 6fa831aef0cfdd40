"""aiohttp's server with the limits for unauthenticated clients, for the web UI and the fault control. [IO]"""

import asyncio
import logging
from typing import Any, cast

from aiohttp import web
from aiohttp.http import HttpProcessingError

from storage_model.process.connection_limits import EvictingPool
from storage_model.process.input_throttle import InputThrottle
from storage_model.process.log_rate_limit import LogRateLimit
from storage_model.process.tcp import HTTP_CONNECTION_LIMITS, get_remote_host


class _ErrorFilter(logging.Filter):
    """The filter for aiohttp's log, to which any client can add a traceback per request."""

    def __init__(self) -> None:
        super().__init__()
        self._limit = LogRateLimit(burst=10, per_second=1 / 30)

    def filter(self, record: logging.LogRecord) -> bool:
        # The parser's error quotes the request, which may have the password. The client gets it with status 400.
        error = record.exc_info[1] if record.exc_info else None
        if isinstance(error, HttpProcessingError | web.RequestPayloadError):
            return False
        return self._limit.try_acquire(record.created) is not None


log = logging.getLogger("pairvol.http")
log.addFilter(_ErrorFilter())


class WebRunner(web.AppRunner):
    """A runner whose connections are limited in number, and throttled until ``lift_throttle(request.transport)``.

    A connection beyond ``HTTP_CONNECTION_LIMITS`` evicts the oldest of the busiest address. An HTTP client reconnects,
    so idle clients can lock out neither other clients nor the users of other listeners.
    """

    def __init__(self, application: web.Application, **options: Any) -> None:
        # Decompression would multiply the work per byte of throttled input.
        super().__init__(application, logger=log, access_log=None, auto_decompress=False, **options)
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
