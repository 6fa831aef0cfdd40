"""A private network for guests and arrays: a bridge in a network namespace, with one TAP device per guest.

The namespace is anonymous. It is held by a child process that exits with this process, so it cannot leak.
"""

import asyncio
import os
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Self

from target.testing.harness.processes import ROOT, ChildProcess

HOST_ADDRESS = "10.99.0.1"
"""Address on which the arrays listen."""
GUESTS = (1, 2, 3)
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


class Network(Namespace):
    """A bridge with a TAP device for each guest. Create it with :meth:`start`."""

    @classmethod
    async def start(cls, directory: Path) -> Self:
        """Create the network. Raises ProcessFailed if namespaces or TAP devices are not permitted."""
        lines = ["ip link add br0 type bridge", f"ip address add {HOST_ADDRESS}/24 dev br0", "ip link set br0 up"]
        for name in map(tap, GUESTS):
            lines += [f"ip tuntap add dev {name} mode tap", f"ip link set {name} master br0 up"]
        return await cls.make("network", directory, *lines)

    async def connect(self, machine: Namespace, interface: str, address: str, *, port: str, bridge: str) -> None:
        """Give ``machine`` an interface with ``address``, whose cable ends at the new ``port`` of ``bridge``."""
        await self.run("ip", "link", "add", port, "type", "veth", "peer", "name", interface, "netns", str(machine.pid))
        await self.run("ip", "link", "set", port, "master", bridge, "up")
        await machine.run("ip", "address", "add", f"{address}/24", "dev", interface)
        await machine.run("ip", "link", "set", interface, "up")

    async def pull_cable(self, guest: int) -> None:
        """Silently drop all of the guest's packets."""
        await self.run("ip", "link", "set", tap(guest), "nomaster")

    async def plug_cable(self, guest: int) -> None:
        await self.run("ip", "link", "set", tap(guest), "master", "br0")


def tap(guest: int) -> str:
    return f"tap{guest}"


def guest_address(guest: int) -> str:
    return f"10.99.0.{10 + guest}"


def one_processor(guest: int) -> str:
    """Return the CPU to pin a guest to. Pinning makes a guest two to three times as fast."""
    processors = sorted(os.sched_getaffinity(0)) if sys.platform == "linux" else [0]
    return str(processors[guest % len(processors)])
