"""Block commands (SBC-3 5). READ and WRITE are the data path and minimise calls and copies. [C]"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import nullcontext
from functools import partial
from typing import Final

from storage_model.errors import CheckCondition
from storage_model.protocol.forward_frames import ForwardedCommand
from storage_model.standards import scsi_pages as pages
from storage_model.standards.scsi_cdb import FUA, cdb_length, decode_block_cdb
from storage_model.standards.scsi_sense import AscAscq, SenseKey
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import Buffer, NotStarted
from target.runtime.completion import Completion
from target.scsi.unit.command_context import CommandContext, invalid_field
from target.scsi.unit.logical_unit import LinkTransfer, LogicalUnit, PairCoordinator
from target.scsi.unit.task import PEER_NEXUS, ScsiTask, TaskOutcome

CHUNK_BYTES = 1 << 20
"""Chunk size for commands that process large ranges. They check for an abort between chunks."""

MAX_VOLUME_WRITE_BYTES: Final = 4 << 20
"""Maximum size of one volume write. A replicated write must fit into one frame of the replication link."""

_BUSY_OUTCOME: Final = TaskOutcome(ScsiStatus.BUSY)
_PROTECT: Final = 0xE0
_TRANSFER_LENGTH_BYTE = {6: 4, 10: 7, 12: 6, 16: 10}


def check_range(lu: LogicalUnit, lba: int, count: int) -> None:
    """Raise LOGICAL BLOCK ADDRESS OUT OF RANGE if the range, even an empty one, is beyond the end (SBC-3 4.5.2)."""
    if lba + count > lu.block_count or lba >= lu.block_count:
        if lu.pair is not None:
            lu.pair.check_capacity()
        raise CheckCondition(
            SenseKey.ILLEGAL_REQUEST, AscAscq.LOGICAL_BLOCK_ADDRESS_OUT_OF_RANGE, information=max(lba, lu.block_count)
        )


def check_medium(lu: LogicalUnit) -> None:
    """Raise NOT READY if the medium is ejected. A stopped LU still reports its capacity (SBC-3 5.15)."""
    if not lu.is_loaded:
        raise CheckCondition(SenseKey.NOT_READY, AscAscq.MEDIUM_NOT_PRESENT)


def parse_transfer(context: CommandContext) -> tuple[int, int, int]:
    """Return flags, LBA and block count, checked against capacity and MAXIMUM TRANSFER LENGTH (SBC-3 6.6.4)."""
    lu = context.lu
    fields = context.row.decode_blocks(context.cdb)
    _, lba, count = fields
    block_count = lu.block_count
    if lba + count > block_count or lba >= block_count:
        check_range(lu, lba, count)
    if count * lu.block_length > lu.max_transfer_bytes:
        raise invalid_field(_TRANSFER_LENGTH_BYTE[cdb_length(context.cdb[0])])
    return fields


def get_data_out(context: CommandContext, length: int) -> Buffer:
    """Return the command's Data-Out, cut to the ``length`` bytes that its CDB specifies.

    If the initiator sent less, the data may end inside a block. It is still written, and the difference is reported as
    a residual (RFC 7143 §11.4.5.1).

    If the initiator sent more and bits 7:5 of CDB byte 1 are non-zero, raise INVALID FIELD IN CDB. Those bits then
    announce protection information, which is unsupported, rather than a SCSI-2 LUN.
    """
    data = context.task.data_out
    if len(data) > length and context.cdb[1] & _PROTECT and context.row.length > 6:
        raise invalid_field(1, 7)
    return data if len(data) == length else memoryview(data)[:length]


def get_compare_data(context: CommandContext, length: int) -> Buffer:
    """Return exactly ``length`` bytes of Data-Out for a comparison.

    Shorter data raises ``CheckCondition``, because GOOD status would cover blocks that were never compared.
    """
    data = get_data_out(context, length)
    if len(data) < length:
        raise CheckCondition(SenseKey.ILLEGAL_REQUEST, AscAscq.INVALID_FIELD_IN_COMMAND_INFORMATION_UNIT)
    return data


async def write_blocks(
    lu: LogicalUnit, task: ScsiTask, lba: int, data: Buffer, transfer_length_bytes: int = 0, *, fua: bool
) -> TaskOutcome:
    """Write whole blocks under a shared range lock. Skip the remaining data if the task is aborted.

    Returns a GOOD outcome with ``transfer_length_bytes``, so that WRITE needs no additional coroutine.
    """
    # A replicated write needs an exclusive lock in two cases: the peer has forwarded it and completes it as soon as the
    # mirrored data arrives there, or it may have to wait for the replication link.
    if data and lu.pair is not None and (is_awaited(lu, task) or _must_queue(lu, lu.pair, lba, len(data), fua=fua)):
        await _write_queued(lu, lu.pair, task, lba, memoryview(data), fua=fua)
    elif data:
        length = len(data)
        block_length = lu.block_length
        ranges = lu.range_lock
        end = lba + length // block_length

        # The pair can change only during a wait, so an uncontended write needs no epoch check.
        epoch: int | None = None
        if ranges.exclusive:
            epoch = lu.pair_epoch
            held = await ranges.acquire_shared(lba, end)
        else:
            held = ranges.acquire_shared_nowait(lba, end)

        try:
            if epoch is not None:
                check_same_epoch(lu, epoch)
            if not task.is_aborted:
                if length <= MAX_VOLUME_WRITE_BYTES:
                    await lu.volume.write(lba * block_length, data, fua=fua)
                else:
                    await _write_chunks(lu, task, lba * block_length, memoryview(data), fua=fua)
        finally:
            ranges.release(held)
    return TaskOutcome(ScsiStatus.GOOD, b"", b"", transfer_length_bytes)


def _must_queue(lu: LogicalUnit, pair: PairCoordinator, lba: int, length_bytes: int, *, fua: bool) -> bool:
    """Return True if a write must yield, if the link is full, or if a write that may be waiting overlaps this one."""
    end = lba + length_bytes // lu.block_length
    if lu.must_yield(length_bytes, fua=fua) or lu.range_lock.has_exclusive(lba, end):
        return True
    return not pair.try_admit_write(length_bytes)


async def _write_queued(
    lu: LogicalUnit, pair: PairCoordinator, task: ScsiTask, lba: int, data: memoryview, *, fua: bool
) -> None:
    """Write whole blocks in the pieces that the replication link admits.

    The exclusive lock keeps overlapping writes in their order of arrival. Otherwise a write could wait here until its
    host has retried it at the peer, and then overwrite newer data. The lock delays neither reads nor a resync.
    """
    epoch = lu.pair_epoch
    offset = lba * lu.block_length
    held = await lu.range_lock.acquire_exclusive(lba, lba + len(data) // lu.block_length)
    try:
        is_yielding = lu.must_yield(len(data), fua=fua)
        is_flushed_once = is_yielding and not is_awaited(lu, task)  # the peer would not wait for that flush
        async with pair.flushing_once(offset, len(data)) if is_flushed_once else nullcontext():
            with pair.link_transfer(from_peer=task.nexus is PEER_NEXUS, is_yielding=is_yielding) as transfer:
                while data and not task.is_aborted:
                    wanted = min(len(data), MAX_VOLUME_WRITE_BYTES)
                    length = await wait_for_link(task, transfer, wanted, is_divisible=True)
                    if not pair.is_write_still_valid(epoch):  # the pair has changed during a wait; the host retries
                        raise CheckCondition(SenseKey.ABORTED_COMMAND, AscAscq.NO_ADDITIONAL_SENSE)

                    if not task.is_aborted:
                        await write_awaited(lu, task, offset, partial(lu.volume.write, offset, data[:length], fua=fua))
                    offset += length
                    data = data[length:]
    finally:
        lu.range_lock.release(held)


async def wait_for_link(task: ScsiTask, transfer: LinkTransfer, length_bytes: int, *, is_divisible: bool) -> int:
    """Wait until the replication link admits a piece of ``task`` or the task is aborted. Return the piece's length."""
    with task.calling_on_abort(transfer.cancel):
        return await transfer.admit(length_bytes, is_divisible=is_divisible)


