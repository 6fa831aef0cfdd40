"""A witness in its own process, with a network path for each array that a test can cut."""

import shutil
from contextlib import suppress
from pathlib import Path
from typing import Self

from scripts.failover_drill.processes import ChildProcess
from scripts.failover_drill.witness import DATA_DIRECTORY, embedded_command, etcd_command, start_witness
from target.link.proxy import LinkProxy
from target.witness.endpoint import Endpoint
from target.witness.etcd import Etcd
from target.witness.registers import StoreUnreachable
from tests.support.eventually import eventually
from tests.support.pair_of_arrays import free_port

_START_SECONDS = 30.0


class WitnessProcess:
    """The embedded witness. ``paths`` has one proxy for each array. ``async with`` starts and stops it."""

    def __init__(self, directory: Path) -> None:
        self.paths = LinkProxy(), LinkProxy()
        self.port = free_port()
        self._directory = directory
        self._command = embedded_command(directory, self.port)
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
    def urls(self) -> tuple[str, str]:
        """The endpoint for each array's configuration."""
        one, other = (f"http://127.0.0.1:{path.address[1]}" for path in self.paths)
        return one, other

    async def start(self) -> None:
        """Start the process and wait until it accepts connections. After :meth:`kill` it still has its keys."""
        self._process = await start_witness(self._command, self._directory, self.port, _START_SECONDS)
        for path in self.paths:
            if path.target is None:
                path.target = ("127.0.0.1", self.port)
                await path.listen()

    async def until_serving(self) -> None:
        """Wait until a read succeeds. etcd accepts connections before it has elected a leader."""

        async def is_serving() -> bool:
            with suppress(StoreUnreachable):
                return await Etcd([Endpoint("127.0.0.1", self.port)]).read("probe") is None
            return False

        await eventually(is_serving, within=_START_SECONDS, what="a response from the witness")

    async def kill(self) -> None:
        """kill -9."""
        if self._process is not None:
            await self._process.kill()
            self._process = None

    async def back_up(self) -> None:
        """Kill the process, copy its data directory for :meth:`restore`, and restart it."""
        await self.until_serving()
        await self.kill()
        shutil.copytree(self._directory / DATA_DIRECTORY, self._directory / "witness-backup")
        await self.start()

    async def restore(self) -> None:
        """Restart the process with the keys that it had at :meth:`back_up`."""
        await self.kill()
        shutil.rmtree(self._directory / DATA_DIRECTORY)
        shutil.copytree(self._directory / "witness-backup", self._directory / DATA_DIRECTORY)
        await self.start()

    async def stop(self) -> None:
        """Kill the process and close the proxies."""
        await self.kill()
        for path in self.paths:
            await path.close()


class EtcdProcess(WitnessProcess):
    """One etcd member. ``options`` are appended to its command line; with ``tls`` it serves https."""

    def __init__(self, directory: Path, *options: str, tls: bool = False) -> None:
        super().__init__(directory)
        self._command = [*etcd_command(directory, self.port, free_port(), "https" if tls else "http"), *options]
