"""Mutants for the staleness notices of active/passive pairs. The module ``mutants`` describes the mechanism."""

from dataclasses import replace

from storage_model.pair.record import PairRecord
from target.replication.failover import staleness
from tests.model_check.mutant import Mutant, Patches
from tests.model_check.scope import SCOPES


def _epoch_is_ignored() -> Patches:
    original = staleness._lacks_writes
    return [(staleness, "_lacks_writes", lambda replica, entry: original(replica, replace(entry, epoch=99)))]


def _resync_counts_as_stale() -> Patches:
    def last_stale_epoch(record: PairRecord) -> int:
        return (record.prepared or record.committed).epoch

    return [(staleness, "_last_stale_epoch", last_stale_epoch)]


STALENESS = (
    Mutant("writes-not-relayed", "an S-VOL ignores the peer's writes that the witness shows", SCOPES["stale-notice"],
           lambda: [(staleness, "_lacks_writes", lambda *_: False)]),
    Mutant("old-writes-count", "a notice of writes stays valid after the resync", SCOPES["stale-notice"],
           _epoch_is_ignored),
    Mutant("resync-counts-as-stale", "a notice covers the epoch of a prepared resync", SCOPES["stale-notice"],
           _resync_counts_as_stale),
    Mutant("takeover-not-relayed", "a P-VOL ignores the takeover that the witness shows", SCOPES["takeover-notice"],
           lambda: [(staleness, "_is_superseded", lambda *_: False)]),
)  # fmt: skip
