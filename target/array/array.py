"""The composition root: builds an array from its configuration, starts it and stops it. [IO]"""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, cast

from msgspec.structs import replace

from storage_model.errors import UserError
from storage_model.health.report import Health
from storage_model.nexus import ITNexus
from storage_model.options.address import format_address
from storage_model.options.secret import Secret
from storage_model.pair.states import PairRole
from storage_model.process.locations import ADMIN_SOCKET
from storage_model.protocol.array_report import ArrayReport
from storage_model.volume import VolumeError
from target.array.backends import Backends, BackingStore, get_volume_id, persistent_volume_id, set_paired
from target.array.health import HealthMonitor
from target.array.offline_volumes import OfflineSet, OfflineVolumes
from target.array.report import build_array_report
from target.array.served_volume import StagedVolume, VolumeFilters, find_hold, make_unit
from target.array.snapshots.exports import SnapshotExports
from target.array.snapshots.restore import Restores
from target.configuration.array_identity import choose_serial, default_iqn
from target.configuration.config import ArrayConfig
from target.configuration.credentials import LinkSecurity, load_access_rules, load_link_security, load_witness
from target.configuration.pair_parameters import check_backing_store, check_sizes, check_state_directory
from target.configuration.pairs import PairConfig
from target.configuration.portals import all_portal_groups
from target.configuration.reload import access_state_changes, changed_copy_rates
from target.configuration.remote_copy import RemoteCopyConfig
from target.configuration.secret_digests import digest_secrets
from target.configuration.volume_files import base_directory, check_no_misplaced_files, paired_files
from target.configuration.volumes import VolumeConfig
from target.configuration.witness import WitnessConfig
from target.events.command_log import CommandLog
from target.events.history import EventHistory
from target.iscsi.access import AccessControl, AccessRule
from target.iscsi.events import TargetDescription
from target.iscsi.portal import IscsiPortal
from target.replication.data_path.status_report import build_pair_status
from target.replication.link.rpc import RpcHandler, reject_call
from target.replication.link.tls import list_expiry_dates
from target.replication.replica.throttle import Throttle
from target.replication.witness.registers import NoWitness, ReplaceableWitness, WitnessClient
from target.scsi.device_server import DeviceServer
from target.scsi.unit.logical_unit import LogicalUnit, Offline, UnitIdentity
from target.scsi.unit.task import ScsiTask, TaskResult
from target.snapshots.array_snapshots import ArraySnapshots
from target.state.lun_identity_store import LunIdentityStore
from target.state.metadata_store import MetadataStore, ServedFile, VolumeReservationStore
from target.state.offline_changes import OfflineChangeDetector
from target.state.sanitize_store import SanitizeStore
from target.state.served_files import ServedFiles
from target.state.state_directory import StateDirectory
from target.state.wwid_store import check_unique_wwids, retain_wwid
from target.volumes.file_volume import FileVolume
from target.volumes.shutdown import close_volumes, flush_all, run_unless_stalled

if TYPE_CHECKING:
    from target.array.pair_factory import PairFactory
    from target.array.peer import Peer
    from target.events.mqtt import EventBus
    from target.replication.control.control import PairControl
    from target.replication.replica.replica import Replica

log = logging.getLogger("pairvol.array")

DRAIN_TIMEOUT_SECONDS = 5.0  # how long a reload waits for the commands in flight on an LU that it changes or removes
STOP_FLUSH_TIMEOUT_SECONDS = 2.0  # how long a shutdown waits for the replicas to flush before it closes the link
START_FLUSH_TIMEOUT_SECONDS = 2.0  # how long a start waits for the flush after a crash, before it continues in parallel


def _make_throttle(bytes_per_second: int) -> Throttle:
    return Throttle(bytes_per_second, time.monotonic, asyncio.sleep)


