"""The health monitor, which gathers the facts of an array, sends them to the peer and evaluates both sets. [IO]

A report uses only what is in memory, so it waits for neither a disk nor the peer. A command always gets fresh
facts. In the background, one periodic sample serves both the peer and the event history, and it is sent or evaluated
only if it has changed.
"""

import asyncio
import logging
import os
import stat
import time
from collections import Counter
from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache, partial
from itertools import groupby
from pathlib import Path
from typing import TYPE_CHECKING

from storage_model.errors import list_names
from storage_model.nexus import normalise_name
from storage_model.pair.protection import Protection
from storage_model.pair.record import Restart
from storage_model.pair.replica_state import DataState
from storage_model.pair.states import PairRole, PairState
from storage_model.process.version import VERSION
from storage_model.protocol.hello_frames import VERSIONS
from storage_model.protocol.pair_status import HostService, PairStatus
from storage_model.release import Release
from storage_model.snapshot import SnapshotKind, SnapshotRecord, describe_lost_regions
from target.api.health_report import Health, Kind
from target.api.schedule_status import ScheduleKind
from target.api.site_facts import (
    AccessFacts,
    CauseKind,
    CertificateFacts,
    DiskState,
    EndpointFacts,
    FileSystemFacts,
    HostWrites,
    LinkFacts,
    QuorumHost,
    Service,
    SiteFacts,
    SnapshotFacts,
    UnfinishedPoint,
    VolumeFacts,
    VolumeVerb,
    WitnessFacts,
    WriteState,
    name_volume,
)
from target.array.array import Array
from target.array.quorum_hosts import list_quorum_hosts
from target.array.restores.restore_sources import find_unfinished
from target.array.serving.offline_volumes import OfflineCause
from target.array.serving.served_volume import ServedVolume
from target.array.snapshots.snapshot_exports import SnapshotExports
from target.configuration.volumes import Pending, VolumeConfig
from target.health.evaluate import PeriodicEvaluation, evaluate_health
from target.health.events import HealthEvents
from target.health.failure_watch import FailureWatch
from target.health.findings.sites import LOW_SPACE_RATIO
from target.health.pace import HealthPace, compute_slowdown
from target.health.read_watch import ReadWatch
from target.health.unavailable_addresses import list_unavailable_addresses
from target.health.write_watch import WriteWatch
from target.iscsi.access import AccessRule
from target.network.certificates import list_expiry_dates
from target.replication.data_path.status_report import build_pair_status, describe_restart_fence, get_host_service
from target.replication.replica import divergence, quorum_state
from target.runtime.background_tasks import BackgroundTasks
from target.scsi.unit.logical_unit import GatewayRole, LogicalUnit
from target.scsi.unit.lun_mask import NO_RULES, LunMask, Role
from target.snapshots.array_snapshots import ArraySnapshots
from target.volume import Volume
from target.volumes.file_volume import FileVolume
from target.volumes.linux.file_system import count_allocated_bytes
from target.volumes.linux.overwrite_space import count_overwrite_bytes
from target.volumes.store_access import StoreUnresponsive, access_store

if TYPE_CHECKING:
    from target.array.peering.peer import Peer
    from target.replication.control.control import PairControl
    from target.replication.control.group import PairGroup
    from target.replication.replica.replica import Replica


DISK_WINDOW_SAMPLES = 10
SLOW_DISK_SAMPLES = 5
"""A disk is slow if it was blocked in this many samples of the window."""
STALLED_DISK_SAMPLES = 5
"""A disk is stalled if it was blocked in this many consecutive samples, up to the latest."""

log = logging.getLogger("pairvol.array")

SAMPLE_SECONDS = 1.0
SPACE_CHECK_SECONDS = 5.0
SECOND_LOGIN_SECONDS = 30.0
"""How long a host may use a volume with automatic failover at only one site before that is reported."""
ACCESS_CHANGE_SECONDS = 5.0
"""How long after a change of the access rules they are not compared with the peer's."""
REKEY_SECONDS = 10.0
"""How long ``site rekey link`` may take before it is reported as unfinished."""
_FREE_SPACE_BITS = 11
"""The precision of free space, about 0.1 %. Otherwise each line of any log file would change the facts."""
_SERVICES = {
    HostService.READ_WRITE: Service.READ_WRITE,
    HostService.READ_ONLY: Service.READ_ONLY,
    HostService.HELD: Service.HELD,
    HostService.NONE: Service.REFUSED,
}
_GATEWAY_SERVICES = {
    GatewayRole.ACTIVE: (Service.READ_WRITE, ""),
    GatewayRole.STANDBY: (Service.STANDBY, ""),
    GatewayRole.OUT_OF_TOUCH: (Service.REFUSED, "the gateway cannot use the Ceph image"),
}


