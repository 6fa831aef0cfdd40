"""The S-VOL's side of a forwarded command: it waits for the replication link, is dated, and goes to the peer. [C]

The peer rejects a command that is too old, because its host may have retried it on another path. A command's age counts
from the last proof that the host still uses this path. That is the command's arrival or, if it has waited, the host's
reply to a ping. A full link therefore delays a command but does not expire it.
"""

from asyncio import create_task, gather
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from typing import Final

from storage_model.errors import CheckCondition
from storage_model.nexus import ITNexus
from storage_model.protocol.forward_frames import ForwardedCommand, ForwardedOutcome
from storage_model.standards.scsi_cdb import FUA
from storage_model.standards.scsi_sense import AscAscq, SenseKey
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import InTransition
from target.scsi.commands import block
from target.scsi.unit.block_range_lock import BlockRange
from target.scsi.unit.command_context import CommandContext
from target.scsi.unit.logical_unit import LinkTransfer, PairCoordinator
from target.scsi.unit.task import ScsiTask, TaskOutcome

_BYTCHK: Final = 0x06
_MAX_RETRIES: Final = 3
"""How often a command is sent again after the peer has returned BUSY, which means that it was not executed."""
_MAX_PIECES_IN_FLIGHT: Final = 32
"""The number of pieces of one WRITE that are sent before their outcomes are awaited."""


async def forward_command(
    context: CommandContext,
    pair: PairCoordinator,
    ping: Callable[[ITNexus], Awaitable[bool]],
    admit_again: Callable[[], CommandContext | TaskOutcome],
    has_access: Callable[[], bool],
) -> TaskOutcome | None:
    """Execute a command at the peer. Return None if it is a read that must be routed again.

    A WRITE that would occupy the link for long is sent in pieces, which wait for each other only if the WRITE yields
    to another volume. ``admit_again`` repeats the admission checks before the first of them, because reservations may
    change while the command waits. Later, a refusal would wrongly promise that nothing was written, so the
    WRITE fails with ABORTED COMMAND once ``has_access`` returns False. Raises CheckCondition or VolumeError.
    """
    task = context.task
    # The peer derives the command's age from this heartbeat, so take it before any wait.
    if task.peer_heartbeat is None:
        task.peer_heartbeat = pair.peer_heartbeat

    command = _OutgoingCommand(context, pair, ping, admit_again, has_access)
    held = await command.lock_range()
    try:
        async with pair.forwarding_slot(len(task.data_out) + task.data_in_length), command.flushing_once():
            with pair.link_transfer(from_peer=False, is_yielding=command.is_yielding) as transfer:
                return await command.run(transfer)
    finally:
        if held is not None:
            context.lu.range_lock.release(held)


