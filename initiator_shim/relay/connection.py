"""The socket layer around ``relay.Relay``: one host connection and its connection to the array. [IO]

Backpressure works in both directions: reading from one side pauses while the other side's write buffer is full.

All connections receive into one shared buffer and forward from it immediately. This avoids copies while both sockets
keep up, and keeps the buffer in the CPU cache. Only bytes that a socket does not accept are copied, into its
transport's buffer. Only the start of a long data segment is received; the rest is spliced inside the kernel.
"""

import asyncio
import logging
import os
from collections.abc import Sequence
from contextlib import suppress
from typing import Protocol, cast

from initiator_shim.arbitration import Decision
from initiator_shim.relay.relay import Event, LoginStarted, Relay
from initiator_shim.relay.splice import SplicePipe
from storage_model.errors import RemoteProtocolError
from storage_model.event_marks import STEP, EventMarks
from storage_model.nexus import normalise_name, shorten_name
from storage_model.options.address import Address
from storage_model.process.input_throttle import InputThrottle, lift_throttle
from storage_model.process.local_users import find_tcp_user, is_own_user
from storage_model.process.tcp import connect
from storage_model.protocol.pair_cdb import SHARED_SHIM, name_shim
from storage_model.quoting import shorten
from storage_model.standards.iscsi_codes import LoginStatus
from storage_model.volume import Buffer

_LOGIN_TIMEOUT_SECONDS = 15.0
_CLOSE_TIMEOUT_SECONDS = 5.0  # time to flush buffered output after a close
_MAX_NAME_LENGTH = 223  # RFC 7143 §4.2.7.1
_MIN_SPLICE_BYTES = 32 << 10  # from this size on, an extra system call is cheaper than a read and a write
_LARGE_RECEIVE_BYTES = 64 << 10
_HEADER_READ_BYTES = 512  # enough for a few headers with digests; little of the following payload is read
_log = logging.getLogger(__name__)


class ConnectionOwner(Protocol):
    """The services that a relayed connection needs from the shim's portal.

    All connections share ``receive_buffer``, so its contents are valid only until the next socket read.
    """

    is_quorum_only: bool
    receive_buffer: memoryview
    reply_throttle: InputThrottle
    """The throttle for the array's replies to unauthenticated clients, which can let those accumulate."""

    @property
    def splice_pipe(self) -> SplicePipe: ...

    def admit(self, connection: RelayedConnection) -> None:
        """Register a new host connection. Another connection may be evicted to stay within the limit."""
        ...

    def handle(self, connection: RelayedConnection, event: Event) -> None: ...

    def admit_session(self, connection: RelayedConnection) -> str:
        """Register the session of a login that the array accepted. Returns "", or the reason for rejecting it."""
        ...

    def may_log(self, connection: RelayedConnection) -> bool:
        """Return True if the log rate limit allows a line about the connection."""
        ...

    def connection_closed(self, connection: RelayedConnection) -> None: ...


