"""A minimal disk driver for the demo's hosts: one logical unit through one iSCSI session. [IO]"""

import asyncio
import time

from initiator_shim.initiator.command_executor import parse_sense
from initiator_shim.initiator.task import ScsiOutcome
from initiator_shim.initiator.transport import IscsiSession
from initiator_shim.named_commands import ScsiRequest, build_command
from storage_model.errors import PairvolError
from storage_model.standards.scsi_sense import AscAscq, SenseKey, format_sense
from storage_model.standards.scsi_task import ScsiStatus, TaskFunction

_BLOCK_BYTES = 512
_TIMEOUT_SECONDS = 30.0
"""The command timeout, as in Linux. An array holds a command for up to 20 s during a tiebreak."""
_RETRY_SECONDS = 0.005
_ALUA_TRANSITION = SenseKey.NOT_READY, AscAscq.LOGICAL_UNIT_NOT_ACCESSIBLE_ASYMMETRIC_ACCESS_STATE_TRANSITION


class ReadFailed(PairvolError):
    """A READ has ended with another status than GOOD."""


def format_outcome(outcome: ScsiOutcome) -> str:
    """Return the name of the sense code, or else of the status."""
    if sense := parse_sense(outcome):
        return format_sense(sense.sense_key, sense.asc_ascq)
    return ScsiStatus(outcome.status).name.replace("_", " ")


def _is_transient(outcome: ScsiOutcome) -> bool:
    if sense := parse_sense(outcome):
        return sense.sense_key == SenseKey.UNIT_ATTENTION or (sense.sense_key, sense.asc_ascq) == _ALUA_TRANSITION
    return outcome.status in (ScsiStatus.BUSY, ScsiStatus.TASK_SET_FULL, ScsiStatus.TASK_ABORTED)


class DemoDisk:
    """A logical unit. Like a real driver, it retries transient errors. Methods raise SessionError."""

    def __init__(self, session: IscsiSession, lun: int) -> None:
        self._session = session
        self._lun = lun

    async def check_path(self) -> ScsiOutcome:
        return await self._execute(build_command("TEST UNIT READY"))

    async def reserve(self) -> ScsiOutcome:
        return await self._execute(build_command("RESERVE(6)"))

    async def release(self) -> ScsiOutcome:
        return await self._execute(build_command("RELEASE(6)"))

    async def reset(self) -> None:
        """Send LOGICAL UNIT RESET, which stands for the patent's bus device reset."""
        await self._session.task_management(TaskFunction.LOGICAL_UNIT_RESET, self._lun, timeout=_TIMEOUT_SECONDS)

    async def write(self, lba: int, text: str) -> ScsiOutcome:
        """Write one block, which holds ``text``."""
        return await self._execute(build_command("WRITE(10)", lba=lba, write=text.encode().ljust(_BLOCK_BYTES)))

    async def read(self, lba: int) -> str:
        """Return the text of one block. Raises ReadFailed."""
        outcome = await self._execute(build_command("READ(10)", lba=lba))
        if outcome.status != ScsiStatus.GOOD:
            raise ReadFailed(f"READ of block {lba} at LUN {self._lun} failed with {format_outcome(outcome)}")
        return bytes(outcome.data_in).decode(errors="replace").rstrip()

    async def _execute(self, request: ScsiRequest) -> ScsiOutcome:
        deadline = time.monotonic() + _TIMEOUT_SECONDS
        while True:
            outcome = await self._session.execute(self._lun, *request, _TIMEOUT_SECONDS)
            if not _is_transient(outcome) or time.monotonic() > deadline:
                return outcome
            await asyncio.sleep(_RETRY_SECONDS)
