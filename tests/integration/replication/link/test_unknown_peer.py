"""Clients of the replication port other than the configured peer are rejected, and the reason is logged."""

import asyncio
import json
import struct
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any, Self

import crc32c
import pytest

from storage_model.pair.record import PairEpoch
from storage_model.pair.states import PairState
from storage_model.protocol.hello_frames import MAX_HELLO_LENGTH, VERSIONS, AdvertisedPair, Hello
from storage_model.protocol.link_frames import MAX_PAYLOAD_LENGTH, Frame, FrameStream, FrameType, encode_parts
from storage_model.protocol.pair_cdb import PairOut
from storage_model.protocol.pair_status import StatusFlag
from storage_model.volume import MediumFailure
from target.array.array import Array
from target.health.monitor import HealthMonitor
from target.state.metadata_store import MetadataStore
from target.testing.harness.processes import free_port
from target.testing.harness.waiting import wait_until
from tests.support.config_sections import PairSpec
from tests.support.configuration import parse_config
from tests.support.hand_written_sites import SERIALS, ArrayUnderTest, HandWrittenSites
from tests.support.operated_array import BLOCK

pytestmark = pytest.mark.sample("none")

ANSWER_SECONDS = 8.0
PAIR = PairSpec("data", fence="never")
VOLUMES = (PAIR, PairSpec("local", is_paired=False))
"""An array that has never reached its peer serves only the second."""
ADVERTISED_PAIRS = [AdvertisedPair("data", 1, 4 << 20, 512, False, "data").as_json()]
ACCEPT = Frame(FrameType.ACCEPT)


class LinkClient:
    """A raw client of the array's replication port."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.writer = writer
        self._reader = reader
        self._stream = FrameStream()
        self.frames: list[Frame] = []

    @classmethod
    @asynccontextmanager
    async def connection(cls, port: int) -> AsyncIterator[Self]:
        client = cls(*await asyncio.open_connection("127.0.0.1", port))
        try:
            yield client
        finally:
            client.writer.transport.abort()
            with suppress(OSError):
                await client.writer.wait_closed()

    def send(self, *frames: Frame) -> None:
        for frame in frames:
            self.writer.write(b"".join(frame.encode()))

    async def receive(self) -> Frame:
        async with asyncio.timeout(ANSWER_SECONDS):
            while not self.frames:
                data = await self._reader.read(1 << 16)
                assert data, "the array hung up"
                self.frames += self._stream.receive_data(data)
        return self.frames.pop(0)

    async def is_accepted(self) -> bool:
        """Return True if the array sends the status of its pair, and False if it refuses the link."""
        while (kind := (await self.receive()).type) not in (FrameType.PAIR_STATUS, FrameType.REFUSED):
            pass
        return kind is FrameType.PAIR_STATUS

    async def hung_up(self) -> list[Frame]:
        """Wait for the array to close the connection and return the frames received. Raise TimeoutError otherwise."""
        with suppress(ConnectionError):
            async with asyncio.timeout(ANSWER_SECONDS):
                while data := await self._reader.read(1 << 16):
                    self.frames += self._stream.receive_data(data)
        return self.frames

    async def refusal(self) -> str:
        """Wait for the array to close the connection and return the reason in its REFUSED frame."""
        (frame,) = [frame for frame in await self.hung_up() if frame.type is FrameType.REFUSED]
        return bytes(frame.payload).decode()


@asynccontextmanager
async def listening_array(directory: Path) -> AsyncIterator[tuple[ArrayUnderTest, int]]:
    """Run array B, the listening side, without array A. Yield it and its replication port."""
    port = free_port()
    array = ArrayUnderTest("b", directory, VOLUMES, f"127.0.0.1:{port}", "127.0.0.1:1")
    try:
        await array.start()
        yield array, port
        await assert_serving(array)
        assert "Traceback" not in array.log, array.log
    finally:
        await array.stop()


async def assert_serving(array: ArrayUnderTest) -> None:
    assert (await array.write(1, 1, b"\x5a" * BLOCK)).status == 0
    assert bytes((await array.read(1, 1)).data_in) == b"\x5a" * BLOCK


def hello_of(**changes: Any) -> Frame:
    """Return array A's HELLO frame with the given JSON fields replaced."""
    document = Hello(SERIALS["a"], SERIALS["b"], (), identity="a stranger").as_json()
    return Frame(FrameType.HELLO, payload=json.dumps({**document, **changes}).encode())


def hello_text(text: str) -> Frame:
    return Frame(FrameType.HELLO, payload=text.encode())


