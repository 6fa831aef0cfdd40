"""Login negotiation (RFC 7143 §6.3, §13): turns each Login Request into a Login Response.

The initiator's name and address determine whether it may log in and whether it must authenticate with CHAP. If CHAP is
not configured, AuthMethod is None, and an initiator that insists on authentication is rejected. Discovery is limited to
the same initiators, but uses a separate, optional CHAP account.

The target normally only answers. It offers a key itself if the key has a configured value and the initiator is about to
finish the login without it (§6.2).
"""

import re
from collections.abc import Callable, Collection
from dataclasses import replace
from typing import Any

from storage_model.errors import RemoteProtocolError
from storage_model.nexus import ITNexus, is_valid_name_length
from storage_model.protocol.pair_cdb import QUORUM_ONLY_LOGIN_KEY, SHARED_SHIM, SHIM_LOGIN_KEY, USER_LOGIN_KEY
from storage_model.quoting import quote
from storage_model.standards.iscsi_chap import CHAP_KEYS
from storage_model.standards.iscsi_pdu import LoginRequestPdu, LoginResponsePdu, LoginStatus, Opcode, Stage
from storage_model.standards.iscsi_stream import RawPdu
from storage_model.standards.iscsi_text import (
    IRRELEVANT,
    KEYS,
    NONE,
    NOT_UNDERSTOOD,
    REJECT,
    RESERVED_VALUES,
    NegotiationRule,
    Use,
    format_text,
    negotiate,
    parse_in_range,
    parse_text,
)
from target.iscsi.access import ALLOW_ALL, AccessControl, AccessRule
from target.iscsi.chap import TargetChap
from target.iscsi.events import ConnectionEnded, Limits, LoginCompleted, LoginRedirection, TargetDescription
from target.iscsi.outgoing import SendQueue
from target.iscsi.session import SessionParameters
from target.scsi.unit.lun_mask import NO_RULES, LunMask

MAX_RECV_DATA_SEGMENT_LENGTH = 262144
_NEXT_STAGES = (Stage.LOGIN_OPERATIONAL_NEGOTIATION, Stage.FULL_FEATURE_PHASE)
_BURST_KEYS = ("MaxBurstLength", "FirstBurstLength")

# The target's default values. Each key's result function combines its value with the initiator's offer.
TARGET_VALUES = {
    "AuthMethod": NONE,  # CHAP instead if the access rule has an account
    "HeaderDigest": "CRC32C,None",
    "DataDigest": "CRC32C,None",
    "MaxConnections": "1",
    "InitialR2T": "No",
    "ImmediateData": "Yes",
    "MaxBurstLength": "1048576",
    "DefaultTime2Wait": "0",
    "DefaultTime2Retain": "0",  # ErrorRecoveryLevel 0: connection loss is immediate I_T nexus loss
    "MaxOutstandingR2T": "8",
    "DataPDUInOrder": "Yes",
    "DataSequenceInOrder": "Yes",
    "ErrorRecoveryLevel": "0",
    "TaskReporting": "RFC3720",
    "iSCSIProtocolLevel": "1",
    "IFMarker": "No",
    "OFMarker": "No",
}


def _is_crc32c(value: str) -> bool:
    return value == "CRC32C"


def _conflict_error(key: str, value: str, own: str) -> RemoteProtocolError:
    return RemoteProtocolError(
        f"initiator sent {key}={quote(value)}, but the target is configured with {key}={own}",
        LoginStatus.INITIATOR_ERROR,
    )


def _is_yes(value: str) -> bool:
    return value == "Yes"


# Negotiated key -> (SessionParameters attribute, conversion).
_PARAMETERS_BY_KEY: dict[str, tuple[str, Callable[[str], Any]]] = {
    "HeaderDigest": ("header_digest", _is_crc32c),
    "DataDigest": ("data_digest", _is_crc32c),
    "InitialR2T": ("initial_r2t", _is_yes),
    "ImmediateData": ("immediate_data", _is_yes),
    "MaxBurstLength": ("max_burst_length", int),
    "FirstBurstLength": ("first_burst_length", int),
    "MaxOutstandingR2T": ("max_outstanding_r2t", int),
}


