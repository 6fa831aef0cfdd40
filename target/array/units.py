"""Construction of an array's logical units, and the hold that keeps a new replica's LU offline. [IO]"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from storage_model.standards.scsi_sense import AscAscq
from storage_model.volume import Volume
from target.configuration.volumes import VolumeConfig
from target.replication.control.first_contact import FirstContact, Hold
from target.scsi.unit.logical_unit import LogicalUnit, Offline, UnitIdentity
from target.state.metadata_store import MetadataStore, VolumeReservationStore

if TYPE_CHECKING:
    from target.replication.replica.replica import Replica


class StagedVolume(NamedTuple):
    """A volume that a reload has opened but that hosts cannot see yet."""

    config: VolumeConfig
    unit: LogicalUnit
    volume_id: str


def make_identity(config: VolumeConfig, wwid: str) -> UnitIdentity:
    """Return the identity of an unpaired volume. A paired volume cannot set its vendor, product or revision."""
    return UnitIdentity(wwid, designators=(), **config.inquiry_fields)


def make_unit(
    config: VolumeConfig, volume: Volume, volume_id: str, store: MetadataStore, *, is_persistent: bool
) -> LogicalUnit:
    """Create an unpaired logical unit, and restore its persistent reservations.

    ``is_persistent`` is True if both the volume and ``store`` survive a restart. Otherwise the LU rejects APTPL.
    """
    reservation_store = VolumeReservationStore(store, volume_id)
    unit = LogicalUnit(
        config.lun,
        volume,
        make_identity(config, store.wwid_for(volume_id)),
        reservation_store=reservation_store if is_persistent else None,
        write_protected=config.write_protected,
        removable=config.removable,
        thin=config.thin,
        physical_block_length=config.physical_block_length,
    )
    unit.reservation.apply(reservation_store.load())
    return unit


def find_hold(contact: FirstContact, replica: Replica, *, was_served: bool) -> Offline | None:
    """Return the state of a replica's LU before the first contact with the peer, or None if it may serve hosts.

    ``was_served`` is True if hosts could use the volume before the array had a peer.
    """
    if not replica.record.is_blank or replica.is_rolled_back or (was_served and contact.hold is Hold.STARTING):
        return None
    return {
        Hold.STARTING: Offline(AscAscq.LOGICAL_UNIT_IS_IN_PROCESS_OF_BECOMING_READY, wait=contact.started.wait),
        Hold.PREDECESSOR: Offline(AscAscq.LOGICAL_UNIT_NOT_READY_MANUAL_INTERVENTION_REQUIRED),
        Hold.REQUIRED: Offline(AscAscq.LOGICAL_UNIT_NOT_READY_MANUAL_INTERVENTION_REQUIRED),
    }.get(contact.hold)
