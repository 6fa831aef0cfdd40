"""The group shop with a quorum disk and a data volume, and two nodes that send only what a scenario orders."""

import asyncio
import json
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass

from initiator_shim.config import ShimConfig
from initiator_shim.initiator.chap import ChapCredentials
from initiator_shim.initiator.command_executor import execute_with_ua_retry
from initiator_shim.initiator.session_errors import SessionError
from initiator_shim.initiator.transport import IscsiSession
from initiator_shim.service import serve_shim
from storage_model.options.address import Address, split_address
from storage_model.options.secret import Secret
from storage_model.options.token import ShimToken
from storage_model.standards.scsi_task import ScsiStatus
from tests.campaigns.simulation.event_loop import Process
from tests.campaigns.simulation.management.steps import HostSettings
from tests.campaigns.simulation.management.world import ADDRESSES, START_SECONDS, World
from tests.support.cdbs import RELEASE_6, RESERVE_6, write_cdb
from tests.support.operated_array import BLOCK

VOLUMES = ("data", "quorum")
_SHIM = "shim"
_SHIM_PORT = 3261
_LOGIN_SECONDS = 0.5
_TIMEOUT_SECONDS = 30.0


class Node:
    """A host with a shim at its own site, and a direct path to each site."""

    def __init__(self, world: World, settings: HostSettings) -> None:
        self.name = settings["name"]
        self._settings = settings
        self._machine = self.name.rpartition(":")[2]
        self._process = Process(self._machine, world.network.machine(self._machine), world.loop)
        self._luns = {volume["name"]: volume["lun"] for volume in settings["sites"][0]["volumes"]}
        self._sessions: dict[str, IscsiSession] = {}
        self._shim = AsyncExitStack()  # never closed, because the shim ends with its process
        self.written: set[tuple[str, str]] = set()
        """The volumes and sites at which a write has got GOOD."""

    async def start_shim(self) -> None:
        token = ShimToken.decode(self._settings["shim"]["token"])
        config = ShimConfig.from_token(token, Address(self._machine, _SHIM_PORT))
        await self._process.start(self._shim.enter_async_context(serve_shim(config)))

    async def reserve(self) -> ScsiStatus | None:
        return await self.send(_SHIM, "quorum", RESERVE_6)

    async def release(self) -> None:
        assert await self.send(_SHIM, "quorum", RELEASE_6) == ScsiStatus.GOOD

    async def write(self, site: str, volume: str = "data") -> ScsiStatus | None:
        status = await self.send(site, volume, write_cdb(0), bytes(BLOCK))
        if status == ScsiStatus.GOOD:
            self.written.add((volume, site))
        return status

    async def write_everywhere(self) -> None:
        for site in ADDRESSES:
            for volume in VOLUMES:
                await self.write(site, volume)

    def keep_writing(self, pause_seconds: float) -> list[asyncio.Task[None]]:
        """Write to the data volume at each site, until the returned tasks are cancelled."""

        async def run(site: str) -> None:
            while True:
                await self.write(site)
                await asyncio.sleep(pause_seconds)

        return [asyncio.create_task(run(site)) for site in ADDRESSES]

    async def send(self, path: str, volume: str, cdb: bytes, data: bytes = b"") -> ScsiStatus | None:
        """Return the status of a command, or None if the path is down."""

        async def run() -> ScsiStatus | None:
            with suppress(SessionError):
                session = await self._connect(path)
                return (await execute_with_ua_retry(session, self._luns[volume], cdb, data, 0, _TIMEOUT_SECONDS)).status
            return None

        return await self._process.start(run())

    async def _connect(self, path: str) -> IscsiSession:
        if path not in self._sessions or self._sessions[path].ended.done():
            site = self._settings["shim"]["site"] if path == _SHIM else path
            (entry,) = (each for each in self._settings["sites"] if each["site"] == site)
            address = (self._machine, _SHIM_PORT) if path == _SHIM else split_address(entry["portals"][0]["address"])
            chap = ChapCredentials(self._settings["chap"]["user"], Secret(self._settings["chap"]["secret"].encode()))
            isid = b"\x80\0\0\0\0" + bytes([path == _SHIM])
            self._sessions[path] = await IscsiSession.connect(
                *address, entry["target"], self.name, isid, _LOGIN_SECONDS, chap=chap
            )
        return self._sessions[path]


@dataclass(frozen=True, slots=True)
class FencedCluster:
    """``winner`` is at berlin. It has won the quorum disk and released it, which leaves ``rival`` fenced."""

    winner: Node
    rival: Node

    @classmethod
    async def create(cls, world: World, *, rival_site: str = "paris") -> FencedCluster:
        await world.must("volume add quorum 1M --quorum --group shop")
        await world.must("volume add data 1M --group shop")
        nodes = []
        for name, site in (("winner", "berlin"), ("rival", rival_site)):
            output = await world.must(f"host add iqn.2026-11.org.example:{name} --near {site} --group shop --json")
            nodes.append(Node(world, json.loads(output)))
            await nodes[-1].start_shim()

        cluster = cls(*nodes)
        assert await cluster.winner.reserve() == ScsiStatus.GOOD
        await cluster.winner.release()
        await asyncio.sleep(START_SECONDS)
        assert await cluster.winner.write("berlin") == ScsiStatus.GOOD
        assert await cluster.rival.write("berlin") == ScsiStatus.RESERVATION_CONFLICT
        return cluster
