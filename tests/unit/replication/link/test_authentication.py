"""Mutual authentication of the replication link with a shared key, and per-frame authentication tags."""

from dataclasses import replace

import pytest

from storage_model.options.secret import Secret
from storage_model.pair.timeouts import PEER_TIMEOUT_SECONDS
from storage_model.protocol.hello_frames import MAX_HELLO_LENGTH, VERSIONS, AdvertisedPair, Hello
from storage_model.protocol.link_frames import HEADER_LENGTH, TAG_LENGTH, Frame, FrameStream, FrameType
from target.replication.link.authentication import derive_connection_keys
from target.replication.link.protocol import LinkEvent, LinkFailed, LinkOpened, LinkProtocol

KEY = Secret(b"correct horse battery staple")
WRITE = Frame(FrameType.WRITE, 1, 2, 3, 4, 4, payload=b"data")


def hello(serial: str, **changes: object) -> Hello:
    other = "30095" if serial == "30096" else "30096"
    nonce = {"30095": "a1", "30096": "b2"}[serial] * 32
    made = Hello(serial, other, (AdvertisedPair("quorum0", 10, 1 << 20, 512, True),), nonce=nonce, required=("key",))
    return replace(made, **changes)  # type: ignore[arg-type]


def link(serial: str, key: Secret | None = KEY, binding: bytes = b"", **changes: object) -> LinkProtocol:
    if key is None:
        changes |= {"nonce": "", "required": ()}
    made = LinkProtocol(hello(serial, **changes), 0.0, None, key)
    made.channel_binding = binding
    return made


def sent(end: LinkProtocol) -> bytes:
    return b"".join(bytes(part) for part in end.data_to_send(0.0))


def exchange(a: LinkProtocol, b: LinkProtocol) -> tuple[list[LinkEvent], list[LinkEvent]]:
    """Exchange data until both ends are idle; return the events of each."""
    events: tuple[list[LinkEvent], list[LinkEvent]] = [], []
    for _ in range(8):
        from_a, from_b = sent(a), sent(b)
        events[0].extend(a.receive_data(from_b, 0.0))
        events[1].extend(b.receive_data(from_a, 0.0))
    return events


def opened(binding: bytes = b"") -> tuple[LinkProtocol, LinkProtocol]:
    a, b = link("30095", binding=binding), link("30096", binding=binding)
    exchange(a, b)
    return a, b


def reason(events: list[LinkEvent]) -> str:
    """Return the failure reason of a link that never opened."""
    (event,) = events
    assert isinstance(event, LinkFailed), event
    return event.reason


def refused_by_both(a: LinkProtocol, b: LinkProtocol, expected: str) -> None:
    """Assert that both ends fail with ``expected``: the end that detects the error sends the reason to its peer."""
    reasons = [reason(events) for events in exchange(a, b)]
    assert all(expected in one for one in reasons), reasons


def test_both_open_and_frames_go_both_ways() -> None:
    a, b = link("30095"), link("30096")
    assert exchange(a, b) == ([LinkOpened(hello("30096"))], [LinkOpened(hello("30095"))])
    a.send(WRITE)
    b.send(WRITE)
    assert exchange(a, b) == ([WRITE], [WRITE])


def test_handshake_succeeds_byte_by_byte() -> None:
    """Framing changes after authentication, and the first tagged frame may arrive together with the proof."""
    a, b = link("30095"), link("30096")
    b_events = b.receive_data(sent(a), 0.0)
    a.receive_data(sent(b), 0.0)
    b_events += [event for byte in sent(a) for event in b.receive_data(bytes([byte]), 0.0)]
    b.send(WRITE)
    assert b_events == [LinkOpened(hello("30095"))]
    assert a.receive_data(sent(b), 0.0) == [LinkOpened(hello("30096")), WRITE]


