"""The reads of one volume of a stored point, which verify all data and record its damage. [C]

Damage belongs to a reference, so it is recorded for, and repaired in, every manifest that has that reference.
"""

import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from storage_model.errors import ErrorCode, UserError
from storage_model.pair.dirty_bitmap import DirtyBitmap
from storage_model.shell import format_command
from storage_model.snapshot import BATCH_REGIONS
from storage_model.volume import Buffer, VolumeError
from target.backup.model.damage import with_damage
from target.backup.vault.archive import Archive
from target.backup.vault.packs import HOLE, LOST, Reference, Slot
from target.backup.vault.region_tree import FAN_OUT, Visit
from target.backup.vault.stored_point import StoredPoint

log = logging.getLogger("pairvol.backup")

VERIFIED_TOGETHER = 2048
"""The regions (128 MiB) and nodes after which one verification ends, so that its request takes only seconds."""


@dataclass(frozen=True, slots=True)
class StoredVolume:
    """The ``volume`` of ``point``. The coroutines raise VolumeError, and need the lock only if they say so."""

    archive: Archive
    point: StoredPoint
    volume: str

    @property
    def root(self) -> Reference:
        return self.point.roots[self.volume]

    @property
    def lost(self) -> DirtyBitmap:
        return self.point.get_lost(self.volume)

    def _clip(self, regions: range) -> range:
        return range(regions.start, min(regions.stop, len(self.point.regions[self.volume])))

    async def scan(self, regions: range, verified: StoredVolume | None = None) -> list[tuple[int, int]]:
        runs = await self.archive.trees.list_data(self.root, self._clip(regions), [verified.root] if verified else [])
        return [(each.start, each.stop) for each in runs]

    async def look_up(self, regions: Sequence[int]) -> list[Reference]:
        """Return the references of the ascending ``regions``. Those beyond the end of the volume are holes."""
        inside = [each for each in regions if each in self.point.regions[self.volume]]
        return await self.archive.trees.look_up(self.root, inside) + [HOLE] * (len(regions) - len(inside))

    async def hash(self, regions: Sequence[int]) -> dict[int, bytes]:
        """Return the digests of the original data, also if it is damaged. Below a lost node, they are UNREADABLE."""
        references = dict(zip(regions, await self.look_up(regions), strict=True))
        await self._note_lost({region: each for region, each in references.items() if each == LOST})
        return {region: Slot.of(each).digest for region, each in references.items() if each != HOLE}

    async def read(self, regions: Sequence[int]) -> bytes:
        """Return the data of ``regions``. Raises UserError with the code DAMAGED if one of them is lost."""
        references = await self.look_up(regions)
        found = await self.archive.packs.read_regions(references)
        lost = {region: each for region, each, data in zip(regions, references, found, strict=True) if data is None}
        if lost:
            await self._note_lost(lost)
            missing = DirtyBitmap(self.lost.size_bytes)
            missing.set_each(lost)
            problem = with_damage(self.point.describe(), {self.volume: missing}).problem
            raise UserError(
                problem, fix=format_command("run pairvol backup verify {}", self.archive.name), code=ErrorCode.DAMAGED
            )
        return b"".join(filter(None, found))

    # Verification

    async def verify(self, first: int, verified: StoredVolume | None) -> int:
        """Verify one batch of regions and tree nodes from the region ``first`` on. Return the start of the next batch.

        ``verified`` is this volume in a point that has already been verified; data shared with it is skipped. Manifests
        and nodes are stored twice, and a damaged copy is written again.
        """
        regions = self.point.regions[self.volume][first:]
        count = 0
        if not first:
            await self.archive.run(partial(self._try, partial(self.archive.repair_manifest, self.point)))

        async for visit in self.archive.trees.walk(self.root, regions, [verified.root] if verified else []):
            # Stop only before a leaf, because an inner node is visited after the regions that it covers.
            if count >= VERIFIED_TOGETHER and visit.height == 1:
                regions = range(regions.start, visit.regions.start)
                break
            count += 1 + len(visit.data)
            await self._verify_node(visit)
            await self._verify_data(visit.data)

        # Regions that the walk has skipped may still be marked as lost, although their node is readable again. Clear
        # the marks of the holes first, and then those of the data that is shared with `verified`.
        if self.lost.next_dirty(regions.start, regions.stop) is not None:
            await self.archive.run(partial(self._clear_unread, regions, None))
            if verified is not None:
                await self.archive.run(partial(self._clear_unread, verified._clip(regions), verified))
        return regions.stop

    async def _verify_node(self, visit: Visit) -> None:
        async def repair(node: bytes) -> None:
            if self.point in self.archive.manifests:  # otherwise the node may have been freed
                log.warning("vault: a copy of a node of %s is damaged; writing it again", self.archive.name)
                await self._try(partial(self.archive.packs.repair, [(visit.reference, node)]))

        if visit.node is None:
            await self.archive.run(partial(self._record_node, visit))
        elif not await self.archive.packs.has_both_copies(visit.reference):
            await self.archive.run(partial(repair, visit.node))

    async def _verify_data(self, data: Mapping[int, Reference]) -> None:
        """Read the regions ``data`` from the disk, and record those that are lost, or are intact again."""
        lost = {}
        recovered = {}
        entries = list(data.items())
        for batch in (dict(entries[at : at + BATCH_REGIONS]) for at in range(0, len(entries), BATCH_REGIONS)):
            found = await self.archive.packs.read_regions(list(batch.values()), is_uncached=True)
            for (region, reference), content in zip(batch.items(), found, strict=True):
                if content is None:
                    lost[region] = reference
                elif region in self.lost:  # an operator has put the file back
                    recovered[region] = reference

        for references, is_lost in ((lost, True), (recovered, False)):
            if references:
                await self.archive.run(partial(self._record, references, 0, is_lost=is_lost))

    async def _clear_unread(self, regions: range, verified: StoredVolume | None) -> None:
        """Clear the marks that a lost node has left, if that node is readable again. Needs the lock.

        This concerns the regions that a verification does not read: holes, and intact ones that ``verified`` shares.
        """
        intact = DirtyBitmap(self.lost.size_bytes)
        if regions:
            self.lost.copy().move_range(regions, intact)
        if verified is not None:
            intact.subtract(verified.lost)

        for run in list_marked(intact):
            for data in await self.archive.trees.list_data(self.root, run, [verified.root] if verified else []):
                intact.clear_range(data)
        if any([self.point.mark(self.volume, run, is_lost=False) for run in list_marked(intact)]):  # noqa: C419 - all
            await self._try(self.archive.save_damage)

    # Damage

    async def _note_lost(self, references: Mapping[int, Reference]) -> None:
        if new := {region: each for region, each in references.items() if region not in self.lost}:
            await self.archive.run(partial(self.record_lost, new))

    async def record_lost(self, references: Mapping[int, Reference]) -> None:
        """Record regions as lost, and all others below their lost nodes. Needs the lock."""
        for region in references:
            if references[region] == LOST and region not in self.lost:
                async for visit in self.archive.trees.walk(self.root, range(region, region + 1)):
                    if visit.node is None:
                        await self._record_node(visit)
        await self._record(references, 0, is_lost=True)

    async def _record_node(self, visit: Visit) -> None:
        first = visit.regions.start - visit.regions.start % FAN_OUT**visit.height
        await self._record({first: visit.reference}, visit.height, is_lost=True)

    async def _record(self, references: Mapping[int, Reference], height: int, *, is_lost: bool) -> None:
        """Mark ``references`` of one ``height``, by their first region, in all manifests that have them."""
        changed = []
        for point in (each for each in self.archive.manifests if self.volume in each.roots):
            found = await self.archive.trees.look_up(point.roots[self.volume], list(references), height)
            shared = [first for first, each in zip(references, found, strict=True) if each == references[first]]
            runs = (range(first, first + FAN_OUT**height) for first in shared)
            if sum(point.mark(self.volume, each, is_lost=is_lost) for each in runs):
                changed.append(point.label or "the unfinished transfer")

        if changed:
            event = "is damaged" if is_lost else "is intact again"
            text = "vault: data of volume %s of %s %s, in %s; see pairvol backup list"
            log.warning(text, self.volume, self.archive.name, event, " to ".join(changed[:1] + changed[1:][-1:]))
            await self._try(self.archive.save_damage)

    async def repair(self, regions: Mapping[int, tuple[Buffer, bytes]]) -> None:
        """Write the data of ``regions``, each with its digest, over damaged data of that digest. Needs the lock."""
        for point in (each for each in self.archive.manifests if self.volume in each.roots and each.is_damaged):
            lost = [each for each in regions if each in point.get_lost(self.volume)]
            found = zip(lost, await self.archive.trees.look_up(point.roots[self.volume], lost), strict=True)
            matching = {region: each for region, each in found if Slot.of(each).digest == regions[region][1]}
            contents = [(each, regions[region][0]) for region, each in matching.items()]
            if matching and await self._try(partial(self.archive.packs.repair, contents)):
                reread = await self.archive.packs.read_regions(list(matching.values()), is_uncached=True)
                intact = {region: matching[region] for region, data in zip(matching, reread, strict=True) if data}
                await self._record(intact, 0, is_lost=False)

    async def _try(self, change: Callable[[], Awaitable[None]]) -> bool:
        """Make a change that a read-only or full file system may refuse, and return True if it has succeeded."""
        try:
            await change()
        except VolumeError as error:
            log.warning("vault: cannot record or repair the damage of %s: %s", self.archive.name, error)
            return False
        return True


def list_marked(regions: DirtyBitmap) -> list[range]:
    """Return the runs of adjacent ``regions``."""
    runs = []
    run = range(0)
    while run := regions.next_run(run.stop):
        runs.append(run)
    return runs