_NAMING_KEYS = frozenset({"InitiatorName", "TargetName", "SessionType"})
"""Keys that may be repeated with the same value. §6.3.1 needs them only once, but libiscsi resends them after a
security stage without authentication.
"""

# Precomputed sets, because a Flag test costs more than the rest of a key's processing.
_LOGIN_KEYS = frozenset(key for key, rule in KEYS.items() if Use.LOGIN in rule.use)
_DECLARATIVE_KEYS = frozenset(key for key, rule in KEYS.items() if rule.kind is NegotiationRule.DECLARATIVE)
_OBSOLETE_KEYS = frozenset(key for key, rule in KEYS.items() if rule.kind is NegotiationRule.OBSOLETE)


class LoginNegotiation:
    """The state of one login, from the first request to the final response.

    ``receive`` raises RemoteProtocolError with a :class:`LoginStatus` if the login fails. The attributes hold the
    negotiated values once ``is_complete`` is true. ``peer_host`` is the initiator's address, and ``peer_user`` its
    user ID if it is on this machine. Call ``close`` when the login ends, whether or not it succeeded.
    """

    def __init__(
        self,
        target: TargetDescription,
        limits: Limits,
        access: AccessControl | None = None,
        peer_host: str = "",
        peer_user: int | None = None,
    ) -> None:
        self.initiator_name = ""
        self.isid = bytes(6)
        self.tsih = 0
        self.cid = 0
        self.is_discovery = False
        self.is_complete = False
        self.parameters = SessionParameters()
        self.rule = ALLOW_ALL
        self.has_old_secret = False

        self._access = access or AccessControl()
        self._peer_host = peer_host
        self._peer_user = peer_user
        self._shim = ""  # the initiator name of the shim that relays this login, if it has declared one
        self._quorum_luns: frozenset[int] | None = None  # set if that shim relays only the quorum disks
        self._chap: TargetChap | None = None  # set once AuthMethod=CHAP is negotiated
        self._target = target
        self._limits = limits

        self._stage: Stage | None = None
        self._text = b""
        self._seen: dict[str, str] = {}
        self._request_count = 0
        self._received_bytes = 0
        self._is_identified = False
        self._has_declared_length = False
        self._configured: dict[str, str] = {}  # the target's keys for this type of session
        self._offers: dict[str, str] = {}  # the target's offers that the initiator has not answered yet

    def receive(self, request: LoginRequestPdu) -> LoginResponsePdu:
        """Process a Login Request and return the response. The caller adds sequence numbers and any new TSIH."""
        self._check_limits(request)
        self._check_header(request)

        stage = Stage(request.csg)
        self._text += bytes(request.data)
        if request.cont:  # an empty response asks for the rest of the text (§6.2)
            return LoginResponsePdu(csg=stage, isid=self.isid, tsih=self.tsih, itt=request.itt)
        pairs = parse_text(self._text)
        self._text = b""

        answers = self._build_declarations(stage, pairs)
        self._check_stage(stage)
        # The CHAP keys come last and together, because they depend on AuthMethod and on each other.
        chap_keys = {key: pairs.pop(key) for key in CHAP_KEYS if key in pairs}
        for key, value in pairs.items():
            answer = self._negotiate_key(key, value)
            if answer is not None:
                answers.append((key, answer))
        if chap_keys:
            answers += self._authenticate(chap_keys)

        # The login must not end until the configured keys are negotiated, even if the initiator omits them.
        transit = request.transit and self._can_transit()
        next_stage = request.nsg
        if transit and self._configured and next_stage == Stage.FULL_FEATURE_PHASE:
            if stage is Stage.SECURITY_NEGOTIATION:
                next_stage = Stage.LOGIN_OPERATIONAL_NEGOTIATION  # the target may select an earlier stage (§6.3)
            else:
                answers += self._offer_missing_keys()
                transit = not self._offers
        if transit:
            self._stage = Stage(next_stage)
            self.is_complete = self._stage is Stage.FULL_FEATURE_PHASE

        if self._target.redirect:
            self._redirect(stage)
        if self.is_complete:
            self._clamp_first_burst()

        return LoginResponsePdu(
            transit=transit,
            csg=stage,
            nsg=next_stage if transit else 0,
            isid=self.isid,
            tsih=self.tsih,
            itt=request.itt,
            data=format_text(answers),
        )

    @property
    def nexus(self) -> ITNexus | None:
        """The I_T nexus of the session that the login opens; None for a discovery session."""
        return None if self.is_discovery else ITNexus(self.initiator_name, self.isid, self._target.tpgt)

    @property
    def mask(self) -> LunMask:
        """The access rights of the session."""
        mask = self.rule.mask or NO_RULES
        if self._quorum_luns is not None:
            mask = mask.limit_session(self._quorum_luns)
        return replace(mask, is_relayed=True) if self._shim == (mask.shim or SHARED_SHIM) else mask

    def set_redirection(self, address: str) -> None:
        """Redirect this login to ``host:port``, whatever the setting of its portal group."""
        self._target = replace(self._target, redirect=address)

    def _redirect(self, stage: Stage) -> None:
        """Raise LoginRedirection to send the initiator to another portal, unless CHAP must finish first.

        An initiator need only accept a redirection after authentication (§11.13.5). Without CHAP, the first response
        redirects. Discovery sessions are never redirected.
        """
        is_authenticating = self.rule.chap is not None and not self.is_complete and stage is Stage.SECURITY_NEGOTIATION
        if not self.is_discovery and not is_authenticating:
            raise LoginRedirection(self._target.redirect)

    def close(self) -> None:
        """Release the CHAP challenge and the negotiation text, which are not needed after the login."""
        if self._chap is not None:
            self._chap.close()
        self._text = b""
        self._seen = {}

    def recheck_access(self, luns: Collection[int]) -> bool:
        """Apply the current access rules. Return False if they revoke access that the initiator had.

        If the login is still in progress, any change to its rule counts as a revocation.
        """
        if not self.initiator_name:
            return True
        rule = self._find_rule()
        if rule is None or (rule != self.rule and not self.is_complete) or rule.revokes_access(self.rule, luns):
            return False
        self.rule = replace(rule, chap=self.rule.chap)  # keep the account that the initiator authenticated with
        if self._quorum_luns is not None:
            self._quorum_luns = self._access.quorum_luns
        self.has_old_secret = self._chap is not None and not self._chap.can_repeat(rule.chap, rule.mutual)
        return True

    def _find_rule(self) -> AccessRule | None:
        """Return the access rule for this initiator and session type, or None if it may not log in."""
        rule = self._find_host_rule()
        return self._access.discovery if self.is_discovery and rule is not None else rule

    def _find_host_rule(self) -> AccessRule | None:
        is_owner = self._peer_user is not None and self._access.is_owner(self._peer_user)
        return self._access.find_rule(self.initiator_name, self._peer_host, is_owner=is_owner)

    def is_target_visible(self) -> bool:
        """Return whether the current access rules let this initiator see the target."""
        return self._find_host_rule() is not None

    def _check_limits(self, request: LoginRequestPdu) -> None:
        self._request_count += 1
        self._received_bytes += len(request.data)
        if self._request_count > self._limits.login_requests or self._received_bytes > self._limits.login_bytes:
            raise RemoteProtocolError(
                f"login exceeds the size or request limit: received {self._received_bytes} bytes in"
                f" {self._request_count} Login Requests; the limits are {self._limits.login_bytes} bytes and"
                f" {self._limits.login_requests} requests",
                LoginStatus.INITIATOR_ERROR,
            )

    def _check_header(self, request: LoginRequestPdu) -> None:
        """Raise RemoteProtocolError unless a Login Request has a valid version, identity and stages (§11.12)."""
        if request.version_min > 0:
            raise RemoteProtocolError(
                f"initiator requires iSCSI version {request.version_min} or higher", LoginStatus.UNSUPPORTED_VERSION
            )

        # The first request sets the identity and the current stage (CSG). Later ones must match.
        if self._stage is None:
            self.isid = request.isid
            self.tsih = request.tsih
            self.cid = request.cid
            if request.csg in (Stage.SECURITY_NEGOTIATION, Stage.LOGIN_OPERATIONAL_NEGOTIATION):
                self._stage = Stage(request.csg)
        elif (self.isid, self.tsih, self.cid) != (request.isid, request.tsih, request.cid):
            raise RemoteProtocolError("ISID, TSIH or CID changes during login", LoginStatus.INITIATOR_ERROR)

        if request.csg != self._stage:
            raise RemoteProtocolError(f"unexpected login stage {request.csg}", LoginStatus.INITIATOR_ERROR)
        if request.transit:
            forward = request.nsg > request.csg and request.nsg in _NEXT_STAGES
            if not forward or request.cont:
                raise RemoteProtocolError(
                    "Login Request has the T bit set with the C bit or with an invalid next stage",
                    LoginStatus.INITIATOR_ERROR,
                )

    def _build_declarations(self, stage: Stage, pairs: dict[str, str]) -> list[tuple[str, str]]:
        """Return the keys that the target declares in this Login Response.

        The first call also identifies the initiator. The first response of a normal session declares the portal group
        tag and the alias. MaxRecvDataSegmentLength is declared once, in the operational negotiation stage.
        """
        declarations: list[tuple[str, str]] = []
        if not self._is_identified:
            self._identify(pairs)
            self._is_identified = True
            self._configured = dict(self._target.discovery_login if self.is_discovery else self._target.login)
            if not self.is_discovery:
                # The first response must carry the portal group tag (§13.9).
                declarations.append(("TargetPortalGroupTag", str(self._target.tpgt)))
                if self._target.alias:
                    declarations.append(("TargetAlias", self._target.alias))

        if stage is Stage.LOGIN_OPERATIONAL_NEGOTIATION and not self._has_declared_length:
            self._has_declared_length = True
            length = int(self._configured.get("MaxRecvDataSegmentLength", MAX_RECV_DATA_SEGMENT_LENGTH))
            self.parameters.max_recv_data_segment_length = length
            declarations.append(("MaxRecvDataSegmentLength", str(length)))
        return declarations

    def _identify(self, pairs: dict[str, str]) -> None:
        """Validate InitiatorName, SessionType and TargetName of the first request and look up the access rule.

        See §6.3.1, §13.4, §13.5 and §13.21.
        """
        name = pairs.get("InitiatorName", "")
        if not name:
            raise RemoteProtocolError("Login Request has no InitiatorName", LoginStatus.MISSING_PARAMETER)
        if not is_valid_name_length(name) or not name.isprintable():
            raise RemoteProtocolError("InitiatorName is not an iSCSI name", LoginStatus.INITIATOR_ERROR)
        self.initiator_name = name

        session_type = pairs.get("SessionType", "Normal")
        if session_type not in ("Normal", "Discovery"):
            raise RemoteProtocolError("unknown SessionType", LoginStatus.SESSION_TYPE_NOT_SUPPORTED)
        self.is_discovery = session_type == "Discovery"

        target_name = pairs.get("TargetName")
        if target_name is None and not self.is_discovery:
            raise RemoteProtocolError("Login Request has no TargetName", LoginStatus.MISSING_PARAMETER)
        if target_name is not None and not self._target.has_name(target_name):
            raise RemoteProtocolError(f"unknown target name {target_name!r}", LoginStatus.NOT_FOUND)

        # A shim's connection belongs to the shim's user, so it declares that of its client. Only an owner is trusted.
        declared = pairs.pop(USER_LOGIN_KEY, None)
        if declared is not None and self._access.is_owner(self._peer_user):
            self._peer_user = int(declared) if re.fullmatch("[0-9]{1,10}", declared) else None

        rule = self._find_rule()
        if rule is None:
            raise RemoteProtocolError(self._explain_refusal(), LoginStatus.AUTHORIZATION_FAILURE)

        # A shim adds its name to each login that it relays.
        self._shim = pairs.pop(SHIM_LOGIN_KEY, "")
        if pairs.pop(QUORUM_ONLY_LOGIN_KEY, "") == "Yes":
            self._quorum_luns = self._access.quorum_luns
        if self._shim not in ("", SHARED_SHIM, rule.shim) and not self.is_discovery:
            raise RemoteProtocolError(
                "the login came through the shim of another host; start the shim with this host's token",
                LoginStatus.AUTHORIZATION_FAILURE,
            )
        self.rule = rule

    def _explain_refusal(self) -> str:
        if self._access.rules:
            return "no access rule for this initiator"
        client = "a client whose user is unknown" if self._peer_user is None else f"user {self._peer_user}"
        return (
            f"without an access rule, only root and the array's own user may log in, not {client}; add --access"
            " initiator=IQN, or admit everybody with --access 'initiator=*'"
        )

    @property
    def _is_authenticated(self) -> bool:
        """Whether the initiator has passed CHAP, or its access rule requires no authentication."""
        return self.rule.chap is None or (self._chap is not None and self._chap.is_authenticated)

    def _check_stage(self, stage: Stage) -> None:
        """Reject an initiator that leaves or skips the security stage without required authentication (§6.3.2)."""
        if stage is not Stage.SECURITY_NEGOTIATION and not self._is_authenticated:
            raise RemoteProtocolError(
                "initiator skipped the required CHAP authentication", LoginStatus.AUTHENTICATION_FAILURE
            )

    def _can_transit(self) -> bool:
        """Return True if the login may move to its next stage (T bit), False while CHAP is still in progress.

        Raises RemoteProtocolError if CHAP is required but the initiator did not offer it.
        """
        if self._is_authenticated:
            return True
        if self._chap is None:
            raise RemoteProtocolError("initiator offers no authentication", LoginStatus.AUTHENTICATION_FAILURE)
        return False

    def _authenticate(self, chap_keys: dict[str, str]) -> list[tuple[str, str]]:
        if self._chap is None or self._stage is not Stage.SECURITY_NEGOTIATION:
            raise RemoteProtocolError(
                "initiator sent CHAP keys, but CHAP was not negotiated", LoginStatus.INITIATOR_ERROR
            )
        return self._chap.receive(chap_keys)

    def _negotiate_auth_method(self, offered: str) -> str:
        """Select the AuthMethod that the access rule requires. Raises if the initiator does not offer it (§12.1)."""
        if self.is_discovery and self.rule.chap is None and offered.split(",")[0] != NONE:
            # Discovery needs no authentication, but the initiator prefers it. Use the account of its normal sessions.
            self.rule = self._find_host_rule() or self.rule

        account = self.rule.chap
        answer = negotiate("AuthMethod", offered, TARGET_VALUES["AuthMethod"] if account is None else "CHAP")
        if answer == REJECT:
            reason = "initiator insists on authentication" if account is None else "initiator does not offer CHAP"
            raise RemoteProtocolError(reason, LoginStatus.AUTHENTICATION_FAILURE)

        if account is not None:
            self._chap = TargetChap(account, self.rule.mutual, self._access.challenges, self._target.challenge_bytes)
        return answer

    def _negotiate_key(self, key: str, value: str) -> str | None:
        """Return the reply to one key, or None if it needs none. Store the result in ``parameters``."""
        if key in _NAMING_KEYS and self._seen.get(key) == value:  # libiscsi sends the names twice
            return None
        if key in self._seen or len(self._seen) >= self._limits.login_keys:
            raise RemoteProtocolError(
                f"duplicate key {key!r}, or too many keys in the login (the limit is {self._limits.login_keys})",
                LoginStatus.INITIATOR_ERROR,
            )
        self._seen[key] = value

        # These kinds of key are not negotiated against a value of the target.
        if key not in KEYS:
            return NOT_UNDERSTOOD
        if key in self._offers:  # the answer to an offer of the target
            self._accept_answer(key, value)
            return None
        if key not in _LOGIN_KEYS or value in RESERVED_VALUES:
            raise RemoteProtocolError(f"{key} or its value is not allowed during login", LoginStatus.INITIATOR_ERROR)
        if key in _DECLARATIVE_KEYS:
            self._apply_declaration(key, value)
            return None
        if key in _OBSOLETE_KEYS:
            return REJECT
        if key == "AuthMethod":
            return self._negotiate_auth_method(value)

        own = self._get_own_value(key)
        answer = negotiate(key, value, own)
        if answer != REJECT:
            self._set_parameter(key, answer)
        elif key in self._configured:  # otherwise the session would run with the RFC's default
            raise _conflict_error(key, value, own)
        return answer

    def _get_own_value(self, key: str) -> str:
        if key != "FirstBurstLength":
            return self._configured.get(key) or TARGET_VALUES[key]
        configured = (int(self._configured[each]) for each in _BURST_KEYS if each in self._configured)
        return str(min((self._limits.first_burst_length, *configured)))

    def _set_parameter(self, key: str, value: str) -> None:
        if key in _PARAMETERS_BY_KEY:
            name, convert = _PARAMETERS_BY_KEY[key]
            setattr(self.parameters, name, convert(value))

    def _offer_missing_keys(self) -> list[tuple[str, str]]:
        """Offer the configured keys that the initiator has omitted. Raises if it has ignored an earlier offer."""
        if self._offers:
            raise RemoteProtocolError(
                f"initiator did not answer the target's offer of {', '.join(self._offers)}",
                LoginStatus.MISSING_PARAMETER,
            )

        own = {key: self._get_own_value(key) for key in self._configured if key not in _DECLARATIVE_KEYS}
        if not own.keys().isdisjoint(_BURST_KEYS):  # FirstBurstLength must not exceed MaxBurstLength (§13.14)
            first = own.get("FirstBurstLength", self.parameters.first_burst_length)
            maximum = own.get("MaxBurstLength", self.parameters.max_burst_length)
            if "MaxBurstLength" in self._seen:  # already negotiated
                maximum = self.parameters.max_burst_length
            own["FirstBurstLength"] = str(min(int(first), int(maximum)))

        self._offers = {
            key: value for key, value in own.items() if key not in self._seen and value != KEYS[key].default
        }
        return list(self._offers.items())

    def _accept_answer(self, key: str, value: str) -> None:
        """Apply the initiator's answer to an offer. Raises unless the key's result function permits the answer."""
        own = self._offers.pop(key)
        if value == IRRELEVANT and key == "FirstBurstLength":  # the session has no unsolicited data (§13.14)
            value = own
        result = negotiate(key, value, own)
        if result == REJECT or (result != value and result != str(parse_in_range(key, value))):
            raise _conflict_error(key, value, own)
        self._set_parameter(key, result)

    def _apply_declaration(self, key: str, value: str) -> None:
        if key == "MaxRecvDataSegmentLength":
            length = parse_in_range(key, value)
            if length is None:
                raise RemoteProtocolError("MaxRecvDataSegmentLength out of range", LoginStatus.INITIATOR_ERROR)
            self.parameters.initiator_max_recv_data_segment_length = length

    def _clamp_first_burst(self) -> None:
        """Reduce FirstBurstLength to MaxBurstLength if it is larger (§13.14)."""
        self.parameters.first_burst_length = min(self.parameters.first_burst_length, self.parameters.max_burst_length)


