"""The witness of an active/active pair as a child process on loopback: the built-in witness, or one etcd member."""

import shutil
import ssl
import sys
from enum import StrEnum
from pathlib import Path
from typing import Self

from storage_model.options.secret import Secret
from storage_model.process.locations import SECRETS_DIRECTORY, WITNESS_IDENTITY_FILE
from target.emulator.faults.proxy import LinkProxy
from target.management.setup.witness_service import WitnessDirectory
from target.replication.witness.etcd import Etcd
from target.replication.witness.member import Credentials
from target.replication.witness.server import USER
from target.replication.witness.store import StoreUnreachable, WitnessEndpoint
from target.testing.harness.processes import ROOT, ChildProcess, free_port
from target.testing.harness.waiting import wait_until

_DATA_DIRECTORY = "witness"
"""The subdirectory in which either kind of witness persists its keys."""
ETCD_MISSING = "--witness etcd: etcd is not installed; install it (Debian: etcd-server) or use --witness built-in"


class WitnessKind(StrEnum):
    """The program that acts as the witness."""

    BUILT_IN = "built-in"
    ETCD = "etcd"


def installed_etcd() -> str | None:
    """Return the full path of etcd, or None if it is not installed."""
    return shutil.which("etcd")


class WitnessProcess:
    """``pairvol witness serve --insecure``. ``paths`` has one proxy for each array. ``async with`` runs it."""

    def __init__(self, directory: Path) -> None:
        self.paths = LinkProxy(), LinkProxy()
        self.port = free_port()
        self.root = ROOT
        """The checkout whose code runs from the next start on."""
        self._directory = directory
        self.state = directory / _DATA_DIRECTORY
        options = "--address=127.0.0.1", f"--port={self.port}", f"--state-dir={self.state}", "--insecure"
        self._command = [sys.executable, "-m", "target", "witness", "serve", *options]
        self._process: ChildProcess | None = None

    async def __aenter__(self) -> Self:
        try:
            await self.start()
        except BaseException:
            await self.stop()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    @property
    def log(self) -> str:
        """The log of all runs so far."""
        return (self._directory / "witness.log").read_text(errors="replace")

    @property
    def direct_url(self) -> str:
        """The endpoint that bypasses the proxies."""
        return f"http://127.0.0.1:{self.port}"

    @property
    def option_value(self) -> str:
        """The value of ``--witness`` for ``pairvol init``."""
        return self.direct_url

    @property
    def urls(self) -> tuple[str, str]:
        """The endpoint for each array's configuration, through its proxy."""
        one, other = (f"http://127.0.0.1:{path.address[1]}" for path in self.paths)
        return one, other

    async def start(self) -> None:
        """Start the process and wait until it accepts connections. After :meth:`kill` it still has its keys."""
        self._process = await ChildProcess.start("witness", self._command, self._directory, self.root)
        await self._process.until_listening(self.port)
        for path in self.paths:
            if path.target is None:
                path.target = ("127.0.0.1", self.port)
                await path.listen()

    async def until_serving(self) -> None:
        """Wait until a read succeeds. etcd accepts connections before it has elected a leader."""

        async def is_serving() -> bool:
            async with Etcd([WitnessEndpoint("127.0.0.1", self.port)]) as store:
                return await store.read("probe") is None

        await wait_until(is_serving, what="a response from the witness", retry_on=(StoreUnreachable,))

    async def kill(self) -> None:
        """Send SIGKILL and wait until the process has exited."""
        if self._process is not None:
            await self._process.kill()
            self._process = None

    async def back_up(self) -> None:
        """Kill the process, copy its data directory for :meth:`restore`, and restart it."""
        await self.until_serving()
        await self.kill()
        shutil.copytree(self.state, self._directory / "witness-backup")
        await self.start()

    async def restore(self) -> None:
        """Restart the process with the keys that it had at :meth:`back_up`."""
        await self.kill()
        shutil.rmtree(self.state)
        shutil.copytree(self._directory / "witness-backup", self.state)
        await self.start()

    async def stop(self) -> None:
        """Kill the process and close the proxies."""
        await self.kill()
        for path in self.paths:
            await path.close()


class SecureWitnessProcess(WitnessProcess):
    """``pairvol witness serve`` as in production, with TLS and a token."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self._command.remove("--insecure")

    @property
    def token(self) -> str:
        return WitnessDirectory(self.state).read_token().encode()

    @property
    def option_value(self) -> str:
        return self.token

    @property
    def credentials(self) -> Credentials:
        tls = ssl.create_default_context(cafile=self.state / SECRETS_DIRECTORY / WITNESS_IDENTITY_FILE)
        return Credentials(tls, USER, Secret(WitnessDirectory(self.state).read_token().password.encode()))


class EtcdProcess(WitnessProcess):
    """One etcd member. ``options`` are appended to its command line; with ``tls`` it serves https."""

    def __init__(self, directory: Path, *options: str, tls: bool = False) -> None:
        super().__init__(directory)
        client = f"{'https' if tls else 'http'}://127.0.0.1:{self.port}"
        peer = f"http://127.0.0.1:{free_port()}"  # etcd requires a peer URL even without peers
        self._command = [
            installed_etcd() or "etcd",
            f"--data-dir={self.state}",
            f"--listen-client-urls={client}",
            f"--advertise-client-urls={client}",
            f"--listen-peer-urls={peer}",
            f"--initial-advertise-peer-urls={peer}",
            f"--initial-cluster=default={peer}",
            "--heartbeat-interval=20",
            "--election-timeout=200",
            *options,
        ]