async def write_bytes(
    lu: LogicalUnit, task: ScsiTask, lba: int, data: Buffer, transfer_length_bytes: int = 0, *, fua: bool
) -> TaskOutcome:
    """Write ``data`` at ``lba`` and return a GOOD outcome. A partial last block is written by read-modify-write."""
    block_length = lu.block_length
    epoch = lu.pair_epoch
    whole_blocks = len(data) // block_length
    whole_bytes = whole_blocks * block_length
    outcome = await write_blocks(lu, task, lba, memoryview(data)[:whole_bytes], transfer_length_bytes, fua=fua)

    rest = memoryview(data)[whole_bytes:]
    if rest:
        # The lock is exclusive, because a write between the read and the write of this block would be lost.
        last_lba = lba + whole_blocks
        held = await lu.range_lock.acquire_exclusive(last_lba, last_lba + 1)
        try:
            block = bytearray(await lu.volume.read(last_lba * block_length, block_length))
            block[: len(rest)] = rest
            check_same_epoch(lu, epoch)
            if not task.is_aborted:
                await lu.volume.write(last_lba * block_length, block, fua=fua)
        finally:
            lu.range_lock.release(held)
    return outcome


async def _write_chunks(lu: LogicalUnit, task: ScsiTask, offset_bytes: int, data: memoryview, *, fua: bool) -> None:
    for start in range(0, len(data), MAX_VOLUME_WRITE_BYTES):
        if task.is_aborted:
            return
        await lu.volume.write(offset_bytes + start, data[start : start + MAX_VOLUME_WRITE_BYTES], fua=fua)