def frame_with_length(payload_length: int, kind: int = FrameType.HELLO) -> bytes:
    """Return a frame header with a valid CRC and no payload."""
    header = struct.pack("!BBHIIQIII", kind, 0, 0, 0, 0, 0, 0, payload_length, 0)
    return header + crc32c.crc32c(header).to_bytes(4, "big")


def damaged_payload() -> bytes:
    header, payload = hello_of().encode()
    return bytes(header) + bytes(payload)[:-1] + b"!"


INVALID_HANDSHAKES: dict[str, tuple[Callable[[], bytes | Frame], str]] = {
    "zeros": (lambda: bytes(4096), "not a remote-copy frame"),
    "another array": (lambda: hello_of(serial="31000"), "array 31000 is at the other end, but array 30095 is the"),
    "expects another": (lambda: hello_of(peer_serial="31000"), "array 30095 expects array 31000"),
    "itself": (lambda: hello_of(serial=SERIALS["b"]), "array 30096 is at the other end"),
    "another version": (lambda: hello_of(versions=[1, 99]), "no common version of the link protocol: the refused"),
    "no version": (lambda: hello_of(versions=[]), "no common version"),
    "infinite version": (lambda: hello_of(versions=[float("inf")]), "HELLO cannot be read"),
    "half a hello": (lambda: hello_text(f'{{"versions": {list(VERSIONS)}}}'), "HELLO cannot be read"),
    "another format": (lambda: hello_text('{"versions": [3]}'), "no common version of the link protocol: the refused"),
    "pairs of nothing": (lambda: hello_of(pairs=[[1, 2], 3]), "HELLO cannot be read"),
    "not json": (lambda: hello_text("versions=1"), "HELLO cannot be read: not JSON"),
    "deep json": (lambda: hello_text("[" * 100_000), "HELLO cannot be read: not JSON"),
    "not an object": (lambda: hello_text("[1, 2]"), "HELLO cannot be read: Expected `object`, got `array`"),
    "forged log line": (lambda: hello_of(serial="1\n2026-01-01 ERROR"), r"array 1\n2026-01-01 ERROR is at"),
    "endless serial": (lambda: hello_of(serial="9" * 100_000), "array 999999"),
    "half a character": (
        lambda: hello_of(serial="\ud800"),
        r"array \ud800",
    ),
    "no hello": (lambda: Frame(FrameType.WRITE, 1, 1, 1, 0, 512, payload=bytes(512)), "WRITE before HELLO"),
    "garbage": (lambda: b"GET / HTTP/1.1\r\nHost: array.example.org\r\n\r\n", "not a remote-copy frame"),
    "too long": (lambda: frame_with_length(MAX_PAYLOAD_LENGTH + 1), f"frame of {MAX_PAYLOAD_LENGTH + 1} bytes"),
    "unknown type": (lambda: frame_with_length(0, 99), "frame of unknown type 99"),
    "damaged": (damaged_payload, "HELLO frame: payload CRC32C does not match"),
}


async def test_invalid_handshakes_are_rejected_and_logged(tmp_path: Path) -> None:
    async with listening_array(tmp_path) as (array, port):
        for name, (make, reason) in INVALID_HANDSHAKES.items():
            known = len(array.log)
            async with LinkClient.connection(port) as client:
                sent = make()
                client.writer.write(sent) if isinstance(sent, bytes) else client.send(sent)
                assert reason in await client.refusal(), name
            lines = array.log[known:].splitlines()
            assert len(lines) == 1 and f"link to array 30095 refused: {reason}" in lines[0], (name, lines)
            assert len(lines[0]) < 500


async def test_silent_or_slow_client_is_disconnected(tmp_path: Path) -> None:
    """One client sends no data. The other sends its HELLO one byte at a time."""
    async with listening_array(tmp_path) as (array, port):
        async with LinkClient.connection(port) as silent, LinkClient.connection(port) as dripping:
            dripping.writer.write(frame_with_length(MAX_HELLO_LENGTH))
            refusals = asyncio.gather(silent.refusal(), dripping.refusal())

            def drip() -> bool:
                dripping.writer.write(b"{")
                return refusals.done()

            await wait_until(drip, what="both refused")
            assert set(await refusals) == {
                "no HELLO from the other end for 3 s; if the peer is running, check the MTU of the network"
            }
        assert array.log.count("link to array 30095 refused: no HELLO") == 1  # repeats are not logged


