"""The sans-IO core of the shim: relays iSCSI PDUs between one host connection and one array connection.

PDUs pass through unchanged (Figure 6), with three exceptions:

- Login keys that a proxy cannot support are negotiated down, and a host's own shim adds its name to the login.
- Target addresses that would let the host bypass the shim are replaced by the shim's address.
- A GOOD response to RESERVE is held until it has been arbitrated (Figure 5). All traffic from array to host queues
  behind it until :meth:`Relay.release_arbitrated` releases it as GOOD or as RESERVATION CONFLICT.

After login the relay parses only the PDUs needed for this (:class:`PduScanner`). All others are forwarded from the
receive buffer with their digests, even before they have fully arrived.

An arbitrated RESERVE never completes with GOOD if the host aborts it, resets its logical unit or target, or logs out
while it is in flight or held. StatSN order puts its response before the abort's, so the initiator could trust a GOOD
for a claim that has already been withdrawn.
"""

from dataclasses import dataclass, replace

from initiator_shim.relay.pdu_scan import InterceptRule, PduScanner
from initiator_shim.relay.text import MAX_RECV_DATA_SEGMENT_LENGTH, LoginTracker, TextStream
from storage_model.errors import RemoteProtocolError
from storage_model.nexus import ITNexus
from storage_model.standards.iscsi_codes import RESERVED_TAG, LoginStatus, Opcode, RejectReason, Stage, lun_from_bytes
from storage_model.standards.iscsi_stream import RawPdu, encode_pdu
from storage_model.standards.scsi_cdb import RESERVE_OPCODES
from storage_model.standards.scsi_task import TaskFunction
from storage_model.volume import Buffer

MAX_BACKLOG_BYTES = 1 << 20  # array data queued behind a held response; above this, reading pauses
MAX_PENDING_RESERVES = 256
_LOGIN_SEGMENT_LENGTH = 8192
_PROTOCOL_ERROR = RejectReason.PROTOCOL_ERROR
# SAM-5 5.3.1
_GOOD = 0x00
_RESERVATION_CONFLICT = 0x18
# Flags in byte 1 of a header
_FINAL_BIT = 0x80
_STATUS_BIT = 0x01  # Data-In
_LOGOUT_SUCCESS = 0  # RFC 7143 §11.15.1
_ABORT_TASK = 1  # RFC 7143 §11.5.1
_LU_SCOPE_TMFS = (2, 4, 5)  # ABORT TASK SET, CLEAR TASK SET, LOGICAL UNIT RESET
_TARGET_SCOPE_TMFS = (6, 7)  # TARGET WARM RESET, TARGET COLD RESET

_HOST_INTERCEPTS: dict[int, InterceptRule] = {
    Opcode.SCSI_COMMAND: InterceptRule.TAG_OR_OPERATION,
    Opcode.TASK_MANAGEMENT_REQUEST: InterceptRule.ALWAYS,
    Opcode.TEXT_REQUEST: InterceptRule.ALWAYS,
    Opcode.LOGOUT_REQUEST: InterceptRule.ALWAYS,
}
_ARRAY_INTERCEPTS: dict[int, InterceptRule] = {
    Opcode.SCSI_RESPONSE: InterceptRule.TAG,
    Opcode.DATA_IN: InterceptRule.TAG,
    Opcode.TEXT_RESPONSE: InterceptRule.ALWAYS,
    Opcode.LOGOUT_RESPONSE: InterceptRule.ALWAYS,
    Opcode.REJECT: InterceptRule.ALWAYS,
}


@dataclass(frozen=True, slots=True)
class LoginStarted:
    """The first Login Request arrived, so the shim must connect to the array. ``target_name`` is None for discovery."""

    initiator_name: str
    isid: bytes
    target_name: str | None


@dataclass(frozen=True, slots=True)
class Redirected:
    """The array redirected the login to ``address`` (``host:port``); the host was redirected to the shim instead."""

    initiator_name: str
    address: str


@dataclass(frozen=True, slots=True)
class ArbitrationNeeded:
    """The array completed a RESERVE with GOOD (step 112 of Figure 5), and the response is held for arbitration.

    Check :meth:`Relay.is_reserve_pending` before deciding.
    """

    nexus: ITNexus
    lun: int
    itt: int


