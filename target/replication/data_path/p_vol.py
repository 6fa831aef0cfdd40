"""The P-VOL's data path: set the dirty bits, write both replicas, then acknowledge the write (¶30). [C]"""

from asyncio import Lock, create_task
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from itertools import groupby
from typing import Any

from storage_model.errors import CheckCondition
from storage_model.pair.digests import SPAN_REGIONS
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.extents import merge_extents
from storage_model.pair.record import MIRRORED_STATES
from storage_model.pair.states import FenceLevel, PairRole, PairState
from storage_model.pair.zeros import split_at_zeros
from storage_model.protocol.copy_frames import DigestFlag
from storage_model.protocol.link_frames import (
    MAX_READ_LENGTH,
    Answer,
    Frame,
    FrameType,
    StateFlag,
    WriteFlag,
)
from storage_model.standards.scsi_sense import AscAscq, SenseKey
from storage_model.volume import Buffer, DirectVolume, MediumFailure, NotReady, VolumeError
from target.replication.data_path.comparison import copy_differences, find_differences, is_comparing
from target.replication.data_path.host_access import check_read, check_unmirrored_write, check_write
from target.replication.data_path.in_doubt_writes import LocalWrites
from target.replication.data_path.write_batch import MAX_BATCH_BYTES, KeptData, WriteBatch, describe_mirror_failure
from target.replication.link.interface import LinkDown
from target.replication.replica.disk_health import DiskStalled
from target.replication.replica.replica import Replica
from target.replication.replica.unreadable import SKIP_BYTES, SourceUnreadable, complete_regions
from target.runtime.background_tasks import BackgroundTasks
from target.runtime.batching import Batcher

# Enum operations are slow in Python 3.11.
_ZEROS, _FUA, _STALE = int(WriteFlag.ZEROS), int(WriteFlag.FUA), int(StateFlag.STALE)
_ATOMIC, _ALLOCATE = int(WriteFlag.ATOMIC), int(WriteFlag.ALLOCATE)

_FETCH_DIGESTS = DigestFlag.RESYNC | DigestFlag.BLOCKS | DigestFlag.UNCACHED
MAX_FLUSH_GROUP_SIZE = 1024
MAX_CONCURRENT_FLUSHES = 4
"""The limit on a pair's FLUSH frames in flight for hosts. With fewer, flushes would queue longer on a long link."""

_PEER_CANNOT_READ = "the block is only on the S-VOL, which has a medium error there"


