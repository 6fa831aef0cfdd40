"""Online verification: compares the two replicas by exchanging region digests while hosts keep running. [C]

Each chunk is compared under the range lock. A chunk that is being written is retried at the end, and counted as busy if
it is being written again. Regions that differ are stored as *mismatches*, apart from the dirty bitmap. No data is
changed, because only an operator can decide which side is correct.
"""

import logging
from collections.abc import Iterable

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.extents import Extents, cover_extents, subtract_extent
from storage_model.pair.record import PairRecord
from storage_model.pair.states import PairRole, PairState
from storage_model.protocol.copy_frames import DigestFlag
from storage_model.volume import VolumeError
from target.replication.data_path.comparison import find_differences
from target.replication.data_path.copy_report import send_report
from target.replication.data_path.p_vol import PrimaryVolume
from target.replication.link.interface import LinkDown
from target.replication.replica.replica import Replica
from target.replication.replica.throttle import VerifyProgress

log = logging.getLogger("pairvol.pair")

CHUNK_REGIONS = 4
"""The number of regions per DIGEST request (256 KiB). A host write waits for at most one such chunk."""
MAX_RETRIED_CHUNKS = 1024
"""The maximum number of busy chunks that are retried. Further busy chunks are only counted."""


class VerifyTask:
    """One verification pass over the volume. It runs at the P-VOL's array while the pair is in PAIR."""

    def __init__(self, replica: Replica, primary: PrimaryVolume) -> None:
        self._replica = replica
        self._primary = primary
        self.progress = replica.copy.begin_verify(replica.dirty.bitmap.region_count)
        self._epoch = replica.record.committed.epoch

    async def run(self) -> VerifyProgress:
        """Compare all regions and return the counts. Stop early if the pair changes, the link fails or a read fails."""
        progress, count = self.progress, self.progress.total_regions
        chunks = (range(first, min(first + CHUNK_REGIONS, count)) for first in range(0, count, CHUNK_REGIONS))
        try:
            for chunk in await self._compare_chunks(chunks, MAX_RETRIED_CHUNKS):
                progress.busy += len(chunk) * (not await self._compare(chunk))
        except (LinkDown, VolumeError) as error:
            progress.abort_reason = str(error)
        progress.is_done = True
        log.info("pair %s: verification ended: %s", self._replica.identity.name, progress.summary())
        return progress

    async def _compare_chunks(self, chunks: Iterable[range], limit: int) -> list[range]:
        """Compare ``chunks``, and return up to ``limit`` busy ones for a retry."""
        retries: list[range] = []
        for chunk in chunks:
            await self._replica.copy.wait_for_throttle(len(chunk) * REGION_BYTES)
            if not await self._compare(chunk):
                if len(retries) < limit:
                    retries.append(chunk)
                else:
                    self.progress.busy += len(chunk)
        return retries

    async def _compare(self, chunk: range) -> bool:
        """Compare one chunk.

        Return False if it is being written. Raises LinkDown if the pair or the link has changed.
        """
        replica = self._replica
        await replica.host_gate.enter()
        try:
            committed = replica.record.committed
            if (
                committed.epoch != self._epoch
                or replica.role is not PairRole.P_VOL
                or replica.state is not PairState.PAIR
            ):
                raise LinkDown("the pair changed during the verification")
            start = chunk.start * REGION_BYTES
            end = min(chunk.stop * REGION_BYTES, replica.size_bytes)
            held = replica.range_lock.try_acquire_exclusive(start, end)
            if held is None:
                return False
            try:
                await self._compare_locked(chunk, start, end - start)
            finally:
                replica.range_lock.release(held)
        finally:
            replica.host_gate.leave()
        return True

    async def _compare_locked(self, chunk: range, start: int, length: int) -> None:
        replica = self._replica
        differing = [offset // REGION_BYTES for offset in await find_differences(replica, chunk, DigestFlag.NONE)]
        await self._store_result(start, start + length, differing)
        self.progress.differing += len(differing)
        self.progress.compared += len(chunk)
        self.progress.speed.add(length, replica.copy.throttle.clock())

    async def _store_result(self, start: int, end: int, differing: list[int]) -> None:
        """Durably record that only the regions ``differing`` differ between the bytes ``start`` and ``end``."""
        replica = self._replica
        if any(region in replica.dirty.bitmap for region in differing):
            # Clear the write intents, or an automatic resync would copy these regions.
            await self._primary.checkpoint()
        found = [(region * REGION_BYTES, min(end, (region + 1) * REGION_BYTES)) for region in differing]

        def update(record: PairRecord) -> Extents:
            return cover_extents([*subtract_extent(record.mismatches, start, end), *found])

        if (found or replica.record.mismatches) and update(replica.record) != replica.record.mismatches:
            await replica.save_mismatches(update)
            send_report(replica)
        if differing:
            await replica.dirty.save_exact()  # last, because active extents omit only the recorded mismatches
