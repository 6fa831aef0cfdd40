"""SANITIZE and FORMAT UNIT, which erase the whole volume in the background (SBC-3 4.11, 5.24, 5.3). [C]

OVERWRITE writes every block in each pass and flushes after each pass. BLOCK ERASE unmaps every block and requires a
thin LU. Neither reaches old data that the file system or disk keeps elsewhere (copy-on-write extents, worn flash).
CRYPTOGRAPHIC ERASE does, by replacing the key; it requires an encrypted volume.
"""

import logging
from asyncio import Event
from collections.abc import Awaitable

from storage_model.errors import CheckCondition, list_names
from storage_model.pair.states import PairRole, Refusal
from storage_model.standards.scsi_cdb import OperationCode
from storage_model.standards.scsi_sanitize import (
    FORMAT_CMPLST,
    FORMAT_DEFECT_LIST,
    FORMAT_FMTDATA,
    FORMAT_LONGLIST,
    SANITIZE_AUSE,
    SANITIZE_IMMED,
    Format,
    parse_format,
    parse_overwrite,
)
from storage_model.standards.scsi_sense import AscAscq, SenseKey
from storage_model.standards.scsi_task import TaskAttribute
from storage_model.volume import VolumeError
from target.scsi.commands.supported import check_supported, is_supported
from target.scsi.unit.background_operation import BackgroundOperation
from target.scsi.unit.command_context import CommandContext, invalid_field
from target.scsi.unit.logical_unit import LogicalUnit, PairCoordinator
from target.scsi.unit.sanitize_state import EraseMethod, MediumOperation
from target.scsi.unit.task import ScsiTask, TaskOutcome

log = logging.getLogger("pairvol.scsi")


async def overwrite(context: CommandContext) -> TaskOutcome:
    """Execute SANITIZE with the OVERWRITE service action (SBC-3 5.24.2.2)."""
    lu = context.lu
    cdb = context.cdb
    check_supported(context.row, lu)
    length = cdb[7] << 8 | cdb[8]
    if not 4 < length < lu.block_length + 5:  # a 4-byte header, and a pattern of at most one block
        raise invalid_field(7)
    request = parse_overwrite(bytes(context.parameter_list(length)), lu.block_length)

    operation = MediumOperation(
        EraseMethod.OVERWRITE,
        lu.block_count * lu.block_length,
        request.pattern,
        request.passes,
        request.invert,
        bool(cdb[1] & SANITIZE_AUSE),
    )
    return await _sanitize(context, operation, length)


async def block_erase(context: CommandContext) -> TaskOutcome:
    """Execute SANITIZE with the BLOCK ERASE service action (SBC-3 5.24.2.3)."""
    return await _erase(context, EraseMethod.BLOCK_ERASE)


async def cryptographic_erase(context: CommandContext) -> TaskOutcome:
    """Execute SANITIZE with CRYPTOGRAPHIC ERASE. Mapped blocks then read as noise (WACEREQ 01b, SBC-3 5.24.2.4)."""
    return await _erase(context, EraseMethod.CRYPTOGRAPHIC_ERASE)


async def _erase(context: CommandContext, method: EraseMethod) -> TaskOutcome:
    """Execute a SANITIZE service action that has no parameter list, if the LU supports it."""
    lu = context.lu
    cdb = context.cdb
    if not is_supported(context.row, lu):
        raise invalid_field(1, 4)
    if cdb[7] or cdb[8]:
        raise invalid_field(7)
    unrestricted = bool(cdb[1] & SANITIZE_AUSE)
    operation = MediumOperation(method, lu.block_count * lu.block_length, allows_unrestricted_exit=unrestricted)
    return await _sanitize(context, operation, 0)


async def exit_failure_mode(context: CommandContext) -> TaskOutcome:
    """Execute SANITIZE with EXIT FAILURE MODE (SBC-3 5.24.2.5).

    Clears a failed sanitize operation if it was started with AUSE. Succeeds without effect if there is no failure.
    """
    lu = context.lu
    cdb = context.cdb
    if cdb[7] or cdb[8]:
        raise invalid_field(7)

    failed = lu.operation
    if failed is not None and failed.operation.is_sanitize:
        if not failed.operation.allows_unrestricted_exit:
            raise invalid_field(1, 4)
        await _await_metadata_save(lu.operation_store.save(None))
        if lu.operation is failed:  # a new sanitize operation may have started during the save
            lu.operation = None
    return TaskOutcome()


async def _sanitize(context: CommandContext, operation: MediumOperation, length: int) -> TaskOutcome:
    failed = context.lu.operation
    restricted = failed is not None and failed.operation.is_sanitize and not failed.operation.allows_unrestricted_exit
    if restricted and operation.allows_unrestricted_exit:  # AUSE cannot lift a restricted failure (SBC-3 4.11.1)
        raise invalid_field(1, 5)
    return await _run_operation(context, operation, length, immediate=bool(context.cdb[1] & SANITIZE_IMMED))


