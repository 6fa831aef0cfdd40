"""The background copy that brings the replicas in sync while hosts keep running. [C]

The P-VOL's array always drives the copy. Depending on the epoch's source, it either sends the out-of-sync regions to
the S-VOL or fetches them from it. Dirty bits are cleared as the copy proceeds, so an interrupted copy can resume.

The target disk is flushed repeatedly in parallel with the copy, which keeps it busy and keeps each flush short. About
once a second, the flush is a checkpoint: it also flushes the source, then clears the dirty bits and saves the bitmap.
Both disks must be flushed, or a power loss could remove data from the P-VOL that is durable on the S-VOL.

While the hosts of either array are busy, each chunk and each comparison first waits for the array's ``Pacer``.

Long holes that both replicas have are skipped first, without any write. Other holes, and regions that read as zeros,
are sent without their data and deallocated at the target. The data and the holes of a chunk are sent concurrently, so
a fragmented volume takes no more round trips than a dense one.

After a crash, most out-of-sync regions are equal, so they are compared by checksum (``comparison``) in two stages: a
digest for each region, and then for each block of the regions that differ. Only the differing blocks are copied. Each
stage holds the range lock from its first read until it has counted the regions as in sync (I8).

A block that the source cannot read is rewritten from the target if that is known to have every acknowledged write.
Otherwise it is skipped (``unreadable``), and further passes retry it.
"""

import logging
from asyncio import Event, TaskGroup, wait
from bisect import bisect_left
from collections.abc import Awaitable, Callable
from functools import partial

from storage_model.event_marks import STEP
from storage_model.pair.digests import BLOCK_BYTES, DIGEST_BYTES, SPAN_REGIONS
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.states import PairState
from storage_model.pair.timeouts import UNREADABLE_MAX_BACKOFF_SECONDS, UNREADABLE_POLL_SECONDS
from storage_model.protocol.copy_frames import DigestFlag
from storage_model.protocol.link_frames import FrameType, WriteFlag
from storage_model.volume import MediumFailure, VolumeError
from target.replication.data_path.comparison import (
    copy_differences,
    find_differences,
    is_comparing,
    mark_in_sync,
    should_compare,
)
from target.replication.data_path.copy_report import send_report
from target.replication.data_path.holes import find_common_holes, find_holes, is_hole, request_done, send_sparse
from target.replication.data_path.p_vol import PrimaryVolume
from target.replication.link.interface import LinkDown
from target.replication.link.scheduler import Traffic
from target.replication.replica import local_disk
from target.replication.replica.replica import Replica
from target.replication.replica.throttle import CopyWindow
from target.replication.replica.unreadable import SKIP_BYTES, SourceUnreadable, complete_regions
from target.replication.resync.chunks import Chunk
from target.runtime.background_tasks import gather_all
from target.runtime.pacer import RESYNC_WEIGHT, PacedJob
from target.snapshots.snapshot_volume import has_snapshots

log = logging.getLogger("pairvol.pair")


CHUNK_REGIONS = 16
"""The maximum number of regions with data in a chunk (1 MiB). A host write waits for at most one such chunk."""
MAX_SCAN_REGIONS = 256
"""The maximum number of adjacent regions that are checked for holes together (16 MiB). A hole takes one frame."""
_RUNS_PER_TURN = 256
_HOLES_IN_FLIGHT = 16
"""The number of long holes that are looked up at the peer concurrently."""
FLUSH_REGIONS = 1024
"""The number of copied regions (64 MiB) that triggers a flush of the target, once the previous flush has ended."""
MAX_UNFLUSHED_REGIONS = 4096
"""The maximum number of regions (256 MiB) that are copied while a flush of the target disk is running.

The copy then pauses, so that the next flush is short enough not to exceed the link's request timeout.
"""
CHECKPOINT_SECONDS = 1.0
"""The minimum interval between checkpoints, and so roughly the amount of copying that is repeated after a crash.

A shorter copy has only its final checkpoint.
"""
MAX_CHUNKS_IN_FLIGHT = 4
"""The maximum number of concurrent chunks. With their copies in the link's buffers, they take about 8 MiB."""
CHUNK_SECONDS = 0.1
"""The time that one chunk may take at the rate limit.

Chunks are kept this small so that host writes do not queue for long behind them on a slow link.
"""
MAX_COMPARISONS_IN_FLIGHT = 8
"""The maximum number of spans that are compared concurrently, which hides the link's latency."""
COMPARISON_SECONDS = 0.25
"""The time that the comparisons in flight should take. On a slow disk they get smaller, because host writes wait."""


