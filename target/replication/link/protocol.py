"""Sans-IO state machine of the replication link, identical at both ends.

It performs the handshake (peer identity, protocol version, advertised pairs), sends keepalive PINGs and detects a
dead peer. It passes pair-related frames on without interpreting them. Authentication is the job of TLS (``tls``), which
runs below it.
"""

from dataclasses import dataclass, replace

from storage_model.errors import RemoteProtocolError
from storage_model.pair.timeouts import (
    FAILOVER_PEER_TIMEOUT_SECONDS,
    FAILOVER_PING_INTERVAL_SECONDS,
    PEER_TIMEOUT_SECONDS,
    PING_INTERVAL_SECONDS,
)
from storage_model.protocol.hello_frames import (
    ACTIVE_ACTIVE_FEATURE,
    FEATURES,
    MAX_HELLO_LENGTH,
    Hello,
    negotiate_version,
    read_release,
)
from storage_model.protocol.link_frames import (
    MAX_PAYLOAD_LENGTH,
    Frame,
    FrameStream,
    FrameType,
    answers_frame,
    decode_numbers,
)
from storage_model.quoting import shorten
from storage_model.release import Release
from storage_model.site_names import SiteNames
from storage_model.volume import Buffer

_MAX_REASON_LENGTH = 300
_MIN_HELLO_BYTES = 32 << 10
"""HELLO is padded to this length, so that the link does not come up on a path that drops full-size packets."""
STOPPED_REASON = "the array has stopped"
"""The payload of the REFUSED frame that ends a clean stop. It is part of the protocol."""
_OWN_FRAMES = frozenset((FrameType.HELLO, FrameType.ACCEPT, FrameType.REFUSED, FrameType.PING, FrameType.ANSWERS))
"""The frames that this module interprets after the handshake."""


@dataclass(frozen=True, slots=True)
class LinkOpened:
    """Event: both arrays have accepted each other's HELLO. ``hello`` is the peer's HELLO."""

    hello: Hello


@dataclass(frozen=True, slots=True)
class LinkFailed:
    """Event: the link has failed. Send the remaining data, then close. ``reason`` is one line for the log."""

    reason: str
    peer: Hello | None = None
    """The peer's HELLO, if either array refuses the identity of the other."""


type LinkEvent = LinkOpened | Frame | LinkFailed
"""An event from ``LinkProtocol``. A ``Frame`` is a request, answer or notification for the caller to handle."""


