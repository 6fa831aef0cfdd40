"""The records of one session's SCSI commands, each from its arrival to the status that is sent.

Many commands never reach the device server: their CmdSN or their data is wrong, they are aborted while they wait, or
the connection ends. While a command waits, the ``cause`` of its record says for what.
"""

from collections.abc import Callable
from dataclasses import dataclass
from enum import IntEnum

from storage_model.nexus import ITNexus
from storage_model.requests import list_block_ranges
from storage_model.standards.iscsi_stream import RawPdu
from storage_model.standards.scsi_cdb import OperationCode, cdb_length
from target.iscsi.connection import BeginTask
from target.iscsi.outstanding_commands import OutstandingCommand
from target.iscsi.request_history import ABORTED, RequestHistory, RequestRecord, describe_command
from target.scsi.unit.task import ScsiTask, TaskResult


@dataclass(slots=True)
class _Open:
    """A command that has not ended. It keeps ``bhs`` and ``task`` alive, so that their IDs stay unique."""

    record: RequestRecord
    bhs: bytes
    task: ScsiTask | None = None


class CommandRecords:
    """The ``CommandTracer`` of a session, which documents the methods. ``on_complete`` gets each final record."""

    def __init__(self, history: RequestHistory, nexus: ITNexus, on_complete: Callable[[RequestRecord], None]) -> None:
        self._history = history
        self._nexus = nexus
        self._on_complete = on_complete
        self._open: dict[int, _Open] = {}  # by the ID of the BHS
        self._unstarted: dict[int, RequestRecord] = {}  # by the ID of the task

    def on_arrived(self, raw: RawPdu) -> None:
        task = OutstandingCommand(raw, self._nexus).task
        record = self._history.begin(describe_command(task), task.cdb[: cdb_length(task.cdb[0])])
        record.cause = "waiting for an earlier CmdSN"
        self._open[id(raw.bhs)] = _Open(record, raw.bhs)

    def on_accepted(self, bhs: bytes, task: ScsiTask, *, needs_data: bool) -> None:
        command = self._open[id(bhs)]
        command.task = task
        command.record.cause = "waiting for its Data-Out" if needs_data else "waiting in the queue"
        self._unstarted[id(task)] = command.record

    def begin(self, begin_task: BeginTask, task: ScsiTask) -> TaskResult:
        """Pass a task to the device server's ``begin_task``, and record the faults that hit it."""
        record = self._unstarted.pop(id(task), None)
        if record is None:  # the connection has just ended
            return begin_task(task)

        record.cause = ""
        if task.cdb[0] == OperationCode.UNMAP:  # its range is in its data
            record.lba, record.blocks = next(iter(list_block_ranges(task.cdb, task.data_out)), (None, None))
        result = begin_task(task)
        record.faults = task.faults or ()
        return result

    def on_ended(self, bhs: bytes, status: IntEnum | None, sense: bytes = b"", cause: str = "") -> None:
        command = self._open.pop(id(bhs), None)
        if command is None:
            return

        record = command.record
        if command.task is not None:
            self._unstarted.pop(id(command.task), None)
            record.faults = command.task.faults or ()
        if status is None and not cause:
            cause = f"{ABORTED} while {record.cause}" if record.cause else ABORTED
        record.cause = cause
        self._history.end(record, status, sense)
        self._on_complete(record)

    def close(self, reason: str) -> None:
        for command in list(self._open.values()):
            waiting = f" while the command was {command.record.cause}" if command.record.cause else ""
            self.on_ended(command.bhs, None, cause=f"the connection ended{waiting}{f': {reason}' if reason else ''}")
