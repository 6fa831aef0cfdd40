"""Comparison of the replicas by digests (checksums), for verify and for the resync after a crash. [C]

The P-VOL's array requests the peer's digests, and computes its own while the request is in flight. Both arrays skip
holes without reading them.

A resync does not write the data that compares equal, so a flush must be enough to make that data durable. This is true
of the dirty pages that a killed process has left. It is false after a failed writeback, when Linux keeps the data in
pages that count as clean. There are two defences:

- An array that knows of such a failure refuses the comparison, and the resync copies every out-of-sync region.
- The crash may have come before the failure was recorded. The target therefore drops its clean pages before it reads.

An array also refuses the comparison if its store is new, because reading both replicas would save no copying.
"""

import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from typing import NamedTuple

from storage_model.pair.digests import (
    BLOCK_BYTES,
    UNREADABLE,
    ZEROS,
    compute_digests,
    find_differing,
    find_unreadable,
    list_units,
)
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.extents import Extents, intersect_extents, merge_extents
from storage_model.pair.states import PairRole, PairState, Side
from storage_model.protocol.copy_frames import DigestFlag, StoreReport, decode_regions, encode_regions
from storage_model.protocol.link_frames import MAX_READ_LENGTH, Answer, Frame, FrameType
from storage_model.volume import Buffer, MediumFailure
from target.replication.data_path.holes import check_done
from target.replication.link.interface import LinkDown
from target.replication.replica.replica import Replica
from target.replication.replica.unreadable import complete_regions
from target.runtime.background_tasks import gather_all

log = logging.getLogger("pairvol.pair")

MAX_UNQUEUED_REGIONS = 4
"""The largest comparison that does not wait for ``CopyControl.scan_slots``. A host command may be waiting for it."""
MAX_INLINE_BYTES = 256 << 10
"""The most data that is hashed on the event loop. That takes 0.3 ms, and a thread costs about as much CPU time."""


def should_compare(replica: Replica) -> bool:
    """Return True if the resync that the P-VOL ``replica`` is starting should compare regions before it copies them."""
    return replica.dirty.has_coarse_bits and _can_compare(replica)


def is_comparing(replica: Replica) -> bool:
    """Return True while the resync that the P-VOL ``replica`` drives compares regions before it copies them."""
    return replica.state is PairState.COPY and replica.copy.comparison_epoch == replica.record.committed.epoch


def _can_compare(replica: Replica) -> bool:
    """Return False if a store of the pair is new or has lost writes, and no resync has completed since."""
    record = replica.record
    return not (
        record.has_new_store or record.needs_rewrite or record.disk_failed or replica.disk_health.has_lost_writes
    )


async def find_differences(replica: Replica, regions: Sequence[int], flags: DigestFlag) -> list[int]:
    """Compare the ascending ``regions`` of one span. Return the byte offsets of the regions or blocks that differ.

    Data that cannot be compared counts as different. In a mirroring pair, the caller holds the range lock at the P-VOL.
    Raises LinkDown or VolumeError.
    """
    return (await compare_regions(replica, regions, flags)).differing


class Differences(NamedTuple):
    """The regions or blocks that differ, and those among them that a replica cannot read."""

    differing: list[int]
    unreadable: list[int]
    changed_stores: tuple[str, ...] = ()
    """The arrays whose stores may have had a foreign write. It is empty if the peer does not report that."""


async def compare_regions(replica: Replica, regions: Sequence[int], flags: DigestFlag) -> Differences:
    """Like :func:`find_differences`, but also return the offsets of the unreadable ones. Raises LinkDown."""
    if replica.peer.pair is None:
        raise LinkDown(f"{replica.sites.peer} no longer serves the pair")

    offset, mask = encode_regions(regions)
    units = list_units(regions, flags.unit_bytes, replica.size_bytes)
    # Request first, so that both arrays read their disks at the same time.
    answer = replica.link.request(replica.make_frame(FrameType.DIGEST, offset, 0, flags, mask))
    local = await _read_digests(replica, regions, flags)
    reply = await answer

    # Equal digests prove nothing about a disk that has lost writes, because they may come from its cache.
    if DigestFlag.RESYNC in flags and (reply.flags == Answer.REFUSED or not _can_compare(replica)):
        if is_comparing(replica):
            log.info(
                "pair %s: comparison by checksum stopped: a store is new or has lost writes; the resync copies"
                " every out-of-sync region",
                replica.identity.name,
            )
        replica.copy.set_comparison_epoch(None)
        return Differences(units, [])

    if len(check_done(replica, reply).payload) != len(local):
        raise LinkDown(f"{replica.sites.peer} sent {len(reply.payload)} bytes of digests instead of {len(local)}")
    if DigestFlag.RESYNC in flags:
        replica.copy.count_compared(digest_bytes=len(local))

    peer = bytes(reply.payload)
    differing = find_differing(units, local, peer)
    unreadable = find_unreadable(units, local, peer) if differing else []
    return Differences(differing, unreadable, _list_changed_stores(replica, reply))


def _list_changed_stores(replica: Replica, reply: Frame) -> tuple[str, ...]:
    if reply.offset_bytes == StoreReport.UNKNOWN:
        return ()
    is_changed = {
        replica.identity.serial: replica.store.is_doubted(),
        replica.identity.peer_serial: reply.offset_bytes == StoreReport.CHANGED,
    }
    return tuple(serial for serial in is_changed if is_changed[serial])


