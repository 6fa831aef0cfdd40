"""The lifetime of the web UI's server, which follows the configuration. [IO]"""

import logging
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

from storage_model.event_marks import STEP
from storage_model.options.address import Address
from target.configuration.config import ArrayConfig
from target.management.commands.monitoring import fetch_peer_report
from target.management.execution.context import Context

log = logging.getLogger("pairvol.array")


@asynccontextmanager
async def serving_web_ui(context: Context) -> AsyncIterator[None]:
    """Serve the web UI whenever it is configured, until the block ends. Raises UserError."""
    server = AsyncExitStack()
    served: tuple[Address | None, str] = None, ""

    async def follow(config: ArrayConfig) -> None:
        """Start, restart or stop the server if its address or the peer's URL has changed."""
        nonlocal served
        wanted = config.http.listen, config.http.peer_url
        if wanted == served:
            return

        await server.aclose()
        served = None, ""
        if config.web is not None:
            from target.management.services.web.server import WebServer  # imported lazily: aiohttp is slow to import

            web = WebServer(context.array, config.web.peer_url, partial(fetch_peer_report, context))
            server.push_async_callback(web.stop)
            log.info("web UI: listening at %s", await web.start(config.web.address), extra=STEP)
        served = wanted

    async with server:
        await follow(context.reloader.config)
        with context.reloader.following(follow):
            yield
