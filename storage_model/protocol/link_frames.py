"""The remote-copy link's wire format, version 1.

Every frame is a 36-byte header and a payload. Header, big-endian: type, flags (1 byte each), pair (2: the receiver's
LDEV number), request (4: names a request and its answer), epoch (4), offset (8) and length (4) in bytes of volume,
payload length (4), CRC32C of the payload (4), CRC32C of the header before it (4).

The first frame either way is HELLO (see ``hello_frames``). Where the arrays share a key each side's second frame is
AUTHENTICATE, of the array that dials first; without TLS, every frame behind it ends with a tag (:class:`FrameMac`).

After that frames flow both ways; requests are answered out of order. A peer that sends anything else is cut off, and
the reason goes to the log of both.
"""

import hmac
import json
import struct
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from enum import IntEnum, IntFlag
from typing import Any

import crc32c

from storage_model.errors import RemoteProtocolError
from storage_model.volume import Buffer

_HEADER = struct.Struct("!BBHIIQIII")
_HEADER_PREFIX = struct.Struct("!BBHI")
_CRC_LENGTH = 4
_EXTENT = struct.Struct("!QI")
HEADER_LENGTH = _HEADER.size + _CRC_LENGTH
MAX_PAYLOAD_LENGTH = (32 << 20) + 4096
"""Bounds what a peer can make this side hold: the largest host write, and what is said of it; a vote and a 4 TiB
volume's bitmap take less."""
MAX_READ_LENGTH = 1 << 20
"""No READ asks for more."""
TAG_LENGTH = 16
MAX_WRITES_PER_FRAME = 256
"""No WRITES has more."""
_LARGE_PAYLOAD_BYTES = 16 << 10
"""So much of a frame has not come yet: the rest of its payload is worth a receive of its own."""
_MIN_DIRECT_RECEIVE_BYTES = 4096
"""Less than this of a payload is received together with what follows it."""


class FrameType(IntEnum):
    """What a frame asks or answers."""

    HELLO = 1
    PING = 2
    """Tells that the sender lives. Over a slow link ``request`` is the one that it is receiving, and ``length`` how
    much of it has come: neither that nor what is behind it can have been answered. Both 0: nothing is coming."""
    REFUSED = 3
    """The last frame before the sender hangs up; the payload is its reason."""
    AUTHENTICATE = 4
    """The payload proves that the sender has the common key."""
    WRITE = 16
    READ = 17
    """With :attr:`WriteFlag.ZEROS` a hole may be answered by no payload."""
    FLUSH = 18
    REQUEST = 19
    """A pair-control request for one pair, or for those of its group, to the array that serialises them; ``pair`` is
    the one that it was addressed to. Payload: see ``ballot_frames``."""
    PROPOSE = 20
    """The next epochs of one or several pairs, as one; ``pair`` is any of them. Payload: see ``ballot_frames``."""
    STATE = 21
    """The P-VOL's array tells the state of the pair inside the epoch (``length`` is the PairState); ``flags``:
    :class:`StateFlag`."""
    PAIR_STATUS = 22
    """Either array tells what it knows of the pair when the link comes up; payload: the epoch decided, the differing
    regions, and the ReservationEntry in force; ``flags``: :class:`PeerStatusFlag`."""
    READY = 23
    """May the receiver's volume become half of a pair? Asked before the vote, which cannot be taken back; ``flags``:
    :class:`ReadyFlag`."""
    DIGEST = 24
    """Asks for the BLAKE2b digests of a range, 16 bytes for each of its regions."""
    RESERVE_OUT = 27
    """A PERSISTENT RESERVE OUT, or a RESERVE, for the array that serialises the pair; payload: ReservationOrder."""
    RESERVATION = 28
    """Asks for a vote; payload: ReservationProposal."""
    ABORTED = 29
    """Answered when the commands that RESERVATION frames aborted have ended."""
    WRITES = 30
    """Several at once: ``length`` says how many; the payload has offset and length of each (8 and 4 bytes), then the
    data."""
    PORT_GROUPS = 31
    """A notice of the array, not of a pair: its target port groups, as REPORT TARGET PORT GROUPS tells them (SPC-4
    6.37)."""
    ANSWER = 32
    """``flags`` is an :class:`Answer`; READ answers with data, PROPOSE with the voter's differing regions."""
    ANSWERS = 33
    """The requests whose numbers the payload has, 4 bytes each, are DONE, with nothing else to say of them."""
    GENERATION = 34
    """A notice of the array: ``epoch`` is its new state count (``storage_model.pair.generation``); with flag 1 it asks the
    receiver to count on as well."""
    PAIRS = 35
    """A notice of the array: its pairs are others than its HELLO had, or the PAIRS before. Payload: see
    :func:`pairs_frame`."""
    UNIT_CHANGE = 36
    """A host has reset the logical unit or set its parameters; answered when the receiver has followed."""
    UNIT_STATE = 37
    """A notice: the unit's parameters as they are at the sender, when the halves meet."""
    FORWARD = 38
    """A host's command, for the P-VOL's array of a stretched pair; ``offset`` is the newest beat that was heard from
    there, ``length`` how much Data-In the host accepts. Payload, and that of its answer: ``forward_frames``."""
    CONFIRM = 39
    """Does the receiver still count on the sender, and has the S-VOL what was read there? Payload: see there."""
    FORWARD_WRITES = 41
    """Plain writes of hosts at the S-VOL's array of a stretched pair; ``offset`` as for FORWARD, ``length`` says how
    many. Payload, and that of the answer: ``forward_frames``."""
    FORWARDED = 42
    """Like WRITES, of what the receiver has forwarded: the payload numbers it (4 bytes each), the data are there."""
    HEARTBEAT = 40
    """A notice of the array, twice a second: ``epoch`` is the number of this beat, ``offset`` the newest that it has
    heard, ``length`` its mark at the witness (see ``target.witness.registers``); ``flags``: :class:`HeartbeatFlag`."""