class _Side(asyncio.BufferedProtocol):
    """The socket to the host or to the array. ``is_full`` is True while its write buffer holds unsent data."""

    def __init__(self, owner: RelayedConnection, name: str, buffer: memoryview) -> None:
        self.owner = owner
        self.name = name
        self.transport: asyncio.Transport | None = None
        self.is_full = False
        self.descriptor = -1
        self._buffer = buffer
        self._is_splicing = False  # long segments are arriving: receive only up to the next header

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport = cast(asyncio.Transport, transport)
        self.descriptor = transport.get_extra_info("socket").fileno()
        transport.set_write_buffer_limits(0)  # unsent data has to be copied, so pause as soon as there is any
        self.owner.on_side_connected(self)

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the buffer for asyncio's next read from this socket.

        While a long data segment is being spliced, first splice as much of it as possible to the other socket. The
        buffer is then kept short, so that little payload is read into user space.
        """
        if not self._is_splicing:
            return self._buffer
        passthrough = self.owner.splice_payload(self)
        return self._buffer[: min(passthrough, _MIN_SPLICE_BYTES) + _HEADER_READ_BYTES]

    def buffer_updated(self, nbytes: int) -> None:
        self.owner.on_data(self, self._buffer[:nbytes])
        if self._is_splicing or nbytes >= _LARGE_RECEIVE_BYTES:
            # After a large read, receive only the next header, to find out whether long segments follow.
            passthrough = self.owner.relay.passthrough_bytes(from_host=self is self.owner.host_side)
            self._is_splicing = passthrough >= _MIN_SPLICE_BYTES or nbytes >= _LARGE_RECEIVE_BYTES

    def write(self, outgoing: Sequence[Buffer]) -> None:
        """Send ``outgoing``. The caller may reuse its memory as soon as this returns.

        The data is written to the socket directly, and any remainder is copied, because an asyncio transport may keep
        a reference to its argument until all of it is sent.
        """
        transport = self.transport
        assert transport is not None
        if not outgoing or transport.is_closing():
            return

        data = outgoing[0] if len(outgoing) == 1 else b"".join(outgoing)
        sent = 0
        if not transport.get_write_buffer_size():  # a direct write must not overtake buffered data
            with suppress(OSError):  # full or disconnected: transport.write below handles both
                sent = os.write(self.descriptor, data)
        if sent < len(data):
            transport.write(bytes(data[sent:]))

    def pause_writing(self) -> None:
        self.is_full = True
        self.owner.update_flow_control()

    def resume_writing(self) -> None:
        self.is_full = False
        self.owner.update_flow_control()

    def connection_lost(self, exc: Exception | None) -> None:
        self.owner.on_side_lost(self.name, exc)

    def set_reading(self, wanted: bool) -> None:
        if self.transport is None or self.transport.is_closing():
            return
        if wanted:
            self.transport.resume_reading()
        else:
            self.transport.pause_reading()

    def close(self) -> None:
        """Close the socket after flushing buffered output, or abort it after _CLOSE_TIMEOUT_SECONDS."""
        transport = self.transport
        if transport is not None and not transport.is_closing():
            transport.close()
            asyncio.get_running_loop().call_later(_CLOSE_TIMEOUT_SECONDS, transport.abort)


def _describe_user(transport: asyncio.Transport) -> str:
    """Return the value of ``USER_LOGIN_KEY`` for a host's connection, or "" if it has the shim's own rights."""
    user = find_tcp_user(transport)
    if is_own_user(user):
        return ""
    return "unknown" if user is None else str(user)


class RelayedConnection:
    """An accepted host connection and its connection to the array. ``host`` is the host's IP address.

    ``advertise`` is the shim address given to the host; if it is None, the connection's local address is used.
    ``served_host`` is the initiator name of the shim's own host, or "" if the shim has no token.
    """

    def __init__(self, owner: ConnectionOwner, advertise: Address | None = None, served_host: str = "") -> None:
        self._owner = owner
        self._advertise = advertise
        self._served_host = served_host
        self._loop = asyncio.get_running_loop()
        self.host_side = _Side(self, "host", owner.receive_buffer)
        self._array_side = _Side(self, "array", owner.receive_buffer)
        self.host = ""
        self._host_address = "an unknown address"
        self.relay = Relay("")
        self._is_connecting = False
        self._login_timer: asyncio.TimerHandle | None = None

    def on_side_connected(self, side: _Side) -> None:
        assert side.transport is not None
        if side is self.host_side:
            self._on_host_connected(side.transport)
        else:
            self._on_array_connected(side.transport)

    def _on_host_connected(self, transport: asyncio.Transport) -> None:
        """Create the relay, and wait for the host's login."""
        address = self._advertise or Address(*transport.get_extra_info("sockname")[:2])
        if peer := transport.get_extra_info("peername"):  # None if the host has already disconnected
            self.host = peer[0]
            self._host_address = str(Address(*peer[:2]))

        declared_name = name_shim(self._served_host) if self._served_host else SHARED_SHIM
        declared_user = "" if self._served_host else _describe_user(transport)  # a token implies access rules
        self.relay = Relay(
            str(address),
            declared_name=declared_name,
            declared_user=declared_user,
            is_quorum_only=self._owner.is_quorum_only,
        )
        self._login_timer = self._loop.call_later(_LOGIN_TIMEOUT_SECONDS, self._on_login_timeout)
        self._owner.admit(self)

    def _on_array_connected(self, transport: asyncio.Transport) -> None:
        """Forward the queued Login Request, and resume reading from the host."""
        if self.relay.is_closed:  # the host disconnected during the connect
            transport.abort()
            return

        self._is_connecting = False
        self.relay.set_array_address(str(Address(*transport.get_extra_info("peername")[:2])))
        self._flush()
        self.update_flow_control()

    async def connect_array(self, address: Address, timeout: float, source: str | None = None) -> None:
        """Connect to the array within ``timeout`` seconds. Raises OSError or TimeoutError.

        ``source`` is the local address for an array on loopback.
        """
        if self.relay.is_closed:
            return
        protocol = self._owner.reply_throttle.wrap(self._array_side)
        async with asyncio.timeout(timeout):
            await connect(lambda: protocol, address.host, address.port, source)

    def on_data(self, side: _Side, data: Buffer) -> None:
        """Pass the bytes received from ``side`` through the relay, and forward its output."""
        relay = self.relay
        if relay.is_closed:
            return

        try:
            if side is self.host_side:
                events = relay.receive_from_host(data)
            else:
                events = relay.receive_from_array(data)
        except RemoteProtocolError as error:
            self._on_protocol_error(side.name, error)
            return

        # Ordinary I/O needs only one write. A login or a held RESERVE can also change the flow control.
        if events or self._login_timer is not None or relay.is_holding:
            self._process_events(events)
        elif side is self.host_side:
            self._array_side.write(relay.data_to_array())
        else:
            self.host_side.write(relay.data_to_host())

    def splice_payload(self, side: _Side) -> int:
        """Move the rest of a long data segment from ``side`` to the other socket with splice(2), as far as possible.

        Returns the number of bytes of the current PDU that remain to be forwarded.
        """
        from_host = side is self.host_side
        other = self._array_side if from_host else self.host_side
        relay = self.relay
        transport = other.transport
        passthrough = relay.passthrough_bytes(from_host=from_host)

        while passthrough >= _MIN_SPLICE_BYTES and transport is not None and not transport.is_closing():
            if transport.get_write_buffer_size():  # spliced bytes must not overtake buffered ones
                break
            try:
                pipe = self._owner.splice_pipe
            except OSError:  # out of file descriptors: fall back to read and write
                break

            moved = pipe.splice(side.descriptor, other.descriptor, passthrough, transport.write)
            if not moved:
                break
            relay.record_spliced(moved, from_host=from_host)
            passthrough -= moved
        return passthrough

    def on_decision(self, itt: int, decision: Decision) -> None:
        """Send the held RESERVE response to the host: GOOD if it won the arbitration, else RESERVATION CONFLICT."""
        if self.relay.is_closed:
            return
        try:
            if decision.has_won and not decision.is_arbitrated:
                events = self.relay.release_unchanged(itt)
            else:
                events = self.relay.release_arbitrated(itt, decision.has_won)
        except RemoteProtocolError as error:  # in the PDUs queued behind the response
            self._on_protocol_error(self._array_side.name, error)
            return
        self._process_events(events)

    def _on_protocol_error(self, name: str, error: RemoteProtocolError) -> None:
        self._flush()
        self.close(f"protocol error from the {name}: {error}")

    def update_flow_control(self) -> None:
        """Pause or resume reading on each side, depending on whether its data can be forwarded."""
        self.host_side.set_reading(not self._is_connecting and not self._array_side.is_full)
        self._array_side.set_reading(not self.host_side.is_full and self.relay.wants_array_data)

    @property
    def _host_label(self) -> str:
        """The host's initiator name (once it is known) and address, for log lines."""
        name = shorten(self.relay.initiator_name, _MAX_NAME_LENGTH)  # untrusted until the login succeeds
        return f"{name or 'a host'} at {self._host_address}"

    def on_side_lost(self, side: str, error: Exception | None) -> None:
        """Close both connections after ``side`` has disconnected, and log why. After a logout this is no error."""
        if self.relay.is_logged_out:
            self._close("logged out", STEP)
            return

        if self.relay.login_status >> 8 == LoginStatus.TARGET_MOVED_TEMPORARILY >> 8:
            reason = "login redirected to another address"
        elif self.relay.login_status:
            reason = f"login rejected with status {self.relay.login_status:04X}h; {self._explain_rejection()}"
        elif error:
            reason = str(error)
        else:
            reason = "during login" if self.relay.in_login else "without a logout"

        marks = EventMarks()
        if side == self._array_side.name and not (self.relay.in_login or self.relay.login_status):
            host = shorten_name(self.relay.initiator_name)
            brief = f"disconnected: {error or 'the array closed the connection'}"
            marks = EventMarks(object_type="host", object_name=host, brief=brief)
        self._close(f"connection closed by the {side}: {reason}", marks)

    def _explain_rejection(self) -> str:
        if self._served_host and normalise_name(self.relay.initiator_name[:_MAX_NAME_LENGTH]) != self._served_host:
            return f"this shim serves only {self._served_host}, so start another with that initiator's own token"
        return "see the array's log for the cause"

    def close(self, reason: str) -> None:
        """Close both connections on the shim's initiative, and log ``reason``."""
        self._close(f"connection closed by the shim: {reason}")

    def evict(self, reason: str) -> None:
        """Abort both connections without flushing, because a new connection needs their file descriptors now."""
        self.close(reason)
        for side in (self.host_side, self._array_side):
            if side.transport is not None:
                side.transport.abort()

    def _close(self, message: str, marks: EventMarks | None = None) -> None:
        """Close both connections and log the message. The array then drops the I_T nexus and its RESERVE."""
        if self.relay.is_closed:
            return

        if self._owner.may_log(self):
            _log.info("%s: %s", self._host_label, message, extra=marks)

        self.relay.connection_lost()
        if self._login_timer is not None:
            self._login_timer.cancel()
        self.host_side.close()
        self._array_side.close()
        self._owner.connection_closed(self)

    def _process_events(self, events: list[Event]) -> None:
        if self._login_timer is not None and not self.relay.in_login and not self._finish_login(self._login_timer):
            return
        self._is_connecting = self._is_connecting or any(isinstance(event, LoginStarted) for event in events)
        self._flush()
        self.update_flow_control()
        for event in events:
            self._owner.handle(self, event)

    def _finish_login(self, timer: asyncio.TimerHandle) -> bool:
        """Apply the session limits before the final Login Response is forwarded to the host.

        Returns False if a limit is reached; the login then fails with status Out of Resources.
        """
        if refusal := self._owner.admit_session(self):
            self.relay.reject_login(LoginStatus.OUT_OF_RESOURCES)
            self.host_side.write(self.relay.data_to_host())
            self.close(f"login refused with status {LoginStatus.OUT_OF_RESOURCES:04X}h: {refusal}")
            return False

        timer.cancel()
        self._login_timer = None
        if not self.relay.is_discovery:  # discovery needs no secret
            lift_throttle(self.host_side.transport)
            lift_throttle(self._array_side.transport)

        if self._owner.may_log(self):
            where = "for discovery" if self.relay.is_discovery else f"to {self.relay.target_name}"
            _log.info("%s: logged in %s", self._host_label, where, extra=STEP)
        return True

    def _flush(self) -> None:
        """Write pending output. Until the array is connected, the relay keeps the first Login Request queued."""
        self.host_side.write(self.relay.data_to_host())
        if self._array_side.transport is not None:
            self._array_side.write(self.relay.data_to_array())

    def _on_login_timeout(self) -> None:
        self.close("login timed out")
