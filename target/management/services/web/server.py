"""The array's read-only web server: ``/``, ``/status.json``, ``/load.json``, and ``/metrics`` for Prometheus. [IO]"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from importlib.resources import files
from typing import Any

import aiohttp
from aiohttp import web

from storage_model.errors import UserError
from storage_model.options.address import Address, is_loopback, parse_host_header
from storage_model.options.secret import Secret, has_token
from storage_model.process.listening_sockets import ListeningSocket, Purpose
from storage_model.quoting import quote
from target.api.commands.events import Event
from target.array.array import Array
from target.events.history import RECENT_EVENTS, select_events
from target.events.summary import summarize
from target.management.commands.status_document import build_status
from target.management.services.web import load_history
from target.management.services.web.metrics import render_metrics
from target.network.web_runner import WebRunner
from target.runtime.background_tasks import BackgroundTasks

log = logging.getLogger("pairvol.web")

MAX_EVENTS = 200
"""The number of latest events in ``/status.json``, and of the lines of their short view."""
_MAX_RUNNING_HANDLERS = 8
"""The requests that compete with health and the management commands for the turns of reports."""
_PEER_TIMEOUT_SECONDS = 1.0
"""Time limit for fetching the peer's status. After a timeout, the page shows local information only."""
_PEER_CACHE_SECONDS = 0.8
"""How long the peer's status is reused, so that the load on the link does not grow with the number of browsers."""
_HEADERS = {
    "Cache-Control": "no-store",
    "Content-Security-Policy": "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline';"
    " connect-src 'self'; img-src data:",
    "X-Content-Type-Options": "nosniff",
}

type Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


