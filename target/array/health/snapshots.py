"""The health facts of an array's snapshots."""

from collections.abc import Iterator, Sequence
from itertools import groupby

from storage_model.health.facts import SnapshotFacts
from storage_model.snapshot import SnapshotKind, SnapshotRecord
from target.array.snapshots.exports import SnapshotExports
from target.snapshots.array_snapshots import ArraySnapshots


def list_snapshot_facts(snapshots: ArraySnapshots, exports: SnapshotExports) -> Iterator[SnapshotFacts]:
    """Yield one entry for each snapshot that is not deleted, oldest first."""
    existing = (each for each in snapshots.list_records() if not each.state.is_deleted)
    for _, group in groupby(existing, lambda record: record.number):
        records = list(group)
        yield SnapshotFacts(
            records[0].scope,
            records[0].name,
            records[0].created_at,
            sum(map(snapshots.get_used_bytes, records)),
            is_resync_image=records[0].kind is SnapshotKind.RESYNC,
            problem=next((each.problem for each in records if each.problem), ""),
            exported_to=next((each.export.host for each in records if each.export), ""),
            export_problem=_find_export_problem(snapshots, exports, records),
            is_restore_failed=any(each.is_restore_failed for each in records),
        )


def _find_export_problem(snapshots: ArraySnapshots, exports: SnapshotExports, records: Sequence[SnapshotRecord]) -> str:
    for record in records:
        if record.export is not None and record.volume in snapshots.volumes and not exports.is_served(record):
            if record.export.is_writable and snapshots.get_snapshots(record.volume).overlays.get(record.number) is None:
                return f"the overlay of volume {record.volume} is missing or damaged"
            return f"LUN {record.export.lun} now belongs to a volume"
    return ""
