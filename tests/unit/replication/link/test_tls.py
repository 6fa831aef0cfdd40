"""Link security over real sockets with TLS: which peers are refused, and the reason in both logs."""

import asyncio
import contextlib
import logging
import re
import ssl
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest

from storage_model.protocol.hello_frames import Hello
from storage_model.protocol.link_frames import Frame, FrameType
from target.replication.link import lingering_close, protocol, transport
from target.replication.link.tls import LinkTls
from target.replication.link.transport import LinkTransport
from target.testing.harness.waiting import wait_until
from tests.support.link_certificates import Authority
from tests.support.link_ends import get_listen_address

pytestmark = pytest.mark.sample("one case")

EXPIRED = {"begins": -3, "ends": -2}
ENDS = "30095", "30096"
LOG = "pairvol.link"


class End:
    """Link endpoint that answers every request with the request's payload."""

    def __init__(self, serial: str, tls: LinkTls | None = None) -> None:
        hello = Hello(serial, ENDS[serial == ENDS[0]], ())
        self.transport = LinkTransport(
            hello, lambda hello: None, self.lost, self.received, is_peer_new=lambda: False, tls=tls
        )
        self.losses = 0

    async def lost(self, reason: str) -> None:
        self.losses += 1

    async def received(self, frame: Frame) -> None:
        self.transport.send(Frame(FrameType.ANSWER, request=frame.request, payload=frame.payload))

    @property
    def port(self) -> int:
        return get_listen_address(self.transport)[1]


@contextlib.asynccontextmanager
async def connected(a: End, b: End) -> AsyncIterator[None]:
    await b.transport.start(("127.0.0.1", 0), ("127.0.0.1", 1))
    try:
        await a.transport.start(("127.0.0.1", 0), ("127.0.0.1", b.port))
        yield
    finally:
        await a.transport.stop()
        await b.transport.stop()


async def both_up(a: End, b: End) -> None:
    await wait_until(lambda: a.transport.is_up and b.transport.is_up, what="both ends up")


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path)


def tls_of(authority: Authority, serial: str | None, **validity: int) -> LinkTls:
    return authority.issue(f"array-{serial}", serial, **validity).load()


async def test_frames_of_every_size_go_both_ways(authority: Authority) -> None:
    a, b = (End(serial, tls_of(authority, serial)) for serial in ENDS)
    async with connected(a, b):
        await both_up(a, b)
        payloads = [b"", b"x", bytes(65536), bytes(range(256)) * 16384]
        for end in (a, b):
            answers = await asyncio.gather(
                *(end.transport.request(Frame(FrameType.WRITE, payload=p)) for p in payloads)
            )
            assert [answer.payload for answer in answers] == payloads
        assert a.losses == b.losses == 0


type Setup = Callable[[Authority, Authority], LinkTls | None]
REFUSED: dict[str, tuple[Setup, Setup, str, str]] = {
    "another authority at the dialling end": (
        lambda _, other: tls_of(other, "30095"), lambda mine, _: tls_of(mine, "30096"),
        "TLS: ", "TLS: ",
    ),
    "expired at the dialling end": (
        lambda mine, _: tls_of(mine, "30095", **EXPIRED), lambda mine, _: tls_of(mine, "30096"),
        "TLS: ", "was rejected: certificate has expired",
    ),
    "expired at the listening end": (
        lambda mine, _: tls_of(mine, "30095"), lambda mine, _: tls_of(mine, "30096", **EXPIRED),
        "was rejected: certificate has expired", "TLS: ",
    ),
    "of another array, dialling": (
        lambda mine, _: tls_of(mine, "30097"), lambda mine, _: tls_of(mine, "30096"),
        "refuses the link: the certificate at the other end is for urn:pairvol:array:30097, not for",
        "the certificate at the other end is for urn:pairvol:array:30097, not for urn:pairvol:array:30095",
    ),
    "of another array, listening": (
        lambda mine, _: tls_of(mine, "30095"), lambda mine, _: tls_of(mine, "30097"),
        "is for urn:pairvol:array:30097", "is for urn:pairvol:array:30097",
    ),
    "of no array": (
        lambda mine, _: tls_of(mine, None), lambda mine, _: tls_of(mine, "30096"),
        "is for no array", "is for no array",
    ),
    "TLS at the listening end only": (
        lambda mine, _: None, lambda mine, _: tls_of(mine, "30096"), "refused: ", "TLS: ",
    ),
    "TLS at the dialling end only": (
        lambda mine, _: tls_of(mine, "30095"), lambda mine, _: None, "TLS: ", "not a remote-copy frame",
    ),
}  # fmt: skip


@pytest.mark.parametrize("name", REFUSED)
async def test_wrong_credentials_are_refused_with_the_reason_in_both_logs(
    name: str, tmp_path: Path, authority: Authority, caplog: pytest.LogCaptureFixture
) -> None:
    setup_a, setup_b, reason_at_a, reason_at_b = REFUSED[name]
    other = Authority(tmp_path, "another-authority")
    a = End(ENDS[0], setup_a(authority, other))
    b = End(ENDS[1], setup_b(authority, other))

    def is_logged(peer: str, reason: str) -> bool:
        lines = [record.getMessage() for record in caplog.records if record.name == LOG]
        return any(f"link to array {peer} refused: " in line and reason in line for line in lines)

    async with connected(a, b):
        await wait_until(lambda: is_logged(ENDS[1], reason_at_a), what="the reason in the dialer's log")
        await wait_until(lambda: is_logged(ENDS[0], reason_at_b), what="the reason in the listener's log")
        assert not a.transport.is_up and not b.transport.is_up and a.losses == b.losses == 0
    assert not re.search(r"TLS: \W*$", caplog.text, re.MULTILINE), "a reason is empty"


