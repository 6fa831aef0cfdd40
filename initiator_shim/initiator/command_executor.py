"""SCSI commands through a session, whichever kind of session it is. [C]"""

from typing import Protocol

from initiator_shim.initiator.task import ScsiOutcome
from storage_model.standards.scsi_sense import SenseData, SenseKey, decode_sense
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import Buffer

MAX_UNIT_ATTENTIONS = 4


class CommandExecutor(Protocol):
    """What runs SCSI commands: an IscsiSession, the shim's control session, or a simulated array.

    Raises SessionError when there is no SCSI status; ``timeout`` is in seconds.
    """

    async def execute(
        self, lun: int, cdb: bytes, data_out: Buffer = b"", data_in_length: int = 0, timeout: float = 30.0
    ) -> ScsiOutcome: ...


async def execute_with_ua_retry(
    port: CommandExecutor, lun: int, cdb: bytes, data_out: Buffer, data_in_length: int, timeout: float
) -> ScsiOutcome:
    """A unit attention is about the past, and the command was not executed (SAM-5 5.14): send it again.

    The reset that a cluster sends before its RESERVE raises one for every nexus, ours included.
    """
    for _ in range(MAX_UNIT_ATTENTIONS):
        outcome = await port.execute(lun, cdb, data_out, data_in_length, timeout)
        sense = parse_sense(outcome)
        if sense is None or sense.sense_key != SenseKey.UNIT_ATTENTION:
            break
    return outcome


def parse_sense(outcome: ScsiOutcome) -> SenseData | None:
    """The sense data of a CHECK CONDITION; None where there is none, or none that can be read."""
    try:
        return decode_sense(outcome.sense) if outcome.status == ScsiStatus.CHECK_CONDITION else None
    except ValueError:
        return None
