"""The comparison that clears a suspect replica (``PairRecord.is_suspect``) while its pair is suspended. [C]

The suspect replica drives it, in either role, and changes no data. It needs no lock: a region is dirty before a host
writes it, no dirty bit is cleared within a suspended epoch, and both arrays check their bits after they have read.
Dirty regions differ anyway, so only the content samples vouch for them. Unreadable regions and known mismatches
say nothing about the time in which the store was missing, so they are left to the verify that follows.
"""

import logging
from collections.abc import Callable

from storage_model.pair.digests import SPAN_REGIONS
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.extents import find_gaps, intersect_extents
from storage_model.pair.record import SUSPENDED_STATES
from storage_model.protocol.copy_frames import DigestFlag
from storage_model.volume import VolumeError
from target.replication.data_path.comparison import compare_regions
from target.replication.data_path.holes import find_common_holes
from target.replication.link.interface import LinkDown
from target.replication.replica.replica import Replica
from target.replication.resync.copy_task import MAX_COMPARISONS_IN_FLIGHT
from target.runtime.background_tasks import gather_all

log = logging.getLogger("pairvol.pair")

RETRY_SECONDS = 1.0
MAX_UNREADABLE_REGIONS = 64
"""The number of unreadable regions above which the comparison proves nothing. Half of the volume is too much too."""


class SuspectCheck:
    """The check of one replica. ``on_cleared`` is called when the replica is no longer suspect."""

    def __init__(self, replica: Replica, on_cleared: Callable[[], None]) -> None:
        self._replica = replica
        self._on_cleared = on_cleared
        self._unreadable_regions = 0
        self._dirty_regions = 0
        self._equal_regions = 0

    async def run(self) -> None:
        """Compare the replicas as soon as that is possible. Return with the result, or if the suspicion has ended."""
        replica = self._replica
        while replica.record.is_suspect:
            await replica.group.changes.wait_until(lambda: self._can_compare or not replica.record.is_suspect)
            try:
                await self._compare()
                return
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
        is_suspended = record.state in SUSPENDED_STATES and record.prepared is None
        return self._replica.is_connected and is_suspended and not is_damaged

    @property
    def _has_many_bad_blocks(self) -> bool:
        return self._unreadable_regions > min(MAX_UNREADABLE_REGIONS, self._replica.dirty.bitmap.region_count // 2)

    @property
    def _has_skipped_everything(self) -> bool:
        return self._dirty_regions > 0 and self._equal_regions == 0

    def _describe_obstacle(self) -> str:
        """Return the reason why a comparison that has found no difference proves nothing, or ""."""
        if self._has_many_bad_blocks:
            return "a disk has many bad blocks"
        # A resync can mark everything dirty before it copies anything, while its target still has the only good data.
        record = self._replica.record
        is_peer_target = not (record.is_complete(self._replica.identity.peer_serial) or record.has_new_store)
        if is_peer_target and self._has_skipped_everything:
            return "an interrupted resync has marked all data as different"
        return ""

    async def _compare(self) -> None:
        self._unreadable_regions = 0
        self._dirty_regions = 0
        self._equal_regions = 0
        replica = self._replica
        committed = replica.record.committed
        position = 0
        differing: list[int] = []
        while (
            replica.record.is_suspect
            and position < committed.size_bytes
            and not (differing or self._has_many_bad_blocks)
        ):
            holes, end = await find_common_holes(
                replica, replica.volume, position, committed.size_bytes, DigestFlag.SUSPENDED
            )
            for low, high in find_gaps(holes, position, end):
                differing = differing or await self._compare_range(low, high)
            position = end
        if self._has_skipped_everything and not differing:
            # A clean hole at both sites is an equal region too. The loop has skipped the holes, so check the last span.
            differing = await self._compare_range(max(0, position - SPAN_REGIONS * REGION_BYTES), position)
        if not replica.record.is_suspect:
            return
        if replica.record.committed != committed or not self._can_compare:
            raise LinkDown("the pair changed during the comparison")
        await self._conclude(differing)

    async def _conclude(self, differing: list[int]) -> None:
        """Clear the replica, or log why it stays suspect. ``differing`` has the byte offsets of differing regions."""
        replica = self._replica
        if differing:
            replica.peer.note_difference(differing[0])
            log.error(
                "pair %s: the store that was missing differs from %s at byte %d; see pairvol health",
                replica.identity.name,
                replica.sites.peer,
                differing[0],
            )
            return
        if obstacle := self._describe_obstacle():
            replica.peer.note_comparison_obstacle(obstacle)
            log.error(
                "pair %s: the store that was missing cannot be compared with %s: %s; see pairvol health",
                replica.identity.name,
                replica.sites.peer,
                obstacle,
            )
            return
        if self._dirty_regions:
            await replica.hooks.mark_snapshots_suspect()
        await self.clear(f"it equals the replica at {replica.sites.peer}")
        if not (self._unreadable_regions or replica.record.mismatches):
            await replica.hooks.end_doubt()

    async def _compare_range(self, start: int, end: int) -> list[int]:
        """Return the byte offsets of the first regions that differ between the bytes ``start`` and ``end``."""
        first = start // REGION_BYTES
        stop = -(-end // REGION_BYTES)
        spans = range(first - first % SPAN_REGIONS, stop, SPAN_REGIONS)
        differing: list[int] = []

        async def compare(span: int) -> None:
            regions = range(max(first, span), min(stop, span + SPAN_REGIONS))
            differing.extend(await self._find_differences(regions))

        while spans and self._replica.record.is_suspect and not (differing or self._has_many_bad_blocks):
            await gather_all(map(compare, spans[:MAX_COMPARISONS_IN_FLIGHT]))
            spans = spans[MAX_COMPARISONS_IN_FLIGHT:]
        return sorted(differing)

    async def _find_differences(self, regions: range) -> list[int]:
        """Return the byte offsets of those ``regions`` that newly differ, and count the unreadable ones."""
        found = await compare_regions(self._replica, regions, DigestFlag.SUSPENDED)
        self._dirty_regions += found.dirty_regions
        self._equal_regions += len(regions) - found.dirty_regions - len(found.differing)
        differing = [each for each in found.differing if each not in found.unreadable]
        for offset in found.unreadable:  # one bad block fails the read of several regions
            if self._has_many_bad_blocks:
                break
            again = await compare_regions(self._replica, [offset // REGION_BYTES], DigestFlag.SUSPENDED)
            self._unreadable_regions += len(again.unreadable)
            differing += () if again.unreadable else again.differing
        mismatches = self._replica.record.mismatches
        return [each for each in differing if not intersect_extents(mismatches, ((each, each + REGION_BYTES),))]
