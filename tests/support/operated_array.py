"""An array process with a host's session, through which a test sends SCSI commands."""

from abc import ABC, abstractmethod
from typing import Self

from initiator_shim.initiator.task import ScsiOutcome
from initiator_shim.initiator.transport import IscsiSession
from initiator_shim.named_commands import build_command
from storage_model.pair.protection import Protection
from storage_model.pair.states import PairState
from storage_model.protocol.pair_status import PairStatus, StatusFlag
from storage_model.standards.scsi_task import ScsiStatus
from target.testing.harness.arrays import ArrayProgram
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import read_cdb, write_cdb

BLOCK = 512
OPERATOR = "iqn.2026-11.org.pairvol:operator"


class OperatedArray(ArrayProgram, ABC):
    """If ``has_operator``, each start opens ``session`` as the host OPERATOR."""

    has_operator = False
    session: IscsiSession | None = None

    async def start(self) -> Self:
        await super().start()
        if self.has_operator:
            self.session = await self.connect(OPERATOR)
        return self

    async def kill(self) -> None:
        await super().kill()
        if self.session is not None:
            self.session.close()
            self.session = None

    async def stop(self) -> None:
        if self.session is not None:
            self.session.close()
        await super().stop()

    async def execute(self, lun: int, cdb: bytes, data_out: bytes = b"", data_in_length: int = 0) -> ScsiOutcome:
        assert self.session is not None
        outcome = await self.session.execute(lun, cdb, data_out, data_in_length)
        while outcome.status == 2 and outcome.sense[2] & 0xF == 6:  # unit attentions: power on, reset, access state
            outcome = await self.session.execute(lun, cdb, data_out, data_in_length)
        return outcome

    async def write(self, lun: int, lba: int, data: bytes) -> ScsiOutcome:
        blocks = len(data) // BLOCK
        return await self.execute(lun, write_cdb(lba, blocks), data)

    async def write_with_retries(self, lun: int, lba: int, data: bytes) -> None:
        """Write as Linux does, which retries BUSY, TASK SET FULL and ALUA transition."""

        async def is_written() -> bool:
            outcome = await self.write(lun, lba, data)
            assert outcome.status != ScsiStatus.CHECK_CONDITION or sense_of(outcome) == (2, 0x040A)
            return outcome.status == ScsiStatus.GOOD

        await wait_until(is_written, within=60, what=f"a write at {self.name}")

    async def capacity(self, lun: int = 0) -> int:
        """Return the size in bytes that READ CAPACITY(16) reports."""
        outcome = await self.execute(lun, *build_command("READ CAPACITY(16)", read=32))
        return (int.from_bytes(outcome.data_in[:8]) + 1) * BLOCK

    async def read(self, lun: int, lba: int, blocks: int = 1) -> ScsiOutcome:
        return await self.execute(lun, read_cdb(lba, blocks), b"", blocks * BLOCK)

    @abstractmethod
    async def status(self, lun: int) -> PairStatus:
        """Return the status of the pair at ``lun``. Raises SessionError."""

    async def is_linked(self, lun: int = 0) -> bool:
        """Return True if the pair at ``lun`` reports that the replication link is up."""
        return StatusFlag.LINK_UP in (await self.status(lun)).flags

    async def until(self, lun: int, state: PairState, within: float = 15.0) -> PairStatus:
        async def reached() -> PairStatus | None:
            status = await self.status(lun)
            return status if status.state is state else None

        status = await wait_until(reached, within=within, what=f"{self.name}: LUN {lun} in {state.name}")
        assert status is not None
        return status


async def until_protected(lun: int, *arrays: OperatedArray) -> None:
    async def is_protected() -> bool:
        return all([(await array.status(lun)).protection is Protection.PROTECTED for array in arrays])

    await wait_until(is_protected, within=60, what=f"the protection of LUN {lun}")


def sense_of(outcome: ScsiOutcome) -> tuple[int, int]:
    """Return the sense key and ASC/ASCQ of fixed-format sense data."""
    assert outcome.status == 2, f"status {outcome.status:02X}h, not CHECK CONDITION"
    return outcome.sense[2] & 0xF, int.from_bytes(outcome.sense[12:14], "big")
