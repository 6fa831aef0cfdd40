"""The snapshot that precedes an operator's repair of a mismatch. [C]

A prepared resync cannot be withdrawn, so its target takes the snapshot before the resync is requested. No lock of the
pair is held meanwhile, so a failover or a claim of the quorum disk can overtake the repair.
"""

from storage_model.pair.record import PairRefused
from storage_model.pair.request import PairRequest
from storage_model.pair.states import PairRole, Refusal, Side
from storage_model.protocol.link_frames import Answer, FrameType, ReadyFlag
from target.replication.link.interface import LinkDown
from target.replication.replica.replica import Replica
from target.replication.replica.replica_group import GroupImages


async def snapshot_target(replica: Replica, request: PairRequest, images: GroupImages) -> None:
    """Take the snapshot at the array whose replica the repair ``request`` overwrites. Raises PairRefused."""
    target_role = PairRole.P_VOL if request.good_side is Side.S_VOL else PairRole.S_VOL
    is_kept = await (images.keep_mismatch(replica) if replica.role is target_role else _keep_at_peer(replica))
    if not is_kept:
        raise PairRefused(Refusal.NO_SNAPSHOT)


async def _keep_at_peer(replica: Replica) -> bool:
    if not replica.is_connected:
        raise PairRefused(Refusal.PEER_UNREACHABLE)
    try:
        reply = await replica.link.request(replica.make_frame(FrameType.READY, flags=ReadyFlag.KEEP_MISMATCH))
    except LinkDown:
        raise PairRefused(Refusal.PEER_UNREACHABLE) from None
    return reply.flags == Answer.DONE
