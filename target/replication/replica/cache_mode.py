"""The rule by which a replica may complete a host's write before it is durable.

By default it may not, in any state of the pair, so no transition has writes to catch up with. The write cache is in use
only while the pair's epoch and the local logical unit both allow it.

The epoch has the setting because a host may write through one array, and flush through the other. An array that has
missed a takeover can answer that flush at once only if its peer cannot have started to cache alone. Each epoch in PAIR
follows a flush of both disks, and so does the end of a copy. In PAIR, the setting "off" therefore also means that
neither replica has an unflushed write that got GOOD.
"""

from typing import NamedTuple

from storage_model.options.write_cache import CacheSetting
from storage_model.pair.record import PairRecord
from storage_model.pair.states import PairState


class CacheMode(NamedTuple):
    """The durability of the writes to one replica."""

    is_write_through: bool
    """True if this array makes each change of a host durable before it gets GOOD."""
    is_agreed_off: bool
    """True if the peer is bound to do the same."""
    can_skip_flush: bool
    """True if a host's flush has nothing to do at either replica."""


def choose_cache_mode(record: PairRecord, *, is_cache_allowed: bool) -> CacheMode:
    """Return the mode of a replica with ``record``. ``is_cache_allowed`` is the choice of its logical unit."""
    is_unpaired = record.state is PairState.SMPL and record.prepared is None
    is_cached = is_cache_allowed and (is_unpaired or record.write_cache is CacheSetting.ON)
    is_agreed_off = record.write_cache is CacheSetting.OFF
    return CacheMode(not is_cached, is_agreed_off, is_agreed_off and record.state is PairState.PAIR)
