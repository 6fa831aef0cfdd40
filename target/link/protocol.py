"""The remote-copy link as a sans-IO machine, the same at both ends.

Frames in, events out. The machine knows the handshake (who is at the other end, which version, which pairs, and the
proof of a common key), keeps the link alive and says when it is dead; what a frame means for a pair is not its
business.
"""

import hmac
import re
from collections.abc import Iterable
from dataclasses import dataclass

from storage_model.errors import RemoteProtocolError
from storage_model.options.secret import Secret
from storage_model.pair.timeouts import (
    PEER_TIMEOUT_SECONDS,
    PING_INTERVAL_SECONDS,
    STRETCHED_PEER_TIMEOUT_SECONDS,
    STRETCHED_PING_INTERVAL_SECONDS,
)
from storage_model.protocol.hello_frames import FEATURES, KEY_FEATURE, MAX_HELLO_LENGTH, STRETCHED_FEATURE, Hello
from storage_model.protocol.link_frames import (
    MAX_PAYLOAD_LENGTH,
    Frame,
    FrameMac,
    FrameStream,
    FrameType,
    answers_frame,
    decode_numbers,
)
from storage_model.volume import Buffer
from target.link.authentication import ConnectionKeys, derive_connection_keys

_MAX_REASON_LENGTH = 300
_FAST_PATH_FRAMES = (FrameType.WRITE, FrameType.WRITES, FrameType.FORWARDED, FrameType.FORWARD_WRITES, FrameType.ANSWER)
_NONCE = re.compile("[0-9a-f]{64}")


@dataclass(frozen=True, slots=True)
class LinkOpened:
    """The peer is the one we were told to expect; its offers are in ``hello``."""

    hello: Hello


@dataclass(slots=True)  # not frozen, which would cost more than the rest of an event
class RequestsDone:
    """These are answered with DONE, which is all."""

    requests: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class LinkFailed:
    """The link is of no use any more; ``reason`` is a sentence for the log. Send what is left, then hang up."""

    reason: str


LinkEvent = LinkOpened | Frame | RequestsDone | LinkFailed
"""A frame is one for a pair, or the answer to a request."""


