"""Two sites, a witness and a vault, which are set up and managed as by users, with the default settings."""

from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, closing
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Self

from initiator_shim.pair_client import report_pair_status
from scripts.benchmark.programs import INITIATOR, output_of
from scripts.benchmark.scale import Setup
from scripts.benchmark.sites import TIMEOUT_SECONDS
from scripts.harness.managed_sites import ManagedSite, ManagedSites
from storage_model.options.token import VaultToken
from storage_model.pair.states import PairState
from storage_model.protocol.pair_status import HostService, PairStatus
from target.testing.harness.processes import ProcessFailed, running
from target.testing.harness.waiting import wait_until

HOST = f"{INITIATOR}-0"  # the first session of the load generator
_POLL_SECONDS = 0.05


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
    """An active/active volume, with the host's URL at each site."""

    name: str
    size_bytes: int
    lun: int
    berlin_url: str
    paris_url: str


class MeasuredSites:
    """The running sites ``berlin`` and ``paris``. Create it with :meth:`run`. Its methods raise PairvolError."""

    def __init__(self, setup: Setup, sites: ManagedSites, stack: AsyncExitStack, *, is_distant: bool) -> None:
        self.directory = sites.directory
        self.berlin = sites.berlin
        self.paris = sites.paris
        self._setup = setup
        self._stack = stack
        self._is_distant = is_distant

    @classmethod
    @asynccontextmanager
    async def run(cls, setup: Setup, hardware: Hardware = LOOPBACK) -> AsyncIterator[Self]:
        """Start new sites without volumes."""
        async with AsyncExitStack() as stack:
            sites = ManagedSites(Path(stack.enter_context(TemporaryDirectory(dir=setup.directory))))
            wrapper = setup.programs.slow_disk_wrapper if hardware.has_slow_disks else ()
            for site in sites.berlin, sites.paris:
                site.installed_command = *wrapper, *setup.build.get_command(site.subcommand)
            if hardware.is_distant:  # berlin connects, because it has the lower serial number
                assert sites.paris.options.link_port is not None
                relay_port = await stack.enter_async_context(setup.programs.delayed(sites.paris.options.link_port))
                sites.paris.advertise_link_port(relay_port)
            await stack.enter_async_context(sites)
            yield cls(setup, sites, stack, is_distant=hardware.is_distant)

    async def add_volume(self, name: str, size_bytes: int) -> SharedVolume:
        """Add an empty volume whose primary site is berlin, give it to the host, and wait until it is protected."""
        added = await self.berlin.manage("volume add", name=name, size=str(size_bytes), mode="active/active")
        await self.berlin.manage("host add", name=HOST, volumes=[name], chap=False, force=True)
        urls = {each["site"]: each["urls"][0] for each in added["sites"]}
        volume = SharedVolume(name, size_bytes, added["lun"], urls["berlin"], urls["paris"])
        await wait_for_state(self.berlin, volume.name, "protected")
        return volume

    async def add_full_volume(self, name: str, size_bytes: int) -> SharedVolume:
        volume = await self.add_volume(name, size_bytes)
        await self.overwrite(volume, size_bytes)
        return volume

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
        token = VaultToken.decode(vault.init_vault(None))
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

        def has_failed_over(status: PairStatus) -> bool:
            return status.state is not PairState.PAIR and status.host_service is HostService.READ_WRITE

        await self.berlin.kill()
        await self._wait_at_paris(volume, has_failed_over, "the failover")

    async def start_killed_array(self, volume: SharedVolume) -> None:
        """Start berlin's array after :meth:`fail_over`, and wait until the resync has begun."""
        await self.berlin.start()
        await self._wait_at_paris(volume, lambda status: status.state in (PairState.COPY, PairState.PAIR), "the resync")

    async def _wait_at_paris(self, volume: SharedVolume, condition: Callable[[PairStatus], bool], what: str) -> None:
        with closing(await self.paris.admin_session()) as session:

            async def is_met() -> bool:
                return condition(await report_pair_status(session, volume.lun, TIMEOUT_SECONDS))

            await wait_until(is_met, within=TIMEOUT_SECONDS, what=f"{volume.name}: {what}", interval=_POLL_SECONDS)


async def wait_for_state(site: ManagedSite, volume: str, state: str) -> None:
    """Run ``pair wait``. Raises ProcessFailed if the volume does not reach ``state``."""
    result = await site.manage("pair wait", name=volume, state=state, timeout=TIMEOUT_SECONDS)
    if problem := result.get("problem"):
        raise ProcessFailed(f"{volume} is not {state}: {problem}")
