"""EXTENDED COPY(LID1) and RECEIVE COPY RESULTS, for copies between LUs of one array (SPC-4 6.4). [C]

The copy manager issues READ and WRITE commands through the device server on behalf of the requesting I_T nexus. A copy
therefore has exactly the rights of that nexus: LUN masks, reservations, write protection, pair states and ALUA states
are checked for every chunk.
"""

import logging
from dataclasses import dataclass

from storage_model.errors import CheckCondition
from storage_model.standards.scsi_cdb import OperationCode, encode_block_cdb
from storage_model.standards.scsi_copy import (
    HEADER_LENGTH,
    MAXIMUM_DESCRIPTOR_LIST_LENGTH,
    THIS_UNIT_CSCD_ID,
    CopyCommandStatus,
    CopyRequest,
    Cscd,
    Segment,
    copy_status,
    failed_segment_details,
    operating_parameters,
    parse_copy_request,
)
from storage_model.standards.scsi_pages import PERIPHERAL_DISK
from storage_model.standards.scsi_sense import AscAscq, CopyAborted, SegmentError, SenseKey, encode_sense, to_sense_data
from storage_model.standards.scsi_task import ScsiStatus, TaskAttribute
from storage_model.volume import Buffer
from target.scsi.commands.block import CHUNK_BYTES
from target.scsi.unit.command_context import CommandContext, invalid_field
from target.scsi.unit.copy_operations import CopyOperation
from target.scsi.unit.logical_unit import LogicalUnit
from target.scsi.unit.task import CopyManagerTask, TaskOutcome

log = logging.getLogger("pairvol.scsi")

_NO_TAG = -1
"""The task tag of the copy manager's own commands. No ABORT TASK can reference it."""


@dataclass(slots=True)
class _SegmentCopy:
    """A segment that is being copied, with its progress in bytes."""

    number: int
    source: LogicalUnit
    destination: LogicalUnit
    segment: Segment
    length_bytes: int
    done_bytes: int = 0

    def next_chunk(self) -> tuple[int, int]:
        """Return the offset within the segment and the length of the next chunk, both in bytes.

        A copy to a higher LBA of the same LU runs backwards, so that it cannot overwrite unread source blocks.
        """
        limit = min(CHUNK_BYTES, self.source.max_transfer_bytes, self.destination.max_transfer_bytes)
        block_length = max(self.source.block_length, self.destination.block_length)
        length = min(limit - limit % block_length or block_length, self.length_bytes - self.done_bytes)
        segment = self.segment
        ahead = segment.destination_lba > segment.source_lba
        if self.source is self.destination and ahead:
            return self.length_bytes - self.done_bytes - length, length
        return self.done_bytes, length


async def extended_copy(context: CommandContext) -> TaskOutcome:
    """Execute EXTENDED COPY(LID1), with at most one 1 MiB chunk in memory at a time (SPC-4 6.4)."""
    length = int.from_bytes(context.cdb[10:14], "big")
    if not length:
        return TaskOutcome()
    if length > HEADER_LENGTH + MAXIMUM_DESCRIPTOR_LIST_LENGTH:
        raise CheckCondition(SenseKey.ILLEGAL_REQUEST, AscAscq.PARAMETER_LIST_LENGTH_ERROR)
    request = parse_copy_request(bytes(context.parameter_list(length)))

    # The record of the copy lets the host fetch its progress and its error with RECEIVE COPY RESULTS.
    copies = context.lu.copies
    if copies.is_full:
        return TaskOutcome(ScsiStatus.BUSY)
    copy = copies.begin(context.task.nexus, request)
    if copy is None:
        raise CheckCondition(SenseKey.ILLEGAL_REQUEST, AscAscq.OPERATION_IN_PROGRESS)

    try:
        for number in range(len(request.segments)):
            if context.task.is_aborted:
                break
            await _copy_segment(context, copy, request, number)
            copy.segments_processed += 1
        copy.status = CopyCommandStatus.FAILED if context.task.is_aborted else CopyCommandStatus.COMPLETED
    except CheckCondition as error:
        copy.sense = encode_sense(to_sense_data(error), descriptor_format=context.lu.uses_descriptor_sense)
        raise
    finally:
        if copy.status is CopyCommandStatus.IN_PROGRESS:
            copy.status = CopyCommandStatus.FAILED
        copies.end(copy)
        log.debug("LUN %d: %d bytes copied for %s", context.lu.lun, copy.transferred_bytes, copy.nexus)
    return TaskOutcome(transfer_length_bytes=length)