def _has_failing_writes(store: Volume | None) -> bool:
    return isinstance(store, FileVolume) and store.unflushed.is_failing and not store.has_lost_writes


def _observe_point(volume: ServedVolume) -> UnfinishedPoint | None:
    point = volume.config.source_point
    if point is None or not volume.point_problem:
        return None
    return UnfinishedPoint(point.describe(), volume.point_problem, is_hidden=volume.config.pending is not None)


def measure_file_systems(
    state_dir: Path | None,
    volume_files: Iterable[Path],
    side_files: Iterable[tuple[str, Path]] = (),
    read_only_files: Collection[Path] = (),
) -> tuple[FileSystemFacts, ...]:
    """Return the space of each file system with one of these paths. Blocks for as long as a file system does.

    ``side_files`` has the name and the snapshot directory of each volume. Block devices are left out, and so are paths
    that cannot be examined. ``read_only_files`` are those of ``volume_files`` that hosts cannot write.
    """
    found: dict[int, FileSystemFacts] = {}  # by device number
    needs: Counter[int] = Counter()
    for path in (*filter(None, [state_dir]), *volume_files):
        try:
            status = path.stat()
            is_directory = stat.S_ISDIR(status.st_mode)
            if not (is_directory or stat.S_ISREG(status.st_mode)):
                continue
            facts = found.get(status.st_dev) or _measure(path if is_directory else path.resolve().parent)
        except OSError:
            continue

        # The only directory among the paths is the state directory.
        found[status.st_dev] = replace(facts, has_state_directory=True) if is_directory else facts
        if not is_directory and path not in read_only_files:
            needs[status.st_dev] += status.st_size - count_allocated_bytes(status)
            # Read the extents only if they decide the warning, because a thin file can have millions.
            if needs[status.st_dev] <= facts.free_bytes < facts.total_bytes * LOW_SPACE_RATIO:
                needs[status.st_dev] += count_overwrite_bytes(path)

    for volume, path in side_files:
        with suppress(OSError):
            device = path.stat().st_dev
            facts = found.get(device) or _measure(path)
            found[device] = replace(facts, snapshot_volumes=(*facts.snapshot_volumes, volume))

    return tuple(replace(facts, unallocated_bytes=needs[device]) for device, facts in found.items())


def _measure(directory: Path) -> FileSystemFacts:
    space = os.statvfs(directory)
    step = 1 << max(0, space.f_bavail.bit_length() - _FREE_SPACE_BITS)
    free_blocks = space.f_bavail // step * step  # rounded down, so that no warning comes late
    return FileSystemFacts(str(directory), space.f_blocks * space.f_frsize, free_blocks * space.f_frsize)


class History:
    """States and disk samples, by key. :meth:`expire` removes the keys that are no longer observed."""

    def __init__(self) -> None:
        self._states: dict[Hashable, tuple[object, float]] = {}
        self._observed: set[Hashable] = set()
        self._blocked: dict[Hashable, int] = {}  # one bit per sample; the latest is bit 0

    def since(self, key: Hashable, state: object, now: float) -> float:
        """Record the state of ``key``, and return the time at which that state was first observed."""
        self._observed.add(key)
        known = self._states.get(key)
        if known is None or known[0] != state:
            known = self._states[key] = state, now
        return known[1]

    def expire(self) -> None:
        """Remove the states that were not recorded since the previous call."""
        for key in self._states.keys() - self._observed:
            del self._states[key]
        self._observed = set()

    def add_disk_sample(self, blocked: set[str]) -> None:
        """Record which volumes' disks are blocking a request now."""
        window = (1 << DISK_WINDOW_SAMPLES) - 1
        samples = {
            name: (self._blocked.get(name, 0) << 1 | (name in blocked)) & window for name in {*blocked, *self._blocked}
        }
        self._blocked = {name: bits for name, bits in samples.items() if bits}

    def assess_disk(self, name: str) -> DiskState:
        """Return OK, SLOW or STALLED for the volume ``name``."""
        bits = self._blocked.get(name, 0)
        latest = (1 << STALLED_DISK_SAMPLES) - 1
        if bits & latest == latest:
            return DiskState.STALLED
        return DiskState.SLOW if bits.bit_count() >= SLOW_DISK_SAMPLES else DiskState.OK


