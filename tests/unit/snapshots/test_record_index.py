"""The indexes of the snapshot records, against a scan of all records."""

from random import Random

from storage_model.snapshot import SnapshotKind, SnapshotRecord, SnapshotState
from target.snapshots.record_index import RecordIndex


def test_each_index_equals_a_scan_after_any_change() -> None:
    random = Random(0)
    index = RecordIndex([])
    for step in range(300):
        number, volume, scope = random.randrange(4), random.choice("ab"), random.choice("abg")
        record = SnapshotRecord(number, volume, scope, f"s{step}", SnapshotKind.USER, SnapshotState.VALID, 0.0, 512)
        index.update([record], [each for each in index.list_all() if random.random() < 0.1])

        records = index.list_all()
        assert index.by_is_exported.select(False) == records
        assert index.by_number.select(number) == [each for each in records if each.number == number]
        for name in "abg":
            assert index.by_volume.select(name) == [each for each in records if each.volume == name]
            assert index.by_scope.select(name) == [each for each in records if each.scope == name]
