"""Management commands that are given the URL of a portal."""

import asyncio
import json
from contextlib import closing, suppress
from pathlib import Path

import pytest

from target.testing.harness.arrays import ArrayProgram
from target.testing.harness.processes import ProcessResult
from tests.support.managed_sites import run_module

pytestmark = pytest.mark.sample("none")

OPTIONS = "--portal", "127.0.0.1:0", "--volume", "1MiB"


async def reload_at(port: int) -> ProcessResult:
    return await run_module("target", "-a", f"iscsi://127.0.0.1:{port}", "config", "reload", "--json")


async def test_portal_leads_to_the_admin_socket_only_if_that_belongs_to_the_same_array(tmp_path: Path) -> None:
    array, other = (ArrayProgram(tmp_path, *OPTIONS, "--state-dir", str(tmp_path / name), name=name) for name in "ab")
    has_relayed = asyncio.Event()

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError):
            while data := await reader.read(1 << 16):
                writer.write(data)

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        from_array, to_array = await asyncio.open_connection(*array.address)
        await asyncio.gather(copy(reader, to_array), copy(from_array, writer))
        has_relayed.set()

    try:
        await asyncio.gather(array.start(), other.start())
        assert (await reload_at(array.port)).status == 0
        async with await asyncio.start_server(relay, "127.0.0.1", 0) as proxy:  # it could change any reply
            assert json.loads((await reload_at(proxy.sockets[0].getsockname()[1])).output)["code"] == "forbidden"
            await has_relayed.wait()
        (tmp_path / "b/admin.sock").replace(tmp_path / "a/admin.sock")
        assert json.loads((await reload_at(array.port)).output)["code"] == "forbidden"
    finally:
        await asyncio.gather(array.stop(), other.stop())


async def test_host_does_not_learn_the_state_directory(tmp_path: Path) -> None:
    options = *OPTIONS, "--state-dir", str(tmp_path / "a"), "--access", "initiator=*"
    array = await ArrayProgram(tmp_path, *options, name="array").start()
    try:
        refused = await reload_at(array.port)
    finally:
        await array.stop()
    assert refused.status == 2 and "use -a STATE_DIR" in refused.error and str(tmp_path) not in refused.error
