"""Text requests in the full feature phase: SendTargets and the few renegotiable keys (RFC 7143 §6.4, Appendix C)."""

from collections.abc import Callable

from storage_model.errors import RemoteProtocolError
from storage_model.standards.iscsi_pdu import RESERVED_TAG, RejectReason, TextRequestPdu
from storage_model.standards.iscsi_text import (
    KEYS,
    MAX_PAIRS,
    NOT_UNDERSTOOD,
    REJECT,
    RESERVED_VALUES,
    Use,
    format_text,
    parse_in_range,
    parse_text,
)
from target.iscsi.events import Limits, TargetDescription
from target.iscsi.session import SessionParameters


class TextPhase:
    """The text negotiation of one connection, which joins continued (C bit) requests and splits long responses.

    Results take effect only when both sides have set the F bit. Starting a new negotiation before that discards the
    current one (§6.4).
    """

    def __init__(
        self,
        target: TargetDescription,
        local_address: str,
        parameters: SessionParameters,
        discovery: bool,
        limits: Limits,
        visible: Callable[[], bool] = lambda: True,
    ) -> None:
        self._target = target
        self._local_address = local_address
        self._parameters = parameters
        self._is_discovery = discovery
        self._limits = limits
        self._is_target_visible = visible
        self._itt = RESERVED_TAG
        self._text = b""
        self._request_count = 0
        self._response = b""
        self._is_responding = False
        self._seen: set[str] = set()  # all keys of the current negotiation
        self._declared_length: int | None = None
        self._last_ttt = 0

    def receive(self, request: TextRequestPdu) -> tuple[bool, bool, int, bytes]:
        """Process a Text Request and return the response's F bit, C bit, Target Transfer Tag and data.

        Raises RemoteProtocolError with a RejectReason.
        """
        if request.itt == RESERVED_TAG:  # reserved here for "no negotiation in progress"
            raise RemoteProtocolError("Text Request with a reserved ITT", RejectReason.INVALID_PDU_FIELD)

        # A request without a Target Transfer Tag starts a negotiation. Any other must echo both current tags.
        if request.ttt == RESERVED_TAG:
            self._begin(request.itt)
        elif request.itt != self._itt:
            raise RemoteProtocolError(
                "Text Request continues a negotiation that is not in progress", RejectReason.PROTOCOL_ERROR
            )
        elif request.ttt != self._last_ttt:
            raise RemoteProtocolError("Text Request with a wrong TTT", RejectReason.PROTOCOL_ERROR)

        if request.cont and request.final:
            raise self._abort_negotiation("Text Request with both the C and F bits set (§11.10.2)")

        if self._is_responding:  # the request fetches more of a long response
            if request.data:
                raise self._abort_negotiation("Text Request with new text before the response was fully fetched (§6.2)")
            return self._next_segment(request.final)

        self._text += bytes(request.data)
        self._request_count += 1  # empty requests count too
        if len(self._text) > self._limits.text_bytes or self._request_count > self._limits.text_requests:
            raise self._abort_negotiation("text negotiation exceeds the size or request limit")
        if request.cont:  # an empty response asks for the rest of the text
            return False, False, self._next_ttt(), b""

        self._response = format_text(self._negotiate_keys())
        self._is_responding = True
        return self._next_segment(request.final)

    def reset(self) -> None:
        """Discard the current negotiation, if any."""
        self._begin(RESERVED_TAG)

    def _begin(self, itt: int) -> None:
        """Discard the current negotiation and start one with ``itt``, or none if ``itt`` is the reserved tag."""
        self._itt = itt
        self._text = b""
        self._request_count = 0
        self._response = b""
        self._is_responding = False
        self._seen = set()
        self._declared_length = None

    def _abort_negotiation(self, reason: str) -> RemoteProtocolError:
        """Reset the negotiation, as a Reject requires (§6.4), and return the error to raise."""
        self.reset()
        return RemoteProtocolError(reason, RejectReason.PROTOCOL_ERROR)

    def _next_ttt(self) -> int:
        self._last_ttt = (self._last_ttt + 1) % RESERVED_TAG
        return self._last_ttt

    def _next_segment(self, final: bool) -> tuple[bool, bool, int, bytes]:
        """Return the F bit, C bit, Target Transfer Tag and data of the next Text Response.

        ``final`` is the request's F bit.
        """
        limit = self._parameters.initiator_max_recv_data_segment_length
        piece = self._response[:limit]
        self._response = self._response[limit:]
        if self._response:
            return False, True, self._next_ttt(), piece

        if not final:  # the initiator keeps the negotiation open (§6.4)
            self._text = b""
            self._request_count = 0
            self._is_responding = False
            return False, False, self._next_ttt(), piece

        # Both sides have set the F bit, so the results take effect.
        if self._declared_length is not None:
            self._parameters.initiator_max_recv_data_segment_length = self._declared_length
        self.reset()
        return True, False, RESERVED_TAG, piece

    def _negotiate_keys(self) -> list[tuple[str, str]]:
        try:
            pairs = parse_text(self._text)
        except RemoteProtocolError as error:
            raise self._abort_negotiation(str(error)) from None
        if not self._seen.isdisjoint(pairs) or len(self._seen) + len(pairs) > MAX_PAIRS:
            raise self._abort_negotiation("duplicate key or too many keys in one text negotiation (§6.4)")
        self._seen.update(pairs)

        answers: list[tuple[str, str]] = []
        for key, value in pairs.items():
            answers += self._negotiate_key(key, value)
        return answers

    def _negotiate_key(self, key: str, value: str) -> list[tuple[str, str]]:
        rule = KEYS.get(key)
        if rule is None:
            return [] if value in RESERVED_VALUES else [(key, NOT_UNDERSTOOD)]
        if Use.FULL_FEATURE not in rule.use:
            return [(key, REJECT)]
        if key == "SendTargets":
            return self._send_targets(value)
        if key == "MaxRecvDataSegmentLength":
            length = parse_in_range(key, value)
            if length is None:
                return [(key, REJECT)]
            self._declared_length = length
        return []

    def _send_targets(self, value: str) -> list[tuple[str, str]]:
        """Return the SendTargets reply (Appendix C), omitting a target that the initiator may not log in to.

        ``value`` is "All" (discovery sessions only), a target name, or empty for the target of this normal session.
        """
        if value == ("" if self._is_discovery else "All"):  # valid only in the other type of session
            return [("SendTargets", REJECT)]
        if value not in ("All", "") and value.lower() != self._target.iqn.lower():
            return []
        if not self._is_target_visible():
            return []

        portals = self._target.portals or ((self._local_address, self._target.tpgt),)
        return [
            ("TargetName", self._target.iqn),
            *(("TargetAddress", f"{address},{tag}") for address, tag in portals),
        ]
