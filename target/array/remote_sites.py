"""An array's connections to the two other sites: its peer and the witness. [IO]"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from storage_model.process.listening_sockets import ListeningSockets
from target.api.schedule_status import ScheduleStatus
from target.api.site_facts import CatalogProblem, Conflict, VaultFacts
from target.array.volumes import ServedVolumes
from target.catalog.catalog import Catalog
from target.configuration.remote_copy import RemoteCopyConfig
from target.configuration.rules import SiteInventory, find_conflicts
from target.configuration.witness import WitnessConfig
from target.replication.link.rpc import RpcHandler
from target.replication.link.tls import LinkTls
from target.replication.witness.store import NoWitness, ReplaceableWitness, WitnessClient
from target.scsi.device_server import DeviceServer
from target.state.metadata_store import MetadataStore

if TYPE_CHECKING:
    from target.array.peering.peer import Peer


class RemoteSites:
    """The peer and the witness of the array that serves ``volumes``. A reload can add or remove either one.

    ``execute_call`` executes the management calls of the peer.
    """

    def __init__(
        self,
        volumes: ServedVolumes,
        metadata: MetadataStore,
        server: DeviceServer,
        execute_call: RpcHandler,
        sockets: ListeningSockets,
    ) -> None:
        self.sockets = sockets
        self._volumes = volumes
        self._metadata = metadata
        self._server = server
        self._execute_call = execute_call

        self.peer: Peer | None = None
        """None unless the configuration has a ``[remote_copy]`` section."""
        self.witness = ReplaceableWitness(sockets.has_address.is_set)
        self.join_problem = ""
        """The reason why a pending join has not completed."""
        self.catalog_problems: tuple[CatalogProblem, ...] = ()
        """The parts of the catalog that this array has failed to apply."""
        self.catalog = Catalog()
        """The latest stored catalog, which may not be in effect yet."""
        self._conflicts: tuple[object, tuple[Conflict, ...]] | None = None
        """The cache of :attr:`conflicts`: its inputs and its result."""
        self.schedules: tuple[ScheduleStatus, ...] = ()
        """The state of the scheduled snapshots and backups, at most a second old."""

        self.vault: VaultFacts | None = None
        """None unless the array is a vault."""
        self.has_connected = asyncio.Event()
        """Set whenever ``peer.rpc`` has opened. Its one waiter clears it."""

    @property
    def inventory(self) -> SiteInventory:
        """The input of the catalog's rules for this site."""
        config = self._volumes.config
        exports = self._volumes.exports
        return SiteInventory(
            config.site_name,
            config.serial,
            config.peer_site_name,
            "" if config.remote_copy is None else config.remote_copy.peer_serial,
            tuple(self._volumes.groups.members.values()),
            sum(rule.initiator not in self.catalog.hosts for rule in config.access),
            {lun: (each.scope, each.name) for lun, each in exports.list_luns().items() if exports.is_served(each)},
        )

    @property
    def conflicts(self) -> tuple[Conflict, ...]:
        """The rules that ``catalog`` breaks at this site. They are checked after each change or merge."""
        inputs = self.catalog, self._volumes.groups, set(self._server.nexuses.private_luns)
        if self._conflicts is None or self._conflicts[0] != inputs:
            self._conflicts = inputs, find_conflicts(self.catalog, self.inventory)
        return self._conflicts[1]

    def create_peer(self, config: RemoteCopyConfig, tls: LinkTls | None) -> Peer:
        """Set ``peer``, which the caller prepares and starts."""
        from target.array.peering.peer import Peer  # see import_deferred_modules
        from target.array.peering.shared_target import SharedTarget

        ports = self._server.port_groups, self._server.peer_port_groups
        sites = self._server.sites
        metadata = self._metadata

        # A reload would set these only at its end, but the peer needs them now.
        sites.peer_serial = config.peer_serial
        sites.peer_site = config.peer_site

        target = SharedTarget(self._server.target_iqn, config.peer_serial, metadata, self._server.peer_portals)
        self.peer = Peer(
            sites,
            config,
            metadata,
            tls,
            *ports,
            target,
            self.witness,
            self._execute_call,
            self.has_connected.set,
            self._apply_holds,
            self._volumes.on_state_rolled_back,
            self.sockets,
        )
        return self.peer

    def _apply_holds(self) -> None:
        for volume in self._volumes.values():
            volume.apply_hold()

    @asynccontextmanager
    async def adding_peer(self, config: RemoteCopyConfig, tls: LinkTls | None) -> AsyncIterator[None]:
        """Give a running array a peer, and start the link after the body unless that raises. Raises UserError."""
        peer = self.create_peer(config, tls)
        peer.pairs.offline = self._volumes.offline.pairs.keys()
        try:
            await peer.prepare()
            yield
        except BaseException:
            self.peer = None
            await peer.stop()
            raise
        await peer.start()

    async def remove_peer(self) -> None:
        """Close the link and the witness client, if the array has a peer. It must have no pairs."""
        peer = self.peer
        self.peer = None
        if peer is not None:
            await peer.stop()
            self.witness.replace(NoWitness(), frozenset())
            self._server.peer_port_groups.replace({})
            self._server.peer_portals.clear()

    def set_witness(self, client: WitnessClient, config: WitnessConfig | None) -> None:
        """Send all further witness requests to ``client``, which was loaded from ``config``."""
        assert self.peer is not None
        before = self.witness.endpoints
        endpoints = frozenset(() if config is None else config.urls)
        self.witness.replace(client, endpoints)
        self.peer.witness.clear_report()
        if endpoints != before:
            self.peer.set_witness_endpoints(endpoints)

    async def crash(self) -> None:
        """Vanish for the peer and the witness in one step, for tests."""
        self.witness.replace(NoWitness(), frozenset())
        if self.peer is not None:
            await self.peer.crash()
