"""The S-VOL's side of a forwarded command: it waits for the replication link, is dated, and goes to the peer. [C]

The peer rejects a command that is too old, because its host may have retried it on another path. A command's age counts
from the last proof that the host still uses this path. That is the command's arrival or, if it has waited, the host's
reply to a ping. A full link therefore delays a command but does not expire it.
"""

from collections.abc import Callable, Sequence
from struct import Struct
from typing import Final

from storage_model.protocol.forward_frames import ForwardedCommand
from storage_model.standards.scsi_cdb import FUA, OperationCode
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import InTransition
from target.scsi.commands import block
from target.scsi.unit.command_context import CommandContext, ScsiTransport
from target.scsi.unit.logical_unit import PairCoordinator
from target.scsi.unit.task import ScsiTask, TaskOutcome

_WRITE_16: Final = Struct(">BBQI2x")
_MAX_RETRIES: Final = 3
"""How often a command is sent again after the peer has returned BUSY, which means that it was not executed."""


async def forward_command(
    context: CommandContext,
    pair: PairCoordinator,
    transports: Sequence[ScsiTransport],
    admit_again: Callable[[], CommandContext | TaskOutcome],
) -> TaskOutcome | None:
    """Execute a command at the peer. Return None if it is a read that must be routed again.

    A WRITE that would occupy a slow link for long is sent as several shorter ones. ``admit_again`` repeats the
    admission checks before the first of them, because reservations may change while the command waits. Later, a refusal
    would wrongly promise that nothing was written. Raises CheckCondition or VolumeError.
    """
    task, total = context.task, len(context.task.data_out)
    if task.peer_heartbeat is None:
        task.peer_heartbeat = pair.peer_heartbeat
    is_divisible, start, retries = _is_divisible(context), 0, 0
    async with pair.forwarding_slot(total + task.data_in_length):
        with pair.link_transfer(from_peer=False) as transfer:
            while not task.is_aborted:
                length = await block.wait_for_link(task, transfer, total - start, is_divisible=is_divisible)
                await _renew_date(task, pair, transports)
                if task.is_aborted:
                    break
                if not start and isinstance(refusal := admit_again(), TaskOutcome):
                    return refusal
                command, epoch = _make_piece(context, start, length), pair.epoch
                outcome = await pair.forward(command, writes=context.row.writes, beat=task.peer_heartbeat)
                if outcome is None:
                    return None
                if outcome.status is ScsiStatus.BUSY and retries < _MAX_RETRIES and pair.must_forward(writes=True):
                    date, retries = task.peer_heartbeat, retries + 1
                    await _renew_date(task, pair, transports)
                    if pair.epoch != epoch or task.peer_heartbeat != date:
                        continue  # a pair change, such as a new arbiter, overtook the command, or it has expired
                if start and outcome.status in (ScsiStatus.BUSY, ScsiStatus.TASK_SET_FULL):
                    raise InTransition("the peer has only part of the write")  # BUSY would mean that it has nothing
                if start + length == total or outcome.status is not ScsiStatus.GOOD:
                    transferred = start + outcome.transfer_length_bytes
                    return TaskOutcome(outcome.status, outcome.data_in, outcome.sense, transferred)
                start += length
    return TaskOutcome(ScsiStatus.BUSY)  # an aborted command gets no response


async def _renew_date(task: ScsiTask, pair: PairCoordinator, transports: Sequence[ScsiTransport]) -> None:
    """Date ``task`` with the peer's latest heartbeat, if its host proves that it still uses this path."""
    latest = pair.peer_heartbeat  # read before the ping, so that the proof is newer than the date
    if latest and latest != task.peer_heartbeat and not task.is_aborted:
        for transport in transports:
            if await transport.ping_nexus(task.nexus):
                task.peer_heartbeat = latest


def _is_divisible(context: CommandContext) -> bool:
    """Return True for a WRITE with complete data. Raises CheckCondition if its range is invalid."""
    if context.row.handler is not block.write:
        return False
    _, _, count = block.parse_transfer(context)
    return count * context.lu.block_length == len(context.task.data_out)


def _make_piece(context: CommandContext, start: int, length: int) -> ForwardedCommand:
    """Build the command for ``length`` bytes of the Data-Out from offset ``start``: the original one, or a WRITE."""
    task, block_length = context.task, context.lu.block_length
    if length == len(task.data_out):
        return ForwardedCommand(context.cdb, task.data_out, task.data_in_length)
    flags, lba, _ = block.parse_transfer(context)
    cdb = _WRITE_16.pack(OperationCode.WRITE_16, flags & FUA, lba + start // block_length, length // block_length)
    return ForwardedCommand(cdb, memoryview(task.data_out)[start : start + length])
