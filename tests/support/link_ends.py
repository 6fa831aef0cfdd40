"""The two ends of a replication link connection, for unit tests."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

from storage_model.protocol.hello_frames import Hello
from storage_model.protocol.link_frames import Frame, FrameType
from target.replication.link.connection import LinkConnection
from target.replication.link.tls import LinkTls
from target.replication.link.transport import LinkTransport
from target.testing.harness.waiting import wait_until
from tests.support.link_certificates import Authority

ENDS = "30095", "30096"
MEBIBYTE = 1 << 20


def get_listen_address(transport: LinkTransport) -> tuple[str, int]:
    """Return the bound host and port of a listening transport that has been started."""
    assert transport._server is not None
    return transport._server.bound[0]


class End:
    """Link endpoint that answers each request with its payload; handlers wait while ``released`` is clear."""

    def __init__(self, serial: str, tls: LinkTls | None = None) -> None:
        hello = Hello(serial, ENDS[serial == ENDS[0]], ())
        self.transport = LinkTransport(
            hello, lambda hello: None, self.lost, self.received, is_peer_new=lambda: False, tls=tls
        )
        self.handled: list[bytes] = []
        self.released = asyncio.Event()
        self.released.set()
        self.writes_now = 0
        self.transport.write_now = self.write_now

    def write_now(self, frame: Frame) -> bool:
        """Complete the next ``writes_now`` writes synchronously and decline the rest."""
        self.writes_now -= 1
        return self.writes_now >= 0

    async def lost(self, reason: str) -> None:
        pass

    async def received(self, frame: Frame) -> None:
        self.handled.append(bytes(frame.payload))
        if not self.released.is_set():
            await self.released.wait()
        self.transport.send(Frame(FrameType.ANSWER, request=frame.request, payload=frame.payload))

    @property
    def connection(self) -> LinkConnection:
        assert self.transport._connection is not None
        return self.transport._connection

    @property
    def stream(self) -> asyncio.Transport:
        assert self.connection._transport is not None
        return self.connection._transport


@contextlib.asynccontextmanager
async def two_ends(tls: tuple[LinkTls, LinkTls] | None = None) -> AsyncIterator[tuple[End, End]]:
    a, b = (End(serial, tls and tls[index]) for index, serial in enumerate(ENDS))
    await b.transport.start(("127.0.0.1", 0), ("127.0.0.1", 1))
    try:
        await a.transport.start(("127.0.0.1", 0), get_listen_address(b.transport))
        await wait_until(lambda: a.transport.is_up and b.transport.is_up, what="both ends up")
        yield a, b
    finally:
        b.released.set()
        await a.transport.stop()
        await b.transport.stop()


def certificates(directory: Path) -> tuple[LinkTls, LinkTls]:
    authority = Authority(directory)
    a, b = (authority.issue(f"array-{serial}", serial).load() for serial in ENDS)
    return a, b
