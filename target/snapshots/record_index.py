"""The snapshot records of an array in memory, indexed so that a query visits only the records that it returns."""

from collections.abc import Callable, Hashable, Iterable, Sequence
from operator import attrgetter

from storage_model.snapshot import SnapshotRecord

type RecordKey = tuple[int, str]
"""The number of a snapshot, and the name of one of its volumes."""


class _Index:
    """Records, grouped by the value of ``classify``."""

    def __init__(self, classify: Callable[[SnapshotRecord], Hashable]) -> None:
        self._classify = classify
        self._groups: dict[Hashable, dict[RecordKey, SnapshotRecord]] = {}

    def select(self, value: Hashable) -> list[SnapshotRecord]:
        """Return the records with ``value``, oldest first."""
        return _sort(self._groups.get(value, {}))

    def replace(self, key: RecordKey, old: SnapshotRecord | None, new: SnapshotRecord | None) -> None:
        # The new record comes first, so that another thread never misses a record that only changes.
        if new is not None:
            self._groups.setdefault(self._classify(new), {})[key] = new
        if old is None:
            return

        old_value = self._classify(old)
        if new is None or self._classify(new) != old_value:
            del self._groups[old_value][key]
            if not self._groups[old_value]:
                del self._groups[old_value]


class RecordIndex:
    """All records. Only the event loop may change them, but any thread may query them."""

    def __init__(self, records: Iterable[SnapshotRecord]) -> None:
        self.by_key: dict[RecordKey, SnapshotRecord] = {}
        self.by_number = _Index(attrgetter("number"))
        self.by_volume = _Index(attrgetter("volume"))
        self.by_scope = _Index(attrgetter("scope"))
        self.by_is_exported = _Index(lambda record: record.export is not None)
        self.update(list(records), ())

    def list_all(self) -> list[SnapshotRecord]:
        """Return all records, oldest first."""
        return _sort(self.by_key)

    def update(self, changed: Sequence[SnapshotRecord], removed: Sequence[SnapshotRecord]) -> None:
        """Add or replace the records ``changed``, and then delete ``removed``."""
        new = {(record.number, record.volume): record for record in changed}
        for key, record in new.items():
            self._reindex(key, record)
        self.by_key |= new  # in one step, so that another thread lists all records of a group's snapshot or none

        for record in removed:
            self._reindex((record.number, record.volume), None)
            del self.by_key[record.number, record.volume]

    def _reindex(self, key: RecordKey, new: SnapshotRecord | None) -> None:
        for index in self.by_number, self.by_volume, self.by_scope, self.by_is_exported:
            index.replace(key, self.by_key.get(key), new)


def _sort(records: dict[RecordKey, SnapshotRecord]) -> list[SnapshotRecord]:
    records = records.copy()  # one step, so that the event loop may change the original meanwhile
    return [records[key] for key in sorted(records)]