async def _copy_segment(context: CommandContext, copy: CopyOperation, request: CopyRequest, number: int) -> None:
    """Validate segment ``number`` of an EXTENDED COPY, and copy it chunk by chunk. Raises ``CopyAborted``.

    The literal numbers are offsets in the segment descriptor, for the field pointer of an error.
    """
    segment = request.segments[number]
    error = SegmentError(number)
    source = _resolve_cscd(context, request, segment.source, error, 4)
    destination = _resolve_cscd(context, request, segment.destination, error, 6)

    counted_unit = destination if segment.counts_destination else source
    length = segment.blocks * counted_unit.block_length
    if length % source.block_length or length % destination.block_length:
        # Padding and concatenation are unsupported, so partial blocks are rejected regardless of PAD and CAT.
        raise CopyAborted(AscAscq.UNEXPECTED_INEXACT_SEGMENT, error)
    for unit, lba, pointer in ((source, segment.source_lba, 12), (destination, segment.destination_lba, 20)):
        if lba + length // unit.block_length > unit.block_count:
            # The copy manager detects this before any I/O, so it is not a THIRD PARTY DEVICE FAILURE (0D/01).
            raise CopyAborted(AscAscq.NO_ADDITIONAL_SENSE, error, field_pointer=pointer)

    segment_copy = _SegmentCopy(number, source, destination, segment, length)
    while segment_copy.done_bytes < length:
        offset, size = segment_copy.next_chunk()
        data = await _read(context, segment_copy, offset, size)
        if context.task.is_aborted:  # the abort waits for this task, so no write follows its response
            return
        await _write(context, segment_copy, offset, data)
        segment_copy.done_bytes += size
        copy.transferred_bytes += size


def _resolve_cscd(
    context: CommandContext, request: CopyRequest, index: int, error: SegmentError, byte: int
) -> LogicalUnit:
    """Return the LU for a CSCD descriptor ID (SPC-4 6.4.6.1).

    Raises ``CopyAborted`` if the LU is not visible to the nexus or does not match the descriptor.
    """
    if index == THIS_UNIT_CSCD_ID:
        return context.lu
    if index >= len(request.cscds):
        raise CopyAborted(AscAscq.UNREACHABLE_COPY_TARGET, error, field_pointer=byte)

    cscd = request.cscds[index]
    unit = None if cscd.null else _find_unit(context, cscd)
    if unit is None:
        raise CopyAborted(AscAscq.COPY_TARGET_DEVICE_NOT_REACHABLE, error, field_pointer=byte)
    if cscd.peripheral_type != PERIPHERAL_DISK or cscd.block_length not in (0, unit.block_length):
        raise CopyAborted(AscAscq.INCORRECT_COPY_TARGET_DEVICE_TYPE, error, field_pointer=byte)
    return unit


def _find_unit(context: CommandContext, cscd: Cscd) -> LogicalUnit | None:
    units = context.server.nexuses.visible_units(context.task.nexus).values()
    found = [unit for unit in units if cscd.designator in unit.identity.unit_designators()]

    # Disks from two tgt servers can share their short NAA designator. A guess could overwrite the wrong disk.
    return found[0] if len(found) == 1 else None