def read(context: CommandContext) -> Awaitable[TaskOutcome] | TaskOutcome:
    """Execute READ(6/10/12/16) (SBC-3 5.9 to 5.12). With FUA, the write cache is flushed first."""
    flags, lba, count = parse_transfer(context)
    if not count:
        return TaskOutcome()

    lu = context.lu
    if flags & FUA or lu.range_lock.read_locking is not None:
        return _read(lu, flags, lba, count)  # only the coroutine can wait for a flush or a range lock

    # Take the cheapest way that the volume accepts: zero-copy, a read without waiting, a callback, or a coroutine.
    direct = lu.direct_volume
    offset = lba * lu.block_length
    length = count * lu.block_length
    if direct is not None:
        if context.task.can_zero_copy and (file_range := direct.file_range_now(offset, length)) is not None:
            return TaskOutcome(ScsiStatus.GOOD, b"", b"", length, file_range)
        if (data := direct.read_now(offset, length)) is not None:
            return TaskOutcome(ScsiStatus.GOOD, data, b"", length)
    if lu.batch_volume is not None:
        completion: Completion[TaskOutcome] = Completion()
        if lu.batch_volume.submit_reads([(offset, length)], partial(_on_read_done, completion)):
            return completion
    return _read(lu, flags, lba, count)


def _on_read_done(completion: Completion[TaskOutcome], result: Sequence[Buffer] | Exception) -> None:
    completion.complete(
        result if isinstance(result, Exception) else TaskOutcome(ScsiStatus.GOOD, result[0], b"", len(result[0]))
    )


async def _read(lu: LogicalUnit, flags: int, lba: int, count: int) -> TaskOutcome:
    block_length = lu.block_length
    length = count * block_length
    if flags & FUA:
        await lu.volume.flush()
    if lu.range_lock.read_locking is None:
        data = await lu.volume.read(lba * block_length, length)
    else:
        data = await read_blocks(lu, lba, count)
    return TaskOutcome(ScsiStatus.GOOD, data, b"", length)


async def read_blocks(lu: LogicalUnit, lba: int, count: int) -> Buffer:
    """Read whole blocks. A concurrent WRITE ATOMIC is seen completely or not at all (SBC-4 4.29.3.2)."""
    ranges = lu.range_lock
    block_length = lu.block_length
    if ranges.read_locking is None:
        return await lu.volume.read(lba * block_length, count * block_length)
    held = await ranges.acquire_shared(lba, lba + count)
    try:
        return await lu.volume.read(lba * block_length, count * block_length)
    finally:
        ranges.release(held)


