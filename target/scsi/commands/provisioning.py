"""Logical block provisioning: UNMAP, WRITE SAME, GET LBA STATUS (SBC-3 4.7, 5.28, 5.40, 5.4). [C]

A fully provisioned LU (LBPME 0) rejects UNMAP and the UNMAP bit of WRITE SAME, and reports every block as mapped (SBC-3
4.7.2).

These commands carry no data, so neither the SAN nor the replication link limits how much of a volume hosts change at
once: fstrim sends 32 commands of 512 MiB. With a snapshot, all of that is copied first, and a pair would take the wait
for a stalled disk. The commands therefore run in pieces, and wait in the LU's queue instead of the disk's.
Most of such a range is usually a hole already. An unmap finds those pieces with one query, and skips them.
"""

from asyncio import Event
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import asynccontextmanager, nullcontext
from functools import partial
from itertools import batched, islice, starmap
from struct import Struct

from storage_model.errors import CheckCondition
from storage_model.standards import scsi_pages as pages
from storage_model.standards.scsi_cdb import ANCHOR, NDOB, UNMAP_ANCHOR, UNMAP_BIT, OperationCode, decode_block_cdb
from storage_model.standards.scsi_sense import AscAscq, SenseKey
from storage_model.volume import UNMAP_PIECE_BYTES, Pieces
from target.runtime.background_tasks import gather_all
from target.runtime.inflight_limit import InflightLimit
from target.scsi.commands.block import (
    CHUNK_BYTES,
    check_range,
    check_same_epoch,
    is_awaited,
    write_awaited,
    write_blocks,
)
from target.scsi.commands.supported import check_supported
from target.scsi.unit.command_context import CommandContext, invalid_field, invalid_parameter
from target.scsi.unit.logical_unit import LogicalUnit
from target.scsi.unit.task import ScsiTask, TaskOutcome

_UNMAP_DESCRIPTOR = Struct(">QI4x")  # SBC-3 5.28.2: LBA, number of blocks
_MAXIMUM_STATUS_DESCRIPTORS = 1024
_MAX_SEARCHED_PIECES = 64
"""The number of pieces in one search for holes. Writes to them wait for it."""
_CONCURRENT_RANGES = 8
"""The ranges of an UNMAP that share their flushes and round trips. More would lengthen the disk's queue for writes."""


@asynccontextmanager
async def _admitted(lu: LogicalUnit, task: ScsiTask, limit: InflightLimit, length_bytes: int) -> AsyncIterator[None]:
    """Wait until ``limit`` admits a piece of ``length_bytes``, or until ``task`` is aborted. Raises CheckCondition.

    The caller must hold no range lock, because an admitted piece may be waiting for it. Pieces are admitted in order
    of arrival, so a command cannot fall behind its own retry on another path.
    """
    epoch = lu.pair_epoch
    wakeup = Event()
    with task.calling_on_abort(wakeup.set):
        held = await limit.acquire_until(length_bytes, wakeup)

    try:
        _check_still_valid(lu, epoch)
        yield
    finally:
        if held is not None:
            limit.release(held)


def _check_still_valid(lu: LogicalUnit, epoch: int) -> None:
    """Make the host retry if the pair has changed during a wait, so that its access is checked again."""
    if lu.pair_epoch != epoch and not (lu.pair is not None and lu.pair.is_write_still_valid(epoch)):
        raise CheckCondition(SenseKey.ABORTED_COMMAND, AscAscq.NO_ADDITIONAL_SENSE)


def _split(start: int, end: int) -> Iterator[tuple[int, int]]:
    """Split a byte range into pieces (start, end) at multiples of their size, unless it fits into one."""
    while end - start > UNMAP_PIECE_BYTES:
        boundary = start - start % UNMAP_PIECE_BYTES + UNMAP_PIECE_BYTES
        yield start, boundary
        start = boundary
    if start < end:
        yield start, end


async def _zero_blocks(lu: LogicalUnit, task: ScsiTask, lba: int, count: int, *, is_unmap: bool) -> None:
    """Unmap a range, or write zeros to it."""
    start = lba * lu.block_length
    end = start + count * lu.block_length

    # A retry on another path could skip more holes than the original, which would then erase the host's next write.
    same_range = lu.zeroed_ranges.setdefault((lba, count), InflightLimit(1, 0))
    async with _admitted(lu, task, same_range, 0):
        await (_unmap_range if is_unmap else _write_zeros)(lu, task, start, end)


async def _write_zeros(lu: LogicalUnit, task: ScsiTask, start: int, end: int) -> None:
    """Write zeros to a byte range in pieces, because a store may have to write each of them."""
    write_zeros = lu.volume.write_zeros
    for low, high in _split(start, end):
        if task.is_aborted:
            return
        async with _admitted(lu, task, lu.slow_pieces, high - low):
            await _zero_piece(lu, task, low, high, write_zeros)


