"""The remote-copy link on TCP: connects or listens, reconnects by itself, matches answers to requests. [IO]

The array with the lower serial number dials, the other one listens, so that there is one connection. A new connection
that has logged in replaces an older one: the peer would not dial while it thought the old one alive.
"""

import asyncio
import itertools
import logging
import os
import random
import socket
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from storage_model.errors import RemoteProtocolError, UserError
from storage_model.options.address import format_address, is_loopback
from storage_model.options.secret import Secret
from storage_model.pair.generation import Generation
from storage_model.pair.timeouts import (
    LINK_CONNECT_TIMEOUT_SECONDS,
    LINK_RECONNECT_BACKOFF_SECONDS,
    PEER_REQUEST_STALL_SECONDS,
    STRETCHED_PEER_REQUEST_STALL_SECONDS,
)
from storage_model.process.accepting import ACCEPT_BATCH_SIZE, start_accepting
from storage_model.process.loopback_tcp import disable_loopback_pacing, disable_tcp_pacing
from storage_model.protocol.hello_frames import KEY_FEATURE, STRETCHED_FEATURE, AdvertisedPair, Hello, pairs_frame
from storage_model.protocol.link_frames import MAX_READ_LENGTH, Answer, Frame, FrameType
from storage_model.volume import VolumeError
from target.link.backpressure import MAX_INFLIGHT_READS
from target.link.connection import RECEIVE_BUFFER_BYTES, LinkConnection
from target.link.inflight_limit import InflightLimit
from target.link.interface import LinkDown
from target.link.tls import LinkTls
from target.runtime import eager

log = logging.getLogger("pairvol.link")

_MAX_UNAUTHENTICATED = 16
"""That have yet to log in, which the link machine gives them a few seconds for; one too many, and an old one goes."""
_REJECT_LOG_BURST = 64
_REJECT_LOG_INTERVAL_SECONDS = 10.0
"""What strangers can make the log grow by: so many lines, and then one in so many seconds."""
_FORWARD_INFLIGHT_LIMITS = 512, 32 << 20
"""Commands of hosts at a time that the other array does for this one, and bytes of their data. It reads nothing more
when it has twice as much to do, nor the answers that it waits for itself."""
_DISK_IO_FRAMES = frozenset(
    (
        FrameType.WRITE,
        FrameType.WRITES,
        FrameType.FORWARDED,
        FrameType.READ,
        FrameType.FLUSH,
        FrameType.DIGEST,
    )
)


class _PeerRequest(NamedTuple):
    """A request of the other array: where it came from, its number there, and the pair, if it is for a medium."""

    connection: LinkConnection
    request: int
    pair: int | None
    is_flush: bool
    received_at: float


