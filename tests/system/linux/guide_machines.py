"""The machines of the guides as network namespaces, at the addresses of their examples, for tests without guests."""

import asyncio
import re
import shutil
import sys
from collections.abc import Mapping
from contextlib import AsyncExitStack
from pathlib import Path

from target.management.setup.witness_service import WitnessDirectory
from target.testing.harness.arrays import ArrayProgram
from target.testing.harness.processes import ROOT, ChildProcess
from tests.system.linux.network import Namespace

WITNESS_ADDRESS = "192.0.2.9"
_COMMAND_SECONDS = 180.0
_SERVICE = re.compile(r"systemctl (restart|stop|start) pairvol")


class ArrayMachine:
    """The machine of one site. Its default state directory is ``state``, and it emulates the systemd unit."""

    def __init__(self, site: str, namespace: Namespace, directory: Path) -> None:
        self.namespace = namespace
        self.state = directory / site
        self._directory = directory
        path = f"{Path(sys.executable).parent}:/usr/sbin:/usr/bin"
        self._prefix = namespace.inside("env", f"PAIRVOL_STATE_DIR={self.state}", f"PYTHONPATH={ROOT}", f"PATH={path}")
        self.array = ArrayProgram(directory, name=site, wrapper=self._prefix)

    async def run(self, command: str) -> tuple[int, str]:
        """Run a shell command, and return its exit status and its output."""
        if service := _SERVICE.fullmatch(command):
            if service[1] in ("restart", "stop") and self.array.running:
                await self.array.stop_service()
            if service[1] != "stop":
                await self.array.start()
            return 0, ""
        if " --systemd" in command:
            status, text = await self.run(command.replace(" --systemd", ""))
            if status == 0:
                await self.array.start()
            return status, text
        command = command.replace("/var/lib/pairvol", str(self.state)).replace("/srv/", f"{self._directory}/")
        process = await asyncio.create_subprocess_exec(
            *self._prefix, "bash", "-c", f"exec {command}",
            cwd=self._directory, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT,
        )  # fmt: skip
        try:
            async with asyncio.timeout(_COMMAND_SECONDS):
                output, _ = await process.communicate()
        except BaseException:
            process.kill()
            raise
        assert process.returncode is not None
        return process.returncode, output.decode().replace(f"{self.state}/", "/var/lib/pairvol/")

    async def destroy(self) -> None:
        """Kill the array and erase its disk, which leaves an empty machine at the same address."""
        await self.array.kill()
        shutil.rmtree(self.state)

    async def stop(self) -> None:
        await self.array.stop()
        await self.namespace.stop()


class GuideMachines:
    """Machines for arrays, by name, and a witness on one bridge. ``cleanup`` stops them."""

    def __init__(self, directory: Path, cleanup: AsyncExitStack) -> None:
        self.directory = directory
        self.cleanup = cleanup
        self.arrays: dict[str, ArrayMachine] = {}

    async def start_network(self, addresses: Mapping[str, str]) -> None:
        """Start the bridge, with an empty machine for each site in ``addresses``. Call this first."""
        bridge = "ip link add br0 type bridge", "ip link set br0 up"
        self.network = await Namespace.make("network", self.directory, *bridge)
        self.cleanup.push_async_callback(self.network.stop)
        for site, address in addresses.items():
            machine = await Namespace.make(f"machine-{site}", self.directory)
            self.arrays[site] = ArrayMachine(site, machine, self.directory)
            self.cleanup.push_async_callback(self.arrays[site].stop)
            await self.network.run(*f"ip link add {site} type veth peer name eth0 netns {machine.pid}".split())
            await self.network.run("ip", "link", "set", site, "master", "br0", "up")
            await machine.run("ip", "address", "add", f"{address}/24", "dev", "eth0")
            await machine.run("ip", "link", "set", "eth0", "up")

    async def start_witness(self) -> str:
        """Start the witness, and return its token."""
        address = WITNESS_ADDRESS
        state = self.directory / f"witness-{address}"
        await self.network.run("ip", "address", "replace", f"{address}/24", "dev", "br0")

        serve = sys.executable, "-m", "target", "witness", "serve", f"--address={address}", f"--state-dir={state}"
        self.witness = await ChildProcess.start(state.name, self.network.inside(*serve), self.directory)
        self.cleanup.push_async_callback(self.witness.kill)
        async with asyncio.timeout(_COMMAND_SECONDS):
            assert b"The witness is running" in await self.witness.read_line(), self.witness.log_tail()
        return WitnessDirectory(state).read_token().encode()
