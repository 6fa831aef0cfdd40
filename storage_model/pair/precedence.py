"""The order that decides which of two arrays keeps serving a pair, if each has continued without the other.

The handshake and the takeover logs at the witness use this one total order, so the arrays never both yield. The order
does not use epoch numbers, which partitioned arrays advance independently, and differently for each pair of a group.

The later forced operation prevails. Its time comes from a hybrid logical clock: the array's own clock, but later than
each forced operation that the array knows of. A wrong clock can therefore only misorder operations that were unaware of
each other.
"""

from typing import NamedTuple

from storage_model.pair.record import PairEpoch
from storage_model.pair.states import PairState

_UNKNOWN_TIME = 1
"""The time of a forced operation whose record has none, because it dates from release 0.2.0."""


class Precedence(NamedTuple):
    """The rank of one array. The array with the lower value yields."""

    forced_at: int
    """The time of the forced takeover or delete by which the array serves the pair, or 0 if there is none."""
    has_taken_over: bool
    serial: str


def compute_precedence(epoch: PairEpoch, forced_at: int, serial: str) -> Precedence:
    """Return the rank of the array ``serial``, given its committed epoch and its ``PairRecord.forced_at``."""
    if epoch.state is PairState.SMPL:
        has_taken_over = epoch.wwid_holder == serial
        is_forced = has_taken_over and epoch.is_forced
    else:
        has_taken_over = epoch.superseded not in ("", serial)
        is_forced = has_taken_over and epoch.is_forced_takeover

    return Precedence(max(forced_at, _UNKNOWN_TIME) if is_forced else 0, has_taken_over, serial)
