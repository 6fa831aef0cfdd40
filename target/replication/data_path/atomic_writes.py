"""WRITE ATOMIC at the S-VOL: neither a crash nor a concurrent read sees part of the write (SBC-4 4.29). [C]

The logical unit's range lock cannot serve for the peer's writes. A read holds that lock until the peer has confirmed
it, and the peer confirms only after its write has completed. The lock here covers the local disk access alone.
"""

from storage_model.volume import Buffer, VolumeError
from target.replication.replica import local_disk, record_changes
from target.replication.replica.replica import Replica
from target.scsi.unit.block_range_lock import BlockRangeLock


class AtomicWrites:
    """The atomic writes to one S-VOL, and the reads that must not overlap them."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._lock = BlockRangeLock()
        self.is_in_use = False
        """True from the first atomic write on. Fast-path reads take no lock, so they must then use :meth:`read`."""

    async def apply(self, offset_bytes: int, data: Buffer) -> None:
        """Write atomically and durably to the local volume. Raises VolumeError."""
        replica = self._replica
        self.is_in_use = True
        held = await self._lock.acquire_exclusive(offset_bytes, offset_bytes + len(data))
        try:
            if replica.identity.has_atomic_writes:
                await replica.volume.write_atomic(offset_bytes, data)
            else:
                await self._write_with_log(offset_bytes, data)
        finally:
            self._lock.release(held)

    async def _write_with_log(self, offset_bytes: int, data: Buffer) -> None:
        """Write to a volume without atomic writes. An error may tear the write, so the disk then counts as failed."""
        replica = self._replica
        async with replica.store.log_write(replica.record.committed.epoch, offset_bytes, data):
            try:
                await replica.volume.write(offset_bytes, data, fua=True)
            except VolumeError as error:
                await record_changes.save_lost_writes(replica, (replica.identity.serial,))
                await local_disk.handle_disk_error(replica, error)
                raise

    async def read(self, offset_bytes: int, length_bytes: int) -> Buffer:
        """Read from the local disk, before or after each overlapping atomic write. Raises VolumeError."""
        held = await self._lock.acquire_shared(offset_bytes, offset_bytes + length_bytes)
        try:
            return await self._replica.watched_disk.read(offset_bytes, length_bytes)
        finally:
            self._lock.release(held)
