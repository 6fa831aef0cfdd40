"""Tracking and rewriting of the key=value text in relayed Login and Text PDUs.

Pairs that need no change are forwarded byte for byte, so authentication passes through untouched.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

from storage_model.errors import RemoteProtocolError
from storage_model.protocol.pair_cdb import QUORUM_ONLY_LOGIN_KEY, SHIM_LOGIN_KEY, USER_LOGIN_KEY
from storage_model.standards.iscsi_codes import RejectReason
from storage_model.standards.iscsi_text import parse_in_range
from storage_model.volume import Buffer

MAX_RECV_DATA_SEGMENT_LENGTH = 1 << 20
_LOGIN_SEGMENT_LENGTH = 8192  # RFC 7143 §13.12: applies to both sides during login
_MAX_PAIRS_PER_PDU = 1024  # far more than an array accepts or sends

KEY_LIMITS = {
    # The relay maps connections one to one and does not support connection recovery (§13.2, §13.20).
    "MaxConnections": 1,
    "ErrorRecoveryLevel": 0,
    # An intercepted PDU is buffered until it is complete, so this bounds the relay's memory use (§13.12).
    "MaxRecvDataSegmentLength": MAX_RECV_DATA_SEGMENT_LENGTH,
}

type KeyValue = tuple[bytes, bytes]


def clamp_value(key: str, value: str) -> str:
    """Return the value of the login key ``key``, reduced to the maximum that the relay supports if it is higher."""
    cap = KEY_LIMITS.get(key)
    number = None if cap is None else parse_in_range(key, value)
    return value if cap is None or number is None or number <= cap else str(cap)


@dataclass(slots=True)
class TextStream:
    """The text stream of one direction. ``rewrite`` maps the complete pairs of one PDU to the pairs to forward.

    A pair may be split anywhere across two PDUs (RFC 7143 §6.2, C bit), so an incomplete pair is buffered.
    """

    rewrite: Callable[[list[KeyValue]], list[KeyValue]]
    _partial_pair: bytes = b""

    def reset(self) -> None:
        """Discard any incomplete pair, because a new negotiation begins."""
        self._partial_pair = b""

    def rewrite_segment(self, segment: Buffer, more_follows: bool, limit: int) -> bytes:
        """Return the rewritten data segment, at most ``limit`` bytes long.

        Raises RemoteProtocolError (reason: a RejectReason) if the text has too many pairs, or does not fit.
        """
        # Only whole pairs can be rewritten, so an unfinished one waits for the next PDU.
        text = self._partial_pair + bytes(segment)
        self._partial_pair = b""
        # A discovery session needs no secret, and rewriting the pairs of one long PDU would take most of a second.
        if text.count(b"\0") > _MAX_PAIRS_PER_PDU:
            raise RemoteProtocolError(f"more than {_MAX_PAIRS_PER_PDU} keys in one PDU", _TOO_LONG)

        if more_follows:
            whole, _, self._partial_pair = text.rpartition(b"\0")
            text = whole + b"\0" if whole else b""

        items = [item for item in text.split(b"\0") if item]
        if any(b"=" not in item for item in items):
            return text  # malformed: let the receiver reject it

        pairs = [item.partition(b"=")[::2] for item in items]
        rewritten = b"".join(_encode_pair(pair) for pair in self.rewrite(pairs))
        if text and text[-1] != 0:
            rewritten = rewritten[:-1]  # preserve a missing final NUL, for the receiver to handle

        # Rewriting can lengthen the text. The pairs that no longer fit move to the next PDU, if there is one.
        if len(rewritten) > limit and more_follows:
            cut = rewritten.rfind(b"\0", 0, limit) + 1
            self._partial_pair = rewritten[cut:] + self._partial_pair
            rewritten = rewritten[:cut]
        if len(rewritten) > limit or len(self._partial_pair) > limit:
            raise RemoteProtocolError("text is too long for its PDU after inserting the shim's address", _TOO_LONG)
        return rewritten


_TOO_LONG = RejectReason.INVALID_PDU_FIELD


def _encode_pair(pair: KeyValue) -> bytes:
    key, value = pair
    return key + b"=" + value + b"\0"


@dataclass(slots=True)
class LoginTracker:
    """The session parameters that the relay learns from both sides' text keys. Addresses are ``host:port``.

    A declared MaxRecvDataSegmentLength takes effect at :meth:`end_negotiation` (RFC 7143 §6.4).
    """

    own_address: str
    declared_name: str = ""
    """The shim's initiator name, if the array is to learn that this shim relays the session."""
    declared_user: str = ""
    """The value of ``USER_LOGIN_KEY``, if the login needs one."""
    is_quorum_only: bool = False
    """True if the login gets ``QUORUM_ONLY_LOGIN_KEY``."""
    array_address: str = ""
    initiator_name: str = ""
    target_name: str | None = None
    is_discovery: bool = False
    chap_user: str = ""
    redirected_to: str | None = None
    host_segment_limit: int = _LOGIN_SEGMENT_LENGTH
    array_segment_limit: int = _LOGIN_SEGMENT_LENGTH
    is_complete: bool = False
    """True once login has ended. Later text keys cannot change the host's identity or the digests."""
    _digests: dict[str, str] = field(default_factory=dict)
    _declared_limits: dict[bool, int] = field(default_factory=dict)  # key: True for the host, False for the array

    @property
    def header_digest(self) -> bool:
        return self._digests.get("HeaderDigest") == "CRC32C"

    @property
    def data_digest(self) -> bool:
        return self._digests.get("DataDigest") == "CRC32C"

    def rewrite_from_host(self, pairs: list[KeyValue]) -> list[KeyValue]:
        """Track and clamp the host's keys, and add the shim's name to the request that first names the host.

        A discovery session does not get the name, because it must have no vendor keys (RFC 7143 §13.22).
        """
        was_named = bool(self.initiator_name)
        forwarded = [self._track_and_clamp(pair, host=True) for pair in pairs]
        if self.declared_name and self.initiator_name and not was_named and not self.is_discovery:
            forwarded.append((SHIM_LOGIN_KEY.encode(), self.declared_name.encode()))
            if self.is_quorum_only:
                forwarded.append((QUORUM_ONLY_LOGIN_KEY.encode(), b"Yes"))
            if self.declared_user:
                forwarded.append((USER_LOGIN_KEY.encode(), self.declared_user.encode()))
        return forwarded

    def rewrite_from_array(self, pairs: list[KeyValue]) -> list[KeyValue]:
        """Track and clamp the array's keys, and replace each target's addresses by the shim's address.

        TargetAddress occurs in SendTargets responses and login redirects.
        """
        forwarded: list[KeyValue] = []
        target: list[bytes] = []  # the addresses of the current target
        for key, value in pairs:
            if key == b"TargetAddress":
                target.append(value)
                continue
            if key == QUORUM_ONLY_LOGIN_KEY.encode():  # NotUnderstood, from an array that then shows all volumes
                continue

            forwarded += self._rewrite_addresses(target)
            target = []
            forwarded.append(self._track_and_clamp((key, value), host=False))
        return forwarded + self._rewrite_addresses(target)

    def _track_and_clamp(self, pair: KeyValue, host: bool) -> KeyValue:
        """Process one key=value pair from the host or the array, and return the pair to forward.

        Values that the relay needs, such as names and digests, are recorded. A number above the relay's maximum is
        reduced.
        """
        try:
            key = pair[0].decode()
            value = pair[1].decode()
        except UnicodeDecodeError:
            return pair  # let the receiver reject it

        changed = clamp_value(key, value)
        match key:
            case "MaxRecvDataSegmentLength":
                self._track_segment_limit(changed, host)
            case _ if self.is_complete:
                pass  # the identity and the digests cannot change after the login
            case "InitiatorName" if host:
                self.initiator_name = value
            case "TargetName" if host:
                self.target_name = value
            case "SessionType" if host and value == "Discovery":
                self.is_discovery = True
            case "CHAP_N" if host:
                self.chap_user = value
            case "HeaderDigest" | "DataDigest":
                # The later value is the response to the offer, and so the negotiated result (§6.2.1).
                self._digests[key] = value

        return pair if changed == value else (pair[0], changed.encode())

    def _track_segment_limit(self, value: str, host: bool) -> None:
        limit = parse_in_range("MaxRecvDataSegmentLength", value)
        if limit is not None:
            self._declared_limits[host] = limit

    def begin_negotiation(self) -> None:
        """Start a text negotiation. Discard any MaxRecvDataSegmentLength declared in an earlier, unfinished one."""
        self._declared_limits.clear()

    def end_negotiation(self) -> None:
        self.host_segment_limit = self._declared_limits.get(True, self.host_segment_limit)
        self.array_segment_limit = self._declared_limits.get(False, self.array_segment_limit)
        self._declared_limits.clear()

    def _rewrite_addresses(self, addresses: list[bytes]) -> list[KeyValue]:
        """Replace a target's addresses by the shim's, with the portal group tag of the array portal in use."""
        if not addresses:
            return []
        self.redirected_to = addresses[0].partition(b",")[0].decode(errors="replace")
        wanted = self.array_address.encode()
        chosen = next((address for address in addresses if address.partition(b",")[0] == wanted), addresses[0])
        _, comma, group = chosen.partition(b",")
        return [(b"TargetAddress", self.own_address.encode() + comma + group)]
