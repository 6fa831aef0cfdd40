"""The machines of a drill: either in the simulator, or as processes with a clock that can be advanced."""

import asyncio
import os
import time
from contextlib import AbstractContextManager, AsyncExitStack
from dataclasses import replace
from pathlib import Path
from typing import Self
from unittest.mock import patch

from target.management.setup import commands
from target.management.setup.site_directory import SiteDirectory
from target.testing.harness.arrays import NamedTarget
from target.testing.harness.processes import ProcessResult
from tests.campaigns.drills.installation import PAIRED, Kind
from tests.campaigns.drills.shop import Administrator, Shop, Stop
from tests.campaigns.drills.stores import Store
from tests.campaigns.simulation.event_loop import PROCESS
from tests.campaigns.simulation.management.state_disk import Image, read_image
from tests.campaigns.simulation.management.world import MACHINES, Backup, Site, World
from tests.campaigns.simulation.witness import WITNESS
from tests.support.managed_sites import ManagedSite


class SimulatedMachine(ManagedSite):
    """A machine of the simulator, with the interface of a process. :meth:`kill` cuts its power."""

    def __init__(self, directory: Path, simulated: Site) -> None:
        super().__init__(directory, simulated.name)
        self.simulated = simulated
        self.state = simulated.disk.root
        setup = SiteDirectory(self.state).load_record().setup
        assert setup is not None
        self._portal = NamedTarget(setup.portals[0], setup.iqn)

    @property
    def portal(self) -> NamedTarget:
        return self._portal

    def use_portal_at(self, host: str) -> None:
        self._portal = NamedTarget((host, self.port), self.iqn)

    @property
    def running(self) -> bool:
        return self.simulated.is_running

    async def start(self) -> Self:
        await self.simulated.start_and_wait()
        return self

    async def stop(self) -> None:
        await self.simulated.stop()

    async def kill(self) -> None:
        self.simulated.freeze(loses_power=True)()


def prepare_machines(root: Path, joined: Backup) -> dict[bool, Backup]:
    """Return the machines for an installation with two sites (True) and with one, given those of two joined sites."""
    images: dict[str, Image] = {}
    for name in ("berlin", "rome"):
        (root / name).mkdir()
        commands.init(root / name, commands.SiteOptions(name, MACHINES[name]))
        images[name] = read_image(root / name)
    return {
        True: replace(joined, images=joined.images | {"rome": images["rome"]}),
        False: replace(joined, images=images | {"oslo": joined.images["oslo"]}),
    }


class SimulatedShop(Shop):
    """An installation on the machines of ``world``, whose sites are running."""

    def __init__(
        self,
        world: World,
        directory: Path,
        kind: Kind,
        store: type[Store],
        administrator: Administrator,
        cleanup: AsyncExitStack,
    ) -> None:
        super().__init__(directory, kind, store, administrator, cleanup)
        self.world = world
        machines = {name: SimulatedMachine(directory, each) for name, each in world.machines.items()}
        self.sites.berlin = machines["berlin"]
        self.sites.paris = machines.get("paris", self.sites.paris)
        self.oslo = machines["oslo"]
        self.rome = machines.get("rome", self.rome)
        self.disk = self.berlin.state
        self._terminal = asyncio.Lock()
        cleanup.enter_context(self.instruments.following_bad_block())

    async def start_machines(self) -> None:
        self.token = await self.world.start_vault()

    def read_clock(self) -> float:
        return time.time()

    def skip_time(self, seconds: float) -> None:
        self.world.skip_time(seconds)

    def set_link(self, *, is_up: bool) -> None:
        self.log(f"the link is {'restored' if is_up else 'cut'}")
        self.world.set_connected("berlin", "paris", is_connected=is_up)

    def set_uplink(self, *, is_up: bool) -> None:
        """Cut or restore the network between berlin and both paris and the witness."""
        self.set_link(is_up=is_up)
        change = self.world.network.unblock if is_up else self.world.network.block
        change(MACHINES["berlin"], WITNESS)
        change(WITNESS, MACHINES["berlin"])

    async def stop_berlin(self, stop: Stop) -> None:
        if stop is Stop.CLEAN:
            await self.berlin.stop()
        else:
            self.world.machines["berlin"].freeze(loses_power=stop is Stop.POWER_CUT)()
            self._release_stores()

    def _release_stores(self) -> None:
        """End the locks that a killed array has on stores outside its state directory, as the kernel would."""
        stores = {self.store.locate(volume.name).resolve() for volume in self.volumes}
        with open(os.devnull) as null:
            for descriptor in Path("/proc/self/fd").iterdir():
                if not self.disk.is_relative_to(self.berlin.state) and descriptor.resolve() in stores:
                    os.dup2(null.fileno(), int(descriptor.name))

    def add_address(self, site: ManagedSite, host: str) -> None:
        self.world.network.aliases[host] = MACHINES[site.site]
        self.world.network.missing_addresses.discard(host)

    def remove_address(self, host: str) -> None:
        self.world.network.missing_addresses.add(host)

    def redirect_hosts(self, site: ManagedSite, host: str) -> None:
        """Let the hosts log in to ``site`` at the address ``host``."""
        assert isinstance(site, SimulatedMachine)
        site.use_portal_at(host)
        self.db.host.disconnect([site])

    def shifting_clock(self, site: ManagedSite, seconds: float) -> AbstractContextManager[object]:
        """Make the wall clock of one machine wrong for the duration of the block."""
        return patch.dict(self.world.clock_errors, {site.site: seconds})

    def limiting_free_space(self, site: ManagedSite, free_bytes: int) -> AbstractContextManager[object]:
        """Let the file systems of one machine report ``free_bytes`` for the duration of the block. No write fails."""
        statvfs = os.statvfs

        def measure(path: Path) -> os.statvfs_result:
            space = statvfs(path)
            if PROCESS.get() is not self.world.machines[site.site].process:
                return space
            blocks = free_bytes // space.f_frsize
            return os.statvfs_result((*space[:3], blocks, blocks, *space[5:]))

        return patch.object(os, "statvfs", measure)

    async def _run_cli(self, site: ManagedSite, line: str) -> ProcessResult:
        async with self._terminal:
            reply = await self.world.pairvol(line, site.site)
        return ProcessResult(reply.status, reply.output, reply.error)


class ProcessShop(Shop):
    """An installation of processes, in ``directory``."""

    async def start_machines(self) -> None:
        self.disk.mkdir(exist_ok=True)
        self.cleanup.push_async_callback(self.sites.witness.stop)
        for site in (self.berlin, self.paris, self.oslo):
            self.cleanup.push_async_callback(self._end, site)
        self.token = self.oslo.init_vault(None)
        await self.oslo.start()
        if self.kind in PAIRED:
            await self.sites.start()
        else:
            self.berlin.init()
            await self.berlin.start()

    async def _end(self, site: ManagedSite) -> None:
        for host in (self.db.host, self.backup_host, self.new_host, self.overlooked_host):
            host.disconnect([site])
        if site.running:
            await site.kill()

    def read_clock(self) -> float:
        return self.instruments.read_clock()

    def skip_time(self, seconds: float) -> None:
        self.instruments.skip_time(seconds)