def write(context: CommandContext) -> Awaitable[TaskOutcome] | TaskOutcome:
    """Execute WRITE(6/10/12/16) (SBC-3 5.30 to 5.33)."""
    flags, lba, count = parse_transfer(context)
    lu = context.lu
    data = context.task.data_out
    direct = lu.direct_volume
    offset = lba * lu.block_length
    length = count * lu.block_length
    fua = flags & FUA != 0

    if len(data) != length:  # a residual, so the data may end inside a block
        return write_bytes(lu, context.task, lba, get_data_out(context, length), length, fua=fua)

    # Take the cheapest way that the volume accepts: a write without waiting, a callback, or a coroutine. Only the
    # coroutine can wait for a range lock or split the data.
    if 0 < length <= MAX_VOLUME_WRITE_BYTES and not (lu.range_lock.exclusive or context.task.is_aborted):
        outcome = TaskOutcome(ScsiStatus.GOOD, b"", b"", length)
        writes = [(offset, data)]
        if direct is not None and not fua and direct.write_now(writes):
            return outcome  # only a write that stalls needs a range lock, and register_stalled takes that

        # Test the lock again. If write_now stalled on the disk before it failed, another thread has run the event loop
        # meanwhile, and commands that requested an exclusive lock are now waiting for this write to end.
        if lu.range_lock.exclusive:
            return _BUSY_OUTCOME

        completion: Completion[TaskOutcome] = Completion()
        if lu.submit_writes(writes, partial(_on_write_done, completion, outcome), fua=fua):
            return completion
    return write_blocks(lu, context.task, lba, data, length, fua=fua)


def _on_write_done(completion: Completion[TaskOutcome], outcome: TaskOutcome, error: Exception | None) -> None:
    completion.complete(_BUSY_OUTCOME if isinstance(error, NotStarted) else error or outcome)


async def write_and_verify(context: CommandContext) -> TaskOutcome:
    """Execute WRITE AND VERIFY(10/12/16): write with FUA and, if BYTCHK is 01b, compare (SBC-3 5.34)."""
    flags, lba, count = parse_transfer(context)
    byte_check = flags >> 1 & 0x03
    if byte_check > 1:
        raise invalid_field(1, 2)
    length = count * context.lu.block_length
    data = get_data_out(context, length)
    outcome = await write_bytes(context.lu, context.task, lba, data, length, fua=True)
    if byte_check == 1 and data:
        await _compare(context.lu, lba, data)
    return outcome


async def verify(context: CommandContext) -> TaskOutcome:
    """Execute VERIFY(10/12/16) (SBC-3 5.29).

    BYTCHK 0 checks that the blocks are readable, 1 compares them with the Data-Out, and 3 compares each block with a
    single Data-Out block.
    """
    lu = context.lu
    task = context.task
    flags, lba, count = decode_block_cdb(context.cdb)
    byte_check = flags >> 1 & 0x03
    if byte_check == 2:  # reserved
        raise invalid_field(1, 2)
    check_range(lu, lba, count)

    if byte_check == 1:
        parse_transfer(context)  # MAXIMUM TRANSFER LENGTH applies only if the blocks are transferred
        data = get_compare_data(context, count * lu.block_length)
        if data:
            await _compare(lu, lba, data)
        return TaskOutcome(transfer_length_bytes=len(data))

    # The range can be the whole LU, so it is read in chunks, with a check for an abort before each.
    pattern = bytes(get_compare_data(context, lu.block_length)) if byte_check == 3 and count else b""
    step = CHUNK_BYTES // lu.block_length
    for first in range(lba, lba + count, step):
        if task.is_aborted:
            break
        blocks = min(step, lba + count - first)
        if pattern:
            await _compare(lu, first, pattern * blocks, wrap=lu.block_length)
        elif await _is_allocated(lu, first, blocks):  # a hole cannot have a medium error
            await read_blocks(lu, first, blocks)
    return TaskOutcome(transfer_length_bytes=len(pattern))


