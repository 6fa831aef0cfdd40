"""The rule by which a replica makes each host write durable before it gets GOOD. [C]

A write gets GOOD only when it is on stable storage or on two replicas that are in sync. Its host outlives a power loss
here, and would not repeat it. The target of a resync does not count, because the next resync would overwrite it with
the data of the source.

Such a write gets FUA at the local disk, so it never waits for the writes from before the suspension. Those are flushed
in the background (``Pair.flush_if_standalone``).
"""

import logging
from typing import TYPE_CHECKING

from storage_model.options.write_cache import CacheSetting
from storage_model.pair.replica_state import WriteMode
from storage_model.pair.states import PairState
from target.replication.data_path.early_flush import may_peer_complete_flush

if TYPE_CHECKING:
    from target.replication.replica.replica import Replica

log = logging.getLogger("pairvol.pair")

# Enum operations are slow in Python 3.11.
_PAIR = PairState.PAIR
_SMPL = PairState.SMPL
_CACHE_ON = CacheSetting.ON
_APPLIES_WRITES = WriteMode.LOCAL, WriteMode.MIRROR


def must_write_through(replica: "Replica") -> bool:
    """Return True if the replica serves alone, unless its cache is on. An unpaired volume is left to its LU."""
    if replica.state is _PAIR or replica.state is _SMPL or replica.current.write not in _APPLIES_WRITES:
        return False
    if replica.is_fetching:  # the S-VOL is the source, and gets each write with FUA
        return False
    return replica.unit.get_tuning().write_cache is not _CACHE_ON or may_peer_complete_flush(replica)


def log_unexpected_write_through(replica: "Replica") -> None:
    """Log that the replica writes through although its cache is on, if it does."""
    if replica.unit.get_tuning().write_cache is _CACHE_ON and must_write_through(replica):
        log.info(
            "pair %s: writing through although the write cache is on: %s may still complete a host's flush if it is"
            " only paused; writes are slower until the resync starts",
            replica.identity.name,
            replica.sites.peer,
        )
