"""The text of Login and Text PDUs on its way through the relay: read always, changed where a relay must.

A pair that needs no change keeps its bytes, so that authentication passes through untouched.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

from storage_model.errors import RemoteProtocolError
from storage_model.standards.iscsi_codes import RejectReason
from storage_model.standards.iscsi_text import parse_in_range
from storage_model.volume import Buffer

MAX_RECV_DATA_SEGMENT_LENGTH = 1 << 20
_LOGIN_SEGMENT_LENGTH = 8192  # RFC 7143 §13.12: holds for both sides as long as login lasts

KEY_LIMITS = {
    # One connection of the host is one connection to the array, and a relay recovers no connection (§13.2, §13.20).
    "MaxConnections": 1,
    "ErrorRecoveryLevel": 0,
    # A PDU that the relay takes out is relayed when it is whole: this bounds what it can be made to hold (§13.12).
    "MaxRecvDataSegmentLength": MAX_RECV_DATA_SEGMENT_LENGTH,
}

KeyValue = tuple[bytes, bytes]


def clamp_value(key: str, value: str) -> str:
    """``value``, or what a relay can honour when that is less."""
    cap = KEY_LIMITS.get(key)
    number = None if cap is None else parse_in_range(key, value)
    return value if cap is None or number is None or number <= cap else str(cap)


@dataclass(slots=True)
class TextStream:
    """One direction's text. ``rewrite`` gets the whole pairs of one PDU and answers those that go on.

    A pair may be cut anywhere between two PDUs (RFC 7143 §6.2, C bit): its beginning waits here for its end.
    """

    rewrite: Callable[[list[KeyValue]], list[KeyValue]]
    _partial_pair: bytes = b""

    def reset(self) -> None:
        """Another negotiation: the pair that the last one broke off in has no end."""
        self._partial_pair = b""

    def rewrite_segment(self, segment: Buffer, more_follows: bool, limit: int) -> bytes:
        """The segment to relay instead of ``segment``, at most ``limit`` bytes.

        Raises RemoteProtocolError (reason: a RejectReason) when it does not fit any more.
        """
        text = self._partial_pair + bytes(segment)
        self._partial_pair = b""
        if more_follows:
            whole, _, self._partial_pair = text.rpartition(b"\0")
            text = whole + b"\0" if whole else b""
        items = [item for item in text.split(b"\0") if item]
        if any(b"=" not in item for item in items):
            return text  # malformed, for the receiver to refuse
        rewritten = b"".join(_encode_pair(pair) for pair in self.rewrite([item.partition(b"=")[::2] for item in items]))
        if text and text[-1] != 0:
            rewritten = rewritten[:-1]  # a missing last NUL, too, is the receiver's to judge
        if len(rewritten) > limit and more_follows:
            cut = rewritten.rfind(b"\0", 0, limit) + 1
            rewritten, self._partial_pair = rewritten[:cut], rewritten[cut:] + self._partial_pair
        if len(rewritten) > limit or len(self._partial_pair) > limit:
            raise RemoteProtocolError("a text does not fit its PDU with the shim's address in it", _TOO_LONG)
        return rewritten


_TOO_LONG = RejectReason.INVALID_PDU_FIELD


def _encode_pair(pair: KeyValue) -> bytes:
    key, value = pair
    return key + b"=" + value + b"\0"


@dataclass(slots=True)
class LoginTracker:
    """What the relay learns from the texts of both sides. Addresses are ``host:port``.

    A segment limit that a side declares is in force from :meth:`end_negotiation` on (RFC 7143 §6.4).
    """

    own_address: str
    array_address: str = ""
    initiator_name: str = ""
    target_name: str | None = None
    is_discovery: bool = False
    chap_user: str = ""
    redirected_to: str | None = None
    host_segment_limit: int = _LOGIN_SEGMENT_LENGTH
    array_segment_limit: int = _LOGIN_SEGMENT_LENGTH
    is_complete: bool = False
    """The login has ended: who the host is and which digests hold cannot change any more, whatever a text says."""
    _digests: dict[str, str] = field(default_factory=dict)
    _declared_limits: dict[bool, int] = field(default_factory=dict)  # by whether it is the host's

    @property
    def header_digest(self) -> bool:
        return self._digests.get("HeaderDigest") == "CRC32C"

    @property
    def data_digest(self) -> bool:
        return self._digests.get("DataDigest") == "CRC32C"

    def rewrite_from_host(self, pairs: list[KeyValue]) -> list[KeyValue]:
        return [self._track_and_clamp(pair, host=True) for pair in pairs]

    def rewrite_from_array(self, pairs: list[KeyValue]) -> list[KeyValue]:
        """Also makes every TargetAddress the shim's, once for each target (SendTargets answers, redirections)."""
        kept: list[KeyValue] = []
        target: list[bytes] = []  # the addresses of the target named last
        for key, value in pairs:
            if key == b"TargetAddress":
                target.append(value)
                continue
            kept += self._rewrite_addresses(target)
            target = []
            kept.append(self._track_and_clamp((key, value), host=False))
        return kept + self._rewrite_addresses(target)

    def _track_and_clamp(self, pair: KeyValue, host: bool) -> KeyValue:
        """Notes the pair, and caps it."""
        try:
            key, value = pair[0].decode(), pair[1].decode()
        except UnicodeDecodeError:
            return pair  # for the receiver to refuse
        changed = clamp_value(key, value)
        match key:
            case "MaxRecvDataSegmentLength":
                self._track_segment_limit(changed, host)
            case _ if self.is_complete:
                pass
            case "InitiatorName" if host:
                self.initiator_name = value
            case "TargetName" if host:
                self.target_name = value
            case "SessionType" if host:
                self.is_discovery = value == "Discovery"
            case "CHAP_N" if host:
                self.chap_user = value
            case "HeaderDigest" | "DataDigest":
                # The side that spoke last has answered the other's offer, and its answer is the outcome (§6.2.1).
                self._digests[key] = value
        return pair if changed == value else (pair[0], changed.encode())

    def _track_segment_limit(self, value: str, host: bool) -> None:
        limit = parse_in_range("MaxRecvDataSegmentLength", value)
        if limit is not None:
            self._declared_limits[host] = limit

    def begin_negotiation(self) -> None:
        """What was declared in one that did not end has never been in force."""
        self._declared_limits.clear()

    def end_negotiation(self) -> None:
        self.host_segment_limit = self._declared_limits.get(True, self.host_segment_limit)
        self.array_segment_limit = self._declared_limits.get(False, self.array_segment_limit)
        self._declared_limits.clear()

    def _rewrite_addresses(self, addresses: list[bytes]) -> list[KeyValue]:
        """One address for a target's several: the shim's, with the portal group of the portal that the shim dials."""
        if not addresses:
            return []
        self.redirected_to = addresses[0].partition(b",")[0].decode(errors="replace")
        wanted = self.array_address.encode()
        chosen = next((address for address in addresses if address.partition(b",")[0] == wanted), addresses[0])
        _, comma, group = chosen.partition(b",")
        return [(b"TargetAddress", self.own_address.encode() + comma + group)]