_TYPES = {int(each): each for each in FrameType}


class HeartbeatFlag(IntFlag):
    """Flags of WITNESS."""

    NONE = 0
    WITNESS_REACHABLE = 1
    """The sender reaches the witness."""
    SHUTTING_DOWN = 2
    """It stops, and its hosts read nothing there any more."""


class WriteFlag(IntFlag):
    """Flags of WRITE."""

    NONE = 0
    FUA = 1
    ZEROS = 2
    """The range becomes a hole; there is no payload."""


class StateFlag(IntFlag):
    """Flags of STATE."""

    NONE = 0
    STALE = 1
    """The receiver's half lacks writes from here on that are acknowledged."""


class PeerStatusFlag(IntFlag):
    """Flags of PAIR_STATUS."""

    NONE = 0
    WRITTEN = 1
    """The sender's half has acknowledged writes that the receiver's was not sent."""
    NOTHING_PREPARED = 2
    """The sender has voted for nothing that it does not know to be decided, and will not vote for what it was asked for
    over an earlier connection."""
    SENDER_ROLLED_BACK = 4
    """The sender's half has an earlier state again (``storage_model.pair.generation``)."""
    RECEIVER_ROLLED_BACK = 8
    WAS_IN_SYNC = 16
    """The halves have been equal since the epoch began."""
    DISK_FAILED = 32
    """The sender's disk could not keep acknowledged writes of this epoch."""
    PEER_DISK_FAILED = 64
    """The receiver's could not."""
    DISK_RECOVERED = 128
    """The sender's disk had lost some, and all of that has been written anew: its half is good again."""


class ReadyFlag(IntFlag):
    """Flags of READY."""

    NONE = 0
    IS_SOURCE = 1
    """The pair begins with the receiver's data."""


class Answer(IntEnum):
    """How a request ended at the peer."""

    DONE = 0
    STALE_EPOCH = 1
    MEDIUM_FAILURE = 2
    SPACE_EXHAUSTED = 3
    REFUSED = 4
    """REQUEST, READY: the payload names the Refusal, and of the first tells whether the vote is free
    (:attr:`PeerStatusFlag.NOTHING_PREPARED`). PROPOSE: no vote. RESERVE_OUT, RESERVATION: in JSON, why."""
    NO_SUCH_PAIR = 5
    DISK_STALLED = 6
    """The medium has not answered for a while, and may yet do what was asked for."""