async def test_excess_connections_are_rejected_and_the_peer_can_connect_afterwards(tmp_path: Path) -> None:
    async with listening_array(tmp_path) as (array, port):
        crowd = [await asyncio.open_connection("127.0.0.1", port) for _ in range(40)]
        await wait_until(lambda: "too many connections" in array.log, what="a refusal in the log")
        await assert_serving(array)
        for _, writer in crowd:
            writer.transport.abort()

        async def linked() -> bool:
            async with LinkClient.connection(port) as peer:
                peer.send(hello_of(pairs=ADVERTISED_PAIRS), ACCEPT)
                return await peer.is_accepted()

        await wait_until(linked, what="a free connection for the peer")


async def test_malformed_frame_after_a_valid_hello_closes_the_link(tmp_path: Path) -> None:
    malformed = [
        Frame(FrameType.PAIR_STATUS, 1, length_bytes=77, payload=encode_parts(PairEpoch().encode().encode(), b"", b"")),
        Frame(FrameType.PAIR_STATUS, 1, payload=b"\xff" * 20),
        Frame(FrameType.PAIR_STATUS, 1, payload=encode_parts(b"[]", b"", b"")),
        Frame(FrameType.PAIR_STATUS, 1, payload=encode_parts(b'{"epoch": ', b"", b"")),
        Frame(FrameType.PROPOSE, 1, 1, 1, payload=b"{}"),
        Frame(FrameType.PROPOSE, 1, 1, 1, payload=encode_parts(b"\xff", b"{}", b"")),
        Frame(FrameType.REQUEST, 1, 1, payload=b"\xff\xff"),
        Frame(FrameType.REQUEST, 1, 1, payload=b'{"verb": "CREATE"}'),
        Frame(FrameType.HELLO),
    ]
    async with listening_array(tmp_path) as (array, port):
        for frame in malformed:
            async with LinkClient.connection(port) as peer:
                peer.send(hello_of(pairs=ADVERTISED_PAIRS), ACCEPT, frame)
                assert await peer.refusal(), frame
            await wait_until(lambda: array.log.count("is up") == array.log.count("is down"), what="the link down")


async def test_requests_for_an_unknown_pair_epoch_or_range_get_error_replies(tmp_path: Path) -> None:
    frames = [
        Frame(FrameType.WRITE, 1, 1, 5, 0, 512, payload=bytes(512)),  # unknown epoch
        Frame(FrameType.READ, 1, 2, 0, 1 << 60, 1 << 31),
        Frame(FrameType.WRITE, 99, 3, 0, 0, 512, payload=bytes(512)),  # unknown pair
        Frame(FrameType.STATE, 1, 4, 0, length_bytes=77),
    ]
    async with listening_array(tmp_path) as (_, port), LinkClient.connection(port) as peer:
        peer.send(hello_of(pairs=ADVERTISED_PAIRS), ACCEPT, Frame(FrameType.ANSWER, request=4711), *frames)
        answers: dict[int, int] = {}
        while len(answers) < len(frames):
            frame = await peer.receive()
            if frame.type is FrameType.ANSWER:
                answers[frame.request] = frame.flags
        assert set(answers) == {1, 2, 3, 4} and 0 not in answers.values()


async def test_new_peer_connection_replaces_the_old_one(tmp_path: Path) -> None:
    """A power failure at the peer leaves the old connection half open."""
    advertised = AdvertisedPair("data", 1, 4 << 20, 512, False, "data")
    status = Frame(FrameType.PAIR_STATUS, 1, payload=encode_parts(PairEpoch().encode().encode(), b"", b""))
    hello = Hello(SERIALS["a"], SERIALS["b"], (advertised,)).to_frame()
    async with listening_array(tmp_path) as (array, port), LinkClient.connection(port) as old:
        old.send(hello, ACCEPT, status)
        await array.until_linked()
        deadline = asyncio.get_running_loop().time() + 8
        while True:  # the array may reject attempts until its pairs have processed the link loss
            async with LinkClient.connection(port) as new:
                new.send(hello, ACCEPT, status)
                if await new.is_accepted():
                    await old.hung_up()
                    await array.until_linked()
                    return
            assert asyncio.get_running_loop().time() < deadline


IN_PROCESS = """
[array]
serial = "30096"
state_dir = "{0}"
portals = ["127.0.0.1:0"]
[[volumes]]
name = "v"
lun = 0
ldev = 1
file = "v.img"
size = "4MiB"
[remote_copy]
listen = "127.0.0.1:{1}"
peer = "127.0.0.1:1"
peer_serial = "30095"
[[pairs]]
name = "data"
volume = "v"
"""


