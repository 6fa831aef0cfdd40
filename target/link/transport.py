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

from storage_model.address import format_address, is_loopback
from storage_model.errors import RemoteProtocolError, UserError
from storage_model.process.accepting import ACCEPTED_AT_A_TIME, start_accepting
from storage_model.process.unpaced_sockets import accept_unpaced, send_unpaced
from storage_model.protocol.copy_frames import MAX_READ_LENGTH, Answer, Frame, FrameType
from storage_model.protocol.hello_frames import KEY_FEATURE, STRETCHED_FEATURE, Hello, PairOffer, pairs_frame
from storage_model.secret import Secret
from storage_model.state_counts import StateCounts
from storage_model.volume import VolumeError
from target.link.allowance import Allowance
from target.link.connection import RECEIVE_BUFFER_BYTES, LinkConnection
from target.link.copy_link import LinkDown
from target.link.tls import LinkTls
from target.link.unread_answers import READS_AT_ONCE
from target.runtime import eager

log = logging.getLogger("pairvol.link")

_REDIAL_SECONDS = (0.1, 0.2, 0.5, 1.0)
_CONNECT_SECONDS = 3.0
_CONNECTIONS_LIMIT = 16
"""That have yet to log in, which the link machine gives them a few seconds for; one too many, and an old one goes."""
_REFUSALS_AT_ONCE = 64
_REFUSAL_SECONDS = 10.0
"""What strangers can make the log grow by: so many lines, and then one in so many seconds."""


LATE_SECONDS = 8.0
"""A medium that does not answer for so long breaks off its own pair, and not the link: soon enough for the other array,
which waits a little longer."""
HOSTS_WAIT_SECONDS = 5.0
"""The same of a stretched pair, but for a flush: a disk that is merely slow may take so long for that."""
_FORWARDED = 512, 32 << 20
"""Commands of hosts at a time that the other array does for this one, and bytes of their data. It reads nothing more
when it has twice as much to do, nor the answers that it waits for itself."""
_OF_THE_MEDIUM = frozenset(
    (
        FrameType.WRITE,
        FrameType.WRITES,
        FrameType.FORWARDED,
        FrameType.READ,
        FrameType.FLUSH,
        FrameType.DIGEST,
    )
)


class _Asked(NamedTuple):
    """A request of the other array: where it came from, its number there, and the pair, if it is for a medium."""

    connection: "LinkConnection"
    request: int
    pair: int | None
    flushes: bool
    since: float


