"""The setup of the demo's sites, with the commands and the defaults of a real installation. [IO]"""

import asyncio
import sys
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

from target.api.commands.hosts import HostAddResult
from target.demo.options import SITE_NAMES, Options
from target.demo.sites import DATA, QUORUM, TIMEOUT_SECONDS, DemoSite, Sites
from target.demo.transcript import Transcript
from target.management.setup.witness_service import WitnessDirectory
from target.testing.harness.arrays import Program, Shim
from target.testing.harness.processes import ChildProcess, free_port
from target.testing.harness.site import SiteProcess
from target.testing.harness.waiting import wait_until

_LOOPBACK = "127.0.0.1"


class DemoOperator:
    """The operator, who prints each command and runs it. ``cleanup`` kills the processes."""

    def __init__(self, options: Options, directory: Path, transcript: Transcript, cleanup: AsyncExitStack) -> None:
        self._options = options
        self._directory = directory
        self._transcript = transcript
        self._cleanup = cleanup
        self._web_addresses = {name: f"{_LOOPBACK}:{free_port()}" for name in SITE_NAMES}

    async def run(self) -> Sites:
        """Return both sites, with their volumes and hosts. Raises ProcessFailed if a command fails."""
        self._transcript.begin_section("Setup, with TLS and CHAP (addresses, ports and directories are not shown)")
        berlin = SiteProcess(self._directory, "berlin")
        paris = SiteProcess(self._directory, "paris")

        witness_token = await self._start_witness()
        initialized = await self._create_site(berlin, "init berlin --witness TOKEN", witness_token)
        await self._start(berlin, "berlin", "serve")
        await self._create_site(paris, "join paris TOKEN", initialized["token"])
        await self._start(paris, "paris", "serve")

        await self._add_volumes(berlin)
        sites = [await self._add_host(array) for array in (berlin, paris)]
        await asyncio.gather(*(self._start(site.shim, site.host, "shim TOKEN") for site in sites if site.shim))
        return Sites(sites[0], sites[1], self._transcript)

    async def _start_witness(self) -> str:
        """Start the witness, and return its token."""
        self._transcript.report_command("witness", "witness serve")
        state = self._directory / "witness"
        port = free_port()
        options = f"--address={_LOOPBACK}", f"--port={port}", f"--state-dir={state}"
        command = sys.executable, "-m", "target", "witness", "serve", *options

        witness = await ChildProcess.start("witness", command, self._directory)
        self._cleanup.push_async_callback(witness.kill)
        await witness.until_listening(port)
        return WitnessDirectory(state).read_token().encode()

    async def _create_site(self, array: SiteProcess, command: str, token: str) -> Any:
        return await self._run_command(
            array,
            command,
            f"--address={_LOOPBACK}",
            f"--iscsi-port={free_port()}",
            f"--link-port={free_port()}",
            f"--http={self._web_addresses[array.name]}",
            token=token,
        )

    async def _add_volumes(self, berlin: SiteProcess) -> None:
        async def is_connected() -> bool:
            return [site.is_reachable for site in (await berlin.fetch_health()).sites] == [True, True]

        await wait_until(is_connected, within=TIMEOUT_SECONDS, interval=0.1, what="the replication link")

        # A quorum disk refuses a RESERVE that bypasses the shim, so the patent's problem needs an ordinary volume.
        kind = "--quorum" if self._options.has_shims else "--active-passive"
        for volume, settings in (QUORUM, f"16M {kind}"), (DATA, "64M --active-passive"):
            command = f"volume add {volume.name} {settings} --group cluster"
            await self._run_command(berlin, command, f"--lun={volume.lun}")

    async def _add_host(self, array: SiteProcess) -> DemoSite:
        name = f"iqn.2026-11.org.example:{array.name}-host"
        command = f"host add {name} --near {array.name} --group cluster"
        host = HostAddResult.from_json(await self._run_command(array, command))
        assert host.chap is not None, "CHAP is the default"

        shim = None
        if host.shim is not None:
            listen = f"--listen={_LOOPBACK}:{free_port()}"
            token_file = self._directory / f"{array.name}-shim.token"
            token_file.touch(0o600)
            token_file.write_text(host.shim.token)
            trace = ["--trace=cdb"] if self._options.is_verbose else []
            shim = Shim(self._directory, f"--token-file={token_file}", listen, *trace, name=f"{array.name}-shim")
        return DemoSite(array, f"http://{self._web_addresses[array.name]}/", name, host.chap, shim)

    async def _run_command(self, array: SiteProcess, command: str, *unshown: str, token: str = "") -> Any:
        """Print ``pairvol COMMAND``, run it at a site, and return its JSON result. Raises ProcessFailed.

        The command also gets the options ``unshown``, and ``token`` in place of the word TOKEN.
        """
        self._transcript.report_command(array.name, command)
        completed = await array.cli(*command.replace("TOKEN", token).split(), *unshown, "--json")
        return completed.json()

    async def _start(self, program: Program, machine: str, command: str) -> None:
        self._transcript.report_command(machine, command)
        await program.start()
        self._cleanup.push_async_callback(program.kill)
