"""The effects of injected faults on SCSI commands. [C]

A command is matched against the faults after the admission check and before it is forwarded to the peer. No fault
therefore hits a command that conflicts with a reservation. The check is repeated before a command that was hit starts.
"""

from asyncio import Event
from collections.abc import Awaitable, Sequence
from dataclasses import replace

from storage_model import requests
from storage_model.errors import CheckCondition
from storage_model.protocol.pair_cdb import PairOut
from storage_model.requests import ReceivedRequest
from storage_model.standards.scsi_cdb import ANCHOR, UNMAP_ANCHOR, UNMAP_BIT, OperationCode, cdb_length
from storage_model.standards.scsi_sense import AscAscq, SenseKey
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import Buffer, MediumFailure, OutcomeUnknown, VolumeError
from target.emulator.faults.fault import Effect, Fault
from target.emulator.faults.injector import FaultInjector, SetFault
from target.iscsi.request_history import describe_command
from target.scsi.check_condition import build_check_condition, map_volume_error
from target.scsi.fault_hooks import Execute
from target.scsi.unit.command_context import CommandContext
from target.scsi.unit.command_row import CommandRow, DataDirection, MediumAccess, ReservationRule
from target.scsi.unit.task import OUTCOME_UNKNOWN, CopyManagerTask, InjectedOutcome, ScsiTask, TaskOutcome

_SET_FAULTS = requests.COMMANDS[OperationCode.PAIR_CONTROL_OUT, PairOut.SET_FAULTS]
_KEYS_WITH_LBA = (SenseKey.RECOVERED_ERROR, SenseKey.MEDIUM_ERROR, SenseKey.HARDWARE_ERROR)
"""The sense keys whose INFORMATION field is the LBA of the error (SBC-3 4.18.1)."""


def make_row_for_reply(faults: FaultInjector, task: ScsiTask, rejection: CheckCondition) -> CommandRow:
    """Return a row that admits an unsupported command if a ``reply`` fault matches it. Otherwise raise ``rejection``.

    A row is an entry of the table of supported commands. This one accepts every CDB bit.
    Reservations treat the command as a write, unless it only returns data.
    """

    def reject(context: CommandContext) -> TaskOutcome:  # the schedule of the fault has skipped this command
        raise rejection

    replies = (each.fault for each in faults.active if each.fault.effect is Effect.REPLY)
    if not any(fault.match.includes(describe_command(task)) for fault in replies):
        raise rejection

    bits = b"\xff" * cdb_length(task.cdb[0])
    rule = ReservationRule.READ if task.data_in_length else ReservationRule.WRITE
    return CommandRow(
        operation_code=task.cdb[0],
        service_action=None,
        name="injected reply",
        handler=reject,
        usage=bits,
        ignored_bits=bits,
        rejected_bits=bytes(len(bits)),
        direction=DataDirection.IN,
        medium=MediumAccess.NONE,
        reservation_rule=rule,
        timeout_seconds=0,
        reports_unit_attention=True,
    )


def inject_faults(faults: FaultInjector, context: CommandContext, execute: Execute) -> Awaitable[TaskOutcome] | None:
    """Match an admitted command against the faults. Return its outcome if any of them hits, otherwise None."""
    task = context.task
    request = describe_command(context.task)
    task.faults = ()
    if request.type == _SET_FAULTS and not task.data_out:  # the command that removes the faults
        return None

    command = _FaultyCommand(faults, context, request, execute)
    if waits := faults.select_waits(request, command.can_apply):
        task.faults = tuple(str(hit.fault) for hit in waits)
        return command.run_after(waits)
    fault = command.select_effect()
    return None if fault is None else command.run(fault)


def _only_deallocates(task: ScsiTask) -> bool:
    """Return True for UNMAP, and for a WRITE SAME that has the same effect. With ANCHOR, both need space."""
    if task.cdb[0] in (OperationCode.WRITE_SAME_10, OperationCode.WRITE_SAME_16):
        return task.cdb[1] & (UNMAP_BIT | ANCHOR) == UNMAP_BIT and not any(task.data_out)
    return task.cdb[0] == OperationCode.UNMAP and not task.cdb[1] & UNMAP_ANCHOR


