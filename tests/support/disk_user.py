"""SCSI commands to LUN 0 over one session, for tests of volumes on network storage."""

import struct

from initiator_shim.initiator.command_executor import execute_with_ua_retry, parse_sense
from initiator_shim.initiator.task import ScsiOutcome
from initiator_shim.initiator.transport import IscsiSession
from initiator_shim.named_commands import build_command
from storage_model.reservations.persistent import ReservationType
from storage_model.standards.scsi_cdb import PrInAction
from storage_model.standards.scsi_pages import VpdPage
from storage_model.standards.scsi_task import ScsiStatus
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import (
    READ_CAPACITY_10,
    SYNCHRONIZE_CACHE,
    TEST_UNIT_READY,
    pr_in_cdb,
    pr_out_cdb,
    read_cdb,
    write_cdb,
)

GOOD = ScsiStatus.GOOD
CONFLICT = ScsiStatus.RESERVATION_CONFLICT
STANDBY = (2, 0x040B)
TRY_AGAIN = (2, 0x040A)
NO_MEDIUM = (2, 0x3A00)
NO_SPACE = (7, 0x2707)
type Result = int | tuple[int, int]
"""Result of a command: a SCSI status, or a sense key and ASC/ASCQ."""
SECONDS = 60.0


def result_of(outcome: ScsiOutcome) -> Result:
    sense = parse_sense(outcome)
    return outcome.status if sense is None else (sense.sense_key, sense.asc_ascq)


class DiskUser:
    """A host that uses LUN 0 with 512-byte blocks and retries commands after unit attentions."""

    def __init__(self, session: IscsiSession) -> None:
        self.session = session

    async def execute(self, cdb: bytes, data: bytes = b"") -> Result:
        return result_of(await execute_with_ua_retry(self.session, 0, cdb, data, 0, SECONDS))

    async def query(self, cdb: bytes, length: int = 4096) -> bytes:
        outcome = await execute_with_ua_retry(self.session, 0, cdb, b"", length, SECONDS)
        assert result_of(outcome) == GOOD
        return bytes(outcome.data_in)

    async def until(self, result: Result = GOOD) -> None:
        """Wait until TEST UNIT READY has the result ``result``."""

        async def has_result() -> bool:
            return await self.execute(TEST_UNIT_READY) == result

        await wait_until(has_result, within=SECONDS, what=f"TEST UNIT READY returns {result}")

    async def write(self, lba: int, data: bytes) -> Result:
        return await self.execute(write_cdb(lba, len(data) // 512), data)

    async def read(self, lba: int, blocks: int = 1) -> bytes:
        return await self.query(read_cdb(lba, blocks), blocks * 512)

    async def flush(self) -> Result:
        return await self.execute(SYNCHRONIZE_CACHE)

    async def unmap(self, lba: int, blocks: int) -> Result:
        request = build_command("UNMAP", lba=lba, blocks=blocks)
        return await self.execute(request.cdb, request.data_out)

    async def extents(self, lba: int = 0) -> list[tuple[int, int, bool]]:
        """Return (first LBA, block count, is mapped) for each extent that GET LBA STATUS reports."""
        data = await self.query(build_command("GET LBA STATUS", lba=lba, read=4096).cdb)
        return [(first, blocks, not status) for first, blocks, status in struct.iter_unpack(">QIB3x", data[8:])]

    async def blocks(self) -> int:
        return int.from_bytes((await self.query(READ_CAPACITY_10))[:4]) + 1

    async def serial(self) -> bytes:
        return await self.query(build_command("INQUIRY", page_code=VpdPage.UNIT_SERIAL_NUMBER, read=255).cdb)

    async def groups(self) -> dict[int, int]:
        """Return the ALUA state of each target port group."""
        data = await self.query(build_command("REPORT TARGET PORT GROUPS", read=4096).cdb)
        return {group: state & 0xF for state, group in struct.iter_unpack(">BxH8x", data[4:])}

    async def reserve_out(self, action: int, key: int, action_key: int = 0) -> Result:
        """Send PERSISTENT RESERVE OUT with the type that fence_scsi uses: Write Exclusive, Registrants Only."""
        return await self.execute(
            pr_out_cdb(action, ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY), struct.pack(">QQ8x", key, action_key)
        )

    async def keys(self) -> list[int]:
        data = await self.query(pr_in_cdb(PrInAction.READ_KEYS, 4096))
        return sorted(key for (key,) in struct.iter_unpack(">Q", data[8:]))
