"""``tests/support/fork_server.py``: a forked program behaves like one in a new interpreter."""

import asyncio
import gc
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from target.testing.harness import processes
from target.testing.harness.arrays import ArrayProgram
from target.testing.harness.processes import run_to_end
from target.testing.harness.waiting import wait_until
from tests.support.array_command import ANY
from tests.support.fork_server import ForkServer

pytestmark = pytest.mark.sample("none")


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[ForkServer]:
    server = ForkServer()
    monkeypatch.setattr(processes, "spawn", server.spawn)
    yield server
    server.close()


@pytest.mark.sample("all")
async def test_forked_program_has_the_result_of_a_new_interpreter(monkeypatch: pytest.MonkeyPatch) -> None:
    commands = [[sys.executable, "-m", "target", "serve", option] for option in ("--help", "--no-such-option")]
    await run_to_end(commands[0], 60)  # starts the server before the environment changes
    monkeypatch.setenv("COLUMNS", "55")
    forked = [await run_to_end(command, 60) for command in commands]
    monkeypatch.setattr(processes, "spawn", asyncio.create_subprocess_exec)
    assert forked == [await run_to_end(command, 60) for command in commands]
    assert [result.status for result in forked] == [0, 2]


async def test_forked_array_reports_its_signal_and_dies_with_the_server(server: ForkServer, tmp_path: Path) -> None:
    array = await ArrayProgram(tmp_path, *ANY, "--volume", "1MiB", name="array").start()
    assert b"fork_server" in Path(f"/proc/{array.process.pid}/cmdline").read_bytes()
    await array.kill()
    assert array.process.exit_status == -signal.SIGKILL
    await array.start()
    server.close()
    await wait_until(lambda: not array.running)
    await array.stop()
    with pytest.raises(ConnectionRefusedError):
        await asyncio.open_connection(*array.address)


@pytest.mark.parametrize("has_started", [False, True])
def test_loop_that_ends_before_its_program_leaves_no_pipe_open(server: ForkServer, has_started: bool) -> None:
    async def start() -> None:
        command = sys.executable, "-m", "target", "serve", *ANY, "--volume", "1MiB"
        starting = asyncio.create_task(server.spawn(*command, cwd=processes.ROOT, stderr=asyncio.subprocess.PIPE))
        await asyncio.wait([starting], timeout=None if has_started else 0.01)

    asyncio.run(start())
    gc.collect()  # an open pipe raises a ResourceWarning, which would otherwise fail a later test