def list_snapshot_facts(snapshots: ArraySnapshots, exports: SnapshotExports) -> Iterator[SnapshotFacts]:
    """Yield one entry for each snapshot that is not deleted, oldest first. A transfer reports its own problems."""
    existing = (
        each
        for each in snapshots.table.list_records()
        if not each.state.is_deleted and each.kind is not SnapshotKind.TRANSFER
    )

    # The snapshot of a group has one record for each volume, all with the same number.
    for _, group in groupby(existing, lambda record: record.number):
        records = list(group)
        yield SnapshotFacts(
            records[0].scope,
            records[0].name,
            records[0].created_at,
            sum(map(snapshots.get_used_bytes, records)),
            is_resync_image=records[0].kind is SnapshotKind.RESYNC,
            problem=next((each.problem for each in records if each.problem), ""),
            lost=describe_lost_regions(records),
            exported_to=next((each.export.host for each in records if each.export), ""),
            export_problem=_find_export_problem(snapshots, exports, records),
            has_export_writes=any(map(snapshots.get_overlay_bytes, records)),
            is_restore_failed=any(each.is_restore_failed for each in records),
            volumes=tuple(each.volume for each in records),
        )


def _find_export_problem(snapshots: ArraySnapshots, exports: SnapshotExports, records: Sequence[SnapshotRecord]) -> str:
    for record in records:
        if record.export is not None and record.volume in snapshots.volumes and not exports.is_served(record):
            if record.export.is_writable and snapshots.get_snapshots(record.volume).overlays.get(record.number) is None:
                return f"the overlay of volume {record.volume} is damaged"
            return f"LUN {record.export.lun} now belongs to a volume"
    return ""


