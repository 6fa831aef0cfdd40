"""Two sites, a witness and a vault, which are set up and managed as by users, with the default settings."""

import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import AsyncExitStack, asynccontextmanager, closing
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple, Self

from initiator_shim.initiator.task import ScsiOutcome
from initiator_shim.pair_client import report_pair_status
from scripts.benchmark.builds import Build
from scripts.benchmark.programs import INITIATOR, Programs, output_of
from scripts.benchmark.rows import MIB
from storage_model.options.token import VaultToken
from storage_model.pair.states import PairState
from storage_model.protocol.pair_status import HostService, PairStatus
from storage_model.standards.scsi_task import ScsiStatus
from target.demo.disk import DemoDisk, format_outcome
from target.testing.harness.arrays import Shim
from target.testing.harness.processes import ProcessFailed, free_port, running
from target.testing.harness.waiting import wait_until
from tests.support.managed_sites import ManagedSite, ManagedSites
from tests.support.witness_process import EtcdProcess

HOST = f"{INITIATOR}-0"  # the first session of the load generator
TIMEOUT_SECONDS = 300.0
ACTIVE_ACTIVE = "active/active"
ACTIVE_PASSIVE = "active/passive"
LOCAL = "local"
QUORUM_LUN = 0
DATA_LUN = 1
_POLL_SECONDS = 0.05
_COPIED = re.compile(r"(\d+) bytes sent, (\d+) fetched, in ([\d.]+) s")