async def _unmap_range(lu: LogicalUnit, task: ScsiTask, start: int, end: int) -> None:
    """Unmap a byte range: in pieces and without its holes while the volume unmaps slowly, and then all the rest."""
    volume = lu.volume
    holes = _HoleSearch(lu, task, start, end)
    is_first_piece = True

    for low, high in _split(start, end):
        if await holes.try_skip(low, high):
            continue
        if task.is_aborted:
            return
        if not volume.is_unmap_slow(is_first_piece=is_first_piece):
            await _zero_piece(lu, task, low, end, volume.unmap)
            return

        async with _admitted(lu, task, lu.slow_pieces, high - low):
            await _zero_piece(lu, task, low, high, volume.unmap)
        is_first_piece = False


class _HoleSearch:
    """The search for the pieces of one unmapped byte range that are holes already. One query covers many pieces."""

    def __init__(self, lu: LogicalUnit, task: ScsiTask, start: int, end: int) -> None:
        self._lu = lu
        self._task = task
        self._end = end
        self._searched_to = start
        self._holes: Pieces = ()  # the result of the latest query

        # Short ranges are fast without a search, because many of them are admitted at once.
        # For a command that the peer awaits, a search would double the round trips.
        is_short = end - start <= UNMAP_PIECE_BYTES // 16
        self._is_worthwhile = not (is_short or is_awaited(lu, task))

    async def try_skip(self, low: int, high: int) -> bool:
        """Return True if the next piece, from byte ``low`` to ``high``, needs no unmap."""
        if self._is_worthwhile and low >= self._searched_to and self._lu.volume.is_unmap_slow():
            pieces = list(islice(_split(low, self._end), _MAX_SEARCHED_PIECES))
            self._searched_to = pieces[-1][1]
            self._holes = await self._query(pieces)
        return (low, high) in self._holes

    async def _query(self, pieces: Pieces) -> Pieces:
        """Return the ``pieces`` that need no unmap. There are none if an unmap would wait for an earlier write."""
        lu = self._lu
        first = pieces[0][0] // lu.block_length
        end = pieces[-1][1] // lu.block_length
        if self._task.is_aborted or lu.range_lock.has_exclusive(first, end):
            return ()
        return await lu.volume.skip_holes(pieces)


async def _zero_piece(
    lu: LogicalUnit, task: ScsiTask, offset: int, end_offset: int, zero: Callable[[int, int], Awaitable[None]]
) -> None:
    """Call ``zero`` for a byte range under a range lock, so that COMPARE AND WRITE excludes it like a write."""
    ranges = lu.range_lock
    epoch = lu.pair_epoch
    first = offset // lu.block_length
    end = end_offset // lu.block_length

    write = partial(zero, offset, end_offset - offset)
    is_flagged = is_awaited(lu, task)
    acquire = ranges.acquire_exclusive if is_flagged else ranges.acquire_shared  # as write_awaited requires
    held = await acquire(first, end)
    try:
        check_same_epoch(lu, epoch)
        if not task.is_aborted:  # a later write may have been acknowledged, and an abort or a reset may be waiting
            await (write_awaited(lu, task, offset, write) if is_flagged else write())
    finally:
        ranges.release(held)


async def _anchor_blocks(lu: LogicalUnit, task: ScsiTask, lba: int, count: int) -> None:
    """Anchor blocks by writing zeros, so that a later write to them cannot run out of space.

    SBC-3 4.7.3.2 allows anchored blocks to be mapped. Preallocation would not work, because a file system reports an
    allocated but unwritten extent as a hole.
    """
    await _fill(lu, task, lba, count, bytes(lu.block_length))


async def unmap(context: CommandContext) -> TaskOutcome:
    """Execute UNMAP. All descriptors are validated before the first takes effect (SBC-3 5.28)."""
    lu = context.lu
    cdb = context.cdb
    check_supported(context.row, lu)

    length = cdb[7] << 8 | cdb[8]
    if length == 0:
        return TaskOutcome()

    # An 8-byte header precedes the descriptors. A limit of 0 in the Block Limits page means no limit.
    parameters = bytes(context.parameter_list(length))
    if length < 8:
        raise CheckCondition(SenseKey.ILLEGAL_REQUEST, AscAscq.PARAMETER_LIST_LENGTH_ERROR)
    descriptors_length = min(parameters[2] << 8 | parameters[3], length - 8)
    count = descriptors_length // _UNMAP_DESCRIPTOR.size  # a partial last one is ignored (SBC-3 5.28.2)
    if count > lu.limits.maximum_unmap_block_descriptor_count > 0:
        raise invalid_parameter(2)

    ranges = list(_UNMAP_DESCRIPTOR.iter_unpack(parameters[8 : 8 + count * _UNMAP_DESCRIPTOR.size]))
    for lba, blocks in ranges:
        if blocks or lba > lu.block_count:  # an empty range may start at the end of the LU (SBC-3 5.28.2)
            check_range(lu, lba, blocks)
    if sum(blocks for _, blocks in ranges) > lu.limits.maximum_unmap_lba_count > 0:
        raise invalid_parameter(8)

    epoch = lu.pair_epoch

    async def apply(lba: int, blocks: int) -> None:
        _check_still_valid(lu, epoch)  # a concurrent range starts in a later iteration of the event loop
        if cdb[1] & UNMAP_ANCHOR:
            await _anchor_blocks(lu, context.task, lba, blocks)
        elif not context.task.is_aborted:
            await _zero_blocks(lu, context.task, lba, blocks, is_unmap=True)

    for group in batched(_merge_adjacent(ranges), _CONCURRENT_RANGES, strict=False):
        await (apply(*group[0]) if len(group) == 1 else gather_all(starmap(apply, group)))
    return TaskOutcome(transfer_length_bytes=length)


