"""Execution of one write through the fast path's batch interface, as the iSCSI transport does it."""

from collections.abc import Awaitable, Sequence

from storage_model.standards.scsi_cdb import OperationCode
from storage_model.volume import Buffer
from target.runtime.completion import Completion
from target.scsi.device_server import DeviceServer
from target.scsi.unit.task import ScsiTask, TaskOutcome
from target.volume import Volume


class _BatchOfOne:
    """``TaskBatch`` with a single task."""

    command_count = 1

    def __init__(self, task: ScsiTask) -> None:
        self.tasks = (task,)
        self.outcome: Completion[TaskOutcome | None] = Completion()
        """The task's outcome, or None if the task must be retried on the general path."""

    def complete_all(self, data_in: object) -> None:
        self.outcome.complete(TaskOutcome())

    def retry_individually(self) -> None:
        self.outcome.complete(None)

    def complete_each(self, outcomes: Sequence[TaskOutcome | Exception | None]) -> None:
        self.outcome.complete(outcomes[0] or TaskOutcome())


async def execute_batched(server: DeviceServer, task: ScsiTask) -> TaskOutcome:
    """Execute ``task``, which must be a WRITE(10) to LBA 0 or a command that is ineligible for the fast path."""
    unit = server.fast_path_unit(task.nexus, task.lun)
    if task.cdb[0] == OperationCode.WRITE_10 and unit is not None and unit.is_writable:
        batch = _BatchOfOne(task)
        if unit.submit_writes(batch, [(0, task.data_out)]):
            outcome = await batch.outcome
            if outcome is not None:
                return outcome
    return await server.execute(task)


def submit_write(volume: Volume, offset_bytes: int, data: Buffer) -> Awaitable[bool] | None:
    """Submit one write. Return an awaitable that yields True or raises the error; None if the volume refuses it."""
    completion: Completion[bool] = Completion()
    is_started = volume.submit_writes([(offset_bytes, data)], lambda error: completion.complete(error or True))
    return completion if is_started else None
