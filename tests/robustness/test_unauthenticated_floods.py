"""Valid requests without credentials interrupt neither a writing host nor the link, on any listening port.

With ``-s``, the test prints the longest pause for each port. FLOOD_SECONDS in the environment sets the time per port.
"""

import asyncio
import os
import re
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from storage_model.options.token import VaultToken
from target.testing.harness.processes import ChildProcess, free_port, running
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import RESERVE_6, write_cdb
from tests.support.managed_sites import TIMEOUT_SECONDS, ManagedSite, run_module
from tests.support.operated_array import BLOCK
from tests.support.quorum_sites import QuorumSites, quorum_sites, send
from tests.support.shims import GOOD

FLOOD_SECONDS = os.environ.get("FLOOD_SECONDS", "2")
MAX_PAUSE_SECONDS = 1.0
MAX_LOG_LINES = 500
LOGIN_INTERVAL_SECONDS = 0.2
DATA_LUN = 1


async def add_witness(lab: QuorumSites, directory: Path, cleanup: AsyncExitStack) -> int:
    """Give the sites a witness with TLS, and return its port."""
    port = free_port()
    state = f"--state-dir={directory}/witness"
    command = [sys.executable, "-m", "target", "witness", "serve", "--address=127.0.0.1", f"--port={port}", state]
    witness = await ChildProcess.start("witness", command, directory)
    cleanup.push_async_callback(witness.end)
    await wait_until(lambda: "listening" in witness.log.read_text(), within=TIMEOUT_SECONDS)

    printed = await run_module("target", "witness", "token", state)
    await lab.run(re.findall(r"witness set \w+", printed.output)[0])
    return port


async def measure_longest_pause(
    step: Callable[[], Awaitable[object]], flood: asyncio.Task[object], interval_seconds: float = 0
) -> float:
    longest_seconds = 0.0
    while not flood.done():
        started_at = time.monotonic()
        await step()
        longest_seconds = max(longest_seconds, time.monotonic() - started_at)
        await asyncio.wait([flood], timeout=interval_seconds)
    return longest_seconds


@pytest.mark.slow
async def test_flood_of_any_port_does_not_interrupt_a_host(tmp_path: Path) -> None:
    vault = ManagedSite(tmp_path, "oslo")
    vault_token = VaultToken.decode(vault.init_vault(None))
    async with quorum_sites(tmp_path, "--group shop") as lab, running(vault), AsyncExitStack() as cleanup:
        paris = lab.sites.paris  # the site that listens for the link
        witness_port = await add_witness(lab, tmp_path, cleanup)
        web_port = free_port()
        api_port = free_port()
        await lab.run(f"site set --http 127.0.0.1:{web_port}", "paris")
        await lab.run(f"site set --api 127.0.0.1:{api_port}", "paris")
        await lab.run("volume add data 16M --group shop")

        node = await lab.add_host("node1", "paris", "--group shop")
        session = await node.log_in()
        assert await send(session, RESERVE_6) == GOOD
        await lab.run("pair wait data protected")

        async def write() -> None:
            assert await send(session, write_cdb(0, 1), bytes(BLOCK), DATA_LUN) == GOOD

        async def log_in() -> None:
            await (await node.log_in()).logout()

        for name, protocol, port in (
            ("portal", "iscsi", paris.port),
            ("shim", "iscsi", node.shim.port),
            ("web UI", "http", web_port),
            ("API", "https", api_port),
            ("link", "tls", paris.options.link_port),
            ("join", "join", paris.options.link_port),
            ("witness", "https", witness_port),
            ("vault", "tls", vault_token.address.port),
        ):
            offsets = {log: len(log.read_text()) for log in tmp_path.glob("*.log")}
            arguments = protocol, str(port), FLOOD_SECONDS, node.iqn
            flood = asyncio.create_task(run_module("tests.robustness.flood", *arguments))
            write_seconds, login_seconds = await asyncio.gather(
                measure_longest_pause(write, flood), measure_longest_pause(log_in, flood, LOGIN_INTERVAL_SECONDS)
            )
            print(f"{name}: longest write {write_seconds * 1e3:.0f} ms, login {login_seconds * 1e3:.0f} ms")

            assert int(flood.result().output) > 0, f"{name} did not answer"
            assert write_seconds < MAX_PAUSE_SECONDS, name
            for log, offset in offsets.items():
                logged = log.read_text()[offset:]
                assert not re.search("link to .* is down|Traceback", logged), logged
                assert logged.count("\n") < MAX_LOG_LINES, (name, log.name)
