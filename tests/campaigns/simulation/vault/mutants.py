"""Simulator mutants for backups. Each omits one safeguard, and ``scripts/verify simulate --backups`` must catch it."""

from dataclasses import replace
from typing import Any

from storage_model.pair.dirty_bitmap import DirtyBitmap
from target.backup.data_path.images import SalvagedSnapshotImage
from target.backup.vault import receiver
from target.backup.vault.archive import Archive
from target.backup.vault.packs import Packs
from target.backup.vault.vault_backup import VaultBackup
from target.catalog.retention import Retention
from target.snapshots.array_snapshots import ArraySnapshots
from target.snapshots.chain import SnapshotChain
from target.snapshots.change_tracker import ChangeTracker
from tests.campaigns.simulation.invariants import Invariant
from tests.campaigns.simulation.mutant import Method, Mutant, Search


def _omitted(original: Method) -> Method:
    return lambda *_: None


def _live_volume(original: Method) -> Method:
    return lambda self, offset_bytes, length_bytes: self.chain._base.read(offset_bytes, length_bytes)


def _older_snapshots_ignored(original: Method) -> Method:
    def find_unpreserved(self: Any, first: int, end: int) -> Any:
        if self._receiver is not None and self._receiver.number in self._unreleased:
            return original(self, first, end) & self._unreleased[self._receiver.number].get_bits(first, end)
        return original(self, first, end)

    return find_unpreserved


def _earlier_changes_cleared(original: Method) -> Method:
    def checkpoint(self: Any, *rest: Any) -> Any:
        self._before_checkpoint.clear_all()
        return original(self, *rest)

    return checkpoint


def _one_region_lost(original: Method) -> Method:
    def save(self: Any) -> Any:
        if (saved := original(self)) is None:
            return None
        changed = DirtyBitmap.decompress(saved.changed, saved.base.size_bytes)
        changed.clear(changed.next_dirty(0) or 0)
        return replace(saved, changed=changed.compress())

    return save


def _nothing_overwritten(original: Method) -> Method:
    return lambda point, overwritten: original(point, DirtyBitmap(0).compress())


def _any_transfer(original: Method) -> Method:
    return lambda self, id: self.transfer is not None and not any(each.id == id for each in self.archive.points)


def _not_synced(original: Method) -> Method:
    return lambda self, paths: original(self, [])


def _without_heirs(original: Method) -> Method:
    return lambda *_: []


def _without_previous(original: Method) -> Method:
    async def free_volume(self: Any, tombstone: Any, volume: str) -> None:
        heirs = [each.roots[volume] for each in self._list_heirs(tombstone, volume)]
        async for visit in self.trees.walk(tombstone.roots[volume], tombstone.regions[volume], heirs):
            await self.packs.free_regions(visit.data.values())
        await original(self, tombstone, volume)

    return free_volume


def _nothing_freed(original: Method) -> Method:
    return lambda self, references: original(self, [])


def _newest_retained(original: Method) -> Method:
    return lambda self, *arguments: original(Retention(self.count_most(1)), *arguments)


BACKUP_MUTANTS = {
    "backup-of-live-volumes": Mutant(
        (SalvagedSnapshotImage, "_read_range", _live_volume),
        caught_by=Search(Invariant.EXACT_POINTS),
    ),
    "release-ignores-older-snapshots": Mutant(
        (SnapshotChain, "_find_unpreserved", _older_snapshots_ignored),
        caught_by=Search(Invariant.STABLE_SNAPSHOTS),
    ),
    "fast-path-untracked": Mutant(
        (ChangeTracker, "record_writes", _omitted),
        caught_by=Search(Invariant.EXACT_POINTS),
    ),
    "restore-keeps-tracker": Mutant(
        (ArraySnapshots, "open_for_restore", lambda original: ArraySnapshots.get_snapshots),
        caught_by=Search(Invariant.EXACT_POINTS),
    ),
    "failed-transfer-clears-changes": Mutant(
        (ChangeTracker, "checkpoint", _earlier_changes_cleared),
        caught_by=Search(Invariant.EXACT_POINTS),
    ),
    "restart-loses-one-region": Mutant(
        (ChangeTracker, "save", _one_region_lost),
        caught_by=Search(Invariant.EXACT_POINTS),
    ),
    "overwritten-regions-ignored": Mutant(
        (receiver, "Base", _nothing_overwritten),
        caught_by=Search(Invariant.EXACT_POINTS),
    ),
    "late-request-accepted": Mutant(
        (VaultBackup, "has_transfer", _any_transfer),
        caught_by=Search(Invariant.EXACT_POINTS),
    ),
    "point-not-flushed": Mutant(
        (Packs, "_sync", _not_synced),
        caught_by=Search(Invariant.STABLE_POINTS),
    ),
    "deletion-ignores-next-point": Mutant(
        (Archive, "_list_heirs", _without_heirs),
        caught_by=Search(Invariant.STABLE_POINTS),
    ),
    "deletion-ignores-previous-point": Mutant(
        (Archive, "_free_volume", _without_previous),
        caught_by=Search(Invariant.STABLE_POINTS),
    ),
    "deletion-keeps-data": Mutant(
        (Packs, "free_regions", _nothing_freed),
        caught_by=Search(Invariant.NO_LEFTOVERS),
    ),
    "later-point-displaces": Mutant(
        (Retention, "select", _newest_retained),
        caught_by=Search(Invariant.RETENTION),
    ),
    "base-never-recorded": Mutant(
        (ChangeTracker, "on_committed", _omitted),
        caught_by=Search(Invariant.INCREMENTAL_BACKUPS),
    ),
    "transfer-snapshot-kept": Mutant(
        (ArraySnapshots, "discard", _omitted),
        caught_by=Search(Invariant.NO_LEFTOVERS),
    ),
}
