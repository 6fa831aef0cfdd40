"""The array and shim processes of both sites, and the proxy that carries the replication link."""

import asyncio
import resource
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Self

from initiator_shim.initiator.session_errors import SessionError
from initiator_shim.pair_client import report_pair_status
from scripts.harness.configuration import PairSpec
from scripts.harness.sites import STATUS_SECONDS, SiteArray, TwoSites
from storage_model.protocol.pair_status import PairStatus
from target.emulator.faults.proxy import CutMode
from target.testing.harness.arrays import ArrayProgram, NamedTarget, Shim
from target.testing.harness.processes import ChildProcess, ProcessFailed, free_port
from tests.chaos.pairs.volumes import VOLUMES, PairedVolume
from tests.simulation.arrays import IQN
from tests.simulation.clients import Client

ARRAY = (ArrayProgram.module,)
"""The module that runs as the array, followed by its first arguments."""
_OPERATOR = "iqn.2026-11.org.pairvol:admin"


class _Array(SiteArray):
    """An array with the target name that the simulator's clients use at both sites."""

    @property
    def portal(self) -> NamedTarget:
        return NamedTarget(super().portal.address, IQN)


class Site:
    """One array, its shim, and an operator session that reconnects. Ports and state survive restarts."""

    def __init__(self, array: SiteArray) -> None:
        self.name = array.site
        self.array = array
        self.shim_port = free_port()
        addresses = "--listen", f"127.0.0.1:{self.shim_port}", "--array", f"127.0.0.1:{array.port}"
        self.shim = Shim(array.directory, *addresses, "--name", f"shim-{self.name}", name=f"shim-{self.name}")
        self.operator = Client(_OPERATOR, bytes((0x80, 0, 0, 0, 0, 1)), *array.address)

    async def status(self, volume: PairedVolume) -> PairStatus:
        """Query the status of a pair. Raises SessionError."""
        return await report_pair_status(self.operator, volume.lun, STATUS_SECONDS)

    def content(self, volume: PairedVolume) -> bytes:
        """Return the contents of the volume's backing file."""
        return (self.array.state / _spec(volume).file_name).read_bytes()

    def limit_files(self, size_bytes: int) -> None:
        """Simulate a full disk: the array's writes beyond ``size_bytes`` fail with EFBIG. -1 removes the limit."""
        _, hard = resource.prlimit(self.array.process.pid, resource.RLIMIT_FSIZE)
        resource.prlimit(self.array.process.pid, resource.RLIMIT_FSIZE, (size_bytes, hard))


def _spec(volume: PairedVolume) -> PairSpec:
    return PairSpec(volume.name, str(volume.size_bytes), volume.fence, volume.quorum, volume.copy_rate)


class Stage(TwoSites[_Array]):
    """Two sites with a shim in front of each array. ``program`` has the form of ``ARRAY``."""

    def __init__(self, directory: Path, program: Sequence[str] = ARRAY) -> None:
        super().__init__(_Array, directory, [_spec(volume) for volume in VOLUMES])
        self.directory = directory
        self.sites = {array.site: Site(array) for array in (self.a, self.b)}
        for array in (self.a, self.b):
            array.module = program[0]
            array.arguments[:0] = program[1:]

    async def start(self) -> Self:
        await super().start()
        await asyncio.gather(*(site.shim.start() for site in self.sites.values()))
        return self

    def children(self) -> list[ChildProcess]:
        return [program.process for site in self.sites.values() for program in (site.array, site.shim)]

    def check_running(self) -> None:
        """Raise ProcessFailed if an array or shim has exited."""
        for child in self.children():
            if not child.running:
                raise ProcessFailed(f"{child.name} ended by itself with {child.exit_status}:\n{child.log_tail()}")

    async def stop(self) -> None:
        self.cable.cut(CutMode.RESET)
        for site in self.sites.values():
            with suppress(SessionError):
                site.operator.close()
            await site.shim.stop()
        await super().stop()
