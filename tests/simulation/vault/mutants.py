"""Simulator mutants for backups. Each omits one safeguard, and ``scripts/simulate --backups`` must catch it."""

from dataclasses import replace
from typing import Any

from storage_model.pair.dirty_bitmap import REGION_BYTES, DirtyBitmap
from storage_model.snapshot import SnapshotKind
from target.backup import transfer, vault
from target.backup.images import VolumeImage
from target.backup.vault import Vault
from target.snapshots import array_snapshots
from target.snapshots.array_snapshots import ArraySnapshots
from target.snapshots.chain import SnapshotChain
from target.snapshots.change_tracker import ChangeTracker
from target.snapshots.side_file import SideFile
from tests.simulation.active_active_mutants import Method, Patch
from tests.simulation.event_loop import PROCESS


def _omitted(original: Method) -> Method:
    return lambda *_: None


def _live_volume(original: Method) -> Method:
    return lambda size_bytes, chain, number: VolumeImage(size_bytes, chain._base)


def _earlier_changes_cleared(original: Method) -> Method:
    def checkpoint(self: Any, *rest: Any) -> Any:
        self._before_checkpoint.clear_all()
        return original(self, *rest)

    return checkpoint


def _nothing_overwritten(original: Method) -> Method:
    return lambda point, checksum, overwritten: original(point, checksum, DirtyBitmap(0).compress())


def _any_transfer(original: Method) -> Method:
    return lambda self, request: getattr(self._backups.get(request.name), "transfer", None) or original(self, request)


def _flushed_only_at_sources(original: Method) -> Method:
    return lambda volumes: original(() if getattr(PROCESS.get(), "name", "") == "oslo" else volumes)


def _as_user_snapshot(original: Method) -> Method:
    return lambda self, file, record: original(
        self, file, replace(record, kind=SnapshotKind.USER) if record.point else record
    )


def _older_snapshot_ignored(original: Method) -> Method:
    async def overwrite(self: Any, number: int, regions: Any) -> None:
        await self.preserve([(each * REGION_BYTES, 1) for each in regions])
        file = self._require(number)
        await file.store({each: data[: file.region_bytes(each)] for each, data in regions.items()})

    return overwrite


def _newest_retained(original: Method) -> Method:
    return lambda points, retention: {number for number, _ in points[-sum(retention.values()) :]}


BACKUP_MUTANTS: dict[str, tuple[Patch, ...]] = {
    "backup-of-live-volumes": ((transfer, "SnapshotImage", _live_volume),),
    "fast-path-untracked": ((ChangeTracker, "record_writes", _omitted),),
    "restore-keeps-tracker": ((ArraySnapshots, "open_for_restore", lambda original: ArraySnapshots.get_snapshots),),
    "failed-transfer-clears-changes": ((ChangeTracker, "checkpoint", _earlier_changes_cleared),),
    "overwritten-regions-ignored": ((vault, "Base", _nothing_overwritten),),
    "late-request-accepted": ((Vault, "_require_transfer", _any_transfer),),
    "point-not-flushed": ((array_snapshots, "_flush_in_turn", _flushed_only_at_sources),),
    "full-vault-drops-points": ((SideFile, "__init__", _as_user_snapshot),),
    "download-changes-older-snapshot": ((SnapshotChain, "overwrite", _older_snapshot_ignored),),
    "later-point-displaces": ((vault, "select_retained", _newest_retained),),
    "transfer-snapshot-kept": ((ArraySnapshots, "discard", _omitted),),
}
