"""The recorder of the traces that ``scripts/bench --workloads`` replays: PostgreSQL under pgbench in a Linux guest.

It is no test, but uses pytest's fixtures. This command replaces the files in ``scripts/benchmark/traces`` (8 minutes):
``scripts/test --system -o python_functions=record_trace tests/system/linux/record_pgbench.py``.
"""

import asyncio
from importlib.metadata import version
from pathlib import Path

import pytest

from scripts.benchmark.command_traces import RECORDINGS, format_trace
from target.testing.harness.arrays import ArrayProgram
from target.testing.harness.processes import running
from target.testing.harness.waiting import wait_until
from tests.support.recording_relay import RecordingRelay

pytestmark = pytest.mark.slow

_COMMANDS = 1500
_RESPONSE_DELAY_SECONDS = 0.004
"""Without a delay, the disk is so much faster than the guest's processor that clients rarely share a commit."""
_PGBENCH = Path(__file__).with_name("steps") / "pgbench.sh"


@pytest.mark.parametrize("clients", [1, 8])
async def record_trace(clients: int, linux_host, tmp_path: Path) -> None:
    machine = linux_host(packages=["postgresql"])
    options = "--portal=127.0.0.1:0", f"--volume=2G,file={tmp_path / 'data.vol'}"
    async with running(ArrayProgram(tmp_path, *options, name="array")) as array:
        relay = RecordingRelay(array.address, _RESPONSE_DELAY_SECONDS)
        server = await asyncio.start_server(relay.serve, "127.0.0.1", 0)
        url = f"iscsi://127.0.0.1:{server.sockets[0].getsockname()[1]}/{array.iqn}/0"
        disk = await asyncio.to_thread(machine.attach, url)

        steady = await asyncio.wrap_future(machine.submit(["bash", _PGBENCH, disk, str(clients)], timeout=900))
        host = steady.stdout.splitlines()[-1]
        relay.commands.clear()
        await wait_until(lambda: len(relay.commands) > _COMMANDS, within=120, what="the end of the recording")
        await asyncio.to_thread(machine.power_off)
        server.close()
        server.close_clients()

    header = (
        f"# pgbench --client {clients} at scale 10 with default settings, two minutes into a spread checkpoint.\n"
        f"# Host: {host}.\n"
        f"# Disk: pairvol {version('pairvol')}, each response delayed by {1000 * _RESPONSE_DELAY_SECONDS:g} ms.\n"
        "# Recorded by tests/system/linux/record_pgbench.py.\n"
        "# Columns: operation, LBA, blocks of 512 bytes, later commands sent while this one was in flight.\n"
    )
    (RECORDINGS / f"pgbench-{clients}.txt").write_text(header + format_trace(relay.commands[:_COMMANDS]))