class CopyTask:
    """An initial copy or resync, which copies every out-of-sync region from one replica to the other."""

    def __init__(self, replica: Replica, primary: PrimaryVolume) -> None:
        self._replica = replica
        self._primary = primary
        self._next_region = 0
        self._filled_holes: list[range] = []  # a host has written to them since their scan, so they need another
        self._pacing = PacedJob(
            replica.copy.pacer,
            weight=RESYNC_WEIGHT,
            get_round_trip=replica.link.scheduler.get_round_trip,
            has_busy_peer=self._has_busy_peer,
            is_urgent=self._is_urgent,
            get_priority=lambda: replica.unit.get_tuning().copy_priority,
        )

        self._unflushed = 0  # data regions copied since the last flush began
        self._flush_due = Event()
        self._below_flush_limit = Event()  # set below MAX_UNFLUSHED_REGIONS, or when the flush loop has ended
        self._below_flush_limit.set()
        self._is_done = False
        self._has_skipped = False

        self._window = CopyWindow(MAX_CHUNKS_IN_FLIGHT, CHUNK_REGIONS)
        self._comparison_window = CopyWindow(MAX_COMPARISONS_IN_FLIGHT, SPAN_REGIONS, COMPARISON_SECONDS)
        self._differing_per_chunk = 1  # the number of differing regions whose blocks are expected to fit in a chunk
        self.progress = replica.copy.begin_copy(len(replica.dirty), replica.record.committed.epoch)
        self._checkpoint_at = self.progress.started_at + CHECKPOINT_SECONDS

    async def run(self) -> bool:
        """Copy all out-of-sync regions. Return True if none is left and the pair is still in COPY."""
        replica = self._replica

        if should_compare(replica):
            await self._begin_comparison()
        try:
            await self._skip_common_holes()
        except (LinkDown, VolumeError) as error:
            await replica.group.suspend(replica, f"the copy failed: {error}")

        await self._run_pass()
        self._primary.deferral.stop()  # a region with an unreadable block can stay out of sync for days

        # Retry the blocks that the source could not read, with exponential backoff.
        delay = UNREADABLE_POLL_SECONDS
        while self._has_skipped and self._is_unfinished:
            await self._flush(is_checkpoint=True)
            await self._wait_for_retry(delay)
            delay = min(2 * delay, UNREADABLE_MAX_BACKOFF_SECONDS)
            await self._run_pass()
        return replica.state is PairState.COPY and not len(replica.dirty)

    async def _begin_comparison(self) -> None:
        """Flush the target, whose cache may hold untracked writes of a killed process, and then allow comparing."""
        replica = self._replica
        log.info(
            "pair %s: comparing %d dirty regions by checksum; only differing blocks are copied",
            replica.identity.name,
            len(replica.dirty),
            extra=STEP,
        )
        epoch = replica.record.committed.epoch
        await self._flush()
        replica.copy.set_comparison_epoch(epoch)

    @property
    def _is_unfinished(self) -> bool:
        return self._replica.state is PairState.COPY and len(self._replica.dirty) > 0

    async def _wait_for_retry(self, seconds: float) -> None:
        """Wait for ``seconds``, or until a host has written a region that has unreadable blocks."""
        dirty = self._replica.dirty
        while seconds > 0 and self._is_unfinished:
            await self._replica.copy.throttle.sleep(UNREADABLE_POLL_SECONDS)
            seconds = 0 if dirty.take_rewritten() else seconds - UNREADABLE_POLL_SECONDS
            if dirty.needs_checkpoint:
                await self._flush(is_checkpoint=True)

    async def _skip_common_holes(self) -> None:
        """Count the long out-of-sync ranges that are holes on both replicas as copied. Raises LinkDown, VolumeError."""
        replica = self._replica
        run = range(0)
        turns = 0
        while replica.state is PairState.COPY and (run := replica.dirty.next_out_of_sync_run(run.stop)):
            turns += 1
            if not turns % _RUNS_PER_TURN:
                await replica.copy.throttle.sleep(0)  # scattered writes leave millions of short runs

            position, length = self._byte_range(run)
            end = position + length
            while end - position > MAX_SCAN_REGIONS * REGION_BYTES and replica.state is PairState.COPY:
                holes, position = await find_holes(replica.volume, position, end)
                long_holes = [(low, high) for low, high in holes if high - low > MAX_SCAN_REGIONS * REGION_BYTES]
                for first in range(0, len(long_holes), _HOLES_IN_FLIGHT):
                    await gather_all(self._skip_hole(*hole) for hole in long_holes[first : first + _HOLES_IN_FLIGHT])

    async def _skip_hole(self, start: int, end: int) -> None:
        """Count those regions of a local hole as copied that are holes at the peer too."""
        replica = self._replica
        # Each search covers part of the range and advances `start`. A short remainder is left to the normal copy.
        while end - start > MAX_SCAN_REGIONS * REGION_BYTES:
            await replica.host_gate.enter()
            try:
                if replica.state is not PairState.COPY:
                    return

                # Search again under the lock, because a host may have written since the caller's search (I8).
                held = await replica.range_lock.acquire(start, end - start)
                try:
                    holes, start = await find_common_holes(replica, replica.volume, start, end)
                    for low, high in holes:
                        whole_regions = range(-(-low // REGION_BYTES), high // REGION_BYTES)
                        self._on_hole_skipped(whole_regions)
                finally:
                    replica.range_lock.release(held)
            finally:
                replica.host_gate.leave()

    def _on_hole_skipped(self, regions: range) -> None:
        dirty = self._replica.dirty
        before = len(self._replica.dirty)
        dirty.on_copied(regions)
        skipped = before - len(dirty)
        self.progress.copied_regions += skipped
        self.progress.hole_regions += skipped
        self.progress.skipped_regions += skipped

    async def _run_pass(self) -> None:
        """Go once through all out-of-sync regions with parallel workers, while another task flushes the target."""
        self._next_region = 0
        self._is_done = self._has_skipped = False
        async with TaskGroup() as group:
            flushes = group.create_task(self._flush_loop())
            if is_comparing(self._replica):
                await wait([group.create_task(self._compare_loop()) for _ in range(MAX_COMPARISONS_IN_FLIGHT)])
            await wait([group.create_task(self._copy_loop()) for _ in range(MAX_CHUNKS_IN_FLIGHT)])

            self._is_done = True
            self._flush_due.set()
            await flushes

    async def _copy_loop(self) -> None:
        replica = self._replica
        while replica.state is PairState.COPY:
            run = self._take_dirty_range()
            if not run:
                return

            await self._copy_range(Chunk(run, run) if replica.is_fetching else await self._find_data(run))

    async def _compare_loop(self) -> None:
        """Run one worker of the comparison by checksum, until no span is left or the comparison is stopped."""
        replica = self._replica
        while is_comparing(replica):
            # Stage 1: one digest per region finds the equal regions.
            await self._comparison_window.acquire()
            try:
                regions = self._take_dirty_regions()
                if not regions:
                    return
                await replica.copy.wait_for_throttle(len(regions) * DIGEST_BYTES)
                with await self._pacing.begin_step(len(regions) * REGION_BYTES):
                    await self._run_locked(regions, self._skip_equal)
            finally:
                self._comparison_window.release()

            # Stage 2: one digest per block finds the blocks of the other regions that must be copied.
            while replica.state is PairState.COPY and (regions := list(filter(replica.dirty.is_out_of_sync, regions))):
                regions = await self._copy_differing(regions)

    def _take_dirty_regions(self) -> list[int]:
        """Return the next out-of-sync regions to compare. They are in one span, but need not be adjacent."""
        dirty = self._replica.dirty
        first = dirty.next_out_of_sync(self._next_region)
        if first is None:
            self._next_region = dirty.bitmap.region_count
            return []
        rest_of_span = range(first, first - first % SPAN_REGIONS + SPAN_REGIONS)
        regions = list(filter(dirty.is_out_of_sync, rest_of_span))[: self._comparison_window.chunk_regions]
        self._next_region = regions[-1] + 1
        return regions

    async def _run_locked[T](self, regions: list[int], step: Callable[[list[int]], Awaitable[T]]) -> T | None:
        """Lock ``regions``, and run ``step`` on those that are still out of sync. Suspend the pair on an error.

        Return the result of ``step``, or None if it has failed or was not needed.
        """
        replica = self._replica
        await replica.host_gate.enter()
        try:
            region_count = regions[-1] + 1 - regions[0]
            held = await replica.range_lock.acquire(regions[0] * REGION_BYTES, region_count * REGION_BYTES)
            try:
                regions = list(filter(replica.dirty.is_out_of_sync, regions))  # a host may have fetched some
                return await step(regions) if regions and replica.state is PairState.COPY else None
            finally:
                replica.range_lock.release(held)
        except (LinkDown, VolumeError) as error:
            await replica.group.suspend(replica, f"the copy failed: {error}")
            return None
        finally:
            replica.host_gate.leave()
            if replica.copy.throttle.clock() >= self._checkpoint_at:
                self._flush_due.set()

    async def _skip_equal(self, regions: list[int]) -> None:
        """Count those of the locked ``regions`` as in sync whose digests are equal."""
        replica = self._replica
        window = self._comparison_window
        clock = self._replica.copy.throttle.clock
        in_flight = window.on_sent(len(regions))
        started_at = clock()
        try:
            differing = set(await find_differences(replica, regions, DigestFlag.RESYNC | DigestFlag.UNCACHED))
        finally:
            window.on_acked(len(regions), in_flight, clock() - started_at)
        equal = [region for region in regions if region * REGION_BYTES not in differing]
        mark_in_sync(replica, equal)
        self.progress.speed.add(len(equal) * REGION_BYTES, clock())

    async def _copy_differing(self, regions: list[int]) -> list[int]:
        """Copy the differing blocks of as many ``regions`` as fit in one chunk. Return the remaining regions."""
        replica = self._replica
        await self._window.acquire()
        try:
            if replica.state is PairState.COPY:  # otherwise the flush loop may have ended
                await self._below_flush_limit.wait()

            batch = regions[: self._differing_per_chunk]
            step = await self._pacing.begin_step(len(batch) * REGION_BYTES, round_trips=2)  # digests, then data
            with step, replica.link.scheduler.transfer(replica.identity.name, Traffic.COPY) as transfer:
                # Limit the data to the current chunk size. Outgoing data must also fit the link's send window.
                limit = len(self._next_chunk(range(len(batch)))) * REGION_BYTES
                if not replica.is_fetching:
                    limit = await transfer.admit(limit, is_divisible=True)
                result = await self._run_locked(batch, partial(self._transfer_blocks, limit))

            # There is no result if the batch has failed or no longer needs a copy. Skip the whole batch then.
            last, link_bytes = result or (batch[-1], 0)
            await replica.copy.wait_for_throttle(link_bytes)  # the amount is known only after the comparison
            return regions[regions.index(last) + 1 :]
        finally:
            self._window.release()

    async def _transfer_blocks(self, limit_bytes: int, regions: list[int]) -> tuple[int, int]:
        """Compare the locked ``regions`` by blocks, and copy the differences of as many as fit in ``limit_bytes``.

        Return the last of those regions, and the number of bytes of digests and data.
        """
        replica = self._replica
        clock = self._replica.copy.throttle.clock
        blocks = await find_differences(replica, regions, DigestFlag.RESYNC | DigestFlag.BLOCKS)
        digest_bytes = len(regions) * REGION_BYTES // BLOCK_BYTES * DIGEST_BYTES

        # Keep the whole regions whose differences fit, and size the next batch by that result.
        max_blocks = limit_bytes // BLOCK_BYTES
        if len(blocks) > max_blocks:
            stop = blocks[max_blocks] // REGION_BYTES
            regions = regions[: regions.index(stop)]
            blocks = blocks[: bisect_left(blocks, stop * REGION_BYTES)]
            self._differing_per_chunk = len(regions)
        elif len(regions) >= self._differing_per_chunk:
            self._differing_per_chunk = min(2 * len(regions), SPAN_REGIONS)

        data_regions = -(-len(blocks) * BLOCK_BYTES // REGION_BYTES)
        in_flight = self._window.on_sent(data_regions)
        started_at = clock()
        try:
            copy = self._primary.fetch_bytes if replica.is_fetching else self._send
            unreadable = await copy_differences(replica, regions, blocks, copy)
            if unreadable:
                self._has_skipped = True
        finally:
            self._window.on_acked(data_regions, in_flight, clock() - started_at)

        self._count_unflushed(data_regions)
        self.progress.speed.add(len(regions) * REGION_BYTES, clock())
        return regions[-1], digest_bytes + len(blocks) * BLOCK_BYTES

    async def _flush_loop(self) -> None:
        """Flush the copy's target disk whenever enough data or time has accumulated, in parallel with the copy."""
        replica = self._replica
        while True:
            await self._flush_due.wait()
            self._flush_due.clear()
            if not self._is_done and replica.state is PairState.COPY:
                self._unflushed = 0
                await self._flush()
            self._below_flush_limit.set()
            if self._is_done or replica.state is not PairState.COPY:
                return

    async def _flush(self, *, is_checkpoint: bool = False) -> None:
        """Flush the copy's target, or run a checkpoint if one is due. An error suspends the pair.

        A checkpoint flushes both replicas and saves the bitmap, so that the copy resumes from there after a crash.
        """
        replica = self._replica
        await replica.host_gate.enter()
        try:
            if replica.state is not PairState.COPY:
                return

            now = replica.copy.throttle.clock()
            if is_checkpoint or now >= self._checkpoint_at:
                self._checkpoint_at = now + CHECKPOINT_SECONDS
                send_report(replica)
                await self._primary.checkpoint()
                await replica.dirty.save()
            elif replica.is_fetching:
                await local_disk.flush(replica)
            else:
                await request_done(replica, replica.make_frame(FrameType.FLUSH))
        except (LinkDown, VolumeError) as error:
            await replica.group.suspend(replica, f"the copy failed: {error}")
        finally:
            replica.host_gate.leave()

    def _has_busy_peer(self) -> bool:
        report = self._replica.peer.find_report(self._replica.record.committed.epoch)
        return report is not None and report.has_busy_hosts

    def _is_urgent(self) -> bool:
        """Return True if host commands wait for the regions that the copy fetches, or if the copy only has to end."""
        return self._replica.is_fetching or self._replica.state is not PairState.COPY

    def _count_unflushed(self, regions: int) -> None:
        self._unflushed += regions
        if self._unflushed >= MAX_UNFLUSHED_REGIONS:
            self._below_flush_limit.clear()
        if self._unflushed >= min(FLUSH_REGIONS, MAX_UNFLUSHED_REGIONS):
            self._flush_due.set()

    def _take_dirty_range(self) -> range:
        if self._filled_holes:
            return self._filled_holes.pop()
        run = self._replica.dirty.next_out_of_sync_run(self._next_region, MAX_SCAN_REGIONS)
        self._next_region = max(self._next_region, run.stop)
        return run

    def _next_chunk(self, run: range) -> range:
        """Return the first regions of the range ``run``, as many as should be copied in one chunk.

        The chunk is smaller while the peer acknowledges slowly, or under a low rate limit.
        """
        step = self._window.chunk_regions
        rate = self._replica.copy.throttle.bytes_per_second
        if rate:
            regions_at_rate = int(rate * CHUNK_SECONDS) // REGION_BYTES
            step = max(1, min(step, regions_at_rate))
        return run[:step]

    async def _find_data(self, run: range) -> Chunk:
        """Return the region range ``run`` with its allocated regions, so that holes are sent without data.

        A host may write to a hole before it is sent, so check it again then.
        """
        replica = self._replica
        try:
            start, length = self._byte_range(run)
            extents = await replica.volume.block_status(start, length)
        except VolumeError as error:
            await replica.group.suspend(replica, f"the copy failed: {error}")
            return Chunk(range(0), ())

        known = sum(extent.length_bytes for extent in extents)  # treat the unreported remainder as data
        mapped = set(replica.dirty.bitmap.regions(start + known, length - known))
        for extent in extents:
            if extent.is_mapped:
                mapped.update(replica.dirty.bitmap.regions(extent.offset_bytes, extent.length_bytes))
        return Chunk(run, [region for region in run if region in mapped])

    async def _copy_range(self, rest: Chunk) -> None:
        """Copy ``rest`` in smaller chunks, as the window, the rate limit and the pacer allow."""
        replica = self._replica
        while rest.regions:
            await self._window.acquire()
            try:
                chunk, rest = rest.split(len(self._next_chunk(rest.regions)))

                if chunk.data:  # wait outside the gate, so that pair changes are not blocked
                    await replica.copy.wait_for_throttle(len(chunk.data) * REGION_BYTES)
                    if replica.state is PairState.COPY:  # otherwise the flush loop may have ended
                        await self._below_flush_limit.wait()

                with await self._pacing.begin_step(len(chunk.regions) * REGION_BYTES):
                    if not await self._copy_when_admitted(chunk):
                        return
            finally:
                self._window.release()

    async def _copy_when_admitted(self, chunk: Chunk) -> bool:
        """Copy a chunk in the parts that the link scheduler admits. Return False if the pair has left COPY."""
        replica = self._replica
        if not chunk.data or replica.is_fetching:  # no data is sent in this direction
            return await self._copy_chunk(chunk)
        with replica.link.scheduler.transfer(replica.identity.name, Traffic.COPY) as transfer:
            while chunk.regions:
                admitted_bytes = await transfer.admit(len(chunk.data) * REGION_BYTES, is_divisible=True)
                part, chunk = chunk.split(admitted_bytes // REGION_BYTES)
                if not await self._copy_chunk(part):
                    return False
        return True

    async def _copy_chunk(self, chunk: Chunk) -> bool:
        """Copy one chunk, and suspend the pair on an error. Return False if the pair had already left COPY."""
        replica = self._replica
        await replica.host_gate.enter()
        try:
            if replica.state is not PairState.COPY:
                return False

            # The window sizes later chunks by the time that this one takes.
            started_at = replica.copy.throttle.clock()
            in_flight = self._window.on_sent(len(chunk.data))
            try:
                transfers = [self._transfer(piece, hole=hole) for piece, hole in chunk.list_pieces()]
                await (transfers[0] if len(transfers) == 1 else gather_all(transfers))
            finally:
                self._window.on_acked(len(chunk.data), in_flight, replica.copy.throttle.clock() - started_at)

            if replica.copy.throttle.clock() >= self._checkpoint_at:
                self._flush_due.set()
        except (LinkDown, VolumeError) as error:
            # Do not cancel the other workers, because one could leave the gate with its write still in flight.
            await replica.group.suspend(replica, f"the copy failed: {error}")
        finally:
            replica.host_gate.leave()
        return True

    async def _transfer(self, piece: range, *, hole: bool) -> None:
        """Copy one piece of a chunk to the target, and count its regions as in sync unless a block is unreadable.

        ``hole`` is True if an earlier scan found them unallocated. The caller is inside the host gate.
        """
        replica = self._replica
        start, length = self._byte_range(piece)
        if replica.is_fetching:  # the P-VOL is the target
            unreadable = await self._primary.fetch(start, length)
            if unreadable:
                self._has_skipped = True
            self.progress.speed.add(length, replica.copy.throttle.clock())
            self._count_unflushed(len(piece))
            return

        # Hold the lock until the regions count as copied, so that no host write falls in between (I8).
        skipped: list[int] = []
        held = await replica.range_lock.acquire(start, length)
        try:
            if not hole:
                skipped = await replica.copy.unreadable.copy_readable(start, length, self._send)
                self._count_unflushed(len(piece))
            elif await is_hole(replica.volume, start, length):
                await request_done(replica, replica.make_frame(FrameType.WRITE, start, length, WriteFlag.ZEROS))
                replica.copy.unreadable.forget(start, start + length)
                self.progress.hole_regions += len(piece)
            else:  # the new data has passed neither the rate limit nor the link's scheduler
                self._filled_holes.append(piece)
                return

            copied = [piece]
            if skipped:
                self._has_skipped = True
                copied = [range(region, region + 1) for region in complete_regions(piece, skipped)]
            for done in copied:
                replica.dirty.on_copied(done)
                self.progress.copied_regions += len(done)
            self.progress.speed.add(length, replica.copy.throttle.clock())
        finally:
            replica.range_lock.release(held)

    def _byte_range(self, regions: range) -> tuple[int, int]:
        start = regions.start * REGION_BYTES
        return start, min(regions.stop * REGION_BYTES, self._replica.size_bytes) - start

    async def _send(self, start: int, length: int) -> None:
        """Send a locked byte range of the P-VOL to the S-VOL, or repair a single bad block from the S-VOL."""
        try:
            data = self._replica.volume.read_now(start, length)
            if data is None:
                data = await self._replica.volume.read(start, length)
        except MediumFailure as error:
            if self._replica.disk_health.has_lost_writes:
                raise
            if length > SKIP_BYTES or not self._can_repair:
                raise SourceUnreadable(error) from None
            await self._repair(start, length)
            return

        await local_disk.rewrite_if_lost(self._replica, start, data)
        sent_bytes = await send_sparse(self._replica, start, data)
        self.progress.sent_bytes += sent_bytes
        self.progress.hole_regions += (length - sent_bytes) // REGION_BYTES

    @property
    def _can_repair(self) -> bool:
        """True if the target can repair the source. Snapshots there would lose the region."""
        replica = self._replica
        is_target_current = replica.copy.unreadable.repair_epoch == replica.record.committed.epoch
        return is_target_current and not has_snapshots(replica.volume)

    async def _repair(self, start: int, length: int) -> None:
        """Overwrite a locked block of the P-VOL with the S-VOL's data. Raises SourceUnreadable or VolumeError."""
        replica = self._replica
        await self._primary.fetch_bytes(start, length)
        log.warning(
            "pair %s: local disk cannot read the block at byte %d; it was rewritten from %s",
            replica.identity.name,
            start,
            replica.sites.peer,
        )
