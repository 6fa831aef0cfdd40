"""The effects of injected faults on logins, NOPs, Text Requests, task management and logouts, and their history. [C]"""

from asyncio import Event
from collections.abc import Callable, Sequence
from enum import IntEnum

from storage_model import requests
from storage_model.errors import RemoteProtocolError
from storage_model.nexus import is_valid_name_length, normalise_name
from storage_model.requests import ReceivedRequest
from storage_model.standards.iscsi_pdu import RESERVED_TAG, LoginStatus, Opcode, RejectReason, lun_from_bytes
from storage_model.standards.iscsi_stream import RawPdu
from storage_model.standards.iscsi_text import parse_text
from storage_model.standards.scsi_task import TaskFunctionResponse
from target.emulator.faults.fault import Effect, Fault
from target.emulator.faults.injector import FaultInjector, SetFault
from target.iscsi.connection import Connection, Phase
from target.iscsi.portal_hooks import ConnectionDriver
from target.iscsi.request_history import RequestRecord

MAX_PAUSED_REQUESTS = 128
"""The limit for delayed and held requests on one connection. Further ones are not matched against the faults."""


class RequestFaults:
    """The ``RequestFilter`` of one connection. ``clock`` returns the monotonic time."""

    def __init__(
        self, faults: FaultInjector, connection: Connection, driver: ConnectionDriver, clock: Callable[[], float]
    ) -> None:
        self._faults = faults
        self._connection = connection
        self._driver = driver
        self._clock = clock
        self._has_seen_login = False
        self._isid = b""
        self._is_login_unanswered = False
        self._paused: set[Event] = set()
        self._unanswered: dict[int, RequestRecord] = {}  # by ITT

    def intercept(self, raw: RawPdu) -> bool:
        """Record a request and match it against the faults. Return True if a fault has taken it over."""
        # If a fault is holding back the first Login Request, this PDU would overtake it, and so evade the fault.
        if self._is_login_unanswered:
            self._connection.end("PDU received before the Login Response")
            return True

        faults = self._faults
        request = None
        if faults.active or faults.history is not None:
            request = self._describe(raw)
        self._has_seen_login = True
        if request is None:
            return False

        if faults.history is not None:
            self.on_ended(raw.itt, None)  # an earlier request with this ITT will not be answered
            self._unanswered[raw.itt] = faults.history.begin(request)

        # Delays and hangs come first. The other effects are matched when those have ended.
        if len(self._paused) >= MAX_PAUSED_REQUESTS:
            return False
        if waits := faults.select_waits(request):
            self._record_hits(raw, [hit.fault for hit in waits])
            self._driver.run_in_background(self._pause_and_apply(raw, request, waits))
            return True
        return self._apply_effect(raw, request)

    def on_ended(self, itt: int, status: IntEnum | None) -> None:
        """Complete the record of the request with this ITT, if there is one."""
        if (record := self._unanswered.pop(itt, None)) is not None and self._faults.history is not None:
            self._faults.history.end(record, status)

    def close(self) -> None:
        """End the requests that are still unanswered, because the connection has ended."""
        for wake in self._paused:
            wake.set()
        for itt in list(self._unanswered):
            self.on_ended(itt, None)

    def _describe(self, raw: RawPdu) -> ReceivedRequest | None:
        """Return the request that a PDU begins, or None if faults do not apply to the PDU."""
        port = self._driver.portal_group_tag
        lun = None

        # A login counts once, at its first PDU. The connection has not parsed the initiator's name yet.
        if raw.opcode == Opcode.LOGIN_REQUEST and not self._has_seen_login:
            keys = _parse_leniently(bytes(raw.data))
            name = keys.get("InitiatorName", "")
            kind = requests.DISCOVERY if keys.get("SessionType") == "Discovery" else requests.LOGIN
            self._isid = bytes(raw.bhs[8:14])
            name = normalise_name(name) if is_valid_name_length(name) else ""
            return ReceivedRequest(kind, name, port, isid=self._isid)

        if self._connection.phase is not Phase.FULL_FEATURE:
            return None
        if raw.itt == RESERVED_TAG:
            is_reply = raw.opcode == Opcode.NOP_OUT and int.from_bytes(raw.bhs[20:24]) != RESERVED_TAG  # by its TTT
            found = requests.NOP_REPLY if is_reply else None
        elif raw.opcode == Opcode.TASK_MANAGEMENT_REQUEST:
            found = requests.TASK_FUNCTIONS.get(raw.bhs[1] & 0x7F)
            lun = None if found in requests.WITHOUT_LUN else lun_from_bytes(raw.bhs[8:16])
        else:
            found = _PLAIN_REQUESTS.get(raw.opcode)
        name = normalise_name(self._connection.initiator_name)
        return found and ReceivedRequest(found, name, port, lun, isid=self._isid)

    async def _pause_and_apply(self, raw: RawPdu, request: ReceivedRequest, waits: Sequence[SetFault]) -> None:
        """Hold a request for each of its delays and hangs, and then apply another fault to it or process it."""
        connection = self._connection
        self._stall_login(raw)
        for hit in waits:
            if connection.phase is not Phase.ENDED:
                self._paused.add(wake := Event())
                try:
                    await self._faults.pause(hit, wake)
                finally:
                    self._paused.discard(wake)

        if connection.phase is not Phase.ENDED:
            self._is_login_unanswered = False
            if not self._apply_effect(raw, request):
                connection.process(raw)
            if not self._is_login_unanswered:  # the wait does not count against the time for a login or logout
                connection.set_login_deadline(self._clock())

    def _stall_login(self, raw: RawPdu) -> None:
        """Suspend the login timeout if ``raw`` is a login, so that the initiator's timeout is the one under test."""
        if raw.opcode == Opcode.LOGIN_REQUEST:
            self._is_login_unanswered = True
            self._connection.set_login_deadline(None)

    def _record_hits(self, raw: RawPdu, faults: Sequence[Fault]) -> None:
        if (record := self._unanswered.get(raw.itt)) is not None:
            record.faults += tuple(map(str, faults))

    def _apply_effect(self, raw: RawPdu, request: ReceivedRequest) -> bool:
        """Match a request against the faults that are not waits. Return True if one has taken it over."""
        if (fault := self._faults.select_effect(request, self._can_apply)) is not None:
            self._record_hits(raw, [fault])
            self._apply(raw, fault)
        return fault is not None

    def _can_apply(self, fault: Fault) -> bool:
        """Return False for a digest fault on a session without that digest."""
        if fault.effect is not Effect.BAD_DIGEST:
            return True
        parameters = self._connection.parameters
        return parameters.header_digest if fault.argument == "header" else parameters.data_digest

    def _apply(self, raw: RawPdu, fault: Fault) -> None:
        """Apply the effect of ``fault`` to a request that is not a SCSI command, in place of its normal processing."""
        connection = self._connection
        match fault.effect:
            case Effect.FAIL if raw.opcode == Opcode.LOGIN_REQUEST:
                status = fault.status or LoginStatus.SERVICE_UNAVAILABLE
                connection.process(raw, refusal=RemoteProtocolError("injected fault", status))
            case Effect.FAIL if raw.opcode == Opcode.TEXT_REQUEST:
                connection.reject_text(raw, RejectReason(fault.status or RejectReason.LONG_OPERATION_REJECT))
            case Effect.FAIL:
                # The parser permits no other kind of request than task management here.
                response = TaskFunctionResponse.REJECTED if fault.status is None else TaskFunctionResponse(fault.status)
                connection.complete_task_management(raw.itt, response)
            case Effect.REDIRECT:
                connection.redirect_login(fault.argument)
                connection.process(raw)
            case Effect.BAD_DIGEST:
                connection.process_with_bad_digest(raw, fault.argument)
            case Effect.IGNORE:
                self.on_ended(raw.itt, None)
                self._stall_login(raw)
            case Effect.DISCONNECT:
                self._driver.reset()
            case Effect.POWER_CUT:
                self._faults.environment.cut_power(fault.seconds, fault.schedule.seed)


_PLAIN_REQUESTS: dict[int, requests.RequestType] = {
    Opcode.NOP_OUT: requests.NOP,
    Opcode.TEXT_REQUEST: requests.TEXT,
    Opcode.LOGOUT_REQUEST: requests.LOGOUT,
}


def _parse_leniently(text: bytes) -> dict[str, str]:
    """Return the complete keys of a Login Request. The login itself reports any error in them."""
    try:
        return parse_text(text[: text.rfind(b"\0") + 1])
    except RemoteProtocolError:
        return {}
