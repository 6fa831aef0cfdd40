"""The replication link over TCP: connects or listens, reconnects automatically, and routes answers. [IO]

The array with the lower serial number connects and its peer listens, so there is only one connection. A newly
established connection replaces an older one, because the peer reconnects only if it considers the old one dead.
"""

import asyncio
import logging
import random
import socket
import time
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial

from storage_model.errors import RemoteProtocolError
from storage_model.event_marks import STEP, EventMarks
from storage_model.options.address import Address, format_address, is_loopback
from storage_model.pair.generation import Generation
from storage_model.pair.timeouts import (
    LINK_CONNECT_TIMEOUT_SECONDS,
    LINK_RECONNECT_BACKOFF_SECONDS,
    LINK_STABLE_SECONDS,
    RECONNECT_GRACE_SECONDS,
)
from storage_model.process.input_throttle import InputThrottle
from storage_model.process.listening_sockets import ListeningSocket, ListeningSockets, Purpose
from storage_model.process.tcp import connect
from storage_model.protocol.hello_frames import (
    ACTIVE_ACTIVE_FEATURE,
    PROBE_FEATURE,
    AdvertisedPair,
    Hello,
    PairsUpdate,
)
from storage_model.protocol.link_frames import MAX_READ_LENGTH, Answer, Frame, FrameType
from storage_model.release import Release
from storage_model.site_names import SiteNames
from storage_model.volume import VolumeError
from target.replication.link.connection import (
    MAX_INFLIGHT_READS,
    RECEIVE_BUFFER_BYTES,
    LinkConnection,
    describe_network_error,
)
from target.replication.link.interface import LinkDown
from target.replication.link.lingering_close import LingeringConnections
from target.replication.link.peer_requests import PeerRequests
from target.replication.link.probe import LinkProbe
from target.replication.link.scheduler import LinkScheduler
from target.replication.link.tls import LinkTls
from target.replication.link.traffic import LinkTraffic
from target.runtime import eager
from target.runtime.background_tasks import RunningTasks
from target.runtime.eager import EagerFuture
from target.runtime.inflight_limit import InflightLimit
from target.runtime.io_counters import OperationCounters
from target.runtime.shielding import shield

log = logging.getLogger("pairvol.link")

_MAX_UNAUTHENTICATED = 16
"""Maximum number of connections in the handshake at once. Beyond this, an old one is evicted."""
_REJECT_LOG_BURST = 64
_REJECT_LOG_INTERVAL_SECONDS = 10.0
"""Token bucket for handshake failure warnings: a burst of ``_REJECT_LOG_BURST``, then one per interval."""
_FORWARD_INFLIGHT_LIMITS = 512, 32 << 20
"""Limits on the host commands in flight that this array has forwarded to the peer: (count, bytes).

The peer stops reading from the link when it has too many requests in progress. It would then also miss the answers that
those requests are waiting for. These limits are half of that threshold.
"""


class _RejectionLog:
    """The rate limit for warnings about failed handshakes. ``reasons`` has those that were logged recently."""

    def __init__(self) -> None:
        self.reasons: deque[str] = deque(maxlen=4)  # one refusal can end in several ways
        self._tokens = float(_REJECT_LOG_BURST)
        self._rejected_at = time.monotonic()

    def should_warn(self, reason: str) -> bool:
        now = time.monotonic()
        self._tokens = min(self._tokens + (now - self._rejected_at) / _REJECT_LOG_INTERVAL_SECONDS, _REJECT_LOG_BURST)
        self._rejected_at = now
        if reason in self.reasons or self._tokens < 1:
            return False
        self._tokens -= 1
        self.reasons.append(reason)
        return True


def _make_inflight_limits() -> dict[FrameType, InflightLimit]:
    forwarded = InflightLimit(*_FORWARD_INFLIGHT_LIMITS)
    return {
        FrameType.READ: InflightLimit(MAX_INFLIGHT_READS, MAX_INFLIGHT_READS * MAX_READ_LENGTH),
        FrameType.FORWARD: forwarded,
        FrameType.FORWARD_WRITES: forwarded,
    }