@dataclass(frozen=True, slots=True)
class ReserveRefused:
    """The array completed a RESERVE with another ``status`` than GOOD, and the response has been passed on."""

    lun: int
    status: int
    sense: bytes


@dataclass(frozen=True, slots=True)
class ResetSent:
    """The host sent a reset. ``lun`` is None for that of the whole target."""

    function: TaskFunction
    lun: int | None


type Event = LoginStarted | Redirected | ArbitrationNeeded | ReserveRefused | ResetSent


@dataclass(slots=True)
class _PendingReserve:
    itt: int
    lun: int
    is_aborted: bool = False


class Relay:
    """The protocol state of one host connection and its array connection.

    ``own_address`` is the shim's ``host:port`` as the host sees it. It declares its other arguments in the login, as
    ``LoginTracker`` describes. The ``receive`` methods raise RemoteProtocolError (reason: a RejectReason) on a fatal
    protocol error; the caller must then close both connections.
    """

    def __init__(
        self,
        own_address: str,
        target_port: int = 1,
        declared_name: str = "",
        declared_user: str = "",
        *,
        is_quorum_only: bool = False,
    ) -> None:
        self._login = LoginTracker(own_address, declared_name, declared_user, is_quorum_only)
        self._target_port = target_port
        self._isid = bytes(6)
        self.in_login = True
        self.login_status = int(LoginStatus.SUCCESS)
        """The status of the array's latest Login Response."""
        self._has_login_started = False
        self._is_awaiting_login_response = False
        self._login_response_bhs = b""  # the header of the final Login Response

        self._host_scanner = PduScanner(_LOGIN_SEGMENT_LENGTH)
        self._array_scanner = PduScanner(_LOGIN_SEGMENT_LENGTH)
        self._host_text = TextStream(self._login.rewrite_from_host)
        self._array_text = TextStream(self._login.rewrite_from_array)
        self._to_host: list[Buffer] = []
        self._to_array: list[Buffer] = []

        self._reserves: dict[int, _PendingReserve] = {}  # sent to the array, not answered yet
        self._held_reserve: _PendingReserve | None = None
        self._held_response: RawPdu | None = None
        self._backlog = bytearray()  # unparsed array data queued behind the held response

        self._logout_itt: int | None = None
        self.is_logged_out = False
        """True once the array has confirmed the host's logout, after which a disconnect is expected."""
        self.is_closed = False

    @property
    def initiator_name(self) -> str:
        """The initiator name exactly as the host sent it; empty until then.

        The name is untrusted until the array has accepted the login.
        """
        return self._login.initiator_name

    @property
    def nexus(self) -> ITNexus:
        """The I_T nexus that the array sees."""
        return ITNexus(self._login.initiator_name, self._isid, self._target_port)

    @property
    def target_name(self) -> str | None:
        return self._login.target_name

    @property
    def is_discovery(self) -> bool:
        """Whether the host requested a discovery session (RFC 7143 §13.21)."""
        return self._login.is_discovery

    @property
    def chap_user(self) -> str:
        """The CHAP user name that the host sent, or "". It is authenticated once the array has accepted the login."""
        return self._login.chap_user

    def set_array_address(self, address: str) -> None:
        """Record the ``host:port`` of the array portal that this connection uses.

        Discovery responses report the shim's address to the host with the portal group tag of this portal.
        """
        self._login.array_address = address

    @property
    def wants_array_data(self) -> bool:
        """Whether to keep reading from the array. False while too much is queued behind a held RESERVE response."""
        return len(self._backlog) <= MAX_BACKLOG_BYTES

    @property
    def is_holding(self) -> bool:
        """Whether a RESERVE response is held, with all later array data queued behind it."""
        return self._held_reserve is not None

    def data_to_host(self) -> list[Buffer]:
        """Remove and return the buffers to send to the host.

        They may point into the receive buffer, so send them before the next socket read.
        """
        outgoing = self._to_host
        self._to_host = []
        return outgoing

    def data_to_array(self) -> list[Buffer]:
        """Remove and return the buffers to send to the array.

        They may point into the receive buffer, so send them before the next socket read.
        """
        outgoing = self._to_array
        self._to_array = []
        return outgoing

    def passthrough_bytes(self, *, from_host: bool) -> int:
        """Return how many upcoming bytes from one side may be spliced to the other without inspection."""
        if self.is_closed or (self._held_reserve is not None and not from_host):
            return 0
        return (self._host_scanner if from_host else self._array_scanner).passthrough_bytes

    def record_spliced(self, count: int, *, from_host: bool) -> None:
        """Record that ``count`` bytes were forwarded with splice(2), so that the relay can find the next PDU."""
        (self._host_scanner if from_host else self._array_scanner).record_spliced(count)

    def connection_lost(self) -> None:
        """Mark the relay closed after either connection is lost, so that a held response is never released."""
        self.is_closed = True
        self._backlog = bytearray()
        self._reserves.clear()

    # Host to array

    def receive_from_host(self, data: Buffer) -> list[Event]:
        events: list[Event] = []
        view = memoryview(data)
        position = 0
        while position < len(view):
            position, raw = self._host_scanner.advance(view, position, self._to_array)
            if raw is not None:
                self._relay_to_array(raw, events)
        return events

    def _relay_to_array(self, raw: RawPdu, events: list[Event]) -> None:
        """Forward an intercepted PDU of the host. Track RESERVE commands and their aborts, and rewrite text keys."""
        self._check_digest(raw)

        # The array's acceptance of a login authenticates only the keys that it has seen, so no others may be tracked.
        if self.in_login and (raw.opcode != Opcode.LOGIN_REQUEST or self._is_awaiting_login_response):
            raise RemoteProtocolError("a login allows only one Login Request at a time", _PROTOCOL_ERROR)

        match raw.opcode:
            case Opcode.SCSI_COMMAND:
                self._track_command(raw)
            case Opcode.LOGIN_REQUEST if self.in_login:
                raw = self._relay_login_request(raw, events)
            case Opcode.TEXT_REQUEST:
                target_transfer_tag = int.from_bytes(raw.bhs[20:24])
                if target_transfer_tag == RESERVED_TAG:
                    self._begin_negotiation()
                raw = self._rewrite_text(raw, self._host_text, self._login.array_segment_limit)
            case Opcode.TASK_MANAGEMENT_REQUEST:
                self._track_task_management(raw, events)
            case Opcode.LOGOUT_REQUEST:
                self._logout_itt = raw.itt
                self._abort_all()

        self._to_array += self._encode(raw)

    def _track_command(self, raw: RawPdu) -> None:
        """Track RESERVE(6) and RESERVE(10) commands by task tag (steps 110 and 111 of Figure 5)."""
        if raw.bhs[32] in RESERVE_OPCODES:
            if len(self._reserves) >= MAX_PENDING_RESERVES:
                raise RemoteProtocolError("too many RESERVE commands in flight", RejectReason.TASK_IN_PROGRESS)
            self._reserves[raw.itt] = _PendingReserve(raw.itt, lun_from_bytes(raw.bhs[8:16]))
        elif self._reserves:
            # An aborted RESERVE may end without a response; then its tag is free for another command.
            self._reserves.pop(raw.itt, None)

    def _track_task_management(self, raw: RawPdu, events: list[Event]) -> None:
        function = raw.bhs[1] & 0x7F
        lun = lun_from_bytes(raw.bhs[8:16])
        referenced_task_tag = int.from_bytes(raw.bhs[20:24])
        for reserve in self._pending_reserves():
            if (
                function in _TARGET_SCOPE_TMFS
                or (function in _LU_SCOPE_TMFS and reserve.lun == lun)
                or (function == _ABORT_TASK and reserve.itt == referenced_task_tag)
            ):
                reserve.is_aborted = True

        if function == TaskFunction.LOGICAL_UNIT_RESET:
            events.append(ResetSent(TaskFunction.LOGICAL_UNIT_RESET, lun))
        elif function in _TARGET_SCOPE_TMFS:
            events.append(ResetSent(TaskFunction(function), None))

    def _abort_all(self) -> None:
        for reserve in self._pending_reserves():
            reserve.is_aborted = True

    def _pending_reserves(self) -> list[_PendingReserve]:
        return [*self._reserves.values(), *([self._held_reserve] if self._held_reserve else [])]

    def _relay_login_request(self, raw: RawPdu, events: list[Event]) -> RawPdu:
        self._is_awaiting_login_response = True
        self._isid = raw.bhs[8:14]
        relayed = self._rewrite_text(raw, self._host_text, _LOGIN_SEGMENT_LENGTH)
        if not self._has_login_started:
            self._has_login_started = True
            target_name = None if self._login.is_discovery else self._login.target_name
            events.append(LoginStarted(self._login.initiator_name, self._isid, target_name))
        return relayed

    # Array to host

    def receive_from_array(self, data: Buffer) -> list[Event]:
        events: list[Event] = []
        self._read_from_array(memoryview(data), events)
        return events

    def _read_from_array(self, view: memoryview, events: list[Event]) -> None:
        """Relay data from the array to the host. Once a RESERVE response is held for arbitration, queue the rest."""
        position = 0
        while position < len(view):
            if self._held_reserve is not None:
                self._backlog += view[position:]
                return
            position, raw = self._array_scanner.advance(view, position, self._to_host)
            if raw is not None:
                self._relay_to_host(raw, events)

    def _relay_to_host(self, raw: RawPdu, events: list[Event]) -> None:
        """Forward an intercepted PDU of the array, unless it is the GOOD of a RESERVE, which awaits arbitration."""
        self._check_digest(raw)

        login_ends = False
        match raw.opcode:
            case Opcode.SCSI_RESPONSE if raw.itt in self._reserves:
                if self._hold_if_good(raw, events):
                    return
            case Opcode.DATA_IN if raw.bhs[1] & _STATUS_BIT and raw.itt in self._reserves:
                # Status in a Data-In PDU would bypass arbitration, and RESERVE transfers no data.
                raise RemoteProtocolError(
                    "Data-In with status in response to RESERVE; expected a SCSI Response", _PROTOCOL_ERROR
                )
            case Opcode.LOGIN_RESPONSE if self.in_login:
                raw, login_ends = self._relay_login_response(raw, events)
            case Opcode.TEXT_RESPONSE:
                raw = self._rewrite_text(raw, self._array_text, self._login.host_segment_limit)
                if raw.bhs[1] & _FINAL_BIT:
                    self._login.end_negotiation()
            case Opcode.LOGOUT_RESPONSE if raw.itt == self._logout_itt:
                self.is_logged_out = raw.bhs[2] == _LOGOUT_SUCCESS
            case Opcode.REJECT:
                rejected_itt = int.from_bytes(bytes(raw.data[16:20]))  # the data is the rejected header
                self._reserves.pop(rejected_itt, None)

        # Encode before the phase changes, because the last Login Response has no digests.
        self._to_host += self._encode(raw)
        if login_ends:
            self._login_response_bhs = raw.bhs
            self._enter_full_feature()

    def _hold_if_good(self, raw: RawPdu, events: list[Event]) -> bool:
        """Hold a RESERVE response and return True if its status is GOOD (step 112). Other responses are not held."""
        reserve = self._reserves.pop(raw.itt)
        response = raw.bhs[2]
        status = raw.bhs[3]
        if response != 0 or status != _GOOD:
            events.append(ReserveRefused(reserve.lun, status, bytes(raw.data[2:])))  # after the SenseLength
            return False
        self._held_reserve = reserve
        self._held_response = raw
        events.append(ArbitrationNeeded(self.nexus, reserve.lun, reserve.itt))
        return True

    def is_reserve_pending(self, itt: int) -> bool:
        """Return True if the RESERVE ``itt`` is held and the host has neither aborted it nor disconnected."""
        return (
            not self.is_closed
            and self._held_reserve is not None
            and self._held_reserve.itt == itt
            and not self._held_reserve.is_aborted
        )

    def release_unchanged(self, itt: int) -> list[Event]:
        """Release the held response unchanged, for a volume that needs no arbitration (Figure 6)."""
        return self._release(itt, good=True)

    def release_arbitrated(self, itt: int, won: bool) -> list[Event]:
        """Send the held RESERVE response to the host, followed by the array data that was queued behind it.

        The status is GOOD if the host ``won`` (step 117 of Figure 5), else RESERVATION CONFLICT (step 116). It is also
        RESERVATION CONFLICT if the host has aborted the RESERVE. Pass ``won=False`` only after withdrawing the host's
        reservation at the local array.
        """
        return self._release(itt, good=won and self.is_reserve_pending(itt))

    def _release(self, itt: int, good: bool) -> list[Event]:
        events: list[Event] = []
        if self.is_closed:
            return events

        assert self._held_reserve is not None and self._held_reserve.itt == itt and self._held_response is not None
        response = self._held_response
        self._held_reserve = self._held_response = None
        self._to_host += self._encode(response if good else _to_reservation_conflict(response))

        # The backlog may contain the response to another RESERVE, which is then held in turn.
        backlog = self._backlog
        self._backlog = bytearray()
        self._read_from_array(memoryview(backlog), events)
        return events

    def _relay_login_response(self, raw: RawPdu, events: list[Event]) -> tuple[RawPdu, bool]:
        self._is_awaiting_login_response = False
        status = self.login_status = int.from_bytes(raw.bhs[36:38])
        relayed = self._rewrite_text(raw, self._array_text, _LOGIN_SEGMENT_LENGTH)
        if status >> 8 == LoginStatus.TARGET_MOVED_TEMPORARILY >> 8 and self._login.redirected_to:
            events.append(Redirected(self._login.initiator_name, self._login.redirected_to))

        transit = raw.bhs[1] & 0x80
        next_stage = raw.bhs[1] & 3
        return relayed, bool(transit) and next_stage == Stage.FULL_FEATURE_PHASE and status == LoginStatus.SUCCESS

    def _enter_full_feature(self) -> None:
        """Apply the negotiated digests and the relay's segment limit from the next PDU on (RFC 7143 §13.1, §13.12)."""
        self.in_login = False
        self._login.end_negotiation()
        self._login.is_complete = True

        for scanner, rules in ((self._host_scanner, _HOST_INTERCEPTS), (self._array_scanner, _ARRAY_INTERCEPTS)):
            scanner.begin_full_feature_phase(
                rules,
                self._reserves,
                RESERVE_OPCODES,
                header_digest=self._login.header_digest,
                data_digest=self._login.data_digest,
                max_data_segment_length=MAX_RECV_DATA_SEGMENT_LENGTH,
            )

    def reject_login(self, status: LoginStatus) -> None:
        """Replace the array's successful Login Response, which has not been sent yet, by a failure with ``status``.

        The caller must then close both connections.
        """
        assert not self.in_login and self._login_response_bhs
        self.in_login = True
        bhs = self._login_response_bhs
        # Clear the transit bit and TSIH and drop the text, because there is no session (RFC 7143 §11.13).
        refusal = bhs[:1] + b"\0" + bhs[2:14] + b"\0\0" + bhs[16:36] + status.to_bytes(2) + bhs[38:]
        self._to_host = encode_pdu(RawPdu(refusal))

    # Both directions

    def _begin_negotiation(self) -> None:
        """Discard any unfinished negotiation, as a Text Request with no Target Transfer Tag asks (RFC 7143 §6.4)."""
        self._login.begin_negotiation()
        self._host_text.reset()
        self._array_text.reset()

    def _rewrite_text(self, raw: RawPdu, text: TextStream, limit: int) -> RawPdu:
        """Return a Login or Text PDU with its key=value pairs rewritten by ``text``, within ``limit`` bytes.

        The last pair may continue in the next PDU if the C bit is set, or if a Text PDU has the F bit clear.
        """
        more_follows = bool(raw.bhs[1] & 0x40)
        if raw.opcode in (Opcode.TEXT_REQUEST, Opcode.TEXT_RESPONSE):
            more_follows = more_follows or not raw.bhs[1] & _FINAL_BIT
        return replace(raw, data=text.rewrite_segment(raw.data, more_follows, limit))

    def _encode(self, raw: RawPdu) -> list[Buffer]:
        if self.in_login:
            return encode_pdu(raw)
        return encode_pdu(raw, self._login.header_digest, self._login.data_digest)

    def _check_digest(self, raw: RawPdu) -> None:
        """Raise RemoteProtocolError if an intercepted PDU has a data digest error.

        The relay re-encodes such PDUs, which would give the corrupted data a valid digest.
        """
        if raw.data_digest_failed:
            raise RemoteProtocolError("data digest does not match", RejectReason.DATA_DIGEST_ERROR)


def _to_reservation_conflict(response: RawPdu) -> RawPdu:
    """Return the SCSI Response with status RESERVATION CONFLICT and the same StatSN and window (RFC 7143 §11.4)."""
    bhs = response.bhs
    return replace(response, bhs=bhs[:3] + bytes((_RESERVATION_CONFLICT,)) + bhs[4:])
