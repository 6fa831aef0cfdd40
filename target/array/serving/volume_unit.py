"""The logical unit of a served volume, as it is without a pair. [IO]"""

import logging
from dataclasses import dataclass

from storage_model.snapshot import UNLIMITED_BYTES
from target.array.serving.unit_description import make_features, make_identity
from target.array.stores.backends import Backend
from target.array.stores.volume_context import VolumeContext
from target.configuration.volumes import VolumeConfig
from target.scsi.unit.logical_unit import LogicalUnit, UnitIdentity
from target.snapshots.array_snapshots import ArraySnapshots
from target.snapshots.snapshot_volume import SnapshotVolume
from target.state.metadata_store import VolumeReservationStore

log = logging.getLogger("pairvol.array")


@dataclass(frozen=True)
class _UnitSnapshots:
    """The ``UnitSnapshots`` of the volume with the name ``volume``."""

    snapshots: ArraySnapshots
    volume: str

    async def list_lasting(self) -> list[str]:
        return await self.snapshots.list_lasting(self.volume)

    async def has_room_for_all_data(self) -> bool:
        return await self.snapshots.measure_room(self.volume) == UNLIMITED_BYTES

    async def erase(self) -> None:
        await self.snapshots.erase(self.volume, "erased by SANITIZE")


def make_unit_identity(context: VolumeContext, config: VolumeConfig, volume_id: str) -> UnitIdentity:
    """Return the identity of the unpaired LU, under its stored WWID."""
    wwid = context.storage.metadata.wwid_for(volume_id)
    if config.device_profile and config.device_profile.keep_identifiers and wwid != volume_id:
        log.warning(
            "volume %s: device profile %s: keep_identifiers no longer applies, because the volume has got a new"
            " WWID, as in a restore; to serve those identifiers, use a new volume",
            config.name,
            config.emulate,
        )
    return make_identity(config, wwid, volume_id)


def make_unit(
    context: VolumeContext, config: VolumeConfig, backend: Backend, snapshot_filter: SnapshotVolume
) -> LogicalUnit:
    """Return the unpaired LU with its persistent reservations. It accepts APTPL only if they can persist."""
    snapshots = context.snapshots
    storage = context.storage
    reservations = VolumeReservationStore(storage.metadata, backend.volume_id)
    # Under fault injection, power cuts are simulated, so the metadata in memory survives them.
    can_persist = (backend.persistent_id and storage.is_durable) or context.server.faults.allows_set_faults

    unit = LogicalUnit(
        config.lun,
        backend.decrypt(snapshot_filter),
        make_unit_identity(context, config, backend.volume_id),
        name=config.name,
        reservation_store=reservations if can_persist else None,
        write_protected=config.write_protected,
        removable=config.removable,
        is_thin=config.is_thin,
        physical_block_length=config.physical_block_length,
        features=make_features(config),
        tuning=config.tuning_in_force,
        snapshots=_UnitSnapshots(snapshots, config.name),
    )

    if config.device_profile is not None:
        for warning in config.device_profile.list_warnings(config, unit):
            log.warning("volume %s: %s", config.name, warning)

    unit.reservation.apply(reservations.load())
    snapshot_restore = snapshots.table.find_unfinished_restore(config.name)
    restore = snapshot_restore or storage.point_restores.by_volume.get(config.name)
    unit.is_restoring = restore is not None  # before its pair can resync
    return unit