class LinkTransport:
    """The ``ReplicationLink`` implementation, with at most one established connection.

    ``on_connected`` receives the peer's HELLO and ``on_disconnected`` the reason. ``write_now`` may apply a write frame
    synchronously and return True to acknowledge it; ``on_frame`` receives all other requests and notifications.
    ``on_disk_stall`` receives the LDEV of a pair whose disk delays a peer request for too long, which depends on
    ``is_dispensable`` and ``is_disk_blocked`` (:class:`PeerRequests`). ``get_peer_identity`` returns the identity that
    the peer must have, if known, and ``is_peer_new`` whether the peer has never connected.
    ``get_generation`` and ``get_pairs`` supply the contents of HELLO, and ``add_history`` the fields that describe this
    array's pair records and former peers. ``on_identity_refused`` receives the authenticated peer's HELLO if either
    array refuses the identity of the other. ``on_release_announced`` receives the peer's release when the link comes
    up, and when a handshake fails while it is down.

    Without ``tls``, any client that knows the serial numbers can impersonate the peer, unless ``explain_wrong_user``
    returns a reason to reject its connection.
    """

    on_other_protocol: Callable[[socket.socket], None] | None = None
    """If set, receives the socket of each client of a TLS listener that does not begin with a TLS handshake."""
    is_stopping = False
    """Set when the array begins to stop, so that :meth:`stop` reports that to the peer."""
    has_peer_stopped = False
    """True from the peer's clean stop until the next connection."""
    peer_certificate = b""
    """The certificate that the peer presented in the latest handshake, in DER format; empty without TLS."""
    _on_handlers_done: asyncio.Event | None = None  # exists while the link stops

    def __init__(
        self,
        hello: Hello,
        on_connected: Callable[[Hello], None],
        on_disconnected: Callable[[str], Awaitable[None]],
        on_frame: Callable[[Frame], Awaitable[None]],
        get_peer_identity: Callable[[], str | None] = lambda: None,
        *,
        is_peer_new: Callable[[], bool],
        sites: SiteNames | None = None,
        write_now: Callable[[Frame], bool] = lambda frame: False,
        on_disk_stall: Callable[[int], None] = lambda pair: None,
        is_dispensable: Callable[[int], bool] = lambda pair: False,
        is_disk_blocked: Callable[[int], bool] = lambda pair: False,
        get_generation: Callable[[], Generation] = Generation,
        get_pairs: Callable[[], tuple[AdvertisedPair, ...]] = tuple,
        add_history: Callable[[Hello], Hello] = lambda hello: hello,
        on_identity_refused: Callable[[Hello], None] = lambda hello: None,
        on_release_announced: Callable[[Release], None] = lambda release: None,
        explain_wrong_user: Callable[[asyncio.BaseTransport], str] = lambda transport: "",
        tls: LinkTls | None = None,
        sockets: ListeningSockets | None = None,
    ) -> None:
        self.hello = hello
        self.sites = sites or SiteNames()
        self.tls = tls
        self.explain_wrong_user = explain_wrong_user
        self.probe = LinkProbe(self._open_probe if self.is_dialer else None, self.send)
        self._peer_addresses: Sequence[tuple[str, int]] = ()
        self.reached_address = ("", 0)
        """The address at which the connecting array has last completed a handshake with its peer."""
        self._is_started = False
        self._outdated: set[LinkConnection] = set()  # opened before the settings last changed

        self.on_connected = on_connected
        self.on_disconnected = on_disconnected
        self.on_frame = on_frame
        self.write_now = write_now
        self.on_disk_stall = on_disk_stall
        self.get_peer_identity = get_peer_identity
        self.add_history = add_history
        self.on_identity_refused = on_identity_refused
        self._on_release_announced = on_release_announced
        self._is_peer_new = is_peer_new
        self._get_generation = get_generation
        self._get_pairs = get_pairs

        self.scheduler = LinkScheduler()
        self.traffic = LinkTraffic(OperationCounters(time.monotonic))
        self._connection: LinkConnection | None = None
        self._sockets = sockets or ListeningSockets()
        self._server: ListeningSocket | None = None
        self._dialer: asyncio.Task[None] | None = None
        self._disconnect_task: asyncio.Task[None] | None = None

        self._throttle = InputThrottle()
        self._rejections = _RejectionLog()
        self.down_reason = ""
        """The most recent reason why a connection ended or could not be established."""
        self._disabled_reason = ""  # why the link is held offline; empty if it is enabled
        self._enabled = asyncio.Event()  # set while the link is enabled
        self._enabled.set()

        self._peer_requests = PeerRequests[LinkConnection](time.monotonic, is_dispensable, is_disk_blocked)
        self._limits = _make_inflight_limits()
        self._tasks = RunningTasks()
        self.connections: dict[LinkConnection, str] = {}  # connection -> remote address, oldest first
        self.lingering = LingeringConnections(_MAX_UNAUTHENTICATED)
        self.handler_count = self.handler_bytes = 0
        """The number of running frame handlers, and the payload bytes that they hold."""
        self.ciphertext_buffer = memoryview(bytearray(RECEIVE_BUFFER_BYTES))
        self.receive_buffer = memoryview(bytearray(RECEIVE_BUFFER_BYTES))
        """The receive buffer shared by all connections. Its contents are processed before the next receive."""

    @property
    def is_up(self) -> bool:
        """Whether a connection has completed the handshake and has not failed since."""
        return self._connection is not None

    @property
    def version(self) -> int:
        """The protocol version of the established connection, or 0 without one."""
        return 0 if self._connection is None else self._connection.version

    @property
    def is_encrypted(self) -> bool:
        """Whether the established connection uses TLS. That can differ from the settings for the next connection."""
        return self._connection is not None and bool(self._connection.peer_certificate)

    @property
    def is_trusted(self) -> bool:
        """Whether the established connection was authenticated by TLS, or has its other end on loopback."""
        if self._connection is None:
            return False
        return self.is_encrypted or is_loopback(self.connections.get(self._connection, ""))

    @property
    def _peer_name(self) -> str:
        return self.sites.of(self.hello.peer_serial)

    @property
    def is_dialer(self) -> bool:
        """Whether this array initiates the connection, which it does if it has the lower serial number."""
        return self.hello.serial < self.hello.peer_serial

    def advertise_pairs(self, changed: Iterable[str]) -> None:
        """Send the current pair list, and the names of the added, removed or modified pairs, if the link is up."""
        if self._connection is not None:
            pairs = self._get_pairs()
            self._connection.set_auto_failover(any(pair.needs_arbiter for pair in pairs))
            self._connection.send(PairsUpdate(tuple(pairs), tuple(changed)).to_frame())

    async def start(self, listen: tuple[str, int], *peers: tuple[str, int]) -> None:
        """Start listening on ``listen``, or connecting to each of ``peers`` in turn. Raises UserError."""
        await self.listen(listen)
        self._peer_addresses = peers
        self._is_started = True
        self._warn_if_unauthenticated()
        if self._server is not None:
            await self._server.accept()
        else:
            log.info("connecting to %s at %s:%d", self._peer_name, *peers[0], extra=STEP)
            self._dialer = asyncio.create_task(self._dial())

    async def listen(self, address: tuple[str, int]) -> None:
        """Move the listener to ``address``. Raises UserError, and then does not listen at all.

        Connections are accepted only after :meth:`start`, which a restarted array delays for the peer's takeover.
        """
        if self.is_dialer or (self._server is not None and self._server.address == address):
            return

        if self._server is not None:
            self._server.close()  # first, because the addresses may overlap; accepted connections stay open
            self._server = None
        self._server = await self._sockets.open(Purpose.LINK, Address(*address), self._accept, should_accept=False)
        if self._is_started:
            await self._server.accept()

    def _accept(self) -> asyncio.BaseProtocol:
        connection = LinkConnection(self)
        if self.tls is None:  # there is no authentication to wait for
            return connection
        return self._throttle.wrap(connection)

    def reconfigure(self, peers: Sequence[tuple[str, int]], tls: LinkTls | None) -> None:
        """Use these settings for all further connections, and test them. The established connection stays up."""
        self._peer_addresses = peers
        self.tls = tls
        self._outdated = set(self.connections)
        self._warn_if_unauthenticated()
        if self.is_up and tls is not None and not self.is_encrypted:
            log.warning(
                "replication link: the new protection starts with the next connection; run pairvol site reconnect"
            )
        self.probe.request()

    def reconnect(self, reason: str) -> None:
        """Close the established connection, so that the next one uses the current settings."""
        if self._connection is not None:
            self._connection.reject(reason)

    def _warn_if_unauthenticated(self) -> None:
        host, _ = self._peer_addresses[0] if self._server is None else self._server.address
        if self.tls is None and host != "localhost" and not is_loopback(host):
            log.warning(
                "replication link: not authenticated: any client that can reach %s can impersonate %s; set"
                " remote_copy.certificate_file, private_key_file and ca_file on both arrays",
                host,
                self.sites.peer,
            )

    def set_offline(self, reason: str) -> None:
        """Close all connections and keep the link down for ``reason``. An empty reason enables the link again."""
        self._disabled_reason = reason
        if not reason:
            self._enabled.set()
            return

        self._enabled.clear()
        for connection in list(self.connections):
            connection.reject(reason)

    def close(self) -> None:
        """Close all connections without sending a reason, and stop listening and reconnecting."""
        if self._dialer is not None:
            self._dialer.cancel()
        if self._server is not None:
            self._server.close()
        for connection in list(self.connections):
            connection.disconnect("this array is shutting down")

    async def stop(self) -> None:
        """Close the link, and wait for the running handlers and for the delivery of the last frames."""
        await self.probe.stop()
        if self._dialer is not None:
            self._dialer.cancel()
            await asyncio.gather(self._dialer, return_exceptions=True)
        connection = self._connection
        if self.is_stopping and connection is not None:
            connection.announce_stop()
        self.close()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        if self.handler_count:
            self._on_handlers_done = asyncio.Event()
            await self._on_handlers_done.wait()

        # The process may exit next. Connections that had already failed do not delay that.
        if connection is not None:
            await connection.wait_for_delivery()
        self.lingering.abort()

    def request(self, frame: Frame) -> Awaitable[Frame]:
        """Send a request, subject to its in-flight limit. Awaiting the result returns the ANSWER or raises LinkDown."""
        connection = self._connection
        if connection is None:
            return eager.fail(_link_down_error())
        if (limit := self._limits.get(frame.type)) is not None:
            return self._request_limited(limit, connection, frame)
        future: EagerFuture[Frame] = EagerFuture()
        connection.send_request(frame, future.complete, at_once=frame.type is FrameType.WRITES)
        return future

    def send_request(self, frame: Frame, on_reply: Callable[[Frame | LinkDown], None]) -> None:
        """Send a request, subject to its in-flight limit. ``on_reply`` is called once with the ANSWER or LinkDown."""
        connection = self._connection
        limit = self._limits.get(frame.type)
        if connection is None:
            asyncio.get_running_loop().call_soon(on_reply, _link_down_error())
        elif limit is None:
            connection.send_request(frame, on_reply, at_once=True)
        elif (size := limit.try_acquire(len(frame.payload))) is not None:
            connection.send_request(frame, partial(_release_and_notify, limit, size, on_reply), at_once=True)
        else:
            self._tasks.add(asyncio.create_task(self._send_request_limited(limit, connection, frame, on_reply)))

    def call_soon(self, call: Callable[[], None]) -> None:
        """Schedule ``call`` to run after the current event-loop iteration."""
        asyncio.get_running_loop().call_soon(call)

    async def _request_limited(self, limit: InflightLimit, connection: LinkConnection, frame: Frame) -> Frame:
        size = await limit.acquire(len(frame.payload) + frame.length_bytes)
        try:
            if self._connection is not connection:
                raise LinkDown("the replication link went down")
            future: EagerFuture[Frame] = EagerFuture()
            connection.send_request(frame, future.complete)
            return await future
        finally:
            limit.release(size)

    async def _send_request_limited(
        self,
        limit: InflightLimit,
        connection: LinkConnection,
        frame: Frame,
        on_reply: Callable[[Frame | LinkDown], None],
    ) -> None:
        reply: Frame | LinkDown
        try:
            reply = await self._request_limited(limit, connection, frame)
        except LinkDown as error:
            reply = error
        self.call_soon(partial(on_reply, reply))

    def send(self, frame: Frame) -> None:
        """Send an answer or notification to the peer, or drop it if the link is down.

        An answer is also dropped if its request arrived on an earlier connection or has already been answered.
        """
        connection = self._connection
        is_answer = frame.type is FrameType.ANSWER
        if is_answer:
            pending = self._peer_requests.complete(frame.request)
            if pending is None or pending.connection is not connection:
                return  # on another connection, the same ID could belong to a different request
            frame.request = pending.request

        if connection is not None:
            if connection.is_congested:
                connection.add_to_backlog(frame)
            is_last = is_answer and not self._peer_requests.pending  # no other answer can join it
            connection.send(frame, at_once=is_last)

    def track_request(self, connection: LinkConnection, frame: Frame) -> int:
        """Record a request from the peer as unanswered, and return a local ID to use in its answer.

        :meth:`send` uses that ID to find the request's connection and the ID that the peer gave it.
        """
        return self._peer_requests.add(connection, frame)

    def untrack_request(self, number: int) -> None:
        """Forget the peer request with local ID ``number``, because it is answered without :meth:`send`."""
        self._peer_requests.complete(number)

    def on_answer_ready(self, request: int) -> None:
        """Stop the disk timeout of the peer's ``request``, because its answer now waits only for the link."""
        self._peer_requests.stop_timeout(request)

    def time_out_stalled(self, connection: LinkConnection, now: float) -> None:
        """Answer DISK_STALLED to peer requests whose disk I/O has timed out. Their eventual answers are dropped."""
        for stalled in self._peer_requests.remove_stalled(connection, now):
            self.on_disk_stall(stalled.pair)
            connection.send(Frame(FrameType.ANSWER, request=stalled.request, flags=Answer.DISK_STALLED))

        # A PING with a new progress value restarts the peer's link timeout, of this request and of all later ones.
        if prolonged := self._peer_requests.find_prolonged(connection, now):
            age_milliseconds = int(1000 * (now - prolonged.received_at))
            connection.send(Frame(FrameType.PING, request=prolonged.request, length_bytes=age_milliseconds))

    async def _dial(self) -> None:
        """Connect to the peer, and reconnect with backoff whenever the connection ends, until cancelled."""
        # An array that has none of its configured addresses may be a clone of a running one. It must not connect,
        # because it would displace the original's link.
        if not self._sockets.has_address.is_set():
            self.down_reason = "not contacted until this site has one of its addresses"
            await self._sockets.has_address.wait()

        # The array of a new site is started only after pairvol join has ended, so its port is closed at first.
        loop = asyncio.get_running_loop()
        grace_ends_at = loop.time() + RECONNECT_GRACE_SECONDS
        is_awaited = False

        attempt = 0  # selects the backoff
        short_lived = 0  # consecutive connections that ended early, so that a flapping link backs off too
        failures = 0  # selects the address
        while True:
            peer = self._peer_addresses[failures % len(self._peer_addresses)]
            failures += 1
            try:
                # Not wait_for, which may swallow the cancellation by stop().
                async with asyncio.timeout(LINK_CONNECT_TIMEOUT_SECONDS):
                    _, connection = await self._connect(peer)
                connected_at = time.monotonic()
                was_established = await shield(connection.closed)  # shielded: it must outlive a cancelled _dial
                if was_established:
                    was_stable = time.monotonic() - connected_at >= LINK_STABLE_SECONDS
                    short_lived = 0 if was_stable else short_lived + 1
                    attempt = max(0, short_lived - 1)
                    failures = 0
            except (OSError, TimeoutError) as error:
                self.down_reason = (
                    f"{format_address(peer)} cannot be reached: {describe_network_error(error, self.sites)}"
                )
                was_awaited = is_awaited
                is_closed = isinstance(error, ConnectionRefusedError)
                is_awaited = is_closed and self._is_peer_new() and loop.time() < grace_ends_at
                if not attempt or (was_awaited and not is_awaited):
                    self._log_unreachable(is_awaited=is_awaited)

            # Add jitter so that many arrays do not reconnect in lockstep after a network failure.
            pause = LINK_RECONNECT_BACKOFF_SECONDS[min(attempt, len(LINK_RECONNECT_BACKOFF_SECONDS) - 1)]
            await asyncio.sleep(pause * random.uniform(0.75, 1.25))  # noqa: S311 - it is no secret
            if self._disconnect_task is not None:  # a connection is rejected until the last loss has been handled
                await asyncio.wait([self._disconnect_task])
            await self._enabled.wait()
            attempt += 1

    def _log_unreachable(self, *, is_awaited: bool) -> None:
        name = self.sites.peer_site or f"peer {self._peer_name}"
        if is_awaited:
            log.info("replication link: waiting for the first start of %s: %s", name, self.down_reason, extra=STEP)
        elif self.has_peer_stopped:
            log.info("replication link: waiting for %s to start again: %s", name, self.down_reason, extra=STEP)
        else:
            log.warning("replication link: %s at %s; retrying", name, self.down_reason)

    async def _open_probe(self) -> str:
        """Open a connection that ends after its handshake. Return why it failed at the first address, or ""."""
        errors = []
        for peer in self._peer_addresses:
            errors.append(await self._probe_address(peer))
            if not errors[-1]:
                return ""
        return errors[0]

    async def _probe_address(self, peer: tuple[str, int]) -> str:
        try:
            async with asyncio.timeout(LINK_CONNECT_TIMEOUT_SECONDS):
                _, connection = await self._connect(peer, is_probe=True)
        except (OSError, TimeoutError) as error:
            return f"{format_address(peer)} cannot be reached: {describe_network_error(error, self.sites)}"
        return "" if await shield(connection.closed) else connection.close_reason

    async def _connect(
        self, peer: tuple[str, int], *, is_probe: bool = False
    ) -> tuple[asyncio.Transport, LinkConnection]:
        """Open a TCP connection to ``peer``. Raises OSError."""
        return await connect(partial(LinkConnection, self, peer, is_probe=is_probe), *peer)

    def admit(self, connection: LinkConnection, address: str) -> None:
        """Register a new connection. If too many are in the handshake, evict the oldest from the busiest address."""
        self.connections[connection] = address
        if self._server is not None and self._server.is_closed:  # it was accepted just before the close
            asyncio.get_running_loop().call_soon(connection.disconnect, "this array is shutting down")
        elif self._disabled_reason:
            asyncio.get_running_loop().call_soon(connection.reject, self._disabled_reason)
        waiting = {other: host for other, host in self.connections.items() if not other.is_established}
        if len(waiting) > _MAX_UNAUTHENTICATED:
            (busiest, _), *_ = Counter(waiting.values()).most_common(1)
            oldest = next(other for other, host in waiting.items() if host == busiest)
            oldest.reject("too many connections")

    def make_hello(self, *, is_probe: bool = False) -> Hello:
        """Build a connection's HELLO with the current generation numbers and pairs."""
        hello = replace(self.hello, generation=self._get_generation(), pairs=self._get_pairs())
        hello = self.add_history(hello)
        if any(pair.needs_arbiter for pair in hello.pairs):
            hello = replace(hello, required_features=(ACTIVE_ACTIVE_FEATURE, *hello.required_features))
        if is_probe:
            hello = replace(hello, required_features=(PROBE_FEATURE, *hello.required_features))
        return hello

    def next_request_id(self) -> int:
        """Allocate a request ID without sending a request. Return 0 if the link is down.

        ``GenerationExchange`` compares two such IDs to detect whether any request was sent in between.
        """
        return 0 if self._connection is None else self._connection.next_request_id()

    def on_established(self, connection: LinkConnection, hello: Hello) -> None:
        """Make a connection the active one after its handshake, replacing any previous connection."""
        self.peer_certificate = connection.peer_certificate
        self.reached_address = connection.dialed_address
        if PROBE_FEATURE in (*hello.required_features, *connection.hello.required_features):
            connection.disconnect("the probe has succeeded")
            return

        if connection in self._outdated:
            connection.reject("the link settings changed during the handshake; retry")
            return
        current_hello = replace(self.add_history(self.hello), peer_identity=self.get_peer_identity())
        if not current_hello.accepts(hello):
            connection.reject("the expected peer has changed during the handshake; retry")
            return

        if self._connection is not None:
            self._connection.disconnect(f"replaced by a new connection from {self.sites.peer}")
        if self._disconnect_task is not None and not self._disconnect_task.done():
            # Pairs must finish handling the old link's loss first, or they would treat the new link as lost too.
            connection.reject("still handling the loss of the previous connection; retry")
            return

        self._connection = connection
        self.scheduler.set_window(connection.window)
        self.down_reason = ""
        self.has_peer_stopped = False
        self._rejections.reasons.clear()
        self.probe.on_link_changed(is_up=True)
        log.info("link to %s is up", self._peer_name, extra=EventMarks(brief="replication link is up"))

        pairs = self._get_pairs()
        # If pairs have changed since this array sent its HELLO, advertise all pairs of their groups again.
        changed = set(connection.hello.pairs).symmetric_difference(pairs)
        if changed:
            groups = {pair.group for pair in changed}  # the peer blocks a whole group if the HELLO lacks a member
            self.advertise_pairs({pair.name for pair in (*changed, *pairs) if pair.group in groups})

        self._report_release(connection)
        self.on_connected(hello)

    def _report_release(self, connection: LinkConnection) -> None:
        if connection.peer_release is not None:
            self._on_release_announced(connection.peer_release)

    def on_closed(self, connection: LinkConnection, reason: str) -> None:
        """Discard a closed connection's peer requests and, if it was the active one, report link loss."""
        unanswered = self._peer_requests.discard(connection)

        if self._connection is None and not connection.is_established:
            self._report_release(connection)

        if self._connection is connection:
            self._connection = None
            self.down_reason = reason
            self.probe.on_link_changed(is_up=False)
            self.has_peer_stopped = connection.has_peer_stopped
            level = logging.INFO if connection.is_clean_stop else logging.WARNING
            marks = EventMarks(is_step=connection.is_clean_stop and not self.has_peer_stopped)
            log.log(level, "link to %s is down: %s", self._peer_name, reason, extra=marks)
            self.handler_count += 1
            self._disconnect_task = asyncio.create_task(self._run_handler(self.on_disconnected(reason), connection))
            self._tasks.add(self._disconnect_task)
            self.scheduler.set_window(None)  # last, so that the pairs learn of the loss before waiting writes resume

        for pair in unanswered:
            self.on_disk_stall(pair)  # the disk I/O may still be pending when the link comes back

    def on_handshake_failed(self, reason: str) -> None:
        """Log a failed handshake. Repeats of the same reason, and failures over the rate limit, are logged at DEBUG."""
        level = logging.WARNING if self._rejections.should_warn(reason) else logging.DEBUG
        log.log(level, "link to %s refused: %s", self._peer_name, reason)
        self.down_reason = reason

    def handle_frame(self, frame: Frame, connection: LinkConnection, *, at_once: bool) -> None:
        """Run ``on_frame`` for a received frame: in a task or, with ``at_once``, eagerly."""
        self.handler_count += 1
        payload_bytes = len(frame.payload)
        self.handler_bytes += payload_bytes
        handler = self._run_handler(self.on_frame(frame), connection, payload_bytes)
        if at_once:
            eager.run(handler, self._tasks)
        else:
            self._tasks.add(asyncio.create_task(handler))

    async def _run_handler(
        self, coroutine: Awaitable[None], connection: LinkConnection, payload_bytes: int = 0
    ) -> None:
        """Run a handler that the caller has added to :attr:`handler_count` and :attr:`handler_bytes`."""
        try:
            await coroutine
        except RemoteProtocolError as error:
            connection.reject(str(error))
        # The peer will never get its answer. Drop the link rather than let the pair hang.
        except VolumeError as error:
            log.error("request from %s failed on a local disk: %s; dropping the link", self._peer_name, error)
            connection.reject("disk failure while handling a request; see the log of the failing array")
        except Exception:
            log.exception("frame from %s could not be handled: internal error; dropping the link", self._peer_name)
            connection.reject("internal error while handling a frame; see the log of the failing array")
        finally:
            self.handler_count -= 1
            self.handler_bytes -= payload_bytes
            if self._connection is not None and self._connection.is_paused:
                self._connection.maybe_resume_reading()
            if self._on_handlers_done is not None and not self.handler_count:
                self._on_handlers_done.set()


def _link_down_error() -> LinkDown:
    return LinkDown("the replication link is down")


def _release_and_notify(
    limit: InflightLimit, size: int, on_reply: Callable[[Frame | LinkDown], None], reply: Frame | LinkDown
) -> None:
    limit.release(size)
    on_reply(reply)
