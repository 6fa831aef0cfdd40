"""The recorder of the traces that ``scripts/bench --workloads`` replays: PostgreSQL under pgbench in a Linux guest.

It is no test, but uses pytest's fixtures. This command replaces the files in ``scripts/benchmark/traces`` (8 minutes):
``sudo scripts/test --system -o python_functions=record_trace tests/system/linux/record_pgbench.py``.
"""

import asyncio
import socket
from collections.abc import Iterator
from contextlib import AsyncExitStack
from importlib.metadata import version
from pathlib import Path

import pytest

from scripts.benchmark.command_traces import RECORDINGS, format_trace
from target.testing.harness.arrays import ArrayProgram
from target.testing.harness.processes import running
from target.testing.harness.waiting import wait_until
from tests.support.recording_relay import RecordingRelay
from tests.system.linux.guest import Guest
from tests.system.linux.guest_files import GUEST_PACKAGES, GuestFiles, guest_files
from tests.system.linux.network import HOST_ADDRESS, Network

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]

_COMMANDS = 1500
_RESPONSE_DELAY_SECONDS = 0.004
"""Without a delay, the disk is so much faster than the guest's processor that clients rarely share a commit."""


@pytest.fixture(scope="session")
def linux_files(require_root: None) -> Iterator[GuestFiles]:
    with guest_files((*GUEST_PACKAGES, "postgresql"), "postgresql-guest") as files:
        yield files


@pytest.mark.parametrize(("guest_number", "clients"), [(1, 1), (2, 8)])
async def record_trace(
    guest_number: int, clients: int, linux_files: GuestFiles, linux_directory: Path, tmp_path: Path
) -> None:
    async with AsyncExitStack() as stack:
        network = await Network.start(tmp_path)
        stack.push_async_callback(network.stop)
        options = "--portal=127.0.0.1:0", f"--volume=2G,file={tmp_path / 'data.vol'}"
        array = await stack.enter_async_context(running(ArrayProgram(tmp_path, *options, name="array")))
        relay = RecordingRelay(array.address, _RESPONSE_DELAY_SECONDS)
        listener = network.call(lambda: socket.create_server((HOST_ADDRESS, 0)))
        await stack.enter_async_context(await asyncio.start_server(relay.serve, sock=listener))
        guest = await Guest.boot(guest_number, linux_files, network, linux_directory, uses_seccomp=True)
        stack.push_async_callback(guest.power_off)

        portal = f"{HOST_ADDRESS}:{listener.getsockname()[1]}"
        step = await guest.start("pgbench.sh", {"TARGET": array.iqn, "PORTAL": portal, "CLIENTS": clients})
        host = await step.announces("steady", within=600)
        relay.commands.clear()
        await wait_until(lambda: len(relay.commands) > _COMMANDS, within=120, what="the end of the recording")
        await step.tell("stop")
        await step.ended()

    header = (
        f"# pgbench --client {clients} at scale 10 with default settings, two minutes into a spread checkpoint.\n"
        f"# Host: {host}.\n"
        f"# Disk: pairvol {version('pairvol')}, each response delayed by {1000 * _RESPONSE_DELAY_SECONDS:g} ms.\n"
        "# Recorded by tests/system/linux/record_pgbench.py.\n"
        "# Columns: operation, LBA, blocks of 512 bytes, later commands sent while this one was in flight.\n"
    )
    (RECORDINGS / f"pgbench-{clients}.txt").write_text(header + format_trace(relay.commands[:_COMMANDS]))
