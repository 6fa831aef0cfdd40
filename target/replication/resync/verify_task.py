"""Online verification: compares the two replicas by exchanging region digests while hosts keep running. [C]

Holes that both replicas have are skipped, and several chunks of the rest are in flight, as in a resync. Each chunk is
compared under the range lock. A piece of it that is being written is retried at the end, and counted as busy if it is
being written again. Regions that differ are stored as *mismatches*, apart from the dirty bitmap. They are not changed,
because only an operator can decide which side is correct. A block that only one replica can read is rewritten from it.
"""

import logging
from asyncio import TaskGroup
from collections.abc import AsyncIterator, Collection, Iterator
from contextlib import asynccontextmanager, contextmanager

from storage_model.pair.dirty_bitmap import REGION_BYTES, DirtyBitmap
from storage_model.pair.extents import Extents, cover_extents, find_gaps, subtract_extent
from storage_model.pair.record import PairRecord
from storage_model.pair.states import PairRole, PairState
from storage_model.protocol.copy_frames import DigestFlag
from storage_model.volume import MediumFailure, VolumeError
from target.replication.data_path.comparison import Differences, compare_regions
from target.replication.data_path.copy_report import send_report
from target.replication.data_path.holes import find_common_holes
from target.replication.data_path.p_vol import PrimaryVolume
from target.replication.data_path.read_repair import ReadRepair
from target.replication.link.interface import LinkDown
from target.replication.replica import divergence, record_changes
from target.replication.replica.replica import Replica
from target.replication.replica.throttle import CopyWindow, VerifyProgress
from target.replication.resync.copy_task import CHUNK_REGIONS, COMPARISON_SECONDS, MAX_COMPARISONS_IN_FLIGHT

log = logging.getLogger("pairvol.pair")

PIECE_REGIONS = 4
"""The unit of the window (256 KiB). A busy chunk is split into such pieces, so that a hot spot hides little data."""
MAX_RETRIED_PIECES = 1024
"""The maximum number of busy pieces that are retried. Further busy pieces are only counted."""
MAX_UNREADABLE_REGIONS = 1024
"""The number of regions that stay unreadable after a repair, at which a disk counts as dead and the verify stops."""