_ANSWER_CODES = frozenset(map(int, Answer))


@dataclass(slots=True)
class Frame:
    """One frame of the replication link. Fields that a frame type does not use are 0 or empty.

    ``pair`` is the receiver's LDEV number, and ``request`` matches an ANSWER to its request. ``offset_bytes`` and
    ``length_bytes`` are a byte range of the volume. Frame types without a range reuse these two header fields for other
    values; read those through the properties below.
    """

    type: FrameType
    pair: int = 0
    request: int = 0
    epoch: int = 0
    offset_bytes: int = 0
    length_bytes: int = 0
    flags: int = 0
    payload: Buffer = field(default=b"", repr=False)

    @property
    def pair_state(self) -> int:
        """STATE, PAIR_STATUS: the sender's ``PairState`` value, not yet validated."""
        return self.length_bytes

    @property
    def write_count(self) -> int:
        """WRITES, FORWARD_WRITES, FORWARDED: the number of writes in the payload."""
        return self.length_bytes

    @property
    def data_in_length(self) -> int:
        """FORWARD: the number of Data-In bytes that the host accepts."""
        return self.length_bytes

    @property
    def received_bytes(self) -> int:
        """PING: the number of bytes of the frame ``request`` that the sender has received so far."""
        return self.length_bytes

    @property
    def witness_generation(self) -> int:
        """HEARTBEAT: the sender's witness generation."""
        return self.length_bytes

    @property
    def heartbeat_ack(self) -> int:
        """HEARTBEAT, FORWARD, FORWARD_WRITES: the sequence number of the latest heartbeat that the sender received."""
        return self.offset_bytes

    @property
    def reservation_seq(self) -> int:
        """ANSWER (REFUSED) to CONFIRM: the sequence number of the sender's reservation state."""
        return self.offset_bytes

    @property
    def answer_name(self) -> str:
        """What an ANSWER says, in a word; a later version may have one that is not known here."""
        return Answer(self.flags).name if self.flags in _ANSWER_CODES else f"code {self.flags}"

    def encode(self) -> list[Buffer]:
        """Header and payload. A payload that is not ``bytes``, nor a part of them, is copied: its owner may change it
        under the CRC.
        """
        payload = self.payload
        if type(payload) is not bytes and (type(payload) is not memoryview or type(payload.obj) is not bytes):
            payload = bytes(payload)
        length = len(payload)
        header = _HEADER.pack(
            self.type,
            self.flags,
            self.pair,
            self.request,
            self.epoch,
            self.offset_bytes,
            self.length_bytes,
            length,
            crc32c.crc32c(payload) if length else 0,
        )
        header += crc32c.crc32c(header).to_bytes(4, "big")
        return [header, payload] if length else [header]


class FrameMac:
    """Authenticates the frames of one direction of one connection.

    The number of the frame is in its tag though not on the wire: one that is replayed, left out or moved has a wrong
    tag. HMAC-SHA-256 takes 0.1 ms for 64 KiB where the processor has instructions for SHA, keyed BLAKE2b 0.16 ms.
    """

    def __init__(self, key: bytes) -> None:
        self._mac = hmac.new(key, digestmod="sha256")
        self._sequence = 0

    def next_tag(self, header: Buffer, payload: Buffer) -> bytes:
        """The tag of the next frame."""
        mac = self._mac.copy()
        mac.update(self._sequence.to_bytes(8, "big") + header)
        mac.update(payload)
        self._sequence += 1
        return mac.digest()[:TAG_LENGTH]