class LoginPhase:
    """The PDU exchange of one login. The final response is held back until the portal assigns a TSIH or rejects it."""

    def __init__(self, negotiation: LoginNegotiation, outgoing: SendQueue) -> None:
        self._negotiation = negotiation
        self._outgoing = outgoing
        self._is_first_request = True
        self.status: LoginStatus | None = None
        """The status of the final Login Response, once that has been sent."""
        self._last_response: LoginResponsePdu | None = None

    def receive(
        self, raw: RawPdu, refusal: RemoteProtocolError | None = None
    ) -> LoginCompleted | ConnectionEnded | None:
        """Process one PDU, or answer it with ``refusal``. Return the event that ends the login, if any."""
        if raw.opcode != Opcode.LOGIN_REQUEST:
            error = RemoteProtocolError("PDU other than Login during login", LoginStatus.INVALID_DURING_LOGIN)
            return self._fail(LoginResponsePdu(itt=raw.itt), error)

        request = LoginRequestPdu.decode(raw.bhs, raw.ahs, raw.data)
        if self._is_first_request:
            self._is_first_request = False
            # Login is an immediate command, so the first SCSI command has the same CmdSN (§11.12.8).
            self._outgoing.window.exp_cmd_sn = request.cmd_sn

        login = self._negotiation
        refused = LoginResponsePdu(csg=request.csg, isid=request.isid, tsih=request.tsih, itt=request.itt)
        if refusal is not None:
            return self._fail(refused, refusal)
        try:
            response = login.receive(request)
        except RemoteProtocolError as error:
            return self._fail(refused, error)

        if not login.is_complete:
            self._send(response)
            return None
        self._last_response = response
        return LoginCompleted(login.initiator_name, login.isid, login.tsih, login.nexus, login.rule)

    def accept(self, tsih: int) -> None:
        """Send the final Login Response with the new session's TSIH."""
        assert self._last_response is not None
        self._send(self._last_response, tsih)
        self._last_response = None
        self.status = LoginStatus.SUCCESS

    def reject(self, status: int, reason: str) -> ConnectionEnded:
        """Fail a fully negotiated login with ``status`` (a LoginStatus) and return the resulting event."""
        assert self._last_response is not None
        return self._fail(self._last_response, RemoteProtocolError(reason, status))

    def _send(self, response: LoginResponsePdu, tsih: int | None = None) -> None:
        """Queue a Login Response with the current sequence numbers, and with ``tsih`` if that is given."""
        window = self._outgoing.window
        self._outgoing.send(
            LoginResponsePdu(  # ``dataclasses.replace`` would cost more than the rest of this method
                transit=response.transit,
                csg=response.csg,
                nsg=response.nsg,
                isid=response.isid,
                tsih=response.tsih if tsih is None else tsih,
                itt=response.itt,
                stat_sn=self._outgoing.take_stat_sn(),
                exp_cmd_sn=window.exp_cmd_sn,
                max_cmd_sn=window.max_cmd_sn,
                status=response.status,
                data=response.data,
            )
        )

    def _fail(self, response: LoginResponsePdu, error: RemoteProtocolError) -> ConnectionEnded:
        self.status = LoginStatus(error.reason)
        moved_to = error.address if isinstance(error, LoginRedirection) else ""
        # No portal group tag here, because TargetAddress carries one only in SendTargets responses (§13.8).
        data = format_text({"TargetAddress": moved_to}) if moved_to else b""
        self._send(replace(response, transit=False, nsg=0, status=error.reason, data=data))
        reason = f"login {error}" if moved_to else f"login refused with status {error.reason:04X}h: {error}"
        return ConnectionEnded(reason, is_expected=bool(moved_to))
