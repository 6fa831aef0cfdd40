"""The HTTP resources of two sites: the methods of their fixture, and each array's below ``/sites/NAME``. [IO]"""

import asyncio
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import cast

from aiohttp import web

from storage_model.errors import UserError
from target.emulator.control.http_control import ArrayResources, Handler, describe_routes, read_text
from target.emulator.faults.syntax import parse_seconds
from target.testing.site import Site
from target.testing.sites import WAIT_SECONDS, ActiveActivePair, ArrayPair

_POLL_SECONDS = 0.01
_FOR_UNPAIRED_ARRAYS = ("/power-cut", "/snapshots")


class SiteResources:
    """The request handlers. The blocking methods of ``pair`` run in one thread, so that none sees half a restart."""

    def __init__(self, pair: ArrayPair | ActiveActivePair) -> None:
        self._pair = pair
        self._thread = ThreadPoolExecutor(1, "pairvol-sites")

    def close(self) -> None:
        """Wait for the method that is running."""
        self._thread.shutdown(cancel_futures=True)

    def list_routes(self) -> list[web.RouteDef]:
        """Return the routes for the link, the witness, the waits, any quorum disk, and each site."""
        pair = self._pair
        routes = [
            web.get("/", self._describe),
            web.post("/link/cut", self._cut_link),
            web.post("/link/delay", self._delay_link),
            web.post("/link/restore", partial(self._change, pair.link.restore)),
            web.get("/wait/mirrored", partial(self._wait, pair.wait_until_mirrored)),
            web.get("/wait/failover", partial(self._wait, pair.wait_for_failover)),
            web.get("/wait/protected", partial(self._wait, pair.wait_until_protected)),
            # ``pair.witness`` raises if there is no witness. The lambdas delay that error until a request arrives.
            web.post("/witness/stop", partial(self._change, lambda: pair.witness.stop())),
            web.post("/witness/start", partial(self._change, lambda: pair.witness.start())),
        ]

        if isinstance(pair, ArrayPair):
            routes += [
                web.get("/owner", partial(self._report_owner, pair)),
                web.get("/wait/armed", partial(self._wait, pair.wait_until_armed)),
            ]

        return routes + self._list_site_routes(pair.a) + self._list_site_routes(pair.b)

    def _list_site_routes(self, site: Site) -> list[web.RouteDef]:
        """Return the routes below ``/sites/NAME``: the site's own, and those of a single array that apply to it."""
        prefix = f"/sites/{site.name}"
        methods = site.kill, site.stop, site.restart, site.freeze, site.thaw, site.isolate, site.reconnect
        own = {f"/{method.__name__}": method for method in methods}
        routes = [web.post(prefix + path, partial(self._change, method)) for path, method in own.items()]

        for route in ArrayResources(site.testbed).list_routes():
            if route.path not in own and not route.path.startswith(_FOR_UNPAIRED_ARRAYS):
                handler = partial(_handle_at, site, cast(Handler, route.handler))
                routes.append(web.route(route.method, prefix + route.path.rstrip("/"), handler))
        return routes

    async def _call[T](self, method: Callable[[], T]) -> T:
        return await asyncio.wrap_future(self._thread.submit(method))

    async def _describe(self, request: web.Request) -> web.Response:
        state = await self._call(self._pair.describe)
        urls = self._pair.a.public_urls + self._pair.b.public_urls
        return web.json_response({"urls": urls, "state": state, "routes": describe_routes(request.app)})

    async def _report_owner(self, pair: ArrayPair, request: web.Request) -> web.Response:
        owner, site = await self._call(pair.find_owner)
        return web.json_response({"owner": owner, "site": None if site is None else site.name})

    async def _change(self, method: Callable[[], None], request: web.Request) -> web.Response:
        await self._call(method)
        return web.Response(status=204)

    async def _cut_link(self, request: web.Request) -> web.Response:
        if (mode := await read_text(request)) not in ("", "silent"):
            raise UserError(f"link cut {mode!r} is unknown", fix="send silent, or an empty body")
        return await self._change(partial(self._pair.link.cut, silent=bool(mode)), request)

    async def _delay_link(self, request: web.Request) -> web.Response:
        seconds = parse_seconds("delay", await read_text(request))
        return await self._change(partial(self._pair.link.delay, seconds), request)

    async def _wait(self, wait: Callable[[float], Site | None], request: web.Request) -> web.Response:
        """Poll ``wait`` without blocking the thread, which the request that ends the wait may need."""
        seconds = parse_seconds("timeout", request.query.get("timeout", str(WAIT_SECONDS)))
        deadline = time.monotonic() + seconds

        while True:
            with suppress(TimeoutError):
                site = await self._call(partial(wait, 0))
                if site is None:
                    return web.Response(status=204)
                return web.json_response({"site": site.name, "url": site.public_urls[0]})

            if time.monotonic() > deadline:
                raise web.HTTPGatewayTimeout(text=f"waited {seconds:g} s; {await self._call(self._pair.describe)}\n")
            await asyncio.sleep(_POLL_SECONDS)


async def _handle_at(site: Site, handler: Handler, request: web.Request) -> web.StreamResponse:
    """Run a handler of ``ArrayResources`` in the event loop of its array."""

    async def handle() -> web.StreamResponse:
        return await handler(request)

    await request.read()  # caches the body, because only this event loop may use the connection
    return await asyncio.wrap_future(site.thread.submit(handle()))