class PrimaryVolume:
    """Host I/O to a replica while it is the P-VOL."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._direct = replica.volume if isinstance(replica.volume, DirectVolume) else None
        self.local_writes = LocalWrites(replica)
        self._flushes = Batcher(self._flush_group, MAX_FLUSH_GROUP_SIZE, MAX_CONCURRENT_FLUSHES)
        self._checkpoint_lock = Lock()
        self._is_checkpoint_started = False
        self._batch: WriteBatch | None = None
        self._tasks = BackgroundTasks(f"pair {replica.identity.name}")

    async def read(self, offset_bytes: int, length_bytes: int) -> Buffer:
        """Read a byte range of the P-VOL. If the S-VOL has newer data for part of it, copy that data over first.

        The read fails while a role swap is in doubt, because the P-VOL may already have moved to the peer.
        """
        replica = self._replica
        while replica.is_fetching or replica.record.is_role_in_doubt:
            skipped: list[int] = []
            await replica.host_gate.enter()  # a fetch writes the local volume, so it must exclude pair changes
            try:
                if replica.role is not PairRole.P_VOL:
                    raise CheckCondition(SenseKey.ABORTED_COMMAND, AscAscq.NO_ADDITIONAL_SENSE)
                check_read(replica)
                if replica.is_fetching:
                    skipped = await self.fetch(offset_bytes, length_bytes)
            finally:
                replica.host_gate.leave()
            for start in skipped:
                if offset_bytes - SKIP_BYTES < start < offset_bytes + length_bytes:
                    raise MediumFailure(_PEER_CANNOT_READ, offset_bytes=max(start, offset_bytes))
            if not (replica.is_fetching and replica.identity.is_stretched):
                break
            data = await self._read_fetched(offset_bytes, length_bytes, skipped)
            if data is not None:
                return data
        try:
            return await replica.watched_disk.read(offset_bytes, length_bytes)
        except VolumeError as error:
            replica.raise_if_failing_over(error)
            raise

    async def _read_fetched(self, offset_bytes: int, length_bytes: int, skipped: list[int]) -> Buffer | None:
        """Read a byte range that was just copied from the S-VOL, holding the range lock.

        Return None if a failed write has put the range out of sync again; the caller must then fetch it again.
        The regions of the ``skipped`` blocks are always out of sync; there, only the suspension shows a failed write.
        """
        replica = self._replica
        held = await replica.range_lock.acquire_exclusive(offset_bytes, offset_bytes + length_bytes)
        try:
            regions = replica.dirty.bitmap.regions(offset_bytes, length_bytes)
            checked = complete_regions(regions, skipped if replica.state is PairState.COPY else ())
            if replica.is_fetching and any(map(replica.dirty.is_out_of_sync, checked)):
                return None
            return await replica.volume.read(offset_bytes, length_bytes)
        finally:
            replica.range_lock.release(held)

    def submit_writes(
        self, writes: Sequence[tuple[int, Buffer]], done: Callable[[Exception | None], None], *, fua: bool = False
    ) -> bool:
        """Start mirrored writes as part of a batch (``BatchVolume``). The caller must not hold the host write gate.

        Return False if they would have to wait for a pair change, a range lock or a bitmap save.
        """
        replica = self._replica
        if self._direct is None or not self._can_batch:
            return False
        if self._batch is not None and (
            self._batch.has_fua != fua or self._batch.length_bytes + sum([len(d) for _, d in writes]) > MAX_BATCH_BYTES
        ):
            self._send_batch()
        batch = self._batch or WriteBatch(replica, self._direct, self, fua=fua)
        is_peer_idle = not replica.host_gate.in_flight
        if not batch.add(writes, done):
            return False
        is_new, self._batch = self._batch is None, batch
        if is_peer_idle or batch.is_full:
            self._send_batch()
        elif is_new:
            replica.link.call_soon(self._send_batch)
        return True

    def submit_forwarded(
        self, writes: Sequence[tuple[int, Buffer]], kept: KeptData, done: Callable[[Exception | None], None], fua: bool
    ) -> bool:
        """Start writes that the S-VOL's array has forwarded, as a batch of their own. See :meth:`submit_writes`."""
        if self._direct is None or not self._can_batch:
            return False
        batch = WriteBatch(self._replica, self._direct, self, kept, fua=fua)
        if not batch.add(writes, done):
            return False
        batch.send()
        return True

    @property
    def _can_batch(self) -> bool:
        replica = self._replica
        return replica.is_mirror_source and replica.is_stable and not replica.host_gate.close_count

    def _send_batch(self) -> None:
        """Send the batch of mirrored writes that is being collected, if there is one, to the S-VOL's array."""
        batch, self._batch = self._batch, None
        if batch is not None:
            batch.send()

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Run ``work`` in a background task."""
        self._tasks.add(create_task(work))

    async def write(
        self,
        offset_bytes: int,
        length_bytes: int,
        data: Buffer | None,
        *,
        fua: bool,
        atomic: bool = False,
        allocate: bool = False,
        kept: KeptData | None = None,
    ) -> None:
        """Write a byte range of the P-VOL and, while mirroring, of the S-VOL. If ``data`` is None, unmap the range.

        This is the general path, which may wait. The caller holds the host write gate. With ``atomic``, each replica
        gets all of the data or none. ``kept`` is set if the S-VOL's array has forwarded the write. ``allocate`` turns
        an unmap into a write of zeros.
        """
        replica, flags = self._replica, (_FUA if fua else 0) | (_ATOMIC if atomic else 0) | _ALLOCATE * allocate
        if replica.is_fetching:
            await self.fetch(offset_bytes, length_bytes)
        # Serialize overlapping writes, so that both replicas apply them in the same order.
        end = offset_bytes + length_bytes
        held = replica.range_lock.try_acquire_exclusive(
            offset_bytes, end
        ) or await replica.range_lock.acquire_exclusive(offset_bytes, end)
        replica.saving.clean.begin_write()
        try:
            if replica.saving.clean.may_be_set:
                await replica.saving.clean.clear()
            if replica.role is not PairRole.P_VOL:
                raise CheckCondition(
                    SenseKey.ABORTED_COMMAND, AscAscq.NO_ADDITIONAL_SENSE
                )  # the roles were swapped while the write waited, so the host must retry
            check_write(replica)
            if replica.state in MIRRORED_STATES:
                await self._mirror(offset_bytes, length_bytes, data, flags, kept)
            else:
                await self._write_unmirrored(offset_bytes, length_bytes, data, flags)
        except MediumFailure as error:  # of the volume or of the state directory
            replica.raise_if_failing_over(error)
            raise
        finally:
            replica.saving.clean.end_write()
            replica.range_lock.release(held)
        if replica.dirty.needs_checkpoint:
            self.start_checkpoint()

    async def flush(self) -> None:
        """Flush the local volume and, while mirroring, the S-VOL. The caller is inside the host gate.

        Waiting flushes share one FLUSH frame and one local flush (group commit), which start after they all arrived.
        """
        if self._replica.state not in MIRRORED_STATES:
            await self._replica.flush()
            await self._check_local_flush()
        elif not await self._flushes.submit(None):
            await self.check_fence_level()

    async def _check_local_flush(self) -> None:
        """Fail a host's flush of a suspended P-VOL if the local flush cannot make all acknowledged writes durable.

        That is the case if some data is only on the S-VOL, or if fence level DATA requires a flush of the S-VOL too.
        """
        replica = self._replica
        self._check_fetched()
        if (
            replica.state is PairState.PSUE
            and replica.record.committed.effective_fence is FenceLevel.DATA
            and replica.dirty.bitmap
        ):
            await (
                self.check_fence_level()
            )  # dirty regions were acknowledged by both arrays, but the peer may not have flushed them

    async def checkpoint(self) -> bool:
        """Flush both replicas, then clear the dirty bits of the regions that are now durably equal on both.

        A failed flush suspends the pair or starts its tiebreak. Return False in that case.
        """
        replica = self._replica
        async with self._checkpoint_lock:
            clock = replica.copy.throttle.clock
            started_at, is_flushed = clock(), False
            replica.dirty.begin_checkpoint()
            try:
                with suppress(VolumeError):  # the failed flush has already suspended the pair
                    is_flushed = await self._flush_both()
            finally:
                replica.dirty.end_checkpoint(is_flushed=is_flushed, seconds=clock() - started_at)
            return is_flushed

    def start_checkpoint(self) -> None:
        """Start a checkpoint in the background, unless one is running or the pair's state does not allow one."""
        if not self._is_checkpoint_started and self._can_checkpoint:
            self._is_checkpoint_started = True
            self.spawn(self._run_started_checkpoint())

    async def _run_started_checkpoint(self) -> None:
        try:
            await self.checkpoint_if_possible()
        finally:
            self._is_checkpoint_started = False

    async def checkpoint_if_possible(self) -> None:
        """Run a checkpoint inside the host gate, unless one is running or the pair's state does not allow one."""
        if self._can_checkpoint:
            self._replica.host_gate.enter_nowait()
            try:
                await self.checkpoint()
            finally:
                self._replica.host_gate.leave()

    @property
    def _can_checkpoint(self) -> bool:
        """True for a connected P-VOL in PAIR. The copy task and pair changes run their own checkpoints."""
        replica = self._replica
        return (
            replica.state is PairState.PAIR
            and replica.is_mirror_source
            and replica.is_connected
            and replica.is_stable
            and not (replica.host_gate.close_count or self._checkpoint_lock.locked())
        )

    async def _flush_group(self, group: Sequence[None]) -> list[bool]:
        return [await self._flush_both()] * len(group)

    async def _flush_both(self) -> bool:
        """Flush both replicas. If the peer's flush fails, suspend the pair and return False. Raises VolumeError."""
        replica = self._replica
        pending_reply = replica.link.request(self._replica.make_frame(FrameType.FLUSH))
        await replica.flush()
        try:
            reply = await pending_reply
            if reply.flags == Answer.DONE:
                return True
            reason = f"{replica.sites.peer} failed a flush ({reply.answer_name})"
        except LinkDown as error:
            reason = str(error)
        await replica.suspend(reason)
        return False

    async def _mirror(
        self, offset_bytes: int, length_bytes: int, data: Buffer | None, flags: int, kept: KeptData | None
    ) -> None:
        """Record the write intent of a byte range, and write it to both replicas. The caller holds the range lock.

        Unlike a ``WriteBatch``, this may wait, and also mirrors unmaps, atomic writes and writes that must not repeat.
        """
        replica = self._replica
        regions = replica.dirty.bitmap.regions(offset_bytes, length_bytes)
        if not replica.dirty.try_begin_write(regions):
            await replica.dirty.begin_write(regions)
        replica.dirty.count_written(0 if data is None and not flags & _ALLOCATE else length_bytes)
        # While fetching, a dirty bit means that the S-VOL has the valid data, whichever array fails. The S-VOL must
        # therefore write with FUA. The P-VOL need not, because any data that it loses is fetched again.
        peer_flags = flags | (_FUA if replica.is_fetching else 0) | (_ZEROS if data is None else 0)
        once = self.local_writes.by_offset.get(offset_bytes)
        frame = self._replica.make_frame(
            FrameType.WRITE, offset_bytes, length_bytes, peer_flags, b"" if data is None else data
        )
        # Send in parallel with the local write, unless the peer may rely on the P-VOL having the data.
        is_local_first = replica.identity.uses_leases or once is not None or kept is not None
        pending_reply = None if is_local_first else replica.link.request(frame)
        try:
            await self._write_local(offset_bytes, length_bytes, data, flags)
        except BaseException as error:
            replica.dirty.end_write(regions, equal=False)
            if once is not None and isinstance(error, DiskStalled):
                once.may_be_applied = True
            if isinstance(error, VolumeError):
                await replica.handle_disk_error(error)
                replica.raise_if_failing_over(error)
            raise
        if once is not None:
            once.may_be_applied = True
            frame.flags |= WriteFlag.FORWARDED if once.is_forwarded else 0
        if kept is not None and (reference := kept()):
            frame = replica.make_frame(FrameType.FORWARDED, flags=peer_flags, payload=reference)
        pending_reply = replica.link.request(frame) if pending_reply is None else pending_reply
        await self._wait_for_ack(pending_reply, regions, is_unmap=data is None)

    async def _wait_for_ack(self, pending_reply: Awaitable[Frame], regions: range, *, is_unmap: bool) -> None:
        """Wait for the peer to acknowledge a mirrored write that the P-VOL has already applied.

        If the peer fails the write or the link is lost, mark ``regions`` out of sync and suspend the pair. The write
        then fails if the P-VOL may not acknowledge it alone.
        """
        replica = self._replica
        fault = "a mirrored write was aborted before it was acknowledged"
        try:
            reply = await pending_reply
            if fault := describe_mirror_failure(reply, replica.sites):
                replica.peer.note_rejection(reply)
            elif is_unmap:
                replica.peer.note_unmapped(reply)
        except LinkDown as error:
            fault = describe_mirror_failure(error, replica.sites)
        finally:
            replica.dirty.end_write(regions, equal=not fault)
        if fault:
            await replica.suspend(fault)
            await self.admit_unmirrored_write()

    async def _write_unmirrored(self, offset_bytes: int, length_bytes: int, data: Buffer | None, flags: int) -> None:
        replica = self._replica
        if replica.state is PairState.PSUE:
            await self.admit_unmirrored_write()
        elif replica.state is PairState.PSUS:
            await self._mark_peer_stale()
        await replica.dirty.mark_out_of_sync(replica.dirty.bitmap.regions(offset_bytes, length_bytes))
        await self._write_local(offset_bytes, length_bytes, data, flags)

    async def admit_unmirrored_write(self) -> None:
        """Raise an exception unless a write that only the P-VOL has may be acknowledged.

        Before the first such write, record that the P-VOL is ahead, and notify the peer, if connected, that it is
        stale.
        """
        await self.check_fence_level()
        await self._mark_peer_stale()

    async def _mark_peer_stale(self) -> None:
        replica = self._replica
        if replica.identity.serial in replica.record.ahead:
            return
        await replica.save_ahead(replica.identity.serial)
        await replica.send_suspended(_STALE)

    async def _write_local(self, offset_bytes: int, length_bytes: int, data: Buffer | None, flags: int) -> None:
        if flags & _ALLOCATE:
            await self._replica.watched_disk.write_zeros(offset_bytes, length_bytes)
        elif data is None:
            await self._replica.watched_disk.unmap(offset_bytes, length_bytes)
        elif flags & _ATOMIC:
            await self._replica.watched_disk.write_atomic(offset_bytes, data)
        else:
            await self._replica.watched_disk.write(offset_bytes, data, fua=flags & _FUA != 0)

    async def check_fence_level(self) -> None:
        """Wait for any tiebreak, then raise an exception if the fence level or the peer's takeover blocks writes."""
        replica = self._replica
        if not replica.is_joining:
            await replica.group.wait_for_tiebreak(inside=True)
        is_status = replica.record.committed.effective_fence is FenceLevel.STATUS
        if is_status and not (replica.is_fetching or replica.peer.is_suspended) and await replica.send_suspended():
            replica.peer.note_state(PairState.PSUE)
        check_unmirrored_write(replica)

    def _check_fetched(self) -> None:
        """Raise NotReady if a copy from the S-VOL to the P-VOL is unfinished, so that the P-VOL lacks data."""
        if self._replica.is_fetching:
            raise NotReady("the copy to the P-VOL was interrupted; resync the pair first")

    async def fetch(self, offset_bytes: int, length_bytes: int) -> list[int]:
        """Copy the out-of-sync regions of a byte range from the S-VOL to the P-VOL, during a resync in that direction.

        Return the offsets of the blocks that the S-VOL cannot read. Their regions stay out of sync, so each access
        fetches them again. Raises NotReady if the S-VOL is unavailable.
        """
        dirty = self._replica.dirty
        regions = dirty.bitmap.regions(offset_bytes, length_bytes)
        first = dirty.next_out_of_sync(regions.start, regions.stop)
        skipped: list[int] = []
        while first is not None:
            run = dirty.next_out_of_sync_run(first, regions.stop - first)
            skipped += await self._fetch_regions(run)
            first = dirty.next_out_of_sync(run.stop, regions.stop)
        return skipped

    async def _fetch_regions(self, run: range) -> list[int]:
        """Copy the adjacent regions ``run`` from the S-VOL to the P-VOL, holding the range lock.

        Regions that another task has already copied are left alone. Return the offsets of the unreadable blocks.
        """
        replica, dirty = self._replica, self._replica.dirty
        held = await replica.range_lock.acquire_exclusive(run.start * REGION_BYTES, run.stop * REGION_BYTES)
        try:
            missing = [region for region in run if dirty.is_out_of_sync(region)]
            if is_comparing(replica):
                return await self._fetch_differences(missing)
            skipped: list[int] = []
            # A region in between is in sync and may be newer here.
            for start, end in merge_extents((each * REGION_BYTES, (each + 1) * REGION_BYTES) for each in missing):
                for at in range(start, end, MAX_READ_LENGTH):
                    length = min(at + MAX_READ_LENGTH, end, replica.size_bytes) - at
                    skipped += await replica.copy.unreadable.copy_readable(at, length, self.fetch_bytes)
            for region in complete_regions(missing, skipped):
                dirty.on_copied(range(region, region + 1))
                replica.copy.count_fetched(regions=1)
            return skipped
        finally:
            replica.range_lock.release(held)

    async def _fetch_differences(self, regions: Sequence[int]) -> list[int]:
        """Compare the locked ``regions``, and fetch the blocks that differ. Return the offsets of unreadable blocks."""
        replica, skipped = self._replica, list[int]()
        for _, group in groupby(regions, lambda region: region // SPAN_REGIONS):
            span = list(group)
            try:
                blocks = await find_differences(replica, span, _FETCH_DIGESTS)
            except LinkDown as error:
                await replica.suspend(str(error))
                raise NotReady(f"the region is only on the S-VOL, which is unreachable: {error}") from None
            skipped += await copy_differences(replica, span, blocks, self.fetch_bytes)
        return skipped

    async def fetch_bytes(self, start: int, length: int) -> None:
        """Copy a byte range from the S-VOL. The caller holds the range lock. Raises SourceUnreadable or VolumeError."""
        replica = self._replica
        if replica.state is PairState.PSUE:
            raise NotReady("the region is only on the S-VOL, and the pair is suspended")
        try:
            reply = await replica.link.request(self._replica.make_frame(FrameType.READ, start, length, WriteFlag.ZEROS))
        except LinkDown as error:
            await replica.suspend(str(error))
            raise NotReady(f"the region is only on the S-VOL, which is unreachable: {error}") from None
        if reply.flags == Answer.UNREADABLE:
            raise SourceUnreadable(_PEER_CANNOT_READ)
        runs, data = split_at_zeros(reply.zero_mask, length), memoryview(reply.payload)
        if reply.flags != Answer.DONE or len(data) != sum(len(run) for run, is_zero in runs if not is_zero):
            await replica.suspend(f"{replica.sites.peer} failed a read ({reply.answer_name})")
            raise NotReady(f"the region is only on the S-VOL, and {replica.sites.peer} cannot read it")
        replica.copy.count_fetched(length_bytes=len(data))
        for run, is_zero in runs:
            if is_zero:
                await replica.volume.unmap(start + run.start, len(run))
            else:
                await replica.volume.write(start + run.start, data[: len(run)])
                data = data[len(run) :]
