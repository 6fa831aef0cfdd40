"""The vault's side of a transfer. [C]

Its state is the latest manifest of each volume, and the regions that have arrived since. Those are in the open pack. A
*checkpoint* turns them into a manifest that is no recovery point. This limits the memory of a transfer, and the next
transfer builds on it, also after a restart. COMMIT does the same with a manifest that is a recovery point.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace

from storage_model.errors import UserError
from storage_model.pair.digests import UNREADABLE, ZEROS
from storage_model.pair.dirty_bitmap import REGION_BYTES, DirtyBitmap
from storage_model.volume import Buffer
from target.backup.model.protocol import MAX_UNREADABLE_REGIONS, Base, BeginRequest
from target.backup.model.records import Manifest
from target.backup.vault.archive import Archive
from target.backup.vault.packs import HOLE, LOST, MISSING, OpenPack, Reference, Slot
from target.backup.vault.stored_point import StoredPoint, choose_label
from target.backup.vault.stored_volume import StoredVolume, list_marked
from target.snapshots.side_file import count_regions

CHECKPOINT_REGIONS = 1024
CHECKPOINT_SECONDS = 30.0
"""A crash of the vault loses at most that many regions (64 MiB) of a transfer, or those of that time."""


class Receiver:
    """The transfer ``id`` into ``pack``. The coroutines need the archive's lock, and raise VolumeError.

    After that error, the transfer must not be used again.
    """

    def __init__(
        self, archive: Archive, request: BeginRequest, id: str, pack: OpenPack, clock: Callable[[], float]
    ) -> None:
        self._archive = archive
        self.request = request
        self.id = id
        self._pack = pack
        self._clock = clock
        self.started_at = self._checkpoint_at = clock()

        self.region_counts = {each.name: count_regions(each.size_bytes) for each in request.volumes}
        self._changes: dict[str, dict[int, Reference]] = {name: {} for name in self.region_counts}
        self._missing = {each.name: DirtyBitmap(each.size_bytes) for each in request.volumes}

        # Each volume starts with its newest stored data, unless it has become smaller.
        self._bases: dict[str, StoredVolume] = {}
        for shape in request.volumes:
            base = archive.find_base(shape.name)
            if base is not None and len(base.regions[shape.name]) <= self.region_counts[shape.name]:
                self._bases[shape.name] = StoredVolume(archive, base, shape.name)

        # If the newest manifest is a checkpoint, this transfer resumes an interrupted one.
        newest = archive.manifests[-1] if archive.manifests else None
        checkpoint = newest.manifest if newest is not None and newest.is_checkpoint else None
        self.received_bytes = checkpoint.sent_bytes if checkpoint else 0
        """The data that has arrived since the newest point."""

    async def compare(self, volume: str, tracked: StoredPoint) -> Base:
        """Return the regions of ``volume`` that differ from the point ``tracked``, or are damaged."""
        base = self._bases.get(volume)
        regions = range(self.region_counts[volume])
        differing = DirtyBitmap(len(regions) * REGION_BYTES)
        roots = tracked.roots[volume], base.root if base else HOLE
        # A walk omits the holes of its own tree, so walk each tree against the other.
        for root, other in (roots, roots[::-1]):
            for run in await self._archive.trees.list_data(root, regions, [other]):
                differing.set_range(run)
        if base is not None:
            differing.union(base.lost)
        return Base(tracked.id, differing.compress())

    async def scan(self, volume: str, regions: range) -> list[tuple[int, int]]:
        runs = [(each, each + 1) for each in self._changes[volume] if each in regions]
        if (base := self._bases.get(volume)) is not None:
            runs += await base.scan(regions)
            lost = (
                range(max(each.start, regions.start), min(each.stop, regions.stop)) for each in list_marked(base.lost)
            )
            runs += [(each.start, each.stop) for each in lost if each]
        return sorted(runs)

    async def hash(self, volume: str, regions: Sequence[int]) -> dict[int, bytes]:
        """Return the digests of the regions that are not zeros. That of a damaged one is UNREADABLE."""
        digests = dict.fromkeys(regions, ZEROS)
        if (base := self._bases.get(volume)) is not None:
            references = dict(zip(regions, await base.look_up(regions), strict=True))
            if lost := {region: LOST for region in regions if references[region] == LOST and region not in base.lost}:
                await base.record_lost(lost)
            marked = base.lost
            digests = {key: UNREADABLE if key in marked else Slot.of(each).digest for key, each in references.items()}

        changes = self._changes[volume]
        digests.update({each: Slot.of(changes[each]).digest for each in regions if each in changes})
        return {region: each for region, each in digests.items() if each != ZEROS}

    async def write(self, volume: str, regions: dict[int, tuple[Buffer, bytes]]) -> None:
        """Store ``regions``, each with its digest. Data that the vault already has is not stored again."""
        base = self._bases.get(volume)
        self.received_bytes += sum(len(data) for data, _ in regions.values())
        if base is not None:
            await base.repair({region: each for region, each in regions.items() if each[1] != ZEROS})

        present = await self.hash(volume, list(regions))
        new = {region: each for region, each in regions.items() if each[1] != present.get(region, ZEROS)}
        if not new.keys().isdisjoint(self._changes[volume]):
            await self.checkpoint()  # so that a manifest owns the data that is overwritten

        stored = {region: each for region, each in new.items() if each[1] != ZEROS}
        references = await self._archive.packs.append(self._pack, list(stored.values()))
        self._changes[volume] |= dict.fromkeys(new, HOLE) | dict(zip(stored, references, strict=True))

        is_due = abs(self._clock() - self._checkpoint_at) > CHECKPOINT_SECONDS
        if is_due or sum(map(len, self._changes.values())) >= CHECKPOINT_REGIONS:
            await self.checkpoint()

    async def mark_missing(self, volume: str, regions: Sequence[int]) -> None:
        """Keep earlier data out of ``regions``, which the source cannot read. The next transfer asks for them again."""
        missing = self._missing[volume]
        if len(missing) + sum(each not in missing for each in regions) > MAX_UNREADABLE_REGIONS:
            problem = f"volume {volume} has over {MAX_UNREADABLE_REGIONS} unreadable regions, which is the limit"
            raise UserError(problem, fix="replace its disk")
        if any(self._changes[volume].get(each, HOLE) != HOLE for each in regions):
            await self.checkpoint()  # so that a manifest owns the data that is overwritten
        self._changes[volume] |= dict.fromkeys(regions, MISSING)
        missing.set_each(regions)
        if sum(map(len, self._changes.values())) >= CHECKPOINT_REGIONS:
            await self.checkpoint()

    async def checkpoint(self) -> None:
        """Make all data that has arrived durable."""
        if any(self._changes.values()):
            point = await self._add_manifest("")
            self._bases = {name: StoredVolume(self._archive, point, name) for name in self.region_counts}
            self._changes = {name: {} for name in self.region_counts}
            self._pack = await self._archive.open_pack()
        self._checkpoint_at = self._clock()

    async def commit(self) -> StoredPoint:
        """End the transfer with a recovery point. Raises UserError if the vault's own data is damaged."""
        point = await self._add_manifest(choose_label(self.started_at, [each.label for each in self._archive.points]))
        if point.is_checkpoint:
            raise UserError("it has found damaged data during the transfer", fix="try again, which replaces that data")
        return point

    async def _add_manifest(self, label: str) -> StoredPoint:
        """Store the data received so far as the recovery point ``label``, and return it.

        If ``label`` is "", or if the vault has lost some of the data, store a checkpoint instead. A checkpoint cannot
        be restored, but the next transfer builds on it.
        """
        roots = {}
        damage = {}
        for name, changes in self._changes.items():
            base = self._bases.get(name)
            count = self.region_counts[name]
            base_root = base.root if base else HOLE
            roots[name], unreadable_runs = await self._archive.trees.update(base_root, count, changes, self._pack)

            # The regions below unreadable nodes, and the base's lost ones, stay lost unless they were sent again.
            damage[name] = lost = DirtyBitmap(count * REGION_BYTES)
            for run in (*unreadable_runs, *(list_marked(base.lost) if base else ())):
                lost.set_range(run)
            if lost:
                for region in changes:
                    lost.clear(region)
            lost.union(self._missing[name])

        # A recovery point may lack only what its source could not read.
        missing_regions = sum(map(len, self._missing.values()))
        is_damaged = sum(map(len, damage.values())) > missing_regions
        point = StoredPoint(self._archive.name, self._pack.number, "" if is_damaged else label)
        request = replace(self.request, tracked={})
        point.set_manifest(Manifest(self.id, request, self.started_at, self.received_bytes, roots, missing_regions))
        for name, lost in damage.items():
            for run in list_marked(lost):
                point.mark(name, run, is_lost=True)

        await self._archive.add(point, self._pack)
        return point
