"""Remote procedure calls between the two arrays, which carry the steps of management commands. [IO]

A call and its reply are one RPC frame each. Unlike the link's requests they have no timeout that closes the link,
because a step may take long. A call fails when its connection ends.
"""

import asyncio
import logging
import uuid
from collections.abc import Awaitable, Callable

from msgspec import field

from storage_model.errors import ErrorCode, UserError
from storage_model.formats import Message
from storage_model.protocol.link_frames import Frame, FrameType
from target.api.protocol import Failure, JsonObject
from target.replication.link.interface import LinkDown
from target.runtime.background_tasks import RunningTasks

log = logging.getLogger("pairvol.link")

MAX_RUNNING_CALLS = 256
"""The limit for calls with a reply. Notifications have twice this limit, because their sender cannot repeat them."""

type RpcHandler = Callable[[RpcConnection, str, JsonObject], Awaitable[JsonObject]]
"""A function that executes the peer's call of a method with its arguments. A UserError is returned to the caller."""


async def reject_call(connection: RpcConnection, method: str, arguments: JsonObject) -> JsonObject:
    """The handler of an array that has no management service. Raises UserError."""
    raise UserError("management commands are not available at the peer", fix="wait until the peer has started")


class RpcMessage(Message, frozen=True, omit_defaults=True):
    """A call, which has a ``method``, or its reply, which has a ``result`` or an ``error``."""

    id: str
    """A random ID that the reply repeats, or "" if the caller needs no reply."""
    method: str | None = None
    arguments: JsonObject = field(default_factory=dict)
    result: JsonObject | None = None
    error: Failure = Failure("", "")


class RpcConnection:
    """The calls in both directions on one connection of the replication link."""

    def __init__(self, send: Callable[[Frame], None], handler: RpcHandler) -> None:
        self._send = send
        self._handler = handler
        self._replies: dict[str, asyncio.Future[RpcMessage | None]] = {}  # by call ID; None if the connection ended
        self._running = RunningTasks()
        self.closed = asyncio.Event()

    async def call(self, method: str, arguments: JsonObject) -> JsonObject:
        """Call ``method`` at the peer and return its result. Raises the peer's UserError, or LinkDown."""
        if self.closed.is_set():
            raise LinkDown

        call_id = uuid.uuid4().hex
        self._replies[call_id] = asyncio.get_running_loop().create_future()
        try:
            self._send_message(RpcMessage(call_id, method, arguments))
            reply = await self._replies[call_id]
        finally:
            del self._replies[call_id]

        if reply is None:
            raise LinkDown
        if reply.result is None:
            raise reply.error.to_error()
        return reply.result

    def notify(self, method: str, arguments: JsonObject) -> None:
        """Call ``method`` at the peer without waiting for the result."""
        self._send_message(RpcMessage("", method, arguments))

    def receive(self, frame: Frame) -> None:
        """Start a call of the peer, or complete a call of this array."""
        try:
            message = RpcMessage.decode(frame.payload)
        except ValueError as error:
            log.warning("replication link: ignored a malformed RPC frame: %s", error)
            return

        if message.method is None:
            if (reply := self._replies.get(message.id)) is not None and not reply.done():
                reply.set_result(message)
        elif not self._can_run(message.id):
            failure = Failure("too many commands are running at the peer", "try again later", ErrorCode.BUSY)
            self._send_message(RpcMessage(message.id, error=failure))
        else:
            self._running.add(asyncio.create_task(self._execute(message.id, message.method, message.arguments)))

    def close(self) -> None:
        """Fail the calls of this array. Running calls of the peer continue, but their replies are dropped."""
        self.closed.set()
        for reply in self._replies.values():
            if not reply.done():
                reply.set_result(None)

    def _can_run(self, call_id: str) -> bool:
        return len(self._running) < MAX_RUNNING_CALLS * (1 if call_id else 2)

    async def _execute(self, call_id: str, method: str, arguments: JsonObject) -> None:
        try:
            self._send_message(RpcMessage(call_id, result=await self._handler(self, method, arguments)))
        except UserError as error:
            self._send_message(RpcMessage(call_id, error=Failure.of(error)))

    def _send_message(self, message: RpcMessage) -> None:
        if not self.closed.is_set():
            self._send(Frame(FrameType.RPC, payload=message.encode()))