class LinkTransport:
    """Implements ``copy_link.ReplicationLink`` over at most one live connection.

    ``opened`` is called with the peer's HELLO, ``lost`` with the reason, ``received`` with each frame that is no
    answer, after ``write_now`` with each WRITE: True if it is DONE. ``late`` is told of whose pair a medium keeps the
    other array waiting, sooner where it ``is_stretched``. ``get_peer_identity`` answers which identity the peer must have,
    ``state_counts`` and ``pairs`` what a HELLO shows of them. Without ``key`` and ``tls``, whoever reaches the port and
    knows the serial numbers can take the peer's place.
    """

    def __init__(
        self,
        hello: Hello,
        opened: Callable[[Hello], None],
        lost: Callable[[str], Awaitable[None]],
        received: Callable[[Frame], Awaitable[None]],
        known_peer: Callable[[], str | None] = lambda: None,
        *,
        write_now: Callable[[Frame], bool] = lambda frame: False,
        late: Callable[[int], None] = lambda pair: None,
        is_stretched: Callable[[int], bool] = lambda pair: False,
        state_counts: Callable[[], Generation] = Generation,
        pairs: Callable[[], tuple[AdvertisedPair, ...]] = tuple,
        key: Secret | None = None,
        tls: LinkTls | None = None,
    ) -> None:
        self.hello = hello
        self.key = key
        self.tls = tls
        self.on_connected = opened
        self.on_disconnected = lost
        self.on_frame = received
        self.write_now = write_now
        self.on_disk_stall = late
        self.is_stretched = is_stretched
        self.get_peer_identity = known_peer
        self._get_generation = state_counts
        self._get_pairs = pairs
        self._connection: LinkConnection | None = None
        self._server: asyncio.Server | None = None
        self._dialer: asyncio.Task[None] | None = None
        self._disconnect_task: asyncio.Task[None] | None = None
        self._last_rejection = ""
        self.down_reason = ""
        """The latest that has ended a connection, or kept one from beginning."""
        self._reject_log_tokens = float(_REJECT_LOG_BURST)
        self._rejected_at = time.monotonic()
        self._disabled_reason = ""  # why there is to be no link
        self._enabled = asyncio.Event()  # set while there is to be one
        self._enabled.set()
        self._peer_requests: dict[int, _PeerRequest] = {}  # by our number
        self._local_ids = itertools.count(1)
        forwarded = InflightLimit(*_FORWARD_INFLIGHT_LIMITS)
        self._limits = {
            FrameType.READ: InflightLimit(MAX_INFLIGHT_READS, MAX_INFLIGHT_READS * MAX_READ_LENGTH),
            FrameType.FORWARD: forwarded,
            FrameType.FORWARD_WRITES: forwarded,
        }
        self._queued_requests: set[asyncio.Task[None]] = set()  # no handlers: what they wait for has yet to be read
        self.connections: dict[LinkConnection, str] = {}  # the oldest first, with the address at the other end
        self.tasks: dict[asyncio.Task[None], int] = {}
        """The handlers under way, each with the bytes of payload that it holds."""
        self.handler_bytes = 0
        """All handlers together hold so much payload, in bytes."""
        self.receive_buffer = memoryview(bytearray(RECEIVE_BUFFER_BYTES))
        """Every connection receives here: what is in it is dealt with before the next one receives."""

    @property
    def is_up(self) -> bool:
        """True between the peer's accepted HELLO and the link's failure."""
        return self._connection is not None

    @property
    def is_dialer(self) -> bool:
        """True if it is for this array to connect."""
        return self.hello.serial < self.hello.peer_serial

    @property
    def listen_address(self) -> tuple[str, int]:
        """Host and port, of the array that does not dial."""
        assert self._server is not None
        host, port = self._server.sockets[0].getsockname()[:2]
        return host, port

    def advertise_pairs(self, changed: Iterable[str]) -> None:
        """These pairs have come, gone or changed: the other array hears so, if the link is up."""
        if self._connection is not None:
            self._connection.send(pairs_frame(self._get_pairs(), changed))

    async def start(self, listen: tuple[str, int], peer: tuple[str, int]) -> None:
        """Listen at one address, or dial the other and go on dialling; raises UserError if the address is taken."""
        host = peer[0] if self.is_dialer else listen[0]
        if self.key is None and self.tls is None and host != "localhost" and not is_loopback(host):
            log.warning(
                "the remote-copy link is open to everybody who can reach %s: give both arrays a key or certificates"
                " (remote_copy.key_file, certificate_file)",
                host,
            )
        if self.is_dialer:
            log.info("dialling array %s at %s:%d (the lower serial number dials)", self.hello.peer_serial, *peer)
            self._dialer = asyncio.create_task(self._dial(peer))
            return
        loop = asyncio.get_running_loop()
        try:
            self._server = await loop.create_server(
                lambda: LinkConnection(self),
                *listen,
                reuse_address=True,
                backlog=ACCEPT_BATCH_SIZE,
                start_serving=False,
            )
            disable_loopback_pacing(self._server)
            await start_accepting(self._server)
        except OSError as error:
            raise UserError(f"remote_copy.listen {listen[0]}:{listen[1]}: {error.strerror}") from None

    def set_offline(self, reason: str) -> None:
        """Hang up, and connect no more before this is called with an empty reason."""
        self._disabled_reason = reason
        if reason:
            self._enabled.clear()
        else:
            self._enabled.set()
        for connection in list(self.connections) if reason else ():
            connection.reject(reason)

    async def stop(self) -> None:
        """Hang up and stop connecting."""
        if self._dialer is not None:
            self._dialer.cancel()
            await asyncio.gather(self._dialer, return_exceptions=True)
        if self._server is not None:
            self._server.close()
        for connection in list(self.connections):
            connection.disconnect("this array stops")
        await asyncio.gather(*self.tasks, *self._queued_requests, return_exceptions=True)

    def request(self, frame: Frame) -> Awaitable[Frame]:
        """See ``ReplicationLink``."""
        connection = self._connection
        if connection is None:
            refused: asyncio.Future[Frame] = asyncio.get_running_loop().create_future()
            _resolve_future(refused, _link_down_error())
            return refused
        limit = self._limits.get(frame.type)
        return _request_future(connection, frame) if limit is None else self._request_limited(limit, connection, frame)

    def send_request(self, frame: Frame, heard: Callable[[Frame | LinkDown], None]) -> None:
        """See ``ReplicationLink``."""
        connection, limit = self._connection, self._limits.get(frame.type)
        if connection is None:
            asyncio.get_running_loop().call_soon(heard, _link_down_error())
        elif limit is None:
            connection.send_request(frame, heard, at_once=True)
        elif (size := limit.try_acquire(len(frame.payload))) is not None:
            connection.send_request(frame, partial(_release_and_notify, limit, size, heard), at_once=True)
        else:
            turn = asyncio.create_task(
                self._run_handler(self._send_request_limited(limit, connection, frame, heard), connection)
            )
            self._queued_requests.add(turn)
            turn.add_done_callback(self._queued_requests.discard)

    def call_soon(self, call: Callable[[], None]) -> None:
        """See ``ReplicationLink``."""
        asyncio.get_running_loop().call_soon(call)

    async def _request_limited(self, limit: InflightLimit, connection: LinkConnection, frame: Frame) -> Frame:
        size = await limit.acquire(len(frame.payload) + frame.length_bytes)
        try:
            if self._connection is not connection:
                raise LinkDown("the link to the other array went down")
            return await _request_future(connection, frame)
        finally:
            limit.release(size)

    async def _send_request_limited(
        self,
        limit: InflightLimit,
        connection: LinkConnection,
        frame: Frame,
        heard: Callable[[Frame | LinkDown], None],
    ) -> None:
        try:
            heard(await self._request_limited(limit, connection, frame))
        except LinkDown as error:
            heard(error)

    def send(self, frame: Frame) -> None:
        """See ``ReplicationLink``."""
        connection = self._connection
        if frame.type is FrameType.ANSWER:
            asked = self._peer_requests.pop(frame.request, None)
            if asked is None or asked.connection is not connection:
                return  # on another connection it would answer whichever request has that number there
            frame.request = asked.request
        if connection is not None:
            if connection.is_congested:
                connection.add_to_backlog(frame)
            connection.send(frame)

    def track_request(self, connection: LinkConnection, frame: Frame) -> int:
        """The number by which :meth:`send` finds the connection that a request came from."""
        ours = next(self._local_ids)
        pair = frame.pair if frame.type in _DISK_IO_FRAMES else None
        self._peer_requests[ours] = _PeerRequest(
            connection, frame.request, pair, frame.type is FrameType.FLUSH, time.monotonic()
        )
        return ours

    def untrack_request(self, number: int) -> None:
        """What :meth:`asked` has given a number is answered without it."""
        self._peer_requests.pop(number, None)

    def time_out_stalled(self, connection: LinkConnection, now: float) -> None:
        """Say of what waits for a medium for too long that it does. Its own answer, if one comes, is not sent."""
        for ours, asked in list(self._peer_requests.items()):
            waits = now - asked.received_at
            if waits < STRETCHED_PEER_REQUEST_STALL_SECONDS:
                break
            if asked.connection is not connection or asked.pair is None:
                continue
            if waits >= PEER_REQUEST_STALL_SECONDS or (self.is_stretched(asked.pair) and not asked.is_flush):
                del self._peer_requests[ours]
                self.on_disk_stall(asked.pair)
                connection.send(Frame(FrameType.ANSWER, request=asked.request, flags=Answer.DISK_STALLED))

    async def _dial(self, peer: tuple[str, int]) -> None:
        attempt = 0
        while True:
            try:
                # Not wait_for, which may swallow the cancellation by stop().
                async with asyncio.timeout(LINK_CONNECT_TIMEOUT_SECONDS):
                    _, connection = await self._connect(peer)
                if await asyncio.shield(connection.closed):  # not cancelled with the dialler: it has yet to end
                    attempt = 0
            except (OSError, TimeoutError) as error:
                self.down_reason = f"{format_address(peer)} cannot be reached: {str(error) or 'timeout'}"
                if not attempt:
                    log.warning("array %s at %s", self.hello.peer_serial, self.down_reason)
            # Spread, so that many arrays do not come back in step after a failure of the network.
            pause = LINK_RECONNECT_BACKOFF_SECONDS[min(attempt, len(LINK_RECONNECT_BACKOFF_SECONDS) - 1)]
            await asyncio.sleep(pause * random.uniform(0.75, 1.25))  # noqa: S311 - it is no secret
            if self._disconnect_task is not None:
                await asyncio.wait([self._disconnect_task])
            await self._enabled.wait()
            attempt += 1

    async def _connect(self, peer: tuple[str, int]) -> tuple[asyncio.Transport, LinkConnection]:
        loop = asyncio.get_running_loop()
        if not is_loopback(peer[0]):
            return await loop.create_connection(lambda: LinkConnection(self), *peer)
        family = socket.AF_INET6 if ":" in peer[0] else socket.AF_INET
        sock = socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)  # or asyncio takes it for none of TCP's
        try:
            sock.setblocking(False)
            disable_tcp_pacing(sock)
            await loop.sock_connect(sock, peer)
            return await loop.create_connection(lambda: LinkConnection(self), sock=sock)
        except BaseException:
            sock.close()
            raise

    def admit(self, connection: LinkConnection, address: str) -> None:
        """A connection has come in. Of too many strangers the oldest goes, of the address that has most of them."""
        self.connections[connection] = address
        if self._disabled_reason:
            asyncio.get_running_loop().call_soon(connection.reject, self._disabled_reason)
        waiting = {one: where for one, where in self.connections.items() if not one.is_established}
        if len(waiting) > _MAX_UNAUTHENTICATED:
            (crowded, _), *_ = Counter(waiting.values()).most_common(1)
            next(one for one, where in waiting.items() if where == crowded).reject("too many connections")

    def make_hello(self) -> Hello:
        """For one connection: with the counts and pairs of now, and a nonce of its own, if there is a key."""
        hello = replace(self.hello, generation=self._get_generation(), pairs=self._get_pairs())
        if any(pair.stretched for pair in hello.pairs):
            hello = replace(hello, required=(STRETCHED_FEATURE,))
        if self.key is None:
            return hello
        return replace(hello, nonce=os.urandom(32).hex(), required=(KEY_FEATURE, *hello.required))

    def next_request_id(self) -> int:
        """See ``state_exchange.GenerationLink``."""
        return 0 if self._connection is None else self._connection.next_request_id()

    def on_established(self, connection: LinkConnection, hello: Hello) -> None:
        """The handshake of a connection succeeded."""
        if self._connection is not None:
            self._connection.disconnect("the other array connected anew")
        if self._disconnect_task is not None and not self._disconnect_task.done():
            # Told of the new link before they have dealt with the loss of the old one, pairs would take both for lost.
            connection.reject("the loss of the connection before is being dealt with, dial again")
            return
        self._connection = connection
        self.down_reason = self._last_rejection = ""
        log.info("link to array %s is up", hello.serial)
        if changed := {*connection.hello.pairs} ^ {*self._get_pairs()}:  # during the handshake
            self.advertise_pairs({offer.name for offer in changed})
        self.on_connected(hello)

    def on_closed(self, connection: LinkConnection, reason: str) -> None:
        """A connection ended."""
        unanswered = [asked.pair for asked in self._peer_requests.values() if asked.connection is connection]
        self._peer_requests = {
            ours: asked for ours, asked in self._peer_requests.items() if asked.connection is not connection
        }
        if self._connection is connection:
            self._connection, self.down_reason = None, reason
            log.warning("link to array %s is down: %s", self.hello.peer_serial, reason)
            self._disconnect_task = self._start_handler(self.on_disconnected(reason), connection)
        for pair in unanswered:
            if pair is not None:
                self.on_disk_stall(pair)  # it may wait for the medium still when there is a link again

    def on_handshake_failed(self, reason: str) -> None:
        """A connection ended before its handshake; dialled again and again, it is told once."""
        now = time.monotonic()
        self._reject_log_tokens += (now - self._rejected_at) / _REJECT_LOG_INTERVAL_SECONDS
        self._reject_log_tokens = min(self._reject_log_tokens, _REJECT_LOG_BURST)
        self._rejected_at = now
        told = reason != self._last_rejection and self._reject_log_tokens >= 1
        self._reject_log_tokens -= told
        level = logging.WARNING if told else logging.DEBUG
        log.log(level, "link to array %s refused: %s", self.hello.peer_serial, reason)
        self.down_reason = self._last_rejection = reason

    def spawn(self, coroutine: Awaitable[None], connection: LinkConnection, held: int, *, at_once: bool) -> None:
        """Run the handler of a frame with ``held`` bytes of payload to its end; ``at_once``: it hardly ever waits, and
        then needs no task."""
        run = self._run_handler(coroutine, connection)
        if not at_once:
            _ = self._track_handler(asyncio.create_task(run), held)
        elif (task := eager.start(run, _ignore_result)) is not None:
            _ = self._track_handler(task, held)

    def _start_handler(self, coroutine: Awaitable[None], connection: LinkConnection) -> asyncio.Task[None]:
        return self._track_handler(asyncio.create_task(self._run_handler(coroutine, connection)))

    def _track_handler(self, task: asyncio.Task[None], held: int = 0) -> asyncio.Task[None]:
        self.tasks[task] = held
        self.handler_bytes += held
        task.add_done_callback(self._on_handler_done)
        return task

    def _on_handler_done(self, task: asyncio.Task[None]) -> None:
        self.handler_bytes -= self.tasks.pop(task)
        if self._connection is not None:
            self._connection.maybe_resume_reading()

    async def _run_handler(self, coroutine: Awaitable[None], connection: LinkConnection) -> None:
        try:
            await coroutine
        except RemoteProtocolError as error:
            connection.reject(str(error))
        # The peer waits for an answer that will not come: better a link that is down than a pair that hangs.
        except VolumeError as error:
            log.error("a frame of array %s could not be carried out: %s", self.hello.peer_serial, error)
            connection.reject("a medium of the other array failed, see its log")
        except Exception:
            log.exception("a frame of array %s could not be handled", self.hello.peer_serial)
            connection.reject("internal error at the other array, see its log")


def _link_down_error() -> LinkDown:
    return LinkDown("the link to the other array is down")


def _release_and_notify(
    limit: InflightLimit, size: int, heard: Callable[[Frame | LinkDown], None], reply: Frame | LinkDown
) -> None:
    limit.release(size)
    heard(reply)


def _request_future(connection: LinkConnection, frame: Frame) -> "asyncio.Future[Frame]":
    future: asyncio.Future[Frame] = asyncio.get_running_loop().create_future()
    connection.send_request(frame, partial(_resolve_future, future))
    return future


def _resolve_future(future: "asyncio.Future[Frame]", reply: Frame | LinkDown) -> None:
    if future.done():  # cancelled
        return
    if isinstance(reply, Frame):
        future.set_result(reply)
    else:
        future.set_exception(reply)
        future.exception()  # retrieved: whoever waits may have failed for a reason of its own


def _ignore_result(result: None) -> None:
    pass
