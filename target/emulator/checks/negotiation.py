"""The checks of Login and Text Requests. The negotiated keys are derived from the text that both sides send."""

from collections.abc import Mapping

from storage_model.errors import RemoteProtocolError
from storage_model.quoting import shorten
from storage_model.standards import iscsi_text as text
from storage_model.standards.iscsi_chap import CHAP_KEYS
from storage_model.standards.iscsi_codes import RESERVED_TAG, LoginStatus, Stage
from storage_model.standards.iscsi_pdu import LoginRequestPdu, LoginResponsePdu, TextRequestPdu, TextResponsePdu
from storage_model.standards.iscsi_text import KEYS, NO, YES, NegotiationRule, Use
from target.emulator.checks.chap import ChapChecks
from target.emulator.checks.names import ISER_KEYS, find_key_mistake, find_name_mistake
from target.emulator.checks.results import Report
from target.emulator.checks.rules import Rule

HIDDEN = "(hidden)"
_MAX_TEXT_BYTES = 64 << 10
_MAX_VALUE_LENGTH = 255
_SECURITY, _OPERATIONAL, _FULL_FEATURE = Stage
_TRANSITIONS = {(_SECURITY, _OPERATIONAL), (_SECURITY, _FULL_FEATURE), (_OPERATIONAL, _FULL_FEATURE)}
_CONSTANT_FIELDS = {"tsih": "TSIH", "cid": "CID", "itt": "ITT", "cmd_sn": "CmdSN"}
_ANY_STAGE_KEYS = "SessionType", "InitiatorName", "TargetName", "InitiatorAlias"
_TARGET_KEYS = "TargetAlias", "TargetAddress", "TargetPortalGroupTag"
_NEGOTIABLE = {
    key for key, rule in KEYS.items() if rule.kind not in (NegotiationRule.DECLARATIVE, NegotiationRule.OBSOLETE)
}
_DECISIVE_OFFERS = (NegotiationRule.AND, NO), (NegotiationRule.OR, YES)  # they need no answer (§6.2.2)


