"""Requests to the peer's replica that only need an acknowledgement. A link loss counts as a rejection. [C]"""

from storage_model.pair.states import PairState
from storage_model.protocol.link_frames import Answer, Frame, FrameType, WriteFlag
from target.replication.link.interface import LinkDown
from target.replication.replica.replica import Replica


async def confirm_epoch(replica: Replica) -> bool:
    """Return True if the peer confirms that it is in PAIR in the same epoch and has not started a tiebreak."""
    return await _request_ack(replica, replica.make_frame(FrameType.CONFIRM))


async def send_suspended(replica: Replica, flags: int = 0) -> bool:
    """Notify the S-VOL's array that mirroring has stopped or is about to. Return True if it now shows PSUE."""
    return await _request_ack(replica, replica.make_frame(FrameType.STATE, length_bytes=PairState.PSUE, flags=flags))


async def flush_peer(replica: Replica) -> bool:
    """Flush the S-VOL of a suspended pair. Return True if that has succeeded."""
    return await _request_ack(replica, replica.make_frame(FrameType.DISK_PROBE, flags=WriteFlag.FUA))


async def _request_ack(replica: Replica, frame: Frame) -> bool:
    try:
        return replica.is_connected and (await replica.link.request(frame)).flags == Answer.DONE
    except LinkDown:
        return False
