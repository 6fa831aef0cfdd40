"""Task management requests of one session: answered locally or passed to the device server (RFC 7143 §11.5)."""

from collections.abc import Callable

from storage_model.errors import RemoteProtocolError
from storage_model.standards.iscsi_pdu import RESERVED_TAG, RejectReason, TaskManagementRequestPdu, lun_from_bytes
from storage_model.standards.iscsi_stream import RawPdu
from storage_model.standards.scsi_task import TaskFunction, TaskFunctionResponse
from storage_model.standards.serial_number import serial_lt
from target.iscsi.events import TaskManagementReceived
from target.iscsi.outstanding_commands import OutstandingCommands
from target.iscsi.session import CommandWindow

TARGET_RESETS = (TaskFunction.TARGET_WARM_RESET, TaskFunction.TARGET_COLD_RESET)
_LUN_WIDE_FUNCTIONS = (TaskFunction.ABORT_TASK_SET, TaskFunction.CLEAR_TASK_SET, TaskFunction.LOGICAL_UNIT_RESET)
_FUNCTIONS = frozenset(TaskFunction)


class TaskManagementRequests:
    """The pending task management requests of a session, by ITT. At most ``limit`` may be pending."""

    def __init__(self, window: CommandWindow[RawPdu], limit: int) -> None:
        self._window = window
        self._limit = limit
        self._itts: set[int] = set()

    def __len__(self) -> int:
        return len(self._itts)

    def complete(self, itt: int) -> None:
        self._itts.discard(itt)

    def receive(
        self, pdu: TaskManagementRequestPdu, tasks: OutstandingCommands, deliver: Callable[[RawPdu], None]
    ) -> TaskManagementReceived | TaskFunctionResponse:
        """Accept a task management request. Return its response, or an event if the device server must execute it.

        ABORT TASK for a command that never arrived closes a gap in the CmdSN sequence. The PDUs that were waiting
        behind that gap are passed to ``deliver``. Raises RemoteProtocolError with a RejectReason.
        """
        if pdu.itt == RESERVED_TAG or pdu.itt in self._itts or pdu.itt in tasks:
            raise RemoteProtocolError(
                "task management request: its ITT is in use or reserved", RejectReason.TASK_IN_PROGRESS
            )
        if len(self._itts) >= self._limit:
            raise RemoteProtocolError(
                "too many pending task management requests", RejectReason.IMMEDIATE_COMMAND_REJECT
            )
        self._itts.add(pdu.itt)

        if pdu.function not in _FUNCTIONS:
            return TaskFunctionResponse.NOT_SUPPORTED
        function = TaskFunction(pdu.function)
        lun = lun_from_bytes(pdu.lun)
        if function is TaskFunction.TASK_REASSIGN:
            return TaskFunctionResponse.REASSIGN_NOT_SUPPORTED

        # The device server does not know the commands that are still queued, so those are aborted here.
        if function is TaskFunction.ABORT_TASK and self._abort_queued_task(pdu, lun, tasks, deliver):
            return TaskFunctionResponse.COMPLETE
        if function in _LUN_WIDE_FUNCTIONS or function in TARGET_RESETS:
            # Abort now, so that commands that follow this request in the same receive are not affected.
            tasks.abort_queued(lambda command: function in TARGET_RESETS or command.lun == lun)
        return TaskManagementReceived(pdu.itt, function, lun, pdu.referenced_task_tag)

    def _abort_queued_task(
        self, pdu: TaskManagementRequestPdu, lun: int, tasks: OutstandingCommands, deliver: Callable[[RawPdu], None]
    ) -> bool:
        """Handle ABORT TASK for a command that has not reached the device server; True if so (§11.5.1, §11.6.1)."""
        itt = pdu.referenced_task_tag
        if tasks.abort_queued(lambda command: command.itt == itt and command.lun == lun):
            return True
        # The command is in transit or behind a CmdSN gap. Mark its CmdSN as received so that it never runs.
        if itt in tasks or not serial_lt(pdu.ref_cmd_sn, pdu.cmd_sn) or not self._window.is_in_window(pdu.ref_cmd_sn):
            return False
        for ready in self._window.cancel(pdu.ref_cmd_sn):
            deliver(ready)
        return True