class NegotiationChecks:
    """The text exchanges of one connection. ``SessionRecord`` describes ``offered`` and ``negotiated``."""

    def __init__(self, report: Report) -> None:
        self.offered: dict[str, str] = {}
        self.negotiated = {key: rule.default for key, rule in KEYS.items() if rule.default is not None}
        self._report = report
        self._first: LoginRequestPdu | None = None
        self._stage: int = _SECURITY
        self._request_text = self._response_text = b""  # text that the next PDU continues
        self._text_response = TextResponsePdu()
        self._target_offers: dict[str, str] = {}  # not answered yet
        self._chap = ChapChecks(report)

    @property
    def has_started(self) -> bool:
        return self._first is not None

    @property
    def is_discovery(self) -> bool:
        return self.negotiated["SessionType"] == "Discovery"

    def check_login(self, pdu: LoginRequestPdu) -> None:
        """Check the stages and the header fields of a Login Request, and its keys once their text is complete."""
        if self._first is None:
            self._first = pdu
            self._stage = min(pdu.csg, _OPERATIONAL)
        if pdu.csg != self._stage:
            self._report(Rule.LOGIN_STAGE, "CSG", f"is {pdu.csg} instead of {self._stage}")
        elif pdu.transit and (pdu.csg, pdu.nsg) not in _TRANSITIONS:
            self._report(Rule.LOGIN_STAGE, "NSG", f"is {pdu.nsg} in stage {pdu.csg}")

        # The first byte of the ISID has the format T (2 bits) and the field A (6 bits). T=3 is reserved, and A must be
        # zero unless T=0 (OUI).
        if pdu.isid[0] > 0x40 and pdu.isid[0] != 0x80:
            self._report(Rule.RESERVED_FIELD, "ISID", f"{pdu.isid.hex()}h has a reserved T or A field (§11.12.5)")
        if not pdu.immediate:
            self._report(Rule.LOGIN_IMMEDIATE, "the I bit", "is 0")

        is_continuation = pdu.cont or self._request_text or self._response_text
        if self.offered and not (pdu.data or pdu.transit or is_continuation):
            self._report(Rule.EMPTY_REQUEST, "the request", "has neither text nor the T bit")

        if pdu.version_min or pdu.version_max:
            self._report(Rule.LOGIN_FIELDS, "the version range", f"is {pdu.version_min} to {pdu.version_max}")

        # All requests of one login must repeat these fields of the first.
        for attribute, field in _CONSTANT_FIELDS.items():
            old = getattr(self._first, attribute)
            new = getattr(pdu, attribute)
            if old != new and not (pdu.tsih and field == "CmdSN"):  # other connections of a session advance CmdSN
                self._report(Rule.LOGIN_FIELDS, field, f"changed from {old} to {new}")

        if (pairs := self._collect_text(pdu, pdu.transit)) is not None:
            self._check_login_keys(pairs)

    def record_login_response(self, pdu: LoginResponsePdu) -> None:
        """Follow a Login Response: report the offers left unanswered at the end of a stage, and record the new keys."""
        if pdu.transit or pdu.status == LoginStatus.MISSING_PARAMETER:
            self._stage = pdu.nsg
            for key, value in self._target_offers.items():
                if (KEYS[key].kind, value) not in _DECISIVE_OFFERS:
                    self._report(Rule.KEY_ANSWER, key, f"was offered as {value} and not answered")
            self._target_offers.clear()

        self._response_text += pdu.data
        if pdu.cont:
            return
        pairs = text.parse_pairs(self._response_text, _MAX_TEXT_BYTES)
        self._response_text = b""
        self._chap.record_response(dict(pairs))

        for key, value in pairs:
            if key in self.negotiated and value not in text.RESERVED_VALUES:
                self.negotiated[key] = value
                # A key that the initiator has not sent is the target's own offer, which needs an answer.
                if key in _NEGOTIABLE and key not in self.offered and not pdu.transit:
                    self._target_offers[key] = value

    def check_text(self, pdu: TextRequestPdu) -> None:
        """Check that a Text Request starts or continues an exchange correctly, and then check its keys."""
        last = self._text_response
        if pdu.ttt == RESERVED_TAG:  # starts a new exchange (§11.10.4)
            self._request_text = b""
            is_reset = last.ttt != RESERVED_TAG  # of an unfinished exchange
            if not (pdu.data or pdu.cont or is_reset):
                self._report(Rule.EMPTY_REQUEST, "the request", "starts an exchange without text")
        elif (pdu.itt, pdu.ttt) != (last.itt, last.ttt):
            self._report(Rule.TEXT_SEQUENCE, "TTT", f"{pdu.ttt:X}h with ITT {pdu.itt:X}h continues no Text Response")
        elif last.cont and pdu.data:
            self._report(Rule.TEXT_SEQUENCE, "the text", "interrupts a continued Text Response")

        pairs = self._collect_text(pdu, pdu.final) or []
        self._check_vendor_keys(pairs)
        for key, value in pairs:
            self._check_stage(key)
            self._check_offer(key, _redact(key, value))

    def record_text_response(self, pdu: TextResponsePdu) -> None:
        self._text_response = pdu

    def _collect_text(self, pdu: LoginRequestPdu | TextRequestPdu, is_last: bool) -> list[tuple[str, str]] | None:
        """Return the pairs of the text that ``pdu`` completes, or None if it is incomplete or unreadable.

        ``is_last`` is the T bit of a Login Request, or the F bit of a Text Request.
        """
        data = (self._request_text + pdu.data)[:_MAX_TEXT_BYTES]
        self._request_text = data if pdu.cont else b""
        if pdu.cont and is_last:
            self._report(Rule.TEXT_SEQUENCE, "the C bit", "is set together with T or F")
        if pdu.cont or len(data) == _MAX_TEXT_BYTES:
            return None

        if data and data[-1]:
            self._report(Rule.TEXT_FORMAT, "the last pair", "does not end with NUL")
        try:
            pairs = text.parse_pairs(data, _MAX_TEXT_BYTES)
        except RemoteProtocolError as error:
            self._report(Rule.TEXT_FORMAT, "the data segment", f"is invalid: {error}")
            return None
        if data.decode(errors="ignore").encode() != data:  # the parser tolerates this in one key
            self._report(Rule.TEXT_FORMAT, "InitiatorAlias", "is not UTF-8")

        valid = []
        for key, value in pairs:
            if mistake := find_key_mistake(key):
                self._report(Rule.TEXT_FORMAT, "a key", mistake)
            else:
                valid.append((key, value))
        return valid

    def _check_login_keys(self, pairs: list[tuple[str, str]]) -> None:
        """Check the keys of one complete Login Request, and add them to ``offered``.

        A key is an answer if the target has offered it, and otherwise an offer of the initiator.
        """
        if not self.offered:  # only the first request must have the names
            self._check_names(dict(pairs))
        self._chap.check_request(dict(pairs))

        offers = {key: value for key, value in pairs if key not in self._target_offers}
        first = text.parse_in_range("FirstBurstLength", offers.get("FirstBurstLength", ""))
        maximum = text.parse_in_range("MaxBurstLength", offers.get("MaxBurstLength", ""))
        if first and maximum and first > maximum:
            self._report(Rule.KEY_VALUE, "FirstBurstLength", f"is {first}, but MaxBurstLength is {maximum}")

        for key, sent in pairs:
            value = _redact(key, sent)
            if key in self.offered:
                self._report(Rule.KEY_REPEATED, key, f"was sent as {self.offered[key]}, and again as {value}")
            elif key in KEYS or len(self.offered) < text.MAX_PAIRS:  # limits the memory for unknown keys
                self.offered[key] = value
            self._check_stage(key)
            if key in self._target_offers:
                self._check_answer(key, value, self._target_offers.pop(key))
            else:
                self._check_offer(key, value)

        self.negotiated["SessionType"] = self.offered.get("SessionType", "Normal")
        self._check_vendor_keys(pairs)

    def _check_names(self, keys: Mapping[str, str]) -> None:
        if "InitiatorName" not in keys:
            self._report(Rule.LOGIN_NAMES, "InitiatorName", "is missing")
        elif mistake := find_name_mistake(keys["InitiatorName"]):
            self._report(Rule.NAME_FORMAT, "InitiatorName", mistake)
        if "TargetName" not in keys and keys.get("SessionType") != "Discovery":
            self._report(Rule.LOGIN_NAMES, "TargetName", "is missing")

    def _check_vendor_keys(self, pairs: list[tuple[str, str]]) -> None:
        for key, _ in pairs:
            if key.startswith("X-") and self.is_discovery:
                self._report(Rule.VENDOR_KEY, key, "was sent in a discovery session")

    def _check_stage(self, key: str) -> None:
        if key in _TARGET_KEYS:
            self._report(Rule.KEY_STAGE, key, "may be sent only by targets")
        elif not _is_allowed(key, self._stage):
            self._report(Rule.KEY_STAGE, key, f"is not allowed in stage {self._stage}")

    def _check_offer(self, key: str, value: str) -> None:
        if key in KEYS and (requirement := _find_unmet_requirement(key, value)):
            self._report(Rule.KEY_VALUE, key, f"cannot be {value!r}; {requirement}")

    def _check_answer(self, key: str, value: str, offer: str) -> None:
        if value in (text.REJECT, text.IRRELEVANT):
            return
        result = text.negotiate(key, value, offer)
        if result != text.REJECT:
            self.negotiated[key] = result
        if result != (str(text.parse_in_range(key, value)) if KEYS[key].numeric else value):
            self._report(Rule.KEY_ANSWER, key, f"was offered as {offer} and answered with {value!r}")