async def test_old_versions_of_tls_are_refused(authority: Authority) -> None:
    b = End(ENDS[1], tls_of(authority, ENDS[1]))
    old = tls_of(authority, ENDS[0]).client_context
    old.minimum_version = ssl.TLSVersion.TLSv1_2
    old.maximum_version = ssl.TLSVersion.TLSv1_2
    await b.transport.start(("127.0.0.1", 0), ("127.0.0.1", 1))
    try:
        with pytest.raises((ssl.SSLError, ConnectionError)):
            await asyncio.open_connection("127.0.0.1", b.port, ssl=old, server_hostname="")
    finally:
        await b.transport.stop()


# ------------------------------------------------------------------------------------------ unauthenticated clients


@pytest.mark.parametrize("with_tls", [False, True])
async def test_connection_flood_neither_ends_the_link_nor_locks_out_the_peer(
    with_tls: bool, authority: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Idle clients and clients that send garbage exceed the connection limit, before and after the peer connects."""
    for module in (protocol, lingering_close):
        monkeypatch.setattr(module, "PEER_TIMEOUT_SECONDS", 60.0)  # idle clients must not time out
    a, b = (End(serial, tls_of(authority, serial) if with_tls else None) for serial in ENDS)
    await b.transport.start(("127.0.0.1", 0), ("127.0.0.1", 1))
    clients = []
    try:
        for _ in range(2):
            for number in range(4 * transport._MAX_UNAUTHENTICATED):
                _, writer = await asyncio.open_connection("127.0.0.1", b.port)
                clients.append(writer)
                if number % 2:
                    writer.write(b"\xff" * 65536)
            await wait_until(lambda: len(b.transport.connections) <= transport._MAX_UNAUTHENTICATED + 1, what="room")
            if a.transport._dialer is None:
                await a.transport.start(("127.0.0.1", 0), ("127.0.0.1", b.port))
            await both_up(a, b)
        assert (await a.transport.request(Frame(FrameType.FLUSH, payload=b"there"))).payload == b"there"
        assert a.losses == b.losses == 0
    finally:
        for writer in clients:
            writer.transport.abort()
        await a.transport.stop()
        await b.transport.stop()


async def test_valid_hello_without_a_certificate_does_not_replace_the_link(authority: Authority) -> None:
    """On a link without TLS it would, because a new connection from the peer replaces the old one."""
    a, b = (End(serial, tls_of(authority, serial)) for serial in ENDS)
    async with connected(a, b):
        await both_up(a, b)
        anonymous = ssl.create_default_context(cafile=authority.file)
        anonymous.check_hostname = False
        for context in (None, anonymous):
            reader, writer = await asyncio.open_connection("127.0.0.1", b.port, ssl=context)
            for frame in (Hello(*ENDS, ()).to_frame(), Frame(FrameType.ACCEPT)):
                writer.write(b"".join(frame.encode()))
            with contextlib.suppress(ssl.SSLError, ConnectionError):
                assert b"30096" not in await reader.read()
            writer.transport.abort()
        assert a.transport.is_up and b.transport.is_up and a.losses == b.losses == 0


async def test_reconnecting_peer_replaces_its_half_open_connection(authority: Authority) -> None:
    a, again, b = (End(serial, tls_of(authority, serial)) for serial in (ENDS[0], *ENDS))
    async with connected(a, b):
        await both_up(a, b)
        old = b.transport._connection
        dialer = a.transport._dialer
        assert dialer is not None
        dialer.cancel()  # simulate a power loss, which leaves the old connection half-open
        try:
            await again.transport.start(("127.0.0.1", 0), ("127.0.0.1", b.port))
            await wait_until(lambda: b.transport._connection not in (None, old), what="the new connection in its place")
            await both_up(again, b)
            assert b.losses == 1
        finally:
            await again.transport.stop()


async def test_handshake_failures_are_rate_limited_in_the_log(caplog: pytest.LogCaptureFixture) -> None:
    b = End(ENDS[1])
    with caplog.at_level(logging.WARNING, LOG):
        for number in range(1000):
            b.transport.on_handshake_failed(f"another reason {number}")
    assert len(caplog.records) == transport._REJECT_LOG_BURST


@pytest.mark.parametrize(
    ("host", "with_tls", "warned"),
    [("127.0.0.1", False, False), ("::1", False, False), ("0.0.0.0", False, True), ("0.0.0.0", True, False)],
)
async def test_unauthenticated_link_on_a_public_address_logs_a_warning(
    host: str, with_tls: bool, warned: bool, authority: Authority, caplog: pytest.LogCaptureFixture
) -> None:
    b = End(ENDS[1], tls_of(authority, ENDS[1]) if with_tls else None)
    await b.transport.start((host, 0), ("127.0.0.1", 1))
    await b.transport.stop()
    assert ("can impersonate the peer" in caplog.text) == warned
