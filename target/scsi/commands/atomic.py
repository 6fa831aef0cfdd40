"""WRITE ATOMIC(16) (SBC-4 5.48, 4.29) and ORWRITE(16) (SBC-3 5.6). [C]

Both commands lock their blocks exclusively. WRITE ATOMIC also excludes reads (SBC-4 4.29.3.2), and writes all of its
data or none, even after a crash. That guarantee needs the volume's support. A pair sends the write in one frame.
"""

from asyncio import Event
from collections.abc import Awaitable, Callable
from functools import partial

from storage_model.errors import CheckCondition
from storage_model.standards.scsi_cdb import FUA, OperationCode
from storage_model.standards.scsi_sense import AscAscq, SenseKey
from target.scsi.commands.block import (
    CHUNK_BYTES,
    check_range,
    check_same_epoch,
    get_data_out,
    parse_transfer,
    wait_for_link,
    write_awaited,
    write_once,
)
from target.scsi.commands.supported import check_supported
from target.scsi.unit.command_context import CommandContext, invalid_field
from target.scsi.unit.limits import MAXIMUM_ATOMIC_WRITE_BYTES
from target.scsi.unit.logical_unit import LogicalUnit, PairCoordinator
from target.scsi.unit.task import PEER_NEXUS, ScsiTask, TaskOutcome

_NON_READING_OPCODES = (
    OperationCode.WRITE_ATOMIC_16,
    OperationCode.EXTENDED_COPY,  # the reads of a copy are separate tasks
    OperationCode.PERSISTENT_RESERVE_OUT,
    OperationCode.SANITIZE,
    OperationCode.FORMAT_UNIT,
)
"""Commands that :func:`_enable_read_locking` does not wait for. Some wait for other tasks and could deadlock."""


async def write_atomic(context: CommandContext) -> TaskOutcome:
    """Execute WRITE ATOMIC(16). LBA and length must be aligned as the Block Limits page reports.

    The CDB usage mask has already rejected a non-zero ATOMIC BOUNDARY.
    """
    lu = context.lu
    task = context.task
    cdb = context.cdb
    check_supported(context.row, lu)
    volume = lu.volume

    lba = int.from_bytes(cdb[2:10], "big")
    count = cdb[12] << 8 | cdb[13]
    check_range(lu, lba, count)
    length = count * lu.block_length
    max_bytes = min(lu.max_transfer_bytes, MAXIMUM_ATOMIC_WRITE_BYTES)
    if count > lu.limits.maximum_atomic_transfer_length > 0 or length > max_bytes:  # 0 means no limit
        raise invalid_field(12)
    _check_aligned(lu, lba, count)
    if not count:
        return TaskOutcome()
    if len(task.data_out) != length:
        # Unlike WRITE, reject a residual, because partial data cannot be written atomically.
        raise invalid_field(12)

    epoch = lu.pair_epoch  # before the waits, during which the pair may change
    await _enable_read_locking(lu, task)
    held = await lu.range_lock.acquire_exclusive(lba, lba + count)
    try:
        offset = lba * lu.block_length
        write = partial(volume.write_atomic, offset, task.data_out)
        if lu.pair is not None:
            await _write_in_turn(lu, lu.pair, task, epoch, partial(write_awaited, lu, task, offset, write))
        elif not task.is_aborted:
            await write()
    finally:
        lu.range_lock.release(held)
    return TaskOutcome(transfer_length_bytes=length)


async def _write_in_turn(
    lu: LogicalUnit, pair: PairCoordinator, task: ScsiTask, epoch: int, write: Callable[[], Awaitable[None]]
) -> None:
    """Call ``write`` for a command that was admitted in ``epoch``, after earlier atomic writes and the link's queue.

    A volume executes one atomic write at a time. If they queued there, the disk watchdog would take that for a stall.
    """
    async with lu.atomic_write_lock:
        with pair.link_transfer(from_peer=task.nexus is PEER_NEXUS) as transfer:
            if not task.is_aborted:
                await wait_for_link(task, transfer, len(task.data_out), is_divisible=False)
            if not pair.is_write_still_valid(epoch):
                raise CheckCondition(SenseKey.ABORTED_COMMAND, AscAscq.NO_ADDITIONAL_SENSE)
            if not task.is_aborted:
                await write()


def _check_aligned(lu: LogicalUnit, lba: int, count: int) -> None:
    """Enforce ATOMIC ALIGNMENT and ATOMIC TRANSFER LENGTH GRANULARITY of the Block Limits page (SBC-4 6.6.4)."""
    if lba % (lu.limits.atomic_alignment or 1):
        raise invalid_field(2)
    if count % (lu.limits.atomic_transfer_length_granularity or 1):
        raise invalid_field(12)


async def _enable_read_locking(lu: LogicalUnit, task: ScsiTask) -> None:
    """Make reads of this LU take range locks from now on, and wait for older reads that hold no lock.

    Range locks slow reads down, so the first WRITE ATOMIC enables them. To avoid deadlock, it waits only for older
    tasks that may read.
    """
    ranges = lu.range_lock
    if ranges.read_locking is None:
        ranges.read_locking = Event()
        older = []
        for other in lu.tasks.all():
            if other is task:
                break
            # A dormant task has not started, and will lock its range when it does.
            if other.cdb[0] not in _NON_READING_OPCODES and not lu.tasks.is_dormant(other):
                older.append(other)
        lu.tasks.call_when_ended(older, ranges.read_locking.set)

    await ranges.read_locking.wait()


async def orwrite(context: CommandContext) -> TaskOutcome:
    """Execute ORWRITE(16): OR the Data-Out into the blocks as one uninterrupted operation (SBC-3 5.6)."""
    lu = context.lu
    task = context.task
    flags, lba, count = parse_transfer(context)
    length = count * lu.block_length
    data = get_data_out(context, length)
    if len(data) % lu.block_length:
        padded_blocks = -(-len(data) // lu.block_length)  # rounded up
        data = bytes(data).ljust(padded_blocks * lu.block_length, b"\0")  # OR with 0: no change

    if data:
        epoch = lu.pair_epoch
        held = await lu.range_lock.acquire_exclusive(lba, lba + len(data) // lu.block_length)
        try:
            await _set_bits(lu, task, lba * lu.block_length, memoryview(data), epoch, fua=bool(flags & FUA))
        finally:
            lu.range_lock.release(held)
    return TaskOutcome(transfer_length_bytes=length)


async def _set_bits(
    lu: LogicalUnit, task: ScsiTask, offset_bytes: int, data: memoryview, epoch: int, *, fua: bool
) -> None:
    for start in range(0, len(data), CHUNK_BYTES):
        ones = data[start : start + CHUNK_BYTES]
        before = await lu.volume.read(offset_bytes + start, len(ones))
        if task.is_aborted:
            return
        check_same_epoch(lu, epoch)
        either = int.from_bytes(before, "big") | int.from_bytes(ones, "big")
        await write_once(lu, task, offset_bytes + start, either.to_bytes(len(ones), "big"), fua=fua)
