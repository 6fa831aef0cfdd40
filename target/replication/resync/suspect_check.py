"""The comparison that clears a suspect replica (``PairRecord.is_suspect``) while its pair is suspended. [C]

The suspect replica drives it, in either role, and changes no data. It needs no lock: a region is dirty before a host
writes it, no dirty bit is cleared within a suspended epoch, and both arrays check their bits after they have read.
Dirty regions differ anyway, so only the content samples vouch for them.
"""

import logging
from collections.abc import Callable

from storage_model.pair.digests import SPAN_REGIONS
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.extents import find_gaps
from storage_model.pair.record import SUSPENDED_STATES
from storage_model.protocol.copy_frames import DigestFlag
from storage_model.volume import VolumeError
from target.replication.data_path.comparison import find_differences
from target.replication.data_path.holes import find_common_holes
from target.replication.link.interface import LinkDown
from target.replication.replica.replica import Replica
from target.replication.resync.copy_task import MAX_COMPARISONS_IN_FLIGHT
from target.runtime.background_tasks import gather_all

log = logging.getLogger("pairvol.pair")

RETRY_SECONDS = 1.0


class SuspectCheck:
    """The check of one replica. ``on_cleared`` is called when the replica is no longer suspect."""

    def __init__(self, replica: Replica, on_cleared: Callable[[], None]) -> None:
        self._replica = replica
        self._on_cleared = on_cleared
        self.differing_offset: int | None = None
        """The byte offset of a region that differs from the peer or is unreadable. An operator must then decide."""

    async def run(self) -> None:
        """Compare the replicas as soon as that is possible. Return at a difference, or if the suspicion has ended."""
        replica = self._replica
        while replica.record.is_suspect and self.differing_offset is None:
            await replica.group.changes.wait_until(lambda: self._can_compare or not replica.record.is_suspect)
            try:
                await self._compare()
            except (LinkDown, VolumeError) as error:
                log.debug("pair %s: comparison of the suspect replica interrupted: %s", replica.identity.name, error)
                await replica.copy.throttle.sleep(RETRY_SECONDS)

    async def clear(self, reason: str) -> None:
        """Let the replica serve hosts, and be the source of a resync. Raises VolumeError."""
        await self._replica.save_trusted(reason)
        self._on_cleared()

    @property
    def _can_compare(self) -> bool:
        """True if the peer is connected, and the replicas must be equal outside the dirty regions."""
        record = self._replica.record
        is_damaged = record.rolled_back or record.disk_failed
        return self._replica.is_connected and record.state in SUSPENDED_STATES and not is_damaged

    async def _compare(self) -> None:
        replica = self._replica
        committed = replica.record.committed
        position = 0
        differing: list[int] = []
        while replica.record.is_suspect and position < committed.size_bytes and not differing:
            holes, end = await find_common_holes(
                replica, replica.volume, position, committed.size_bytes, DigestFlag.SUSPENDED
            )
            for low, high in find_gaps(holes, position, end):
                differing = differing or await self._compare_range(low, high)
            position = end
        if not replica.record.is_suspect:
            return
        if replica.record.committed != committed or not self._can_compare:
            raise LinkDown("the pair changed during the comparison")
        if differing:
            self.differing_offset = differing[0]
            log.error(
                "pair %s: the store that was missing differs from %s at byte %d; see pairvol health",
                replica.identity.name,
                replica.sites.peer,
                differing[0],
            )
            return
        await self.clear(f"it equals the replica at {replica.sites.peer}")
        await replica.hooks.end_doubt()

    async def _compare_range(self, start: int, end: int) -> list[int]:
        """Return the byte offsets of the first regions that differ between the bytes ``start`` and ``end``."""
        first = start // REGION_BYTES
        stop = -(-end // REGION_BYTES)
        spans = range(first - first % SPAN_REGIONS, stop, SPAN_REGIONS)
        differing: list[int] = []

        async def compare(span: int) -> None:
            regions = range(max(first, span), min(stop, span + SPAN_REGIONS))
            differing.extend(await find_differences(self._replica, regions, DigestFlag.SUSPENDED))

        while spans and self._replica.record.is_suspect and not differing:
            await gather_all(map(compare, spans[:MAX_COMPARISONS_IN_FLIGHT]))
            spans = spans[MAX_COMPARISONS_IN_FLIGHT:]
        return sorted(differing)
