"""New link settings: the connection stays up, the next one uses them, and both ends report a mismatch."""

import asyncio
from pathlib import Path

import pytest

from target.testing.harness.processes import free_port
from target.testing.harness.waiting import wait_until
from tests.support.link_ends import ENDS, End, certificates, get_listen_address, two_ends

pytestmark = pytest.mark.sample("one case")


async def until_reported(ends: tuple[End, End], text: str) -> None:
    """Wait until both ends report a problem that contains ``text`` or, if that is empty, none."""

    def is_reported() -> bool:
        problems = [end.transport.probe.problem for end in ends]
        return all(text in problem for problem in problems) if text else not any(problems)

    await wait_until(is_reported, what=f"the probe result {text!r} at both ends")


@pytest.mark.parametrize("first", [0, 1], ids=["dialer first", "listener first"])
async def test_mismatch_is_reported_until_both_ends_have_changed(first: int, tmp_path: Path) -> None:
    tls = certificates(tmp_path)
    async with two_ends() as ends:
        a, b = ends
        address = get_listen_address(b.transport)
        connection = a.connection
        ends[first].transport.reconfigure([address], tls[first])
        await until_reported(ends, "could not reconnect")
        ends[1 - first].transport.reconfigure([address], tls[1 - first])
        await until_reported(ends, "")
        assert a.connection is connection and not a.transport.is_encrypted
        connection.disconnect("link flap")
        await wait_until(lambda: a.transport.is_up, what="the next connection")
        assert a.transport.is_encrypted


async def test_listener_moves_without_closing_the_connection() -> None:
    async with two_ends() as ends:
        a, b = ends
        old = get_listen_address(b.transport)
        new = ("127.0.0.1", free_port())
        connection = a.connection
        await b.transport.listen(new)
        b.transport.reconfigure([old], None)
        await until_reported(ends, f"127.0.0.1:{old[1]} cannot be reached: Connection refused")
        a.transport.reconfigure([new], None)
        await until_reported(ends, "")
        assert a.connection is connection


async def test_reload_does_not_end_the_delay_before_the_link_starts() -> None:
    """A restarted array stays unreachable for a moment, so that its peer can take over."""
    end = End(ENDS[1])
    try:
        await end.transport.listen(("127.0.0.1", 0))
        with pytest.raises(ConnectionRefusedError):
            await asyncio.open_connection(*get_listen_address(end.transport))
    finally:
        await end.transport.stop()
