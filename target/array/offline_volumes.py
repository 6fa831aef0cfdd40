"""Offline volumes: those that have failed, or whose configuration contradicts a stored pair. [IO]

An offline volume does not keep the array from serving the others. Its LUN has a placeholder that reports NOT READY, and
its pair has no replica, so the peer continues as if this array were down. A reload tries the volume again.
"""

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NoReturn

from msgspec.structs import replace

from storage_model.errors import UserError
from storage_model.health.facts import CauseKind
from storage_model.pair.record import MIRRORED_STATES, PairRecord, fence_record
from storage_model.pair.states import PairState
from storage_model.pair.tiebreak import is_failover_ready
from storage_model.protocol.pair_status import HostService, PairStatus, StatusFlag
from storage_model.standards.scsi_sense import AscAscq
from storage_model.volume import Buffer, NotReady, VolumeError
from target.array.backends import Backends, BackingStore
from target.array.served_volume import make_identity
from target.configuration.config import ArrayConfig
from target.configuration.pair_parameters import PairParameters, StoredPair, find_conflicts
from target.configuration.volumes import VolumeConfig
from target.scsi.unit.logical_unit import LogicalUnit, Offline, UnitIdentity
from target.state.metadata_store import MetadataStore
from target.state.served_files import ServedFiles
from target.volumes.volume_identity import generate_volume_id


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
    orphans: Mapping[str, str] = field(default_factory=dict)
    """The message for each of these pairs whose volume is not configured either, by pair name."""

    @property
    def volume_names(self) -> set[str]:
        """The names of the offline volumes."""
        return {volume.name for volume in self.volumes}

    def list_problems(self) -> list[str]:
        """Return a message for the operator about each offline volume and each pair without a volume."""
        return [
            *(
                f"volume {volume.name} (LUN {volume.lun}) is offline until a reload: {cause.error}"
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


class OfflineVolumes:
    """The offline volumes of one array. ``open_volume`` opens and validates a backing store, or raises an error."""

    def __init__(
        self,
        store: MetadataStore,
        served_files: ServedFiles,
        backends: Backends,
        open_volume: Callable[[VolumeConfig, ArrayConfig], Awaitable[BackingStore]],
    ) -> None:
        self._store = store
        self._served_files = served_files
        self._backends = backends
        self._open_volume = open_volume
        self.current = OfflineSet()
        self.touched: set[str] = set()
        """The names of the volumes that :meth:`open_all` has opened and closed again, which can change their mtime."""

    async def open_all(
        self,
        config: ArrayConfig,
        stored: Mapping[str, StoredPair],
        volumes: Sequence[VolumeConfig],
        opened: dict[str, BackingStore],
    ) -> OfflineSet:
        """Open those ``volumes`` that can be served, add them to ``opened``, and return the offline part of ``config``.

        Raises the error of a volume that the array has never served, because that is a mistake in the configuration.
        """
        volume_of = {name: pair.parameters.volume_name for name, pair in stored.items()}
        volume_of |= {pair.name: pair.volume for pair in config.pairs if pair.name in stored}
        conflicts = find_conflicts(config, stored)
        causes = {volume_of[name]: OfflineCause(UserError(message)) for name, message in conflicts.items()}
        for volume in (volume for volume in volumes if volume.name not in causes):
            try:
                opened[volume.name] = await self._open_volume(volume, config)
            except (UserError, VolumeError, OSError) as error:
                if volume.name not in volume_of.values() and self._served_files.find(volume) is None:
                    raise
                causes[volume.name] = OfflineCause(UserError.of(error))
        causes = _extend_to_groups(config, stored, volume_of, causes)
        await self.close({name: opened.pop(name) for name in causes if name in opened})
        configured = {volume.name for volume in config.volumes}
        return OfflineSet(
            {volume: causes[volume.name] for volume in config.volumes if volume.name in causes},
            {name: volume for name, volume in volume_of.items() if volume in causes},
            {name: message for name, message in conflicts.items() if volume_of[name] not in configured},
        )

    async def close(self, opened: Mapping[str, BackingStore]) -> None:
        """Close backing stores that have served no host."""
        for name, store in opened.items():
            with suppress(VolumeError):  # the backends remember lost writes for the next open
                await store.close()
            self._backends.on_closed(store)
            self.touched.add(name)

    def check_none_added(self, offline: OfflineSet) -> None:
        """Raise UserError if ``offline`` has a volume or pair that is now online. A reload must not take it offline."""
        names = self.current.volume_names
        causes = [cause for volume, cause in offline.volumes.items() if volume.name not in names]
        causes += [
            OfflineCause(UserError(message))
            for name, message in offline.orphans.items()
            if name not in self.current.pairs
        ]
        if causes:
            raise min(causes, key=lambda cause: cause.kind is CauseKind.GROUP).error

    async def fence(self, pairs: Collection[str]) -> None:
        """At startup, fence the failover-ready replicas among the offline ``pairs``. Raises MediumFailure.

        They miss the check for a power loss, so they must not win a tiebreak when they return.
        """
        stored, fenced = self._store.load_known_pairs(), {}
        for name in pairs:
            record, parameters = self._store.load_pair(name), stored[name].parameters
            self._store.save_pair_parameters(name, parameters, record.rolled_back)  # each later save needs them
            if is_failover_ready(record):
                fenced[name] = fence_record(record, parameters.peer_serial)
        if fenced:
            await self._store.save_pairs(fenced)

    def make_units(self) -> Iterable[LogicalUnit]:
        """Yield a placeholder LU for each offline volume, with the WWID and geometry that hosts last saw."""
        stored = self._store.load_known_pairs() if self.current.pairs else {}
        pair_of = {volume: name for name, volume in self.current.pairs.items()}
        for volume in self.current.volumes:
            name = pair_of.get(volume.name)
            yield self._make_unpaired_unit(volume) if name is None else self._make_unit(volume, name, stored[name])

    def _make_unit(self, volume: VolumeConfig, name: str, stored: StoredPair) -> LogicalUnit:
        record, parameters = self._store.load_pair(name), stored.parameters
        unit = LogicalUnit(
            volume.lun,
            _AbsentVolume(parameters.size_bytes, parameters.block_length),
            UnitIdentity(record.committed.wwid_at(self._store.serial, parameters.volume)),
            thin=parameters.provisioning == "thin",
            physical_block_length=parameters.physical,
        )
        unit.set_offline(Offline(_CODE, _stored_status(name, volume, record, parameters, self._store.serial)))
        return unit

    def _make_unpaired_unit(self, volume: VolumeConfig) -> LogicalUnit:
        served = self._served_files.find(volume)
        size_bytes = (volume.size_bytes or 0) if served is None else served.size_bytes
        unit = LogicalUnit(
            volume.lun,
            _AbsentVolume(max(size_bytes, volume.block_length), volume.block_length),
            make_identity(volume, generate_volume_id() if served is None else self._store.wwid_for(served.volume_id)),
            thin=volume.thin,
            physical_block_length=volume.physical_block_length,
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
    """Return ``causes``, by volume name, with every volume that shares a group of existing pairs with one of them.

    A part of a group must not take over or resync alone. An offline volume that is not paired yet affects no other.
    """
    groups = {pair.group for pair in config.pairs if pair.name in stored}
    members = [(pair.group, pair.volume) for pair in config.pairs if pair.group in groups]
    members += [(pair.parameters.group, volume_of[name]) for name, pair in stored.items()]
    paired = {volume_of[name] for name in stored}
    extended = dict(causes)
    while True:
        failed = {group: volume for group, volume in members if volume in extended and volume in paired}
        added = {
            volume: OfflineCause(
                UserError(
                    f"its consistency group {group} needs volume {failed[group]}", fix="bring that volume online"
                ),
                CauseKind.GROUP,
            )
            for group, volume in members
            if group in failed and volume not in extended
        }
        if not added:
            return extended
        extended |= added


def _stored_status(
    name: str, volume: VolumeConfig, record: PairRecord, parameters: PairParameters, serial: str
) -> PairStatus:
    return PairStatus(
        role=record.committed.role_at(serial),
        state=PairState.PSUE if record.state in MIRRORED_STATES else record.state,
        fence=record.committed.effective_fence,
        flags=StatusFlag.CONFIGURED | (StatusFlag.QUORUM if parameters.quorum else StatusFlag.NONE),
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
        is_stretched=parameters.stretched,
        host_service=HostService.OFFLINE,
    )


@dataclass(frozen=True, slots=True)
class _AbsentVolume:
    """The ``Volume`` of a placeholder LU, which has a geometry but no data."""

    size_bytes: int
    block_length: int

    async def read(self, offset_bytes: int, length_bytes: int) -> NoReturn:
        raise NotReady("the volume is offline")

    async def write(self, offset_bytes: int, data: Buffer, *, fua: bool = False) -> None:
        await self.read(offset_bytes, len(data))

    unmap = block_status = read

    async def flush(self) -> None:
        await self.read(0, 0)

    async def close(self) -> None:
        pass