@pytest.mark.parametrize(
    ("a", "b", "expected"),
    [
        ({}, {"key": Secret(b"another key of some length")}, "does not prove that it has the key"),
        ({}, {"key": None}, "array 30095 has a link key, array 30096 has none"),
        ({"key": None}, {}, "array 30096 has a link key, array 30095 has none"),
        ({"versions": (1, 2)}, {"versions": (3,)}, "no common version"),
        ({"peer_serial": "30099"}, {}, "array 3009"),
        ({}, {"peer_serial": "30094"}, "array 3009"),
        ({"required": ("key", "quantum")}, {}, "requires features that this array does not support: ['quantum']"),
        ({"nonce": "a1"}, {}, "nonce"),
        ({}, {"binding": b"another channel"}, "does not prove that it has the key"),
    ],
)  # fmt: skip
def test_mismatch_is_refused_with_the_reason_at_both_ends(
    a: dict[str, object], b: dict[str, object], expected: str
) -> None:
    refused_by_both(link("30095", **a), link("30096", **b), expected)  # type: ignore[arg-type]


def test_highest_common_version_is_chosen() -> None:
    a, b = link("30095", versions=(1, 2, 3, 7)), link("30096", versions=(3, 1, 2, 9))
    exchange(a, b)
    assert a.version == b.version == 3 and VERSIONS == (3,)


def test_unknown_hello_fields_are_ignored() -> None:
    end = link("30095", None)
    payload = bytes(hello("30096", nonce="", required=()).to_frame().payload)
    frame = Frame(FrameType.HELLO, payload=payload[:-1] + b', "of the future": {"a": [1]}}')
    (event,) = end.receive_data(wire(frame) + wire(Frame(FrameType.AUTHENTICATE)), 0.0)
    assert isinstance(event, LinkOpened)


def test_tampered_hello_fails_authentication() -> None:
    """The proof covers every byte of HELLO, so a man in the middle cannot downgrade the version or resize pairs."""
    a, b = link("30095", versions=(1, 2)), link("30096", versions=(1, 2))
    sent(a)
    b.receive_data(wire(hello("30095", versions=(1,)).to_frame()), 0.0)
    a.receive_data(sent(b), 0.0)
    assert "does not prove" in reason(b.receive_data(sent(a), 0.0))
    assert "does not prove" in reason(a.receive_data(sent(b), 0.0))


def wire(frame: Frame) -> bytes:
    return b"".join(bytes(part) for part in frame.encode())


@pytest.mark.parametrize("serial", ["30095", "30096"])
def test_reflected_proof_is_refused(serial: str) -> None:
    """The attacker has no key and sends the array's own messages back with the serial numbers swapped."""
    end = link(serial)
    sent(end)
    other = "30095" if serial == "30096" else "30096"
    end.receive_data(wire(hello(other).to_frame()), 0.0)
    proof = sent(end) or wire(Frame(FrameType.AUTHENTICATE, payload=bytes(32)))  # the listener sends no proof first
    assert "does not prove" in reason(end.receive_data(proof, 0.0))


def test_hello_with_this_arrays_own_nonce_is_refused() -> None:
    end = link("30095")
    echo = hello("30096", nonce=hello("30095").nonce)
    assert "fresh" in reason(end.receive_data(wire(echo.to_frame()), 0.0))


def test_replayed_handshake_is_refused() -> None:
    a, b = link("30095"), link("30096")
    recorded = [sent(a)]
    b.receive_data(recorded[0], 0.0)
    a.receive_data(sent(b), 0.0)
    recorded.append(sent(a))
    assert b.receive_data(recorded[1], 0.0) == [LinkOpened(hello("30095"))]
    again = link("30096", nonce="c3" * 32)
    assert again.receive_data(recorded[0], 0.0) == []
    assert "does not prove" in reason(again.receive_data(recorded[1], 0.0))


def test_listener_sends_no_proof_to_an_unauthenticated_client() -> None:
    """A proof would allow an offline search for the key."""
    listening = link("30096")
    (first,) = FrameStream().receive_data(sent(listening))
    assert Hello.decode(first.payload) == hello("30096")
    listening.receive_data(wire(hello("30095").to_frame()), 0.0)
    assert sent(listening) == b""
    listening.handle_deadline(PEER_TIMEOUT_SECONDS)
    assert b"no AUTHENTICATE" in sent(listening)


