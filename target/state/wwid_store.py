"""Retention of a volume's WWID after its pair is deleted, even if the pair is removed from the configuration. [IO]

The last P-VOL keeps the WWID that hosts know, on whichever array it is. ``MetadataStore.wwid_for`` returns the stored
WWID of each volume.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import TYPE_CHECKING

from storage_model.pair.record import PairEpoch, PairRecord
from storage_model.pair.states import PairRole, PairState
from target.state.metadata_store import MetadataStore
from target.volumes.file_volume import FileVolume
from target.volumes.volume_identity import check_unique_volume_ids

if TYPE_CHECKING:
    from target.replication.replica.replica import Replica


def check_unique_wwids(volumes: Iterable[object], store: MetadataStore) -> None:
    """Raise UserError if two volume files would show hosts the same WWID.

    If one file kept the WWID from a deleted pair, the error names the other file as the duplicate.
    """
    files = [volume for volume in volumes if isinstance(volume, FileVolume)]
    files.sort(key=lambda volume: store.wwid_for(volume.volume_id) == volume.volume_id)
    check_unique_volume_ids((volume.path, store.wwid_for(volume.volume_id)) for volume in files)


def reset_if_other_volume(record: PairRecord, serial: str, wwid: str) -> PairRecord:
    """Return an empty pair record if ``record`` is left over from a different volume; otherwise return ``record``.

    The record of a deleted (SMPL) pair still holds the WWID of its volume at the local array ``serial``. If that is not
    ``wwid``, the WWID of the volume now configured, the volume has been replaced. The new volume must not inherit the
    old WWID, because the old volume may still be served.

    The empty record has the next epoch number, so that the peer adopts it too. A record with a change in doubt is kept.
    """
    committed = record.committed
    if record.state is not PairState.SMPL or record.prepared is not None or committed.wwid_at(serial, wwid) == wwid:
        return record
    return PairRecord(PairEpoch(committed.epoch + 1))


def retain_wwid(replica: Replica) -> None:
    """If the replica's pair has been deleted, make the WWID that hosts now see the volume's own identity.

    Call this after every state change of the pair.
    """
    if replica.role is PairRole.SMPL and replica.wwid != replica.identity.volume_id:
        replica.identity = replace(replica.identity, volume_id=replica.wwid)
