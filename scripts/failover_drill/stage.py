"""The processes and network proxies of part 1 of the demo, with their startup and shutdown order."""

import asyncio
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

from initiator_shim.initiator.session_errors import SessionError
from scripts.failover_drill.checks import Statuses
from scripts.failover_drill.node_protocol import Fields, NodeSettings
from scripts.failover_drill.records import read_acknowledgements
from scripts.failover_drill.scenario import QUORUM, PairedVolume, Site, Timing
from scripts.failover_drill.sites import (
    EXAMPLES,
    ArrayView,
    CopyPorts,
    NodeHandle,
    demo_array,
    demo_shim,
    state_directory,
)
from scripts.failover_drill.web_ui import WebUi
from scripts.harness.broker import BrokerKind, start_broker
from storage_model.protocol.pair_status import PairStatus
from target.faults.proxy import CutMode, LinkProxy
from target.harness.arrays import Array, Shim
from target.harness.processes import ChildProcess, end_all, free_port


@dataclass(frozen=True, slots=True)
class Cables:
    """The proxies that a failure can cut: each array's link to its peer, and each host's path to the broker."""

    link: dict[Site, LinkProxy]
    heartbeat: dict[Site, LinkProxy]


class Stage:
    """The components of both sites, by site. Create it with :meth:`open`. Killed processes keep their entries."""

    def __init__(self, directory: Path, timing: Timing, stack: AsyncExitStack) -> None:
        self.directory = directory
        self.timing = timing
        self.cables = Cables({site: LinkProxy() for site in Site}, {site: LinkProxy() for site in Site})
        self.arrays: dict[Site, Array] = {}
        self.shims: dict[Site, Shim] = {}
        self.nodes: dict[Site, NodeHandle] = {}
        self.views: dict[Site, ArrayView] = {}
        self.broker_port = 0
        self._web_ui: WebUi | None = None
        self._broker: ChildProcess | None = None
        self._stack = stack

    @classmethod
    async def open(
        cls,
        directory: Path,
        timing: Timing,
        stack: AsyncExitStack,
        *,
        broker: BrokerKind,
        hesitation: dict[Site, float],
        shims: bool,
        web_ui: WebUi | None,
    ) -> "Stage":
        """Start all processes and log in, without creating pairs. Closing ``stack`` stops them."""
        stage = cls(directory, timing, stack)
        stack.push_async_callback(stage._close)
        stage._web_ui = web_ui
        await stage._open_broker(broker)
        await stage._configure_arrays()
        await asyncio.gather(*(stage.open_array(site) for site in Site))
        await asyncio.gather(*(stage._open_host(site, hesitation[site], shims) for site in Site))
        return stage

    async def _open_broker(self, kind: BrokerKind) -> None:
        self._broker, self.broker_port = await start_broker(self.directory, self.timing.start_up_deadline, kind)
        for cable in self.cables.heartbeat.values():
            cable.target = ("127.0.0.1", self.broker_port)
            await cable.listen()

    async def _configure_arrays(self) -> None:
        """Define both arrays. Array A connects to array B through the proxy ``cables.link[A]``."""
        listen = {site: ("127.0.0.1", free_port()) for site in Site}
        for site, cable in self.cables.link.items():
            cable.target = listen[site.other]
            self.arrays[site] = demo_array(
                site,
                (EXAMPLES / f"site-{site.lower()}.toml").read_text(encoding="utf-8"),
                self.directory,
                CopyPorts(listen[site], await cable.listen()),
                self.timing.start_up_deadline,
                f"--broker=mqtt://127.0.0.1:{self.broker_port}",
                *(self._web_ui.array_options(site) if self._web_ui else ()),
            )

    async def open_array(self, site: Site) -> None:
        """Start or restart the array of ``site``, and log in as the operator."""
        self.views[site] = await ArrayView.open(await self.arrays[site].start())

    async def _open_host(self, site: Site, hesitation: float, through_shim: bool) -> None:
        timing, array = self.timing, self.arrays[site]
        shim = self.shims[site] = demo_shim(site, array, self.cables.heartbeat[site].address, timing.start_up_deadline)
        await shim.start()
        portal = shim.portal if through_shim else array.portal
        settings = NodeSettings(
            site=site.value,
            shim=portal.address,
            target_name=portal.target_name,
            broker=self.cables.heartbeat[site].address,
            acknowledgements=str(self._acknowledgements(site)),
            heartbeat_interval=timing.heartbeat_interval,
            heartbeat_timeout=timing.heartbeat_timeout,
            renewal_interval=timing.renewal_interval,
            record_interval=timing.record_interval,
            hesitation=hesitation,
        )
        self.nodes[site] = await NodeHandle.start(settings, self.directory, timing.start_up_deadline)

    def _acknowledgements(self, site: Site) -> Path:
        return self.directory / f"acknowledged-by-{site.host}.log"

    def volume_file(self, site: Site, pair: PairedVolume) -> Path:
        """Return the backing file of the pair's volume at ``site``, as named in the example configuration."""
        kind = "quorum" if pair is QUORUM else "data"
        return state_directory(self.directory, site) / f"{kind}-{pair.number_at(site)}.img"

    def acknowledged(self) -> dict[int, set[int]]:
        """Return the numbers of the records acknowledged to either host so far, by volume."""
        return read_acknowledgements(path for site in Site if (path := self._acknowledgements(site)).exists())

    def events(self) -> list[tuple[Site, Fields]]:
        """Return all events that the nodes have reported, each with its site."""
        return [(site, event) for site, node in self.nodes.items() for event in node.events]

    def is_array_running(self, site: Site) -> bool:
        return self.arrays[site].running

    def is_host_running(self, site: Site) -> bool:
        return self.nodes[site].child.running

    async def statuses(self, pair: PairedVolume) -> Statuses:
        """Query the pair's status at both arrays."""
        return {site: await self._status(site, pair) for site in Site}

    async def _status(self, site: Site, pair: PairedVolume) -> PairStatus | None:
        return await self.views[site].status(pair.lun) if self.is_array_running(site) else None

    async def kill_host(self, site: Site) -> None:
        """Kill the host's cluster node and its shim."""
        await asyncio.gather(self.nodes[site].child.kill(), self.shims[site].kill())

    async def _close(self) -> None:
        """Stop the nodes, then the shims and arrays, then the broker, so that the logs show few connection errors."""
        for view in self.views.values():
            with suppress(SessionError):
                await view.close()
        # Reset the connections, so that no client keeps waiting for a response through a cut proxy.
        for cable in self.cables.heartbeat.values():
            cable.cut(CutMode.RESET)
        await asyncio.gather(*(node.end() for node in self.nodes.values()), return_exceptions=True)
        await asyncio.gather(*(program.stop() for program in (*self.shims.values(), *self.arrays.values())))
        await end_all([self._broker] if self._broker else [])
        for cable in (*self.cables.link.values(), *self.cables.heartbeat.values()):
            await cable.close()
