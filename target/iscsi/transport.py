"""The asyncio side of one iSCSI connection: socket I/O, timers, and handling of ``Connection`` events. [IO]"""

import asyncio
import logging
import os
import socket
from asyncio.trsock import TransportSocket
from collections.abc import Callable, Collection, Coroutine, Iterable, Iterator
from functools import partial
from time import monotonic
from typing import Any, Protocol, cast

from storage_model.event_marks import STEP
from storage_model.nexus import ITNexus
from storage_model.options.address import format_address
from storage_model.process.input_throttle import lift_throttle
from storage_model.process.local_users import find_tcp_user
from storage_model.protocol.pair_cdb import ADMIN_INITIATOR_NAME
from storage_model.standards.iscsi_pdu import AsyncEvent
from storage_model.standards.scsi_sense import AscAscq, SenseData, SenseKey, encode_sense
from storage_model.standards.scsi_task import ScsiStatus, TaskFunction, TaskFunctionResponse
from target.iscsi.access import AccessControl
from target.iscsi.command_batch import BatchCallbacks, CommandBatch
from target.iscsi.connection import Connection, Event, Phase
from target.iscsi.events import (
    ConnectionEnded,
    Limits,
    LoginCompleted,
    LogoutReceived,
    PduRejected,
    PingAnswered,
    TargetDescription,
    TaskManagementReceived,
)
from target.iscsi.fast_path import ResponseBuffer
from target.iscsi.outstanding_commands import BufferUsage, OutstandingCommand
from target.iscsi.portal_hooks import PortalHooks
from target.iscsi.receive_buffers import ConnectionBuffer, ReceiveBuffers
from target.iscsi.session import SessionParameters
from target.iscsi.session_lifecycle import SessionLifecycle, SessionPortal
from target.iscsi.session_ping import SessionPing
from target.runtime import eager
from target.runtime.event_loop import BUSY_POLL_SECONDS
from target.runtime.lean_loop import noop
from target.runtime.loop_handoff import HandoffLoop
from target.runtime.sendable import Sendable
from target.runtime.socket_writing import FileRangeUnreadable, read_ranges, reset_connection, send_now
from target.scsi.unit.lun_mask import LunMask
from target.scsi.unit.task import TaskOutcome

log = logging.getLogger("pairvol.iscsi")

MAX_UNSENT_BYTES = 4 << 20
"""Unsent bytes above which reading from the socket pauses. No command starts while any bytes are unsent."""
_MAX_RECEIVES_PER_CALLBACK = 8
_LARGE_COMMAND_BYTES = 32 << 10
"""An initiator that sends a command larger than this is likely to send another one soon."""
LINGER_SECONDS = 5.0  # time allowed for sending the last responses before the socket is aborted
_RETRY_OUTCOME = TaskOutcome(
    ScsiStatus.CHECK_CONDITION, sense=encode_sense(SenseData(SenseKey.ABORTED_COMMAND, AscAscq.NO_ADDITIONAL_SENSE))
)
"""The result (ABORTED COMMAND) for a fast-path write that stalled on the disk and then failed.

The target cannot repeat the write itself, because newer writes may have run since. The initiator retries the command,
and the retry reports the actual error.
"""
_ABORTED_DATA_OUT_SECONDS = 0.5
"""The longest time for which the TASK ABORTED of a write waits for the Data-Out PDUs that its initiator still owes.

A response must not overtake them (RFC 7143 §11.4.2), but an initiator that sends none must not hang either.
"""


def socket_address(name: Any) -> str:
    """Format a socket address tuple as ``host:port``, ignoring any further (IPv6) fields."""
    return format_address((name[0], name[1]))


class PortalConnectionOwner(SessionPortal["PortalConnection"], Protocol):
    """The state and services that all connections of a portal share. ``IscsiPortal`` implements and documents them."""

    access: AccessControl
    receive_buffers: ReceiveBuffers
    response_buffer: ResponseBuffer
    buffer_usage: BufferUsage
    hooks: PortalHooks

    def admit(self, connection: PortalConnection, /) -> bool: ...
    def remove_connection(self, connection: PortalConnection, /) -> None: ...
    def describe_target(self, tag: int, local_address: str, /) -> TargetDescription: ...
    def new_connection_limits(self) -> Limits: ...
    def is_contended(self, now: float, /) -> bool: ...
    def is_sole_sender(self, connection: PortalConnection, /) -> bool: ...
    def reset_sole_sender(self) -> None: ...
    def can_log(self, connection: PortalConnection, /) -> bool: ...
    def record_refusal(self, initiator_name: str, address: str, /) -> None: ...
    def record_lost_session(self, initiator_name: str, address: str, cause: str, /) -> None: ...
    def track_task(self, task: asyncio.Task[None], /) -> None: ...
    def drop_all(self, reason: str, /) -> None: ...


