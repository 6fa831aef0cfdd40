"""Clients that connect to an HTTP listener and send nothing."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, closing
from urllib.parse import urlsplit

from storage_model.process.tcp import HTTP_CONNECTION_LIMITS
from target.testing.harness.waiting import wait_until


@asynccontextmanager
async def idle_http_clients(url: str) -> AsyncIterator[None]:
    """Exceed the connection limit of ``url`` during the block. Raises WaitTimeout unless the oldest is disconnected."""
    parts = urlsplit(url)
    _, limit = HTTP_CONNECTION_LIMITS
    with ExitStack() as stack:
        readers = []
        for _ in range(limit + 1):
            reader, writer = await asyncio.open_connection(parts.hostname, parts.port)
            stack.enter_context(closing(writer))
            readers.append(reader)
        await wait_until(readers[0].at_eof, what="the eviction of the oldest client")
        yield
