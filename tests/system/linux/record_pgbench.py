"""The recorder of the traces that ``scripts/bench --workloads`` replays: PostgreSQL under pgbench in a Linux guest.

It is no test, but uses pytest's fixtures. This command replaces the files in ``scripts/benchmark/traces`` (8 minutes):
``sudo scripts/test --system -o python_functions=record_trace tests/system/linux/record_pgbench.py``.
"""

import asyncio
from contextlib import AsyncExitStack
from importlib.metadata import version
from pathlib import Path

import pytest

from scripts.benchmark.command_traces import RECORDINGS, format_trace
from target.testing.harness.arrays import ArrayProgram
from target.testing.harness.processes import running
from target.testing.harness.waiting import wait_until
from tests.support.recording_relay import RecordingRelay
from tests.system.linux.shell import Shell

pytestmark = pytest.mark.slow

_COMMANDS = 1500
_RESPONSE_DELAY_SECONDS = 0.004
"""Without a delay, the disk is so much faster than the guest's processor that clients rarely share a commit."""


@pytest.mark.parametrize("clients", [1, 8])
async def record_trace(clients: int, linux_host, tmp_path: Path) -> None:
    shell = Shell(linux_host(packages=["postgresql"], memory="896M"))
    async with AsyncExitStack() as stack:
        options = "--portal=127.0.0.1:0", f"--volume=2G,file={tmp_path / 'data.vol'}"
        array = await stack.enter_async_context(running(ArrayProgram(tmp_path, *options, name="array")))
        relay = RecordingRelay(array.address, _RESPONSE_DELAY_SECONDS)
        server = await stack.enter_async_context(await asyncio.start_server(relay.serve, "127.0.0.1", 0))
        stack.callback(shell.host.power_off)

        shell.use(f"127.0.0.1:{server.sockets[0].getsockname()[1]}", array.iqn)
        host = (await asyncio.to_thread(shell, ". pgbench.sh", CLIENTS=clients)).splitlines()[-1]
        relay.commands.clear()
        await wait_until(lambda: len(relay.commands) > _COMMANDS, within=120, what="the end of the recording")

    header = (
        f"# pgbench --client {clients} at scale 10 with default settings, two minutes into a spread checkpoint.\n"
        f"# Host: {host}.\n"
        f"# Disk: pairvol {version('pairvol')}, each response delayed by {1000 * _RESPONSE_DELAY_SECONDS:g} ms.\n"
        "# Recorded by tests/system/linux/record_pgbench.py.\n"
        "# Columns: operation, LBA, blocks of 512 bytes, later commands sent while this one was in flight.\n"
    )
    (RECORDINGS / f"pgbench-{clients}.txt").write_text(header + format_trace(relay.commands[:_COMMANDS]))
