"""Which disk a volume is to hosts when its pair is over: it stays what it was then, also without its section. [IO]

The last P-VOL goes on as the disk that hosts know, at whichever array it is. The metadata keeps by which identity hosts
know each volume (``MetadataStore.disk_of``).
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
    """Raises UserError for two files that are one disk to hosts. It blames the one whose identity is its file's own."""
    files = [volume for volume in volumes if isinstance(volume, FileVolume)]
    files.sort(key=lambda volume: store.wwid_for(volume.volume_id) == volume.volume_id)
    check_unique_volume_ids((volume.path, store.wwid_for(volume.volume_id)) for volume in files)


def reset_if_other_volume(record: PairRecord, serial: str, disk: str) -> PairRecord:
    """``record`` of a pair whose volume here is ``disk``, unless it tells of another volume that had the place before.

    That one may still be served beside it. So an epoch begins that tells of none, and the other array hears of it.
    """
    decided = record.committed
    if record.state is not PairState.SMPL or record.prepared is not None or decided.wwid_at(serial, disk) == disk:
        return record
    return PairRecord(PairEpoch(decided.epoch + 1))


def retain_wwid(replica: Replica) -> None:
    """To be called when a pair has changed: once it is deleted, its volume is by itself what it is to hosts now."""
    if replica.role is PairRole.SMPL and replica.wwid != replica.identity.volume_id:
        replica.identity = replace(replica.identity, volume_id=replica.wwid)