async def format_unit(context: CommandContext) -> TaskOutcome:
    """Execute FORMAT UNIT (SBC-3 5.3). Without an initialization pattern, all blocks read as zeros afterwards."""
    lu = context.lu
    cdb = context.cdb
    data = bytes(context.task.data_out)
    request = Format()
    if cdb[1] & FORMAT_FMTDATA:
        request = parse_format(data, lu.block_length, long_list=bool(cdb[1] & FORMAT_LONGLIST))
    elif cdb[1] & (FORMAT_CMPLST | FORMAT_DEFECT_LIST):
        raise invalid_field(1)
    operation = MediumOperation(EraseMethod.FORMAT, lu.block_count * lu.block_length, request.pattern)
    return await _run_operation(context, operation, len(data), immediate=request.immediate)


async def _run_operation(
    context: CommandContext, operation: MediumOperation, length: int, *, immediate: bool
) -> TaskOutcome:
    """Start the operation and, unless ``immediate``, wait for it. An abort ends the wait, not the operation."""
    lu = context.lu
    task = context.task
    if lu.pair is not None:
        _check_unpaired(lu.pair)

    async def prepare() -> None:
        # Check the snapshots only now, because ``lu.operation`` keeps new ones from being taken.
        await (_check_no_snapshots if operation.is_sanitize else _check_snapshot_room)(lu)
        await _wait_for_other_tasks(lu, task)

    background = BackgroundOperation(lu, operation)
    await _await_metadata_save(background.begin(prepare()))

    with task.calling_on_abort(background.wake_waiters):
        while not immediate and background.is_running and not task.is_aborted:
            await background.wait_for_progress()
    if not immediate and background.has_failed:
        raise CheckCondition(SenseKey.MEDIUM_ERROR, operation.failure_asc)
    if not immediate and background.is_stopped:  # another gateway continues the operation
        raise background.build_sense()
    return TaskOutcome(transfer_length_bytes=length)


async def _check_no_snapshots(lu: LogicalUnit) -> None:
    """Raise ``CheckCondition`` if the volume has snapshots, which a SANITIZE must erase, and a host must not."""
    if lu.snapshots is not None and (names := await lu.snapshots.list_lasting()):
        log.warning(
            "LUN %d: SANITIZE refused: it would erase snapshots; first delete %s (see pairvol snapshot list)",
            lu.lun,
            list_names(names),
        )
        raise CheckCondition(SenseKey.ILLEGAL_REQUEST, AscAscq.COMMAND_SEQUENCE_ERROR)


async def _check_snapshot_room(lu: LogicalUnit) -> None:
    """Raise ``CheckCondition`` if a FORMAT UNIT could fail halfway, because the snapshots have no room for the data.

    A failed format blocks reads and restores until another succeeds, so the snapshots would have to be deleted.
    """
    if (
        lu.snapshots is not None
        and await lu.snapshots.list_lasting()
        and not await lu.snapshots.has_room_for_all_data()
    ):
        log.warning("LUN %d: FORMAT UNIT refused: its snapshots have no room for the old data; free some space", lu.lun)
        raise CheckCondition(SenseKey.DATA_PROTECT, AscAscq.SPACE_ALLOCATION_FAILED_WRITE_PROTECT)


def _check_unpaired(pair: PairCoordinator) -> None:
    """Raise ``CheckCondition`` if the volume is paired or a pair change is pending.

    The caller must not await between this check and setting ``lu.operation``, which blocks further pair changes.
    """
    if pair.status().role is not PairRole.SMPL:
        # Whether the other replica is erased would depend on the link, so no status could be guaranteed.
        raise CheckCondition(SenseKey.ILLEGAL_REQUEST, AscAscq.INVALID_COMMAND_OPERATION_CODE, field_pointer=0)
    if pair.is_change_pending:
        raise CheckCondition(Refusal.BUSY.sense_key, Refusal.BUSY.asc_ascq)


async def _await_metadata_save(saving: Awaitable[None]) -> None:
    """Await a metadata write, and report its failure as HARDWARE ERROR instead of MEDIUM ERROR."""
    try:
        await saving
    except VolumeError as error:
        raise CheckCondition(SenseKey.HARDWARE_ERROR, AscAscq.INTERNAL_TARGET_FAILURE) from error


async def _wait_for_other_tasks(lu: LogicalUnit, task: ScsiTask) -> None:
    """Wait until no other command can write to the LU, before the SANITIZE or FORMAT UNIT ``task`` starts erasing.

    This waits for older tasks and HEAD OF QUEUE tasks; all others have been rejected or wait for ``task``. It does not
    wait for PERSISTENT RESERVE OUT, which writes no blocks, because a PREEMPT AND ABORT may itself be waiting for
    ``task``.

    Raises ``CheckCondition`` as soon as ``task`` is aborted, because the other tasks may be queued behind the PREEMPT
    AND ABORT that waits for its end.
    """
    others = []
    older = True
    for other in lu.tasks.all():
        if other is task:
            older = False
        elif other.cdb[0] == OperationCode.PERSISTENT_RESERVE_OUT:
            continue
        elif older or other.attribute is TaskAttribute.HEAD_OF_QUEUE:
            others.append(other)

    if not task.is_aborted:
        woken = Event()
        lu.tasks.call_when_ended(others, woken.set)
        with task.calling_on_abort(woken.set):
            await woken.wait()
    if task.is_aborted:
        raise CheckCondition(SenseKey.ABORTED_COMMAND, AscAscq.NO_ADDITIONAL_SENSE)  # never sent to the initiator
