"""Task management functions and resets (SAM-5 6.3, 7). [C]"""

import logging
from asyncio import Event, create_task, gather
from collections.abc import Callable, Sequence

from storage_model.errors import CheckCondition, list_names
from storage_model.event_marks import EventMarks
from storage_model.nexus import ITNexus, shorten_name
from storage_model.protocol.unit_frames import UnitChange
from storage_model.standards.scsi_cdb import RESERVE_OPCODES, OperationCode
from storage_model.standards.scsi_sense import AscAscq, SenseKey
from storage_model.standards.scsi_task import TaskFunction, TaskFunctionResponse
from target.scsi.check_condition import build_check_condition
from target.scsi.unit.aborts import abort_for_sender, is_tas_set
from target.scsi.unit.logical_unit import LogicalUnit
from target.scsi.unit.nexus_table import NexusTable
from target.scsi.unit.task import PEER_NEXUS, ScsiTask
from target.scsi.unit.task_set import abort
from target.scsi.unit.transports import Transports

PAIR_CONTROL_OPCODES = (OperationCode.PAIR_CONTROL_IN, OperationCode.PAIR_CONTROL_OUT)

log = logging.getLogger("pairvol.scsi")


class TaskManagement:
    """The task manager for all logical units of one array. ``should_log`` limits the lines of each initiator."""

    def __init__(self, nexuses: NexusTable, transports: Transports, should_log: Callable[[str], bool]) -> None:
        self._nexuses = nexuses
        self._transports = transports
        self._should_log = should_log

    async def manage_tasks(
        self, nexus: ITNexus, function: TaskFunction, lun: int, referenced_tag: int
    ) -> TaskFunctionResponse:
        """Execute a task management function. No aborted task writes after this returns COMPLETE (SAM-5 7).

        A function of a read-only host affects only its own nexus. A fenced host needs resets for its challenge.
        """
        is_read_only = self._nexuses.is_read_only(nexus)
        if function in (TaskFunction.TARGET_WARM_RESET, TaskFunction.TARGET_COLD_RESET):
            if function is TaskFunction.TARGET_COLD_RESET and (is_read_only or self._nexuses.has_lun_list(nexus)):
                # A cold reset would also end sessions on LUs that this nexus may not see or change (RFC 7143 §11.5.1).
                return TaskFunctionResponse.AUTHORIZATION_FAILED
            units = list(self._nexuses.visible_units(nexus).values())
            return await self._reset_for(nexus, function, units, AscAscq.SCSI_BUS_RESET_OCCURRED)

        if function is TaskFunction.TASK_REASSIGN:
            return TaskFunctionResponse.REASSIGN_NOT_SUPPORTED
        if function is TaskFunction.CLEAR_ACA:
            return TaskFunctionResponse.NOT_SUPPORTED

        unit = self._nexuses.visible_units(nexus).get(lun)
        if unit is None or nexus in unit.stale_nexuses:
            return TaskFunctionResponse.LUN_DOES_NOT_EXIST
        if function is TaskFunction.LOGICAL_UNIT_RESET:
            return await self._reset_for(nexus, function, [unit], AscAscq.BUS_DEVICE_RESET_FUNCTION_OCCURRED)

        if function is TaskFunction.ABORT_TASK:
            task = unit.tasks.find(nexus, referenced_tag)
            if task is None:
                return TaskFunctionResponse.TASK_DOES_NOT_EXIST
            await abort_and_wait(unit, [task])
        elif function is TaskFunction.ABORT_TASK_SET or (function is TaskFunction.CLEAR_TASK_SET and is_read_only):
            await abort_and_wait(unit, unit.tasks.find_by_nexus(nexus))
        elif function is TaskFunction.CLEAR_TASK_SET:
            self._log_request(nexus, function, "aborted all commands of", [unit])
            condition = AscAscq.COMMANDS_CLEARED_BY_ANOTHER_INITIATOR
            cleared_nexuses = await self._clear_task_set(unit, nexus, condition)
            if not is_tas_set(unit):  # the other nexuses get a unit attention instead of a status (SAM-5 5.6)
                for other in cleared_nexuses - {nexus}:
                    unit.unit_attentions.establish(condition, only=other)
        return TaskFunctionResponse.COMPLETE

    async def _reset_for(
        self, sender: ITNexus, function: TaskFunction, units: Sequence[LogicalUnit], condition: AscAscq
    ) -> TaskFunctionResponse:
        """Execute the reset that a host has requested."""
        if not self._nexuses.is_read_only(sender):
            self._log_request(sender, function, "reset", units)
            return await self._reset_with_peers(sender, units, condition)

        # A refusal would make the host's error recovery escalate, although it only needs its own commands to end.
        for lu in units:
            await abort_and_wait(lu, lu.tasks.find_by_nexus(sender))
            lu.unit_attentions.establish(condition, only=sender)
        return TaskFunctionResponse.COMPLETE

    def _log_request(self, sender: ITNexus, function: TaskFunction, verb: str, units: Sequence[LogicalUnit]) -> None:
        """Log a function that affects other hosts. It is logged first, because it may wait long for their commands."""
        if not units or not self._should_log(sender.initiator_name):
            return

        names = [name if kind == "volume" else f"{kind} {name}" for kind, name in (lu.log_name for lu in units)]
        holders = sorted({each.initiator_name for lu in units if (each := lu.reservation.scsi2_holder)})
        label = function.name.replace("_", " ")

        def describe(format_name: Callable[[str], str], join: Callable[[Sequence[str]], str]) -> str:
            reserved = f", which {join(list(map(format_name, holders)))} had reserved" if holders else ""
            return f"{format_name(sender.initiator_name)} {verb} {join(names)}{reserved} ({label})"

        marks = EventMarks(brief=describe(shorten_name, list_names), is_attempt=True)
        log.info("task management: %s", describe(str, ", ".join), extra=marks)

    async def _reset_with_peers(
        self, sender: ITNexus, units: Sequence[LogicalUnit], condition: AscAscq
    ) -> TaskFunctionResponse:
        """Reset logical units locally and at the other arrays that export them. Return REJECTED if that fails."""
        replications = []
        for lu in units:
            await self.reset(lu, condition, sender)
            if lu.coordinator is not None:  # start before the next LU, so that a later RESERVE is not cleared
                replications.append(create_task(lu.coordinator.replicate_unit_change(UnitChange(reset=condition))))

        try:
            await gather(*replications)
        except CheckCondition:
            return TaskFunctionResponse.REJECTED
        return TaskFunctionResponse.COMPLETE

    async def reset(self, lu: LogicalUnit, condition: AscAscq, sender: ITNexus | None = None) -> None:
        """Reset an LU at this array only. The SCSI-2 reservation is cleared after the aborted tasks have ended."""
        await self._clear_task_set(lu, sender, condition)
        lu.reset(condition)

    async def drain(self, lu: LogicalUnit) -> None:
        """Wait until all commands currently in the task set of the LU have ended."""
        await _wait_until_ended(lu, lu.tasks.all())

    async def abort_all(self, lu: LogicalUnit) -> None:
        """Abort all commands currently in the task set of the LU, and wait until they have ended."""
        tasks = lu.tasks.all()
        abort_for_sender(self._transports, lu, tasks, (), None)
        await _wait_until_ended(lu, tasks)

    async def _clear_task_set(self, lu: LogicalUnit, sender: ITNexus | None, condition: AscAscq) -> set[ITNexus]:
        """End the tasks of all nexuses for a request of ``sender``, and return the nexuses whose tasks were aborted.

        Another host's RESERVE of a quorum disk fails with the unit attention ``condition`` instead of TASK ABORTED. Its
        retry defends the disk, and cluster software is only required to retry after a unit attention.
        """
        tasks = lu.tasks.all()
        aborted = [task for task in tasks if not _must_complete(task)]
        # The sender's transport has aborted its queued commands when the request arrived. Later ones are unaffected.
        others = [nexus for nexus in lu.unit_attentions.nexuses if nexus != sender]
        abort_for_sender(self._transports, lu, aborted, others, sender)

        if lu.pair is not None and lu.pair.is_quorum:
            for task in aborted:
                if task.cdb[0] in RESERVE_OPCODES and task.abort_outcome is not None:
                    task.abort_outcome = build_check_condition(CheckCondition(SenseKey.UNIT_ATTENTION, condition), lu)

        await _wait_until_ended(lu, tasks)
        return {task.nexus for task in aborted}


async def abort_and_wait(lu: LogicalUnit, tasks: list[ScsiTask]) -> None:
    """Abort tasks without a status, as their own nexus or its loss does, and wait until they have ended."""
    abort(tasks)
    await _wait_until_ended(lu, tasks)


def _must_complete(task: ScsiTask) -> bool:
    """Return True if a reset or CLEAR TASK SET waits for the task instead of aborting it.

    An abort would not stop pair control, but only hide its result, so a challenger's reset would make the winner's
    shim withdraw a claim that has committed. It is aborted only if an injected fault may hold it.

    The peer would report an aborted forwarded command as a failure of the path. A reset reaches the peer as well, which
    aborts the rest of the host's command.
    """
    return task.nexus is PEER_NEXUS or (task.cdb[0] in PAIR_CONTROL_OPCODES and not task.faults)


async def _wait_until_ended(lu: LogicalUnit, tasks: list[ScsiTask]) -> None:
    ended = Event()
    lu.tasks.call_when_ended(tasks, ended.set)
    await ended.wait()