class Array:
    """One storage array: its volumes, its pairs, the replication link and the iSCSI portals.

    After :meth:`start`, ``urls`` lists the URL of each LUN at each portal. ``peer`` is None unless the configuration
    has a ``[remote_copy]`` section.
    """

    def __init__(self, config: ArrayConfig) -> None:
        self._config = config
        self._state: StateDirectory | None = None
        self._state_dir = Path(config.state_dir) if config.state_dir is not None else None
        self.units: dict[int, LogicalUnit] = {}  # by LUN
        self._visible_units: dict[int, LogicalUnit] = {}  # the same without pending volumes, plus the exports
        self._volumes: dict[str, BackingStore] = {}
        self._backends = Backends()
        self._pair_factory: PairFactory | None = None  # only an array with a state directory can have pairs
        self.reloading_pairs: frozenset[str] = frozenset()
        """The names of the pairs that a reload is changing. They report busy, so that they cannot be created."""
        self._store: MetadataStore | None = None
        self._lun_identity_store: LunIdentityStore | None = None
        self.peer: Peer | None = None
        self.witness = ReplaceableWitness()
        self._exempt_from_hold = frozenset[str]()  # volumes that were served before the array had a peer
        self.secret_digests = digest_secrets(config)
        """The digests of the secret and certificate files in effect. ``changed_secrets`` compares two values."""
        self.on_web_token: Callable[[Secret | None], None] = lambda token: None
        """Receives the web UI's password after each reload."""
        self.on_unit_changed: Callable[[], None] = lambda: None
        """Called when a reload has added an LU or detached its pair, before hosts can use it."""
        self.events: EventBus | None = None
        self._server = DeviceServer(self._visible_units)
        groups = all_portal_groups(config.portals, config.portal_groups)
        self._server.port_groups.replace({group.tag: group.access_state for group in groups})
        self.portal: IscsiPortal | None = None
        self._access = AccessControl(random_bytes=os.urandom)
        self._shared_throttle = _make_throttle(config.copy_rate)
        self._changed_offline: frozenset[str] = frozenset()  # pairs whose files changed while they were not served
        self._offline_changes: OfflineChangeDetector | None = None
        self._rpc_handler: RpcHandler = reject_call
        self.join_problem = ""  # why a pending join has not completed
        self._health = HealthMonitor(self, lambda: self._offline.current)
        self._has_crashed = False
        self.urls: list[str] = []
        self.history = EventHistory()
        self.command_log = CommandLog()
        self.restores = Restores(self)

    def set_management(self, execute_task: Callable[[ScsiTask], TaskResult], execute_call: RpcHandler) -> None:
        """Set the handlers of management commands and of the peer's calls. Call before :meth:`start`."""
        self._server.manage, self._rpc_handler = execute_task, execute_call

    async def start(self) -> None:
        """Open the state directory and volumes, start the pairs and the link, and then listen on the portals.

        The portals come last, so that no host reaches a partly started array. On failure, closes everything again and
        raises UserError, or VolumeError or OSError for an I/O error.
        """
        config = self._config
        try:
            access = load_access_rules(config.access, config.discovery, config.volumes)  # before any file is created
            self._access.rules, self._access.discovery = access
            security = None if config.remote_copy is None else load_link_security(config.remote_copy)
            self._open_state()
            config = self._config  # now includes the serial number and IQN
            self.history.open(self._state_dir, config.site_name)
            self._server.target_iqn = config.iqn
            assert self._store is not None
            check_state_directory(config)
            if config.broker is not None:
                from target.events.mqtt import EventBus  # imported lazily: aiomqtt is a sixth of the startup time

                self.events = EventBus(config.broker, config.serial)
                self.events.start()
            if config.remote_copy is not None and security is not None:
                self._create_peer(config.remote_copy, security)
                if config.witness is not None:
                    self.set_witness(load_witness(config.witness, config.remote_copy.peer.host), config.witness)
            self._offline_changes = OfflineChangeDetector(self._store)
            if self._state_dir is not None:
                self._create_pair_factory()
            await self._start_volumes()
            await self.flush_after_crash(self._volumes.keys())
            if self.peer is not None:
                await self.peer.prepare()
                await self.peer.start()
            for unit in self.units.values():
                self._sanitize_store.resume(unit)
            self.restores.resume()
            await self._start_portals()
            self._health.start()
        except BaseException as error:
            await self.history.close(error)
            await self.stop()
            raise

    def _create_pair_factory(self) -> None:
        from target.array.pair_factory import PairFactory  # see import_deferred_modules

        self._pair_factory = PairFactory(
            self.metadata,
            self._state_dir,
            self._server,
            on_changed=self._on_pair_changed,
            is_reloading=lambda name: name in self.reloading_pairs,
        )

    def _create_peer(self, config: RemoteCopyConfig, security: LinkSecurity) -> Peer:
        from target.array.peer import Peer  # see import_deferred_modules

        assert self._store is not None
        ports = self._server.port_groups, self._server.peer_port_groups
        self.peer = Peer(self._config.serial, config, self._store, security, *ports, self.witness, self._rpc_handler)
        self.peer.first_contact.on_change = self._apply_hold
        return self.peer

    @asynccontextmanager
    async def adding_peer(self, config: RemoteCopyConfig, security: LinkSecurity) -> AsyncIterator[None]:
        """Give a running array a peer, and start the link after the body unless that raises. Raises UserError."""
        self._exempt_from_hold = frozenset(self._volumes)
        peer = self._create_peer(config, security)
        peer.offline_pairs = self._offline.current.pairs.keys()
        try:
            await peer.prepare()
            yield
        except BaseException:
            self.peer = None
            await peer.stop()
            raise
        await peer.start()

    def set_witness(self, client: WitnessClient, config: WitnessConfig | None) -> None:
        """Send all further witness requests to ``client``, which was loaded from ``config``."""
        assert self.peer is not None
        before, endpoints = self.witness.endpoints, frozenset(() if config is None else config.urls)
        self.witness.replace(client, endpoints)
        if endpoints != before:
            self.peer.set_witness_endpoints(endpoints)

    def list_certificates(self) -> list[tuple[str, datetime]]:
        """Return the label and the expiry date (UTC) of each certificate that the link or the witness depends on."""
        return list_expiry_dates({**(self.peer.certificates if self.peer else {}), **self.witness.certificates})

    def _open_state(self) -> None:
        """Lock the state directory, open the metadata store, and determine the array's serial number and IQN."""
        config, path = self._config, self._state_dir
        if path is not None:
            self._state = StateDirectory(path)
            check_no_misplaced_files(config)
        # A default serial number is used only if the store does not have one yet.
        serial = choose_serial(config)
        self._store = MetadataStore(path and path / "metadata.sqlite", serial, given=bool(config.serial))
        serial = self._store.serial
        self._config = replace(config, serial=serial, iqn=config.iqn or default_iqn(serial))
        self._sanitize_store = SanitizeStore(self._store, config.background_rate)
        self.filters = VolumeFilters(self._store, path)
        self.exports = SnapshotExports(self, self._visible_units, self._backends.wrap_volume)
        self.served_files = ServedFiles(self._store, base_directory(config))
        self._offline = OfflineVolumes(self._store, self.served_files, self._backends, self.open_volume)

    async def _start_volumes(self) -> None:
        """Open the volumes and start their pairs. Offline volumes are removed from the configuration in effect."""
        assert self._store is not None
        configured = self._config
        await self._load_history(configured)
        offline = await self._offline.open_all(configured, self._stored_pairs, configured.volumes, self._volumes)
        if offline.volumes and not (self._volumes or offline.pairs):  # nothing to serve, and no pair to report
            raise next(iter(offline.volumes.values())).error
        config = self._config = offline.remove_from(configured)
        pairs = {pair.volume: pair for pair in config.pairs}
        for volume in config.volumes:
            await self.filters.attach(volume, self._volumes[volume.name])
            self._add_unit(volume, pairs.get(volume.name))
        check_unique_wwids(self._volumes.values(), self._store)
        await self._offline.fence(offline.pairs)
        self.set_offline(offline)
        await self._record_files()
        check_sizes(config, {name: volume.size_bytes for name, volume in self._volumes.items()})
        await self.start_pairs(config.pairs)

    async def _load_history(self, config: ArrayConfig) -> None:
        """Load the stored pairs, and find those whose files have changed since they were last served."""
        assert self._store is not None and self._offline_changes is not None
        files = paired_files(config)
        touched = {pair.name for pair in config.pairs if pair.volume in self._offline.touched}
        untouched = {name: file for name, file in files.items() if name not in touched}
        self._changed_offline = (self._changed_offline & touched) | await self._offline_changes.find_changed(untouched)
        self._stored_pairs = self._store.load_known_pairs()
        if self._pair_factory is not None:
            self._pair_factory.set_history(self._stored_pairs, self._changed_offline)

    async def probe_offline(self, config: ArrayConfig) -> OfflineSet:
        """Try the offline volumes again for a reload, and return the part of ``config`` that stays offline.

        Raises UserError if ``config`` contradicts a pair that is online.
        """
        check_state_directory(config)
        await self._load_history(config)
        names, opened = self._offline.current.volume_names, dict[str, BackingStore]()
        try:
            retried = [volume for volume in config.volumes if volume.name in names]
            offline = await self._offline.open_all(config, self._stored_pairs, retried, opened)
        finally:
            await self._offline.close(opened)
        self._offline.check_none_added(offline)
        return offline

    def set_offline(self, offline: OfflineSet) -> None:
        """Replace the placeholder LUs with those of ``offline``. Call before volumes that have returned are served."""
        before, self._offline.current = self._offline.current, offline
        if self.peer is not None:
            self.peer.offline_pairs = offline.pairs.keys()
        for problem in offline.list_problems():
            log.error("%s", problem)
        for volume in before.volumes.keys() - offline.volumes.keys():
            del self.units[volume.lun]
            self.update_visibility(volume)
        for unit in self._offline.make_units():
            self.units.setdefault(unit.lun, unit)
        for volume in offline.volumes:
            self.update_visibility(volume)

    def update_visibility(self, volume: VolumeConfig) -> None:
        """Show the volume's LU to hosts, or hide it if the volume is pending or has no LU any more."""
        unit = None if volume.pending else self.units.get(volume.lun)
        self.exports.update()
        if self._visible_units.get(volume.lun) is not unit and volume.lun not in self._server.private_luns:
            self._visible_units.pop(volume.lun, None)
            self._visible_units |= {} if unit is None else {volume.lun: unit}
            self._server.on_inventory_changed(volume.lun)

    def list_initiators(self, lun: int) -> list[str]:
        """Return the initiator name of each session that has used or identified ``lun``, and can still see it."""
        nexuses = self._server.lun_identities.list_users(self.units[lun])
        return [nexus.initiator_name for nexus in nexuses if lun in self._server.visible_units(nexus)]

    async def _record_files(self) -> None:
        """Record the backing stores in use. Delete their mtimes from the last shutdown, except for offline pairs."""
        assert self._offline_changes is not None
        stores = self._volumes.items()
        opened = {name: ServedFile(True, persistent_volume_id(store), store.size_bytes) for name, store in stores}
        await self.served_files.record((*self._config.volumes, *self._offline.current.volumes), opened)
        pairs = self._offline.current.pairs
        self._changed_offline = self._changed_offline.intersection(pairs)
        untouched = {name for name, volume in pairs.items() if volume not in self._offline.touched}
        await self._offline_changes.clear(keep=untouched | self._changed_offline)

    def _apply_hold(self) -> None:
        """Apply the hold that precedes the first contact with the peer to the LUs whose pairs have no record."""
        assert self.peer is not None
        luns = {volume.name: volume.lun for volume in self._config.volumes}
        for replica in self.peer.replicas:
            if (unit := self.units.get(luns[replica.identity.volume_name])) and unit.pair is not None:
                unit.set_offline(self._find_hold(replica))

    def _find_hold(self, replica: Replica) -> Offline | None:
        assert self.peer is not None
        was_served = replica.identity.volume_name in self._exempt_from_hold
        return find_hold(self.peer.first_contact, replica, was_served=was_served)

    def _add_unit(self, config: VolumeConfig, pair: PairConfig | None) -> None:
        volume = self._volumes[config.name]
        volume_id = get_volume_id(volume)
        unit = self.units[config.lun] = self._make_unit(config, volume, volume_id)
        if pair is not None:
            if unit.reservation.persistent.registrations:
                log.warning(
                    "volume %s: the persistent reservations from before the volume was paired are not enforced while"
                    " it belongs to a pair",
                    config.name,
                )
            self._attach_pair(unit, config, pair)
        self._attach_unit(unit, config, volume_id)
        self.update_visibility(config)

    def _attach_unit(self, unit: LogicalUnit, config: VolumeConfig, volume_id: str) -> None:
        """Connect the LU to its persisted SANITIZE state and its Ceph gateway. Hosts may use the LU after this call."""
        self._sanitize_store.attach(unit, config.name, volume_id, config.file or config.remote_url)
        self.filters.connect(config.name, unit)
        self._backends.attach(unit, self._volumes[config.name], self._server)

    def _make_unit(self, config: VolumeConfig, stored: BackingStore, volume_id: str) -> LogicalUnit:
        volume = self._backends.wrap_volume(
            config.name, self.snapshots.volumes[config.name], encrypted=config.encrypted
        )
        is_persistent = bool(persistent_volume_id(stored)) and self._state_dir is not None
        unit = make_unit(config, volume, volume_id, self.metadata, is_persistent=is_persistent)
        unit.is_restoring = self.restores.find_unfinished(config.name) is not None  # before its pair can resync
        return unit

    def _attach_pair(self, unit: LogicalUnit, config: VolumeConfig, pair: PairConfig) -> None:
        """Create the pair's local replica on the LU's volume, and route the LU's I/O and reservations through it."""
        assert self.peer is not None and self._pair_factory is not None
        throttle = self._select_throttle(pair.copy_rate)
        control = self._pair_factory.attach(
            self._config, config, pair, unit=unit, snapshots=self.snapshots, peer=self.peer, throttle=throttle
        )
        unit.set_offline(self._find_hold(control.replica))
        self.peer.add(control)

    def detach_pair(self, unit: LogicalUnit, pair: PairConfig) -> None:
        """Detach a pair from its LU, which then serves the plain volume. The replica must no longer be in use."""
        assert self.peer is not None and self._pair_factory is not None
        self.peer.remove(pair.name)
        set_paired(self._volumes[pair.volume], False)
        unit.set_offline(None)
        unit.pair, unit.volume = None, self.snapshots.volumes[pair.volume]
        self.on_unit_changed()
        self._pair_factory.close_bitmap(pair.name)
        if self.events is not None:
            self.events.remove_pair(pair.name)

    async def start_pairs(self, pairs: Iterable[PairConfig]) -> None:
        if self.peer is not None:
            await self.peer.enable_failover()
        for pair in pairs:
            assert self.peer is not None
            control = self.peer.controls[pair.name]
            await control.start()
            self._publish(control.replica)

    async def open_volume(self, config: VolumeConfig, array: ArrayConfig) -> BackingStore:
        """Open a backing store, and check it against the stored pairs. Raises UserError, VolumeError or OSError."""
        for pair in (pair for pair in array.pairs if pair.volume == config.name):
            assert self._pair_factory is not None
            self._pair_factory.check_file(array, config, pair)
        self.served_files.check(config, self._config.volumes)
        async with self.filters.opening(config, array):
            volume = await self._backends.open(config, array, self.served_files.size_before_growth(config))
        try:
            check_backing_store(array, config, persistent_volume_id(volume), volume.size_bytes, self._stored_pairs)
        except UserError:
            await volume.close()
            raise
        return volume

    async def grow_volume(self, config: VolumeConfig, size_bytes: int) -> None:
        """Enlarge a served volume. If it is paired, the pair follows once both volumes have grown. Raises UserError."""
        unit, volume = self.units[config.lun], self._volumes[config.name]
        if unit.pair is not None:
            assert self.peer is not None and self._pair_factory is not None
            await self._pair_factory.grow(cast("PairControl", unit.pair), volume, size_bytes)
            self.peer.advertise((), ())
        else:
            await volume.grow(size_bytes)
            unit.on_capacity_changed()
        log.info("volume %s has grown to %d bytes", config.name, size_bytes)

    def _select_throttle(self, copy_rate: int | None) -> Throttle:
        """Return a new throttle for ``copy_rate`` bytes per second, or the array's shared throttle if it is None."""
        return self._shared_throttle if copy_rate is None else _make_throttle(copy_rate)

    async def _start_portals(self) -> None:
        config = self._config
        if self._state_dir is not None and self._store is not None:
            self._lun_identity_store = LunIdentityStore(self._store, self._server.lun_identities)
        target = TargetDescription(config.iqn, login=config.login)
        self.portal = IscsiPortal(
            target, self._server, access=self._access, trace=config.trace, faults=self._server.faults
        )
        self._started_at, self._server.build_report = time.time(), self.report
        self._server.get_site_names = lambda: self._config.site_names
        self._server.transports.append(self.portal)
        self._server.audit_pair_control = partial(self.command_log.begin_pair_control, self.portal)
        groups = all_portal_groups(config.portals, config.portal_groups)
        for group in groups:
            self.portal.redirect(group.tag, group.redirect)
            self.portal.advertise(group.tag, group.advertise)
        for group in groups:
            for address in group.portals:
                bound = await self.portal.start(format_address(address), group.tag)
                luns = sorted(self._visible_units.keys() - self._server.private_luns.keys())
                self.urls += [f"iscsi://{bound}/{config.iqn}/{lun}" for lun in luns or [0]]
        if self._state_dir is not None:
            await self.portal.start_admin_socket(self._state_dir / ADMIN_SOCKET)

    def health(self) -> Health:
        """Return the health of this array and its peer. Waits for neither a disk nor the peer."""
        return self._health.evaluate()

    def report(self, nexus: ITNexus) -> ArrayReport:
        """Return the array's status report, limited to the LUs and sessions that ``nexus`` may see."""
        assert self.portal is not None
        config = replace(self._config, volumes=(*self._config.volumes, *self._offline.current.volumes))
        base, health = base_directory(config), self._health.evaluate
        return build_array_report(config, base, self._started_at, self._server, self.portal, health, nexus, self.peer)

    @property
    def config(self) -> ArrayConfig:
        """The configuration in effect."""
        return self._config

    @property
    def server(self) -> DeviceServer:
        return self._server

    @property
    def volumes(self) -> Mapping[str, BackingStore]:
        """The open backing stores, by volume name. Writes must go through ``snapshots.volumes`` instead."""
        return self._volumes

    @property
    def snapshots(self) -> ArraySnapshots:
        return self.filters.snapshots

    @property
    def metadata(self) -> MetadataStore:
        """The metadata store of the running array."""
        assert self._store is not None
        return self._store

    def set_store(self, config: VolumeConfig, store: BackingStore) -> None:
        """Give a paired LU a new replica on ``store``. The old replica must have been abandoned. Raises UserError."""
        assert self._pair_factory is not None
        pair = next(pair for pair in self._config.pairs if pair.volume == config.name)
        unit, volume_id = self.units[config.lun], get_volume_id(store)
        self._pair_factory.close_bitmap(pair.name)
        self._volumes[config.name], unit.identity = store, UnitIdentity(self.metadata.wwid_for(volume_id))
        unit.aptpl.store = VolumeReservationStore(self.metadata, volume_id)
        self.attach_pairs([pair], {config.name: unit})
        self._attach_unit(unit, config, volume_id)

    def set_config(self, config: ArrayConfig) -> None:
        """Replace the configuration that :attr:`config` returns. The caller applies the changes to the array."""
        self._config, self.history.site = config, config.site_name

    @asynccontextmanager
    async def stage_volumes(
        self, config: ArrayConfig, added: Sequence[VolumeConfig], retained_sizes: Mapping[str, int]
    ) -> AsyncIterator[list[StagedVolume]]:
        """Open and validate the ``added`` volumes of ``config``, and close them again if the body raises.

        ``retained_sizes`` gives the new size in bytes of every other volume, by name. Raises UserError.
        """
        assert self._store is not None
        opened: dict[str, BackingStore] = {}
        try:
            for volume in added:
                opened[volume.name] = await self.open_volume(volume, config)
            check_unique_wwids((*self._volumes.values(), *opened.values()), self._store)
            sizes = {**retained_sizes, **{name: volume.size_bytes for name, volume in opened.items()}}
            check_sizes(config, sizes)
            if self._pair_factory is not None:
                await self._pair_factory.create_bitmaps(config.pairs, sizes)
            for volume in added:
                await self.filters.attach(volume, opened[volume.name])
            ids = {name: get_volume_id(volume) for name, volume in opened.items()}
            staged = [
                StagedVolume(volume, self._make_unit(volume, opened[volume.name], ids[volume.name]), ids[volume.name])
                for volume in added
            ]
            self._volumes |= opened
            yield staged
        except BaseException:
            for name, stored in opened.items():
                self._volumes.pop(name, None)
                await self.filters.close(name, stored)
            raise

    def add_volume(self, staged: StagedVolume) -> None:
        """Start serving a staged volume, and notify hosts of the new LUN."""
        config, unit, volume_id = staged
        self.units[config.lun] = unit
        if self.peer is not None:
            self._apply_hold()  # it may have changed since the volume was staged
        self._attach_unit(unit, config, volume_id)
        self.on_unit_changed()
        self._sanitize_store.resume(unit)
        self.update_visibility(config)
        log.info("volume %s: added as LUN %d", config.name, config.lun)

    def attach_pairs(self, pairs: Sequence[PairConfig], units: Mapping[str, LogicalUnit]) -> None:
        """Attach all of ``pairs`` to their ``units`` (by volume name), or none. Raises UserError."""
        if self._pair_factory is not None:
            self._pair_factory.set_history(self.metadata.load_known_pairs(), self._changed_offline)
        volumes = {volume.name: volume for volume in self._config.volumes}
        attached: list[PairConfig] = []
        try:
            for pair in pairs:
                self._attach_pair(units[pair.volume], volumes[pair.volume], pair)
                attached.append(pair)
        except BaseException:
            for pair in attached:
                self.detach_pair(units[pair.volume], pair)
            raise

    async def apply_settings(
        self, old: ArrayConfig, rules: tuple[AccessRule, ...], discovery: AccessRule, retained_luns: set[int]
    ) -> None:
        """Apply the access rules, and the copy rates and portal group settings of the configuration in effect."""
        assert self.portal is not None
        config = self._config
        self._access.rules, self._access.discovery = rules, discovery
        self.portal.recheck_access(retained_luns)
        self._server.set_access_states(access_state_changes(old, config))
        self._shared_throttle.bytes_per_second = config.copy_rate
        for name, rate in changed_copy_rates(old, config).items():
            assert self.peer is not None
            self.peer.controls[name].replica.copy.set_throttle(self._select_throttle(rate))
        for group in all_portal_groups(config.portals, config.portal_groups):
            self.portal.redirect(group.tag, group.redirect)
            self.portal.advertise(group.tag, group.advertise)
        await self._record_files()

    async def remove_volume(self, config: VolumeConfig) -> None:
        """Stop serving a volume and close it. Commands in flight are aborted after ``DRAIN_TIMEOUT_SECONDS``."""
        unit = self.units.pop(config.lun)
        self.update_visibility(config)
        self._server.faults.remove(self._server.faults.list_for_lun(config.lun))  # or they would hit the next volume
        try:
            if not await self.try_drain(unit):
                await self._server.abort_all(unit)
            await self._sanitize_store.detach(unit)
        except asyncio.CancelledError:  # the array is stopping; put the LU back so that stop() closes it
            self.units[config.lun] = unit
            raise
        volume = self._volumes.pop(config.name)
        try:
            await self.filters.close(config.name, volume)
        except VolumeError as error:
            log.error("volume %s: close failed during removal: %s", config.name, error)
        self._backends.on_closed(volume)
        log.info("volume %s: removed from LUN %d", config.name, config.lun)

    async def try_drain(self, unit: LogicalUnit) -> bool:
        """Wait for the commands in flight on ``unit``. Return False if that exceeds ``DRAIN_TIMEOUT_SECONDS``."""
        try:
            async with asyncio.timeout(DRAIN_TIMEOUT_SECONDS):
                await self._server.drain(unit)
        except TimeoutError:
            return False
        return True

    async def crash(self) -> None:
        """Vanish for hosts, the peer and the witness in one step, like a killed process. For tests.

        Call :meth:`stop` next. It releases the files and threads, but leaves no record of a clean shutdown.
        """
        assert self.portal is not None
        self._has_crashed = True
        self.portal.abort()
        self.witness.replace(NoWitness(), frozenset())
        if self.peer is not None:
            await self.peer.crash()
        await self.history.close(has_crashed=True)

    async def stop(self, *, gracefully: bool = False) -> None:
        """Stop the portals, then the link, and then close the volumes and the state directory.

        The portals stop first, so that every acknowledged write is in the volumes when they close. With ``gracefully``,
        initiators get a logout request and one second to comply.
        """
        self.history.make_current()
        await self._health.stop()
        await self.restores.stop()
        if self.portal is not None:
            await self.portal.stop(gracefully=gracefully)
        for unit in self.units.values():
            await self._sanitize_store.detach(unit)
        if self.peer is not None:
            # Flush while the link is still up, so that the peer learns of any disk failure.
            await flush_all([replica.flush for replica in self._replicas()], STOP_FLUSH_TIMEOUT_SECONDS)
            await run_unless_stalled(self.peer.stop(), lambda: any(map(self.filters.is_stalled, self._volumes)))
        await self.witness.close()
        if self.events is not None:
            await self.events.stop()
        closed = await close_volumes(self._volumes, self._close_volume)
        if self._store is not None and not self._has_crashed and closed == self._volumes.keys():
            self._store.record_clean_shutdown()
        if self._offline_changes is not None and not self._has_crashed:
            files = paired_files(self._config)
            replicas = (replica for replica in self._replicas() if replica.role is not PairRole.SMPL)
            clean = (replica.identity.name for replica in replicas if replica.identity.volume_name in closed)
            await self._offline_changes.record({name: files[name] for name in clean if name in files})
        if self._pair_factory is not None:
            self._pair_factory.close()
        if self._lun_identity_store is not None:
            await self._lun_identity_store.stop()
        if self._store is not None:
            self._store.close()
        await self.history.close()
        if self._state is not None:
            self._state.close()

    async def _close_volume(self, name: str) -> None:
        await self.filters.close(name, self._volumes[name], has_crashed=self._has_crashed)

    async def flush_after_crash(self, names: Collection[str]) -> None:
        """Flush the writes that a crashed process left in the page cache of the volumes ``names``.

        If the flush fails, the replica has lost writes, and both arrays must know that before a resync copies from it.
        """
        replicas = {replica.identity.volume_name: replica for replica in self._replicas()}
        flushes = [
            replicas.get(name, volume).flush
            for name, volume in self._volumes.items()
            if name in names and isinstance(volume, FileVolume) and (volume.needs_first_flush or volume.has_lost_writes)
        ]
        await flush_all(flushes, START_FLUSH_TIMEOUT_SECONDS)

    def _replicas(self) -> list[Replica]:
        return [] if self.peer is None else self.peer.replicas

    def _on_pair_changed(self, replica: Replica) -> None:
        retain_wwid(replica)
        self._publish(replica)

    def _publish(self, replica: Replica) -> None:
        if self.events is not None:
            self.events.publish(build_pair_status(replica))
