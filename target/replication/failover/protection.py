"""The assessment of whether a failover of a stretched group would succeed now. [C]"""

from storage_model.pair.protection import Protection
from storage_model.pair.states import Arbiter, PairState
from target.replication.control.group import PairGroup
from target.replication.control.pair import Pair


def assess_protection(group: PairGroup, *, has_witness: bool, has_peer_witness: bool) -> Protection:
    """Return PROTECTED if either array could take over ``group``, or else the reason why one of them could not.

    The keyword arguments state whether each array's latest poll found the witness usable. An array that is isolated
    because of its state directory has dropped the link, so its peer reports DISCONNECTED too.
    """
    replicas = [replica for replica in group.replicas.members if not replica.record.committed.is_joining]
    if group.replicas.is_isolated or group.replicas.is_partitioned or not all(each.is_connected for each in replicas):
        return Protection.DISCONNECTED
    if any(each.state is not PairState.PAIR or each.record.rolled_back for each in replicas):
        return Protection.NOT_IN_SYNC
    if group.replicas.has_disk_fault or any(_has_bad_disk(group.pairs[each.identity.name]) for each in replicas):
        return Protection.DISK_FAULT
    if not has_witness:
        return Protection.WITNESS_UNUSABLE
    if not has_peer_witness:
        return Protection.WITNESS_UNUSABLE_AT_PEER
    if any(each.current.arbiter is not Arbiter.WITNESS or each.is_in_doubt for each in replicas):
        return Protection.ARBITER_PENDING
    return Protection.PROTECTED


def _has_bad_disk(pair: Pair) -> bool:
    return bool(pair.replica.record.disk_failed) or pair.replica.watched_disk.is_stalled or pair.s_vol.is_stalled
