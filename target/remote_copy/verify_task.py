"""Compares both copies while hosts go on working: digests of regions travel, not the data. [C]

A region is looked at while nobody writes there; one that is being written is tried again at the end, and counts as
busy if it still is. What differs gets a lasting mark, so that the next resync copies it from the P-VOL; nothing is
changed here, since only an operator knows which side is right.
"""

import logging
from collections.abc import Iterable
from hashlib import blake2b

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.states import PairRole, PairState
from storage_model.protocol.link_frames import Answer, Frame, FrameType
from storage_model.volume import Buffer, VolumeError
from target.link.interface import LinkDown
from target.remote_copy.replica import Replica
from target.remote_copy.throttle import VerifyProgress

log = logging.getLogger("pairvol.pair")

CHUNK_REGIONS = 4
"""Regions whose digests are asked for at once, 256 KiB: a host's write there waits for so much at most."""
DIGEST_BYTES = 16
MAX_RETRIED_CHUNKS = 1024
"""Chunks that are tried a second time at most; others that were busy are only counted."""


def compute_digests(data: Buffer) -> bytes:
    """One after the other, of each region; the last one may be short."""
    view = memoryview(data)
    return b"".join(
        blake2b(view[start : start + REGION_BYTES], digest_size=DIGEST_BYTES).digest()
        for start in range(0, len(view), REGION_BYTES)
    )


class VerifyTask:
    """One run through the volume, at the P-VOL's array, while the pair is in PAIR."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self.progress = replica.copy.begin_verify(replica.dirty.bitmap.region_count)
        self._epoch = replica.record.committed.epoch

    async def run(self) -> VerifyProgress:
        """To the end, or until the pair changes or the link goes down."""
        progress, count = self.progress, self.progress.total_regions
        chunks = (range(first, min(first + CHUNK_REGIONS, count)) for first in range(0, count, CHUNK_REGIONS))
        try:
            for chunk in await self._compare_chunks(chunks, MAX_RETRIED_CHUNKS):
                progress.busy += len(chunk) * (not await self._compare(chunk))
        except (LinkDown, VolumeError) as error:
            progress.abort_reason = str(error)
        progress.is_done = True
        log.info("pair %s: verified: %s", self._replica.identity.name, progress.summary())
        return progress

    async def _compare_chunks(self, chunks: Iterable[range], limit: int) -> list[range]:
        """The chunks that were busy, to be tried again."""
        again: list[range] = []
        for chunk in chunks:
            await self._replica.copy.wait_for_throttle(len(chunk) * REGION_BYTES)
            if not await self._compare(chunk):
                if len(again) < limit:
                    again.append(chunk)
                else:
                    self.progress.busy += len(chunk)
        return again

    async def _compare(self, chunk: range) -> bool:
        """False: somebody is writing there. Raises LinkDown when there is nothing to compare with any more."""
        replica = self._replica
        await replica.host_gate.enter()
        try:
            decided = replica.record.committed
            if (
                decided.epoch != self._epoch
                or replica.role is not PairRole.P_VOL
                or replica.state is not PairState.PAIR
            ):
                raise LinkDown("the pair has changed")
            start = chunk.start * REGION_BYTES
            end = min(chunk.stop * REGION_BYTES, replica.volume.size_bytes)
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
        if replica.peer.pair is None:
            raise LinkDown("the other array does not serve the pair any more")
        answer = replica.link.request(Frame(FrameType.DIGEST, replica.peer.pair.ldev, 0, self._epoch, start, length))
        mine = compute_digests(await replica.watched_disk.read(start, length))
        reply = await answer
        if reply.flags != Answer.DONE or len(reply.payload) != len(mine):
            raise LinkDown(f"the other array answers with {reply.answer_name}")
        theirs = bytes(reply.payload)
        for number, region in enumerate(chunk):
            at = slice(number * DIGEST_BYTES, (number + 1) * DIGEST_BYTES)
            if mine[at] != theirs[at]:
                await replica.dirty.mark_out_of_sync(range(region, region + 1))
                self.progress.differing += 1
        self.progress.compared += len(chunk)
        self.progress.speed.add(length, replica.copy.throttle.clock())
