"""The machines of the guides, at the addresses of their examples, and the commands that the guides show for them."""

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
from target.testing.harness.waiting import wait_until
from tests.system.clusters.records import Acknowledged, parse, parse_errors
from tests.system.linux.guest import Guest, Step
from tests.system.linux.guest_files import GuestFiles
from tests.system.linux.network import Namespace, Network

WITNESS_ADDRESS = "192.0.2.9"
_COMMAND_SECONDS = 180.0
_SERVICE = re.compile(r"systemctl (restart|stop|start) pairvol")


class ArrayMachine:
    """The machine of one site. Its default state directory is ``state``, and it emulates the systemd unit."""

    def __init__(self, site: str, namespace: Namespace, directory: Path) -> None:
        self.namespace = namespace
        self.state = directory / site
        self._directory = directory
        self._file = directory / f"etc-{site}" / "array.toml"
        path = f"{Path(sys.executable).parent}:/usr/sbin:/usr/bin"
        self._prefix = namespace.inside("env", f"PAIRVOL_STATE_DIR={self.state}", f"PYTHONPATH={ROOT}", f"PATH={path}")
        self.array = ArrayProgram(directory, name=site, wrapper=self._prefix)

    def inside(self, *command: str) -> list[str]:
        """Wrap a command to run on this machine."""
        return [*self._prefix, *command]

    async def run(self, command: str) -> tuple[int, str]:
        """Run a shell command, and return its exit status and its output."""
        if service := _SERVICE.fullmatch(command):
            if service[1] in ("restart", "stop") and self.array.running:
                await self.array.stop_service()
            if service[1] != "stop":
                self._use_file()
                await self.array.start()
            return 0, ""
        if " --systemd" in command:
            status, text = await self.run(command.replace(" --systemd", ""))
            if status == 0:
                await self.array.start()
            return status, text
        command = command.replace("/etc/pairvol", str(self._file.parent))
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

    def _use_file(self) -> None:
        if self._file.exists():
            self.array.arguments = ["--config", str(self._file), "--state-dir", str(self.state)]

    async def destroy(self) -> None:
        """Kill the array and erase its disk, which leaves an empty machine at the same address."""
        await self.array.kill()
        shutil.rmtree(self.state)

    async def stop(self) -> None:
        await self.array.stop()
        await self.namespace.stop()


class HostMachine:
    """A Linux guest with its distribution's default settings."""

    def __init__(self, guest: Guest, directory: Path) -> None:
        self.guest = guest
        self.share = directory / guest.name
        self._step: Step | None = None

    async def start(self, initiator: str, script: str = "commands.sh", **variables: str) -> None:
        """Start the host's services, and a script that runs commands."""
        number = self.guest.number
        identity = {"NUMBER": number, "ADDRESS": f"192.0.2.{100 + number}", "INITIATOR": initiator}
        self._step = await self.guest.start(script, {**identity, **variables})
        await self._step.announces("ready")

    async def start_writing(self, initiator: str, wwid: str, setup_script: str) -> None:
        """Start the host, run the output of ``pairvol host add --script``, and start writing records."""
        (self.share / "setup.sh").write_text(setup_script)
        await self.start(initiator, "records_on_multipath.sh", WWID=wwid)
        await self.until_next_record()

    async def ask(self, request: str) -> str:
        """Send a request to the script, and return the rest of its reply."""
        assert self._step is not None
        await self._step.tell(request)
        return await self._step.announces("done" if request == "command" else request)

    async def run(self, command: str) -> tuple[int, str]:
        """Run a shell command, and return its exit status and its output."""
        (self.share / "command.sh").write_text(command)
        return int(await self.ask("command")), self._output

    async def run_setup(self, script: str) -> tuple[int, str]:
        """Like :meth:`run`, but pipe the output of ``pairvol host add --script`` into sh, as ssh would."""
        assert script.startswith("{") and "set_up_host" in script, script
        (self.share / "piped.sh").write_text(script)
        return await self.run("cat /share/piped.sh | sh")

    async def read(self, what: str) -> str:
        """Return the ``reservations`` that the arrays report, or the ``records`` on the disk."""
        await self.ask(what)
        return self._output

    @property
    def _output(self) -> str:
        return (self.share / "output").read_text()

    def acknowledged(self) -> list[Acknowledged]:
        """Return the records whose fsync has succeeded. Raises AssertionError if the writer had an I/O error."""
        path = self.share / "acknowledged"
        log = path.read_text() if path.exists() else ""
        assert not parse_errors(log), f"{self.guest.name} had an I/O error: {parse_errors(log)}"
        return parse(log, self.guest.number - 1)

    async def until_next_record(self) -> None:
        count = len(self.acknowledged())
        await wait_until(lambda: len(self.acknowledged()) > count + 1, within=120, interval=0.1, what="a new record")


class GuideMachines:
    """Machines for arrays, a witness and Linux hosts on one bridge, by name. ``cleanup`` stops them."""

    witness_address = WITNESS_ADDRESS
    witness_bridge = "br0"

    def __init__(self, directory: Path, cleanup: AsyncExitStack) -> None:
        self.directory = directory
        self.cleanup = cleanup
        self.arrays: dict[str, ArrayMachine] = {}
        self.hosts: dict[str, HostMachine] = {}

    async def start_network(self, addresses: Mapping[str, str]) -> None:
        """Start the bridge, with an empty machine for each site in ``addresses``. Call this first."""
        network = await Network.start(self.directory)
        self.cleanup.push_async_callback(network.stop)
        await self.use_network(network, addresses)

    async def use_network(self, network: Network, addresses: Mapping[str, str]) -> None:
        """Like :meth:`start_network`, but on an existing network, which the caller stops."""
        self.network = network
        for site, address in addresses.items():
            namespace = await Namespace.make(f"machine-{site}", self.directory)
            self.arrays[site] = ArrayMachine(site, namespace, self.directory)
            self.cleanup.push_async_callback(self.arrays[site].stop)
            await self._connect(site, address)

    async def _connect(self, name: str, address: str, /) -> None:
        """Connect the new machine ``name`` to the network."""
        await self.network.connect(self.arrays[name].namespace, "eth0", address, port=name, bridge="br0")

    async def start_witness(self, address: str = "") -> str:
        """Start or restart the witness, by default at ``witness_address``, and return its token."""
        address = address or self.witness_address
        state = self.directory / f"witness-{address}"
        await self.network.run("ip", "address", "replace", f"{address}/24", "dev", self.witness_bridge)

        serve = sys.executable, "-m", "target", "witness", "serve", f"--address={address}", f"--state-dir={state}"
        self.witness = await ChildProcess.start(state.name, self.network.inside(*serve), self.directory)
        self.cleanup.push_async_callback(self.witness.kill)
        async with asyncio.timeout(_COMMAND_SECONDS):
            assert b"The witness is running" in await self.witness.read_line(), self.witness.log_tail()
        return WitnessDirectory(state).read_token().encode()

    async def boot_host(self, number: int, name: str, files: GuestFiles, *, uses_seccomp: bool = False) -> HostMachine:
        """Boot a guest, and return it. Its services do not run yet."""
        guest = await Guest.boot(number, files, self.network, self.directory, uses_seccomp=uses_seccomp)
        self.cleanup.push_async_callback(guest.kill)
        self.hosts[name] = HostMachine(guest, self.directory)
        return self.hosts[name]