class WebServer:
    """The web UI of an array. Without a token, it has no authentication. ``peer_url`` is the peer's web UI, or "".

    ``query_peer`` returns the peer's volumes and sessions through the replication link, or raises UserError.
    """

    def __init__(self, array: Array, peer_url: str, query_peer: Callable[[], Awaitable[Any]]) -> None:
        self._array = array
        self._query_peer = query_peer
        self._peer_lock = asyncio.Lock()
        self._handlers = asyncio.Semaphore(_MAX_RUNNING_HANDLERS)
        self._peer_status: Any = None
        self._peer_status_expiry = 0.0
        self._peer_url = peer_url.rstrip("/")
        self._client: aiohttp.ClientSession | None = None
        self._runner: WebRunner | None = None
        self._listener: ListeningSocket | None = None
        self._needs_token = True
        self._load = load_history.LoadHistory(time.monotonic())
        self._tasks = BackgroundTasks("web UI")

    async def start(self, address: Address) -> str:
        """Start listening and return the URL of the web UI. Raises UserError."""
        self._sample_load()
        self._load.discard_samples()  # the counters of a running array include all earlier I/O
        self._needs_token = not is_loopback(address.host)

        app = web.Application(middlewares=[self._authenticate])
        app.add_routes(
            [
                web.get("/", self._get_page),
                web.get("/status.json", self._get_status),
                web.get("/load.json", self._get_load),
                web.get("/metrics", self._get_metrics),
            ]
        )

        self._runner = WebRunner(app)
        await self._runner.setup()
        self._listener = await self._array.sockets.open(Purpose.WEB, address, self._runner.create_protocol)

        self._client = aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(_PEER_TIMEOUT_SECONDS))
        self._tasks.add(asyncio.create_task(self._sample_load_forever()))
        return f"http://{next(iter(self._listener.bound), address)}/"

    async def _sample_load_forever(self) -> None:
        while True:
            await asyncio.sleep(load_history.SAMPLE_SECONDS)
            self._sample_load()

    def _sample_load(self) -> None:
        peer = self._array.peer
        traffic = None if peer is None else peer.link.traffic
        statistics = {name: volume.unit.io_stats for name, volume in self._array.volumes.items()}
        self._load.sample(time.monotonic(), time.time(), statistics, traffic)

    @property
    def _token(self) -> Secret | None:
        return self._array.secrets.web_token

    async def stop(self) -> None:
        await self._tasks.stop()
        if self._listener is not None:
            self._listener.close()
        if self._runner is not None:
            await self._runner.cleanup()
        if self._client is not None:
            await self._client.close()

    @web.middleware
    async def _authenticate(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        # Every request is short, so even a client with the password stays throttled.
        response: web.StreamResponse | None = self._refuse(request)
        if response is None:
            # On loopback, any user can request reports without a password.
            async with self._handlers:
                await self._array.report_turns.take()
                response = await handler(request)
        else:
            response.force_close()  # discards any pipelined requests
        response.headers.update(_HEADERS)
        return response

    def _refuse(self, request: web.Request) -> web.Response | None:
        """Return the response to a request that has an unknown ``Host`` or lacks the password, and otherwise None.

        The check of ``Host`` prevents DNS rebinding. A request with the password is exempt, because a browser sends a
        password only to the name for which it was entered, and an unknown name never gets the prompt.
        """
        if self._token is not None and has_token(request.headers.get("Authorization", ""), self._token):
            return None

        config = self._array.config.web
        name = parse_host_header(request.headers.get("Host", "localhost"))
        if config is not None and not config.accepts_host(name):
            fix = "use the IP address, or add the name to http.hosts and run pairvol config reload"
            return web.Response(status=421, text=f"{quote(name)} is not a known name of this web UI: {fix}\n")

        if self._token is not None or self._needs_token:  # a reload changes the address before the password
            return web.Response(status=401, headers={"WWW-Authenticate": 'Basic realm="pairvol", charset="UTF-8"'})
        return None

    async def _get_page(self, request: web.Request) -> web.Response:
        return web.Response(
            text=files(__package__).joinpath("page.html").read_text("utf-8"),
            content_type="text/html",
        )

    async def _get_metrics(self, request: web.Request) -> web.Response:
        turns = self._array.report_turns
        other = await self._get_peer_status()
        status = build_status(self._array) | {"other": other}
        units = dict(self._array.units)  # a reload may remove one meanwhile

        parts = []
        await turns.take()
        for part in render_metrics(status, units):
            parts.append(part)
            await turns.take()
        return web.Response(body=b"".join(parts), content_type="text/plain")

    async def _get_load(self, request: web.Request) -> web.Response:
        """Serve the last hour's load of the link, and of the volume in the query parameter ``volume``, or of all."""
        return web.json_response(self._load.as_json(request.query.get("volume") or None))

    async def _get_status(self, request: web.Request) -> web.Response:
        """Serve ``/status.json``: this array's status, the latest events, and the peer's status as ``other``.

        The query parameter ``alone`` omits the peer's status. Arrays set it when they query each other, to avoid a
        loop. It also omits ``event_summary``, the short view of the events of both.
        """
        other = {} if "alone" in request.query else {"other": await self._get_peer_status()}
        await self._array.report_turns.take()
        status = build_status(self._array) | other  # after the waits, so that it is current
        status["events"] = [event.as_json() for event in self._array.history.list_latest(MAX_EVENTS)]
        if "other" in status:
            status["event_summary"] = [line.as_json() for line in self._summarize_events(status["other"])]

        await self._array.report_turns.take()
        return web.json_response(status)

    def _summarize_events(self, peer_status: Any) -> list[Event]:
        """Return the latest lines of the short view. The peer's status has events that a lost link has not copied."""
        events = {event.id: event for event in self._array.history.list_latest(RECENT_EVENTS)}
        with suppress(LookupError, TypeError, ValueError):  # the status is missing, has no events, or is malformed
            events |= {event.id: event for event in map(Event.from_json, peer_status["events"])}
        return summarize(select_events(list(events.values())))[-MAX_EVENTS:]

    async def _get_peer_status(self) -> Any:
        """Return the status from the peer's web UI, else the part of it that the link supplies, else None."""
        async with self._peer_lock:
            if time.monotonic() >= self._peer_status_expiry:
                self._peer_status = await self._fetch_peer_status()
                if self._peer_status is None:
                    with suppress(UserError, TimeoutError):
                        async with asyncio.timeout(_PEER_TIMEOUT_SECONDS):
                            self._peer_status = await self._query_peer()
                self._peer_status_expiry = time.monotonic() + _PEER_CACHE_SECONDS
            return self._peer_status

    async def _fetch_peer_status(self) -> Any:
        if not self._peer_url or self._client is None:
            return None
        token = "" if self._token is None else self._token.value.decode()
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        try:
            async with self._client.get(f"{self._peer_url}/status.json?alone", headers=headers) as response:
                return await response.json() if response.status == 200 else None
        except (aiohttp.ClientError, TimeoutError, ValueError) as error:
            log.debug("%s: %s", self._peer_url, error)
            return None