async def _is_allocated(lu: LogicalUnit, lba: int, count: int) -> bool:
    extents = await lu.volume.block_status(lba * lu.block_length, count * lu.block_length)
    hole_bytes = sum(extent.length_bytes for extent in extents if not extent.is_mapped)
    return hole_bytes < count * lu.block_length  # the extents may cover only the start of the range


async def _compare(lu: LogicalUnit, lba: int, expected: Buffer, *, wrap: int = 0) -> None:
    """Compare the blocks at ``lba`` with ``expected``, and raise MISCOMPARE if they differ (SBC-3 5.29).

    The INFORMATION field is the offset of the first differing byte, modulo ``wrap`` if that is not 0.
    """
    length = len(expected)
    actual = await read_blocks(lu, lba, -(-length // lu.block_length))
    _check_equal(actual if len(actual) == length else memoryview(actual)[:length], expected, wrap)


def _check_equal(actual: Buffer, expected: Buffer, wrap: int = 0) -> None:
    if actual == expected:
        return
    offset = find_first_difference(actual, expected)
    raise CheckCondition(
        SenseKey.MISCOMPARE,
        AscAscq.MISCOMPARE_DURING_VERIFY_OPERATION,
        information=offset % wrap if wrap else offset,
    )


def find_first_difference(one: Buffer, other: Buffer) -> int:
    """Return the index of the first differing byte. The buffers must have equal lengths and must differ."""
    low = 0
    high = len(one)
    one = memoryview(one)
    other = memoryview(other)
    while high - low > 1:  # binary search: comparing slices is much faster than a loop over bytes
        middle = (low + high) // 2
        if one[low:middle] == other[low:middle]:
            low = middle
        else:
            high = middle
    return low


async def compare_and_write(context: CommandContext) -> TaskOutcome:
    """Execute COMPARE AND WRITE atomically on up to 255 blocks (SBC-3 5.2).

    The Data-Out holds the expected data, followed by the new data.
    """
    lu = context.lu
    task = context.task
    cdb = context.cdb
    lba = int.from_bytes(cdb[2:10], "big")
    count = cdb[13]
    if count > lu.limits.maximum_compare_and_write_length:
        raise invalid_field(13)
    check_range(lu, lba, count)

    length = count * lu.block_length
    if len(task.data_out) != 2 * length:
        # Unlike WRITE, reject a residual, because the boundary between compare data and write data would be unknown.
        raise CheckCondition(SenseKey.ILLEGAL_REQUEST, AscAscq.INVALID_FIELD_IN_CDB, field_pointer=13)
    if not count:
        return TaskOutcome()

    data = memoryview(task.data_out)
    epoch = lu.pair_epoch
    held = await lu.range_lock.acquire_exclusive(lba, lba + count)
    try:
        _check_equal(await lu.volume.read(lba * lu.block_length, length), data[:length])
        check_same_epoch(lu, epoch)  # after a failover, the compared data may be out of date
        if task.is_aborted:
            return TaskOutcome(ScsiStatus.BUSY)  # only the peer gets this status, for a command that it has forwarded

        await write_once(lu, task, lba * lu.block_length, data[length : 2 * length], fua=bool(cdb[1] & FUA))
    finally:
        lu.range_lock.release(held)
    return TaskOutcome(transfer_length_bytes=2 * length)


async def write_once(lu: LogicalUnit, task: ScsiTask, offset_bytes: int, data: Buffer, *, fua: bool) -> None:
    """Write the data of a command that its host must not repeat. The caller holds an exclusive lock on the range."""
    write = partial(lu.volume.write, offset_bytes, data, fua=fua)
    await (write() if lu.pair is None else lu.pair.write_once(task, offset_bytes, write))


def is_awaited(lu: LogicalUnit, task: ScsiTask) -> bool:
    """Return True if the peer has forwarded ``task``, and can complete it as soon as its replicated writes arrive."""
    if task.nexus is not PEER_NEXUS:
        return False
    return ForwardedCommand(task.cdb, task.data_out).find_awaited_extent(lu.block_length) is not None


def write_awaited(
    lu: LogicalUnit, task: ScsiTask, offset_bytes: int, write: Callable[[], Awaitable[None]]
) -> Awaitable[None]:
    """Call ``write``, and flag its frame if :func:`is_awaited`. The caller holds an exclusive lock on the range."""
    return lu.pair.write_once(task, offset_bytes, write) if lu.pair is not None and is_awaited(lu, task) else write()


def check_same_epoch(lu: LogicalUnit, epoch: int) -> None:
    """Raise ABORTED COMMAND, which initiators retry, if the LU's pair has changed since its epoch was ``epoch``.

    Call this before a write that follows a wait. In a new epoch, the pair may have another owner or other data, so the
    command's earlier access checks and reads are no longer valid. A new arbiter, size or setting does not count.
    """
    if lu.pair_epoch != epoch and (lu.pair is None or not lu.pair.is_unchanged_since(epoch)):
        raise CheckCondition(SenseKey.ABORTED_COMMAND, AscAscq.NO_ADDITIONAL_SENSE)


async def synchronize_cache(context: CommandContext) -> TaskOutcome:
    """Execute SYNCHRONIZE CACHE (SBC-3 5.26). Always flushes the whole cache and waits, even with IMMED."""
    lu = context.lu
    _, lba, count = decode_block_cdb(context.cdb)
    check_range(lu, lba, count)
    await lu.volume.flush()
    return TaskOutcome()


async def pre_fetch(context: CommandContext) -> TaskOutcome:
    """Execute PRE-FETCH as a range check only (SBC-3 5.7).

    GOOD status means that the blocks may not be cached. Caching is left to the page cache, so only a device
    profile limits the length.
    """
    _, lba, count = decode_block_cdb(context.cdb)
    check_range(context.lu, lba, count)
    if (limits := context.lu.features.limits) is not None and count > limits.maximum_prefetch_length > 0:
        raise invalid_field(_TRANSFER_LENGTH_BYTE[cdb_length(context.cdb[0])])
    return TaskOutcome()


async def rezero_unit(context: CommandContext) -> TaskOutcome:
    """Execute the SCSI-2 command REZERO UNIT as a no-op."""
    return TaskOutcome()


async def seek(context: CommandContext) -> TaskOutcome:
    """Execute the SCSI-2 commands SEEK(6) and SEEK(10) as a range check only."""
    _, lba, _ = decode_block_cdb(context.cdb)  # the length field is reserved in SEEK
    check_range(context.lu, lba, 0)
    return TaskOutcome()


async def read_capacity_10(context: CommandContext) -> TaskOutcome:
    """Execute READ CAPACITY(10). A last LBA of FFFFFFFFh directs the initiator to READ CAPACITY(16) (SBC-3 5.15)."""
    lu = context.lu
    check_medium(lu)
    last = min(lu.block_count - 1, 0xFFFFFFFF)
    return context.data_in(pages.READ_CAPACITY_10.build({"last_lba": last, "block_length": lu.block_length}), 8)


async def read_capacity_16(context: CommandContext) -> TaskOutcome:
    """Execute READ CAPACITY(16). Reports no protection information; a thin LU sets LBPME and LBPRZ (SBC-3 5.16)."""
    lu = context.lu
    check_medium(lu)
    data = pages.READ_CAPACITY_16.build(
        {
            "last_lba": lu.block_count - 1,
            "block_length": lu.block_length,
            "protection": 0,
            "exponents": (lu.physical_block_length // lu.block_length).bit_length() - 1,
            "provisioning": lu.provisioning_field,
        }
    )
    return context.data_in(data, int.from_bytes(context.cdb[10:14], "big"))


async def read_defect_data_10(context: CommandContext) -> TaskOutcome:
    """Execute READ DEFECT DATA(10). The requested defect lists are always empty (SBC-3 5.17)."""
    cdb = context.cdb
    return context.data_in(bytes((0, cdb[2] & 0x1F, 0, 0)), cdb[7] << 8 | cdb[8])


async def read_defect_data_12(context: CommandContext) -> TaskOutcome:
    """Execute READ DEFECT DATA(12). The requested defect lists are always empty (SBC-3 5.18)."""
    cdb = context.cdb
    return context.data_in(bytes((0, cdb[1] & 0x1F)) + b"\0" * 6, int.from_bytes(cdb[6:10], "big"))
