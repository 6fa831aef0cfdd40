"""The faults of the soak test. Each is an asynchronous context manager, which repairs the fault when it exits."""

import signal
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import NamedTuple

from tests.campaigns.chaos.soak.installation import ADDRESSES, HOSTS, SITES, VAULT, SoakMachines

_UNUSED_MAC_ADDRESS = "52:54:00:00:00:ff"


class Fault(NamedTuple):
    """A kind of fault, and one machine that it can hit."""

    inject: Callable[[SoakMachines, str], AbstractAsyncContextManager[None]]
    machine: str
    is_restart: bool = False
    """Whether a process ends, which resets its use of memory, threads and descriptors."""

    def __str__(self) -> str:
        return f"{self.inject.__name__.replace('_', ' ')} at {self.machine}"


@asynccontextmanager
async def kill_array(installation: SoakMachines, site: str) -> AsyncIterator[None]:
    await installation.arrays[site].array.kill()
    yield
    await installation.arrays[site].array.start()


@asynccontextmanager
async def stop_array(installation: SoakMachines, site: str) -> AsyncIterator[None]:
    await installation.arrays[site].array.stop()
    yield
    await installation.arrays[site].array.start()


@asynccontextmanager
async def kill_witness(installation: SoakMachines, _: str) -> AsyncIterator[None]:
    await installation.witness.kill()
    yield
    await installation.start_witness()


@asynccontextmanager
async def kill_shim(installation: SoakMachines, host: str) -> AsyncIterator[None]:
    await installation.hosts[host].guest.run("soak_probe.sh", {"KILL": "yes"})
    yield


@asynccontextmanager
async def freeze_process(installation: SoakMachines, machine: str) -> AsyncIterator[None]:
    process = installation.witness if machine == "witness" else installation.arrays[machine].array.process
    process.send_signal(signal.SIGSTOP)
    yield
    process.send_signal(signal.SIGCONT)


@asynccontextmanager
async def isolate_machine(installation: SoakMachines, site: str) -> AsyncIterator[None]:
    await installation.network.run("ip", "link", "set", site, "nomaster")
    yield
    await installation.network.run("ip", "link", "set", site, "master", "br0")


@asynccontextmanager
async def cut_link(installation: SoakMachines, site: str) -> AsyncIterator[None]:
    """Silently drop the packets from ``site`` to its peer. Both still reach the witness and the hosts."""
    (peer,) = (ADDRESSES[each] for each in SITES if each != site)
    namespace = installation.arrays[site].namespace
    await namespace.run("ip", "neighbour", "replace", peer, "lladdr", _UNUSED_MAC_ADDRESS, "dev", "eth0")
    yield
    await namespace.run("ip", "neighbour", "delete", peer, "dev", "eth0")


@asynccontextmanager
async def reset_connections(installation: SoakMachines, site: str) -> AsyncIterator[None]:
    await installation.arrays[site].namespace.run("ss", "--kill", "--tcp", "state", "established")
    yield


@asynccontextmanager
async def pull_cable(installation: SoakMachines, host: str) -> AsyncIterator[None]:
    await installation.network.pull_cable(installation.hosts[host].guest.number)
    yield
    await installation.network.plug_cable(installation.hosts[host].guest.number)


FAULTS = (
    *(Fault(kill_array, site, is_restart=True) for site in (*SITES, VAULT)),
    *(Fault(stop_array, site, is_restart=True) for site in SITES),
    Fault(kill_witness, "witness", is_restart=True),
    *(Fault(kill_shim, host, is_restart=True) for host in HOSTS),
    *(Fault(freeze_process, machine) for machine in (*SITES, "witness")),
    *(Fault(isolate_machine, site) for site in (*SITES, VAULT)),
    *(Fault(cut_link, site) for site in SITES),
    *(Fault(reset_connections, site) for site in SITES),
    *(Fault(pull_cable, host) for host in HOSTS),
)