def _merge_adjacent(ranges: Iterable[tuple[int, int]]) -> Iterator[tuple[int, int]]:
    """Merge consecutive (LBA, count) ranges. This saves system calls and frees pages that span two ranges."""
    lba = 0
    count = 0
    for next_lba, next_count in ranges:
        if next_lba == lba + count:
            count += next_count
            continue
        if count:
            yield lba, count
        lba = next_lba
        count = next_count
    if count:
        yield lba, count


async def write_same(context: CommandContext) -> TaskOutcome:
    """Execute WRITE SAME(10/16) (SBC-3 5.40).

    A zero pattern with the UNMAP bit and without ANCHOR unmaps the range. In all other cases the pattern is written.
    Zeros without ANCHOR take space, but may then be reported as deallocated (SBC-3 4.7.3.5).

    A block count of 0 means "to the end of the LU". A thin LU rejects that (WSNZ 1), because hosts use WRITE SAME for
    discards and an empty discard must not erase the rest of the disk.
    """
    lu = context.lu
    task = context.task
    flags, lba, count = decode_block_cdb(context.cdb)
    no_data = context.cdb[0] == OperationCode.WRITE_SAME_16 and bool(flags & NDOB)
    if flags & UNMAP_BIT and not lu.is_thin:
        raise invalid_field(1, 3)
    if flags & ANCHOR and not flags & UNMAP_BIT:
        raise invalid_field(1, 4)

    check_range(lu, lba, count)
    to_the_end = not count
    if to_the_end:
        count = lu.block_count - lba
    if (to_the_end and lu.limits.wsnz) or count > lu.limits.maximum_write_same_length > 0:  # 0 means no limit
        raise invalid_field(7 if context.cdb[0] == OperationCode.WRITE_SAME_10 else 10)

    if not no_data and len(task.data_out) != lu.block_length:
        # The pattern must be exactly one block (SBC-3 5.40).
        raise invalid_field(1)
    pattern = bytes(lu.block_length) if no_data else bytes(task.data_out)

    if not flags & ANCHOR and not any(pattern):
        await _zero_blocks(lu, task, lba, count, is_unmap=flags & UNMAP_BIT != 0)
    else:
        await _fill(lu, task, lba, count, pattern)
    return TaskOutcome(transfer_length_bytes=0 if no_data else lu.block_length)


async def _fill(lu: LogicalUnit, task: ScsiTask, lba: int, count: int, pattern: bytes) -> None:
    step = CHUNK_BYTES // lu.block_length
    chunk = memoryview(pattern * min(step, count))
    for first in range(lba, lba + count, step):
        if task.is_aborted:
            return
        blocks = min(step, lba + count - first)
        is_slow = lu.volume.is_unmap_slow(is_first_piece=True)
        async with _admitted(lu, task, lu.slow_pieces, blocks * lu.block_length) if is_slow else nullcontext():
            await write_blocks(lu, task, first, chunk[: blocks * lu.block_length], fua=False)


async def get_lba_status(context: CommandContext) -> TaskOutcome:
    """Execute GET LBA STATUS. The number of extents is limited by the allocation length, and to 1024 (SBC-3 5.4)."""
    lu = context.lu
    cdb = context.cdb
    lba = int.from_bytes(cdb[2:10], "big")
    allocation_length = int.from_bytes(cdb[10:14], "big")
    check_range(lu, lba, 1)

    # The header has 8 bytes. Each descriptor has 16, with a 32-bit block count.
    wanted = min(max((allocation_length - 8) // 16, 1), _MAXIMUM_STATUS_DESCRIPTORS)
    blocks = min(lu.block_count - lba, 0xFFFFFFFF)
    if not lu.is_thin:
        return context.data_in(pages.lba_status([(lba, blocks, pages.LBA_STATUS_MAPPED)]), allocation_length)

    extents = await lu.volume.block_status(lba * lu.block_length, blocks * lu.block_length, wanted)
    descriptors: list[tuple[int, int, int]] = []
    for extent in extents[:wanted]:
        status = pages.LBA_STATUS_MAPPED if extent.is_mapped else pages.LBA_STATUS_DEALLOCATED
        descriptors.append((extent.offset_bytes // lu.block_length, extent.length_bytes // lu.block_length, status))
    return context.data_in(pages.lba_status(descriptors), allocation_length)
