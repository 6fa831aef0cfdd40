"""The confirmation of losses on a terminal."""

import asyncio
import os
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

from target.testing.harness.waiting import wait_until
from tests.support.managed_sites import ManagedSite, ManagedSites

pytestmark = pytest.mark.slow

TIMEOUT_SECONDS = 30.0


@dataclass
class Terminal:
    descriptor: int
    process: asyncio.subprocess.Process

    async def read_question(self) -> str:
        output = bytearray()

        def is_asked() -> bool:
            with suppress(BlockingIOError):
                output.extend(os.read(self.descriptor, 4096))
            return output.endswith(b"accept these losses: ")

        await wait_until(is_asked, within=TIMEOUT_SECONDS, what="the question")
        return output.decode()

    def press(self, keys: str) -> None:
        os.write(self.descriptor, keys.encode())

    async def wait(self) -> int:
        return await asyncio.wait_for(self.process.wait(), TIMEOUT_SECONDS)


@asynccontextmanager
async def on_terminal(site: ManagedSite, line: str) -> AsyncIterator[Terminal]:
    descriptor, device = os.openpty()
    os.set_blocking(descriptor, False)
    words = sys.executable, "-m", "target", "-a", str(site.state), *line.split()
    process = await asyncio.create_subprocess_exec(*words, stdin=device, stdout=device, stderr=device)
    try:
        yield Terminal(descriptor, process)
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()
        os.close(device)
        os.close(descriptor)


async def test_only_yes_confirms_and_only_the_losses_that_were_shown(tmp_path: Path) -> None:
    async with ManagedSites(tmp_path) as sites:
        berlin = sites.berlin
        line = "volume set db --local"
        await berlin.cli("volume", "add", "db", "1M", "--active-passive")

        for keys in ("\n", "\x04"):
            async with on_terminal(berlin, line) as terminal:
                await terminal.read_question()
                terminal.press(keys)
                assert await terminal.wait() == 2

        async with on_terminal(berlin, line) as terminal:
            await terminal.read_question()
            terminal.process.send_signal(signal.SIGINT)
            assert await terminal.wait() == 130

        async with on_terminal(berlin, f"{line} --json") as terminal:
            assert await terminal.wait() == 2

        async with on_terminal(berlin, line) as terminal:
            assert "LOSS: volume db exists only at berlin" in await terminal.read_question()
            await sites.paris.manage("snapshot create", name="db", snapshot="meanwhile")
            terminal.press("yes\n")
            assert "LOSS: volume db loses its snapshots at paris: meanwhile" in await terminal.read_question()
            terminal.press("yes\n")
            assert await terminal.wait() == 0

        assert not (await sites.paris.manage("volume list"))["volumes"]
