"""A passive observer that checks the initiator of one iSCSI connection.

The observer gets a copy of both byte streams and shares no state with the connection, so it also finds the mistakes
that the target tolerates. It checks the initiator's PDUs, and learns from the target's what the initiator may do next.

PDUs cross on the wire. A permission (MaxCmdSN, an R2T, a free tag) therefore holds as soon as the target has sent it,
but an obligation only after the initiator has acknowledged it with ExpStatSN, or has had time to reply.
"""

from collections import deque
from dataclasses import replace
from enum import Enum, auto

from storage_model.standards import iscsi_pdu as pdus
from storage_model.standards.iscsi_codes import RESERVED_TAG, AsyncEvent, Opcode, Stage
from storage_model.standards.iscsi_stream import RawPdu
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.standards.serial_number import serial_add, serial_lt
from storage_model.volume import Buffer
from target.emulator.checks.framing import Framer, FramingLost, check_reserved_fields
from target.emulator.checks.negotiation import NegotiationChecks
from target.emulator.checks.results import CheckResults, SessionRecord
from target.emulator.checks.rules import Rule
from target.emulator.checks.scsi import FindDisk
from target.emulator.checks.tasks import MAX_TASKS, Request, TaskChecks

REPLY_SECONDS = 2.0
"""The age from which a ping or an R2T counts as unanswered when the connection ends. RFC 7143 sets no deadline."""
_TIMER_TOLERANCE_SECONDS = 1.0
"""The time by which a wait may be too short, because an initiator's timer may count whole seconds."""
_MAX_PINGS = 1024
_InitiatorPdu = Request | pdus.DataOutPdu | pdus.LoginRequestPdu | pdus.SnackRequestPdu
_VENDOR_OPCODES = range(0x1C, 0x1F)
_REQUEST_NAMES: dict[int, str] = {
    Opcode.NOP_OUT: "NOP-Out",
    Opcode.SCSI_COMMAND: "SCSI Command",
    Opcode.TASK_MANAGEMENT_REQUEST: "Task Management Request",
    Opcode.LOGIN_REQUEST: "Login Request",
    Opcode.TEXT_REQUEST: "Text Request",
    Opcode.DATA_OUT: "Data-Out",
    Opcode.LOGOUT_REQUEST: "Logout Request",
    Opcode.SNACK_REQUEST: "SNACK Request",
}
_NAMES = _REQUEST_NAMES | {Opcode.NOP_IN: "NOP-In", Opcode.R2T: "R2T", Opcode.ASYNC_MESSAGE: "Async Message"}


class _State(Enum):
    AWAITING_LOGIN_REQUEST = auto()
    AWAITING_LOGIN_RESPONSE = auto()
    FULL_FEATURE = auto()
    LOGGING_OUT = auto()
    STOPPED = auto()  # further bytes cannot be interpreted