class _LargeFrame:
    """A frame in the making whose payload has a buffer of its own; nobody else has it before it is whole."""

    def __init__(self, frame: Frame, header: bytes, payload_length: int, crc: int, tag_length: int) -> None:
        self.frame = frame
        self.header = header
        self.expected_crc = crc
        self.payload = memoryview(bytearray(payload_length))
        self.filled = 0
        self.crc = 0
        self.tag = bytearray()
        self.tag_length = tag_length

    @property
    def is_complete(self) -> bool:
        return self.filled == len(self.payload) and len(self.tag) == self.tag_length

    def feed(self, view: memoryview) -> int:
        """Goes on with the payload and the tag; answers how much of ``view`` belongs to them."""
        count = min(len(view), len(self.payload) - self.filled)
        self.payload[self.filled : self.filled + count] = view[:count]
        self.advance(count)
        end = min(count + self.tag_length - len(self.tag), len(view))
        self.tag += view[count:end]
        return end

    def advance(self, count: int) -> None:
        """So much more of the payload is in its place. The CRC follows while the processor's cache has it."""
        start, self.filled = self.filled, self.filled + count
        self.crc = crc32c.crc32c(self.payload[start : self.filled], self.crc)


class FrameStream:
    """Bytes to whole frames; holds at most one frame in the making.

    ``max_payload_length`` and ``tag`` (None: frames have none) hold from the next frame on. Frames do not refer to what
    was passed in, so that the caller may use its buffer again.

    With ``ahead``, a long payload gets all of its memory when its header has come: :meth:`space` says where the rest of
    it can be received, so that it need not be copied. Without, the memory grows with what has come.
    """

    def __init__(self, max_payload_length: int = MAX_PAYLOAD_LENGTH, *, ahead: bool = True) -> None:
        self.max_payload_length = max_payload_length
        self.mac: FrameMac | None = None
        self.can_preallocate = ahead
        self._partial = bytearray()  # of a frame that is not whole yet, and not long
        self._needed_bytes = 0  # with so much of it, there is more to say about it
        self._large: _LargeFrame | None = None

    def receive_data(self, data: Buffer) -> list[Frame]:
        """All frames that are complete now; raises RemoteProtocolError (reason 0) on a frame that cannot be right."""
        return list(self.frames(data))

    def frames(self, data: Buffer) -> Iterator[Frame]:
        """Yield each frame as soon as it is whole: it may change how the next one is read.

        Raises like :meth:`receive_data`.
        """
        view, position, end = memoryview(data), 0, len(data)
        while position < end:
            if self._large is not None:
                position += self._large.feed(view[position:])
                yield from self.payload_received(0)
                continue
            if self._partial:
                position, frame = self._continue_partial(view, position)
            else:
                frame, length = self._parse_frame(view, position)
                if frame is None and self._large is None:
                    self._partial += view[position:]
                    self._needed_bytes = length
                position = min(position + length, end)
            if frame is not None:
                yield frame

    def partial_frame(self) -> tuple[FrameType | None, int, int]:
        """Type and request of the frame in the making, and how much of it there is; None and 0 if there is none yet."""
        if self._large is not None:
            return self._large.frame.type, self._large.frame.request, self._large.filled
        kind, _, _, request = (
            _HEADER_PREFIX.unpack_from(self._partial) if len(self._partial) >= _HEADER_PREFIX.size else (0,) * 4
        )
        return _TYPES.get(kind), request, len(self._partial) if kind else 0

    def payload_buffer(self) -> memoryview | None:
        """Where the rest of a long payload belongs; tell :meth:`filled` how much of it was received there."""
        long = self._large
        if long is None or len(long.payload) - long.filled < _MIN_DIRECT_RECEIVE_BYTES:
            return None
        return long.payload[long.filled :]

    def payload_received(self, count: int) -> Iterator[Frame]:
        """``count`` bytes were received into what :meth:`space` has just answered: the frame, if it is whole now.

        As with :meth:`frames`, nothing happens before the first one is asked for.
        """
        long = self._large
        assert long is not None
        if count:
            long.advance(count)
        if long.is_complete:
            self._large = None
            long.frame.payload = long.payload.toreadonly()
            self._check_crc(long.frame, long.crc == long.expected_crc)
            if self.mac is not None:
                self._check_tag(long.frame, long.header, long.tag)
            yield long.frame

    def _continue_partial(self, view: memoryview, position: int) -> tuple[int, Frame | None]:
        """With a frame that began in an earlier receive, by no more than belongs to it; answers where that ends."""
        begun = self._partial
        stop = position + self._needed_bytes - len(begun)
        begun += view[position:stop]
        if len(begun) < self._needed_bytes:
            return len(view), None
        frame, self._needed_bytes = self._parse_frame(memoryview(begun), 0)
        if frame is not None or self._large is not None:
            self._partial = bytearray()
        return stop, frame

    def _parse_frame(self, view: memoryview, start: int) -> tuple[Frame | None, int]:
        """The frame at ``start``, and its length. None when it is not whole: with how much of it there is more to say,
        unless it is long; then it has been begun.
        """
        if len(view) - start < HEADER_LENGTH:
            return None, HEADER_LENGTH
        header = bytes(view[start : start + HEADER_LENGTH])
        frame, payload_length, crc = self._parse_header(header)
        data_start = start + HEADER_LENGTH
        data_end = data_start + payload_length
        tag_length = 0 if self.mac is None else TAG_LENGTH
        missing = data_end + tag_length - len(view)
        if missing > 0:
            if self.can_preallocate and missing >= _LARGE_PAYLOAD_BYTES:
                self._large = _LargeFrame(frame, header, payload_length, crc, tag_length)
                self._large.feed(view[data_start:])
        else:
            if payload_length:
                frame.payload = payload = bytes(view[data_start:data_end])
                self._check_crc(frame, crc32c.crc32c(payload) == crc)
            if tag_length:
                self._check_tag(frame, header, view[data_end : data_end + tag_length])
        return None if missing > 0 else frame, data_end + tag_length - start

    def _check_crc(self, frame: Frame, matches: bool) -> None:
        if not matches:
            raise RemoteProtocolError(f"{frame.type.name} frame: payload CRC32C does not match", 0)

    def _check_tag(self, frame: Frame, header: bytes, tag: Buffer) -> None:
        assert self.mac is not None
        if not hmac.compare_digest(self.mac.next_tag(header, frame.payload), tag):
            raise RemoteProtocolError(
                f"{frame.type.name} frame: its tag is wrong (changed, replayed or out of its order)", 0
            )

    def _parse_header(self, header: bytes) -> tuple[Frame, int, int]:
        kind, flags, pair, request, epoch, offset, length, payload_length, payload_crc = _HEADER.unpack_from(header)
        if crc32c.crc32c(header[: _HEADER.size]).to_bytes(4, "big") != header[_HEADER.size :]:
            raise RemoteProtocolError("not a remote-copy frame: header CRC32C does not match", 0)
        frame_type = _TYPES.get(kind)
        if frame_type is None:
            raise RemoteProtocolError(f"frame of unknown type {kind}", 0)
        if payload_length > self.max_payload_length:
            raise RemoteProtocolError(
                f"frame of {payload_length} bytes, at most {self.max_payload_length} are allowed", 0
            )
        return Frame(frame_type, pair, request, epoch, offset, length, flags), payload_length, payload_crc


