"""Sans-IO state machine of one iSCSI connection. Each session has exactly one connection.

The caller passes in received bytes and the current time, handles the returned events, and reports each result through
the method that the event's docstring names. After each such call it runs :meth:`Connection.next_events` until the list
is empty, and writes :meth:`Connection.data_to_send` to the socket.
"""

from collections.abc import Callable, Collection, Coroutine, Iterator, Sequence
from dataclasses import replace
from enum import Enum, IntEnum, auto
from functools import partial
from typing import Any, Final

from storage_model.errors import RemoteProtocolError
from storage_model.requests import ImplicitStatus
from storage_model.standards.iscsi_pdu import (
    NO_LUN,
    RESERVED_TAG,
    AsyncEvent,
    AsyncMessagePdu,
    DataOutPdu,
    LoginStatus,
    LogoutReason,
    LogoutRequestPdu,
    LogoutResponse,
    LogoutResponsePdu,
    NopInPdu,
    NopOutPdu,
    Opcode,
    RejectPdu,
    RejectReason,
    TaskManagementRequestPdu,
    TaskManagementResponsePdu,
    TextRequestPdu,
    TextResponsePdu,
)
from storage_model.standards.iscsi_stream import FramingError, PduStream, RawPdu
from storage_model.standards.scsi_cdb import RESERVE_OPCODES
from storage_model.standards.scsi_task import TaskFunctionResponse
from storage_model.volume import Buffer
from target.iscsi.access import AccessControl
from target.iscsi.command_batch import BatchCallbacks, CommandBatch
from target.iscsi.events import (
    CommandTracer,
    ConnectionEnded,
    Limits,
    LoginCompleted,
    LogoutReceived,
    PduRejected,
    PingAnswered,
    RequestFilter,
    TargetDescription,
    TaskManagementReceived,
)
from target.iscsi.fast_path import FastPath, FastPathProvider, ResponseBuffer
from target.iscsi.fast_path_digests import DigestFastPath
from target.iscsi.login import LoginNegotiation, LoginPhase
from target.iscsi.outgoing import SendQueue
from target.iscsi.outstanding_commands import BufferUsage, OutstandingCommand, OutstandingCommands
from target.iscsi.session import CommandWindow, SessionParameters
from target.iscsi.task_management import TaskManagementRequests
from target.iscsi.text_phase import TextPhase
from target.runtime.completion import Completion
from target.runtime.sendable import Sendable
from target.scsi.unit.lun_mask import LunMask
from target.scsi.unit.task import OUTCOME_UNKNOWN, InjectedOutcome, ScsiTask, TaskOutcome, TaskResult

type Event = (
    OutstandingCommand
    | TaskManagementReceived
    | LoginCompleted
    | LogoutReceived
    | PingAnswered
    | ConnectionEnded
    | PduRejected
)
"""An event of a connection. Execute the task of an ``OutstandingCommand``, then call :meth:`Connection.complete`."""
type BeginTask = Callable[[ScsiTask], TaskResult]
"""The type of ``ScsiTarget.begin``, which starts a SCSI task."""
LOGIN_DATA_SEGMENT_LENGTH = 8192  # MaxRecvDataSegmentLength before it is declared (§13.12)
# Requests that consume a CmdSN unless they are immediate (§4.2.2.1).
_CMD_SN_OPCODES = frozenset(
    {
        Opcode.SCSI_COMMAND,
        Opcode.NOP_OUT,
        Opcode.TASK_MANAGEMENT_REQUEST,
        Opcode.TEXT_REQUEST,
        Opcode.LOGOUT_REQUEST,
    }
)
_DATA_PATH_OPCODES = frozenset({Opcode.SCSI_COMMAND, Opcode.DATA_OUT})
_REJECT_REASONS: dict[int, RejectReason] = {
    Opcode.SNACK_REQUEST: RejectReason.SNACK_REJECT,
    Opcode.LOGIN_REQUEST: RejectReason.PROTOCOL_ERROR,
}


class Phase(Enum):
    """The phase of an iSCSI connection, in order of occurrence."""

    LOGIN = auto()
    ESTABLISHING = auto()  # negotiation is complete; the portal is admitting the session
    FULL_FEATURE = auto()
    LOGGING_OUT = auto()
    ENDED = auto()


_SCSI_COMMAND: Final = int(Opcode.SCSI_COMMAND)


