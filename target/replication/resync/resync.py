"""The effect of a new epoch on a replica: its bitmap is prepared before the commit, and its copy starts after. [C]"""

import logging
from asyncio import Task, create_task
from collections.abc import Callable

from storage_model.errors import RemoteProtocolError
from storage_model.event_marks import EventMarks
from storage_model.pair.dirty_bitmap import DirtyBitmap
from storage_model.pair.record import MIRRORED_STATES, PairEpoch
from storage_model.pair.states import PairRole, PairState, Side
from storage_model.protocol.link_frames import Answer, state_frame
from storage_model.volume import VolumeError
from target.replication.data_path.copy_report import share_mismatches
from target.replication.data_path.p_vol import PrimaryVolume
from target.replication.link.interface import LinkDown
from target.replication.replica import peer_requests, record_changes
from target.replication.replica.replica import Replica
from target.replication.resync.copy_task import CopyTask
from target.runtime.background_tasks import BackgroundTasks

log = logging.getLogger("pairvol.pair")

_EXACT = b"\0"
_COARSE = b"\1"


class Resync:
    """Prepares the dirty bitmap for each change of one pair, and starts and stops the pair's background copy.

    Call :meth:`prepare` and :meth:`start` with the replica's change lock held. ``on_copy_done`` is called once a
    copy has brought the pair to PAIR.
    """

    def __init__(
        self,
        replica: Replica,
        primary: PrimaryVolume,
        tasks: BackgroundTasks,
        on_copy_done: Callable[[], None],
    ) -> None:
        self._replica = replica
        self._primary = primary
        self._tasks = tasks
        self._on_copy_done = on_copy_done
        self.task: Task[None] | None = None

    def compress_bitmap(self, value: PairEpoch | None = None) -> bytes:
        """Return the dirty bitmap for the peer: a byte that is 1 if most regions are probably equal, and the bits.

        ``value`` is the epoch that is being proposed, if any.
        """
        dirty = self._replica.dirty
        bitmap = dirty.bitmap.copy()
        is_coarse = dirty.has_coarse_bits or dirty.has_unflushed
        if value is not None and self._overwrites_doubted(value):
            bitmap.union(self._list_doubted(bitmap.size_bytes))
            is_coarse |= not self._replica.is_quarantined
        return (_COARSE if is_coarse else _EXACT) + bitmap.compress()

    def _overwrites_doubted(self, value: PairEpoch) -> bool:
        """Return True if ``value`` starts a resync to the local replica, and the dirty bits do not suffice for that."""
        replica = self._replica
        is_source = (value.p_serial == replica.identity.serial) is (value.source is Side.P_VOL)
        # The peer may not have learned of a rollback yet, and the commit clears the flag.
        is_doubted = replica.is_quarantined or replica.store.is_doubted()
        return value.state is PairState.COPY and not is_source and is_doubted

    def _list_doubted(self, size_bytes: int) -> DirtyBitmap:
        """Return all regions but the mismatches, for which only an operator can choose the source."""
        regions = DirtyBitmap.from_ranges(size_bytes, [(0, size_bytes)])
        mismatches = [(start, min(end, size_bytes) - start) for start, end in self._replica.record.mismatches]
        regions.subtract(DirtyBitmap.from_ranges(size_bytes, mismatches))
        return regions

    async def prepare(self, value: PairEpoch, peer_bitmap: bytes | None, *, has_peer_kept_cache: bool = False) -> None:
        """Durably update the dirty bitmap for a pair change, before its epoch ``value`` is saved as committed.

        For example, a new pair marks all regions dirty, and a resync adds the peer's dirty bits. ``peer_bitmap`` is the
        peer's compressed bitmap, if it sent one. Raises RemoteProtocolError if that is malformed.
        ``has_peer_kept_cache`` is True if the peer has confirmed that it has every write that it acknowledged.
        """
        replica = self._replica
        size_bytes = max(value.size_bytes, replica.record.grown_bytes) or replica.volume.size_bytes
        replica.dirty.resize(size_bytes)
        self._primary.deferral.prepare(value)
        if replica.identity.peer_serial in replica.record.quarantined and value.size_bytes > replica.size_bytes:
            # The volume grows, but the peer may have been rolled back since the added range was made equal.
            await replica.dirty.reset(marked=True)

        # Account for writes that the local disk has lost.
        role = value.role_at(replica.identity.serial)
        is_source = (role is PairRole.P_VOL) == (value.source is Side.P_VOL)
        has_lost_writes = self._settle_lost_writes(value, is_source=is_source)
        if replica.role is PairRole.SMPL or (value.state is PairState.COPY and role is PairRole.P_VOL):
            replica.dirty.set_cache_lost(is_lost=False)  # the peer counts no region as unflushed from now on
        elif has_lost_writes:
            replica.dirty.set_cache_lost(is_lost=True)
        if has_lost_writes and value.state is PairState.COPY and not is_source:
            # The cache may still return the lost data, so the copy must also rewrite regions that compare equal.
            await record_changes.save_lost_writes(replica, (replica.identity.serial,))

        # Set the bits for the kind of change: a new pair, a resync or a split.
        if replica.role is PairRole.SMPL and value.state in (PairState.COPY, PairState.PSUS, PairState.PSUE):
            await replica.dirty.reset(marked=True)  # a new pair needs a full copy
        elif value.state is PairState.COPY:
            are_caches_intact = has_peer_kept_cache and not (has_lost_writes or replica.record.disk_failed)
            keeps_direction = is_source and replica.role is role is PairRole.P_VOL
            await self._mark_for_resync(value, peer_bitmap, size_bytes, are_caches_intact and keeps_direction)
        elif value.state is PairState.PAIR and replica.role is PairRole.SMPL:  # created without an initial copy
            await replica.volume.flush()  # clean regions must be equal on disk, not only in the page cache
            await replica.dirty.reset(marked=False)
        elif value.state is PairState.PSUS and role is PairRole.S_VOL and replica.state is not PairState.PSUS:
            # The P-VOL tracks the uncopied regions. From now on, the S-VOL's bits record only its own writes.
            await replica.dirty.reset(marked=False)
        elif value.state is PairState.PSUS:
            # After a crash, active extents would make the replica count as written since the split.
            await replica.dirty.save_exact()

        # A split S-VOL is exempt, because its bits record only its own writes.
        if value.state is not PairState.PSUS or role is PairRole.P_VOL:
            await self._mark_added_range(value)

    async def _mark_for_resync(
        self, value: PairEpoch, peer_bitmap: bytes | None, size_bytes: int, keeps_unflushed: bool
    ) -> None:
        """Mark the regions to copy. With ``keeps_unflushed``, those that were mirrored but not flushed stay in sync."""
        replica = self._replica
        if not keeps_unflushed:
            replica.dirty.invalidate_unflushed()
        await self._merge(value, peer_bitmap, size_bytes)
        if self._overwrites_doubted(value):
            await replica.dirty.merge(self._list_doubted(size_bytes), is_coarse=not replica.is_quarantined)
            await replica.store.end_doubt()

        # The copy may repair the source's bad blocks from the target only if the target has missed no write.
        is_target_current = keeps_unflushed and _is_s_vol_current(replica)
        replica.copy.unreadable.set_repair_epoch(value.epoch if is_target_current else None)

    async def _mark_added_range(self, value: PairEpoch) -> None:
        """Durably mark the range that one array has added alone as out of sync, if the epoch ``value`` includes it."""
        record = self._replica.record
        start = record.committed.size_bytes
        end = min(record.grown_bytes, value.size_bytes)
        if start < end:
            await self._replica.dirty.merge(DirtyBitmap.from_ranges(self._replica.size_bytes, [(start, end - start)]))

    def _settle_lost_writes(self, value: PairEpoch, *, is_source: bool) -> bool:
        """Return True if the local disk has lost writes, and stop tracking them if the epoch ``value`` resolves that.

        It does if its copy overwrites them, or if an operator has forced this replica to be the source.
        """
        replica = self._replica
        if value.state is not PairState.COPY or (
            is_source and not (value.is_forced and replica.disk_health.has_lost_writes)
        ):
            return replica.disk_health.has_lost_writes
        return replica.disk_health.clear_lost_writes()

    async def _merge(self, value: PairEpoch, peer_bitmap: bytes | None, size_bytes: int) -> None:
        """Durably mark the peer's dirty regions out of sync and, for a repair, the mismatches."""
        added = DirtyBitmap(size_bytes) if peer_bitmap is None else _decompress_bitmap(peer_bitmap[1:], size_bytes)
        for start, end in self._replica.record.mismatches if value.is_repair else ():
            added.set_range(added.regions(start, min(end, size_bytes) - start))
        await self._replica.dirty.merge(added, is_coarse=peer_bitmap is not None and peer_bitmap[:1] == _COARSE)

    def start(self, value: PairEpoch) -> None:
        """Start the copy for the newly applied epoch ``value``, if the replica is a P-VOL in COPY."""
        replica = self._replica
        replica.copy.unreadable.clear()
        share_mismatches(replica)
        if replica.state is PairState.COPY and replica.role is PairRole.P_VOL:
            self.task = create_task(self._copy(value))
            self._tasks.add(self.task)

    def stop(self) -> None:
        """Cancel the background copy, if one is running, because a new pair change is being applied."""
        if self.task is not None:
            self.task.cancel()
            self.task = None

    async def _copy(self, value: PairEpoch) -> None:
        """Run the copy of the epoch ``value`` at the P-VOL and, if it completes, bring both replicas to PAIR."""
        replica = self._replica
        differing = len(replica.dirty)
        copy = CopyTask(replica, self._primary)

        # The merged bitmap is durable here, so let the S-VOL clear its own. Otherwise its bits would be merged again
        # if this copy is interrupted.
        await self._send_state(value.epoch, PairState.COPY)

        try:
            is_complete = await copy.run()
            needs_checkpoint = differing or replica.dirty.has_unflushed or replica.disk_health.has_lost_writes
            if is_complete and needs_checkpoint:
                await self._primary.checkpoint()
        finally:
            summary = copy.progress.summary(replica.copy.throttle.clock())
            left = f"; {len(replica.dirty)} of {differing} regions are still out of sync" if len(replica.dirty) else ""
            marks = EventMarks(is_step=not left)  # a complete copy changes the state of the pair
            log.info("pair %s: copy ended: %s%s", replica.identity.name, summary, left, extra=marks)

        # Report a suspension now. Otherwise the peer would show COPY until a host writes.
        if replica.state is PairState.PSUE:
            await peer_requests.send_suspended(replica)
        if not is_complete:
            return

        # The P-VOL enters PAIR first. The lock excludes pair changes until the S-VOL has followed.
        async with replica.change_lock:
            try:
                if replica.is_in_doubt or not await record_changes.save_copy_done(replica, value.epoch):
                    return
            except VolumeError as error:
                # Without a suspension, the pair would stay in COPY with no copy running.
                await replica.group.suspend(replica, f"cannot save the state 'in sync': {error}")
                return

            await self._drain_visible_writes()
            if replica.state is PairState.PAIR:  # one of those writes may have suspended the pair
                await self._send_state(value.epoch, PairState.PAIR)
        self._on_copy_done()

    async def _drain_visible_writes(self) -> None:
        """Wait for the writes in flight at the end of a copy, before an active/active S-VOL starts to serve reads.

        During the copy, hosts can read a write that the S-VOL still lacks. A later read there would return older data.
        """
        if self._replica.is_failover_mirror:
            await self._replica.host_gate.close()
            self._replica.host_gate.open()

    async def _send_state(self, epoch: int, state: PairState) -> None:
        replica = self._replica
        if replica.peer.pair is None:
            return
        frame = state_frame(replica.peer.pair.ldev, epoch, state, len(replica.dirty))
        try:
            reply = await replica.link.request(frame)
        except LinkDown:
            return  # the link-loss handler suspends the pair
        if reply.flags != Answer.DONE:
            await replica.group.suspend(
                replica, f"{replica.sites.peer} rejected the change to {state.label!r} ({reply.answer_name})"
            )


def _is_s_vol_current(p_vol: Replica) -> bool:
    """Return True if a fault has suspended the pair in PAIR, and neither replica has accepted a write since."""
    record = p_vol.record
    was_mirroring = record.committed.state in MIRRORED_STATES and not record.mismatches
    return was_mirroring and not record.ahead and record.can_hand_over(p_vol.identity.serial)


def _decompress_bitmap(compressed: bytes, size_bytes: int) -> DirtyBitmap:
    try:
        return DirtyBitmap.decompress(compressed, size_bytes)
    except ValueError as error:
        raise RemoteProtocolError(f"cannot decompress the peer's dirty bitmap: {error}", 0) from None
