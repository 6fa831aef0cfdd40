"""Frames of the replication link: reassembly from any split, detection of corruption, and payload codecs."""

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from storage_model.errors import RemoteProtocolError
from storage_model.pair.record import MAX_PAIRED_BYTES
from storage_model.pair.states import FenceLevel
from storage_model.protocol import link_frames
from storage_model.protocol.hello_frames import MAX_HELLO_LENGTH, AdvertisedPair, Hello
from storage_model.protocol.link_frames import (
    HEADER_LENGTH,
    MAX_PAYLOAD_LENGTH,
    Frame,
    FrameStream,
    FrameType,
    WriteFlag,
    decode_parts,
    encode_parts,
)
from target.configuration.rules import MAX_VOLUMES
from target.configuration.volumes import MAX_NAME_LENGTH
from target.scsi.unit.limits import MAXIMUM_TRANSFER_BYTES
from tests.support.campaigns import examples

_uint32 = st.integers(0, 0xFFFFFFFF)
_frames = st.builds(
    Frame,
    st.sampled_from(FrameType),
    st.integers(0, 0xFFFF),
    _uint32,
    _uint32,
    st.integers(0, (1 << 64) - 1),
    _uint32,
    st.integers(0, 0xFF),
    st.binary(max_size=300),
)


def wire(*frames: Frame) -> bytes:
    return b"".join(bytes(part) for frame in frames for part in frame.encode())


@given(st.lists(_frames, max_size=5), st.lists(st.integers(1, 200), max_size=20))
def test_any_split_gives_the_same_frames(frames: list[Frame], cuts: list[int]) -> None:
    stream = FrameStream()
    rest = wire(*frames)
    received = []
    for cut in [*cuts, len(rest)]:
        received += stream.receive_data(rest[:cut])
        rest = rest[cut:]
    assert received + stream.receive_data(rest) == frames


def test_frame_is_returned_only_with_its_last_byte() -> None:
    frame = Frame(FrameType.WRITE, 1, 2, 3, 4, 5, WriteFlag.FUA, b"data")
    stream = FrameStream()
    data = wire(frame)
    for index in range(len(data) - 1):
        assert stream.receive_data(data[index : index + 1]) == []
    assert stream.receive_data(data[-1:]) == [frame]


def test_header_has_the_documented_layout() -> None:
    frame = Frame(FrameType.WRITE, 0x0102, 0x03040506, 0x0708090A, 0x1112131415161718, 0x191A1B1C, 1, b"123456789")
    expected = (
        "10 01 0102"  # WRITE, FUA, the receiver's LDEV
        "03040506 0708090a"  # request, epoch
        "1112131415161718 191a1b1c"  # offset, length
        "00000009 e3069283"  # payload length, CRC32C("123456789"), the check value of RFC 3720 and others
    )
    data = wire(frame)
    assert data[:32].hex() == expected.replace(" ", "")
    assert data[HEADER_LENGTH:] == b"123456789" and HEADER_LENGTH == 36


DAMAGED = wire(Frame(FrameType.WRITE, 1, 2, 3, 4, 9, 0, b"some data"), Frame(FrameType.PING))


@pytest.mark.parametrize("index", range(len(DAMAGED)))
def test_damage_to_any_byte_fails_the_crc(index: int) -> None:
    for bit in (0x01, 0x80):
        data = bytearray(DAMAGED)
        data[index] ^= bit
        with pytest.raises(RemoteProtocolError, match="CRC32C"):
            FrameStream().receive_data(data)


def test_mutable_payload_is_copied_when_encoded() -> None:
    payload = bytearray(b"before")
    encoded = Frame(FrameType.WRITE, payload=memoryview(payload)).encode()
    payload[:] = b"after!"
    assert FrameStream().receive_data(b"".join(bytes(part) for part in encoded))[0].payload == b"before"


def test_unknown_frame_type_is_rejected() -> None:
    class Unknown(int):
        name = "UNKNOWN"

    with pytest.raises(RemoteProtocolError, match="unknown type 99"):
        FrameStream().receive_data(wire(Frame(Unknown(99))))  # type: ignore[arg-type]