class LinkProtocol:
    """One connection's life; ``hello`` is what this side says of itself, ``now`` the time of the connection.

    ``get_peer_identity`` is the identity of the array that this one shares pairs with; None while there are none. With a
    ``key``, ``hello`` needs a nonce, and the peer must have the same key. ``channel_binding`` names the encrypted channel below
    to both ends; with one (set it before the first byte comes in), frames need no tags of their own.
    """

    def __init__(self, hello: Hello, now: float, known_peer: str | None = None, key: Secret | None = None) -> None:
        assert (KEY_FEATURE in hello.required) == bool(hello.nonce) == (key is not None)
        self.channel_binding = b""
        self.version = 0
        self._hello = hello
        self._peer_identity = known_peer
        self._key = key
        self._keys: ConnectionKeys | None = None
        self._peer: Hello | None = None
        self._stream = FrameStream(MAX_HELLO_LENGTH, ahead=False)
        self._send_mac: FrameMac | None = None
        first = hello.to_frame()
        self._hello_payload = bytes(first.payload)
        self._outgoing: list[Buffer] = first.encode()
        self._pending_acks: list[int] = []  # requests of the peer, whose answers leave together, behind what is queued
        self._has_sent_hello = False
        self._is_established = False
        self._has_failed = False
        self._last_received = now
        self._last_sent = now

    @property
    def _ping_interval(self) -> float:
        return STRETCHED_PING_INTERVAL_SECONDS if STRETCHED_FEATURE in self._hello.required else PING_INTERVAL_SECONDS

    @property
    def _peer_timeout(self) -> float:
        return STRETCHED_PEER_TIMEOUT_SECONDS if STRETCHED_FEATURE in self._hello.required else PEER_TIMEOUT_SECONDS

    @property
    def _is_dialer(self) -> bool:
        return self._hello.serial < self._hello.peer_serial

    def receive_data(self, data: Buffer, now: float) -> list[LinkEvent]:
        """Bytes have come in; nothing that comes of them refers to ``data``."""
        return self._receive(self._stream.frames(data), now)

    def payload_buffer(self) -> memoryview | None:
        """Where the rest of a long payload belongs, if there is one; tell :meth:`received_there` what has come."""
        return None if self._has_failed else self._stream.payload_buffer()

    def payload_received(self, count: int, now: float) -> list[LinkEvent]:
        """``count`` bytes were received into what :meth:`receive_space` has just answered."""
        return self._receive(self._stream.payload_received(count), now)

    def _receive(self, frames: Iterable[Frame], now: float) -> list[LinkEvent]:
        if self._has_failed:
            return []
        events: list[LinkEvent] = []
        try:
            for frame in frames:
                if frame.type in _FAST_PATH_FRAMES and self._is_established:
                    events.append(frame)
                    continue
                events += self._receive_frame(frame)
                if self._has_failed:
                    return events
        except RemoteProtocolError as error:
            return [self._fail(str(error))]
        if self._is_established:
            self._last_received = now  # before that the time runs on: whoever drips bytes keeps no connection
        return events

    def _receive_frame(self, frame: Frame) -> list[LinkEvent]:
        if frame.type is FrameType.REFUSED:
            self._has_failed = True
            reason = bytes(frame.payload[: 4 * _MAX_REASON_LENGTH]).decode(errors="replace")
            return [LinkFailed("the other array refuses the link: " + _sanitize_reason(reason))]
        if self._peer is None:
            return self._receive_hello(frame)
        if not self._is_established:
            return self._receive_authenticate(frame, self._peer)
        if frame.type in (FrameType.HELLO, FrameType.AUTHENTICATE):
            raise RemoteProtocolError(f"a second {frame.type.name}", 0)
        if frame.type is FrameType.ANSWERS:
            return [RequestsDone(decode_numbers(frame))]
        return [] if frame.type is FrameType.PING and not frame.request else [frame]

    def _receive_hello(self, frame: Frame) -> list[LinkEvent]:
        if frame.type is not FrameType.HELLO:
            raise RemoteProtocolError(f"{frame.type.name} before HELLO", 0)
        peer = Hello.decode(frame.payload)
        self._check_identity(peer)
        self._check_features(peer)
        self._peer = peer
        if self._key is None:
            return [self._open(peer)]
        payloads = self._hello_payload, bytes(frame.payload)
        self._keys = derive_connection_keys(
            self._key, *payloads, dials=self._is_dialer, version=self.version, binding=self.channel_binding
        )
        if self._is_dialer:  # first: who has not proved itself learns nothing about the key from the array that listens
            self._send_authenticate(self._keys)
        return []

    def _check_identity(self, peer: Hello) -> None:
        if peer.serial != self._hello.peer_serial:
            raise RemoteProtocolError(
                f"array {peer.serial} is at the other end, but array {self._hello.peer_serial} is the configured peer",
                0,
            )
        if peer.peer_serial != self._hello.serial:
            raise RemoteProtocolError(
                f"array {peer.serial} expects array {peer.peer_serial}, this is array {self._hello.serial}",
                0,
            )
        if self._peer_identity not in (None, peer.identity):
            # Its votes are gone, or were never its own: with it, an epoch could be decided twice.
            raise RemoteProtocolError(
                f"array {peer.serial} is not the one that array {self._hello.serial} shares pairs with: its state"
                " directory was lost or replaced, or a second array has its serial number. If it was lost, delete the"
                " pairs here (pairctl delete --force) and create them anew",
                0,
            )

    def _check_features(self, peer: Hello) -> None:
        ours = self._hello.versions
        common = set(peer.versions) & set(ours)
        if not common:
            raise RemoteProtocolError(f"no common version: the peer speaks {peer.versions}, this array {ours}", 0)
        self.version = max(common)
        unknown = sorted(set(peer.required) - FEATURES)
        if unknown:
            raise RemoteProtocolError(f"array {peer.serial} requires what this array does not know: {unknown}", 0)
        if (KEY_FEATURE in peer.required) != (self._key is not None):
            has, has_not = (peer, self._hello) if self._key is None else (self._hello, peer)
            raise RemoteProtocolError(f"array {has.serial} has a link key, array {has_not.serial} has none", 0)
        if self._key is not None and (not _NONCE.fullmatch(peer.nonce) or peer.nonce == self._hello.nonce):
            raise RemoteProtocolError("the nonce in HELLO is not 32 fresh bytes", 0)

    def _receive_authenticate(self, frame: Frame, peer: Hello) -> list[LinkEvent]:
        assert self._keys is not None
        if frame.type is not FrameType.AUTHENTICATE:
            raise RemoteProtocolError(f"{frame.type.name} before AUTHENTICATE", 0)
        if not hmac.compare_digest(self._keys.expected_proof, bytes(frame.payload)):
            raise RemoteProtocolError(
                f"array {peer.serial} does not prove that it has the key of array {self._hello.serial}", 0
            )
        if not self.channel_binding:
            self._stream.mac = FrameMac(self._keys.receive_key)
        if not self._is_dialer:
            self._send_authenticate(self._keys)
        return [self._open(peer)]

    def _send_authenticate(self, keys: ConnectionKeys) -> None:
        self.send(Frame(FrameType.AUTHENTICATE, payload=keys.proof))
        if not self.channel_binding:
            self._send_mac = FrameMac(keys.send_key)

    def _open(self, peer: Hello) -> LinkOpened:
        self._is_established = True
        self._stream.max_payload_length = MAX_PAYLOAD_LENGTH
        self._stream.can_preallocate = True  # a stranger gets no memory for what it only announces
        return LinkOpened(peer)

    def send(self, frame: Frame) -> None:
        """Queue a frame; it leaves with the next :meth:`data_to_send`."""
        if self._pending_acks:
            self._flush_acks()
        parts = frame.encode()
        if self._send_mac is not None:
            parts.append(self._send_mac.next_tag(parts[0], parts[1] if len(parts) > 1 else b""))
        self._outgoing += parts

    def acknowledge(self, request: int) -> None:
        """Queue the answer DONE, with nothing else to say, to a request."""
        self._pending_acks.append(request)

    def _flush_acks(self) -> None:
        done, self._pending_acks = self._pending_acks, []
        self.send(answers_frame(done))

    def reject(self, reason: str) -> None:
        """Queue the reason as the last frame. To a HELLO before it, the peer would open the link, only to lose it."""
        if not self._has_sent_hello:
            self._outgoing.clear()
        self.send(Frame(FrameType.REFUSED, payload=_sanitize_reason(reason).encode()))

    def data_to_send(self, now: float) -> list[Buffer]:
        """Everything queued, in order."""
        if self._pending_acks:
            self._flush_acks()
        outgoing, self._outgoing = self._outgoing, []
        if outgoing:
            self._has_sent_hello = True
            self._last_sent = now
        return outgoing

    def next_deadline(self) -> float | None:
        """When :meth:`handle_deadline` wants to be called."""
        if self._has_failed:
            return None
        silence = self._last_received + self._peer_timeout
        return min(self._last_sent + self._ping_interval, silence) if self._is_established else silence

    def handle_deadline(self, now: float) -> list[LinkEvent]:
        """Time has passed: ping, or give the peer up."""
        if self._has_failed:
            return []
        limit = self._peer_timeout
        if now >= self._last_received + limit:
            missing = "no HELLO" if self._peer is None else "no AUTHENTICATE"
            what = "nothing heard from the other array" if self._is_established else f"{missing} from the other end"
            return [self._fail(f"{what} for {limit:g} s")]
        kind, request, length = self._stream.partial_frame()
        requested = self._is_established and request and kind is not FrameType.ANSWER
        if requested:
            self.send(Frame(FrameType.PING, request=request, length_bytes=length))
        elif self._is_established and now >= self._last_sent + self._ping_interval:
            self.send(Frame(FrameType.PING))
        return []

    def answer_progress(self) -> tuple[int, int]:
        """The request whose answer is being received, and how much of that has come; 0 and 0 if none is."""
        kind, request, length = self._stream.partial_frame()
        return (request, length) if kind is FrameType.ANSWER else (0, 0)

    def _fail(self, reason: str) -> LinkFailed:
        self._has_failed = True
        self.reject(reason)
        return LinkFailed(_sanitize_reason(reason))


def _sanitize_reason(reason: str) -> str:
    """One line of bounded length, whatever of it the peer has chosen."""
    return "".join(char if char.isprintable() else "?" for char in reason[:_MAX_REASON_LENGTH])