def writes_frame(pair: int, epoch: int, extents: Sequence[tuple[int, int]], parts: Sequence[Buffer]) -> Frame:
    """WRITES of ``parts``, which are joined, to extents (offset and length in bytes); WRITE to a single one."""
    if len(extents) == 1:
        ((offset, length),) = extents
        data = parts[0] if len(parts) == 1 else b"".join(parts)
        return Frame(FrameType.WRITE, pair, 0, epoch, offset, length, 0, data)
    table = b"".join([_EXTENT.pack(*extent) for extent in extents])
    return Frame(FrameType.WRITES, pair, 0, epoch, 0, len(extents), 0, b"".join([table, *parts]))


def decode_writes(frame: Frame) -> list[tuple[int, memoryview]]:
    """Offset and data of each of WRITES; raises RemoteProtocolError."""
    payload, start = memoryview(frame.payload), frame.write_count * _EXTENT.size
    writes = []
    if frame.write_count > MAX_WRITES_PER_FRAME:
        raise RemoteProtocolError(
            f"WRITES of {frame.write_count} extents, at most {MAX_WRITES_PER_FRAME} are allowed", 0
        )
    if start <= len(payload):
        for offset, length in _EXTENT.iter_unpack(payload[:start]):
            writes.append((offset, payload[start : start + length]))
            start += length
    if start != len(payload):
        raise RemoteProtocolError("WRITES whose extents and data do not add up", 0)
    return writes


