"""One stable address for the web UI in ``--watch``, although the demo kills and replaces the arrays behind it."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import aiohttp
from aiohttp import web

from scripts.failover_drill.scenario import Site
from target.harness.processes import free_port

_REQUEST_TIMEOUT_SECONDS = 4.5
"""The time that a request waits for a running array. The web UI's own requests time out after 5 s."""
_RETRY_INTERVAL = 0.1


class WebUi:
    """A reverse proxy that forwards each request to the first array that responds."""

    def __init__(self) -> None:
        self.url = ""
        self.opened = asyncio.Event()
        """Set by the first request for the page."""
        self._addresses = {site: f"127.0.0.1:{free_port()}" for site in Site}

    def array_options(self, site: Site) -> tuple[str, ...]:
        """Return the ``pairvol serve`` options that enable this site's web UI."""
        return "--http", self._addresses[site], "--http-other", f"http://{self._addresses[site.other]}"

    @asynccontextmanager
    async def serving(self) -> AsyncIterator[None]:
        """Listen on a free loopback port, and set :attr:`url`."""
        app = web.Application()
        app.add_routes([web.get(path, self._forward) for path in ("/", "/status.json", "/load.json")])
        runner = web.AppRunner(app, access_log=None, shutdown_timeout=0.1)
        await runner.setup()
        try:
            await web.TCPSite(runner, "127.0.0.1", 0).start()
            self.url = f"http://127.0.0.1:{runner.addresses[0][1]}/"
            yield
        finally:
            await runner.cleanup()

    async def _forward(self, request: web.Request) -> web.Response:
        with suppress(TimeoutError):
            async with asyncio.timeout(_REQUEST_TIMEOUT_SECONDS):
                while (response := await self._fetch(request.path_qs)) is None:  # noqa: ASYNC110 - no event
                    await asyncio.sleep(_RETRY_INTERVAL)
                if request.path == "/":
                    self.opened.set()
                return response
        return web.Response(status=503, text="No array is running. Reload this page in a moment.\n")

    async def _fetch(self, path: str) -> web.Response | None:
        async with aiohttp.ClientSession() as client:
            for site in (Site.B, Site.A):  # site B survives the site loss
                with suppress(aiohttp.ClientError):
                    async with client.get(f"http://{self._addresses[site]}{path}") as response:
                        return web.Response(
                            status=response.status, headers=response.headers, body=await response.read()
                        )
        return None