async def copy_differences(
    replica: Replica, regions: Sequence[int], blocks: Sequence[int], copy: Callable[[int, int], Awaitable[None]]
) -> list[int]:
    """Copy the differing ``blocks`` of ``regions`` with ``copy(start, length)``, and count the regions as in sync.

    Return the offsets of the blocks that the source cannot read; their regions stay out of sync. The caller has held
    the range lock since it began to compare. Raises the exceptions of ``copy``.
    """
    skipped: list[int] = []

    async def copy_readable(start: int, end: int) -> None:
        skipped.extend(await replica.copy.unreadable.copy_readable(start, end - start, copy))

    reads = _split_reads(_to_extents(replica, blocks, BLOCK_BYTES))
    await gather_all(copy_readable(*extent) for extent in reads)

    complete = complete_regions(regions, skipped)
    mark_in_sync(replica, complete)
    differing_regions = {offset // REGION_BYTES for offset in blocks}
    replica.copy.count_compared(copied=len(differing_regions.intersection(complete)))
    return skipped


def mark_in_sync(replica: Replica, regions: Sequence[int]) -> None:
    """Count compared ``regions`` as in sync. Their dirty bits stay set until a checkpoint has flushed both disks."""
    for first, stop in merge_extents((region, region + 1) for region in regions):
        replica.dirty.on_copied(range(first, stop))
        replica.copy.unreadable.forget(first * REGION_BYTES, stop * REGION_BYTES)
    replica.copy.count_compared(regions=len(regions))


async def answer_digests(replica: Replica, frame: Frame) -> Frame:
    """Answer a DIGEST frame. Raises RemoteProtocolError or VolumeError."""
    flags = DigestFlag(frame.flags)
    digests = await _read_digests(replica, decode_regions(frame, replica.size_bytes), flags)
    if DigestFlag.RESYNC in flags and not _can_compare(replica):
        return Frame(FrameType.ANSWER, flags=Answer.REFUSED)
    report = StoreReport.CHANGED if replica.store.is_doubted() else StoreReport.UNCHANGED
    return Frame(FrameType.ANSWER, offset_bytes=report, payload=digests)


async def _read_digests(replica: Replica, regions: Sequence[int], flags: DigestFlag) -> bytes:
    """Return the concatenated digests of the local ``regions``, which are in one span. Raises VolumeError."""
    unit_bytes = flags.unit_bytes
    extents = _to_extents(replica, [region * REGION_BYTES for region in regions], REGION_BYTES)

    async with replica.copy.scan_slots if len(regions) > MAX_UNQUEUED_REGIONS else nullcontext():
        pieces, unreadable = await _read_allocated(replica, extents, flags)
        compute = partial(compute_digests, pieces, unit_bytes)
        is_small = sum(len(data) for _, data in pieces) <= MAX_INLINE_BYTES
        digests: dict[int, bytes] = compute() if is_small else await replica.store.run_in_thread(compute)

    for start, end in unreadable:
        digests |= dict.fromkeys(range(start - start % unit_bytes, end, unit_bytes), UNREADABLE)
    return b"".join([digests.get(offset, ZEROS) for offset in list_units(regions, unit_bytes, replica.size_bytes)])


async def _read_allocated(
    replica: Replica, extents: Extents, flags: DigestFlag
) -> tuple[Sequence[tuple[int, Buffer]], Extents]:
    """Return the offset and data of the allocated parts of ``extents``, and the parts that are unreadable."""
    is_resync = DigestFlag.RESYNC in flags
    is_p_vol = replica.role is PairRole.P_VOL
    # Only a verify at the P-VOL needs the disk watchdog, because the pair can then fail over if the disk stalls. A
    # stalled read at an S-VOL is caught by the link's request timeout.
    disk = replica.watched_disk if is_p_vol and not is_resync else replica.volume

    if disk is replica.volume:
        is_source_s_vol = replica.record.committed.source is Side.S_VOL
        # The target of the copy is the P-VOL if the source is the S-VOL, and vice versa.
        is_target = is_p_vol == is_source_s_vol
        with suppress(MediumFailure):  # the reads below locate the error
            found = await replica.volume.read_allocated(extents, is_uncached=is_target and DigestFlag.UNCACHED in flags)
            if found is not None:
                return found, ()

    # Find the allocated ranges, rounded outwards to whole blocks.
    allocated: list[tuple[int, int]] = []
    position = extents[0][0]
    end = extents[-1][1]
    while position < end:
        for extent in await disk.block_status(position, end - position):
            position = extent.offset_bytes + extent.length_bytes
            if extent.is_mapped:
                aligned_start = extent.offset_bytes & -BLOCK_BYTES
                aligned_end = position + -position % BLOCK_BYTES
                allocated.append((aligned_start, aligned_end))

    pieces: list[tuple[int, Buffer]] = []
    unreadable: list[tuple[int, int]] = []
    for start, end in _split_reads(intersect_extents(extents, merge_extents(allocated))):
        try:
            pieces.append((start, await disk.read(start, end - start)))
        except MediumFailure:
            unreadable.append((start, end))
    return pieces, tuple(unreadable)


def _to_extents(replica: Replica, offsets: Sequence[int], unit_bytes: int) -> Extents:
    """Return the byte ranges of the regions or blocks (``unit_bytes``) at ``offsets``."""
    size_bytes = replica.size_bytes
    return merge_extents((offset, min(offset + unit_bytes, size_bytes)) for offset in offsets)


def _split_reads(extents: Extents) -> list[tuple[int, int]]:
    """Split ``extents`` into byte ranges of at most ``MAX_READ_LENGTH``."""
    return [(at, min(at + MAX_READ_LENGTH, end)) for start, end in extents for at in range(start, end, MAX_READ_LENGTH)]
