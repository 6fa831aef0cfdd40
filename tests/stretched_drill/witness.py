"""etcd in a process of its own, and a path to it for each array that can be cut."""

import shutil
from contextlib import suppress
from pathlib import Path

from scripts.failover_drill.processes import ChildProcess
from scripts.failover_drill.witness import start_witness
from target.link.link_proxy import LinkProxy
from target.witness.endpoint import Endpoint
from target.witness.etcd import Etcd
from target.witness.registers import StoreUnreachable
from tests.eventually import eventually
from tests.integration.pair_of_arrays import free_port

_START_SECONDS = 20.0


class EtcdProcess:
    """One member, which answers soon after its start; ``paths`` are those of the arrays.

    ``words`` are further ones of its command line; with ``tls`` it has a certificate.
    """

    def __init__(self, directory: Path, *words: str, tls: bool = False) -> None:
        self.paths = LinkProxy(), LinkProxy()
        self.port = free_port()
        self._peer_port = free_port()
        self._directory = directory
        self._words = words
        self._scheme = "https" if tls else "http"
        self._process: ChildProcess | None = None

    @property
    def urls(self) -> tuple[str, str]:
        """What the arrays' configurations name."""
        one, other = (f"http://127.0.0.1:{path.address[1]}" for path in self.paths)
        return one, other

    async def start(self) -> None:
        """Returns when it can be reached; again, with what it had, after :meth:`kill`."""
        self._process = await start_witness(
            self._directory, self.port, self._peer_port, _START_SECONDS, *self._words, scheme=self._scheme
        )
        for path in self.paths:
            if path.target is None:
                path.target = ("127.0.0.1", self.port)
                await path.listen()

    async def kill(self) -> None:
        """kill -9."""
        if self._process is not None:
            await self._process.kill()
            self._process = None

    async def back_up(self) -> None:
        """For :meth:`restore`; it is away for a moment."""
        await eventually(self._serves, within=_START_SECONDS, what="etcd's answer")
        await self.kill()
        shutil.copytree(self._directory / "etcd", self._directory / "etcd-backup")
        await self.start()

    async def _serves(self) -> bool:
        with suppress(StoreUnreachable):
            return bool(await Etcd([Endpoint("127.0.0.1", self.port)]).replace("backed-up", None, "yes"))
        return False

    async def restore(self) -> None:
        """It comes back with what it had at :meth:`back_up`."""
        await self.kill()
        shutil.rmtree(self._directory / "etcd")
        shutil.copytree(self._directory / "etcd-backup", self._directory / "etcd")
        await self.start()

    async def stop(self) -> None:
        """For good."""
        await self.kill()
        for path in self.paths:
            await path.close()
