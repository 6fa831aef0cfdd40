"""One write of a host as a transport carries it out, which begins plain ones by itself, a run of them at a time."""

from collections.abc import Sequence

from storage_model.standards.scsi_cdb import OperationCode
from target.runtime.completion import Completion
from target.scsi.device_server import DeviceServer
from target.scsi.unit.task import ScsiTask, TaskOutcome


class _RunOfOne:
    """Implements ``TaskBatch``."""

    is_split = True

    def __init__(self, task: ScsiTask) -> None:
        self.tasks = (task,)
        self.outcome: Completion[TaskOutcome | None] = Completion()
        """None: it has to be handed over by itself."""

    def __len__(self) -> int:
        return 1

    def complete_all(self) -> None:
        self.outcome.complete(TaskOutcome())

    def retry_individually(self) -> None:
        self.outcome.complete(None)

    def complete_each(self, outcomes: Sequence[TaskOutcome | Exception | None]) -> None:
        self.outcome.complete(outcomes[0] or TaskOutcome())


async def carry_out(server: DeviceServer, task: ScsiTask) -> TaskOutcome:
    """``task``: WRITE (10) to the first block, or a command that is no plain one."""
    unit = server.fast_path_unit(task.nexus, task.lun)
    if task.cdb[0] == OperationCode.WRITE_10 and unit is not None and unit.mirror_batch is not None:
        run = _RunOfOne(task)
        if unit.mirror_batch(0, task.data_out, run, False):
            outcome = await run.outcome
            if outcome is not None:
                return outcome
    return await server.execute(task)
