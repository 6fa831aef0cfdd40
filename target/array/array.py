"""The composition root: builds an array from its configuration, starts it and stops it. [IO]"""

import asyncio
import logging
import os
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from storage_model.errors import UserError
from storage_model.formats import to_json_value
from storage_model.nexus import ITNexus, normalise_name
from storage_model.pair.timeouts import STOP_FLUSH_TIMEOUT_SECONDS
from storage_model.process.listening_sockets import ListeningSockets, probe_addresses
from storage_model.process.local_users import is_own_or_shim_user
from storage_model.process.locations import ISCSI_SOCKET
from storage_model.process.log_rate_limit import SESSION_LOG_BURSTS, RateLimitedLog
from target.api.array_report import ArrayReport
from target.api.health_report import Health
from target.api.protocol import JsonObject
from target.array import image_names
from target.array.health_source import HealthSource
from target.array.portals import list_portals_for_peer
from target.array.remote_sites import RemoteSites
from target.array.report import build_array_report
from target.array.restores.restore import Restores
from target.array.stop.host_paths import REPORT_HOST_PATHS, HostPathsReport, summarise_paths
from target.array.stores.storage import Storage
from target.array.verify_schedule import VerifySchedule
from target.array.volumes import ServedVolumes
from target.configuration.array_identity import default_iqn
from target.configuration.config import ArrayConfig
from target.configuration.credentials import Secrets, load_configured_witness, load_secrets
from target.configuration.portals import PortalGroupConfig, all_portal_groups
from target.events.command_log import CommandLog
from target.events.history import EventHistory
from target.iscsi.access import AccessControl
from target.iscsi.events import TargetDescription
from target.iscsi.portal import IscsiPortal
from target.iscsi.portal_hooks import PortalHooks
from target.replication.data_path.status_report import build_pair_status
from target.replication.link.rpc import RpcConnection, RpcHandler, reject_call
from target.replication.replica import local_disk
from target.replication.witness.store import WitnessClient
from target.runtime.report_turns import ReportTurns
from target.scsi.device_server import DeviceServer
from target.scsi.fault_hooks import FaultHooks
from target.scsi.unit.logical_unit import LogicalUnit
from target.snapshots.array_snapshots import ArraySnapshots
from target.state.attachment_store import AttachmentStore
from target.state.metadata_store import MetadataStore
from target.volumes.shutdown import flush_all, run_unless_stalled

if TYPE_CHECKING:
    from target.array.peering.peer import Peer
    from target.events.mqtt import EventBus
    from target.replication.replica.replica import Replica