def _redact(key: str, value: str) -> str:
    """Return a value that is safe to keep and print. After a missing NUL, any value can contain a CHAP key."""
    if not (key in KEYS or key in ISER_KEYS or key.startswith(("CHAP_A", "X-", "X#"))) or "CHAP_" in value:
        return HIDDEN
    return shorten(value, _MAX_VALUE_LENGTH)


def _is_allowed(key: str, stage: int) -> bool:
    if key == "AuthMethod" or key in CHAP_KEYS:
        return stage == _SECURITY
    if key not in KEYS:
        return True
    if stage == _SECURITY:
        return key in _ANY_STAGE_KEYS
    return (Use.FULL_FEATURE if stage == _FULL_FEATURE else Use.LOGIN) in KEYS[key].use


def _find_unmet_requirement(key: str, value: str) -> str | None:
    """Return the requirement of §13 that the offer ``key=value`` does not meet, or None if it is valid."""
    rule = KEYS[key]
    if rule.numeric:
        is_valid = text.parse_in_range(key, value) is not None
        requirement = f"it must be a number from {rule.minimum} to {rule.maximum}"
    elif rule.kind in (NegotiationRule.AND, NegotiationRule.OR):
        is_valid = value in (YES, NO)
        requirement = "it must be Yes or No"
    elif key == "TaskReporting":  # §13.23
        is_valid = {"RFC3720", "ResponseFence"} <= set(value.split(","))
        requirement = "it must include RFC3720 and ResponseFence"
    elif key == "SessionType":
        is_valid = value in ("Normal", "Discovery")
        requirement = "it must be Normal or Discovery"
    else:
        is_valid = value not in text.RESERVED_VALUES
        requirement = "that value is reserved for answers"
    return None if is_valid else requirement