def test_oversized_frame_is_rejected_by_its_header() -> None:
    longest = Frame(FrameType.WRITE, payload=bytes(MAX_PAYLOAD_LENGTH))
    assert FrameStream().receive_data(wire(longest)) == [longest]
    header = wire(Frame(FrameType.WRITE, payload=bytes(MAX_PAYLOAD_LENGTH + 1)))[:HEADER_LENGTH]
    with pytest.raises(RemoteProtocolError, match="at most"):
        FrameStream().receive_data(header)  # before any of the payload arrives


def test_a_frame_holds_the_largest_write_of_a_host() -> None:
    """Otherwise one large WRITE would break the link and suspend the pair."""
    assert MAX_PAYLOAD_LENGTH >= MAXIMUM_TRANSFER_BYTES


# ---- large payloads, received into their own buffer


@pytest.fixture
def low_large_payload_threshold(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in (("_LARGE_PAYLOAD_BYTES", 8), ("_MIN_DIRECT_RECEIVE_BYTES", 3)):
        monkeypatch.setattr(link_frames, name, value)


class Receiver:
    """Feeds a stream as a transport does: into its payload buffer if it has one, else into one reused buffer."""

    def __init__(self, stream: FrameStream) -> None:
        self.stream = stream
        self.frames: list[Frame] = []
        self.spaces = 0
        self._buffer = bytearray(1000)

    def receive(self, *parts: bytes) -> None:
        for data in parts:
            self._receive(data)

    def _receive(self, data: bytes) -> None:
        while data:
            space = self.stream.payload_buffer()
            self.spaces += space is not None
            destination = memoryview(self._buffer) if space is None else space
            count = min(len(data), len(destination))
            destination[:count] = data[:count]
            if space is None:
                self.frames += self.stream.receive_data(destination[:count])
                self._buffer[:] = b"\xff" * len(self._buffer)
            else:
                self.stream.payload_received(count)
                self.frames += self.stream.frames(b"")
            data = data[count:]


THREE = [
    Frame(FrameType.WRITE, 1, 2, 3, 4, 30, 0, bytes(range(30))),
    Frame(FrameType.FLUSH, 1, 3, 3),
    Frame(FrameType.WRITE, 1, 4, 3, 4, 30, 0, bytes(range(30, 60))),
]


@pytest.mark.usefixtures("low_large_payload_threshold")
def test_large_payload_is_reassembled_from_any_split() -> None:
    data = wire(*THREE)
    spaces = 0
    for first in range(len(data)):
        for second in range(first, len(data), 7):
            receiver = Receiver(FrameStream())
            receiver.receive(data[:first], data[first:second], data[second:])
            assert receiver.frames == THREE
            spaces += receiver.spaces
    assert spaces > len(data)


@pytest.mark.usefixtures("low_large_payload_threshold")
def test_large_payload_is_returned_only_with_its_last_byte() -> None:
    data = wire(THREE[0])
    receiver = Receiver(FrameStream())
    for index in range(len(data)):
        assert not receiver.frames
        receiver.receive(data[index : index + 1])
    assert receiver.frames == THREE[:1] and receiver.spaces == 30 - 3 + 1


def test_large_payload_is_received_without_a_copy() -> None:
    payload = bytes(range(256)) * 256
    data = wire(Frame(FrameType.WRITE, payload=payload), Frame(FrameType.PING))
    stream = FrameStream()
    assert stream.receive_data(data[:100]) == []
    space = stream.payload_buffer()
    assert space is not None and len(space) == HEADER_LENGTH + len(payload) - 100
    space[:] = data[100 : 100 + len(space)]
    stream.payload_received(len(space))
    (frame,) = stream.frames(b"")
    assert frame.payload == payload and stream.payload_buffer() is None
    assert isinstance(frame.payload, memoryview) and frame.payload.readonly and frame.payload.obj is space.obj
    assert stream.receive_data(data[-HEADER_LENGTH:]) == [Frame(FrameType.PING)]


def test_payload_does_not_change_when_the_buffer_is_used_again() -> None:
    buffer = bytearray(wire(Frame(FrameType.WRITE, payload=b"before")))
    (frame,) = FrameStream().receive_data(memoryview(buffer))
    buffer[:] = bytes(len(buffer))
    assert frame.payload == b"before"


def test_no_buffer_is_preallocated_before_authentication() -> None:
    """An unauthenticated peer must not be able to reserve memory by sending only a header."""
    stream = FrameStream(can_preallocate=False)
    data = wire(Frame(FrameType.HELLO, payload=bytes(300_000)))
    assert stream.receive_data(data[:-1]) == [] and stream.payload_buffer() is None
    assert stream.receive_data(data[-1:]) == [Frame(FrameType.HELLO, payload=bytes(300_000))]


@pytest.mark.usefixtures("low_large_payload_threshold")
def test_damage_to_a_large_payload_is_detected() -> None:
    data = wire(THREE[0])
    for index in range(HEADER_LENGTH, len(data)):
        damaged = bytearray(data)
        damaged[index] ^= 0x10
        receiver = Receiver(FrameStream())
        with pytest.raises(RemoteProtocolError, match="payload CRC32C"):
            receiver.receive(bytes(damaged[:40]), bytes(damaged[40:]))
        assert not receiver.frames


# ---- payload codecs

_advertised_pairs = st.builds(
    AdvertisedPair,
    st.text(max_size=10),
    st.integers(0, 65535),
    st.integers(0),
    st.just(512),
    st.booleans(),
    st.text(max_size=10),
    st.sampled_from(FenceLevel),
    st.text(max_size=10),
)


@given(st.lists(_advertised_pairs, max_size=4), st.lists(st.integers(0, 9), max_size=3))
def test_hello_round_trips(pairs: list[AdvertisedPair], versions: list[int]) -> None:
    hello = Hello("30095", "30096", tuple(pairs), tuple(versions))
    (frame,) = FrameStream().receive_data(wire(hello.to_frame()))
    assert frame.type is FrameType.HELLO
    assert Hello.decode(frame.payload) == hello


def test_hello_with_the_maximum_number_of_pairs_fits_the_limit() -> None:
    name = "n" * MAX_NAME_LENGTH
    options = (FenceLevel.STATUS, "m" * 32, True, True, False, 1 << 20)
    one = AdvertisedPair(name, 65535, MAX_PAIRED_BYTES, 4096, False, name, *options)
    hello = Hello("30095", "30096", (one,) * MAX_VOLUMES, created_pairs=(name,) * MAX_VOLUMES)
    assert len(hello.to_frame().payload) < MAX_HELLO_LENGTH


_GOOD_HELLO = Hello("1", "2", (AdvertisedPair("n", 1, 2, 3, True, "", FenceLevel.DATA, "m"),), identity="3")
_GOOD = _GOOD_HELLO.as_json()


def test_hello_with_unknown_fields_is_accepted() -> None:
    """A later version may add fields. It lists those that its peer must support in ``required_features``."""
    later = _GOOD | {"hue": "red", "pairs": [_GOOD["pairs"][0] | {"hue": "red"}]}
    assert Hello.decode(json.dumps(later).encode()) == _GOOD_HELLO


_WRONG: tuple[dict[str, Any], ...] = (
    {"pairs": 7},
    {"pairs": [1]},
    {"pairs": [{}]},
    {"pairs": [_GOOD["pairs"][0] | {"ldev": "x"}]},
    {"pairs": [_GOOD["pairs"][0] | {"size_bytes": float("inf")}]},
    {"pairs": [_GOOD["pairs"][0] | {"fence": "HIGH"}]},
    {"versions": ["x"]},
    {"versions": None},
    {"generation": None},
    {"generation": {"own": 1}},
)


@pytest.mark.parametrize(
    "payload",
    [b"", b"\xff", b"{", b"[]", b"7", b"[" * 100_000, b"{}", *(json.dumps(_GOOD | each).encode() for each in _WRONG)],
)
def test_malformed_hello_is_a_protocol_error(payload: bytes) -> None:
    with pytest.raises(RemoteProtocolError):
        Hello.decode(payload)


@given(st.lists(st.binary(max_size=20), max_size=4))
def test_parts_round_trip(parts: list[bytes]) -> None:
    assert decode_parts(encode_parts(*parts), len(parts)) == parts


@given(st.lists(st.binary(max_size=20), min_size=1, max_size=4), st.data())
@examples(200)
def test_truncated_or_padded_parts_are_a_protocol_error(parts: list[bytes], data: st.DataObject) -> None:
    payload = encode_parts(*parts)
    cut = data.draw(st.integers(0, len(payload) - 1))
    for wrong in (payload[:cut], payload + b"x"):
        with pytest.raises(RemoteProtocolError):
            decode_parts(wrong, len(parts))