class Connection:
    """The target side of one iSCSI connection, from login to logout.

    ``local_address`` is the ``host:port`` to which the initiator connected. ``peer_host`` is the initiator's address
    without a port, matched against the ``access`` rules. ``now`` is monotonic time in seconds. All connections of a
    portal share ``buffer_usage``. With ``can_zero_copy``, :meth:`data_to_send` may return file ranges as well as
    buffers. ``locate_portal`` is that of ``PortalHooks``.
    """

    def __init__(
        self,
        target: TargetDescription,
        *,
        local_address: str,
        now: float,
        limits: Limits | None = None,
        access: AccessControl | None = None,
        peer_host: str = "",
        peer_user: int | None = None,
        buffer_usage: BufferUsage | None = None,
        can_zero_copy: bool = False,
        locate_portal: Callable[[str, str, str], str] = lambda initiator_name, address, reached_at: address,
    ) -> None:
        self._locate_portal = locate_portal
        self.phase = Phase.LOGIN
        self._target = target
        self._limits = limits or Limits()
        self._local_address = local_address

        self._stream = PduStream(LOGIN_DATA_SEGMENT_LENGTH)
        self._login = LoginNegotiation(target, self._limits, access, peer_host, peer_user)
        self._window: CommandWindow[RawPdu] = CommandWindow(0, self._limits.queue_depth)
        self._outgoing = SendQueue(self._window)
        self._login_phase = LoginPhase(self._login, self._outgoing)
        self._events: list[Event] = []

        self._tasks: OutstandingCommands | None = None
        self._buffer_usage = buffer_usage
        self._can_zero_copy = can_zero_copy
        self.fast_path: FastPath | DigestFastPath | None = None
        self.current_command: OutstandingCommand | None = None
        """The command that :meth:`run_commands` is starting right now, which may block on disk I/O."""
        self.request_filter: RequestFilter | None = None
        self._tracer: CommandTracer | None = None
        self._login_itt: int | None = None  # of the first Login Request, until the login has ended
        self._text: TextPhase | None = None
        self._task_management = TaskManagementRequests(self._window, self._limits.task_management_requests)
        self._logout_itt = RESERVED_TAG
        self._has_session_ended = False  # by a logout whose response is still pending
        self._logout_deadline: float | None = None  # set when the target has requested a logout

        self._login_deadline: float | None = now + self._limits.login_timeout
        self._last_received = now
        self._pinged_at: float | None = None
        self._ping_timeout = self._limits.nop_timeout
        self._ping_ttt = 0
        self._is_probe_requested = False

    @property
    def initiator_name(self) -> str:
        """The InitiatorName from the login, or "" until it has been received."""
        return self._login.initiator_name

    @property
    def chap_user(self) -> str:
        """The CHAP user that the initiator authenticated as, or "" if CHAP is not required. Valid after login."""
        chap = self._login.rule.chap
        return "" if chap is None else chap.user

    @property
    def is_known_host_refused(self) -> bool:
        """Whether the login has failed its authentication, under a name that its access rule spells out."""
        return self._login_phase.status is LoginStatus.AUTHENTICATION_FAILURE and not self._login.rule.is_pattern

    @property
    def has_old_secret(self) -> bool:
        """Whether a CHAP secret of the login has changed since, so that the initiator could not repeat that login."""
        return self._login.has_old_secret

    @property
    def parameters(self) -> SessionParameters:
        return self._login.parameters

    @property
    def mask(self) -> LunMask:
        """The initiator's access rights."""
        return self._login.mask

    def recheck_access(self, luns: Collection[int]) -> bool:
        """Apply the current access rules. Return False if they revoke access that the initiator had."""
        return self._login.recheck_access(luns)

    def receive_data(self, data: Buffer, now: float) -> list[Event]:
        """Process received bytes and return the resulting events.

        Never raises for bad input. A fatal protocol error produces a ``ConnectionEnded`` event.
        """
        return self._receive(self._stream.receive_data, data, now)

    def run_fast_path(self, received: memoryview, now: float) -> tuple[int, Sequence[Buffer]]:
        """Execute the fast-path commands at the start of ``received``; pass the rest to :meth:`receive_data`.

        Return the number of bytes consumed and the responses to send, like :meth:`FastPath.process`.
        """
        tasks = self._tasks
        fast_path = self.fast_path
        if fast_path is None:
            return 0, ()

        fast_path.partial_pdu_bytes = 0
        # The fast path starts at a PDU boundary, and must not overtake commands that wait for buffer space or behind a
        # gap in CmdSN.
        if (
            tasks is None
            or tasks.has_backlog
            or self.phase is not Phase.FULL_FEATURE
            or not self._stream.is_at_pdu_boundary
            or not self._window.can_accept_next
        ):
            return 0, ()

        self._last_received = now
        return fast_path.process(received, now)

    def record_activity(self, now: float) -> None:
        """Restart the idle timer because bytes arrived that do not complete a PDU yet."""
        self._last_received = now

    @property
    def can_respond(self) -> bool:
        """Whether commands still get responses. They do not after a logout request or the end of the connection."""
        return self.phase is Phase.FULL_FEATURE

    @property
    def has_backlog(self) -> bool:
        """Whether commands may be waiting for :meth:`next_events`."""
        return self._tasks is not None and self._tasks.has_backlog

    def segment_buffer(self) -> memoryview | None:
        """Return the buffer for the rest of a long data segment, or None. Fill it and call :meth:`receive_in_place`."""
        return self._stream.segment_buffer() if self.phase is not Phase.ENDED else None

    def receive_in_place(self, count: int, now: float) -> list[Event]:
        """Process ``count`` bytes that were received into the buffer from :meth:`segment_buffer`."""
        return self._receive(self._stream.receive_in_place, count, now)

    def _receive[T](self, parse: Callable[[T], list[RawPdu]], received: T, now: float) -> list[Event]:
        self._last_received = now
        if self.phase is Phase.ENDED:
            return []
        try:
            for raw in parse(received):
                self._receive_pdu(raw)
        except FramingError as error:
            self.end(str(error))
            self._trace_lost_commands(error)
        except RemoteProtocolError as error:
            self.end(str(error))
        return self.next_events()

    def next_events(self) -> list[Event]:
        """Return the pending events, including queued commands for which buffer space is now available."""
        events = self._events
        self._events = []
        if self._tasks is not None and self.phase is Phase.FULL_FEATURE:
            events.extend(self._tasks.next_commands())
        return events

    def run_commands(
        self,
        events: Iterator[Event],
        begin: BeginTask,
        on_command_done: Callable[[OutstandingCommand, TaskOutcome | Exception], None],
    ) -> tuple[Event | None, Coroutine[Any, Any, TaskOutcome] | None]:
        """Start the commands at the front of ``events``, stopping at the first event that the caller must handle.

        Return that event, already consumed from ``events``, and if it is a command, the coroutine to await. Return
        (None, None) when ``events`` is exhausted. ``on_command_done`` is called for commands that complete by callback.
        """
        for event in events:
            if type(event) is not OutstandingCommand:
                return event, None

            # If `begin` blocks on the disk, the event loop moves to another thread, which must find this command.
            self.current_command = event
            result = begin(event.task)
            self.current_command = None

            if isinstance(result, TaskOutcome):
                self.complete(event, result)
            elif isinstance(result, Completion):
                result.callback = partial(on_command_done, event)
            else:
                return event, result
        return None, None

    def data_to_send(self) -> list[Sendable]:
        return self._outgoing.take()

    def pause_writing(self, paused: bool) -> None:
        """Stop or resume starting commands, as backpressure while the initiator is not reading responses."""
        if self._tasks is not None:
            self._tasks.is_writing_paused = paused

    def end(self, reason: str, *, expected: bool = False) -> None:
        """End the connection. ``reason`` is empty for an orderly close; ``expected`` means that it is not an error."""
        if self.phase is not Phase.ENDED:
            self.phase = Phase.ENDED
            self.fast_path = None
            self._login.close()
            if self._tasks is not None:
                self._tasks.close()
                if self._tracer is not None:
                    self._tracer.close(reason)

            self._report_login_status()
            if self.request_filter is not None:
                self.request_filter.close()
                self.request_filter = None  # breaks a reference cycle
            self._events.append(ConnectionEnded(reason, expected))

    def reset(self, reason: str) -> None:
        """End the connection at once. Unlike :meth:`end`, this also stops commands that were already reported."""
        if self._tasks is not None:
            self._tasks.flag_all_aborted()
        self.end(reason, expected=True)

    def _end_with(self, event: ConnectionEnded) -> None:
        self.end(event.reason, expected=event.is_expected)

    def drop(self, reason: str, event: AsyncEvent) -> None:
        """End the connection, first sending an Async Message if in full feature phase (§11.9.1, events 2 and 3)."""
        if self.phase is Phase.FULL_FEATURE:
            # Time2Wait and Time2Retain are 0, as negotiated, because ErrorRecoveryLevel 0 retains no state.
            self._send_async(event, parameter1=self._login.cid if event is AsyncEvent.CONNECTION_DROPPED else 0)
        self.end(reason)

    def request_logout(self, seconds: int, now: float) -> None:
        """Request a logout within ``seconds`` (§11.9.1, event 1). If login is still in progress, end the connection."""
        if self.phase is Phase.FULL_FEATURE:
            if self._logout_deadline is None:
                self._send_async(AsyncEvent.LOGOUT_REQUESTED, parameter3=seconds)
                self._logout_deadline = now + seconds
        elif self.phase is not Phase.LOGGING_OUT:
            self.end("login aborted: the portal is stopping or redirecting logins", expected=True)

    def _send_async(self, event: AsyncEvent, parameter1: int = 0, parameter3: int = 0) -> None:
        exp_cmd_sn, max_cmd_sn = self._cmd_sn_window
        self._outgoing.send(
            AsyncMessagePdu(
                stat_sn=self._outgoing.take_stat_sn(),
                exp_cmd_sn=exp_cmd_sn,
                max_cmd_sn=max_cmd_sn,
                async_event=event,
                parameter1=parameter1,
                parameter3=parameter3,
            )
        )

    def next_deadline(self) -> float | None:
        """Return the monotonic time at which :meth:`handle_deadline` is due, or None if there is no deadline."""
        if self.phase is Phase.ENDED:
            return None
        if self.phase is not Phase.FULL_FEATURE:
            return self._login_deadline

        idle_deadline = self._last_received + (
            self._limits.probe_idle_time if self._is_probe_requested else self._limits.nop_interval
        )
        if self._pinged_at is not None and self._last_received <= self._pinged_at:
            idle_deadline = self._pinged_at + self._ping_timeout
        return idle_deadline if self._logout_deadline is None else min(idle_deadline, self._logout_deadline)

    def handle_deadline(self, now: float) -> None:
        """Send a NOP-In ping, or time out a login, logout or ping. Has no effect before :meth:`next_deadline`."""
        deadline = self.next_deadline()
        if deadline is None or now < deadline:
            return

        if self.phase is not Phase.FULL_FEATURE:
            step = "logout" if self.phase is Phase.LOGGING_OUT else "login"
            self.end(f"{step} not finished within {self._limits.login_timeout:g} s")
        elif self._logout_deadline is not None and now >= self._logout_deadline:
            self.drop("initiator did not log out in time after a logout request", AsyncEvent.CONNECTION_DROPPED)
        elif self._pinged_at is not None and self._last_received <= self._pinged_at:
            self.end(f"no answer to NOP-In within {self._ping_timeout:g} s")
        else:
            self._ping_timeout = self._limits.probe_timeout if self._is_probe_requested else self._limits.nop_timeout
            self._is_probe_requested = False
            self._pinged_at = now
            self._send_nop_in(wants_reply=not self._is_data_owed)  # any PDU counts as the reply, also the owed data

    def set_login_deadline(self, now: float | None) -> None:
        """Restart the timeout of a login or logout at ``now``. None suspends it while the target holds the login."""
        self._login_deadline = None if now is None else now + self._limits.login_timeout

    def redirect_login(self, address: str) -> None:
        """Redirect this connection's login to ``host:port``."""
        self._login.set_redirection(address)

    def reject_text(self, raw: RawPdu, reason: RejectReason) -> None:
        """Answer a Text Request with a Reject, which also resets its negotiation (§6.4)."""
        assert self._text is not None
        self._text.reset()
        self._report_response(raw.itt, reason)
        self._reject(raw, RemoteProtocolError("injected fault", reason))

    def process_with_bad_digest(self, raw: RawPdu, digest: str) -> None:
        """Process a Text Request, and give its response a wrong "header" or "data" digest."""
        with self._outgoing.falsifying(digest):
            self.process(raw)

    def send_ping(self) -> None:
        """Send a NOP-In that asks for a reply, which is reported as ``PingAnswered``.

        libiscsi 1.19 closes its connection if it must reply while it has Data-Out queued. So the ping waits until the
        initiator has sent the data that it owes, and no further R2T is sent until then or :meth:`cancel_ping`.
        """
        if self._tasks is not None and self._is_data_owed:
            self._send_nop_in(wants_reply=False)  # a host that has closed its socket still resets the connection
            self._ping_ttt = (self._ping_ttt + 1) % RESERVED_TAG  # a reply to an earlier ping no longer counts
            self._tasks.hold_r2ts(self._send_nop_in)
        else:
            self._send_nop_in()

    def cancel_ping(self) -> None:
        """Drop a ping that is still waiting for Data-Out, so that one unanswered R2T cannot block other writes."""
        if self._tasks is not None and self.phase is Phase.FULL_FEATURE:
            self._tasks.resume_r2ts()

    @property
    def _is_data_owed(self) -> bool:
        return self._tasks is not None and self._tasks.is_data_owed

    def _send_nop_in(self, *, wants_reply: bool = True) -> None:
        if self.phase is not Phase.FULL_FEATURE:
            return

        ttt = RESERVED_TAG
        if wants_reply:
            ttt = self._ping_ttt = (self._ping_ttt + 1) % RESERVED_TAG
        self._outgoing.send(NopInPdu(NO_LUN, RESERVED_TAG, ttt, self._outgoing.stat_sn, *self._cmd_sn_window))

    @property
    def last_received(self) -> float:
        """The monotonic time at which the initiator last sent anything."""
        return self._last_received

    def request_probe(self) -> None:
        """Schedule a NOP-In ping to check that the initiator is still alive.

        Used when this session's reservation blocks a newer session of the same host, which may have lost power.
        """
        self._is_probe_requested = True

    def accept_login(self, tsih: int) -> None:
        """Send the final Login Response with the new session's TSIH and enter the full feature phase."""
        if self.phase is not Phase.ESTABLISHING:
            return

        self._login_phase.accept(tsih)
        self._report_login_status()

        # The negotiated values apply only after that response, which has no digests (§13.1).
        parameters = self._login.parameters
        self._stream.max_data_segment_length = parameters.max_recv_data_segment_length
        self._stream.header_digest = self._outgoing.header_digest = parameters.header_digest
        self._stream.data_digest = self._outgoing.data_digest = parameters.data_digest

        discovery = self._login.is_discovery
        nexus = self._login.nexus
        visible = self._login.is_target_visible
        locate = partial(self._locate_portal, self._login.initiator_name)
        portals = tuple((locate(address, self._local_address), tag) for address, tag in self._target.portals)
        target = replace(self._target, portals=portals)
        self._login.close()
        self._text = TextPhase(target, self._local_address, parameters, discovery, self._limits, visible)

        if nexus is not None:  # a discovery session has no nexus, and no SCSI commands
            self._tasks = OutstandingCommands(
                nexus, parameters, self._outgoing, self._limits, self._buffer_usage, self._can_zero_copy
            )
            # Not a method of self, which would create a reference cycle.
            self._stream.find_buffer = self._tasks.find_data_out_buffer

        self.phase = Phase.FULL_FEATURE

    def open_fast_path(
        self, units: FastPathProvider, response_buffer: ResponseBuffer, callbacks: BatchCallbacks
    ) -> None:
        """Create the fast path that :meth:`run_fast_path` uses. Has no effect in a discovery session."""
        parameters = self._login.parameters
        tasks = self._tasks
        if tasks is not None:
            max_read_bytes = min(parameters.initiator_max_recv_data_segment_length, parameters.max_burst_length)
            new_batch = partial(CommandBatch, self, tasks, callbacks)
            fast_path = FastPath(units, self._outgoing, tasks, max_read_bytes, response_buffer, new_batch)
            digests = parameters.header_digest, parameters.data_digest
            self.fast_path = DigestFastPath(fast_path, *digests) if any(digests) else fast_path

    def trace_commands(self, tracer: CommandTracer) -> None:
        """Report each SCSI command of a normal session to ``tracer``, which replaces :meth:`open_fast_path`."""
        assert self._tasks is not None
        self._tracer = self._tasks.tracer = tracer

    def reject_login(self, status: int, reason: str) -> None:
        """Fail a fully negotiated login with ``status`` (a LoginStatus) and end the connection."""
        if self.phase is Phase.ESTABLISHING:
            self._end_with(self._login_phase.reject(status, reason))

    def complete(self, command: OutstandingCommand, outcome: TaskOutcome) -> None:
        """Send the command's data and status. One that its own initiator has aborted gets neither (§4.2.3.3)."""
        assert self._tasks is not None
        sent = command.task.find_abort_outcome(outcome) if command.task.is_aborted else outcome
        if sent is None or self.phase is not Phase.FULL_FEATURE:
            self._tasks.drop(command, "" if self.phase is Phase.FULL_FEATURE else "the initiator has logged out")
        elif type(sent) is InjectedOutcome:
            with self._outgoing.falsifying(sent.bad_digest):
                self._tasks.complete(command, sent)
        elif sent.status is OUTCOME_UNKNOWN and sent.is_unknown:  # the first test saves a call
            self._tasks.drop(command, "a failure of replication has left its outcome unknown")
            reason = f"LUN {command.lun}: a failure of replication has left the outcome of a command unknown"
            self.drop(reason, AsyncEvent.ALL_CONNECTIONS_DROPPED)
        else:
            self._tasks.complete(command, sent)

    @property
    def is_idle(self) -> bool:
        """True if no command is outstanding."""
        return not self._tasks

    def abort_queued(self, lun: int, *, has_status: bool) -> bool:
        """Abort the commands for ``lun`` that have not reached the device server, with TASK ABORTED if ``has_status``.

        A RESERVE stays, and so follows the reset, because a quorum disk's owner retries only after a unit attention.
        Returns False if the status of a write waits for its Data-Out, or for :meth:`complete_aborted_writes`.
        """

        def matches(command: OutstandingCommand) -> bool:
            return command.lun == lun and command.task.cdb[0] not in RESERVE_OPCODES

        if self._tasks is None:
            return True
        if has_status and self.phase is Phase.FULL_FEATURE:
            return self._tasks.abort_queued_with_status(matches)
        self._tasks.abort_queued(matches)
        return True

    def complete_aborted_writes(self) -> None:
        """Send TASK ABORTED for the aborted writes whose initiator still owes Data-Out."""
        if self._tasks is not None and self.phase is Phase.FULL_FEATURE:
            self._tasks.complete_aborted_writes()

    def complete_task_management(self, itt: int, response: TaskFunctionResponse) -> None:
        self._task_management.complete(itt)
        self._report_response(itt, response)
        if self._tasks is not None:
            self._tasks.drop_aborted()

        if self.phase in (Phase.FULL_FEATURE, Phase.LOGGING_OUT):  # a pending Logout Response follows this one
            code = int(response)  # construct tests the truth of a number
            self._outgoing.send(
                TaskManagementResponsePdu(code, itt, self._outgoing.take_stat_sn(), *self._cmd_sn_window)
            )
        if self._has_session_ended:
            self.complete_logout()

    def complete_logout(self) -> None:
        """Send the Logout Response and end the connection, once all earlier task management requests are answered."""
        self._has_session_ended = True
        if self.phase is Phase.LOGGING_OUT and not self._task_management:
            self._send_logout_response(LogoutResponse.SUCCESS, self._logout_itt)
            self.end("")

    @property
    def _cmd_sn_window(self) -> tuple[int, int]:
        return self._window.exp_cmd_sn, self._window.max_cmd_sn

    def _receive_pdu(self, raw: RawPdu) -> None:
        """Pass a received PDU on, as the connection's phase and the CmdSN order allow. Raises RemoteProtocolError.

        After the login, immediate PDUs and those without a CmdSN are delivered at once, and the others in CmdSN order.
        PDUs that follow a logout are ignored.
        """
        if self._tracer is not None and raw.opcode == _SCSI_COMMAND:
            self._tracer.on_arrived(raw)

        # The first branch is a shortcut for the next SCSI Command in order, and equivalent to the last branch.
        if (
            raw.bhs[0] == _SCSI_COMMAND
            and self.phase is Phase.FULL_FEATURE
            and not raw.data_digest_failed
            and self._tasks is not None
            and self._window.try_accept(int.from_bytes(raw.bhs[24:28]))  # CmdSN
        ):
            try:
                self._tasks.begin(raw)
            except RemoteProtocolError as error:
                self._reject(raw, error)
        elif self.phase is Phase.LOGIN:
            if self._login_itt is None:
                self._login_itt = raw.itt
            self._deliver(raw)
        elif self.phase is Phase.ESTABLISHING:
            raise RemoteProtocolError("PDU received before the final Login Response", RejectReason.PROTOCOL_ERROR)
        elif self.phase is not Phase.FULL_FEATURE:
            self._trace_discard(raw, "it follows the end of the session")
        elif raw.data_digest_failed:
            self._on_data_digest_error(raw)
        elif raw.immediate or raw.opcode not in _CMD_SN_OPCODES:
            self._deliver(raw)
        else:
            cmd_sn = int.from_bytes(raw.bhs[24:28])
            in_order = self._window.receive(cmd_sn, raw)
            if not in_order and self._window.get_waiting(cmd_sn) is not raw:
                first, last = self._cmd_sn_window
                self._trace_discard(raw, f"CmdSN {cmd_sn} is a duplicate or outside the window, {first} to {last}")
            for ready in in_order:
                self._deliver(ready)
            # Discovery needs no secret, so it must not store requests, and then have them all processed at once.
            if self._login.is_discovery and not self._window.can_accept_next:
                raise RemoteProtocolError("gap in the CmdSN of a discovery session", RejectReason.PROTOCOL_ERROR)

    def _trace_discard(self, raw: RawPdu, reason: str) -> None:
        if self._tracer is not None:
            self._tracer.on_ended(raw.bhs, None, cause=f"ignored, because {reason}")

    def _trace_lost_commands(self, error: FramingError) -> None:
        """Record the commands that are lost with the framing. A wrong length in one breaks only the next header."""
        for raw in error.lost:
            if self._tracer is not None and raw.opcode == _SCSI_COMMAND:
                self._tracer.on_arrived(raw)
                header = "its header" if raw is error.lost[-1] else "a later header"
                self._trace_discard(raw, f"{header} has ended the connection: {error}")

    def _receive_login(self, raw: RawPdu, refusal: RemoteProtocolError | None) -> None:
        event = self._login_phase.receive(raw, refusal)
        if isinstance(event, LoginCompleted):
            self.phase = Phase.ESTABLISHING
            self._events.append(event)
        elif event is not None:
            self._end_with(event)

    def _deliver(self, raw: RawPdu) -> None:
        if raw.opcode in _DATA_PATH_OPCODES or self.request_filter is None or not self.request_filter.intercept(raw):
            self.process(raw)

    def process(self, raw: RawPdu, refusal: RemoteProtocolError | None = None) -> None:
        """Process a PDU that has passed the CmdSN window and the request filter. ``refusal`` fails a Login Request.

        Raises RemoteProtocolError.
        """
        if self.phase is Phase.LOGIN:
            self._receive_login(raw, refusal)
            return
        if self.phase is not Phase.FULL_FEATURE:
            return

        handler = _HANDLERS.get(raw.opcode)
        try:
            if handler is None:
                reason = _REJECT_REASONS.get(raw.opcode, RejectReason.COMMAND_NOT_SUPPORTED)
                raise RemoteProtocolError(f"unsupported or unexpected opcode {raw.opcode:02X}h", reason)
            handler(self, raw)
        except RemoteProtocolError as error:
            self._reject(raw, error)

    def _report_login_status(self) -> None:
        if self._login_itt is not None:
            self._report_response(self._login_itt, self._login_phase.status)
            self._login_itt = None

    def _report_response(self, itt: int, status: IntEnum | None) -> None:
        if self.request_filter is not None:
            self.request_filter.on_ended(itt, status)

    def _reject(self, raw: RawPdu, error: RemoteProtocolError) -> None:
        self._report_response(raw.itt, None)
        if self._tracer is not None and raw.opcode == _SCSI_COMMAND:
            self._tracer.on_ended(raw.bhs, RejectReason(error.reason), cause=f"Reject: {error}")
        if raw.opcode == Opcode.TEXT_REQUEST and not raw.immediate and not raw.data_digest_failed:
            self._window.reject(int.from_bytes(raw.bhs[24:28]))
        self._events.append(PduRejected(raw.opcode, error.reason, str(error)))
        stat_sn = self._outgoing.take_stat_sn()
        self._outgoing.send(RejectPdu(error.reason, RESERVED_TAG, stat_sn, *self._cmd_sn_window, data=raw.bhs))

    def _on_data_digest_error(self, raw: RawPdu) -> None:
        """Reject a PDU whose data digest is wrong. If it is a Data-Out, also fail its command (§7.8)."""
        self._reject(raw, RemoteProtocolError("data digest does not match", RejectReason.DATA_DIGEST_ERROR))
        if raw.opcode == Opcode.DATA_OUT and self._tasks is not None:
            self._tasks.receive_data_out(DataOutPdu.decode(raw.bhs, b"", raw.data), damaged=True)

    def _require_normal_session(self) -> OutstandingCommands:
        if self._tasks is None:
            raise RemoteProtocolError("PDU is not allowed in a discovery session", RejectReason.COMMAND_NOT_SUPPORTED)
        return self._tasks

    def _on_scsi_command(self, raw: RawPdu) -> None:
        self._require_normal_session().begin(raw)

    def _on_data_out(self, raw: RawPdu) -> None:
        self._require_normal_session().receive_data_out(DataOutPdu.decode(raw.bhs, b"", raw.data))

    def _on_nop_out(self, raw: RawPdu) -> None:
        pdu = NopOutPdu.decode(raw.bhs, b"", raw.data)
        if pdu.itt == RESERVED_TAG:  # a reply to our ping, or only an acknowledgement
            if pdu.ttt == self._ping_ttt:
                self._events.append(PingAnswered())
            self._report_response(pdu.itt, ImplicitStatus.PROCESSED)
            return

        data = pdu.data[: self.parameters.initiator_max_recv_data_segment_length]
        stat_sn = self._outgoing.take_stat_sn()
        self._outgoing.send(NopInPdu(NO_LUN, pdu.itt, RESERVED_TAG, stat_sn, *self._cmd_sn_window, data=data))
        self._report_response(pdu.itt, ImplicitStatus.PROCESSED)

    def _on_text_request(self, raw: RawPdu) -> None:
        pdu = TextRequestPdu.decode(raw.bhs, b"", raw.data)
        assert self._text is not None
        final, cont, ttt, data = self._text.receive(pdu)
        stat_sn = self._outgoing.take_stat_sn()
        response = TextResponsePdu(final, cont, pdu.lun, pdu.itt, ttt, stat_sn, *self._cmd_sn_window, data=data)
        self._outgoing.send_raw(response.encode_bhs(), data)  # only send_raw can falsify a digest
        self._report_response(pdu.itt, ImplicitStatus.PROCESSED)

    def _on_logout(self, raw: RawPdu) -> None:
        pdu = LogoutRequestPdu.decode(raw.bhs, b"", b"")
        if pdu.reason > LogoutReason.RECOVERY:
            raise RemoteProtocolError(f"invalid logout reason {pdu.reason}", RejectReason.INVALID_PDU_FIELD)

        if pdu.reason == LogoutReason.RECOVERY:
            self._send_logout_response(LogoutResponse.RECOVERY_NOT_SUPPORTED, pdu.itt)
        elif pdu.reason == LogoutReason.CLOSE_CONNECTION and pdu.cid != self._login.cid:
            self._send_logout_response(LogoutResponse.CID_NOT_FOUND, pdu.itt)
        else:
            self.phase = Phase.LOGGING_OUT
            self._logout_itt = pdu.itt
            self._login_deadline = self._last_received + self._limits.login_timeout
            self._events.append(LogoutReceived(is_requested=self._logout_deadline is not None))

    def _send_logout_response(self, response: LogoutResponse, itt: int) -> None:
        self._report_response(itt, response)
        self._outgoing.send(LogoutResponsePdu(response, itt, self._outgoing.take_stat_sn(), *self._cmd_sn_window))

    def _on_task_management(self, raw: RawPdu) -> None:
        pdu = TaskManagementRequestPdu.decode(raw.bhs, b"", b"")
        tasks = self._require_normal_session()
        waiting = self._window.get_waiting(pdu.ref_cmd_sn)
        result = self._task_management.receive(pdu, tasks, self._deliver)
        if self._tracer is not None and waiting is not None and self._window.get_waiting(pdu.ref_cmd_sn) is None:
            self._tracer.on_ended(waiting.bhs, None)

        if isinstance(result, TaskFunctionResponse):
            self.complete_task_management(pdu.itt, result)
        else:
            self._events.extend(tasks.next_commands())  # commands received before the request start first
            self._events.append(result)


# Not an instance attribute: bound methods would form a reference cycle and keep buffers alive until the next GC run.
_HANDLERS: dict[int, Callable[[Connection, RawPdu], None]] = {
    Opcode.SCSI_COMMAND: Connection._on_scsi_command,
    Opcode.DATA_OUT: Connection._on_data_out,
    Opcode.NOP_OUT: Connection._on_nop_out,
    Opcode.TASK_MANAGEMENT_REQUEST: Connection._on_task_management,
    Opcode.TEXT_REQUEST: Connection._on_text_request,
    Opcode.LOGOUT_REQUEST: Connection._on_logout,
}