class _OutgoingCommand:
    """The progress of one command that is being forwarded."""

    def __init__(
        self,
        context: CommandContext,
        pair: PairCoordinator,
        ping: Callable[[ITNexus], Awaitable[bool]],
        admit_again: Callable[[], CommandContext | TaskOutcome],
        has_access: Callable[[], bool],
    ) -> None:
        self._context = context
        self._task = context.task
        self._pair = pair
        self._ping = ping
        self._admit_again = admit_again
        self._has_access = has_access

        self._write = _parse_write(context)
        self.is_yielding = False
        if self._write is not None:
            _, fua = self._write
            self.is_yielding = context.lu.must_yield(len(context.task.data_out), fua=fua)

        self._has_written = False  # True once the peer may have executed a piece
        self._sent_bytes = 0
        # The epoch and the peer's heartbeat under which the oldest piece in flight was sent.
        self._epoch = pair.epoch
        self._sent_heartbeat = self._task.peer_heartbeat

    async def lock_range(self) -> BlockRange | None:
        """Lock the LU's blocks if this command yields, or overlaps one that holds a lock. Otherwise return None.

        Later commands pass a WRITE that yields. The lock keeps the overlapping ones in their order of arrival.
        """
        ranges = self._context.lu.range_lock
        if not (self.is_yielding or (ranges.exclusive and self._context.row.writes)):
            return None

        blocks = self._find_blocks()
        if blocks is None:  # such as a long UNMAP, which waits for its turn but must not block the whole LU meanwhile
            ranges.release(await ranges.acquire_exclusive(0, self._context.lu.block_count))
            return None

        first, end = blocks
        if self.is_yielding or ranges.has_exclusive(first, end):
            return await ranges.acquire_exclusive(first, end)
        return None

    def flushing_once(self) -> AbstractAsyncContextManager[None]:
        """Return the context manager within which the pieces of a WRITE that yields are sent."""
        if self._write is None or not self.is_yielding:
            return nullcontext()
        offset, _ = self._write
        return self._pair.flushing_once(offset, len(self._task.data_out))

    def _find_blocks(self) -> tuple[int, int] | None:
        """Return the first block that the command writes and the block after the last, or None if they are unknown."""
        lu = self._context.lu
        data = self._task.data_out
        if self._write is not None:
            offset, _ = self._write
            return offset // lu.block_length, (offset + len(data)) // lu.block_length
        extent = ForwardedCommand(self._context.cdb, data).find_awaited_extent(lu.block_length)
        if extent is None:
            return None
        return extent.offset_bytes // lu.block_length, (extent.offset_bytes + extent.length_bytes) // lu.block_length

    async def run(self, transfer: LinkTransfer) -> TaskOutcome | None:
        """Send the command to the peer, a long WRITE in several rounds of pieces, and return its outcome.

        Returns None for a read that must be routed again. Raises CheckCondition or VolumeError.
        """
        task = self._task
        retries = 0
        while not task.is_aborted:
            start = self._sent_bytes
            pieces = await self._send_pieces(transfer)
            if isinstance(pieces, TaskOutcome):
                transfer.cancel()  # the admitted piece was not sent
                return pieces

            outcome = await (pieces[0] if len(pieces) == 1 else self._combine(pieces))
            if outcome is None:
                return None

            # BUSY means that the peer has not executed a piece, perhaps because its epoch or heartbeat was out of date.
            # The round is repeated only if it would now carry a newer one.
            if outcome.status is ScsiStatus.BUSY and retries < _MAX_RETRIES and await self._can_retry_succeed():
                self._sent_bytes = start
                retries += 1
                continue

            if self._has_written and outcome.was_refused:
                raise InTransition("the peer has only part of the write")  # BUSY would mean nothing was written
            if self._write is None or outcome.status is not ScsiStatus.GOOD:
                return TaskOutcome(outcome.status, outcome.data_in, outcome.sense, outcome.transfer_length_bytes)
            if self._sent_bytes == len(task.data_out):  # the last round of a WRITE
                return TaskOutcome(transfer_length_bytes=self._sent_bytes)
            self._has_written = True
        return TaskOutcome(ScsiStatus.BUSY)  # an aborted command gets no response

    async def _send_pieces(self, transfer: LinkTransfer) -> list[Awaitable[ForwardedOutcome | None]] | TaskOutcome:
        """Send the next pieces as the link admits them. Return their outcomes, or the command's if none was sent."""
        task = self._task
        pair = self._pair
        data = memoryview(self._task.data_out)
        pieces: list[Awaitable[ForwardedOutcome | None]] = []
        while len(pieces) < _MAX_PIECES_IN_FLIGHT:
            # Only a plain WRITE can be divided. The peer rejects commands that are too old, so after the wait for the
            # link, the command's age is reset if its host answers a ping.
            start = self._sent_bytes
            is_write = self._write is not None
            length = min(len(data) - start, block.MAX_VOLUME_WRITE_BYTES) if is_write else len(data)
            length = await block.wait_for_link(task, transfer, length, is_divisible=is_write)
            await _renew_date(task, pair, self._ping)
            if task.is_aborted:
                return pieces or TaskOutcome(ScsiStatus.BUSY)

            # The host may have lost access during the wait. A refusal promises that nothing was written, so it is
            # possible only before the first piece.
            if pieces:
                if not self._has_access():
                    return pieces  # the command may end only after the pieces in flight
            elif self._has_written:  # in an earlier round
                if not self._has_access():
                    raise CheckCondition(SenseKey.ABORTED_COMMAND, AscAscq.NO_ADDITIONAL_SENSE)
            elif isinstance(refusal := self._admit_again(), TaskOutcome):
                return refusal

            if not pieces:  # a refused round is retried only if one of these has changed
                self._epoch = pair.epoch
                self._sent_heartbeat = task.peer_heartbeat

            if self._write is None:
                command = ForwardedCommand(self._context.cdb, task.data_out, task.data_in_length)
                return [pair.forward(command, writes=self._context.row.writes, beat=task.peer_heartbeat)]

            offset, fua = self._write
            self._sent_bytes = start + length
            part = data[start : start + length]
            beat = task.peer_heartbeat
            piece = pair.forward_write(offset + start, part, fua=fua, beat=beat, is_yielding=self.is_yielding)
            # A WRITE that yields the link to another volume sends only one piece per round.
            if self._sent_bytes == len(data) or self.is_yielding:
                return [*pieces, piece]
            pieces.append(create_task(piece))
        return pieces

    async def _combine(self, pieces: Sequence[Awaitable[ForwardedOutcome | None]]) -> ForwardedOutcome:
        """Wait until all pieces of a WRITE have ended. Return the first outcome that is not GOOD, if there is one."""
        outcomes = []
        for result in await gather(*pieces, return_exceptions=True):
            if isinstance(result, BaseException):
                raise result
            assert result is not None  # only a read is routed again
            outcomes.append(result)
        self._has_written = self._has_written or not all(each.was_refused for each in outcomes)
        return next((each for each in outcomes if each.status is not ScsiStatus.GOOD), outcomes[0])

    async def _can_retry_succeed(self) -> bool:
        """Return True if a retry of the refused pieces would carry a newer epoch or a newer heartbeat of the peer."""
        if not self._pair.must_forward(writes=True):
            return False
        await _renew_date(self._task, self._pair, self._ping)
        return (self._epoch, self._sent_heartbeat) != (self._pair.epoch, self._task.peer_heartbeat)


async def _renew_date(task: ScsiTask, pair: PairCoordinator, ping: Callable[[ITNexus], Awaitable[bool]]) -> None:
    """Date ``task`` with the peer's latest heartbeat, if its host proves that it still uses this path."""
    latest = pair.peer_heartbeat  # read before the ping, so that the proof is newer than the date
    if latest and latest != task.peer_heartbeat and not task.is_aborted and await ping(task.nexus):
        task.peer_heartbeat = latest


def _parse_write(context: CommandContext) -> tuple[int, bool] | None:
    """Return the byte offset of a WRITE with complete data and whether it must be durable, else None.

    A WRITE AND VERIFY without BYTCHK is a WRITE with FUA. Raises CheckCondition.
    """
    is_verified = context.row.handler is block.write_and_verify and not context.cdb[1] & _BYTCHK
    if context.row.handler is not block.write and not is_verified:
        return None
    flags, lba, count = block.parse_transfer(context)
    if not count or count * context.lu.block_length != len(context.task.data_out):
        return None
    return lba * context.lu.block_length, is_verified or flags & FUA != 0
