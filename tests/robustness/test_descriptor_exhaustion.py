"""Out of file descriptors: array and shim log it once, retry accepting, and keep serving existing sessions."""

import asyncio
import os
import resource
from contextlib import AsyncExitStack
from pathlib import Path

from target.testing.harness.waiting import wait_until
from tests.support.array_process import running_array
from tests.support.cdbs import TEST_UNIT_READY
from tests.support.shims import plain_array, shim

WARNING = "cannot accept new connections: Too many open files; existing connections are not affected"


async def overrun(pid: int, port: int, log: Path, stack: AsyncExitStack) -> None:
    """Lower the process's descriptor limit, and exceed it with connections for several accept attempts."""
    open_now = len(os.listdir(f"/proc/{pid}/fd"))
    limits = resource.prlimit(pid, resource.RLIMIT_NOFILE)
    resource.prlimit(pid, resource.RLIMIT_NOFILE, (open_now + 8, limits[1]))
    stack.callback(resource.prlimit, pid, resource.RLIMIT_NOFILE, limits)
    writers = [(await asyncio.open_connection("127.0.0.1", port))[1] for _ in range(30)]
    await wait_until(lambda: WARNING in log.read_text(), what="the warning in the log")
    waited = asyncio.get_running_loop().time() + 2.5  # asyncio retries once per second
    await wait_until(lambda: asyncio.get_running_loop().time() > waited, what="further attempts")
    for writer in writers:
        writer.transport.abort()


def assert_logged_once(log: str) -> None:
    assert log.count(WARNING) == 1 and "Traceback" not in log, log


async def test_portal_survives_descriptor_exhaustion(tmp_path: Path) -> None:
    async with running_array(tmp_path) as array, AsyncExitStack() as stack:
        session = await array.connect()
        await overrun(array.process.pid, array.address[1], array.process.log, stack)
        assert (await session.execute(0, TEST_UNIT_READY)).status == 0
        await array.assert_serving()
        assert_logged_once(array.log)
        session.close()


async def test_shim_survives_descriptor_exhaustion(tmp_path: Path) -> None:
    async with plain_array(tmp_path) as array, shim(tmp_path, array) as running, AsyncExitStack() as stack:
        session = await running.host()
        await overrun(running.process.pid, running.port, running.process.log, stack)
        assert (await session.execute(0, TEST_UNIT_READY)).status == 0
        await (await running.host("another", 2)).logout()
        assert_logged_once(running.log)
        session.close()


async def test_replication_listener_survives_descriptor_exhaustion(tmp_path: Path) -> None:
    config = tmp_path / "site-b.toml"
    config.write_text(
        """
        [array]
        serial = "30096"
        portals = ["127.0.0.1:0"]
        [remote_copy]
        listen = "127.0.0.1:0"
        peer = "127.0.0.1:1"
        peer_serial = "30095"
        [[volumes]]
        name = "v"
        size = "1MiB"
        """
    )
    async with running_array(tmp_path, "--config", str(config)) as array, AsyncExitStack() as stack:
        await overrun(array.process.pid, _other_port(array.process.pid, array.address[1]), array.process.log, stack)
        await array.assert_serving()
        assert_logged_once(array.log)


def _other_port(pid: int, portal: int) -> int:
    """Return the process's listening port other than ``portal``, from /proc."""
    inodes = set()
    for name in os.listdir(f"/proc/{pid}/fd"):
        inodes.add(os.readlink(f"/proc/{pid}/fd/{name}").removeprefix("socket:[").removesuffix("]"))
    rows = (line.split() for line in Path(f"/proc/{pid}/net/tcp").read_text().splitlines()[1:])
    ports = {int(row[1].partition(":")[2], 16) for row in rows if row[3] == "0A" and row[9] in inodes}
    (port,) = ports - {portal}
    return port
