"""The interface for executing SCSI commands on any kind of session, and helpers built on it. [C]"""

from typing import Protocol

from initiator_shim.initiator.task import ScsiOutcome
from storage_model.standards.scsi_sense import SenseData, SenseKey, decode_sense
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import Buffer

MAX_UNIT_ATTENTIONS = 4


class CommandExecutor(Protocol):
    """An executor of SCSI commands: an IscsiSession, the shim's control session, or a simulated array.

    ``execute`` raises SessionError if the command ends without a SCSI status. ``timeout`` is in seconds.
    """

    async def execute(
        self, lun: int, cdb: bytes, data_out: Buffer = b"", data_in_length: int = 0, timeout: float = 30.0
    ) -> ScsiOutcome: ...


async def execute_with_ua_retry(
    executor: CommandExecutor, lun: int, cdb: bytes, data_out: Buffer, data_in_length: int, timeout: float
) -> ScsiOutcome:
    """Execute a command, retrying on UNIT ATTENTION, at most MAX_UNIT_ATTENTIONS times in all.

    A retry is safe because such a command was not executed (SAM-5 5.14). The reset that a cluster sends before its
    RESERVE raises a unit attention on every I_T nexus, including the shim's. ``timeout`` is in seconds. Raises
    SessionError.
    """
    for _ in range(MAX_UNIT_ATTENTIONS):
        outcome = await executor.execute(lun, cdb, data_out, data_in_length, timeout)
        sense = parse_sense(outcome)
        if sense is None or sense.sense_key != SenseKey.UNIT_ATTENTION:
            break
    return outcome


def parse_sense(outcome: ScsiOutcome) -> SenseData | None:
    """Return the decoded sense data of a CHECK CONDITION; None for another status or malformed sense data."""
    try:
        return decode_sense(outcome.sense) if outcome.status == ScsiStatus.CHECK_CONDITION else None
    except ValueError:
        return None
