"""A minimal host disk driver: one logical unit through one iSCSI session.

Like a real driver, it retries a command after UNIT ATTENTION, BUSY, TASK SET FULL or NOT READY, ALUA transition
(2/04/0A). Other statuses go to the caller.
"""

import asyncio

from initiator_shim.initiator.task import ScsiOutcome
from initiator_shim.initiator.transport import IscsiSession
from scripts.failover_drill.records import RECORD_BYTES
from storage_model.errors import PairvolError
from storage_model.pair.states import Refusal
from storage_model.protocol.pair_cdb import PairControlOut, PairOption, PairOut, encode_report_status
from storage_model.protocol.pair_status import PairStatus
from storage_model.standards.scsi_cdb import OperationCode, encode_block_cdb
from storage_model.standards.scsi_sense import SenseKey, decode_sense, format_sense
from storage_model.standards.scsi_task import ScsiStatus, TaskFunction
from storage_model.volume import Buffer

BLOCK_BYTES = RECORD_BYTES
_ATTEMPTS = 8
_BUSY_WAIT = 0.05
_IN_TRANSITION = SenseKey.NOT_READY, 0x040A
_STATUS_BYTES = 4096
_STATUSES = frozenset(int(status) for status in ScsiStatus)
_REFUSALS = {(refusal.sense_key, refusal.asc_ascq): refusal for refusal in Refusal}


class CommandFailed(PairvolError):
    """A command completed with a status other than GOOD.

    ``outcome`` has the status and sense data. ``refusal`` is the reason if the array rejected a pair command.
    """

    def __init__(self, what: str, outcome: ScsiOutcome) -> None:
        self.outcome = outcome
        self.refusal = refusal_of(outcome)
        super().__init__(f"{what}: {describe(outcome)}")


def refusal_of(outcome: ScsiOutcome) -> Refusal | None:
    """Decode the reason for a rejected pair control command from the sense data. Return None for any other outcome."""
    if outcome.status != ScsiStatus.CHECK_CONDITION:
        return None
    try:
        sense = decode_sense(outcome.sense)
    except ValueError:
        return None
    return _REFUSALS.get((sense.sense_key, sense.asc_ascq))


def describe(outcome: ScsiOutcome) -> str:
    """Format the status and the sense data for display."""
    name = (
        ScsiStatus(outcome.status).name.replace("_", " ") if outcome.status in _STATUSES else f"{outcome.status:02X}h"
    )
    if outcome.status != ScsiStatus.CHECK_CONDITION:
        return name
    refusal = refusal_of(outcome)
    if refusal is not None:
        return f"{name}, {refusal.text}"
    try:
        sense = decode_sense(outcome.sense)
    except ValueError:
        return name
    return f"{name}, {format_sense(sense.sense_key, sense.asc_ascq)}"


def _try_again(outcome: ScsiOutcome) -> bool:
    if outcome.status in (ScsiStatus.BUSY, ScsiStatus.TASK_SET_FULL):
        return True
    if outcome.status != ScsiStatus.CHECK_CONDITION:
        return False
    try:
        sense = decode_sense(outcome.sense)
    except ValueError:
        return False
    return sense.sense_key == SenseKey.UNIT_ATTENTION or (sense.sense_key, sense.asc_ascq) == _IN_TRANSITION


class Disk:
    """One logical unit.

    ``deadline`` is the command timeout in seconds. Methods raise SessionError on session failure.
    """

    def __init__(self, session: IscsiSession, lun: int, deadline: float = 10.0) -> None:
        self._session = session
        self._lun = lun
        self._deadline = deadline

    async def execute(self, cdb: bytes, data_out: Buffer = b"", data_in_length: int = 0) -> ScsiOutcome:
        """Execute a command, with up to eight attempts after a status that a driver retries."""
        for attempt in range(_ATTEMPTS):
            outcome = await self._session.execute(self._lun, cdb, data_out, data_in_length, timeout=self._deadline)
            if not _try_again(outcome):
                break
            if (
                outcome.status != ScsiStatus.CHECK_CONDITION
                or decode_sense(outcome.sense).sense_key == SenseKey.NOT_READY
            ):
                await asyncio.sleep(_BUSY_WAIT * attempt)
        return outcome

    async def _expect_good(self, what: str, cdb: bytes, data_out: Buffer = b"", data_in_length: int = 0) -> bytes:
        outcome = await self.execute(cdb, data_out, data_in_length)
        if outcome.status != ScsiStatus.GOOD:
            raise CommandFailed(what, outcome)
        return bytes(outcome.data_in)

    async def ready(self) -> bool:
        """Send TEST UNIT READY. Return True if the status is GOOD."""
        return (await self.execute(bytes(6))).status == ScsiStatus.GOOD

    async def reserve(self) -> ScsiOutcome:
        """Send RESERVE(6) for the whole logical unit (SPC-2 7.21) and return its outcome."""
        return await self.execute(bytes((OperationCode.RESERVE_6, 0, 0, 0, 0, 0)))

    async def release(self) -> ScsiOutcome:
        """Send RELEASE(6) (SPC-2 7.16) and return its outcome."""
        return await self.execute(bytes((OperationCode.RELEASE_6, 0, 0, 0, 0, 0)))

    async def reset(self) -> int:
        """Send LOGICAL UNIT RESET in place of a bus device reset. Return the response code (RFC 7143 §11.6.1)."""
        return await self._session.task_management(TaskFunction.LOGICAL_UNIT_RESET, self._lun, timeout=self._deadline)

    async def read(self, block: int, count: int) -> bytes:
        """Read ``count`` blocks starting at LBA ``block``. Raises CommandFailed."""
        cdb = encode_block_cdb(OperationCode.READ_10, block, count)
        return await self._expect_good(f"READ of block {block}", cdb, data_in_length=count * BLOCK_BYTES)

    async def try_write(self, block: int, data: Buffer) -> ScsiOutcome:
        """Write ``data`` at LBA ``block`` and return the outcome, whatever its status."""
        return await self.execute(encode_block_cdb(OperationCode.WRITE_10, block, len(data) // BLOCK_BYTES), data)

    async def write(self, block: int, data: Buffer) -> None:
        """Write ``data`` at LBA ``block``. Raises CommandFailed."""
        outcome = await self.try_write(block, data)
        if outcome.status != ScsiStatus.GOOD:
            raise CommandFailed(f"WRITE of block {block}", outcome)

    async def size_blocks(self) -> int:
        """Return the number of blocks, from READ CAPACITY(10)."""
        data = await self._expect_good("READ CAPACITY", bytes((OperationCode.READ_CAPACITY_10, *bytes(9))), b"", 8)
        return int.from_bytes(data[:4], "big") + 1

    async def pair_status(self) -> PairStatus:
        """Send REPORT PAIR STATUS and decode the result. Raises CommandFailed."""
        data = await self._expect_good(
            "REPORT PAIR STATUS", encode_report_status(_STATUS_BYTES), data_in_length=_STATUS_BYTES
        )
        return PairStatus.decode(data)

    async def pair_control(self, verb: PairOut, options: PairOption = PairOption.NONE, expected_epoch: int = 0) -> None:
        """Send an in-band pair control command. Raises CommandFailed with the array's reason."""
        cdb = PairControlOut(verb, options, expected_epoch=expected_epoch).encode()
        await self._expect_good(verb.name.replace("_", " "), cdb)