class PortalConnection(asyncio.BufferedProtocol):
    """The asyncio protocol for one accepted TCP connection and its iSCSI session."""

    def __init__(self, portal: PortalConnectionOwner, portal_group_tag: int) -> None:
        self.portal_group_tag = portal_group_tag
        self.closed = asyncio.Event()  # set when the connection and its nexus are gone
        self._portal = portal
        self._begin = portal.scsi_target.begin
        self._loop = loop = asyncio.get_running_loop()
        self._handoff_loop = loop if isinstance(loop, HandoffLoop) else None

        self._connection: Connection | None = None  # None before connection_made, and if not admitted
        self._buffer = ConnectionBuffer(portal.receive_buffers)
        self._received = memoryview(b"")
        self._segment_buffer: memoryview | None = None  # receives the rest of a long data segment instead of _buffer
        self.ping = SessionPing()

        self.host = self.peer = ""
        """The initiator's address, without and with the TCP port."""
        self.local_address = ""  # the portal's end of the connection
        self.local_user: str | None = None  # the name of the user, on the Unix socket
        self.session = SessionLifecycle(portal)

        self._timer: asyncio.TimerHandle | None = None
        self._linger_timer: asyncio.TimerHandle | None = None
        self._abort_timer: asyncio.TimerHandle | None = None
        self._is_pumping = False
        self._has_unsent = False  # whether the transport's buffer has data
        self._pending_events: Iterator[Event] = iter(())
        self._is_resume_scheduled = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Admit a new socket, create its iSCSI state machine, and start the login timeout."""
        self._transport = cast(asyncio.Transport, transport)
        identified = self._identify(transport)
        if identified is None or not self._portal.admit(self):
            self._transport.abort()  # the socket is already closed, or the portal is stopping
            return

        self.local_address, target, access = identified
        self._transport.set_write_buffer_limits(0)  # pause_writing() then reports any unsent byte
        self._socket: TransportSocket = transport.get_extra_info("socket")
        self._descriptor = self._socket.fileno()

        hooks = self._portal.hooks
        self._connection = Connection(
            target,
            local_address=self.local_address,
            now=self._loop.time(),
            limits=self._portal.new_connection_limits(),
            access=access,
            peer_host=self.host,
            peer_user=None if access.rules else find_tcp_user(transport),  # an array with a rule keeps one
            buffer_usage=self._portal.buffer_usage,
            can_zero_copy=True,
            locate_portal=hooks.locate_portal,
        )
        self._connection.request_filter = hooks.create_request_filter(self._connection, self, self._loop.time)
        self._set_timer()

    def _identify(self, transport: asyncio.BaseTransport) -> tuple[str, TargetDescription, AccessControl] | None:
        """Set ``host`` and ``peer``. Return the local address, the target and its rules, or None if disconnected."""
        peer = transport.get_extra_info("peername")
        local = transport.get_extra_info("sockname")
        self.peer = socket_address(peer) if peer else "?"
        self.host = str(peer[0]) if peer else ""
        if not local or not peer:
            return None
        address = socket_address(local)
        return address, self._portal.describe_target(self.portal_group_tag, address), self._portal.access

    @property
    def mask(self) -> LunMask:
        """The access rights of the session."""
        assert self._connection is not None
        return self._connection.mask

    @property
    def chap_user(self) -> str:
        """The account with which the initiator has logged in, or ""."""
        assert self._connection is not None
        return self._connection.chap_user or ""

    @property
    def has_old_secret(self) -> bool:
        """Whether a CHAP secret has changed since the login."""
        assert self._connection is not None
        return self._connection.has_old_secret

    @property
    def origin(self) -> str:
        """The local user, or the initiator with its CHAP user and address, for the record of an operator's command."""
        assert self._connection is not None
        account = f" as {self.chap_user}" if self.chap_user else ""
        return self.local_user or f"{self._connection.initiator_name}{account} from {self.host}"

    def get_buffer(self, sizehint: int) -> memoryview:
        self._segment_buffer = self._connection.segment_buffer() if self._connection is not None else None
        return self._buffer.get_buffer() if self._segment_buffer is None else self._segment_buffer

    def buffer_updated(self, nbytes: int) -> None:
        if self._connection is None:
            return
        if self._receive(self._connection, nbytes):
            self._receive_more(self._connection)
        elif self._portal.is_sole_sender(self) and self._connection.is_idle:
            self._busy_poll(self._connection)

    def _receive(self, connection: Connection, nbytes: int) -> bool:
        """Process ``nbytes`` received into the buffer from :meth:`get_buffer`. Return True if more data is likely.

        The bytes either continue a long data segment in place, or go to the fast path. The general path gets those that
        the fast path leaves, except an incomplete command that the fast path can take later.
        """
        now = self._loop.time()
        if self._segment_buffer is not None:
            events = connection.receive_in_place(nbytes, now)
        else:
            received = self._buffer.commit(nbytes)
            if received is None:  # a long PDU is still incomplete
                connection.record_activity(now)
                return True

            consumed = self._run_fast_path(connection, received, now)
            has_rest = consumed < len(received)
            fast_path = connection.fast_path
            if has_rest and (fast_path is None or not fast_path.partial_pdu_bytes):
                # One copy per receive; every data segment is then a view of that copy.
                events = connection.receive_data(received[consumed:], now)
            else:
                # Nothing is left for the general path. Any rest is an incomplete command, kept for the next receive.
                if fast_path is not None and has_rest:
                    self._buffer.save_partial(received[consumed:], fast_path.partial_pdu_bytes)
                if connection.has_backlog:  # the volume has refused some of the commands
                    self._pump(connection.next_events())

                # An incomplete PDU or a large command is usually followed by more data.
                if fast_path is None or has_rest or consumed > fast_path.command_count * _LARGE_COMMAND_BYTES:
                    return True
                # While small commands wait for a disk or the peer, letting more accumulate makes the next batch larger.
                return fast_path.command_count > 1 and connection.is_idle

        while not events and (segment := connection.segment_buffer()) is not None:
            nbytes = self._receive_into(segment)  # most of a long segment has usually arrived already
            if not nbytes:
                break
            events = connection.receive_in_place(nbytes, now)

        self._pump(events)
        return len(events) != 1  # after a single command, another read would usually find no data

    def _run_fast_path(self, connection: Connection, received: memoryview, now: float) -> int:
        """Run the fast path on ``received``, send its responses, and return the number of bytes consumed."""
        # If a command stalls on the disk, the event loop moves to another thread and calls on_handoff there.
        if self._handoff_loop is not None:
            self._handoff_loop.on_handoff = self._detach_fast_path
            self._received = received

        try:
            done, responses = connection.run_fast_path(received, now)
            if responses:  # queued PDUs go first because they have lower StatSNs
                self._write([*connection.data_to_send(), *responses])
        except Exception as error:  # a bug ends only this session
            self._on_internal_error(error)
            return len(received)
        finally:
            if self._handoff_loop is not None:
                self._handoff_loop.on_handoff = noop
        return done

    def _detach_fast_path(self) -> None:
        """Keep the connection working while a fast-path read or write is stalled on the disk.

        The stalled commands become ordinary outstanding commands, which can be aborted. The responses of earlier
        commands are sent, and the PDUs received after the stalled commands are processed.
        """
        connection = self._connection
        portal = self._portal
        received = self._received
        fast_path = connection.fast_path if connection is not None else None
        if connection is None or fast_path is None or not fast_path.is_running:
            return

        portal.receive_buffers.replace_all()  # the stalled call still uses one of them
        try:
            responses, batch, end = fast_path.detach(received)
            if batch is not None:
                unregister = portal.scsi_target.register_stalled(batch.tasks)
                fast_path.on_written = partial(self._on_stalled_writes_done, batch, unregister)

            self._write([*connection.data_to_send(), *responses])
            self._open_fast_path(connection)  # a new one, because the stalled call is still inside the old one
            self._pump(connection.receive_data(received[end:], self._loop.time()))
        except Exception as error:  # a bug ends only this session
            self._on_internal_error(error)

    def _on_stalled_writes_done(self, batch: CommandBatch, unregister: Callable[[], None], done: bool) -> None:
        unregister()
        batch.complete_each([None if done else _RETRY_OUTCOME] * batch.command_count)

    def _open_fast_path(self, connection: Connection) -> None:
        callbacks = BatchCallbacks(self._on_batch_done, self._on_command_done, self._pump)
        connection.open_fast_path(self._portal.scsi_target, self._portal.response_buffer, callbacks)

    def _receive_more(self, connection: Connection) -> None:
        """Read more data directly, saving an event-loop iteration, which costs as much as one or two commands.

        The number of reads is limited so that other connections are served. This is not called after a single small
        command, when an extra read would usually find no data.
        """
        if self._portal.is_contended(self._loop.time()):
            return

        for _ in range(_MAX_RECEIVES_PER_CALLBACK - 1):
            if not self._can_receive():
                return
            nbytes = self._receive_into(self.get_buffer(-1))
            if not nbytes or not (self._receive(connection, nbytes) or connection.is_idle):
                return

    def _busy_poll(self, connection: Connection) -> None:
        """Busy-poll the socket of the only active initiator while it runs at queue depth 1.

        An event-loop iteration would account for a sixth of each command's latency. Other connections are delayed by a
        few commands at most.
        """
        for _ in range(_MAX_RECEIVES_PER_CALLBACK):
            if not self._can_receive():
                return

            # Poll only while no command is outstanding, and the event loop has no callback to run.
            poll_start = monotonic()
            while connection.is_idle and self._handoff_loop is not None and not self._handoff_loop.ready_count:
                if nbytes := self._receive_into(self.get_buffer(-1)):
                    break
                if monotonic() - poll_start > BUSY_POLL_SECONDS:
                    self._portal.reset_sole_sender()  # the initiator is idle or has disconnected
                    return
                os.sched_yield()
            else:
                return

            if self._receive(connection, nbytes):
                self._receive_more(connection)
                return

    def _can_receive(self) -> bool:
        """Return whether a direct read is allowed: the socket is open, reading is not paused, and no data is unsent."""
        return self._transport.is_reading() and not self._has_unsent

    def _receive_into(self, buffer: memoryview) -> int:
        """Read from the socket and return the byte count. Return 0 if no data, or on errors, which asyncio reports."""
        if self.session.nexus is None:  # the input of a login or a discovery session must pass the portal's throttle
            return 0
        try:
            return os.readv(self._descriptor, (buffer,))
        except OSError:
            return 0

    def eof_received(self) -> None:
        """Treat a half-close as a disconnect, because the initiator may never read the remaining responses."""
        if self._connection is not None:
            if self._is_retransmitting():
                self._record_break()
            self._connection.end("")
            self._pump([])

    def _is_retransmitting(self) -> bool:
        """Return True if the path is losing the packets to the initiator, as it does with a wrong MTU."""
        try:
            _, _, retransmits = self._socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 3)
        except OSError:  # a Unix socket
            return False
        return retransmits > 0

    def connection_lost(self, exc: Exception | None) -> None:
        for timer in (self._timer, self._linger_timer, self._abort_timer):
            if timer is not None:
                timer.cancel()
        if exc is not None:
            self._record_break()
        if self._connection is not None:
            self._connection.end("")
            self._pump([])  # logs the end of the connection
            self._start(self._clean_up(), lambda _: None)

    def _record_break(self) -> None:
        if self.is_open:
            self.session.record_break()

    @property
    def is_open(self) -> bool:
        """False once the connection is closing."""
        return self._connection is not None and self._connection.can_respond

    def pause_writing(self) -> None:
        self._has_unsent = True
        if self._connection is not None:
            self._connection.pause_writing(True)

    def resume_writing(self) -> None:
        self._has_unsent = False
        self._loop.call_soon(self._resume_after_drain)  # deferred: an error here would close the transport twice

    def _resume_after_drain(self) -> None:
        if self._transport.is_closing() or self._has_unsent:
            return
        self._transport.resume_reading()
        if self._connection is not None:
            self._connection.pause_writing(False)
            self._resume()

    def _pump(self, events: Iterable[Event]) -> None:
        """Handle ``events`` and all events that follow from them, writing to the socket once per round."""
        connection = self._connection
        assert connection is not None
        self._is_pumping = True
        outer_on_handoff = None if self._handoff_loop is None else self._handoff_loop.on_handoff

        try:
            while True:
                # If a command stalls on the disk, the event loop moves to another thread. on_handoff continues there
                # with the same iterator, so that each event is handled once.
                self._pending_events = todo = iter(events)
                if self._handoff_loop is not None:
                    self._handoff_loop.on_handoff = self._pump_after_handoff

                # run_commands stops at each event that is not a command, and at each command that needs a coroutine.
                while True:
                    event, coroutine = connection.run_commands(todo, self._begin, self._on_command_done)
                    if event is None:
                        break
                    if coroutine is not None and type(event) is OutstandingCommand:
                        self._step_command(connection, event, coroutine)
                    else:
                        _HANDLERS[type(event)](self, event)

                # Sending frees buffer space, which may let further commands start.
                buffers = connection.data_to_send()
                if buffers:
                    self._write(buffers)
                events = connection.next_events()
                if not events and not buffers:
                    break

            if connection.phase is Phase.ENDED:
                self._close_transport()
        except Exception as error:  # a bug must end only this session, not the array
            self._on_internal_error(error)
        finally:
            self._is_pumping = False
            if self._handoff_loop is not None and outer_on_handoff is not None:
                self._handoff_loop.on_handoff = outer_on_handoff

    def _pump_after_handoff(self) -> None:
        """Continue handling this connection's events while :meth:`_pump` is blocked in disk I/O in another thread.

        Called after the event loop has moved to a new thread. The blocked command is added to its LU's task set, so
        that aborts find it.
        """
        command = self._connection.current_command if self._connection is not None else None
        if command is not None:
            self._portal.scsi_target.register_stalled([command.task])
        self._pump(self._pending_events)

    def _write(self, buffers: list[Sendable]) -> None:
        """Write ``buffers`` directly to the socket without joining them, and queue any remainder in the transport."""
        transport = self._transport
        if transport.is_closing():
            return

        # A direct write must not overtake the bytes in the transport's buffer.
        try:
            rest = read_ranges(buffers) if self._has_unsent else send_now(self._socket, self._descriptor, buffers)
        except FileRangeUnreadable as error:  # part of a PDU may already have been sent
            log.error("%s: connection dropped in the middle of a read: %s", self._name, error)
            self.abort()
            return

        if not rest:
            return
        transport.write(b"".join(rest))  # not writelines, which would keep views of the caller's buffers
        if transport.get_write_buffer_size() > MAX_UNSENT_BYTES:
            transport.pause_reading()

    def _start[T](self, coroutine: Coroutine[Any, Any, T], done: Callable[[T], None]) -> None:
        task = eager.start(coroutine, done)
        if task is not None:
            self._track_task(task)

    def run_in_background(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine that changes the ``Connection``, and then handle the results."""
        self._start(coroutine, lambda _: self._on_deadline())

    def _track_task(self, task: asyncio.Task[None]) -> None:
        self._portal.track_task(task)
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            self._on_internal_error(error)

    def _on_internal_error(self, error: BaseException) -> None:
        log.error("%s: internal error, connection dropped: %s: %s", self._name, type(error).__name__, error)
        log.debug("%s: internal error", self._name, exc_info=error)
        self.abort()

    def _resume(self) -> None:
        """Send queued responses and handle new events after a result was passed to the ``Connection``.

        Has no effect while :meth:`_pump` is running, because that method does the same.
        """
        if not self._is_pumping:
            self._pump([])

    def _set_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        deadline = self._connection.next_deadline() if self._connection is not None else None
        self._timer = self._loop.call_at(deadline, self._on_deadline) if deadline is not None else None

    def _on_deadline(self) -> None:
        assert self._connection is not None
        self._connection.handle_deadline(self._loop.time())
        self._pump([])
        self._set_timer()

    def _close_transport(self) -> None:
        """Close the transport, allowing at most ``LINGER_SECONDS`` for the remaining responses to be sent."""
        if not self._transport.is_closing():
            self._transport.close()
            self._linger_timer = self._loop.call_later(LINGER_SECONDS, self._transport.abort)

    @property
    def _name(self) -> str:
        initiator = self._connection.initiator_name if self._connection is not None else ""
        return f"{self.peer} ({initiator})" if initiator else self.peer

    def end(self, reason: str) -> None:
        if self._connection is not None:
            self._connection.end(reason)
            self._resume()

    def drop(self, reason: str) -> None:
        """End the connection, first notifying the initiator with an Async Message."""
        if self._connection is not None:
            self._connection.drop(reason, AsyncEvent.ALL_CONNECTIONS_DROPPED)
            self._resume()

    def request_logout(self, seconds: int) -> None:
        if self._connection is not None:
            self._connection.request_logout(seconds, self._loop.time())
            self._resume()
            self._set_timer()

    def request_probe(self) -> None:
        if self._connection is not None:
            self._connection.request_probe()
            self._set_timer()

    async def confirm_alive(self) -> bool:
        """Return True if the initiator replies to a NOP-In."""
        return await self.ping.confirm(
            self.send_ping, self._cancel_ping, lambda: self._connection.last_received if self._connection else 0
        )

    def send_ping(self) -> None:
        if self._connection is not None:
            self._connection.send_ping()
            self._resume()

    def _cancel_ping(self) -> None:
        if self._connection is not None:
            self._connection.cancel_ping()
            self._resume()

    def abort(self) -> None:
        self._transport.abort()

    def reset(self, reason: str = "injected fault") -> None:
        """Send the responses that are ready, and then a TCP reset. No further command starts."""
        if self._connection is not None:
            self._write(self._connection.data_to_send())
            self._connection.reset(reason)
        reset_connection(self._transport)

    @property
    def parameters(self) -> SessionParameters:
        assert self._connection is not None
        return self._connection.parameters

    @property
    def is_unidentified(self) -> bool:
        """Whether the initiator has not sent its InitiatorName yet."""
        return self._connection is None or not self._connection.initiator_name

    @property
    def nexus(self) -> ITNexus | None:
        return self.session.nexus

    def recheck_access(self, luns: Collection[int]) -> None:
        """Apply new access rules: update the session's LUN mask, or drop the session if it loses access.

        ``luns`` are the LUNs that exist both before and after the change. Losing all of them drops the session.
        """
        connection = self._connection
        if connection is None:
            return

        mask = connection.mask
        if not connection.recheck_access(luns):
            self.drop("the new access rules revoke access that this session had")
        elif self.nexus is not None and connection.mask != mask:
            self._portal.scsi_target.set_lun_mask(self.nexus, connection.mask)

    def abort_queued(self, lun: int, *, has_status: bool) -> None:
        if self._connection is not None:
            if not self._connection.abort_queued(lun, has_status=has_status) and self._abort_timer is None:
                self._abort_timer = self._loop.call_later(_ABORTED_DATA_OUT_SECONDS, self._complete_aborted_writes)
            self._schedule_resume()  # commands for other LUNs may have waited for the aborted ones

    def _complete_aborted_writes(self) -> None:
        self._abort_timer = None
        if self._connection is not None:
            self._connection.complete_aborted_writes()
            self._resume()

    def _step_command(
        self, connection: Connection, command: OutstandingCommand, begun: Coroutine[Any, Any, TaskOutcome]
    ) -> None:
        """Run the first step of a command's coroutine. Create a Task only if it suspends, which most never do."""
        try:
            waits_for = begun.send(None)
        except StopIteration as end:
            connection.complete(command, end.value)
        else:
            self._track_task(eager.resume_in_task(begun, waits_for, partial(self._complete_command, command)))

    def _on_command_done(self, command: OutstandingCommand, outcome: TaskOutcome | Exception) -> None:
        try:
            if isinstance(outcome, Exception):
                raise outcome
            self._complete_command(command, outcome)
        except Exception as error:  # a bug ends only this session
            self._on_internal_error(error)

    def _complete_command(self, command: OutstandingCommand, outcome: TaskOutcome) -> None:
        assert self._connection is not None
        self._connection.complete(command, outcome)
        self._schedule_resume()

    def _on_batch_done(self, has_backlog: bool) -> None:
        connection = self._connection
        assert connection is not None
        if self._is_pumping or has_backlog or self._is_resume_scheduled:
            self._schedule_resume()
        elif buffers := connection.data_to_send():  # a pump would find no command to start
            self._write(buffers)

    def _schedule_resume(self) -> None:
        assert self._connection is not None
        if self._connection.is_idle:  # no other response could share the socket write
            self._resume()
        elif not self._is_resume_scheduled:  # send all responses of this event-loop iteration in one write
            self._is_resume_scheduled = True
            self._loop.call_soon(self._run_scheduled_resume)

    def _run_scheduled_resume(self) -> None:
        self._is_resume_scheduled = False
        if self._connection is not None:
            self._resume()

    def _on_task_management(self, event: TaskManagementReceived) -> None:
        nexus = self.nexus
        assert nexus is not None
        managed = self._portal.scsi_target.manage_tasks(nexus, event.function, event.lun, event.referenced_task_tag)
        self._start(managed, partial(self._on_task_management_done, event))

    def _on_task_management_done(self, event: TaskManagementReceived, response: TaskFunctionResponse) -> None:
        assert self._connection is not None
        self._connection.complete_task_management(event.itt, response)
        self._resume()
        if event.function is TaskFunction.TARGET_COLD_RESET and response is TaskFunctionResponse.COMPLETE:
            # A cold reset also ends all sessions (RFC 7143 §11.5.1). End them now: otherwise the old session would
            # accept a command sent right after the response, and the new session's UNIT ATTENTION would come too late.
            self._portal.drop_all("TARGET COLD RESET")

    def _on_login_completed(self, event: LoginCompleted) -> None:
        self._start(self._establish(event), lambda _: self._resume())

    async def _establish(self, event: LoginCompleted) -> None:
        connection = self._connection
        assert connection is not None
        if not await self.session.establish(self, connection, event):
            return

        if event.nexus is None:
            if self._should_log_session():
                log.info("%s: logged in for discovery, portal group %d", self._name, self.portal_group_tag, extra=STEP)
        else:
            lift_throttle(self._transport)
            self._open_fast_path(connection)
            if self._should_log_session():
                self._log_login(connection, event.nexus)
            log.debug("%s: %s", self._name, connection.parameters)

        self._set_timer()

    def _should_log_session(self) -> bool:
        """Return True if this session's login or close should be logged, subject to the log rate limit.

        Sessions of the CLI are logged only at DEBUG level, because monitoring opens them frequently.
        """
        is_admin = self._connection is not None and self._connection.initiator_name == ADMIN_INITIATOR_NAME
        return (not is_admin or log.isEnabledFor(logging.DEBUG)) and self._portal.can_log(self)

    def _log_login(self, connection: Connection, nexus: ITNexus) -> None:
        used = {"header": connection.parameters.header_digest, "data": connection.parameters.data_digest}
        log.info(
            "%s: logged in as %s to portal group %d, digests: %s",
            self._name,
            nexus.initiator_port_name,
            self.portal_group_tag,
            " and ".join(name for name, is_used in used.items() if is_used) or "none",
            extra=STEP,
        )

    def _on_logout(self, event: LogoutReceived) -> None:
        self._set_timer()
        self._start(self.session.end(self, logged_out=not event.is_requested), self._on_logout_done)

    def _on_logout_done(self, _: None) -> None:
        assert self._connection is not None
        self._connection.complete_logout()
        self._resume()

    async def _clean_up(self) -> None:
        try:
            await self.session.end(self)
        except Exception as error:
            self._on_internal_error(error)
        finally:
            self._portal.remove_connection(self)
            self.closed.set()

    def _on_connection_ended(self, event: ConnectionEnded) -> None:
        self.ping.end()
        if self._connection is not None and self._connection.is_known_host_refused:
            self._portal.record_refusal(self._connection.initiator_name, self.host)
        if (nexus := self.session.nexus) is not None and self.session.has_lasted and not event.is_expected:
            self._portal.record_lost_session(nexus.initiator_name, self.host, event.reason or "it has not logged out")

        if event.reason and self._portal.can_log(self):
            level = logging.INFO if event.is_expected else logging.WARNING
            log.log(level, "%s: connection dropped: %s", self._name, event.reason)
        elif not event.reason and self._should_log_session():
            log.info("%s: connection closed", self._name, extra=STEP)

    def _on_pdu_rejected(self, event: PduRejected) -> None:
        if self._portal.can_log(self):
            log.info("%s: Reject %02Xh of opcode %02Xh: %s", self._name, event.reason, event.opcode, event.message)


_HANDLERS: dict[type, Callable[[PortalConnection, Any], None]] = {
    TaskManagementReceived: PortalConnection._on_task_management,
    LoginCompleted: PortalConnection._on_login_completed,
    LogoutReceived: PortalConnection._on_logout,
    ConnectionEnded: PortalConnection._on_connection_ended,
    PingAnswered: lambda connection, event: connection.ping.end(is_answered=True),
    PduRejected: PortalConnection._on_pdu_rejected,
}