class Array:
    """One storage array: its volumes, its connections to the peer and the witness, and its iSCSI portals.

    The array owns ``storage``, and ``witness`` if the configuration has one. Only an array under test has ``faults``
    and ``portal_hooks``. Construct it in the event loop that runs it. Raises UserError.

    With a state directory and ``should_wait_for_ports``, it starts even if it cannot listen at an address, and retries.
    """

    def __init__(
        self,
        config: ArrayConfig,
        storage: Storage,
        secrets: Secrets,
        create_health: Callable[[Array], HealthSource],
        witness: WitnessClient | None = None,
        faults: FaultHooks | None = None,
        portal_hooks: PortalHooks | None = None,
        *,
        should_wait_for_ports: bool = True,
    ) -> None:
        serial = storage.metadata.serial
        self.is_named_after_images = not (config.iqn or storage.is_durable)
        """True if the target name depends on the volumes, because neither the configuration nor a record has it."""
        config = replace(config, serial=serial, iqn=config.iqn or default_iqn(serial))
        self.storage = storage
        self.secrets = secrets
        """The secrets and certificates in effect."""

        self.history = EventHistory()
        self.sites = config.site_names
        self.command_log = CommandLog(self.sites)
        self.events = _create_event_bus(config)

        self._attachment_store = AttachmentStore(storage.metadata) if storage.is_durable else None

        # The device server and the portal are built before the objects that their lambdas use.
        visible_units: dict[int, LogicalUnit] = {}
        self.server: DeviceServer = DeviceServer(
            visible_units,
            target_iqn=config.iqn,
            sites=self.sites,
            faults=faults,
            build_report=self.report,
            audit_pair_control=lambda *command: self.command_log.begin_pair_control(self.portal, *command),
            list_allowed_hosts=lambda lun, known: self.portal.access.list_hosts(lun, known),
            is_read_only_host=lambda name: self.portal.access.is_read_only(name),
            saved_attachments=self._attachment_store,
            clock=time.monotonic,
            should_log=RateLimitedLog(logging.getLogger("pairvol.scsi"), *SESSION_LOG_BURSTS).should_log,
        )

        groups = all_portal_groups(config.portals, config.portal_groups)
        self.server.port_groups.replace({group.tag: group.access_state for group in groups})
        self.sockets = ListeningSockets(can_wait=should_wait_for_ports and storage.is_durable)
        self.volumes = ServedVolumes(
            config, storage, self.server, visible_units, self._publish_pair_status, self.sockets.has_address.is_set
        )
        self.restores = Restores(self.volumes)

        self.remote = RemoteSites(self.volumes, storage.metadata, self.server, self._execute_call, self.sockets)
        if config.remote_copy is not None:
            self.remote.create_peer(config.remote_copy, secrets.link)
            if witness is not None:
                self.remote.set_witness(witness, config.witness)

        self.portal: IscsiPortal = IscsiPortal(
            _describe_target(config),
            self.server,
            access=_create_access_control(config, secrets),
            trace=config.trace,
            site=config.site,
            hooks=portal_hooks,
            on_session_changed=lambda mask: self._health.on_session_changed(mask),
            sockets=self.sockets,
            on_bound_late=self.announce_portals,
        )
        self.portal.peer_portals = self.server.peer_portals
        self.server.transports.add(self.portal)

        self.report_turns = ReportTurns()
        self._health: HealthSource = create_health(self)
        self._verify_schedule = VerifySchedule(self.volumes, storage.verifications, self._health)
        self._management: RpcHandler = reject_call
        self._started_at = time.time()
        self._has_crashed = False
        self._is_stopping = False

    @classmethod
    def open(
        cls,
        config: ArrayConfig,
        create_health: Callable[[Array], HealthSource],
        faults: FaultHooks | None = None,
        portal_hooks: PortalHooks | None = None,
        *,
        should_wait_for_ports: bool = True,
    ) -> Array:
        """Return an array on the state directory and the files of ``config``. Raises UserError."""
        # before any file is created
        secrets = load_secrets(config)
        witness = load_configured_witness(config)
        storage = Storage.open(config)
        try:
            return cls(
                config,
                storage,
                secrets,
                create_health,
                witness,
                faults,
                portal_hooks,
                should_wait_for_ports=should_wait_for_ports,
            )
        except BaseException:
            storage.close()
            raise

    @property
    def config(self) -> ArrayConfig:
        """The configuration in effect, with the serial number and IQN, and without the offline volumes."""
        return self.volumes.config

    @property
    def units(self) -> Mapping[int, LogicalUnit]:
        """The LU of each configured volume, by LUN."""
        return self.volumes.units

    @property
    def snapshots(self) -> ArraySnapshots:
        return self.volumes.snapshots

    @property
    def metadata(self) -> MetadataStore:
        return self.storage.metadata

    @property
    def peer(self) -> Peer | None:
        """The connection to the peer, or None unless the configuration has a ``[remote_copy]`` section."""
        return self.remote.peer

    @property
    def urls(self) -> list[str]:
        """The URL of each volume's LUN at each portal or, without volumes, that of the target at each portal."""
        luns = sorted(self.server.logical_units.keys() - self.server.nexuses.private_luns.keys())
        targets = [f"iscsi://{address}/{self.config.iqn}" for address in self.portal.addresses]
        return [f"{target}/{lun}" for target in targets for lun in luns] or targets

    def list_initiators(self, lun: int) -> list[str]:
        """Return the initiator name of each session that has used or identified ``lun``, and can still see it."""
        return [nexus.initiator_name for nexus in self._list_users(self.units[lun])]

    def _list_users(self, unit: LogicalUnit) -> list[ITNexus]:
        nexuses = self.server.attachments.list_users(unit)
        return [nexus for nexus in nexuses if unit.lun in self.server.nexuses.visible_units(nexus)]

    def health(self) -> Health:
        """Return the health of this array and its peer. Waits for neither a disk nor the peer."""
        return self._health.evaluate()

    def publish_health(self) -> None:
        """Send this array's health facts to the peer without waiting for the next sample."""
        self._health.publish()

    def report(self, nexus: ITNexus, luns: Collection[int] | None = None) -> ArrayReport:
        """Return the array's status report, limited to the LUs and sessions that ``nexus`` may see, and to ``luns``."""
        config = replace(self.config, volumes=(*self.config.volumes, *self.volumes.offline.volumes))
        evaluate = self._health.evaluate
        return build_array_report(
            config, self._started_at, self.server, self.portal, evaluate, self.volumes, nexus, self.peer, luns
        )

    async def start(self, management: RpcHandler = reject_call) -> None:
        """Open the volumes, start the pairs and the link, and then listen on the portals.

        The portals come last, so that no host reaches a partly started array. On failure, closes everything again and
        raises UserError, or VolumeError or OSError for an I/O error. ``management`` executes the calls of the peer.
        """
        self._management = management
        try:
            self.history.open(self.storage.state_dir, self.config.site_name)
            await self._check_is_not_running()
            if self.events is not None:
                self.events.start()
            self.server.nexuses.knows_rule = self._knows_rule
            await self.volumes.start(self.peer)
            if self.is_named_after_images:
                await self._name_after_images()
            if self.peer is not None:
                await self.peer.prepare()
                await self.peer.start()

            for volume in self.volumes.values():
                self.storage.sanitize.resume(volume.unit)
            self.restores.resume()
            await self.volumes.snapshot_services.revoke_exports(self.portal.access.rules)

            await self._listen()
            self._health.start()
            self._verify_schedule.start()
        except BaseException as error:
            await self.history.close(error)
            await self.stop()
            raise

    async def _check_is_not_running(self) -> None:
        """Raise UserError if all ports are in use, because the array may be running on a copy of the state directory.

        Two arrays with one identity must not reach the peer or the witness, so this one does not wait for the ports.
        If it has none of its addresses, the original may be running on another machine, and it contacts neither.
        """
        addresses = [address for address, _ in self.config.tagged_portals]
        if self.config.setup is not None:
            addresses.append(self.config.setup.local_link_address)
        if self.storage.state_dir is not None and not await probe_addresses(addresses):
            self.sockets.has_address.clear()

    def _knows_rule(self, nexus: ITNexus) -> bool:
        """Return True if ``nexus`` is at a port of this array, or if both sites have the same rule for its host."""
        shared = (normalise_name(rule.initiator) for rule in self.config.access if rule.is_shared)
        return nexus.target_port in self.server.port_groups or nexus.initiator_name in shared

    async def _name_after_images(self) -> None:
        """Replace the default target name with one under which no LUN has had another disk."""
        iqn = await image_names.choose_iqn(self.config, self.volumes.values())
        self.volumes.set_config(replace(self.config, iqn=iqn))
        self.server.target_iqn = iqn
        self.portal.target = _describe_target(self.config)

    async def _listen(self) -> None:
        self.configure_portal_groups()
        await self.portal.set_listeners(self.config.tagged_portals)
        self.announce_portals()
        if self.storage.state_dir is not None:
            await self.portal.start_unix_socket(self.storage.state_dir / ISCSI_SOCKET)

    def configure_portal_groups(self, applied: Collection[PortalGroupConfig] = ()) -> None:
        """Apply the redirections and advertised addresses of the configuration in effect.

        The groups in ``applied`` are unchanged, and keep a redirection that a test has set.
        """
        for group in all_portal_groups(self.config.portals, self.config.portal_groups):
            if group not in applied:
                self.portal.redirect(group.tag, group.redirect)
            self.portal.advertise(group.tag, group.advertise)

    def announce_portals(self) -> None:
        """Send the portals to the peer, whose discovery reports them too. Call this after each change."""
        if self.peer is not None:
            self.peer.shared_target.announce(list_portals_for_peer(self), self.peer.link.send)

    async def crash(self) -> None:
        """Vanish for hosts, the peer and the witness in one step, like a killed process. For tests.

        Call :meth:`stop` next. It releases the files and threads, but leaves no record of a clean shutdown.
        """
        self._has_crashed = True
        self.history.crash()
        self.portal.abort()
        await self.remote.crash()

    async def prepare_stop(self, report: Callable[[str], None]) -> None:
        """Move hosts and groups to the peer as far as possible, and keep serving. Only :meth:`stop` may follow.

        This can take minutes, and may be cancelled. ``report`` gets the progress as text.
        """
        self._begin_stop()
        if self.peer is not None:
            from target.array.stop.departure import Departure  # like Peer, which an array without a peer does not load

            await Departure(self.peer, self.volumes, self._list_users, self._health.publish()).run(report)

    async def stop(self, *, gracefully: bool = False) -> None:
        """Stop the portals, then the link, and then close the volumes and the state directory.

        The portals stop first, so that every acknowledged write is in the volumes when they close. With ``gracefully``,
        initiators get a logout request and one second to comply.
        """
        self._begin_stop()
        self.history.make_current()
        await self._health.stop()
        await self._verify_schedule.stop()
        await self.restores.stop()

        await self.portal.stop(gracefully=gracefully)
        for volume in list(self.volumes.values()):
            await self.storage.sanitize.detach(volume.unit)

        if self.peer is not None:
            # Flush while the link is still up, so that the peer learns of any disk failure.
            flushes = [partial(local_disk.flush, replica) for replica in self.peer.replicas]
            await flush_all(flushes, STOP_FLUSH_TIMEOUT_SECONDS)
            await run_unless_stalled(self.peer.stop(), self._has_stalled_volume)

        await self.remote.witness.close()
        if self.events is not None:
            await self.events.stop()

        are_all_closed = await self.volumes.close(has_crashed=self._has_crashed)
        if are_all_closed and not self._has_crashed:
            self.metadata.record_clean_shutdown()

        if self._attachment_store is not None:
            await self._attachment_store.stop()
        await self.history.close()
        self.storage.close()

    def _begin_stop(self) -> None:
        self._is_stopping = True
        if self.peer is not None:
            self.peer.announce_stop()

    def _has_stalled_volume(self) -> bool:
        return any(volume.is_stalled for volume in self.volumes.values())

    async def _execute_call(self, connection: RpcConnection, method: str, message: JsonObject) -> JsonObject:
        if method == REPORT_HOST_PATHS:
            return dict(to_json_value(await self._report_host_paths()))
        return await self._management(connection, method, message)

    async def _report_host_paths(self) -> HostPathsReport:
        if self._is_stopping:
            raise UserError("this array is stopping too", fix="stop one array at a time")

        pairs = {}
        for volume in list(self.volumes.values()):
            if volume.control is not None and volume.control.replica.has_auto_failover:
                paths = summarise_paths(self._list_users(volume.unit), volume.unit.path_checks, time.monotonic())
                pairs[volume.control.replica.identity.name] = paths
                await asyncio.sleep(0)
        return HostPathsReport(pairs)

    def _publish_pair_status(self, replica: Replica) -> None:
        if self.events is not None:
            self.events.publish(build_pair_status(replica))
        self.portal.trace_pair_change(lambda: build_pair_status(replica))


def _create_access_control(config: ArrayConfig, secrets: Secrets) -> AccessControl:
    access = AccessControl(secrets.access_rules, os.urandom, is_own_or_shim_user)
    access.open_luns = config.open_luns
    access.quorum_luns = config.quorum_luns
    access.discovery = secrets.discovery_rule
    return access


def _describe_target(config: ArrayConfig) -> TargetDescription:
    return TargetDescription(
        config.iqn,
        alias=config.login_section.target_alias or "",
        login=config.login,
        discovery_login=config.login_section.discovery_keys,
        challenge_bytes=config.login_section.chap_challenge_length,
    )


def _create_event_bus(config: ArrayConfig) -> EventBus | None:
    if config.broker is None:
        return None
    from target.events.mqtt import EventBus  # imported lazily: aiomqtt is a sixth of the startup time

    return EventBus(config.broker, config.serial)