class _FaultyCommand:
    """One command that is being matched against the faults, or that they have hit."""

    def __init__(
        self, faults: FaultInjector, context: CommandContext, request: ReceivedRequest, execute: Execute
    ) -> None:
        self._faults = faults
        self._lu = context.lu
        self._task = context.task
        self._request = request
        self._start = execute

    def can_apply(self, fault: Fault) -> bool:
        """Return False if the effect would not change this command, so that it must not count as a hit."""
        task = self._task
        if isinstance(task, CopyManagerTask):  # an internal read or write of EXTENDED COPY, which sees only bad blocks
            return fault.effect is Effect.FAIL and fault.match.blocks is not None and not fault.reports_success
        if self._request.type in fault.spared_unmaps:
            return not _only_deallocates(task)
        if fault.effect in (Effect.SHORT, Effect.CORRUPT):
            in_cdb = (blocks * self._lu.block_length for _, blocks in self._request.ranges)
            return min([len(task.data_out) or task.data_in_length, *in_cdb]) > fault.length_bytes
        if fault.effect is Effect.REPLY and task.cdb[0] == OperationCode.INQUIRY:
            return fault.match.page == self._request.page  # standard INQUIRY data is no VPD page
        if fault.effect is Effect.BAD_DIGEST:
            has_segment = fault.argument == "header" or task.data_in_length > 0
            return has_segment and self._faults.environment.uses_digest(task.nexus, fault.argument)
        return True

    def select_effect(self) -> Fault | None:
        """Return the fault that hits the command and is not a wait, and add it to the faults of the task."""
        fault = self._faults.select_effect(self._request, self.can_apply)
        if fault is not None:
            self._task.faults = (*(self._task.faults or ()), str(fault))
        return fault

    async def run_after(self, waits: Sequence[SetFault]) -> TaskOutcome:
        """Wait for each delay and hang, and then match the command against the other faults."""
        task = self._task
        if self._lu.pair is not None and task.peer_heartbeat is None:
            task.peer_heartbeat = self._lu.pair.peer_heartbeat  # so that the peer can determine how long it has waited
        for hit in waits:
            await self._wait(hit)
        return await self.run(None if task.is_aborted else self.select_effect())

    async def run(self, fault: Fault | None) -> TaskOutcome:
        """Apply the effect of ``fault``, or execute the command unchanged if that is None."""
        if self._task.is_aborted:
            return TaskOutcome(ScsiStatus.BUSY)  # never sent to the initiator
        self._task.can_zero_copy = False
        return await (self._execute() if fault is None else self._apply(fault))

    async def _apply(self, fault: Fault) -> TaskOutcome:
        """Apply the effect of ``fault`` to the command, and return its outcome. The waits have already ended."""
        environment = self._faults.environment
        match fault.effect:
            case Effect.FAIL:
                return await self._fail(fault)
            case Effect.REPLY:
                return self._reply(fault.data)
            case Effect.SHORT:
                return await self._shorten(fault.length_bytes)
            case Effect.CORRUPT:
                return await self._corrupt(fault)
            case Effect.BAD_DIGEST:
                outcome = await self._execute()
                if outcome.status is OUTCOME_UNKNOWN:  # as an InjectedOutcome, it would be sent as TASK ABORTED
                    return outcome
                fields = outcome.status, outcome.data_in, outcome.sense, outcome.transfer_length_bytes
                return InjectedOutcome(*fields, bad_digest=fault.argument)
            case Effect.POWER_CUT:
                environment.cut_power(fault.seconds, fault.schedule.seed)
            case Effect.LOSE_REPLY:
                await self._execute()
            case Effect.DISCONNECT:
                if fault.argument == "after":
                    await self._execute()
                if not self._task.is_aborted:  # otherwise the nexus may have a new connection
                    environment.reset_connection(self._task.nexus)

        # The remaining effects, and IGNORE, send no status. The task stays until an abort or the end of its session.
        await self._wait(None)
        return TaskOutcome(ScsiStatus.BUSY)  # never sent to the initiator

    async def _wait(self, hit: SetFault | None) -> None:
        """Wait until the task is aborted, or until ``hit``, a delay or hang, lets it continue."""
        if self._task.is_aborted:
            return
        wake = Event()
        with self._task.calling_on_abort(wake.set), self._lu.tasks.keeping_dormant(self._task):
            await (wake.wait() if hit is None else self._faults.pause(hit, wake))

    async def _execute(self) -> TaskOutcome:
        try:
            result = self._start()
            return result if isinstance(result, TaskOutcome) else await result
        except CheckCondition as error:
            return build_check_condition(error, self._lu)
        except OutcomeUnknown:
            raise
        except VolumeError as error:
            return build_check_condition(map_volume_error(error, self._task, self._lu), self._lu)

    async def _fail(self, fault: Fault) -> TaskOutcome:
        outcome = await self._execute() if fault.reports_success else TaskOutcome()
        if outcome.status is not ScsiStatus.GOOD:
            return outcome
        if fault.status is not None:
            return InjectedOutcome(ScsiStatus(fault.status), outcome.data_in, b"", outcome.transfer_length_bytes)
        sense = build_check_condition(self._build_error(fault), self._lu).sense
        return replace(outcome, status=ScsiStatus.CHECK_CONDITION, sense=sense)

    def _build_error(self, fault: Fault) -> CheckCondition:
        lba = fault.match.first_block(self._request.ranges)
        if fault.sense is not None:
            is_about_a_block = fault.match.blocks is not None or fault.sense[0] in _KEYS_WITH_LBA
            return CheckCondition(*fault.sense, information=lba if is_about_a_block else None)
        if self._request.type not in requests.READS | requests.WRITES | requests.FLUSHES:
            return CheckCondition(SenseKey.HARDWARE_ERROR, AscAscq.INTERNAL_TARGET_FAILURE)
        failure = MediumFailure("injected fault", offset_bytes=None if lba is None else lba * self._lu.block_length)
        return map_volume_error(failure, self._task, self._lu)

    def _reply(self, data: bytes) -> TaskOutcome:
        task = self._task
        limit = requests.decode_allocation_length(task.cdb.ljust(16, b"\0"))
        if limit is None:
            limit = next((blocks * self._lu.block_length for _, blocks in self._request.ranges), task.data_in_length)
        data = data[:limit]
        return TaskOutcome(data_in=data, transfer_length_bytes=len(data or task.data_out))

    async def _shorten(self, length_bytes: int) -> TaskOutcome:
        if self._request.type in requests.PLAIN_WRITES:
            length_bytes -= length_bytes % self._lu.block_length
            self._task.data_out = memoryview(self._task.data_out)[:length_bytes]
        outcome = await self._execute()
        length_bytes = min(length_bytes, outcome.transfer_length_bytes or len(outcome.data_in))
        return replace(outcome, data_in=outcome.data_in[:length_bytes], transfer_length_bytes=length_bytes)

    async def _corrupt(self, fault: Fault) -> TaskOutcome:
        if self._request.type in requests.PLAIN_WRITES:
            self._task.data_out = self._damage(self._task.data_out, fault)
            return await self._execute()
        outcome = await self._execute()
        return replace(outcome, data_in=self._damage(outcome.data_in[: self._task.data_in_length], fault))

    def _damage(self, data: Buffer, fault: Fault) -> bytearray:
        """Return ``data`` with 1 added to the last byte of each matching block, or of data shorter than a block."""
        damaged = bytearray(data)
        block_length = self._lu.block_length
        first_lba = next((lba for lba, _ in self._request.ranges), 0)
        for lba, start in enumerate(range(0, len(data), block_length), first_lba):
            if fault.match.blocks is None or lba in fault.match.blocks:
                last = min(start + block_length, len(data)) - 1
                damaged[last] = (damaged[last] + 1) & 0xFF
        return damaged
