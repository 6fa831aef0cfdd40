"""Reads of the mismatches of a P-VOL that another program has changed, which get the data of the S-VOL. [C]

The S-VOL has every host write to a region unless the P-VOL has that region out of sync, so it can answer in any pair
state. Without its answer the read fails, because the local data is known to be wrong. Nothing is repaired: only an
operator's resync overwrites a mismatch.
"""

from contextlib import suppress

from storage_model.pair.dirty_bitmap import DirtyBitmap
from storage_model.pair.extents import find_gaps, intersect_extents
from storage_model.pair.record import MIRRORED_STATES
from storage_model.pair.states import PairRole
from storage_model.protocol.link_frames import MAX_READ_LENGTH, Answer, Frame, FrameType, WriteFlag
from storage_model.volume import Buffer, InTransition, MediumFailure
from target.replication.link.interface import LinkDown
from target.replication.replica.replica import Replica


async def read_withheld(replica: Replica, offset_bytes: int, length_bytes: int) -> Buffer:
    """Read a byte range of a P-VOL, with its withheld parts from the peer. Raises VolumeError.

    The peer is read last, so that its answer also shows that it has not taken over.
    """
    end = offset_bytes + length_bytes
    withheld = intersect_extents(replica.current.withheld, ((offset_bytes, end),))
    data = bytearray(length_bytes)

    held = await replica.range_lock.acquire(offset_bytes, length_bytes)  # a write may be at one replica only
    try:
        for low, high in find_gaps(withheld, offset_bytes, end):
            data[low - offset_bytes : high - offset_bytes] = await replica.watched_disk.read(low, high - low)
        for low, high in withheld:
            for start in range(low, high, MAX_READ_LENGTH):
                length = min(MAX_READ_LENGTH, high - start)
                data[start - offset_bytes : start - offset_bytes + length] = await _fetch(replica, start, length)
    finally:
        replica.range_lock.release(held)
    return data


async def _fetch(replica: Replica, offset_bytes: int, length_bytes: int) -> Buffer:
    """Return the peer's data. Raises InTransition if the pair is changing, and otherwise MediumFailure."""
    problem = f"another program has changed the data at byte {offset_bytes}, and {replica.sites.peer}"
    if not replica.is_connected:
        raise MediumFailure(f"{problem} is unreachable", offset_bytes=offset_bytes)

    frame = replica.make_frame(FrameType.READ, offset_bytes, length_bytes, WriteFlag.WITHHELD)
    reply = None
    with suppress(LinkDown):
        reply = await replica.link.request(frame)
    has_pair_changed = frame.epoch != replica.record.committed.epoch or replica.role is not PairRole.P_VOL
    if reply is None or reply.flags == Answer.STALE_EPOCH or has_pair_changed:
        raise InTransition(f"{problem} has not answered; the host must retry")

    # The bits are tested last, because a write to a suspended pair sets them before it starts.
    is_stale = any(map(replica.dirty.is_out_of_sync, DirtyBitmap.regions(offset_bytes, length_bytes)))
    if is_stale or reply.flags != Answer.DONE or len(reply.payload) != length_bytes:
        raise MediumFailure(f"{problem} has no current copy of it", offset_bytes=offset_bytes)
    return reply.payload


def can_answer(replica: Replica, frame: Frame) -> bool:
    """Return False if the S-VOL's data for a READ with the flag WITHHELD is lost, or has writes of its own."""
    has_failed = replica.identity.serial in replica.record.disk_failed or replica.disk_health.has_lost_writes
    is_suspended = replica.state not in MIRRORED_STATES
    is_written = is_suspended and replica.dirty.has_dirty(frame.offset_bytes, frame.length_bytes)
    return replica.current.is_usable and not (has_failed or is_written)
