"""Host writes that are left to a running resync instead of being mirrored. [C]

A resync copies whole regions, so mirroring a write to a region that it has yet to copy is wasted work. It is also slow,
because the target must first copy the old region to its resync image. The P-VOL therefore applies such a write alone.

The write cannot be missed. It holds the range lock, so its region is not being copied, and the region stays durably
dirty until the copy has sent it and both disks are flushed. The pair cannot reach PAIR before that (I4). A deferred
write marks no further region out of sync, so the resync ends under any load.

Only a target that already lacks data is affected. Nothing is deferred to a target that may have every acknowledged
write, because it can still repair the source, or serve as the last copy.
"""

from storage_model.pair.dirty_bitmap import DirtyBitmap
from storage_model.pair.record import PairEpoch
from storage_model.pair.states import FenceLevel, PairRole, PairState, Side
from storage_model.volume import Buffer, Writes
from target.replication.data_path.comparison import is_comparing
from target.replication.replica.replica import Replica


class ResyncDeferral:
    """The selection of the writes that one P-VOL leaves to its resync."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self.epoch: int | None = None
        """The epoch whose resync may take over writes, or None."""

    def prepare(self, value: PairEpoch) -> None:
        """Decide whether the epoch ``value`` may defer writes. The record must still have the previous epoch."""
        identity = self._replica.identity
        record = self._replica.record
        is_sending = value.role_at(identity.serial) is PairRole.P_VOL and value.source is Side.P_VOL
        is_target_new = record.state is PairState.SMPL or identity.peer_serial in record.quarantined
        lacks_data = is_target_new or record.is_known_stale(identity.peer_serial)
        is_allowed = value.state is PairState.COPY and is_sending and lacks_data and not identity.is_quorum
        self.epoch = value.epoch if is_allowed else None

    def stop(self) -> None:
        """Mirror every write from now on."""
        self.epoch = None

    def select_mirrored(self, writes: Writes) -> Writes:
        """Return those of ``writes`` that the S-VOL must get now. The caller holds their range lock."""
        return [write for write in writes if not self._will_be_copied(*write)] if self._is_active else writes

    @property
    def _is_active(self) -> bool:
        replica = self._replica
        is_copying = replica.state is PairState.COPY and replica.record.committed.epoch == self.epoch
        is_undisturbed = replica.is_stable and replica.is_connected and not replica.group.is_partitioned
        can_write_alone = replica.record.effective_fence is FenceLevel.NEVER
        # Most regions of a comparison are equal. A deferred write would make the resync read its region twice.
        return is_copying and is_undisturbed and can_write_alone and not is_comparing(replica)

    def _will_be_copied(self, offset_bytes: int, data: Buffer) -> bool:
        return all(map(self._replica.dirty.is_out_of_sync, DirtyBitmap.regions(offset_bytes, len(data))))