class LinkProtocol:
    """The protocol state of one connection. ``hello`` is the local HELLO and ``now`` the connect time in seconds.

    ``peer_identity`` is the identity that the peer must present, or None if no pairs are shared yet.
    """

    def __init__(
        self, hello: Hello, now: float, peer_identity: str | None = None, sites: SiteNames | None = None
    ) -> None:
        self.version = 0
        self.peer_release: Release | None = None
        """The release in the peer's HELLO, even if the handshake has failed."""
        self._sites = sites or SiteNames()
        self.has_auto_failover = ACTIVE_ACTIVE_FEATURE in hello.required_features
        """Selects the shorter timeouts. A reload can change it."""
        self._hello = hello = replace(hello, peer_identity=peer_identity)
        self._peer: Hello | None = None
        self._stream = FrameStream(MAX_HELLO_LENGTH, can_preallocate=False)
        self.payload_buffer = self._stream.payload_buffer
        self.payload_received = self._stream.payload_received
        """The ``FrameStream`` methods that receive a large payload in place. :meth:`receive_data` must follow them."""
        # Pad the HELLO, so that the link does not come up on a path that drops full-size packets.
        first = hello.to_frame()
        first.payload = bytes(first.payload).ljust(_MIN_HELLO_BYTES)
        self._outgoing: list[Buffer] = first.encode()
        self._pending_acks: list[int] = []  # IDs of peer requests to answer with DONE in one frame
        self._has_sent_hello = False
        self._is_established = False
        self._has_failed = False
        self.has_peer_stopped = False
        """True once the peer has reported its clean stop."""
        self._last_received = now
        self._last_sent = now

    @property
    def _ping_interval(self) -> float:
        return FAILOVER_PING_INTERVAL_SECONDS if self.has_auto_failover else PING_INTERVAL_SECONDS

    @property
    def _peer_timeout(self) -> float:
        return FAILOVER_PEER_TIMEOUT_SECONDS if self.has_auto_failover else PEER_TIMEOUT_SECONDS

    def receive_data(self, data: Buffer, now: float) -> list[LinkEvent]:
        """Process received bytes and return the resulting events, which keep no reference to ``data``."""
        if self._has_failed:
            return []

        events: list[LinkEvent] = []
        try:
            for frame in self._stream.frames(data):
                if self._is_established and frame.type not in _OWN_FRAMES:
                    events.append(frame)
                    continue
                events += self._receive_frame(frame)
                if self._has_failed:
                    return events
        except RemoteProtocolError as error:
            return [self._fail(str(error))]

        if self._is_established:
            self._last_received = now  # not during the handshake, which a slow sender must not be able to prolong
        return events

    def _receive_frame(self, frame: Frame) -> list[LinkEvent]:
        """Handle a frame of the handshake (HELLO, then ACCEPT), or a later one that the link interprets itself."""
        if frame.type is FrameType.REFUSED:
            self._has_failed = True
            reason = bytes(frame.payload[: 4 * _MAX_REASON_LENGTH]).decode(errors="replace")
            if reason == STOPPED_REASON and self._is_established:
                self.has_peer_stopped = True
                return [LinkFailed(f"{self._sites.peer} has stopped")]
            return [self._refused_by_peer(sanitize_reason(reason))]

        if self._peer is None:
            return self._receive_hello(frame)
        if not self._is_established:
            if frame.type is not FrameType.ACCEPT:
                raise RemoteProtocolError(f"{frame.type.name} before ACCEPT", 0)
            return [self._open(self._peer)]

        if frame.type in (FrameType.HELLO, FrameType.ACCEPT):
            raise RemoteProtocolError(f"a second {frame.type.name} after the handshake", 0)
        if frame.type is FrameType.ANSWERS:
            return [Frame(FrameType.ANSWER, request=request) for request in decode_numbers(frame)]
        return [frame] if frame.request else []  # a PING that reports progress, or only a keepalive

    def _receive_hello(self, frame: Frame) -> list[LinkEvent]:
        if frame.type is not FrameType.HELLO:
            raise RemoteProtocolError(f"{frame.type.name} before HELLO", 0)
        self.peer_release = read_release(frame.payload, self._hello.peer_serial)
        peer = Hello.decode(frame.payload)
        self._check_identity(peer)
        self._check_features(peer)
        self._peer = peer
        self.send(Frame(FrameType.ACCEPT))
        return []

    def _check_identity(self, peer: Hello) -> None:
        name = self._sites.of
        if peer.serial != self._hello.peer_serial:
            raise RemoteProtocolError(
                f"{name(peer.serial)} is at the other end, but {name(self._hello.peer_serial)} is the configured peer",
                0,
            )
        if peer.peer_serial != self._hello.serial:
            raise RemoteProtocolError(
                f"{name(peer.serial)} expects {name(peer.peer_serial)}, this is {name(self._hello.serial)}",
                0,
            )

    def _check_features(self, peer: Hello) -> None:
        self.version = negotiate_version(self._hello.versions, peer.versions)
        unknown = sorted(set(peer.required_features) - FEATURES)
        if unknown:
            raise RemoteProtocolError(
                f"{self._sites.of(peer.serial)} requires features that this array does not support: {unknown}", 0
            )

    def _open(self, peer: Hello) -> LinkOpened | LinkFailed:
        """Complete the handshake, unless one array is not the one that the other shares pairs with.

        Such an array lacks the votes that the original one persisted, so an epoch could be committed twice. It is
        refused only after both HELLOs have arrived, so that it learns the peer's list of pairs.
        """
        for refusing, refused in ((self._hello, peer), (peer, self._hello)):
            if not refusing.accepts(refused):
                self._has_sent_hello = True  # do not discard it
                reason = self._fail(_describe_refusal(refusing, refused, self._sites)).reason
                return self._refused_by_peer(reason, peer) if refusing is peer else LinkFailed(reason, peer)

        self._is_established = True
        self._stream.max_payload_length = MAX_PAYLOAD_LENGTH
        self._stream.can_preallocate = True  # before the handshake, an announced length allocates no memory
        return LinkOpened(peer)

    def send(self, frame: Frame) -> None:
        """Queue a frame for the next :meth:`data_to_send`."""
        if self._pending_acks:
            self._flush_acks()
        self._outgoing += frame.encode()

    def acknowledge(self, request: int) -> None:
        """Queue a DONE answer without payload. Consecutive ones are combined into one ANSWERS frame."""
        self._pending_acks.append(request)

    def _flush_acks(self) -> None:
        done = self._pending_acks
        self._pending_acks = []
        self._outgoing += answers_frame(done).encode()

    def reject(self, reason: str) -> None:
        """Queue a REFUSED frame with the ``reason`` why this array is about to disconnect.

        A HELLO that has not been sent yet is discarded. Otherwise the peer would report the link as up, only to lose
        it.
        """
        if not self._has_sent_hello:
            self._outgoing.clear()
        self.send(Frame(FrameType.REFUSED, payload=sanitize_reason(reason).encode()))

    def data_to_send(self, now: float) -> list[Buffer]:
        """Remove and return all queued buffers, in order."""
        if self._pending_acks:
            self._flush_acks()
        outgoing = self._outgoing
        self._outgoing = []
        if outgoing:
            self._has_sent_hello = True
            self._last_sent = now
        return outgoing

    def next_deadline(self) -> float | None:
        """Return the time at which :meth:`handle_deadline` is due, or None if the link has failed."""
        if self._has_failed:
            return None
        peer_deadline = self._last_received + self._peer_timeout
        return min(self._last_sent + self._ping_interval, peer_deadline) if self._is_established else peer_deadline

    def handle_deadline(self, now: float) -> list[LinkEvent]:
        """Fail the link if the peer has timed out. Otherwise send a keepalive or progress PING if one is due."""
        if self._has_failed:
            return []

        limit = self._peer_timeout
        if now >= self._last_received + limit:
            missing = "no HELLO" if self._peer is None else "no ACCEPT"
            peer = self._sites.peer
            cause = f"no data received from {peer}" if self._is_established else f"{missing} from the other end"
            hint = "" if self._is_established else f"; if {peer} is running, check the MTU of the network"
            return [self._fail(f"{cause} for {limit:g} s{hint}")]

        # Report the progress of a request that is still arriving, so that the peer restarts its timeout.
        kind, request, length = self._stream.partial_frame()
        is_request_arriving = self._is_established and request and kind is not FrameType.ANSWER
        if is_request_arriving:
            self.send(Frame(FrameType.PING, request=request, length_bytes=length))
        elif self._is_established and now >= self._last_sent + self._ping_interval:
            self.send(Frame(FrameType.PING))
        return []

    def answer_progress(self) -> tuple[int, int]:
        """Return (request ID, bytes received) of a partially received ANSWER, or (0, 0) if there is none."""
        kind, request, length = self._stream.partial_frame()
        return (request, length) if kind is FrameType.ANSWER else (0, 0)

    def _fail(self, reason: str) -> LinkFailed:
        self._has_failed = True
        self.reject(reason)
        return LinkFailed(sanitize_reason(reason))

    def _refused_by_peer(self, reason: str, hello: Hello | None = None) -> LinkFailed:
        return LinkFailed(f"{self._sites.peer} refuses the link: {reason}", hello)


def _describe_refusal(refusing: Hello, refused: Hello, sites: SiteNames) -> str:
    """Return the reason why the sender of ``refusing`` does not accept the identity of the sender of ``refused``."""
    problem = f"{sites.of(refused.serial)} is not the one that {sites.of(refusing.serial)} shares pairs with"
    if refused.identity in refusing.retired_peers:
        return f"{problem}: it was replaced. Stop it, or start it with an empty state directory"
    if not refused.is_blank:
        return f"{problem}: it has other pair records. Stop it, or start it with an empty state directory"
    return (
        f"{problem}: its state directory was lost or replaced, or a second array has its serial number. If it was lost,"
        f" run the resync command that pairvol status shows at {sites.of(refusing.serial)}"
    )


def sanitize_reason(reason: str) -> str:
    """Shorten and escape ``reason``, because it may contain text from the peer."""
    return shorten(reason, _MAX_REASON_LENGTH)
