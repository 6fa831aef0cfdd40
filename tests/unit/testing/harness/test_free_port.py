"""The reservation of free ports, which lets several test runs share a machine."""

import os
import socket
import sys
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from storage_model.errors import PairvolError
from target.testing.harness import processes
from target.testing.harness.processes import ChildProcess, free_port

HOLD_LOWEST_PORT = """
import secrets, time
from target.testing.harness.processes import free_port
secrets.randbelow = lambda limit: 0
print(free_port(), "ready", sep="\\n", flush=True)
time.sleep(600)
"""


async def test_processes_that_choose_the_same_port_get_different_ones(tmp_path: Path) -> None:
    ports = []
    async with AsyncExitStack() as cleanup:
        for name in ("first", "second"):
            child = await ChildProcess.start(name, [sys.executable, "-c", HOLD_LOWEST_PORT], tmp_path)
            cleanup.push_async_callback(child.end)
            ports += await child.until_ready(processes.READY_SECONDS)
    assert len(set(ports)) == 2


def test_port_of_another_server_is_not_returned(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        _, port = server.getsockname()
        monkeypatch.setattr(processes, "_PORTS", [port])
        with pytest.raises(PairvolError, match="no port"):
            free_port()


def test_long_run_releases_its_oldest_reservations() -> None:
    before = len(os.listdir("/proc/self/fd"))
    for _ in range(2 * processes._MAX_RESERVED_PORTS):
        free_port()
    assert len(os.listdir("/proc/self/fd")) <= before + processes._MAX_RESERVED_PORTS
