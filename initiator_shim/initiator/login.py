"""The initiator side of the iSCSI login phase (RFC 7143 §6.3), sans-IO.

Security negotiation offers ``AuthMethod``; if the target selects CHAP, that takes two or three exchanges. Operational
negotiation then offers all remaining keys in one request.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

from initiator_shim.initiator.chap import ChapCredentials, InitiatorChap, RandomBytes
from initiator_shim.initiator.session_errors import LoginRedirected, LoginRefused, TargetNotTrusted
from storage_model.errors import RemoteProtocolError
from storage_model.formats import FrozenStruct
from storage_model.standards.iscsi_chap import CHAP_KEYS
from storage_model.standards.iscsi_codes import LoginStatus, RejectReason, Stage
from storage_model.standards.iscsi_pdu import LoginRequestPdu, LoginResponsePdu, Pdu
from storage_model.standards.iscsi_stream import encode_pdu
from storage_model.standards.iscsi_text import (
    KEYS,
    NO,
    NONE,
    NOT_UNDERSTOOD,
    RESERVED_VALUES,
    YES,
    NegotiationRule,
    format_text,
    negotiate,
    parse_in_range,
    parse_text,
)
from storage_model.volume import Buffer

type Encoder = Callable[[Pdu, bool, bool], list[Buffer]]
"""The type of ``encode_pdu``. The pytest fixtures substitute one that makes deliberate mistakes."""

_MAX_EXCHANGES = 32  # guards against a target that never completes the login
_MAX_TEXT_BYTES = 65536


class LoginParameters(FrozenStruct, frozen=True):
    """The parameters to request at login. A ``target_name`` of None selects a discovery session. Lengths are in bytes.

    ``chap`` is used if the target asks for CHAP; if it includes a target secret, mutual CHAP is mandatory.
    ``header_digest`` and ``data_digest`` are comma-separated lists in order of preference, as in the login text.
    """

    initiator_name: str
    isid: bytes
    target_name: str | None = None
    header_digest: str = NONE
    data_digest: str = NONE
    max_recv_data_segment_length: int = 262144
    max_burst_length: int = 262144
    first_burst_length: int = 65536
    max_outstanding_r2t: int = 8
    initial_r2t: bool = False
    immediate_data: bool = True
    chap: ChapCredentials | None = None
    encode: Encoder = encode_pdu

    @property
    def auth_method(self) -> str:
        """The AuthMethod list to offer. It omits None if mutual CHAP is required."""
        if self.chap is None:
            return NONE
        return f"CHAP,{NONE}" if self.chap.target_secret is None else "CHAP"


@dataclass(slots=True)
class NegotiatedParameters:
    """The negotiated session parameters. Keys that the target did not answer keep their RFC 7143 §13 defaults."""

    tsih: int = 0
    header_digest: bool = False
    data_digest: bool = False
    target_max_recv_data_segment_length: int = 8192
    max_burst_length: int = 262144
    first_burst_length: int = 65536
    initial_r2t: bool = True
    immediate_data: bool = True
    values: dict[str, str] = field(default_factory=dict, compare=False)
    """The text of each key that was negotiated, or that the target declared."""


@dataclass(slots=True)
class InitiatorLogin:
    """The login state machine. Pass each Login Response to :meth:`receive` and send the request that it returns.

    A result of None means that the session has entered full feature phase. :meth:`receive` raises LoginRefused,
    LoginRedirected, TargetNotTrusted or RemoteProtocolError (reason: a RejectReason).
    ``random_bytes`` is for mutual CHAP.
    """

    parameters: LoginParameters
    cmd_sn: int
    itt: int = 0
    random_bytes: RandomBytes | None = field(default=None, repr=False)
    result: NegotiatedParameters = field(default_factory=NegotiatedParameters)
    exp_stat_sn: int = 0
    _stage: Stage = Stage.SECURITY_NEGOTIATION
    _offered: dict[str, str] = field(default_factory=dict)
    _text: bytearray = field(default_factory=bytearray)
    _exchanges: int = 0
    _chap: InitiatorChap | None = None

    def first_request(self) -> LoginRequestPdu:
        """Return the first Login Request, with the names, the session type and the authentication methods."""
        own = self.parameters
        pairs = {"InitiatorName": own.initiator_name}
        if own.target_name is None:
            pairs["SessionType"] = "Discovery"
        else:
            pairs |= {"SessionType": "Normal", "TargetName": own.target_name}
        pairs["AuthMethod"] = self._offered["AuthMethod"] = own.auth_method
        return self._build_request(pairs)

    def receive(self, response: LoginResponsePdu) -> LoginRequestPdu | None:
        """Process a Login Response. Return the next request, or None if the login is complete."""
        self._exchanges += 1
        if self._exchanges > _MAX_EXCHANGES:
            raise _protocol_error(f"login not complete after {_MAX_EXCHANGES} exchanges")

        self._check_status(response)
        self.exp_stat_sn = (response.stat_sn + 1) % (1 << 32)
        self._text += bytes(response.data)
        if len(self._text) > _MAX_TEXT_BYTES:
            raise _protocol_error(f"login text exceeds {_MAX_TEXT_BYTES} bytes")
        if response.cont:  # §6.2: an empty request asks for the rest
            return self._build_request({}, transit=False)

        received = parse_text(self._text)
        self._text.clear()
        chap_keys = {key: received.pop(key) for key in CHAP_KEYS if key in received}
        answers = self._process_keys(received) | self._authenticate(chap_keys)
        if not response.transit:
            # An offer of CHAP algorithms cannot end the stage, because the target's challenge must follow.
            return self._build_request(answers, transit="CHAP_A" not in answers)

        # The target ends the current stage (CSG), and names the next one (NSG).
        self._check_authenticated()
        if response.csg != self._stage:
            raise _protocol_error(f"Login Response for stage {response.csg}, expected stage {self._stage}")

        if response.nsg == Stage.FULL_FEATURE_PHASE:
            self.result.tsih = response.tsih
            return None
        if response.nsg != Stage.LOGIN_OPERATIONAL_NEGOTIATION or self._stage != Stage.SECURITY_NEGOTIATION:
            raise _protocol_error(f"invalid transition from login stage {self._stage} to {response.nsg}")

        self._stage = Stage.LOGIN_OPERATIONAL_NEGOTIATION
        self._offered |= self._operational_offer()
        return self._build_request(answers | self._operational_offer())

    def _check_status(self, response: LoginResponsePdu) -> None:
        if response.status >> 8 == LoginStatus.TARGET_MOVED_TEMPORARILY >> 8:
            address = parse_text(response.data).get("TargetAddress", "")
            raise LoginRedirected(address.partition(",")[0])
        if response.status != LoginStatus.SUCCESS:
            raise LoginRefused(response.status, self.parameters.initiator_name)

    def _authenticate(self, chap_keys: dict[str, str]) -> dict[str, str]:
        """Process the CHAP keys that the target sent, and return the CHAP keys to send next."""
        if self._chap is None:
            if chap_keys:
                raise _protocol_error("CHAP keys received, but CHAP was not negotiated")
            return {}
        if chap_keys:
            return self._chap.receive(chap_keys)
        return {} if self._chap.has_responded else self._chap.offer()

    def _check_authenticated(self) -> None:
        """Raise TargetNotTrusted if the target leaves the security stage before a required CHAP exchange is done."""
        chap = self.parameters.chap
        if self._stage != Stage.SECURITY_NEGOTIATION or chap is None:
            return
        if self._chap is None and chap.target_secret is None:
            return  # neither side requires authentication
        if self._chap is None or not self._chap.is_done:
            raise TargetNotTrusted("the target skipped CHAP authentication")

    def _operational_offer(self) -> dict[str, str]:
        """Return the operational keys to offer. A discovery session omits those that concern SCSI data."""
        own = self.parameters
        offer = {
            "HeaderDigest": own.header_digest,
            "DataDigest": own.data_digest,
            "MaxRecvDataSegmentLength": str(own.max_recv_data_segment_length),
            "DefaultTime2Wait": "0",
            "DefaultTime2Retain": "0",
            "ErrorRecoveryLevel": "0",
        }
        if own.target_name is None:
            return offer

        return offer | {
            "InitialR2T": YES if own.initial_r2t else NO,
            "ImmediateData": YES if own.immediate_data else NO,
            "MaxBurstLength": str(own.max_burst_length),
            "FirstBurstLength": str(own.first_burst_length),
            "MaxOutstandingR2T": str(own.max_outstanding_r2t),
            "MaxConnections": "1",
            "DataPDUInOrder": YES,
            "DataSequenceInOrder": YES,
        }

    def _build_request(self, pairs: dict[str, str], transit: bool = True) -> LoginRequestPdu:
        security = self._stage == Stage.SECURITY_NEGOTIATION
        following = Stage.LOGIN_OPERATIONAL_NEGOTIATION if security else Stage.FULL_FEATURE_PHASE
        return LoginRequestPdu(
            transit=transit,
            csg=self._stage,
            nsg=following if transit else Stage.SECURITY_NEGOTIATION,
            isid=self.parameters.isid,
            itt=self.itt,
            cmd_sn=self.cmd_sn,
            exp_stat_sn=self.exp_stat_sn,
            data=format_text(pairs),
        )

    def _process_keys(self, received: dict[str, str]) -> dict[str, str]:
        """Apply the target's values, and return responses to the keys that the target itself offered."""
        answers: dict[str, str] = {}
        for key, value in received.items():
            rule = KEYS.get(key)
            if rule is None:
                answers[key] = NOT_UNDERSTOOD
            elif rule.kind is NegotiationRule.DECLARATIVE:
                self._apply(key, value)
            elif key in self._offered:
                if value not in RESERVED_VALUES:
                    self._apply(key, self._resolve_offered_key(key, value))
            elif rule.default is not None:
                answers[key] = negotiate(key, value, rule.default)
        return answers

    def _resolve_offered_key(self, key: str, value: str) -> str:
        """Return the negotiated value of a key that the initiator offered, given the target's response (§6.2)."""
        offered = self._offered[key]
        if KEYS[key].kind is NegotiationRule.LIST:
            if value not in offered.split(","):
                raise _protocol_error(f"the target chose {key}={value}, but the offer was {offered}")
            return value
        outcome = negotiate(key, value, offered)
        if outcome in RESERVED_VALUES:
            raise _protocol_error(f"invalid value from the target: {key}={value}")
        return outcome

    def _apply(self, key: str, value: str) -> None:
        """Record the final value of a login key in ``result``. AuthMethod=CHAP starts the CHAP exchange."""
        result = self.result
        result.values[key] = value
        match key:
            case "AuthMethod":
                if value == "CHAP":
                    assert self.parameters.chap is not None, "only what was offered is applied"
                    self._chap = self._chap or InitiatorChap(self.parameters.chap, self.random_bytes)
            case "HeaderDigest":
                result.header_digest = value != NONE
            case "DataDigest":
                result.data_digest = value != NONE
            case "InitialR2T":
                result.initial_r2t = value == YES
            case "ImmediateData":
                result.immediate_data = value == YES
            case "MaxRecvDataSegmentLength":
                result.target_max_recv_data_segment_length = _parse_number(key, value)
            case "MaxBurstLength":
                result.max_burst_length = _parse_number(key, value)
            case "FirstBurstLength":
                result.first_burst_length = _parse_number(key, value)


def _parse_number(key: str, value: str) -> int:
    number = parse_in_range(key, value)
    if number is None:
        raise _protocol_error(f"invalid value from the target: {key}={value}")
    return number


def _protocol_error(message: str) -> RemoteProtocolError:
    return RemoteProtocolError(message, RejectReason.PROTOCOL_ERROR)