class HealthMonitor:
    """The health of ``array`` and its peer. Changes of the level are added to the array's event history."""

    def __init__(self, array: Array) -> None:
        self._volumes = array.volumes
        self._remote = array.remote
        self._access = array.portal.access
        self._session_losses = array.portal.session_losses
        self._list_initiators = array.list_initiators
        self._portal = array.portal
        self._attachments = array.server.attachments
        self._events = array.history
        self._turns = array.report_turns

        self._level_events = HealthEvents(array.history)
        self._evaluation = PeriodicEvaluation()
        self._has_check_failed = False

        self._history = History()
        self._writes = WriteWatch()
        self._failures = FailureWatch()
        self._decode = lru_cache(1)(SiteFacts.decode)  # the peer's report rarely changes
        self._observe_access(0.0)  # the rules at the start are no recent change
        self._file_systems: tuple[FileSystemFacts, ...] = ()
        self._peer_volumes: tuple[str, ...] = ()

        self._tasks = BackgroundTasks("health")
        self._reads = ReadWatch(self._tasks)
        self._is_running = False
        self._pace = HealthPace()
        self.sample_count = 0
        self._published: tuple[Peer, SiteFacts] | None = None
        self._is_publication_scheduled = False
        self._attachments.on_attached = self._on_attached

    def start(self) -> None:
        """Start sampling in the background."""
        self._is_running = True
        self._tasks.add(asyncio.create_task(self._sample_forever()))
        self._tasks.add(asyncio.create_task(self._measure_space_forever()))

    async def stop(self) -> None:
        """Stop sampling, and log a warning if hosts lose a volume because the array stops."""
        if self._is_running:
            health = self.evaluate()
            self._is_running = False

            # A pair can be handed over as soon as its resync ends, before it is reported as in sync.
            replicas = [] if self._remote.peer is None else self._remote.peer.replicas
            mirrored = {each.identity.volume_name for each in replicas if each.is_failover_mirror and each.is_connected}
            for finding in health.findings:
                names = [name for name in finding.volumes if name not in mirrored]
                if names and finding.kind is Kind.ONLY_REPLICA and finding.site == health.sites[0].name:
                    log.warning(
                        "stopping the only current replica of %s: hosts have no service until %s is started again",
                        list_names(names),
                        finding.site,
                    )
        await self._tasks.stop()

    def evaluate(self, luns: Collection[int] | None = None) -> Health:
        """Return the health of both sites or, for an initiator that sees only ``luns``, of those volumes."""
        peer = self.decode_peer_facts()
        local = self._gather(peer, luns)
        if luns is not None:
            local = local.restrict_to(local.volumes)
            pairs = {volume.pair for volume in local.volumes if volume.pair}
            peer = peer and peer.restrict_to([volume for volume in peer.volumes if volume.pair in pairs])
        return evaluate_health(local, peer, self._read_statuses(local), time.time())

    def _read_statuses(self, local: SiteFacts) -> dict[str, PairStatus]:
        """Return the status of each pair of ``local``, by name."""
        statuses = {}
        controls = {} if self._remote.peer is None else self._remote.peer.controls
        protections: dict[PairGroup, Protection] = {}  # each examines every pair of its group
        for volume in local.volumes:
            if (control := controls.get(volume.pair)) is not None:
                if control.group not in protections:
                    protections[control.group] = control.group.replicas.get_protection()
                statuses[volume.pair] = build_pair_status(control.replica, protections[control.group])
            elif (offline := self._volumes.units[volume.lun].offline) and offline.status:
                statuses[volume.pair] = offline.status
        return statuses

    def decode_peer_facts(self) -> SiteFacts | None:
        """Return the latest report of the peer, or None unless that is connected."""
        peer = self._remote.peer
        if peer is None or not peer.received_facts or not peer.link.is_up:
            return None
        try:
            facts = self._decode(peer.received_facts)
        except ValueError as error:
            log.debug("health: %s's report cannot be read: %s", peer.sites.peer, error)
            return None
        return replace(facts, site=peer.sites.peer_site)

    def publish(self) -> SiteFacts:
        """Gather and return this array's facts, and send them to the peer if they have changed."""
        facts = self._gather(self.decode_peer_facts())
        self._send(facts)
        return facts

    def _send(self, facts: SiteFacts) -> None:
        peer = self._remote.peer
        if peer is not None and self._published != (peer, facts):
            self._published = peer, facts
            peer.publish_facts(facts.encode())

    def on_session_changed(self, mask: LunMask) -> None:
        """Publish the hosts of quorum disks before the next sample, if the session is that of a shim or of its host.

        A script that starts a shim and then runs ``pairvol health`` at the peer would otherwise find the shim missing.
        """
        if mask.role is Role.HOST:  # logins are not events
            self._pace.note_activity(time.monotonic())
        if mask.shim:
            self._schedule_publication()

    def _on_attached(self, lun: int, name: str) -> None:
        """Publish the hosts of quorum disks before the next sample, if the peer has ``lun`` as unused by the host."""
        volumes = () if self._published is None else self._published[1].volumes
        if any(host.name == name and lun in host.unused_luns for each in volumes for host in each.quorum_hosts):
            self._schedule_publication()

    def _schedule_publication(self) -> None:
        if not self._is_publication_scheduled:
            self._is_publication_scheduled = True
            asyncio.get_running_loop().call_soon(self._publish_sessions)  # once for a burst of sessions

    def _publish_sessions(self) -> None:
        """Update only those hosts in the published facts, because a login must not observe every volume."""
        self._is_publication_scheduled = False
        if not self._is_running or self._published is None:
            return

        _, facts = self._published
        volumes = (
            replace(each, quorum_hosts=self._list_quorum_hosts(each)) if each.quorum_hosts else each
            for each in facts.volumes
        )
        self._send(replace(facts, volumes=tuple(volumes)))

    async def _sample_forever(self) -> None:
        """Watch the disks and the activity at each tick, and publish and evaluate the facts when the pace allows."""
        last_activity = None
        while True:
            blocked = {volume.name for volume in self._volumes.values() if _is_blocked(volume)}
            self._history.add_disk_sample(blocked)
            self._writes.sample(self._volumes.units.values(), time.monotonic())
            self._failures.sample(self._volumes.units.values(), time.monotonic(), time.time())
            self._reads.sample(self._volumes.values())

            activity = self._observe_activity()
            if blocked or activity != last_activity:
                self._pace.note_activity(time.monotonic())
            last_activity = activity

            should_sample, should_check = self._pace.tick(len(self._volumes.units), time.monotonic())
            if should_sample:
                await self._turns.take()
                self.sample_count += 1
                facts = self.publish()
                self._history.expire()
                if should_check:
                    self._check_level(facts)
            await asyncio.sleep(SAMPLE_SECONDS * self._slowdown)

    def _observe_activity(self) -> object:
        """Return a value that is cheap to compute, and that changes with each event and each failed store."""
        served = self._volumes
        roles = [unit.gateway.role for unit in served.units.values() if unit.gateway is not None]
        failed = [volume.name for volume in served.values() if _has_lost_writes(volume)]
        dead = list(filter(None, map(served.dead_stores.get_problem, served)))
        hosts = self._failures.failures, self._portal.login_refusals.list_refused_hosts(time.monotonic())
        local = served.config, self._events.local.cursor, roles, failed, dead, self._reads.failures.copy(), hosts
        if (peer := self._remote.peer) is None:
            return local
        records = [each.replica.record for each in peer.controls.values()]
        at_peer = self.decode_peer_facts()
        return local, at_peer and at_peer.volumes, peer.link.is_up, peer.is_witness_responding, records

    def _check_level(self, facts: SiteFacts) -> None:
        try:
            health = self._evaluation.update(facts, self.decode_peer_facts(), self._read_statuses(facts), time.time())
            is_peer_new = self._remote.peer is not None and self._remote.peer.is_new
            self._level_events.record(health, time.monotonic(), is_peer_new=is_peer_new)
        except Exception:  # a bug in a finding must not end the samples, on which the peer and the verifies depend
            if not self._has_check_failed:
                log.exception("health: the level cannot be evaluated")
            self._has_check_failed = True

    @property
    def _slowdown(self) -> float:
        return compute_slowdown(len(self._volumes.units))

    async def _measure_space_forever(self) -> None:
        while True:
            self._file_systems = await self._measure_space()
            await self._volumes.usage.measure()
            await asyncio.sleep(SPACE_CHECK_SECONDS * self._slowdown)

    async def _measure_space(self) -> tuple[FileSystemFacts, ...]:
        """Measure each file system on its own, and leave out those that do not respond."""
        state_dirs: dict[int, Path] = {}  # by device number, as are `stores` and `side_files`
        if self._volumes.config.state_dir is not None:
            with suppress(OSError, StoreUnresponsive):
                path = Path(self._volumes.config.state_dir)
                state_dirs[(await access_store(path, path.stat)).st_dev] = path

        stores = self._volumes.usage.group_files_by_disk()
        side_files: dict[int, list[tuple[str, Path]]] = {}
        for name, each in self._volumes.snapshot_services.list_side_files().items():
            if each.device is not None:
                side_files.setdefault(each.device, []).append((name, each.directory))

        # One call per disk, so that a hung mount hides only its own space.
        found: list[FileSystemFacts] = []
        for disk in {**state_dirs, **stores, **side_files}:
            files = [store.path for store in stores.get(disk, {}).values() if not store.is_device]
            read_only = {store.path for store in stores.get(disk, {}).values() if store.read_only}
            state_dir = state_dirs.get(disk)
            directories = side_files.get(disk, [])
            if paths := [*files, *(path for _, path in directories), *filter(None, [state_dir])]:
                with suppress(StoreUnresponsive):
                    measure = partial(measure_file_systems, state_dir, files, directories, read_only)
                    volumes = tuple(name for name, store in stores.get(disk, {}).items() if not store.is_device)
                    found += (replace(each, volumes=volumes) for each in await access_store(paths[0], measure))
        return tuple(found)

    def _gather(self, peer_facts: SiteFacts | None, luns: Collection[int] | None = None) -> SiteFacts:
        """Return this array's facts. With ``luns``, they lack the other volumes and the list of snapshots."""
        served = self._volumes
        config = served.config
        remote = self._remote
        now = time.time()
        facts = SiteFacts(
            config.site,
            config.serial,
            tuple(self._observe_volumes(served.units if luns is None else luns, peer_facts, now)),
            file_systems=self._file_systems,
            orphans=tuple(served.offline.describe_orphans()),
            join_problem=remote.join_problem,
            snapshots=tuple(list_snapshot_facts(served.snapshots, served.exports)) if luns is None else (),
            catalog_problems=remote.catalog_problems,
            conflicts=remote.conflicts,
            release=Release(VERSION, VERSIONS),
            schedules=remote.schedules,
            vault=remote.vault,
            unavailable_addresses=tuple(list_unavailable_addresses(remote.sockets, config)),
            unstable_hosts=tuple(self._session_losses.list_unstable_hosts(time.monotonic())),
            refused_hosts=tuple(self._portal.login_refusals.list_refused_hosts(time.monotonic())),
            outdated_chap_hosts=tuple(sorted(self._portal.list_old_secret_hosts())),
        )

        if (peer := remote.peer) is None:
            return facts
        if peer_facts is not None:
            self._peer_volumes = tuple(each.name for each in peer_facts.volumes if not each.pair)
        return replace(
            facts,
            access=self._observe_access(now),
            link=self._observe_link(peer, now),
            witness=self._observe_witness(peer, now),
            link_certificates=_observe_certificates(peer.certificates),
            witness_certificates=_observe_certificates(self._remote.witness.certificates),
            refusing_endpoints=self._remote.witness.refusing_endpoints,
            isolation=peer.isolation_reason,
            isolation_since=self._history.since("isolation", bool(peer.isolation_reason), now),
        )

    def _observe_volumes(self, luns: Collection[int], peer: SiteFacts | None, now: float) -> Iterator[VolumeFacts]:
        served = self._volumes
        with_snapshots = {each.volume for each in served.snapshots.table.list_usable() if not each.kind.is_temporary}
        at_peer = {} if peer is None else {volume.pair: volume for volume in peer.volumes}
        configs = (each for each in (*served.config.volumes, *served.offline.volumes) if each.lun in luns)
        for config in sorted(configs, key=lambda each: each.lun):
            if (unit := served.units.get(config.lun)) is not None:
                facts = self._observe_volume(config, unit, at_peer, now, config.name in with_snapshots)
                yield self._add_peer_restore(facts, at_peer.get(facts.pair))

    def _observe_volume(
        self,
        config: VolumeConfig,
        unit: LogicalUnit,
        at_peer: Mapping[str, VolumeFacts],
        now: float,
        has_snapshots: bool,
    ) -> VolumeFacts:
        """Return the facts of one volume, from memory only. ``at_peer`` has the peer's volumes, by pair name.

        An offline volume has only its placeholder ``unit``, which keeps the last stored status of its pair.
        """
        name = config.name
        causes = self._volumes.offline.volumes
        offline = causes.get(config) if causes else None  # hashing a configuration is slow
        volume = self._volumes.get(config.name)
        store, control = (None, None) if volume is None else (volume.store, volume.control)

        service, cause, cause_kind = self._observe_service(name, unit, control, offline)
        disk = self._assess_disk(name, volume)
        restore = find_unfinished(self._volumes, name) if unit.is_restoring else None
        stored = unit.offline and unit.offline.status
        pair = control.replica.identity.name if control else stored.pair_name if stored else ""
        group = self._volumes.groups.members[name].group
        hosts, single_site_hosts = self._observe_hosts(config, control, at_peer.get(pair), now)

        facts = VolumeFacts(
            name,
            config.lun,
            (store or unit.volume).size_bytes,
            pair,
            service,
            self._history.since(("service", name), service, now),
            cause,
            cause_kind,
            disk,
            self._history.since(("disk", name), disk, now),
            is_current=offline is None,
            verification=self._volumes.verifications.get(pair),
            stale_hosts=tuple(self._volumes.list_refused_hosts(unit)),
            unfinished_command=self._find_unfinished_command(config),
            has_snapshots=has_snapshots,
            hosts=hosts,
            single_site_hosts=single_site_hosts,
            restore=None if restore is None else restore.request,
            can_continue_restore=restore is None or restore.can_continue,
            is_managed=config.is_managed,
            unfinished_point=None if volume is None else _observe_point(volume),
            missing_backup=self._find_missing_backup(config, group),
            group=group,
            wwid=unit.identity.linux_wwid if offline is None and self._needs_unique_wwid(config) else "",
            epoch=stored.epoch if stored else 0,
            is_file_deleted=self._volumes.usage.is_file_deleted(name),
            store_problem=self._volumes.dead_stores.get_problem(name),
            writes=self._observe_writes(unit, at_peer.get(pair)),
            has_failing_writes=not pair and _has_failing_writes(store),
            read_failure=None if volume is None else self._reads.failures.get(volume),
            foreign_write_at=None if volume is None else volume.foreign_write_at,
            host_failures=self._failures.failures.get(unit.lun, ()),
            erase_problem="" if unit.operation is None else unit.operation.describe_failure(),
        )
        if control is not None:
            facts = self._add_pair_facts(facts, unit, control, now)

        is_unreadable = facts.erase_problem or (facts.read_failure is not None and facts.read_failure.is_whole_disk)
        if facts.service is not Service.READ_WRITE or is_unreadable:
            self._failures.forget(unit.lun)
        return facts

    def _add_pair_facts(self, facts: VolumeFacts, unit: LogicalUnit, control: PairControl, now: float) -> VolumeFacts:
        """Return ``facts`` with the fields that only a running pair has."""
        replica = control.replica
        committed = replica.record.committed
        advertised = control.pair.handshake.peer_pair
        tiebreak = control.group.tiebreak
        quorum_hosts = self._list_quorum_hosts(facts) if replica.identity.is_won_by_claim else ()
        return replace(
            facts,
            epoch=committed.epoch,
            is_current=facts.is_current and replica.current.data is DataState.UP_TO_DATE,
            mismatch=control.pair.handshake.difference,
            changed_site=replica.current.changed_serial and replica.sites.of(replica.current.changed_serial),
            peer_size_bytes=advertised.size_bytes if advertised else None,
            growth_problem=control.growth.problem,
            is_half_copied=divergence.is_half_copied(replica) and facts.restore is None,
            image_problem=replica.record.image_problem,
            is_resync_held=replica.peer.lacks_image_room,
            has_taken_over=committed.superseded not in ("", self._volumes.config.serial),
            has_lost_tiebreak=tiebreak is not None and tiebreak.has_lost,
            has_lost_power=replica.record.restart is Restart.LOST_POWER,
            has_stopped_uncleanly=replica.record.restart is Restart.UNCLEAN_STOP,
            quorum_hosts=quorum_hosts,
            has_registrations=replica.identity.is_won_by_claim and bool(unit.reservation.persistent.registrations),
            should_arm=committed.should_arm,
            can_arbitrate_alone=quorum_state.can_arbitrate_alone(replica),
        )

    def _list_quorum_hosts(self, disk: VolumeFacts) -> tuple[QuorumHost, ...]:
        """Return the hosts of a quorum ``disk``, with their use of the other volumes of its group."""
        luns = (member.lun for member in self._volumes.groups.list_others(disk.group, disk.name))
        units = self._volumes.units
        users = {lun: self._attachments.list_confirmed_hosts(units[lun]) for lun in luns if lun in units}
        return list_quorum_hosts(self._portal, disk.lun, users)

    def _find_unfinished_command(self, config: VolumeConfig) -> VolumeVerb | None:
        """Return the command that hides the volume. A restore and a failed change have findings of their own."""
        if config.pending is None or config.pending is Pending.RESTORE:
            return None
        if any(problem.subject == name_volume(config.name) for problem in self._remote.catalog_problems):
            return None
        return config.pending.command

    def _observe_service(
        self, name: str, unit: LogicalUnit, control: PairControl | None, offline: OfflineCause | None
    ) -> tuple[Service, str, CauseKind]:
        if offline is not None:
            return Service.OFFLINE, str(offline.error), offline.kind
        if unit.is_restoring:
            source = "recovery point" if name in self._volumes.point_restores.by_volume else "snapshot"
            return Service.REFUSED, f"the restore of a {source} has not finished", CauseKind.RESTORE
        return *self._find_service(unit, control), CauseKind.OTHER

    def _needs_unique_wwid(self, volume: VolumeConfig) -> bool:
        """Return False for a hidden volume, a store that several arrays may serve, and an emulated disk."""
        is_shared = volume.write_protected or self._volumes.config.is_shared_image(volume)
        return volume.pending is None and not is_shared and volume.emulate is None

    def _assess_disk(self, name: str, volume: ServedVolume | None) -> DiskState:
        if volume is not None and volume.is_declared_stalled:
            return DiskState.STALLED
        if volume is not None and _has_lost_writes(volume):
            return DiskState.FAILED
        return self._history.assess_disk(name)

    def _find_missing_backup(self, config: VolumeConfig, group: str) -> str:
        if not config.needs_backup or config.pending or config.name not in self._volumes:
            return ""
        scope = group or config.name
        backups = {each.name for each in self._remote.schedules if each.kind is ScheduleKind.BACKUP}
        return scope if backups.isdisjoint((config.name, scope)) else ""

    def _add_peer_restore(self, facts: VolumeFacts, at_peer: VolumeFacts | None) -> VolumeFacts:
        """Return ``facts`` without service, if the volume forwards its commands to a peer that is restoring it."""
        if at_peer is None or at_peer.cause_kind is not CauseKind.RESTORE or facts.service is not Service.READ_WRITE:
            return facts
        volume = self._volumes.get(facts.name)
        replica = None if volume is None or volume.control is None else volume.control.replica
        if replica is None or not replica.identity.is_active_active or replica.role is not PairRole.S_VOL:
            return facts
        return replace(facts, service=Service.REFUSED, cause=f"{at_peer.cause} at the other site")

    def _observe_hosts(
        self, config: VolumeConfig, control: PairControl | None, at_peer: VolumeFacts | None, now: float
    ) -> tuple[tuple[str, ...], tuple[str, ...]]:
        """Return the hosts of a volume with automatic failover, and those of them that are overdue at the peer."""
        # A node uses an active/passive quorum disk only through its shim, and so at one site.
        if control is None or not control.replica.has_auto_failover or control.replica.identity.is_won_by_claim:
            return (), ()

        replica = control.replica
        hosts = tuple(sorted(set(self._list_initiators(config.lun))))
        if not hosts or at_peer is None or replica.state is not PairState.PAIR:
            return hosts, ()

        missing = (name for name in hosts if name not in at_peer.hosts)
        since = {name: self._history.since(("single site", config.name, name), True, now) for name in missing}
        return hosts, tuple(name for name in since if now - since[name] >= SECOND_LOGIN_SECONDS)

    def _observe_writes(self, unit: LogicalUnit, at_peer: VolumeFacts | None) -> tuple[HostWrites, ...]:
        """Return the states that a finding can depend on. With all writers, the facts would change too often."""
        hosts = self._writes.list_hosts(unit.lun)
        if not hosts:
            return ()

        wanted = {nexus.initiator_name for nexus in unit.reservation.persistent.registrations}
        wanted.add(unit.write_fence.winner)
        if at_peer is not None:
            wanted.update(at_peer.list_writers(WriteState.RETRYING, WriteState.REJECTED))
        return tuple(each for each in hosts if each.state is not WriteState.ADMITTED or each.host in wanted)

    def _observe_access(self, now: float) -> tuple[AccessFacts, ...] | None:
        rules = tuple(map(_describe_rule, self._access.rules))
        return rules if now - self._history.since("access", rules, now) >= ACCESS_CHANGE_SECONDS else None

    def _find_service(self, unit: LogicalUnit, control: PairControl | None) -> tuple[Service, str]:
        """Return the service of a volume that is online, and its cause if there is one to report."""
        if unit.gateway is not None:
            return _GATEWAY_SERVICES[unit.gateway.role]
        if control is None or self._remote.peer is None:
            return Service.READ_WRITE, ""

        if unit.offline is not None:
            if unit.offline.wait is not None:
                return Service.HELD, "the array is waiting for the first contact with its peer"
            return Service.REFUSED, self._remote.peer.first_contact.problem

        service = _get_service(control.replica)
        if service is Service.READ_WRITE:
            return service, ""
        return service, describe_restart_fence(control.replica) or control.group.problem

    def _observe_link(self, peer: Peer, now: float) -> LinkFacts:
        link = peer.link
        return LinkFacts(
            peer.sites.peer_site,
            link.hello.peer_serial,
            link.is_up,
            self._history.since("link", link.is_up, now),
            down_reason=link.down_reason,
            pairs_only_here=peer.pairs.only_here,
            pairs_only_at_peer=peer.pairs.only_at_peer,
            rebuilds=peer.replacement.list_rebuilds(),
            is_replacement_awaited=peer.replacement.is_awaited,
            retirement=peer.replacement.retirement,
            settings_problem=link.probe.problem,
            greeting=peer.greeting,
            peer_release=peer.release.latest,
            is_rekey_overdue=self._is_rekey_overdue(now),
            is_target_shared=peer.shared_target.is_shared,
            has_peer_stopped=link.has_peer_stopped,
            peer_volumes=self._peer_volumes,
        )

    def _is_rekey_overdue(self, now: float) -> bool:
        setup = self._volumes.config.setup
        is_rekeying = setup is not None and setup.is_rekeying
        since = self._history.since("rekey", is_rekeying, now)
        return is_rekeying and now - since >= REKEY_SECONDS

    def _observe_witness(self, peer: Peer, now: float) -> WitnessFacts:
        endpoints = tuple(
            EndpointFacts(url, error, self._history.since(("endpoint", url), bool(error), now))
            for url, error in self._remote.witness.endpoint_errors.items()
        )

        # Without a witness, only active/active pairs miss one, because it is optional for active/passive pairs.
        is_configured = bool(endpoints)
        is_needed = any(
            each.has_auto_failover if is_configured else each.identity.is_active_active for each in peer.replicas
        )

        since = self._history.since("witness", peer.is_witness_responding, now)
        reason = peer.witness_polls.unusable_reason if is_needed or endpoints else ""
        return WitnessFacts(
            is_needed, peer.is_witness_responding, reason, since, endpoints, peer.witness.false_key, is_configured
        )


