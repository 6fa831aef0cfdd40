"""The machine of a simulated host, with a process for the real shim and one for the workload."""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from typing import Any

from initiator_shim.control_session import ControlSession
from initiator_shim.portal import ShimPortal
from storage_model.errors import PairvolError
from storage_model.options.address import Address
from tests.campaigns.simulation.arrays import IQN, PORTAL
from tests.campaigns.simulation.event_loop import Process
from tests.campaigns.simulation.network import Network

SHIM = 3261
_DEADLINE = 3.0


class HostMachine(ABC):
    """A host at the site of ``array``. Its shim, if it has one, relays to that array."""

    def __init__(self, name: str, array: str, network: Network, *, has_shim: bool = True) -> None:
        self.name = name
        self.array = array
        self.machine = network.machine(name)
        self.has_shim = has_shim
        self.shim: Process | None = None
        self.cluster: Process | None = None
        self.working = True
        self._network = network
        self._journal = network.journal
        self._random = network.random

    @abstractmethod
    async def _run_cluster(self) -> None:
        """Run the cluster software and the applications."""

    def start_shim(self) -> None:
        if self.has_shim:
            self.shim = Process(f"shim of {self.name}", self.machine, self._network.loop)
            _ = self.shim.start(self._run_shim())

    def start_cluster(self) -> None:
        self.cluster = Process(self.name, self.machine, self._network.loop)
        _ = self.cluster.start(self._run_cluster())

    async def call[T](self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run ``work`` in the host's workload process. It never returns if that process is or becomes dead."""
        if self.cluster is None:
            return await asyncio.get_running_loop().create_future()
        return await self.cluster.start(work())

    def kill_shim(self) -> None:
        if self.shim is not None:
            self._network.kill(self.shim, power=False)
        self.shim = None

    def crash(self) -> None:
        """Cut the machine's power."""
        for process in list(self.machine.processes):
            self._network.kill(process, power=True)
        self.machine.up = False
        self.shim = self.cluster = None

    def boot(self) -> None:
        self._network.boot(self.machine)
        self.start_shim()
        self.start_cluster()

    async def _run_shim(self) -> None:
        """Run the shim, composed as by its command line. Retry the start until the array is reachable."""
        array = Address(self.array, PORTAL)
        isid = b"\x80" + self._random.randbytes(5)

        def new_control(target_name: str) -> ControlSession:
            return ControlSession(array, target_name, f"iqn.2026-11.org.pairvol:{self.name}.pairvol-shim", isid)

        control = new_control(IQN)
        while True:
            try:
                await control.start()
                break
            except PairvolError:
                await asyncio.sleep(0.5)
        await ShimPortal(array, _DEADLINE, {IQN: control}, new_control).listen(Address(self.name, SHIM))
