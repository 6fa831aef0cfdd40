"""Mutants for the takeover logs of active/passive pairs. The module ``mutants`` describes the mechanism."""

from storage_model.pair import tiebreak
from target.replication.failover import forced_takeover
from tests.campaigns.model_check.mutant import Mutant, Patches
from tests.campaigns.model_check.scope import SCOPES


def _epoch_is_ignored() -> Patches:
    return [(module, "epoch_logs", lambda value: ("p-vol:log",)) for module in (tiebreak, forced_takeover)]


def _resync_counts_as_stale() -> Patches:
    return [(forced_takeover, "_list_writable_logs", lambda replica: tiebreak.takeover_logs(replica.record))]


STALENESS = (
    Mutant("writes-not-relayed", "an S-VOL ignores the peer's writes that the witness shows", SCOPES["stale-log"],
           lambda: [(forced_takeover, "_lacks_writes", lambda *_: False)], "N2"),
    Mutant("old-writes-count", "an entry of writes stays valid after the resync", SCOPES["stale-log"],
           _epoch_is_ignored, "N1"),
    Mutant("resync-counts-as-stale", "an entry covers the epoch of a prepared resync", SCOPES["stale-log"],
           _resync_counts_as_stale, "N1"),
    Mutant("takeover-not-relayed", "a P-VOL ignores the takeover that the witness shows", SCOPES["takeover-log"],
           lambda: [(forced_takeover, "_is_overruled", lambda *_: False)], "N2"),
)  # fmt: skip