@pytest.mark.parametrize(
    "kind", [kind for kind in FrameType if kind not in (FrameType.AUTHENTICATE, FrameType.REFUSED)]
)
def test_frame_before_authentication_is_refused(kind: FrameType) -> None:
    end = link("30096")
    end.receive_data(wire(hello("30095").to_frame()), 0.0)
    assert reason(end.receive_data(wire(Frame(kind, payload=b"x")), 0.0)) == f"{kind.name} before AUTHENTICATE"


def test_oversized_hello_is_refused_at_its_header() -> None:
    frame = Frame(FrameType.HELLO, payload=bytes(MAX_HELLO_LENGTH + 1))
    assert "at most" in reason(link("30096").receive_data(wire(frame)[:HEADER_LENGTH], 0.0))


@pytest.mark.parametrize("binding", [b"", b"of an encrypted channel"])
def test_frames_are_tagged_only_without_tls(binding: bytes) -> None:
    a, _ = opened(binding)
    a.send(WRITE)
    assert len(sent(a)) == len(wire(WRITE)) + (0 if binding else TAG_LENGTH)


def written(end: LinkProtocol) -> list[bytes]:
    """Send three WRITE frames and return the wire bytes of each."""
    made = []
    for number in range(3):
        end.send(replace(WRITE, request=number))
        made.append(sent(end))
    return made


@pytest.mark.parametrize("order", [(0, 0), (0, 2), (1,), (0, 1, 0)])
def test_replayed_reordered_and_missing_frames_are_refused(order: tuple[int, ...]) -> None:
    a, b = opened()
    frames = written(a)
    events: list[LinkEvent] = []
    for index in order:
        events += b.receive_data(frames[index], 0.0)
    assert isinstance(events[-1], LinkFailed) and "MAC verification failed" in events[-1].reason
    (event,) = a.receive_data(sent(b), 0.0)
    assert isinstance(event, LinkFailed) and "MAC verification failed" in event.reason


def test_forged_or_reflected_frame_is_refused() -> None:
    _, b = opened()
    for data in (wire(WRITE) + bytes(TAG_LENGTH), written(b)[0]):
        fresh = opened()[1]
        (event,) = fresh.receive_data(data, 0.0)  # first a forged frame, then a reflected one
        assert isinstance(event, LinkFailed) and "MAC verification failed" in event.reason


def test_flipped_bit_is_detected_at_any_position() -> None:
    a, _ = opened()
    frame = written(a)[0]
    for index in range(len(frame)):
        data = bytearray(frame)
        data[index] ^= 0x10
        (event,) = opened()[1].receive_data(data, 0.0)
        assert isinstance(event, LinkFailed) and ("CRC32C" in event.reason or "MAC" in event.reason)


def test_a_truncated_frame_is_not_acted_on() -> None:
    a, b = opened()
    assert b.receive_data(written(a)[0][:-1], 0.0) == []


def test_derived_keys_are_all_distinct_and_hidden_from_repr() -> None:
    made = [
        derive_connection_keys(KEY, b"A", b"B", is_dialer=True, version=1, binding=b""),
        derive_connection_keys(KEY, b"B", b"A", is_dialer=True, version=1, binding=b""),
        derive_connection_keys(KEY, b"A", b"B", is_dialer=True, version=2, binding=b""),
        derive_connection_keys(KEY, b"A", b"B", is_dialer=True, version=1, binding=b"tls"),
        derive_connection_keys(KEY, b"AB", b"", is_dialer=True, version=1, binding=b""),
        derive_connection_keys(
            Secret(b"another key of some length"), b"A", b"B", is_dialer=True, version=1, binding=b""
        ),
    ]
    values = [value for keys in made for value in (keys.proof, keys.expected_proof, keys.send_key, keys.receive_key)]
    assert len(set(values)) == len(values)
    assert not any(repr(value) in repr(keys) for keys in made for value in (keys.proof, keys.send_key))
