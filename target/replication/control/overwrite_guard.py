"""The check that keeps an operator's CREATE from overwriting a volume that has data or hosts. [C]

It runs before the request, without locks, so that the search for data does not delay the hosts of the source.
"""

from collections.abc import Sequence
from enum import IntFlag

from storage_model.nexus import ITNexus
from storage_model.pair.record import PairRefused
from storage_model.pair.request import PairRequest
from storage_model.pair.states import PairRole, Refusal
from storage_model.protocol.link_frames import Answer, FrameType, ReadyFlag
from storage_model.volume import VolumeError
from target.replication.control.pair import Pair
from target.replication.link.interface import LinkDown
from target.replication.replica.replica import Replica
from target.replication.resync.data_scan import has_data


class Usage(IntFlag):
    """The signs that an unpaired volume is in use."""

    NONE = 0
    DATA = 1
    HOSTS = 2
    """Hosts know the volume by its WWID, which changes if it becomes an S-VOL."""


async def find_usage(replica: Replica, requester: ITNexus | None = None) -> Usage:
    """Return the usage of the local volume, ignoring the session ``requester``. Unreadable blocks count as data."""
    is_served = not replica.is_rolled_back
    usage = Usage.HOSTS if is_served and any(host != requester for host in replica.hooks.list_hosts()) else Usage.NONE
    try:
        return usage | Usage.DATA if await has_data(replica.volume) else usage
    except VolumeError:
        return usage | Usage.DATA


async def check_overwrite(pairs: Sequence[Pair], request: PairRequest, requester: ITNexus) -> None:
    """Raise PairRefused if creating ``pairs`` would overwrite a volume that is in use.

    Without a copy, the operator declares the volumes identical; that is refused only if it is evidently wrong.
    """
    if any(pair.replica.role is not PairRole.SMPL for pair in pairs):
        raise PairRefused(Refusal.ALREADY_PAIRED)
    for pair in pairs:
        pair.handshake.check_connected()
    target = await _find_combined_usage(pairs, requester, is_local=request.remote_p_vol)
    if not target:
        return
    source = await _find_combined_usage(pairs, requester, is_local=not request.remote_p_vol)
    if request.no_copy and (Usage.DATA in source or Usage.DATA not in target):
        return
    if not source or Usage.DATA in target & ~source:
        raise PairRefused(Refusal.WRONG_DIRECTION)
    raise PairRefused(Refusal.HAS_DATA if Usage.DATA in target else Refusal.HAS_HOSTS)


async def _find_combined_usage(pairs: Sequence[Pair], requester: ITNexus, *, is_local: bool) -> Usage:
    combined = Usage.NONE
    for replica in (pair.replica for pair in pairs):  # one at a time, to limit memory and disk load
        combined |= await (find_usage(replica, requester) if is_local else _query_peer(replica))
        if Usage.DATA in combined:
            break
    return combined


async def _query_peer(replica: Replica) -> Usage:
    try:
        reply = await replica.link.request(replica.make_frame(FrameType.READY, flags=ReadyFlag.REPORT_USAGE))
    except LinkDown:
        raise PairRefused(Refusal.PEER_UNREACHABLE) from None
    if reply.flags != Answer.DONE:
        raise PairRefused(Refusal.NOT_CONFIGURED)
    return Usage(reply.length_bytes & (Usage.DATA | Usage.HOSTS))
