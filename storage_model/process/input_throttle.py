"""The limit on the work that unauthenticated clients can cause in one iteration of the event loop. [IO]

A client without a secret can send valid requests without waiting for the replies. asyncio would read 256 KiB of them
from each connection in one iteration, which takes seconds, so an array would miss its heartbeats and fail over.

The unauthenticated connections of a listener therefore share a small budget of input per iteration. The limit is on
bytes, so it works in the same way below iSCSI, HTTP and TLS. Input that exceeds the budget waits, and its connection
stops reading. The connection that has sent the least goes first (least attained service). A real login is short, so it
overtakes a flood, even one from its own address.

A service wraps each new protocol with :meth:`InputThrottle.wrap`, and calls :func:`lift_throttle` once the client has
authenticated. The socket's data then goes to the protocol directly.
"""

import asyncio
from operator import attrgetter
from typing import Any, cast

BUDGET_BYTES = 4 << 10
"""The input per iteration. It covers a whole login, because a listener accepts one connection per iteration."""
READ_BYTES = 1 << 10
_MIN_COST_BYTES = 256  # a single byte can complete a request
_EARLIER_INPUT_DIVISOR = 4  # an iteration then completes about 16 KiB of earlier input, or one longer request


class InputThrottle:
    """The budget of one listener. The listener's connection limits bound the number of waiting connections."""

    def __init__(self) -> None:
        self._spent_bytes = 0
        self._waiting: dict[_ThrottledProtocol, None] = {}  # in order of arrival

    def wrap(self, protocol: asyncio.BaseProtocol) -> asyncio.BaseProtocol:
        """Return the protocol to give to asyncio in place of ``protocol``."""
        return _ThrottledProtocol(self, protocol)

    def try_spend(self, connection: _ThrottledProtocol) -> bool:
        """Charge the connection's pending input to this iteration. Return False if the budget is used up."""
        if self._spent_bytes >= BUDGET_BYTES:
            return False
        if not self._spent_bytes:
            asyncio.get_running_loop().call_soon(self._renew_budget)

        cost_bytes = max(len(connection.pending), _MIN_COST_BYTES)
        # This input may complete a request that includes all earlier input, which the protocol then parses at once.
        self._spent_bytes += max(cost_bytes, connection.attained_bytes // _EARLIER_INPUT_DIVISOR)
        connection.attained_bytes += cost_bytes
        return True

    def enqueue(self, connection: _ThrottledProtocol) -> None:
        """Deliver the connection's pending input in a later iteration."""
        self._waiting[connection] = None

    def discard(self, connection: _ThrottledProtocol) -> None:
        self._waiting.pop(connection, None)

    def _renew_budget(self) -> None:
        self._spent_bytes = 0
        for connection in sorted(self._waiting, key=attrgetter("attained_bytes")):
            if not self.try_spend(connection):
                return
            del self._waiting[connection]
            # A callback for each, so that a protocol that fails or blocks does not affect the others.
            asyncio.get_running_loop().call_soon(connection.deliver)


def lift_throttle(transport: object) -> None:
    """End the limit for the connection of a wrapped protocol. Does nothing for any other transport."""
    if isinstance(transport, _SharedTransport) and transport.wrapper is not None:
        transport.wrapper.lift()


class _SharedTransport:
    """The transport that a wrapped protocol sees. It reads only while neither the protocol nor the throttle objects."""

    def __init__(self, transport: asyncio.Transport, wrapper: _ThrottledProtocol) -> None:
        self.wrapper: _ThrottledProtocol | None = wrapper
        """None once the throttle is lifted or the connection is lost."""
        self._transport = transport
        self._is_paused_by_protocol = False
        self._is_paused_by_throttle = False

    def __getattr__(self, name: str) -> Any:
        value = getattr(self._transport, name)
        if callable(value):
            setattr(self, name, value)  # the data path calls some of these methods for every command
        return value

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        """Replace the wrapped protocol, as ``loop.start_tls`` does."""
        if self.wrapper is None:
            self._transport.set_protocol(protocol)
        else:
            self.wrapper.protocol = protocol

    def pause_reading(self) -> None:
        self._is_paused_by_protocol = True
        self._update_reading()

    def resume_reading(self) -> None:
        self._is_paused_by_protocol = False
        self._update_reading()

    def set_throttled(self, is_throttled: bool) -> None:
        self._is_paused_by_throttle = is_throttled
        self._update_reading()

    def _update_reading(self) -> None:
        if self._is_paused_by_protocol or self._is_paused_by_throttle:
            self._transport.pause_reading()
        else:
            self._transport.resume_reading()


class _ThrottledProtocol(asyncio.BufferedProtocol):
    """A wrapper that passes input to ``protocol``, which may be buffered or not, as the budget allows."""

    def __init__(self, throttle: InputThrottle, protocol: asyncio.BaseProtocol) -> None:
        self.protocol: Any = protocol
        self.pending = bytearray()
        """The input that has been read, but not yet delivered."""
        self.attained_bytes = 0
        self._throttle = throttle
        self._buffer = memoryview(bytearray(READ_BYTES))
        self._is_lifted = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = _SharedTransport(cast(asyncio.Transport, transport), self)
        self.protocol.connection_made(self._transport)

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        self.pending += self._buffer[:nbytes]
        if self._throttle.try_spend(self):
            self.deliver()
        else:
            self._transport.set_throttled(True)
            self._throttle.enqueue(self)

    def deliver(self) -> None:
        """Pass the pending input to the protocol, and continue to read."""
        try:
            while self.pending and not self._transport.is_closing():
                self._deliver_piece()
        except Exception:
            self._transport.abort()  # as asyncio does if a protocol fails
            raise
        self._unwrap_if_lifted()

    def _deliver_piece(self) -> None:
        if isinstance(self.protocol, asyncio.BufferedProtocol):
            buffer = memoryview(self.protocol.get_buffer(len(self.pending)))
            piece = self._take(len(buffer))
            buffer[: len(piece)] = piece
            self.protocol.buffer_updated(len(piece))
        else:
            self.protocol.data_received(self._take(len(self.pending)))

    def _take(self, limit_bytes: int) -> bytes:
        piece = bytes(self.pending[:limit_bytes])
        del self.pending[:limit_bytes]
        # Some protocols also read their socket directly unless it is paused, and must not overtake the rest.
        self._transport.set_throttled(bool(self.pending))
        return piece

    def lift(self) -> None:
        self._is_lifted = True
        self._unwrap_if_lifted()

    def _unwrap_if_lifted(self) -> None:
        if self._is_lifted and not self.pending and self._transport.wrapper is not None:
            self._transport.wrapper = None
            self._transport.set_protocol(self.protocol)

    def eof_received(self) -> bool | None:
        return cast(bool | None, self.protocol.eof_received())

    def connection_lost(self, error: Exception | None) -> None:
        self._throttle.discard(self)
        self._transport.wrapper = None  # breaks a reference cycle
        self.protocol.connection_lost(error)

    def pause_writing(self) -> None:
        self.protocol.pause_writing()

    def resume_writing(self) -> None:
        self.protocol.resume_writing()
