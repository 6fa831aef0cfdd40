"""Flushes of a replica's disk, and the effect of a disk error on its pair. [C]"""

from typing import TYPE_CHECKING

from storage_model.pair.states import PairRole
from storage_model.volume import Buffer, InTransition, VolumeError
from target.replication.replica import failover_state, record_changes

if TYPE_CHECKING:
    from target.replication.replica.replica import Replica


async def flush(replica: Replica) -> None:
    """Flush the local volume only. A VolumeError is passed to :func:`handle_disk_error` and then raised."""
    try:
        await replica.saving.clean.flush(replica.record, replica.watched_disk.flush)
    except VolumeError as error:
        await handle_disk_error(replica, error)
        raise_if_failing_over(replica, error)
        raise

    if replica.disk_health.detect_repair():
        await record_changes.save_repaired(replica, replica.identity.serial)
        replica.group.send_status()


async def rewrite_if_lost(replica: Replica, offset_bytes: int, data: Buffer) -> None:
    """Write ``data``, which a copy has just read, back to the local disk if that disk once lost writes.

    After a failed write-back, data may exist only in clean pages of the page cache; rewriting makes it durable.
    This is needed if the lost blocks are no longer tracked, because an operator accepted the loss or the array has
    restarted. The caller keeps other writes out of the range.
    """
    if replica.identity.serial in replica.record.disk_failed and not replica.disk_health.has_lost_writes:
        await replica.volume.write(offset_bytes, data)


async def handle_disk_error(replica: Replica, error: VolumeError) -> None:
    """Stop mirroring after a local disk error, and record the disk as failed if it lost acknowledged writes.

    The loss is saved first, because an operator can force a takeover at either array once the pair is in PSUE.
    """
    old_state = replica.state
    serial = replica.identity.serial

    # With automatic failover, a disk fault at the P-VOL makes the peer take over the group. Without automatic failover,
    # the disk must pass a test before it can be a resync source.
    if replica.is_failover_mirror and replica.role is PairRole.P_VOL:
        replica.disk_health.set_fault()
    if not replica.has_auto_failover:
        replica.disk_health.require_probe()

    is_new_loss = False
    if replica.disk_health.has_lost_writes:
        if replica.is_fetching:
            replica.dirty.invalidate_unflushed()  # the S-VOL still has these regions, so they are fetched again
        replica.update_state()  # the disk may return old data, so its reads must leave the fast path
        replica.disk_health.on_writes_lost(is_first_loss=serial not in replica.record.disk_failed)
        is_new_loss = await record_changes.save_lost_writes(replica, (serial,))

    await replica.group.suspend(replica, f"local disk error: {error}")

    # A bad disk fails many requests, so notify the peer only of a change.
    if is_new_loss or replica.state is not old_state:
        if replica.disk_health.has_lost_writes:
            # Save the loss again, because a resync that finished during the waits above has cleared it.
            await record_changes.save_lost_writes(replica, (serial,))
        replica.group.send_status()


def raise_if_failing_over(replica: Replica, error: VolumeError) -> None:
    """Raise InTransition instead of ``error`` if the peer is about to take over from the failed local disk."""
    is_handing_over = replica.disk_health.has_fault and (replica.is_failover_ready or replica.group.is_yielding)
    if is_handing_over or failover_state.is_isolated(replica):
        raise InTransition(str(error)) from None