def forwarded_frame(pair: int, epoch: int, write_numbers: Sequence[Buffer]) -> Frame:
    """Build a FORWARDED frame from the encoded numbers (4 bytes each) of writes that the receiver forwarded."""
    return Frame(FrameType.FORWARDED, pair, 0, epoch, 0, len(write_numbers), 0, b"".join(write_numbers))


def state_frame(pair: int, epoch: int, pair_state: int) -> Frame:
    """Build a STATE frame that announces ``pair_state`` within ``epoch``."""
    return Frame(FrameType.STATE, pair, epoch=epoch, length_bytes=pair_state)


def pair_status_frame(pair: int, pair_state: int, flags: PeerStatusFlag, payload: bytes) -> Frame:
    """Build a PAIR_STATUS frame; :attr:`FrameType.PAIR_STATUS` describes the payload."""
    return Frame(FrameType.PAIR_STATUS, pair, length_bytes=pair_state, flags=flags, payload=payload)


def heartbeat_frame(sequence: int, heartbeat_ack: int, witness_generation: int, flags: HeartbeatFlag) -> Frame:
    """Build the HEARTBEAT frame number ``sequence``, which acknowledges the peer's heartbeat ``heartbeat_ack``."""
    return Frame(FrameType.HEARTBEAT, 0, 0, sequence, heartbeat_ack, witness_generation, flags)


def confirm_refusal_frame(reservation_seq: int) -> Frame:
    """Build the REFUSED answer to CONFIRM, with the sequence number of the local reservation state."""
    return Frame(FrameType.ANSWER, offset_bytes=reservation_seq, flags=Answer.REFUSED)


def answers_frame(requests: list[int]) -> Frame:
    """ANSWERS for these requests; ANSWER for a single one."""
    if len(requests) == 1:
        return Frame(FrameType.ANSWER, request=requests[0])
    return Frame(FrameType.ANSWERS, payload=encode_numbers(requests))


def encode_numbers(numbers: Sequence[int]) -> bytes:
    """Encode the payload of ANSWERS (requests) or FORWARDED (writes): 4 bytes each."""
    return struct.pack(f"!{len(numbers)}I", *numbers)


def decode_numbers(frame: Frame) -> tuple[int, ...]:
    """The reverse of :func:`encode_numbers`; raises RemoteProtocolError."""
    payload = frame.payload
    if len(payload) % 4:
        raise RemoteProtocolError(f"{frame.type.name} with a payload of {len(payload)} bytes", 0)
    return struct.unpack(f"!{len(payload) // 4}I", payload)


def encode_parts(*parts: bytes) -> bytes:
    """Several byte strings in one payload, each after its 4-byte length."""
    return b"".join(len(part).to_bytes(4, "big") + part for part in parts)


def decode_parts(payload: Buffer, count: int | None) -> list[bytes]:
    """The reverse of :func:`encode_parts`, for ``count`` or, with None, all parts; raises RemoteProtocolError."""
    data, parts, start = bytes(payload), list[bytes](), 0
    while start < len(data) if count is None else len(parts) < count:
        length = int.from_bytes(data[start : start + 4], "big")
        parts.append(data[start + 4 : start + 4 + length])
        start += 4 + length
    if start != len(data):
        raise RemoteProtocolError("payload parts do not add up", 0)
    return parts


def decode_json(payload: Buffer) -> dict[str, Any]:
    """A JSON object in a payload; raises RemoteProtocolError."""
    try:
        document = json.loads(bytes(payload))
    except (ValueError, RecursionError) as error:  # RecursionError: thousands of brackets
        raise RemoteProtocolError(f"payload is not JSON: {error}", 0) from None
    if not isinstance(document, dict):
        raise RemoteProtocolError("payload is not a JSON object", 0)
    return document