def _observe_certificates(certificates: Mapping[str, Sequence[bytes]]) -> tuple[CertificateFacts, ...]:
    return tuple(CertificateFacts(name, expiry.timestamp()) for name, expiry in list_expiry_dates(certificates))


def _describe_rule(rule: AccessRule) -> AccessFacts:
    mask = rule.mask or NO_RULES
    luns = None if mask.luns is None else tuple(sorted(mask.luns))
    return AccessFacts(normalise_name(rule.initiator), luns, bool(rule.addresses), is_admin=mask.role is Role.ADMIN)


def _has_lost_writes(volume: ServedVolume) -> bool:
    return volume.store.has_lost_writes


def _is_blocked(volume: ServedVolume) -> bool:
    if volume.is_stalled or volume.store.has_overdue_request:
        return True
    return volume.control is not None and volume.control.replica.watched_disk.is_slow


def _get_service(replica: Replica) -> Service:
    service = get_host_service(replica)
    is_passive = replica.role is PairRole.S_VOL and not replica.identity.is_active_active
    if is_passive and service not in (HostService.READ_WRITE, HostService.HELD):
        return Service.STANDBY
    if replica.is_connected and replica.is_in_doubt and not replica.is_quarantined:
        return Service.READ_WRITE  # commands only wait for the pair change to end
    return _SERVICES[service]
