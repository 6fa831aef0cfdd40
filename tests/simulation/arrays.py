"""A simulated array: the real ``Array`` with a simulated disk instead of files."""

import asyncio
import errno
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from random import Random
from typing import Any, NoReturn

import initiator_shim.portal
import target.array
import target.pair_factory
import target.runtime.memory_tuning
from storage_model.options.address import Address
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.states import FenceLevel
from storage_model.volume import VolumeError
from target.array import Array
from target.configuration.config import ArrayConfig
from target.configuration.pairs import PairConfig
from target.configuration.remote_copy import RemoteCopyConfig
from target.configuration.volumes import VolumeConfig
from target.configuration.witness import WitnessConfig
from target.pairs.control import PairControl
from target.remote_copy import copy_task, dirty_regions
from target.state.sanitize_store import SanitizeStore
from target.state.served_files import ServedFiles
from target.witness.endpoint import Endpoint
from tests.simulation.disks import Disk, Place, SimulatedBitmapFile, SimulatedMetadata, SimulatedVolume, as_path
from tests.simulation.event_loop import Process, VirtualLoop
from tests.simulation.network import Machine, Network
from tests.simulation.witness import SimulatedEtcd

IQN = "iqn.2026-11.org.pairvol:array"
PORTAL, LINK = 3260, 3300
SERIALS = {"array-a": "30095", "array-b": "30096"}
LUNS = {"quorum0": 0, "data0": 1, "log0": 2}
REGIONS = {"quorum0": 2, "data0": 5, "log0": 1}
_FIRST_LDEV = {"array-a": 10, "array-b": 20}


_LIMITS: tuple[tuple[tuple[Any, str, float], ...], ...] = (
    ((dirty_regions, "MAX_INTENT_REGIONS", 2),),
    ((copy_task, "CHECKPOINT_SECONDS", 0.0), (copy_task, "FLUSH_REGIONS", 1), (copy_task, "MAX_UNFLUSHED_REGIONS", 1)),
    ((copy_task, "CHUNK_REGIONS", 1), (copy_task, "BUSY_CHUNK_REGIONS", 1)),
    ((copy_task, "MAX_SCAN_REGIONS", 2),),
)
"""Groups of data-path limits with reduced values, because volumes of a few regions never reach the real ones."""


def _no_splice() -> NoReturn:
    raise OSError(errno.EMFILE, "simulated sockets do not support splice")


@contextmanager
def substituted(random: Random, etcd: SimulatedEtcd | None = None) -> Iterator[None]:
    """Replace the product's non-injected dependencies with simulated ones, and reduce a random set of limits."""
    parts: list[tuple[Any, str, Any]] = [
        (target.pair_factory, "BitmapFile", SimulatedBitmapFile),
        (target.array, "get_volume_id", lambda medium: ""),  # simulated hosts never check the WWID
        (initiator_shim.portal, "SplicePipe", _no_splice),
        (target.runtime.memory_tuning.MallocTrimmer, "schedule_trim", lambda self: None),
    ]
    if etcd is not None:
        parts.append((target.array, "load_witness", lambda config, other: etcd.seen_by(config.endpoints[0].host)))
    parts += [limit for together in _LIMITS if random.random() < 0.5 for limit in together]
    with ExitStack() as undo:
        for owner, name, part in parts:
            undo.callback(setattr, owner, name, getattr(owner, name))
            setattr(owner, name, part)
        yield


class _Composed(Array):
    """The real ``Array``, with its state directory and volumes on a simulated disk."""

    def __init__(self, config: ArrayConfig, disk: Disk) -> None:
        super().__init__(config)
        self._disk = disk

    def _open_state(self) -> None:
        store: Any = SimulatedMetadata(self._disk)
        self._state_dir = as_path(Place(self._disk))
        self._store = store
        self._sanitize_store = SanitizeStore(store, self._config.background_rate)
        self._served_files = ServedFiles(store, self._state_dir)

    async def _open_volume(self, config: VolumeConfig, array: ArrayConfig) -> Any:
        assert config.size_bytes is not None
        return self._disk.volumes.setdefault(config.name, SimulatedVolume(self._disk, config.name, config.size_bytes))

    @property
    def controls(self) -> dict[str, PairControl]:
        return {} if self.peer is None else self.peer.controls


class SimulatedArray:
    """A machine with a disk, on which an array process can be started and killed."""

    def __init__(
        self,
        name: str,
        network: Network,
        disk: Disk,
        fence: FenceLevel,
        copy_rate: int,
        *,
        pairs: tuple[str, ...],
        group: tuple[str, ...],
        stretched: bool = False,
        leased: bool = False,
    ) -> None:
        self.name = name
        self.serial = SERIALS[name]
        self.peer = next(other for other in SERIALS if other != name)
        self.machine: Machine = network.machine(name)
        self.disk = disk
        self.process: Process | None = None
        self._array: _Composed | None = None
        self._network = network
        self._fence = fence
        self._copy_rate = copy_rate
        self._pairs = pairs
        self._group = group
        self._stretched = stretched
        self._leased = leased

    @property
    def running(self) -> bool:
        return self.process is not None

    @property
    def controls(self) -> dict[str, PairControl]:
        """The pair controls by name; empty while the array is not running."""
        return self._array.controls if self._array is not None else {}

    def start(self, loop: VirtualLoop) -> None:
        """Boot the machine if it is down, and start the array process."""
        if not self.machine.up:
            self._network.boot(self.machine)
        self.process = Process(self.name, self.machine, loop)
        self._network.journal.note(self.name, "starts")
        _ = self.process.start(self._serve())

    async def _serve(self) -> None:
        """Start the array, retrying after disk errors as a supervisor would."""
        while True:
            self._array = _Composed(self._config(), self.disk)
            try:
                await self._array.start()
            except VolumeError:
                self._network.journal.note(self.name, "cannot start")
                await asyncio.sleep(0.5)
            else:
                return

    def kill(self, *, power: bool) -> None:
        """Kill the array process. With ``power``, the machine loses power as well."""
        self.disk.crash(power=power)  # first, because killing the process discards its pending I/O
        if self.process is not None:
            self._network.kill(self.process, power=power)
        if power:
            self.machine.up = False
        self.process = self._array = None

    def _config(self) -> ArrayConfig:
        volumes = tuple(
            VolumeConfig(
                name,
                LUNS[name],
                REGIONS[name] * REGION_BYTES,
                quorum=name == "quorum0",
                ldev=_FIRST_LDEV[self.name] + LUNS[name],
            )
            for name in self._pairs
        )
        fences = {"quorum0": FenceLevel.DATA, "data0": self._fence, "log0": self._fence}
        return ArrayConfig(
            iqn=IQN,
            serial=self.serial,
            state_dir="/",
            portals=(Address(self.name, PORTAL),),
            volumes=volumes,
            remote_copy=RemoteCopyConfig(Address(self.name, LINK), Address(self.peer, LINK), SERIALS[self.peer]),
            pairs=tuple(
                PairConfig(
                    name,
                    "group" if name in self._group else name,
                    name,
                    fences[name],
                    is_stretched=self._stretched,
                    uses_read_lease=self._leased,
                )
                for name in self._pairs
            ),
            witness=WitnessConfig((Endpoint(self.name, 0),)) if self._stretched else None,
            copy_rate=self._copy_rate,
        )
