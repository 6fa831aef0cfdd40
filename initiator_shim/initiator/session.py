"""An iSCSI initiator session of one connection, sans-IO (RFC 7143).

Pass received bytes to :meth:`InitiatorSession.receive_data`, send the buffers from :meth:`data_to_send`, and call
:meth:`handle_deadline` at :meth:`next_deadline`. The session uses ErrorRecoveryLevel 0, so any connection error ends
it.
"""

import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field

from initiator_shim.initiator.chap import RandomBytes
from initiator_shim.initiator.login import InitiatorLogin, LoginParameters
from initiator_shim.initiator.outgoing import PduSender
from initiator_shim.initiator.session_errors import (
    CommandAborted,
    CommandRejected,
    CommandTimeout,
    SessionError,
    SessionLost,
)
from initiator_shim.initiator.task import Completed, Ended, Event, Failed, InitiatorTask, LoggedIn
from storage_model.errors import LocalProtocolError, RemoteProtocolError
from storage_model.standards.iscsi_codes import NO_LUN, RESERVED_TAG, Opcode, RejectReason, lun_to_bytes
from storage_model.standards.iscsi_pdu import (
    AsyncMessagePdu,
    DataInPdu,
    LoginResponsePdu,
    LogoutResponsePdu,
    NopInPdu,
    Pdu,
    R2TPdu,
    RejectPdu,
    ScsiResponsePdu,
    TaskManagementResponsePdu,
    TextResponsePdu,
    decode_pdu,
    sense_from_segment,
)
from storage_model.standards.iscsi_stream import PduStream, RawPdu
from storage_model.standards.iscsi_text import format_text, parse_pairs
from storage_model.standards.scsi_task import TaskFunction, TaskFunctionResponse
from storage_model.volume import Buffer

_WORD_BYTES = 4

MAX_QUEUED_COMMANDS = 4096
MAX_TEXT_BYTES = 1 << 20
_ABORT_TIMEOUT_SECONDS = 5.0  # for the ABORT TASK of a command that timed out or was cancelled
_MALFORMED = RejectReason.PROTOCOL_ERROR

_LUN_WIDE_FUNCTIONS = (TaskFunction.ABORT_TASK_SET, TaskFunction.CLEAR_TASK_SET, TaskFunction.LOGICAL_UNIT_RESET)
_TARGET_RESETS = (TaskFunction.TARGET_WARM_RESET, TaskFunction.TARGET_COLD_RESET)
_TASKS_ARE_GONE = (TaskFunctionResponse.COMPLETE, TaskFunctionResponse.TASK_DOES_NOT_EXIST)

_ASYNC_LOGOUT_REQUESTED = 1  # RFC 7143 §11.9.1
_ASYNC_CONNECTION_DROPPED = 2
_ASYNC_ALL_CONNECTIONS_DROPPED = 3


class PduReader:
    """A PduStream wrapper that parses only one PDU at a time during login, when digests may still be switched on.

    While ``in_login`` returns True, received data goes to the stream four bytes at a time; afterwards it goes in bulk.
    Every PDU is a multiple of four bytes long (RFC 7143 §11.1), so no step crosses a PDU boundary.

    A target may send its first full-feature PDU in the same TCP segment as the last Login Response. Whether that PDU
    has a header digest is known only after the Login Response has been processed.
    """

    def __init__(self, stream: PduStream, in_login: Callable[[], bool]) -> None:
        self.stream = stream
        self._in_login = in_login
        self._fed_bytes = 0

    def receive_data(self, data: Buffer) -> Iterator[RawPdu]:
        """Yield the PDUs that ``data`` completes. The caller must process each PDU before requesting the next."""
        position = 0
        while position < len(data) and self._in_login():
            step = _WORD_BYTES - self._fed_bytes % _WORD_BYTES
            word = bytes(data[position : position + step])
            self._fed_bytes += len(word)
            position += len(word)
            yield from self.stream.receive_data(word)
        if position < len(data):
            yield from self.stream.receive_data(data[position:] if position else data)