@dataclass(frozen=True, slots=True)
class Setup:
    """The conditions of an experiment. ``size`` is the share of the full counts and lengths, at most 1.

    ``seconds`` is the duration of a steady load.
    """

    build: Build
    directory: Path
    programs: Programs
    size: float
    seconds: float

    def count(self, full: int) -> int:
        return max(1, round(full * self.size))

    def length(self, full_bytes: int) -> int:
        return self.count(full_bytes // MIB) * MIB


@dataclass(frozen=True, slots=True, order=True)
class Hardware:
    """The simulated hardware. If ``is_distant``, the replication link and the path to a vault are delayed."""

    is_distant: bool = False
    has_slow_disks: bool = False

    def __str__(self) -> str:
        link = "2 ms link" if self.is_distant else "loopback"
        return f"{link}, slow disks" if self.has_slow_disks else link


LOOPBACK = Hardware()
DISTANT = Hardware(is_distant=True)


@dataclass(frozen=True, slots=True)
class SharedVolume:
    """A volume, with the host's URL at each site. That of paris works only if the volume is replicated."""

    name: str
    size_bytes: int
    lun: int
    berlin_url: str
    paris_url: str


class Copy(NamedTuple):
    """The statistics of a finished copy. ``link_bytes`` counts both directions."""

    link_bytes: int
    seconds: float


class MeasuredSites(ManagedSites):
    """The sites of the build of ``setup``. Create them with :meth:`run`. Their methods raise PairvolError."""

    def __init__(self, setup: Setup, directory: Path, stack: AsyncExitStack, hardware: Hardware) -> None:
        super().__init__(directory, uses_cli=True)
        self._setup = setup
        self._stack = stack
        self._is_distant = hardware.is_distant

        wrapper = setup.programs.slow_disk_wrapper if hardware.has_slow_disks else ()
        for site in self.berlin, self.paris:
            site.installed_command = *wrapper, *setup.build.get_command(site.subcommand)
            site.ready_seconds = TIMEOUT_SECONDS

    @classmethod
    @asynccontextmanager
    async def run(cls, setup: Setup, hardware: Hardware = LOOPBACK, *, has_etcd: bool = False) -> AsyncIterator[Self]:
        """Start new sites without volumes. The witness is the built-in one unless ``has_etcd``."""
        async with AsyncExitStack() as stack:
            directory = Path(stack.enter_context(TemporaryDirectory(dir=setup.directory)))
            sites = cls(setup, directory, stack, hardware)
            if has_etcd:
                sites.witness = EtcdProcess(directory)
            if hardware.is_distant:  # berlin connects, because it has the lower serial number
                assert sites.paris.options.link_port is not None
                relay_port = await stack.enter_async_context(setup.programs.delayed(sites.paris.options.link_port))
                sites.paris.advertise_link_port(relay_port)

            yield await stack.enter_async_context(running(sites))

    async def _start_arrays(self) -> None:
        await self.witness.until_serving()
        await super()._start_arrays()

    async def _set_up(self, site: ManagedSite, verb: str, *arguments: str) -> None:
        """Run the build's own ``init`` or ``join``, because it may not read the formats of this checkout."""
        await site.set_up(verb, *arguments, program=self._setup.build.get_command())

    async def add_volume(self, name: str, size_bytes: int, mode: str = ACTIVE_ACTIVE) -> SharedVolume:
        """Add an empty volume whose primary site is berlin, give it to the host, and wait until it is ready."""
        added = await self.berlin.manage("volume add", name=name, size=str(size_bytes), mode=mode)
        await self.berlin.manage("host add", name=HOST, volumes=[name], chap=False, force=True)
        await self._wait_until_ready(name, mode)

        lun = added["lun"]
        urls = (f"iscsi://127.0.0.1:{site.port}/{site.iqn}/{lun}" for site in (self.berlin, self.paris))
        return SharedVolume(name, size_bytes, lun, *urls)

    async def add_full_volume(self, name: str, size_bytes: int, mode: str = ACTIVE_ACTIVE) -> SharedVolume:
        volume = await self.add_volume(name, size_bytes, mode)
        await self.overwrite(volume, size_bytes)
        return volume

    async def add_cluster(self, data_bytes: int) -> None:
        """Add the group ``cluster`` as in ``pacemaker.md``, with the volumes ``quorum`` and ``data``."""
        add_volume = partial(self.berlin.manage, "volume add", mode=ACTIVE_PASSIVE, group="cluster")
        await add_volume(name="quorum", size="16M", lun=QUORUM_LUN, quorum=True)
        await add_volume(name="data", size=str(data_bytes), lun=DATA_LUN)

    async def add_node(self, host: str, site: str) -> Shim:
        """Add a node of that cluster near ``site``, and return its running shim."""
        volumes = ["quorum", "data"]
        added = await self.berlin.manage("host add", name=host, near=site, volumes=volumes, chap=False, force=True)
        shim = Shim(self.directory, added["shim"]["token"], "--listen=127.0.0.1:0", name=f"shim-{site}")
        return await self._stack.enter_async_context(running(self._setup.build.select(shim)))

    async def win(self, disk: DemoDisk) -> float:
        """Wait until the quorum disk is armed, and return the milliseconds of the RESERVE that wins it."""
        await wait_for_state(self.berlin, "quorum", "armed")
        await disk.read(0)  # clears the unit attentions
        return await time_command(disk.reserve())

    async def replicate(self, volume: SharedVolume, mode: str) -> Copy:
        """Replicate a local volume, and return the statistics of its initial copy."""
        await self.berlin.manage("volume add", name=volume.name, mode=mode)
        await self._wait_until_ready(volume.name, mode)
        return self.read_latest_copy()

    def read_latest_copy(self) -> Copy:
        """Return the statistics of berlin's latest initial copy or resync, from its log."""
        sent, fetched, seconds = _COPIED.findall(self.berlin.log)[-1]
        return Copy(int(sent) + int(fetched), float(seconds))

    async def _wait_until_ready(self, volume: str, mode: str) -> None:
        if mode != LOCAL:
            await wait_for_state(self.berlin, volume, "protected" if mode == ACTIVE_ACTIVE else "in-sync")

    async def overwrite(self, volume: SharedVolume, length_bytes: int) -> None:
        """Write new data to the start of the volume, through berlin."""
        await self._setup.programs.sweep(volume.berlin_url, length_bytes, is_write=True)
        await self.write_back()

    async def write_back(self) -> None:
        """Flush the page cache, so that the writes of one step do not slow down the next."""
        await output_of("sync", "--file-system", self.directory)

    async def add_backup(self, volume: SharedVolume) -> ManagedSite:
        """Start a vault, complete the first backup, and return the vault. No further backup starts by itself."""
        vault = self._setup.build.select(ManagedSite(self.directory, "oslo"))
        await self._set_up(vault, "init", "--vault", f"--vault-port={free_port()}")
        token = VaultToken.decode(vault.settings["vault_token"])
        await self._stack.enter_async_context(running(vault))
        if self._is_distant:
            relay_port = await self._stack.enter_async_context(self._setup.programs.delayed(token.address.port))
            token = replace(token, address=token.address._replace(port=relay_port))
        await self.berlin.manage("backup add", name=volume.name, token=token.encode(), every="366d")
        await self.berlin.manage("backup run", name=volume.name)
        await self.write_back()
        return vault

    async def restart(self, volume: SharedVolume) -> None:
        """Stop both arrays cleanly, start them, and wait until the volume is protected."""
        await self.paris.stop()
        await self.berlin.stop()
        await self.berlin.start()
        await self.paris.start()
        await wait_for_state(self.berlin, volume.name, "protected")

    async def fail_over(self, volume: SharedVolume) -> None:
        """Kill berlin's array, and wait until paris serves the volume alone."""
        await self.berlin.kill()
        await wait_for_pairs(self.paris, [volume.lun], has_failed_over)

    async def start_killed_array(self, volume: SharedVolume) -> None:
        """Start berlin's array after :meth:`fail_over`, and wait until the resync has begun."""
        await self.berlin.start()
        await wait_for_pairs(self.paris, [volume.lun], _is_mirroring)


async def time_command(command: Awaitable[ScsiOutcome]) -> float:
    """Return the milliseconds of a command. Raises ProcessFailed unless its status is GOOD."""
    started = time.perf_counter()
    outcome = await command
    if outcome.status != ScsiStatus.GOOD:
        raise ProcessFailed(f"a command to the quorum disk failed with {format_outcome(outcome)}")
    return 1000 * (time.perf_counter() - started)


def has_failed_over(status: PairStatus) -> bool:
    return status.state is not PairState.PAIR and status.host_service is HostService.READ_WRITE


def _is_mirroring(status: PairStatus) -> bool:
    return status.state in (PairState.COPY, PairState.PAIR)


async def wait_for_pairs(
    site: ManagedSite, luns: Iterable[int], condition: Callable[[PairStatus], bool], within: float = TIMEOUT_SECONDS
) -> None:
    """Wait until the pair at each LUN has met ``condition``. Raises WaitTimeout or SessionError.

    Only one pair is polled at a time, so that the polling adds little load.
    """
    deadline = time.monotonic() + within
    with closing(await site.admin_session()) as session:

        async def is_met(lun: int) -> bool:
            return condition(await report_pair_status(session, lun, TIMEOUT_SECONDS))

        for lun in luns:
            what = f"{site.name}: LUN {lun}: {condition.__name__}"
            left = deadline - time.monotonic()
            await wait_until(partial(is_met, lun), within=left, what=what, interval=_POLL_SECONDS)


async def wait_for_state(site: ManagedSite, volume: str, state: str) -> None:
    """Run ``pair wait``. Raises ProcessFailed if the volume does not reach ``state``."""
    result = await site.manage("pair wait", name=volume, state=state, timeout=TIMEOUT_SECONDS)
    if problem := result.get("problem"):
        raise ProcessFailed(f"{volume} is not {state}: {problem}")
