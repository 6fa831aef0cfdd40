"""Retention of a volume's WWID after its pair is deleted, even if the pair is removed from the configuration. [IO]

The last P-VOL keeps the WWID that hosts know, on whichever array it is. ``MetadataStore.wwid_for`` returns the stored
WWID of each volume.
"""

from collections.abc import Iterable
from dataclasses import replace

from storage_model.pair.record import PairEpoch, PairRecord
from storage_model.pair.states import PairRole, PairState
from target.remote_copy.replica import Replica
from target.state.metadata_store import MetadataStore
from target.volumes.file_volume import FileVolume
from target.volumes.volume_identity import check_unique_volume_ids


def check_unique_wwids(volumes: Iterable[object], store: MetadataStore) -> None:
    """Raise UserError if two files have the same WWID. The error blames the file whose WWID is its own volume ID."""
    files = [volume for volume in volumes if isinstance(volume, FileVolume)]
    files.sort(key=lambda volume: store.wwid_for(volume.volume_id) == volume.volume_id)
    check_unique_volume_ids((volume.path, store.wwid_for(volume.volume_id)) for volume in files)


def reset_if_other_volume(record: PairRecord, serial: str, wwid: str) -> PairRecord:
    """Return an SMPL pair's record, reset to a new empty epoch if it refers to a volume that has been replaced.

    The replaced volume may still be served, so the new one must not inherit its WWID. The new epoch propagates the
    reset to the peer. Any other record is returned unchanged.
    """
    committed = record.committed
    if record.state is not PairState.SMPL or record.prepared is not None or committed.wwid_at(serial, wwid) == wwid:
        return record
    return PairRecord(PairEpoch(committed.epoch + 1))


def retain_wwid(replica: Replica) -> None:
    """Make the pair's WWID the volume's own once the pair is deleted. Call after every pair change."""
    if replica.role is PairRole.SMPL and replica.wwid != replica.identity.volume_id:
        replica.identity = replace(replica.identity, volume_id=replica.wwid)