class VerifyTask:
    """One verification pass over the volume. It runs at the P-VOL's array while the pair is in PAIR or armed."""

    def __init__(self, replica: Replica, primary: PrimaryVolume, read_repair: ReadRepair) -> None:
        self._replica = replica
        self._primary = primary
        self._read_repair = read_repair
        self.progress = replica.copy.begin_verify(replica.dirty.bitmap.region_count)
        self._epoch = replica.record.committed.epoch
        self._window = CopyWindow(MAX_COMPARISONS_IN_FLIGHT, CHUNK_REGIONS // PIECE_REGIONS, COMPARISON_SECONDS)
        self._busy_pieces: list[range] = []
        self._unreadable: list[int] = []  # regions

    async def run(self) -> VerifyProgress:
        """Compare all regions and return the counts. Stop early if the pair changes, or the link or a disk fails."""
        progress = self.progress
        async with TaskGroup() as group:
            with self._aborting_on_error():
                regions = await self._find_data()
                run = range(0)
                while not progress.abort_reason and (run := regions.next_run(run.stop)):
                    await self._start_chunks(group, run)

        # Retry once the pieces that hosts were writing.
        with self._aborting_on_error():
            if not progress.abort_reason:
                for piece in self._busy_pieces:
                    if not await self._try_compare(piece):
                        progress.busy += len(piece)
            self._check_readable(limit=1)

        progress.is_done = True
        log.info("pair %s: verification ended: %s", self._replica.identity.name, progress.summary())
        return progress

    @contextmanager
    def _aborting_on_error(self) -> Iterator[None]:
        """Record the first error. The other chunks are not cancelled, because one may be storing its result."""
        try:
            yield
        except (LinkDown, VolumeError) as error:
            self.progress.abort_reason = self.progress.abort_reason or str(error)
            self.progress.is_interrupted |= self._has_pair_changed or not self._replica.is_connected

    @property
    def _has_pair_changed(self) -> bool:
        replica = self._replica
        is_same_epoch = replica.record.committed.epoch == self._epoch
        return not (is_same_epoch and replica.role is PairRole.P_VOL and divergence.can_verify(replica))

    @asynccontextmanager
    async def _in_gate(self) -> AsyncIterator[None]:
        """Exclude pair changes during the block. Raises LinkDown if the pair has already changed."""
        replica = self._replica
        await replica.host_gate.enter()
        try:
            if self._has_pair_changed:
                raise LinkDown("the pair changed during the verification")
            yield
        finally:
            replica.host_gate.leave()

    async def _find_data(self) -> DirtyBitmap:
        """Return the regions to read. All holes are skipped first, so that the progress shows the amount of work."""
        regions = DirtyBitmap(self.progress.total_regions * REGION_BYTES)
        position = 0
        while position < regions.region_count and not self.progress.abort_reason:
            runs, position = await self._skip_holes(position)
            for first, stop in runs:
                regions.set_range(range(first, stop))
        return regions

    async def _skip_holes(self, first: int) -> tuple[Extents, int]:
        """Search from region ``first`` for whole chunks that are holes on both replicas, and record them as equal.

        Return the other runs of regions, and the region at which the search has ended. The search needs no range lock,
        because a host that changes a block between the two queries changes it on both replicas.
        """
        replica = self._replica
        chunk_bytes = CHUNK_REGIONS * REGION_BYTES
        async with self._in_gate():
            holes, end = await find_common_holes(
                replica, replica.watched_disk, first * REGION_BYTES, replica.size_bytes
            )

            # Round each hole inwards to whole chunks, and convert those to region numbers.
            chunks = (range(-(-low // chunk_bytes), high // chunk_bytes) for low, high in holes)
            skipped = tuple((each.start * CHUNK_REGIONS, each.stop * CHUNK_REGIONS) for each in chunks if each)
            for low, high in skipped:
                await self._store_result(low * REGION_BYTES, high * REGION_BYTES, [], ())
                self.progress.compared += high - low
                self.progress.skipped_regions += high - low

        stop = min(-(-end // chunk_bytes) * CHUNK_REGIONS, self.progress.total_regions)
        return find_gaps(skipped, first, stop), stop

    async def _start_chunks(self, group: TaskGroup, run: range) -> None:
        """Start comparing the regions ``run``, as the window and the rate limit allow. No chunk crosses a span."""
        while run and not self.progress.abort_reason:
            await self._window.acquire()
            to_boundary = CHUNK_REGIONS - run.start % CHUNK_REGIONS
            chunk = run[: min(self._window.chunk_regions * PIECE_REGIONS, to_boundary)]
            run = run[len(chunk) :]
            await self._replica.copy.wait_for_throttle(len(chunk) * REGION_BYTES)
            group.create_task(self._compare_chunk(chunk)).add_done_callback(lambda _: self._window.release())

    async def _compare_chunk(self, chunk: range) -> None:
        with self._aborting_on_error():
            if await self._try_compare(chunk):
                return

            # A host is writing somewhere in the chunk, so compare the rest of it in pieces.
            for start in range(0, len(chunk), PIECE_REGIONS):
                piece = chunk[start : start + PIECE_REGIONS]
                if await self._try_compare(piece):
                    continue
                if len(self._busy_pieces) < MAX_RETRIED_PIECES:
                    self._busy_pieces.append(piece)
                else:
                    self.progress.busy += len(piece)

    async def _try_compare(self, regions: range) -> bool:
        """Compare ``regions``, or return False if they are being written. Raises LinkDown or VolumeError."""
        replica = self._replica
        async with self._in_gate():
            start = regions.start * REGION_BYTES
            end = min(regions.stop * REGION_BYTES, replica.size_bytes)
            held = [(start, end - start)]
            if not replica.range_lock.try_acquire(held):
                return False
            try:
                await self._compare_locked(regions, start, end)
            finally:
                replica.range_lock.release(held)
        return True

    async def _compare_locked(self, regions: range, start: int, end: int) -> None:
        """Compare the locked ``regions`` (bytes ``start`` to ``end``), store their mismatches, and count them."""
        replica = self._replica
        clock = self._replica.copy.throttle.clock
        pieces = -(-len(regions) // PIECE_REGIONS)
        in_flight = self._window.on_sent(pieces)
        started_at = clock()
        unequal, unreadable, changed_stores = await self._find_differences(regions)
        self._window.on_acked(pieces, in_flight, clock() - started_at)

        # An armed quorum pair is split, so the regions that a host has written are expected to be unequal. They are
        # marked out of sync, and count as busy instead of as mismatches.
        differing = [each for each in unequal if not replica.dirty.is_out_of_sync(each)]
        # A mismatch from an earlier verification stays recorded if its region cannot be read now.
        recorded = [each for each in unreadable if _is_recorded(replica.record, each)]
        await self._store_result(start, end, sorted(differing + recorded), changed_stores if differing else ())

        busy = len(unequal) - len(differing)
        self.progress.busy += busy
        self.progress.differing += len(differing)
        self.progress.compared += len(regions) - len(unreadable) - busy
        self.progress.speed.add(end - start, clock())
        self._unreadable += unreadable
        self._check_readable(limit=MAX_UNREADABLE_REGIONS)

    async def _find_differences(self, regions: range) -> Differences:
        """Return those of the locked ``regions`` that differ, and those that stay unreadable after a repair."""
        replica = self._replica
        first = await compare_regions(replica, regions, DigestFlag.NONE)
        differing = [offset // REGION_BYTES for offset in first.differing if offset not in first.unreadable]

        unreadable = []
        for offset in first.unreadable:  # one bad block fails the read of several regions
            region = offset // REGION_BYTES
            again = await compare_regions(replica, [region], DigestFlag.NONE)
            if again.unreadable and replica.state is PairState.PAIR:
                await self._read_repair.repair_region(offset, min(REGION_BYTES, replica.size_bytes - offset))
                again = await compare_regions(replica, [region], DigestFlag.NONE)

            if again.unreadable:
                unreadable.append(region)
            elif again.differing:
                differing.append(region)
        return Differences(differing, unreadable, first.changed_stores)

    def _check_readable(self, *, limit: int) -> None:
        """Raise MediumFailure if at least ``limit`` regions have stayed unreadable."""
        if (count := len(self._unreadable)) >= limit:
            offset = min(self._unreadable) * REGION_BYTES
            raise MediumFailure(
                f"bad blocks cannot be repaired in {count} of the regions, the first at offset {offset}"
            )

    async def _store_result(self, start: int, end: int, differing: list[int], changed_stores: Collection[str]) -> None:
        """Durably record that only the regions ``differing`` differ between the bytes ``start`` and ``end``.

        ``changed_stores`` are the arrays whose stores have had a foreign write, which can be the cause.
        """
        replica = self._replica
        if any(region in replica.dirty.bitmap for region in differing):
            # Clear the write intents, or an automatic resync would copy these regions.
            await self._primary.checkpoint()

        found = [(region * REGION_BYTES, min(end, (region + 1) * REGION_BYTES)) for region in differing]

        def update(record: PairRecord) -> Extents:
            return cover_extents([*subtract_extent(record.mismatches, start, end), *found])

        record = replica.record
        has_new_cause = not set(changed_stores).issubset(record.changed_stores)
        if has_new_cause or ((found or record.mismatches) and update(record) != record.mismatches):
            await record_changes.save_mismatches(replica, update, changed_stores=changed_stores)
            send_report(replica)
        if differing:
            await replica.dirty.save_exact()  # last, because active extents omit only the recorded mismatches


def _is_recorded(record: PairRecord, region: int) -> bool:
    return any(start <= region * REGION_BYTES < end for start, end in record.mismatches)