class LinkTransport:
    """Implements ``copy_link.CopyLink`` over at most one live connection.

    ``opened`` is called with the peer's HELLO, ``lost`` with the reason, ``received`` with each frame that is no
    answer, after ``write_now`` with each WRITE: True if it is DONE. ``late`` is told of whose pair a medium keeps the
    other array waiting, sooner where it ``is_stretched``. ``known_peer`` answers which identity the peer must have,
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
        state_counts: Callable[[], StateCounts] = StateCounts,
        pairs: Callable[[], tuple[PairOffer, ...]] = tuple,
        key: Secret | None = None,
        tls: LinkTls | None = None,
    ) -> None:
        self.hello = hello
        self.key = key
        self.tls = tls
        self.opened = opened
        self.lost = lost
        self.received = received
        self.write_now = write_now
        self.late = late
        self.is_stretched = is_stretched
        self.known_peer = known_peer
        self._state_counts = state_counts
        self._pairs = pairs
        self._connection: LinkConnection | None = None
        self._server: asyncio.Server | None = None
        self._dialer: asyncio.Task[None] | None = None
        self._loss: asyncio.Task[None] | None = None
        self._refusal = ""
        self.why_down = ""
        """The latest that has ended a connection, or kept one from beginning."""
        self._refusals_left = float(_REFUSALS_AT_ONCE)
        self._refused_at = time.monotonic()
        self._away = ""  # why there is to be no link
        self._wanted = asyncio.Event()  # set while there is to be one
        self._wanted.set()
        self._asked: dict[int, _Asked] = {}  # by our number
        self._numbers = itertools.count(1)
        forwarded = Allowance(*_FORWARDED)
        self._limits = {
            FrameType.READ: Allowance(READS_AT_ONCE, READS_AT_ONCE * MAX_READ_LENGTH),
            FrameType.FORWARD: forwarded,
            FrameType.FORWARD_WRITES: forwarded,
        }
        self._in_line: set[asyncio.Task[None]] = set()  # no handlers: what they wait for has yet to be read
        self.connections: dict[LinkConnection, str] = {}  # the oldest first, with the address at the other end
        self.tasks: dict[asyncio.Task[None], int] = {}
        """The handlers under way, each with the bytes of payload that it holds."""
        self.held_bytes = 0
        """All handlers together hold so much payload, in bytes."""
        self.receive_buffer = memoryview(bytearray(RECEIVE_BUFFER_BYTES))
        """Every connection receives here: what is in it is dealt with before the next one receives."""

    @property
    def up(self) -> bool:
        """True between the peer's accepted HELLO and the link's failure."""
        return self._connection is not None

    @property
    def dials(self) -> bool:
        """True if it is for this array to connect."""
        return self.hello.serial < self.hello.peer_serial

    @property
    def listens_at(self) -> tuple[str, int]:
        """Host and port, of the array that does not dial."""
        assert self._server is not None
        host, port = self._server.sockets[0].getsockname()[:2]
        return host, port

    def offer_anew(self, changed: Iterable[str]) -> None:
        """These pairs have come, gone or changed: the other array hears so, if the link is up."""
        if self._connection is not None:
            self._connection.send(pairs_frame(self._pairs(), changed))

    async def start(self, listen: tuple[str, int], peer: tuple[str, int]) -> None:
        """Listen at one address, or dial the other and go on dialling; raises UserError if the address is taken."""
        host = peer[0] if self.dials else listen[0]
        if self.key is None and self.tls is None and host != "localhost" and not is_loopback(host):
            log.warning(
                "the remote-copy link is open to everybody who can reach %s: give both arrays a key or certificates"
                " (remote_copy.key_file, certificate_file)",
                host,
            )
        if self.dials:
            log.info("dialling array %s at %s:%d (the lower serial number dials)", self.hello.peer_serial, *peer)
            self._dialer = asyncio.create_task(self._dial(peer))
            return
        loop = asyncio.get_running_loop()
        try:
            self._server = await loop.create_server(
                lambda: LinkConnection(self),
                *listen,
                reuse_address=True,
                backlog=ACCEPTED_AT_A_TIME,
                start_serving=False,
            )
            accept_unpaced(self._server)
            await start_accepting(self._server)
        except OSError as error:
            raise UserError(f"remote_copy.listen {listen[0]}:{listen[1]}: {error.strerror}") from None

    def stay_away(self, reason: str) -> None:
        """Hang up, and connect no more before this is called with an empty reason."""
        self._away = reason
        if reason:
            self._wanted.clear()
        else:
            self._wanted.set()
        for connection in list(self.connections) if reason else ():
            connection.refuse(reason)

    async def stop(self) -> None:
        """Hang up and stop connecting."""
        if self._dialer is not None:
            self._dialer.cancel()
            await asyncio.gather(self._dialer, return_exceptions=True)
        if self._server is not None:
            self._server.close()
        for connection in list(self.connections):
            connection.hang_up("this array stops")
        await asyncio.gather(*self.tasks, *self._in_line, return_exceptions=True)

    def request(self, frame: Frame) -> Awaitable[Frame]:
        """See ``CopyLink``."""
        connection = self._connection
        if connection is None:
            refused: asyncio.Future[Frame] = asyncio.get_running_loop().create_future()
            _tell(refused, _down())
            return refused
        limit = self._limits.get(frame.type)
        return _answer(connection, frame) if limit is None else self._in_turn(limit, connection, frame)

    def ask(self, frame: Frame, heard: Callable[[Frame | LinkDown], None]) -> None:
        """See ``CopyLink``."""
        connection, limit = self._connection, self._limits.get(frame.type)
        if connection is None:
            asyncio.get_running_loop().call_soon(heard, _down())
        elif limit is None:
            connection.ask(frame, heard, at_once=True)
        elif (size := limit.take_now(len(frame.payload))) is not None:
            connection.ask(frame, partial(_ended, limit, size, heard), at_once=True)
        else:
            turn = asyncio.create_task(self._run(self._ask_in_turn(limit, connection, frame, heard), connection))
            self._in_line.add(turn)
            turn.add_done_callback(self._in_line.discard)

    def after_turn(self, call: Callable[[], None]) -> None:
        """See ``CopyLink``."""
        asyncio.get_running_loop().call_soon(call)

    async def _in_turn(self, limit: Allowance, connection: "LinkConnection", frame: Frame) -> Frame:
        size = await limit.take(len(frame.payload) + frame.length_bytes)
        try:
            if self._connection is not connection:
                raise LinkDown("the link to the other array went down")
            return await _answer(connection, frame)
        finally:
            limit.give_back(size)

    async def _ask_in_turn(
        self, limit: Allowance, connection: "LinkConnection", frame: Frame, heard: Callable[[Frame | LinkDown], None]
    ) -> None:
        try:
            heard(await self._in_turn(limit, connection, frame))
        except LinkDown as error:
            heard(error)

    def send(self, frame: Frame) -> None:
        """See ``CopyLink``."""
        connection = self._connection
        if frame.type is FrameType.ANSWER:
            asked = self._asked.pop(frame.request, None)
            if asked is None or asked.connection is not connection:
                return  # on another connection it would answer whichever request has that number there
            frame.request = asked.request
        if connection is not None:
            if connection.behind:
                connection.hold(frame)
            connection.send(frame)

    def asked(self, connection: "LinkConnection", frame: Frame) -> int:
        """The number by which :meth:`send` finds the connection that a request came from."""
        ours = next(self._numbers)
        pair = frame.pair if frame.type in _OF_THE_MEDIUM else None
        self._asked[ours] = _Asked(connection, frame.request, pair, frame.type is FrameType.FLUSH, time.monotonic())
        return ours

    def not_asked(self, number: int) -> None:
        """What :meth:`asked` has given a number is answered without it."""
        self._asked.pop(number, None)

    def answer_late(self, connection: "LinkConnection", now: float) -> None:
        """Say of what waits for a medium for too long that it does. Its own answer, if one comes, is not sent."""
        for ours, asked in list(self._asked.items()):
            waits = now - asked.since
            if waits < HOSTS_WAIT_SECONDS:
                break
            if asked.connection is not connection or asked.pair is None:
                continue
            if waits >= LATE_SECONDS or (self.is_stretched(asked.pair) and not asked.flushes):
                del self._asked[ours]
                self.late(asked.pair)
                connection.send(Frame(FrameType.ANSWER, request=asked.request, flags=Answer.LATE))

    async def _dial(self, peer: tuple[str, int]) -> None:
        attempt = 0
        while True:
            try:
                async with asyncio.timeout(_CONNECT_SECONDS):  # wait_for may swallow the cancellation by stop()
                    _, connection = await self._connect(peer)
                if await asyncio.shield(connection.ended):  # not cancelled with the dialler: it has yet to end
                    attempt = 0
            except (OSError, TimeoutError) as error:
                self.why_down = f"{format_address(peer)} cannot be reached: {str(error) or 'timeout'}"
                if not attempt:
                    log.warning("array %s at %s", self.hello.peer_serial, self.why_down)
            # Spread, so that many arrays do not come back in step after a failure of the network.
            pause = _REDIAL_SECONDS[min(attempt, len(_REDIAL_SECONDS) - 1)]
            await asyncio.sleep(pause * random.uniform(0.75, 1.25))  # noqa: S311 - it is no secret
            if self._loss is not None:
                await asyncio.wait([self._loss])
            await self._wanted.wait()
            attempt += 1

    async def _connect(self, peer: tuple[str, int]) -> tuple[asyncio.Transport, "LinkConnection"]:
        loop = asyncio.get_running_loop()
        if not is_loopback(peer[0]):
            return await loop.create_connection(lambda: LinkConnection(self), *peer)
        family = socket.AF_INET6 if ":" in peer[0] else socket.AF_INET
        sock = socket.socket(family, socket.SOCK_STREAM, socket.IPPROTO_TCP)  # or asyncio takes it for none of TCP's
        try:
            sock.setblocking(False)
            send_unpaced(sock)
            await loop.sock_connect(sock, peer)
            return await loop.create_connection(lambda: LinkConnection(self), sock=sock)
        except BaseException:
            sock.close()
            raise

    def admit(self, connection: "LinkConnection", address: str) -> None:
        """A connection has come in. Of too many strangers the oldest goes, of the address that has most of them."""
        self.connections[connection] = address
        if self._away:
            asyncio.get_running_loop().call_soon(connection.refuse, self._away)
        waiting = {one: where for one, where in self.connections.items() if not one.opened}
        if len(waiting) > _CONNECTIONS_LIMIT:
            (crowded, _), *_ = Counter(waiting.values()).most_common(1)
            next(one for one, where in waiting.items() if where == crowded).refuse("too many connections")

    def own_hello(self) -> Hello:
        """For one connection: with the counts and pairs of now, and a nonce of its own, if there is a key."""
        hello = replace(self.hello, counts=self._state_counts(), pairs=self._pairs())
        if any(pair.stretched for pair in hello.pairs):
            hello = replace(hello, required=(STRETCHED_FEATURE,))
        if self.key is None:
            return hello
        return replace(hello, nonce=os.urandom(32).hex(), required=(KEY_FEATURE, *hello.required))

    def draw_number(self) -> int:
        """See ``state_exchange.CountedLink``."""
        return 0 if self._connection is None else self._connection.draw_number()

    def adopt(self, connection: "LinkConnection", hello: Hello) -> None:
        """The handshake of a connection succeeded."""
        if self._connection is not None:
            self._connection.hang_up("the other array connected anew")
        if self._loss is not None and not self._loss.done():
            # Told of the new link before they have dealt with the loss of the old one, pairs would take both for lost.
            connection.refuse("the loss of the connection before is being dealt with, dial again")
            return
        self._connection = connection
        self.why_down = self._refusal = ""
        log.info("link to array %s is up", hello.serial)
        if changed := {*connection.hello.pairs} ^ {*self._pairs()}:  # during the handshake
            self.offer_anew({offer.name for offer in changed})
        self.opened(hello)

    def forget(self, connection: "LinkConnection", reason: str) -> None:
        """A connection ended."""
        unanswered = [asked.pair for asked in self._asked.values() if asked.connection is connection]
        self._asked = {ours: asked for ours, asked in self._asked.items() if asked.connection is not connection}
        if self._connection is connection:
            self._connection, self.why_down = None, reason
            log.warning("link to array %s is down: %s", self.hello.peer_serial, reason)
            self._loss = self._start(self.lost(reason), connection)
        for pair in unanswered:
            if pair is not None:
                self.late(pair)  # it may wait for the medium still when there is a link again

    def refused(self, reason: str) -> None:
        """A connection ended before its handshake; dialled again and again, it is told once."""
        now = time.monotonic()
        self._refusals_left += (now - self._refused_at) / _REFUSAL_SECONDS
        self._refusals_left = min(self._refusals_left, _REFUSALS_AT_ONCE)
        self._refused_at = now
        told = reason != self._refusal and self._refusals_left >= 1
        self._refusals_left -= told
        level = logging.WARNING if told else logging.DEBUG
        log.log(level, "link to array %s refused: %s", self.hello.peer_serial, reason)
        self.why_down = self._refusal = reason

    def spawn(self, coroutine: Awaitable[None], connection: "LinkConnection", held: int, *, at_once: bool) -> None:
        """Run the handler of a frame with ``held`` bytes of payload to its end; ``at_once``: it hardly ever waits, and
        then needs no task."""
        run = self._run(coroutine, connection)
        if not at_once:
            _ = self._keep(asyncio.create_task(run), held)
        elif (task := eager.start(run, _nothing)) is not None:
            _ = self._keep(task, held)

    def _start(self, coroutine: Awaitable[None], connection: "LinkConnection") -> asyncio.Task[None]:
        return self._keep(asyncio.create_task(self._run(coroutine, connection)))

    def _keep(self, task: asyncio.Task[None], held: int = 0) -> asyncio.Task[None]:
        self.tasks[task] = held
        self.held_bytes += held
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: asyncio.Task[None]) -> None:
        self.held_bytes -= self.tasks.pop(task)
        if self._connection is not None:
            self._connection.read_on()

    async def _run(self, coroutine: Awaitable[None], connection: "LinkConnection") -> None:
        try:
            await coroutine
        except RemoteProtocolError as error:
            connection.refuse(str(error))
        # The peer waits for an answer that will not come: better a link that is down than a pair that hangs.
        except VolumeError as error:
            log.error("a frame of array %s could not be carried out: %s", self.hello.peer_serial, error)
            connection.refuse("a medium of the other array failed, see its log")
        except Exception:
            log.exception("a frame of array %s could not be handled", self.hello.peer_serial)
            connection.refuse("internal error at the other array, see its log")


def _down() -> LinkDown:
    return LinkDown("the link to the other array is down")


def _ended(limit: Allowance, size: int, heard: Callable[[Frame | LinkDown], None], reply: Frame | LinkDown) -> None:
    limit.give_back(size)
    heard(reply)


def _answer(connection: "LinkConnection", frame: Frame) -> "asyncio.Future[Frame]":
    future: asyncio.Future[Frame] = asyncio.get_running_loop().create_future()
    connection.ask(frame, partial(_tell, future))
    return future


def _tell(future: "asyncio.Future[Frame]", reply: Frame | LinkDown) -> None:
    if future.done():  # cancelled
        return
    if isinstance(reply, Frame):
        future.set_result(reply)
    else:
        future.set_exception(reply)
        future.exception()  # retrieved: whoever waits may have failed for a reason of its own


def _nothing(result: None) -> None:
    pass
