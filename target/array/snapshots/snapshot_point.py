"""The check that the replicas of a group hold the data of one point in time, for an operator's snapshot. [C]"""

from collections.abc import Sequence

from storage_model.errors import UserError
from storage_model.pair.record import MIRRORED_STATES
from storage_model.pair.resync_image import was_suspended_with
from storage_model.pair.states import PairRole
from target.replication.replica.replica import Replica
from target.replication.resync.images import describe_inconsistency


def is_left_behind(replica: Replica) -> bool:
    """Return True if ``replica`` does not receive the writes of the P-VOL's hosts, because its pair is suspended."""
    return replica.is_fenced or (replica.role is PairRole.S_VOL and replica.state not in MIRRORED_STATES)


def check_snapshot_point(replicas: Sequence[Replica]) -> None:
    """Raise UserError unless each replica is consistent, and either all are current or all were suspended together."""
    for replica in replicas:
        if reason := describe_inconsistency(replica):
            raise UserError(
                f"the replica of pair {replica.identity.name} at this site is inconsistent: {reason}; wait for PAIR, or"
                " take the snapshot at the other site with --site"
            )
    if first := next(filter(is_left_behind, replicas), None):
        for other in replicas:
            if other is not first and not (is_left_behind(other) and was_suspended_with(first.record, other.record)):
                raise UserError(
                    f"pair {first.identity.name} was suspended without pair {other.identity.name}, so their replicas at"
                    " this site are from different times; resync the group first, or take a snapshot of each pair"
                )