@dataclass(slots=True)
class _Request:
    """A pending request other than a SCSI command, such as a ping or a logout.

    If the request is an ABORT TASK that the session sent by itself, ``aborted_itt`` is the tag of the aborted command.
    For the caller's task management, ``affected`` has the commands that end with its response, and their error.
    """

    itt: int
    deadline: float
    text: bytearray = field(default_factory=bytearray)
    aborted_itt: int | None = None
    affected: list[Failed] = field(default_factory=list)


class InitiatorSession:
    """The state machine of one session. All times are in seconds on one monotonic clock of the caller's choice.

    After ``keepalive`` seconds without data from the target, the session sends a NOP-Out ping; after as long again, it
    is lost. ``random_bytes`` is a secure random source, needed for mutual CHAP.
    """

    def __init__(
        self,
        parameters: LoginParameters,
        login_deadline: float,
        keepalive: float | None = None,
        random_bytes: RandomBytes | None = None,
    ) -> None:
        self.parameters = parameters
        self._login: InitiatorLogin | None = InitiatorLogin(parameters, cmd_sn=1, random_bytes=random_bytes)
        self._login_deadline = login_deadline
        self.negotiated = self._login.result
        self._reader = PduReader(PduStream(parameters.max_recv_data_segment_length), lambda: self._login is not None)
        self._sender = PduSender(self.negotiated, parameters.encode)

        self._events: list[Event] = []
        self._next_itt = 1
        self._queued: deque[InitiatorTask] = deque()
        self._tasks: dict[int, InitiatorTask] = {}
        self._requests: dict[int, _Request] = {}
        self._abandoned: set[int] = set()  # aborted tasks for which the target may still send PDUs
        self._earliest_deadline = math.inf  # no task or request is due before it

        self._keepalive = keepalive
        self._keepalive_deadline = math.inf  # when to ping an idle target, or to declare it lost
        self._is_ping_outstanding = False
        self._logout_deadline: float | None = None  # set when the target requests a logout
        self._logout_itt: int | None = None  # ITT of the Logout Request sent in response
        self._end_reason: str | None = None

        self._sender.send(self._login.first_request())

    @property
    def has_ended(self) -> bool:
        return self._end_reason is not None

    @property
    def is_aborting(self) -> bool:
        """Whether the ABORT TASK for a command that has timed out or was abandoned is unanswered."""
        return any(request.aborted_itt is not None for request in self._requests.values())

    # Requests

    def submit_command(self, lun: int, cdb: bytes, data_out: Buffer, data_in_length: int, deadline: float) -> int:
        """Queue a SCSI command and return its ITT. The command is sent when the CmdSN window allows.

        Raises LocalProtocolError for an invalid command or a full queue, and SessionError if the session has ended.
        """
        if data_in_length and len(data_out):
            raise LocalProtocolError("bidirectional commands are not supported")
        if not 0 < len(cdb) <= 16:
            raise LocalProtocolError(f"CDB length {len(cdb)}: must be 1 to 16 bytes")
        if len(self._queued) >= MAX_QUEUED_COMMANDS:
            raise LocalProtocolError("too many commands are queued for the target")
        self._check_open()

        task = InitiatorTask(self._allocate_itt(), lun_to_bytes(lun), bytes(cdb), data_out, data_in_length, deadline)
        self._queued.append(task)
        self._earliest_deadline = min(self._earliest_deadline, deadline)
        self._send_queued()
        return task.itt

    def task_management(self, function: TaskFunction, lun: int, referenced_task_tag: int, deadline: float) -> int:
        """Send a task management function, and return its ITT.

        The target sends no status for the commands that it aborts (RFC 7143 §11.5.1). They fail with CommandAborted
        when its response arrives. Those that are still queued are never sent.
        """

        def is_affected(task: InitiatorTask) -> bool:
            if function is TaskFunction.ABORT_TASK:
                return task.itt == referenced_task_tag
            return function in _TARGET_RESETS or (function in _LUN_WIDE_FUNCTIONS and task.lun == lun_to_bytes(lun))

        def fail(tasks: Iterable[InitiatorTask]) -> list[Failed]:
            text = f"aborted by the session's own {function.name.replace('_', ' ')}"
            return [Failed(task.itt, CommandAborted(text)) for task in tasks if is_affected(task)]

        self._check_open()
        self._events += fail(self._queued)
        self._queued = deque(task for task in self._queued if not is_affected(task))

        referenced = self._tasks.get(referenced_task_tag)
        ref_cmd_sn = referenced.cmd_sn or 0 if referenced else 0
        request = self._open_request(deadline)
        request.affected = fail(self._tasks.values())
        self._sender.send_task_management(request.itt, function, lun_to_bytes(lun), referenced_task_tag, ref_cmd_sn)
        return request.itt

    def send_text(self, pairs: dict[str, str], deadline: float) -> int:
        """Send a Text Request, such as SendTargets=All, and return its ITT."""
        self._check_open()
        request = self._open_request(deadline)
        self._sender.send_text(request.itt, RESERVED_TAG, NO_LUN, format_text(pairs))
        return request.itt

    def ping(self, deadline: float) -> int:
        self._check_open()
        request = self._open_request(deadline)
        self._sender.send_nop_out(request.itt)
        return request.itt

    def logout(self, deadline: float) -> int:
        """Send a Logout Request that closes the session, and return its ITT."""
        self._check_open()
        request = self._open_request(deadline)
        self._sender.send_logout(request.itt)
        return request.itt

    def abandon(self, itt: int, now: float) -> None:
        """Cancel the request with task tag ``itt``. The caller gets no Completed or Failed event for it.

        A queued command is dropped. A command in flight is aborted with ABORT TASK.
        """
        queued = next((task for task in self._queued if task.itt == itt), None)
        if queued is not None:
            self._queued.remove(queued)

        task = self._tasks.pop(itt, None)
        self._requests.pop(itt, None)
        if task is None or self.has_ended:
            return

        # The target may send PDUs for the task until it has processed the abort, so the tag stays reserved.
        abort = self._open_request(now + _ABORT_TIMEOUT_SECONDS)
        abort.aborted_itt = itt
        self._abandoned.add(itt)
        self._sender.send_task_management(abort.itt, TaskFunction.ABORT_TASK, task.lun, itt, task.cmd_sn or 0)

    # Sans-IO interface

    def receive_data(self, data: Buffer, now: float) -> list[Event]:
        """Process received bytes and return the events. A protocol error produces an Ended event, not an exception."""
        # Any data shows that the target is alive, so it counts as the reply to a keepalive ping.
        self._is_ping_outstanding = False
        if self._keepalive is not None:
            self._keepalive_deadline = now + self._keepalive

        try:
            for raw in self._reader.receive_data(data):
                if self.has_ended:
                    break
                self._receive(decode_pdu(raw), now)
        except RemoteProtocolError as error:
            self._end(SessionLost(f"protocol error from the target: {error}"))
        except SessionError as error:
            self._end(error)

        return self._take_events()

    def data_to_send(self) -> list[Buffer]:
        return self._sender.take_buffers()

    def next_deadline(self) -> float | None:
        """Return when to call :meth:`handle_deadline`, or None. It can be the deadline of a command that has ended."""
        if self.has_ended:
            return None
        if self._login is not None:
            return self._login_deadline
        if not (self._tasks or self._queued or self._requests):
            self._earliest_deadline = math.inf
        soonest = min(self._earliest_deadline, self._keepalive_deadline)
        return None if soonest == math.inf else soonest

    def handle_deadline(self, now: float) -> list[Event]:
        """Time out the login, commands and requests that are overdue, ping an idle target, and return the events."""
        if self.has_ended:
            return self._take_events()

        if self._login is not None:
            if now >= self._login_deadline:
                self._end(SessionLost("login timed out"))
            return self._take_events()

        overdue_tags = [task.itt for task in (*self._tasks.values(), *self._queued) if now >= task.deadline]
        for itt in overdue_tags:
            self.abandon(itt, now)
            self._events.append(Failed(itt, CommandTimeout("the command timed out")))

        overdue_requests = [request for request in self._requests.values() if now >= request.deadline]
        for request in overdue_requests:
            del self._requests[request.itt]
            if request.aborted_itt is not None:
                # The command may still be running, and only the end of the session can stop it now.
                self._end(SessionLost("ABORT TASK timed out"))
                return self._take_events()
            self._events.append(Failed(request.itt, CommandTimeout("the request timed out")))

        if now >= self._keepalive_deadline:
            self._keep_alive(now)

        deadlines = [task.deadline for task in (*self._tasks.values(), *self._queued)]
        deadlines += [request.deadline for request in self._requests.values()]
        self._earliest_deadline = min(deadlines, default=math.inf)
        return self._take_events()

    def _keep_alive(self, now: float) -> None:
        """Ping an idle target, or end the session if the previous ping is still unanswered."""
        assert self._keepalive is not None
        if self._is_ping_outstanding:
            self._end(SessionLost("keepalive ping timed out"))
            return
        self._is_ping_outstanding = True
        self._keepalive_deadline = now + self._keepalive
        # Any data from the target counts as a reply, so the ping needs no deadline of its own.
        self.ping(math.inf)

    def connection_lost(self, reason: str) -> list[Event]:
        """End the session because its transport has closed, and return the resulting events."""
        self._end(SessionLost(reason))
        return self._take_events()

    # Received PDUs

    def _receive(self, pdu: Pdu, now: float) -> None:
        """Update the sequence numbers from a PDU of the target, and pass the PDU to its handler.

        Raises RemoteProtocolError or SessionError if the session must end.
        """
        if self._login is not None:
            if not isinstance(pdu, LoginResponsePdu):
                raise RemoteProtocolError(
                    f"opcode {pdu.opcode:02X}h during login; expected a Login Response", _MALFORMED
                )
            self._receive_login(self._login, pdu)
            return

        match pdu:
            case DataInPdu():
                self._receive_data_in(pdu)
            case ScsiResponsePdu():
                self._sender.update_sequence(pdu.stat_sn, pdu.exp_cmd_sn, pdu.max_cmd_sn)
                self._receive_response(pdu)
            case R2TPdu():
                self._sender.update_sequence(None, pdu.exp_cmd_sn, pdu.max_cmd_sn)
                self._receive_r2t(pdu)
            case NopInPdu():
                # Only the reply to a ping advances StatSN.
                stat_sn = pdu.stat_sn if pdu.itt != RESERVED_TAG else None
                self._sender.update_sequence(stat_sn, pdu.exp_cmd_sn, pdu.max_cmd_sn)
                self._receive_nop_in(pdu)
            case LogoutResponsePdu() if pdu.itt == self._logout_itt:
                raise SessionLost("logged out at the target's request")
            case TaskManagementResponsePdu() | LogoutResponsePdu():
                self._sender.update_sequence(pdu.stat_sn, pdu.exp_cmd_sn, pdu.max_cmd_sn)
                self._complete_request(pdu.itt, pdu.response)
            case TextResponsePdu():
                self._sender.update_sequence(pdu.stat_sn, pdu.exp_cmd_sn, pdu.max_cmd_sn)
                self._receive_text(pdu)
            case AsyncMessagePdu():
                self._sender.update_sequence(pdu.stat_sn, pdu.exp_cmd_sn, pdu.max_cmd_sn)
                self._receive_async(pdu, now)
            case RejectPdu():
                self._sender.update_sequence(pdu.stat_sn, pdu.exp_cmd_sn, pdu.max_cmd_sn)
                self._receive_reject(pdu)
            case _:
                raise RemoteProtocolError(f"a target may not send opcode {pdu.opcode:02X}h", _MALFORMED)

        # The PDU may have opened the CmdSN window, or completed the last command.
        self._send_queued()
        self._logout_when_idle()

    def _receive_login(self, login: InitiatorLogin, pdu: LoginResponsePdu) -> None:
        request = login.receive(pdu)
        self._sender.exp_stat_sn = login.exp_stat_sn
        if request is not None:
            self._sender.send(request)
            return

        self._login = None
        self._sender.begin_full_feature_phase(pdu.max_cmd_sn)
        self._reader.stream.header_digest = self.negotiated.header_digest
        self._reader.stream.data_digest = self.negotiated.data_digest

        self._events.append(LoggedIn(self.negotiated))
        self._send_queued()

    def _receive_data_in(self, pdu: DataInPdu) -> None:
        self._sender.update_sequence(pdu.stat_sn if pdu.status_present else None, pdu.exp_cmd_sn, pdu.max_cmd_sn)
        task = self._tasks.get(pdu.itt)
        if task is None:
            self._check_abandoned(pdu.itt)
            return

        task.append_data_in(pdu)
        if pdu.status_present:
            del self._tasks[pdu.itt]
            outcome = task.outcome(pdu.status, b"", pdu.overflow, pdu.underflow, pdu.residual_count)
            self._events.append(Completed(pdu.itt, outcome))

    def _receive_response(self, pdu: ScsiResponsePdu) -> None:
        task = self._tasks.pop(pdu.itt, None)
        if task is None:
            self._check_abandoned(pdu.itt)
            return
        if pdu.response != 0:
            error = CommandRejected(f"the target failed to execute the command (response {pdu.response:02X}h)")
            self._events.append(Failed(pdu.itt, error))
            return

        sense = sense_from_segment(pdu.data)
        outcome = task.outcome(pdu.status, sense, pdu.overflow, pdu.underflow, pdu.residual_count)
        self._events.append(Completed(pdu.itt, outcome))

    def _receive_r2t(self, pdu: R2TPdu) -> None:
        task = self._tasks.get(pdu.itt)
        if task is None:
            self._check_abandoned(pdu.itt)
            return
        end = pdu.buffer_offset + pdu.desired_data_transfer_length
        if end > len(task.data_out) or not 0 < pdu.desired_data_transfer_length <= self.negotiated.max_burst_length:
            raise RemoteProtocolError("R2T for data that the command does not have", _MALFORMED)
        self._sender.send_data_out(task, pdu.ttt, pdu.lun, pdu.buffer_offset, end)

    def _receive_nop_in(self, pdu: NopInPdu) -> None:
        if pdu.itt != RESERVED_TAG:
            self._complete_request(pdu.itt, None)
        elif pdu.ttt != RESERVED_TAG:  # a ping from the target (§11.19)
            self._sender.send_nop_out(RESERVED_TAG, pdu.ttt, pdu.lun)

    def _receive_text(self, pdu: TextResponsePdu) -> None:
        request = self._requests.get(pdu.itt)
        if request is None:
            return  # the request timed out or was cancelled

        request.text += pdu.data
        if len(request.text) > MAX_TEXT_BYTES:
            raise RemoteProtocolError(f"Text Response exceeds {MAX_TEXT_BYTES} bytes", _MALFORMED)
        if not pdu.final or pdu.cont:  # more to come: an empty request with the target's tag (§11.10)
            self._sender.send_text(pdu.itt, pdu.ttt, pdu.lun, b"")
            return
        self._complete_request(pdu.itt, parse_pairs(request.text, max_pairs=MAX_TEXT_BYTES))

    def _receive_async(self, pdu: AsyncMessagePdu, now: float) -> None:
        if pdu.async_event in (_ASYNC_CONNECTION_DROPPED, _ASYNC_ALL_CONNECTIONS_DROPPED):
            raise SessionLost("the target is dropping the connection")
        if pdu.async_event == _ASYNC_LOGOUT_REQUESTED and self._logout_deadline is None:
            self._logout_deadline = now + pdu.parameter3

    def _logout_when_idle(self) -> None:
        """Send the logout that the target has requested, but only if no SCSI command is queued or in flight.

        A logout would abort such commands (RFC 7143 §11.14).
        """
        if self._logout_deadline is not None and self._logout_itt is None and not self._tasks and not self._queued:
            request = self._open_request(self._logout_deadline)
            self._logout_itt = request.itt
            self._sender.send_logout(request.itt)

    def _receive_reject(self, pdu: RejectPdu) -> None:
        # The data of a Reject is the header of the rejected PDU.
        itt = int.from_bytes(bytes(pdu.data[16:20]))
        is_data_out = bool(pdu.data) and pdu.data[0] & 0x3F == Opcode.DATA_OUT
        if is_data_out and pdu.reason == RejectReason.DATA_DIGEST_ERROR:
            return  # the command still gets a status (§7.8)
        if self._tasks.pop(itt, None) is None and self._requests.pop(itt, None) is None:
            raise SessionLost(f"the target rejected a PDU (reason {pdu.reason:02X}h)")
        self._events.append(Failed(itt, CommandRejected(f"the target rejected the request (reason {pdu.reason:02X}h)")))

    def _complete_request(self, itt: int, result: int | list[tuple[str, str]] | None) -> None:
        request = self._requests.pop(itt, None)
        if request is None:
            return  # the request timed out or was cancelled
        if request.aborted_itt is not None:
            if result in _TASKS_ARE_GONE:
                self._abandoned.discard(request.aborted_itt)
            return

        for failure in request.affected if result in _TASKS_ARE_GONE else ():
            if self._tasks.pop(failure.itt, None) is not None:
                self._abandoned.add(failure.itt)  # a late status is the target's bug, but not worth the session
                self._events.append(failure)
        self._events.append(Completed(itt, result))

    def _check_abandoned(self, itt: int) -> None:
        """Raise RemoteProtocolError for a PDU with the unknown task tag ``itt``, unless that task is being aborted.

        The target may still send PDUs for a task until it has processed the abort.
        """
        if itt not in self._abandoned:
            raise RemoteProtocolError(f"PDU for unknown task {itt:08X}h", _MALFORMED)

    # Bookkeeping

    def _send_queued(self) -> None:
        while self._queued and self._sender.is_window_open:
            task = self._queued.popleft()
            self._tasks[task.itt] = task
            self._sender.send_command(task)

    def _allocate_itt(self) -> int:
        while True:
            itt = self._next_itt
            self._next_itt = (itt + 1) % RESERVED_TAG
            if itt not in self._tasks and itt not in self._requests and itt not in self._abandoned:
                return itt

    def _open_request(self, deadline: float) -> _Request:
        request = _Request(self._allocate_itt(), deadline)
        self._requests[request.itt] = request
        self._earliest_deadline = min(self._earliest_deadline, deadline)
        return request

    def _check_open(self) -> None:
        if self.has_ended:
            raise SessionLost(f"the session of {self.parameters.initiator_name} has ended: {self._end_reason}")
        if self._logout_deadline is not None:
            raise SessionLost("the target has requested a logout")

    def _end(self, error: SessionError) -> None:
        if self.has_ended:
            return
        self._end_reason = str(error)
        for itt in [*self._tasks, *(task.itt for task in self._queued), *self._requests]:
            self._events.append(Failed(itt, error))

        self._tasks.clear()
        self._queued.clear()
        self._requests.clear()
        self._abandoned.clear()
        self._events.append(Ended(error))

    def _take_events(self) -> list[Event]:
        events = self._events
        self._events = []
        return events
