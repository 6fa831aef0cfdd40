"""A network namespace, for arrays that need an address of their own.

The namespace is anonymous. It is held by a child process that exits with this process, so it cannot leak.
"""

import asyncio
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Self

from target.testing.harness.processes import ROOT, ChildProcess

_SETUP_SECONDS = 30.0
_COMMAND_SECONDS = 60.0


class Namespace:
    """An anonymous network namespace, kept alive by a holder process. Create it with :meth:`make`."""

    def __init__(self, holder: ChildProcess) -> None:
        self._holder = holder

    @classmethod
    async def make(cls, name: str, directory: Path, *commands: str) -> Self:
        """Create a namespace and run shell commands in it. Raises ProcessFailed, for example without privileges."""
        # cat exits when this process closes the pipe to its standard input.
        script = " && ".join(["ip link set lo up", *commands, "echo ready", "exec cat"])
        holder = await ChildProcess.start(name, ["unshare", "--net", "--", "sh", "-c", script], directory)
        try:
            await holder.until_ready(_SETUP_SECONDS)
        except BaseException:
            await holder.kill()
            raise
        return cls(holder)

    @property
    def pid(self) -> int:
        """PID of the holder process, for ``ip link … netns PID``."""
        return self._holder.pid

    def inside(self, *command: str) -> list[str]:
        """Wrap a command to run in this namespace. nsenter execs the command, so the PID is the command's."""
        return ["nsenter", f"--net=/proc/{self._holder.pid}/ns/net", "--", *command]

    def call[T](self, function: Callable[[], T]) -> T:
        """Call ``function`` in a temporary thread in this namespace. Threads that it starts stay in the namespace."""

        def enter_and_call() -> T:
            with Path(f"/proc/{self._holder.pid}/ns/net").open() as namespace:
                os.setns(namespace, os.CLONE_NEWNET)
            return function()

        with ThreadPoolExecutor(1) as thread:
            return thread.submit(enter_and_call).result()

    async def run(self, *command: str, status: int = 0) -> str:
        """Run a command in the namespace from the project root, assert its exit status, and return its output."""
        process = await asyncio.create_subprocess_exec(
            *self.inside(*command), cwd=ROOT, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT
        )
        try:
            async with asyncio.timeout(_COMMAND_SECONDS):
                output, _ = await process.communicate()
        except BaseException:
            process.kill()
            raise
        assert process.returncode == status, f"{' '.join(command)}: {output.decode()}"
        return output.decode()

    async def stop(self) -> None:
        await self._holder.kill()
