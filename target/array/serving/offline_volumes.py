"""Offline volumes: those that have failed, or whose configuration contradicts a stored pair. [IO]

An offline volume does not keep the array from serving the others. Its LUN has a placeholder that reports NOT READY, and
its pair has no replica, so the peer continues as if this array were down. The array keeps trying the volume.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NoReturn, override

from storage_model.errors import UserError
from storage_model.pair.record import MIRRORED_STATES, PairRecord, Restart
from storage_model.pair.restart import restart_records
from storage_model.pair.states import PairState
from storage_model.protocol.pair_status import HostService, PairStatus, StatusFlag
from storage_model.standards.scsi_sense import AscAscq
from storage_model.volume import MAX_STATUS_EXTENTS, Buffer, NotReady
from target.api.site_facts import CauseKind
from target.array.serving.unit_description import make_features, make_identity
from target.array.stores.storage import Storage
from target.catalog.groups import Member
from target.configuration.config import ArrayConfig
from target.configuration.pair_parameters import PairParameters, StoredPair
from target.configuration.volumes import VolumeConfig
from target.scsi.unit.logical_unit import LogicalUnit, Offline, UnitIdentity
from target.snapshots.file_store import SnapshotsUnavailable
from target.state.metadata_store import MetadataStore
from target.store_identity.examination import StoreRefused
from target.volume import Volume
from target.volumes.companions.volume_identity import generate_volume_id

ACCEPTABLE = StoreRefused, SnapshotsUnavailable
"""The errors that an operator can overrule with ``pairvol volume accept``, for which the array must be running."""


@dataclass(frozen=True, slots=True)
class OfflineCause:
    """The reason why a volume is offline."""

    error: UserError
    kind: CauseKind = CauseKind.OTHER


@dataclass(frozen=True, slots=True)
class OfflineSet:
    """The part of a configuration that cannot be served."""

    volumes: Mapping[VolumeConfig, OfflineCause] = field(default_factory=dict)
    """The cause for each offline volume."""
    pairs: Mapping[str, str] = field(default_factory=dict)
    """The volume name of each stored pair that gets no replica, by pair name."""
    orphans: Mapping[str, UserError] = field(default_factory=dict)
    """The error for each of these pairs whose volume is not configured either, by pair name."""
    members: Sequence[Member] = ()
    """The mode and the group of each offline volume."""

    @property
    def volume_names(self) -> set[str]:
        """The names of the offline volumes."""
        return {volume.name for volume in self.volumes}

    @property
    def group_names(self) -> set[str]:
        """The names of the consistency groups whose replicas are offline."""
        paired = set(self.pairs.values())
        return {member.group for member in self.members if member.volume in paired}

    def list_problems(self) -> list[str]:
        """Return a message for the operator about each offline volume and each pair without a volume."""
        return [
            *(
                f"volume {volume.name} (LUN {volume.lun}) is offline: {cause.error}"
                for volume, cause in self.volumes.items()
            ),
            *self.describe_orphans(),
        ]

    def describe_orphans(self) -> list[str]:
        """Return a message for the operator about each pair without a volume."""
        return [f"pair {name} is offline: {cause}" for name, cause in self.orphans.items()]

    def remove_from(self, config: ArrayConfig) -> ArrayConfig:
        """Return ``config`` without the offline volumes and their pairs."""
        names = self.volume_names
        return replace(
            config,
            volumes=tuple(volume for volume in config.volumes if volume.name not in names),
            pairs=tuple(pair for pair in config.pairs if pair.volume not in names),
        )


def find_offline(
    config: ArrayConfig,
    stored: Mapping[str, StoredPair],
    volume_of: Mapping[str, str],
    conflicts: Mapping[str, UserError],
    failures: Mapping[str, UserError],
) -> OfflineSet:
    """Return the offline part of ``config``.

    ``stored``, ``volume_of`` and ``conflicts`` give the metadata, the volume's name and the result of
    ``find_conflicts``, by pair name. ``failures`` has the error of each store that did not open, by volume name.
    """
    causes = {volume_of[name]: OfflineCause(error) for name, error in conflicts.items()}
    causes |= {volume: OfflineCause(error, _classify(error)) for volume, error in failures.items()}
    causes = _extend_to_groups(config, stored, volume_of, causes)

    configured = {volume.name for volume in config.volumes}
    return OfflineSet(
        volumes={volume: causes[volume.name] for volume in config.volumes if volume.name in causes},
        pairs={name: volume for name, volume in volume_of.items() if volume in causes},
        orphans={name: error for name, error in conflicts.items() if volume_of[name] not in configured},
        members=[member for member in config.list_members() if member.volume in causes],
    )


def _classify(error: UserError) -> CauseKind:
    if isinstance(error, StoreRefused) and error.has_right_size:
        return CauseKind.FOREIGN_STORE
    return CauseKind.SIDE_FILES if isinstance(error, SnapshotsUnavailable) else CauseKind.OTHER


def check_none_added(before: OfflineSet, offline: OfflineSet) -> None:
    """Raise UserError if ``offline`` has a volume or pair that ``before`` lacks."""
    names = before.volume_names
    causes = [cause for volume, cause in offline.volumes.items() if volume.name not in names]
    causes += [OfflineCause(error) for name, error in offline.orphans.items() if name not in before.pairs]
    if causes:
        # Report a volume that has failed itself, rather than one that only follows its group.
        raise min(causes, key=lambda cause: cause.kind is CauseKind.GROUP).error


async def fence_offline_pairs(metadata: MetadataStore, offline: OfflineSet, restart: Restart) -> None:
    """At startup, keep the offline replicas from serving hosts unchecked when they return. Raises MediumFailure."""
    stored = {name: metadata.load_pair(name) for name in offline.pairs}
    groups: dict[tuple[str, bool, str], dict[str, PairRecord]] = {}
    for name, record in stored.items():
        parameters = metadata.load_known_pairs(name)[name].parameters
        metadata.save_pair_parameters(name, parameters, record.quarantined)  # each later save needs them
        groups.setdefault((parameters.group, parameters.active_active, parameters.peer_serial), {})[name] = record

    fenced: dict[str, PairRecord] = {}
    for (_, is_active_active, peer_serial), records in groups.items():
        serials = metadata.serial, peer_serial
        fenced |= restart_records(records, serials, 0, restart, is_active_active=is_active_active)
    if fenced != stored:
        await metadata.save_pairs(fenced)


def make_placeholders(storage: Storage, offline: OfflineSet) -> Iterable[LogicalUnit]:
    """Yield a placeholder LU for each offline volume, with the WWID and geometry that hosts last saw."""
    pair_of = {volume: name for name, volume in offline.pairs.items()}
    for volume in offline.volumes:
        name = pair_of.get(volume.name)
        yield _make_unpaired_unit(storage, volume) if name is None else _make_unit(storage.metadata, volume, name)


def _make_unit(metadata: MetadataStore, volume: VolumeConfig, name: str) -> LogicalUnit:
    record = metadata.load_pair(name)
    parameters = metadata.load_known_pairs(name)[name].parameters
    unit = LogicalUnit(
        volume.lun,
        AbsentVolume(parameters.size_bytes, parameters.block_length),
        UnitIdentity(record.basis.wwid_at(metadata.serial, parameters.volume)),
        is_thin=parameters.provisioning == "thin",
        physical_block_length=parameters.physical,
    )
    unit.set_offline(Offline(_CODE, _stored_status(name, volume, record, parameters, metadata.serial)))
    return unit


def _make_unpaired_unit(storage: Storage, volume: VolumeConfig) -> LogicalUnit:
    served = storage.served_files.find(volume)
    size_bytes = (volume.size_bytes or 0) if served is None else served.size_bytes
    volume_id = generate_volume_id() if served is None else served.volume_id
    unit = LogicalUnit(
        volume.lun,
        AbsentVolume(max(size_bytes, volume.block_length), volume.block_length),
        make_identity(volume, storage.metadata.wwid_for(volume_id), volume_id),
        is_thin=volume.is_thin,
        physical_block_length=volume.physical_block_length,
        features=make_features(volume),
    )
    unit.set_offline(Offline(_CODE))
    return unit


_CODE = AscAscq.LOGICAL_UNIT_NOT_READY_MANUAL_INTERVENTION_REQUIRED


def _extend_to_groups(
    config: ArrayConfig,
    stored: Mapping[str, StoredPair],
    volume_of: Mapping[str, str],
    causes: Mapping[str, OfflineCause],
) -> dict[str, OfflineCause]:
    """Return ``causes``, by volume name, extended to the whole consistency group of each offline replica.

    The whole group goes offline, because a part of it must not take over or resync alone. An offline volume whose pair
    has not been created (is not in ``stored``) affects no other. ``volume_of`` maps pair names to volume names.
    """
    groups = {pair.group for pair in config.pairs if pair.name in stored}
    members = [(pair.group, pair.volume) for pair in config.pairs if pair.group in groups]
    members += [(pair.parameters.group, volume_of[name]) for name, pair in stored.items()]
    paired = {volume_of[name] for name in stored}

    # A volume's configured and stored groups can differ, so a failure can spread from one group to the next.
    extended = dict(causes)
    while True:
        failed = {group: volume for group, volume in members if volume in extended and volume in paired}
        added = {}
        for group, volume in members:
            if group in failed and volume not in extended:
                problem = f"its consistency group {group} needs volume {failed[group]}"
                added[volume] = OfflineCause(UserError(problem, fix="bring that volume online"), CauseKind.GROUP)
        if not added:
            return extended
        extended |= added


def _stored_status(
    name: str, volume: VolumeConfig, record: PairRecord, parameters: PairParameters, serial: str
) -> PairStatus:
    """Return the status of an offline pair from its record. Without a bitmap, all of its data counts as differing."""
    flags = StatusFlag.CONFIGURED | (StatusFlag.QUORUM if parameters.quorum else StatusFlag.NONE)
    if serial in record.ahead or record.committed.superseded == parameters.peer_serial:
        flags |= StatusFlag.PEER_STALE

    return PairStatus(
        role=record.committed.role_at(serial),
        state=PairState.PSUE if record.state in MIRRORED_STATES else record.state,
        fence=record.committed.effective_fence,
        flags=flags,
        copy_percent=0,
        epoch=record.committed.epoch,
        ldev=volume.ldev,
        peer_ldev=0,
        differing_bytes=parameters.size_bytes,
        size_bytes=parameters.size_bytes,
        serial=serial,
        peer_serial=parameters.peer_serial,
        owner_serial="",
        owner=None,
        pair_name=name,
        group_name=parameters.group,
        volume_name=volume.name,
        is_active_active=parameters.active_active,
        host_service=HostService.OFFLINE,
    )


@dataclass
class AbsentVolume(Volume):
    """The ``Volume`` of a placeholder LU, which has a geometry but no data."""

    size_bytes: int
    block_length: int

    @override
    async def read(self, offset_bytes: int, length_bytes: int) -> NoReturn:
        raise NotReady("the volume is offline")

    @override
    async def write(self, offset_bytes: int, data: Buffer, *, fua: bool = False) -> None:
        await self.read(offset_bytes, len(data))

    unmap = read

    @override
    async def block_status(self, offset_bytes: int, length_bytes: int, limit: int = MAX_STATUS_EXTENTS) -> NoReturn:
        await self.read(offset_bytes, length_bytes)

    @override
    async def flush(self) -> None:
        await self.read(0, 0)

    @override
    async def close(self) -> None:
        pass
