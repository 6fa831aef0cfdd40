"""An array's own pages, which can change nothing: ``/``, ``/status.json``, and ``/metrics`` for Prometheus. [IO]"""

import base64
import hmac
import logging
from collections.abc import Awaitable, Callable
from importlib.resources import files
from typing import Any

import aiohttp
from aiohttp import web

from storage_model.address import Address
from storage_model.errors import UserError
from storage_model.secret import Secret
from target.array import Array
from target.web.metrics import metrics
from target.web.status import begin_timeline, end_timeline, status

log = logging.getLogger("pairvol.web")

_OTHER_SECONDS = 1.0
"""For the other array's status: without it the page shows what this one knows."""
_HEADERS = {
    "Cache-Control": "no-store",
    "Content-Security-Policy": "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline';"
    " connect-src 'self'; img-src data:",
    "X-Content-Type-Options": "nosniff",
}

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


class WebServer:
    """``token`` None: whoever reaches the address may look. ``other`` is the base URL of the other array's pages."""

    def __init__(self, array: Array, token: Secret | None = None, other: str = "") -> None:
        self._array = array
        self._token = token
        self._other = other.rstrip("/")
        self._timeline = begin_timeline()
        self._client: aiohttp.ClientSession | None = None
        self._runner: web.AppRunner | None = None

    async def start(self, address: Address) -> str:
        """The URL of the page. Raises UserError."""
        status(self._array, self._timeline)  # the array counts from when it is first asked
        app = web.Application(middlewares=[self._admit])
        app.add_routes(
            [web.get("/", self._page), web.get("/status.json", self._status), web.get("/metrics", self._metrics)]
        )
        self._runner = web.AppRunner(app, access_log=None, handle_signals=False)
        await self._runner.setup()
        try:
            await web.TCPSite(self._runner, address.host, address.port).start()
        except OSError as error:
            await self.stop()
            raise UserError(f"web UI at {address} (http.listen, --http): cannot listen: {error.strerror}") from None
        host, port = self._runner.addresses[0][:2]
        self._client = aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(_OTHER_SECONDS))
        return f"http://{Address(host, port)}/"

    async def stop(self) -> None:
        end_timeline(self._timeline)
        if self._runner is not None:
            await self._runner.cleanup()
        if self._client is not None:
            await self._client.close()

    @web.middleware
    async def _admit(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        if not self._knows_token(request.headers.get("Authorization", "")):
            return web.Response(status=401, headers={"WWW-Authenticate": 'Basic realm="pairvol", charset="UTF-8"'})
        response = await handler(request)
        response.headers.update(_HEADERS)
        return response

    def _knows_token(self, authorization: str) -> bool:
        """As a bearer token, or as the password of any user, for which browsers ask."""
        if self._token is None:
            return True
        scheme, _, given = authorization.partition(" ")
        if scheme.lower() == "basic":
            try:
                given = base64.b64decode(given).decode().partition(":")[2]
            except ValueError:
                return False
        return hmac.compare_digest(given.encode(), self._token.value)

    async def _page(self, request: web.Request) -> web.Response:
        return web.Response(text=files("target.web").joinpath("page.html").read_text("utf-8"), content_type="text/html")

    async def _metrics(self, request: web.Request) -> web.Response:
        return web.Response(
            body=metrics(status(self._array, self._timeline), self._array.units), content_type="text/plain"
        )

    async def _status(self, request: web.Request) -> web.Response:
        """With that of the other array, unless it asks itself."""
        told = status(self._array, self._timeline)
        if "alone" not in request.query:
            told["other"] = await self._ask_other()
        return web.json_response(told)

    async def _ask_other(self) -> Any:
        if not self._other or self._client is None:
            return None
        token = "" if self._token is None else self._token.value.decode()
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        try:
            async with self._client.get(f"{self._other}/status.json?alone", headers=headers) as response:
                return await response.json() if response.status == 200 else None
        except (aiohttp.ClientError, TimeoutError, ValueError) as error:
            log.debug("%s: %s", self._other, error)
            return None
