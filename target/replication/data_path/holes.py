"""Sparse transfers to the peer's replica, for copies and for growth: holes and zeros are not sent as data. [C]"""

from typing import NamedTuple

from storage_model.errors import RemoteProtocolError
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.extents import Extents, intersect_extents, merge_extents
from storage_model.pair.zeros import find_zero_mask, split_at_zeros
from storage_model.protocol.copy_frames import decode_holes, encode_holes
from storage_model.protocol.link_frames import Answer, Frame, FrameType, WriteFlag
from storage_model.volume import Buffer
from target.replication.link.interface import LinkDown
from target.replication.replica.disk_health import DiskWatchdog
from target.replication.replica.replica import Replica
from target.runtime.background_tasks import gather_all
from target.volume import Volume

MAX_SCANNED_EXTENTS = 32
"""The number of extents after which a search for holes starts no further query. Host writes may be waiting for it."""


class PeerDiskError(LinkDown):
    """The peer failed a request because of its disk, not because the pair or the link has changed."""


class PeerHoles(NamedTuple):
    """The peer's answer to HOLES: the result of :func:`find_holes`, and ``Frame.unmaps_slowly``."""

    holes: Extents
    searched_to: int
    unmaps_slowly: bool


async def find_holes(volume: Volume | DiskWatchdog, start: int, end: int) -> tuple[Extents, int]:
    """Return the holes of at least one region from byte ``start`` on, and the offset at which the search has ended.

    That offset is after ``start``, and at most ``end``. Raises VolumeError.
    """
    holes: list[tuple[int, int]] = []
    scanned = 0
    while start < end and scanned < MAX_SCANNED_EXTENTS:
        extents = await volume.block_status(start, end - start)
        holes += ((each.offset_bytes, each.offset_bytes + each.length_bytes) for each in extents if not each.is_mapped)
        scanned += len(extents)
        start = extents[-1].offset_bytes + extents[-1].length_bytes

    large_holes = tuple((low, high) for low, high in merge_extents(holes) if high - low >= REGION_BYTES)
    return large_holes, start


async def is_hole(volume: Volume, offset_bytes: int, length_bytes: int) -> bool:
    """Return True if a whole byte range is known to be unallocated. Raises VolumeError."""
    extents = await volume.block_status(offset_bytes, length_bytes)
    return sum(extent.length_bytes for extent in extents if not extent.is_mapped) == length_bytes


async def answer_holes(volume: Volume, frame: Frame) -> Frame:
    """Answer a HOLES frame. Raises RemoteProtocolError or VolumeError."""
    _, end = decode_holes(frame.payload, frame.offset_bytes, volume.size_bytes)
    payload = encode_holes(*await find_holes(volume, frame.offset_bytes, end))
    return Frame(FrameType.ANSWER, offset_bytes=int(volume.is_unmap_slow()), payload=payload)


async def find_peer_holes(replica: Replica, start: int, end: int, flags: int = 0) -> PeerHoles:
    """Run :func:`find_holes` on the S-VOL. Raises LinkDown."""
    reply = await request_done(replica, replica.make_frame(FrameType.HOLES, start, 0, flags, encode_holes((), end)))
    try:
        return PeerHoles(*decode_holes(reply.payload, start, end), reply.unmaps_slowly)
    except RemoteProtocolError as error:
        raise LinkDown(str(error)) from None


async def find_common_holes(replica: Replica, disk: Volume | DiskWatchdog, start: int, end: int) -> tuple[Extents, int]:
    """Return the holes that both the local ``disk`` and the peer have, like :func:`find_holes`.

    Raises LinkDown or VolumeError.
    """
    peer_holes, end, _ = await find_peer_holes(replica, start, end)
    if not peer_holes:
        return (), end
    holes, end = await find_holes(disk, start, end)
    return intersect_extents(holes, peer_holes), end


async def send_sparse(replica: Replica, offset_bytes: int, data: Buffer, flags: int = 0) -> int:
    """Write ``data`` to the S-VOL, and deallocate its zero regions there. Return the bytes sent. Raises LinkDown."""
    view = memoryview(data)
    frames = []
    for run, is_zero in split_at_zeros(find_zero_mask(data), len(data)):
        if is_zero:
            payload: Buffer = b""
            kind: int = flags | WriteFlag.ZEROS
        else:
            payload = data if len(run) == len(data) else view[run.start : run.stop]
            kind = flags
        frames.append(replica.make_frame(FrameType.WRITE, offset_bytes + run.start, len(run), kind, payload))

    if len(frames) == 1:
        await request_done(replica, frames[0])
    else:
        await gather_all(request_done(replica, frame) for frame in frames)
    return sum(len(frame.payload) for frame in frames)


async def request_done(replica: Replica, frame: Frame) -> Frame:
    """Send a request to the peer's replica and return the answer. Raises LinkDown unless the request succeeded."""
    if replica.peer.pair is None:
        raise LinkDown(f"{replica.sites.peer} no longer serves the pair")
    return check_done(replica, await replica.link.request(frame))


def check_done(replica: Replica, reply: Frame) -> Frame:
    """Return the answer ``reply``. Raises LinkDown unless its request succeeded."""
    if reply.flags != Answer.DONE:
        kind = LinkDown if reply.flags in (Answer.STALE_EPOCH, Answer.NO_SUCH_PAIR) else PeerDiskError
        raise kind(f"{replica.sites.peer} failed the request ({reply.answer_name})")
    return reply