@pytest.mark.parametrize("ends", ["saved", "failed", "link lost"])
async def test_peer_identity_is_persisted_before_pair_status_is_sent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ends: str
) -> None:
    saving = asyncio.Event()
    resume = asyncio.Event()
    save_peer = MetadataStore.save_peer_identity

    async def slowly(store: MetadataStore, serial: str, identity: str) -> None:
        saving.set()
        await resume.wait()
        if ends == "failed" and not store.load_peer_identity("tried"):
            await save_peer(store, "tried", "once")
            raise MediumFailure("the metadata cannot be written")
        await save_peer(store, serial, identity)

    monkeypatch.setattr(MetadataStore, "save_peer_identity", slowly)
    port = free_port()
    array = Array.open(parse_config(IN_PROCESS.format(tmp_path, port), "array.toml"), HealthMonitor)
    await array.start()
    (replica,) = [each.replica for each in array.volumes.list_controls(array.volumes)]
    status = Frame(FrameType.PAIR_STATUS, 1, payload=encode_parts(PairEpoch().encode().encode(), b"", b""))
    try:
        async with LinkClient.connection(port) as peer:
            peer.send(hello_of(pairs=ADVERTISED_PAIRS), ACCEPT, status)
            handshake = [FrameType.HELLO, FrameType.ACCEPT, FrameType.DELAY_PROBE]
            assert [(await peer.receive()).type for _ in handshake] == handshake
            await saving.wait()
            assert not replica.is_connected and not peer.frames
            if ends != "link lost":
                resume.set()
            if ends == "saved":
                assert (await peer.receive()).type is FrameType.PAIR_STATUS
                await wait_until(lambda: replica.is_connected, what="the pair connected")
            if ends == "failed":
                assert "disk failure while handling a request" in await peer.refusal()
        resume.set()
        await wait_until(lambda: not replica.link.is_up and not replica.is_connected, what="the link down")

        async def reconnected() -> bool:
            async with LinkClient.connection(port) as again:
                again.send(hello_of(pairs=ADVERTISED_PAIRS), ACCEPT, status)
                return await again.is_accepted()

        await wait_until(reconnected, what="the peer to reconnect")
    finally:
        resume.set()
        await array.stop()


# Two array processes


async def test_wrong_peer_serial_is_logged_by_both_arrays(tmp_path: Path) -> None:
    port = free_port()
    listening = ArrayUnderTest("b", tmp_path, VOLUMES, f"127.0.0.1:{port}", "127.0.0.1:1")
    dialling = ArrayUnderTest("a", tmp_path, VOLUMES, f"127.0.0.1:{free_port()}", f"127.0.0.1:{port}")
    dialling.config.write_text(dialling.config.read_text().replace('peer_serial = "30096"', 'peer_serial = "30098"'))
    try:
        await listening.start()
        await dialling.start()
        message = "link to array 30098 refused: array 30096 is at the other end, but array 30098 is the configured peer"
        await wait_until(lambda: message in dialling.log, within=20, what="the reason at the array that dials")
        message = "link to array 30095 refused: "
        await wait_until(lambda: message in listening.log, what="the reason at the array that listens")
        for array in (listening, dialling):
            await assert_serving(array)
            assert StatusFlag.LINK_UP not in (await array.status(0)).flags
            assert "Traceback" not in array.log
            assert array.log.count("refused: ") <= 3  # despite repeated connection attempts
    finally:
        await dialling.stop()
        await listening.stop()


async def test_rejected_client_does_not_disturb_a_pair(tmp_path: Path) -> None:
    async with HandWrittenSites(tmp_path, [PAIR]) as arrays:
        await arrays.create()
        assert arrays.cable.target is not None
        async with LinkClient.connection(arrays.cable.target[1]) as client:
            client.send(hello_of(serial="31000"))
            assert "array 31000" in await client.refusal()
        assert (await arrays.a.write(0, 0, b"mirrored" * 64)).status == 0
        assert (await arrays.b.status(0)).state is PairState.PAIR
        assert arrays.equal()
        await arrays.a.control(0, PairOut.SPLIT)


@pytest.mark.parametrize("answer", [b"SSH-2.0-OpenSSH_9.2p1 Debian-2\r\n" * 4, b""], ids=["another service", "nothing"])
async def test_array_keeps_serving_if_the_peer_address_is_another_service(answer: bytes, tmp_path: Path) -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(answer)
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        array = ArrayUnderTest("a", tmp_path, VOLUMES, f"127.0.0.1:{free_port()}", f"127.0.0.1:{port}")
        try:
            await array.start()
            await wait_until(lambda: "link to array 30096 refused: " in array.log, what="a reason in the log")
            await assert_serving(array)
            assert "Traceback" not in array.log
        finally:
            await array.stop()