async def _read(context: CommandContext, segment_copy: _SegmentCopy, offset: int, size: int) -> Buffer:
    unit = segment_copy.source
    lba = segment_copy.segment.source_lba + offset // unit.block_length
    cdb = encode_block_cdb(OperationCode.READ_16, lba, size // unit.block_length)
    return (await _send(context, segment_copy, unit, cdb)).data_in


async def _write(context: CommandContext, segment_copy: _SegmentCopy, offset: int, data: Buffer) -> None:
    unit = segment_copy.destination
    lba = segment_copy.segment.destination_lba + offset // unit.block_length
    cdb = encode_block_cdb(OperationCode.WRITE_16, lba, len(data) // unit.block_length)
    await _send(context, segment_copy, unit, cdb, data)


async def _send(
    context: CommandContext, segment_copy: _SegmentCopy, unit: LogicalUnit, cdb: bytes, data_out: Buffer | None = None
) -> TaskOutcome:
    """Execute one READ or WRITE for the copy manager. Raises ``CopyAborted`` with its status unless that is GOOD.

    The command is HEAD OF QUEUE, because it would deadlock behind an ORDERED command that waits for this copy.
    """
    nexus = context.task.nexus
    is_write = data_out is not None
    length = 0 if is_write else CHUNK_BYTES

    units = context.server.nexuses.visible_units(nexus)
    if units.get(unit.lun) is not unit or units.get(context.lu.lun) is not context.lu:
        # An LU was removed or hidden during the copy. Its LUN may now belong to a different LU.
        error = SegmentError(segment_copy.number, is_write)
        pointer = 6 if is_write else 4  # the destination or the source in the segment descriptor
        raise CopyAborted(AscAscq.COPY_TARGET_DEVICE_NOT_REACHABLE, error, field_pointer=pointer)

    task = CopyManagerTask(nexus, unit.lun, _NO_TAG, cdb, data_out or b"", length, TaskAttribute.HEAD_OF_QUEUE)
    outcome = await context.server.execute(task)
    status = outcome.status
    sense = bytes(outcome.sense)
    if task.is_aborted:  # by a reset of that LU or by a PREEMPT AND ABORT
        status = ScsiStatus.TASK_ABORTED
        sense = b""

    if status is not ScsiStatus.GOOD:
        remaining = (segment_copy.length_bytes - segment_copy.done_bytes) // segment_copy.destination.block_length
        error = SegmentError(segment_copy.number, is_write, status, sense)
        raise CopyAborted(AscAscq.THIRD_PARTY_DEVICE_FAILURE, error, information=remaining)
    return outcome


# RECEIVE COPY RESULTS


def _find_copy(context: CommandContext) -> CopyOperation:
    copy = context.lu.copies.find(context.task.nexus, context.cdb[2])
    if copy is None:
        raise invalid_field(2)
    return copy


async def receive_copy_status(context: CommandContext) -> TaskOutcome:
    """Execute RECEIVE COPY STATUS(LID1): report the progress or result of a copy from this nexus."""
    copy = _find_copy(context)
    data = copy_status(copy.status, copy.segments_processed, copy.transferred_bytes)
    return context.data_in(data, int.from_bytes(context.cdb[10:14], "big"))


async def receive_copy_data(context: CommandContext) -> TaskOutcome:
    """Execute RECEIVE COPY DATA(LID1). The result is empty, because no supported segment type holds data."""
    if _find_copy(context).status is CopyCommandStatus.IN_PROGRESS:
        raise invalid_field(2)
    return context.data_in(bytes(4), int.from_bytes(context.cdb[10:14], "big"))


async def receive_copy_operating_parameters(context: CommandContext) -> TaskOutcome:
    """Execute RECEIVE COPY OPERATING PARAMETERS: report the limits of the copy manager, which are all enforced."""
    data = operating_parameters(context.lu.block_length)
    return context.data_in(data, int.from_bytes(context.cdb[10:14], "big"))


async def receive_copy_failure_details(context: CommandContext) -> TaskOutcome:
    """Execute RECEIVE COPY FAILURE DETAILS(LID1), and discard the record of the copy."""
    copy = _find_copy(context)
    if copy.status is CopyCommandStatus.IN_PROGRESS:
        raise invalid_field(2)
    context.lu.copies.remove(copy)
    return context.data_in(failed_segment_details(copy.sense), int.from_bytes(context.cdb[10:14], "big"))