class ConnectionObserver:
    """The checks of one connection to the target port ``port``. ``now`` is monotonic time in seconds."""

    def __init__(self, results: CheckResults, find_disk: FindDisk, port: int) -> None:
        self._results = results
        self._port = port
        self._state = _State.AWAITING_LOGIN_REQUEST
        self._session: SessionRecord | None = None
        self._found: list[tuple[Rule, str, str]] = []  # in the current PDU, which may have yet to name the initiator
        self._negotiation = NegotiationChecks(self._report)
        self._tasks = TaskChecks(self._negotiation.negotiated, find_disk, self._report)
        self._requests = Framer(8192)
        self._responses = Framer(1 << 24)
        self._request_bhs = b""
        self._next_cmd_sn = self._max_cmd_sn = self._next_stat_sn = self._logout_exp_stat_sn = 0
        self._rejected_cmd_sns: deque[int] = deque(maxlen=MAX_TASKS)
        self._pings: dict[int, tuple[pdus.NopInPdu, float]] = {}  # unanswered, by TTT
        self._has_untracked_pings = False
        self._last_transfer_time = 0.0  # of an R2T or a Data-Out
        self._logout_request: pdus.AsyncMessagePdu | None = None

    def observe_initiator(self, data: Buffer, now: float) -> None:
        """Check received bytes, before the target processes them."""
        try:
            for raw, padding in () if self._is_stopped() else self._requests.split(data):
                if self._is_stopped():
                    break
                self._request_bhs = raw.bhs
                self._check_pdu(raw, padding, now)
                self._publish(raw.bhs, now)
        except FramingLost as error:
            if not self._is_stopped():
                self._report(*error.report)
                self._state = _State.STOPPED
                self._publish(error.bhs, now)

    def observe_target(self, data: Buffer, now: float) -> None:
        """Follow the bytes that the target sends."""
        try:
            for raw, _ in () if self._is_stopped() else self._responses.split(data):
                if raw.data_digest_failed:  # an injected fault, after which the initiator may end the task (§7.8)
                    raw.data_digest_failed = False
                    self._tasks.assume_aborted()
                self._record_response(pdus.decode_pdu(raw), now)
        except FramingLost:  # an injected fault, after which the initiator may discard any PDU
            self._state = _State.STOPPED

    def observe_reset(self, now: float) -> None:
        """Record that the target resets the TCP connection, after which the initiator has to wait (§7.5.1)."""
        if self._session is not None and self._state is _State.FULL_FEATURE and not self._session.is_discovery:
            self._results.add_reset(self._session, now)

    def close(self, now: float) -> None:
        """Report the missing replies, because the connection has ended."""
        if self._session is not None:
            self._session.has_ended = True
        if not self._is_stopped():
            self._check_replies(now)
        self._state = _State.STOPPED

    def _is_stopped(self) -> bool:
        return self._state is _State.STOPPED

    def _report(self, rule: Rule, field: str, problem: str) -> None:
        self._found.append((rule, field, problem))

    def _publish(self, bhs: bytes, now: float) -> None:
        """Record the pending reports as violations in the PDU with the header ``bhs``."""
        for rule, field, problem in self._found:
            name = _NAMES.get(bhs[0] & 0x3F, "unknown PDU")
            header = b"" if self._session is None and self._is_stopped() else bhs  # it could be misframed CHAP text
            initiator = self._negotiation.offered.get("InitiatorName", "")
            self._results.add(rule, initiator, name, header, field, problem, now)
        self._found.clear()

    def _check_pdu(self, raw: RawPdu, padding: bytes, now: float) -> None:
        """Check one PDU of the initiator: its phase and opcode, the rules for all PDUs, and then those of its type."""
        is_login = raw.opcode == Opcode.LOGIN_REQUEST
        # Until the session exists, the only legal PDU is one Login Request at a time.
        if self._session is None and not (is_login and self._state is _State.AWAITING_LOGIN_REQUEST):
            self._report(Rule.LOGIN_ORDER, "the PDU", self._explain_early_pdu())
            self._state = _State.STOPPED
            return

        if raw.opcode not in _REQUEST_NAMES:
            if raw.opcode in _VENDOR_OPCODES:  # its effect on CmdSN is unknown
                self._state = _State.STOPPED
            else:
                self._report(Rule.OPCODE, "the opcode", f"is {raw.opcode:02X}h")
            return

        if any(padding):
            self._report(Rule.PADDING, "the padding", "is not zero")
        if raw.data_digest_failed:
            self._report(Rule.DIGEST, "the data digest", "does not match")
            raw = replace(raw, data_digest_failed=False)

        pdu = pdus.decode_pdu(raw)
        check_reserved_fields(pdu, raw.bhs, self._report)
        if isinstance(pdu, Request | pdus.DataOutPdu) and serial_lt(self._next_stat_sn, pdu.exp_stat_sn):
            self._report(
                Rule.EXP_STAT_SN, "ExpStatSN", f"is {pdu.exp_stat_sn}, but the next StatSN is {self._next_stat_sn}"
            )

        if isinstance(pdu, pdus.LoginRequestPdu):
            self._check_login(pdu, now)
        elif isinstance(pdu, pdus.DataOutPdu):
            self._last_transfer_time = now
            self._tasks.check_data_out(pdu)
        elif isinstance(pdu, Request):
            # A request is either new or a retry, which must equal its original. If the original got a Reject, any
            # command may reuse its CmdSN, so the two are not compared.
            if not self._tasks.accept_retry(pdu):
                self._check_request(pdu)
            elif pdu.cmd_sn not in self._rejected_cmd_sns:
                self._tasks.check_retry(pdu)

    def _explain_early_pdu(self) -> str:
        if self._state is _State.AWAITING_LOGIN_RESPONSE:
            return "was sent without waiting for a Login Response"
        if not self._negotiation.has_started:
            return "was sent before the first Login Request"
        return "was sent before the login had reached the full feature phase"

    def _check_login(self, pdu: pdus.LoginRequestPdu, now: float) -> None:
        if self._session is not None:
            self._report(Rule.LOGIN_ORDER, "the login", "is already complete")
        else:
            self._state = _State.AWAITING_LOGIN_RESPONSE
            self._negotiation.check_login(pdu)
            self._check_time2wait(pdu, now)

    def _check_time2wait(self, pdu: pdus.LoginRequestPdu, now: float) -> None:
        name = self._negotiation.offered.get("InitiatorName", "")
        if self._negotiation.is_discovery or not (reset := self._results.pop_reset(name, pdu.isid.hex(), self._port)):
            return
        waited = now - reset.time
        if waited < reset.time2wait - _TIMER_TOLERANCE_SECONDS:
            problem = f"began {waited:.1f} s after a TCP reset, but DefaultTime2Wait is {reset.time2wait}"
            self._report(Rule.TIME2WAIT, "the login", problem)

    def _check_request(self, pdu: Request) -> None:
        """Check a new request of the full feature phase: its CmdSN, its task, and whether the session permits it."""
        self._check_cmd_sn(pdu)
        if isinstance(pdu, pdus.NopOutPdu):
            self._check_nop(pdu)
            # A NOP-Out with the reserved ITT gets no response, so it starts no task.
            if pdu.itt == RESERVED_TAG:
                return
        self._tasks.begin(pdu)

        message = self._logout_request  # the target's Asynchronous Message, if it has requested a logout
        has_seen_logout_request = message is not None and serial_lt(message.stat_sn, pdu.exp_stat_sn)
        if self._state is _State.LOGGING_OUT:
            self._report(Rule.AFTER_LOGOUT, "the request", "follows a Logout Request")
        elif isinstance(pdu, pdus.LogoutRequestPdu):
            self._begin_logout(pdu)
        elif isinstance(pdu, pdus.TextRequestPdu):
            self._negotiation.check_text(pdu)
        elif self._negotiation.is_discovery:
            self._report(Rule.DISCOVERY_REQUEST, "the request", "was sent in a discovery session")
        elif isinstance(pdu, pdus.ScsiCommandPdu) and has_seen_logout_request:
            self._report(Rule.LOGOUT_DELAYED, "ExpStatSN", f"{pdu.exp_stat_sn} acknowledges a request to log out")

    def _begin_logout(self, pdu: pdus.LogoutRequestPdu) -> None:
        self._state = _State.LOGGING_OUT
        self._logout_exp_stat_sn = pdu.exp_stat_sn
        self._tasks.assume_aborted()

    def _check_cmd_sn(self, pdu: Request) -> None:
        if pdu.cmd_sn != self._next_cmd_sn:
            if pdu.cmd_sn in self._rejected_cmd_sns:  # fills the gap that a Reject has left (§7.3)
                return
            self._report(Rule.CMD_SN, "CmdSN", f"is {pdu.cmd_sn} instead of {self._next_cmd_sn}")
        if not pdu.immediate:
            self._next_cmd_sn = serial_add(pdu.cmd_sn, 1)
            if serial_lt(self._max_cmd_sn, pdu.cmd_sn):
                self._report(Rule.CMD_WINDOW, "CmdSN", f"is {pdu.cmd_sn}, but MaxCmdSN is {self._max_cmd_sn}")

    def _check_nop(self, pdu: pdus.NopOutPdu) -> None:
        if pdu.itt == RESERVED_TAG and not pdu.immediate:
            self._report(Rule.NOP_FIELDS, "the I bit", "is 0 with the reserved ITT")
        if pdu.ttt in self._pings:
            ping, _ = self._pings.pop(pdu.ttt)
            if pdu.lun != ping.lun:
                self._report(Rule.NOP_FIELDS, "LUN", f"is {pdu.lun.hex()}h instead of {ping.lun.hex()}h")
        elif pdu.ttt != RESERVED_TAG and not self._has_untracked_pings:
            self._report(Rule.NOP_FIELDS, "TTT", f"{pdu.ttt:X}h belongs to no outstanding ping")

    def _check_replies(self, now: float) -> None:
        waiting: list[tuple[Rule, pdus.NopInPdu | pdus.R2TPdu, float]] = []
        waiting += ((Rule.PING_UNANSWERED, ping, since) for ping, since in self._pings.values())
        waiting += ((rule, r2t, self._last_transfer_time) for rule, r2t in self._tasks.list_unanswered())
        for rule, pdu, since in waiting:
            is_unread = self._state is _State.LOGGING_OUT and not serial_lt(pdu.stat_sn, self._logout_exp_stat_sn)
            if now - since >= REPLY_SECONDS and not is_unread:
                self._report(rule, "TTT", f"{pdu.ttt:X}h got no final reply in {now - since:.0f} s")
                self._publish(pdu.encode_bhs(), now)

    def _record_response(self, pdu: pdus.Pdu, now: float) -> None:
        """Learn from a PDU of the target which CmdSNs, tags and transfers the initiator may use next.

        The first three cases carry no status, so they neither advance StatSN nor end a task.
        """
        assert not isinstance(pdu, _InitiatorPdu)
        if self._session is None or serial_lt(self._max_cmd_sn, pdu.max_cmd_sn):
            self._max_cmd_sn = pdu.max_cmd_sn

        match pdu:
            case pdus.DataInPdu() if not pdu.status_present:
                return
            case pdus.R2TPdu():
                self._last_transfer_time = now
                self._tasks.record_r2t(pdu)
                return
            case pdus.NopInPdu() if pdu.itt == RESERVED_TAG:
                if len(self._pings) == _MAX_PINGS:
                    self._has_untracked_pings = True
                elif pdu.ttt != RESERVED_TAG:
                    self._pings[pdu.ttt] = pdu, now
                return
            case pdus.ScsiResponsePdu() if pdu.status == ScsiStatus.CHECK_CONDITION:
                self._tasks.assume_aborted()  # it may report another initiator's reset
            case pdus.TaskManagementResponsePdu():
                self._tasks.conclude_abort(pdu.itt)
            case pdus.LoginResponsePdu():
                self._record_login(pdu, now)
            case pdus.TextResponsePdu():
                self._negotiation.record_text_response(pdu)
            case pdus.LogoutResponsePdu() if pdu.response:  # the logout has failed
                self._state = _State.FULL_FEATURE
            case pdus.AsyncMessagePdu():
                self._record_event(pdu, now)
            case pdus.RejectPdu():
                # The data is the header of the rejected PDU, with its ITT at byte 16 and its CmdSN at byte 24.
                self._tasks.end(int.from_bytes(pdu.data[16:20]), pdu.stat_sn)
                self._rejected_cmd_sns.append(int.from_bytes(pdu.data[24:28]))

        self._next_stat_sn = serial_add(pdu.stat_sn, 1)
        self._tasks.end(pdu.itt, pdu.stat_sn)

    def _record_login(self, pdu: pdus.LoginResponsePdu, now: float) -> None:
        """Follow a Login Response. The final one starts the session, and puts its digests and limits into effect."""
        login = self._negotiation
        self._state = _State.AWAITING_LOGIN_REQUEST
        login.record_login_response(pdu)
        self._publish(self._request_bhs, now)  # violations that the response reveals belong to the preceding request

        if pdu.status:
            self._state = _State.STOPPED
        elif pdu.transit and pdu.nsg == Stage.FULL_FEATURE_PHASE:
            self._state = _State.FULL_FEATURE
            self._next_cmd_sn = pdu.exp_cmd_sn
            name = login.offered.get("InitiatorName", "")
            keys = dict(login.negotiated)
            self._session = SessionRecord(name, pdu.isid.hex(), self._port, login.is_discovery, login.offered, keys)
            self._results.add_session(self._session)

            self._requests.max_segment_bytes = int(keys["MaxRecvDataSegmentLength"])
            for framer in (self._requests, self._responses):
                framer.header_digest = keys["HeaderDigest"] == "CRC32C"
                framer.data_digest = keys["DataDigest"] == "CRC32C"

    def _record_event(self, pdu: pdus.AsyncMessagePdu, now: float) -> None:
        request = self._logout_request
        is_idle = self._state is _State.FULL_FEATURE and not self._tasks.has_open_tasks  # a fault may hold a command
        if pdu.async_event == AsyncEvent.LOGOUT_REQUESTED:
            self._logout_request = pdu
        elif pdu.async_event == AsyncEvent.CONNECTION_DROPPED and request and is_idle:
            self._report(Rule.LOGOUT_IGNORED, "the Logout Request", f"did not arrive in {request.parameter3} s")
            self._publish(request.encode_bhs(), now)
