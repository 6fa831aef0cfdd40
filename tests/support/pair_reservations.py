"""Constants and helpers for tests of persistent reservations on a pair."""

from storage_model.standards.scsi_persistent_reservation import FullStatus
from storage_model.standards.scsi_task import ScsiStatus
from tests.support.hand_written_sites import (
    ArrayUnderTest,
    HandWrittenSites,
    sense_of,
)
from tests.support.scsi_codecs import decode_full_status

REGISTER = 0
RESERVE = 1
PREEMPT = 4
PREEMPT_AND_ABORT = 5
REGISTER_AND_IGNORE = 6
EXCLUSIVE_ACCESS = 3
WRITE_EXCLUSIVE_REGISTRANTS_ONLY = 5
GOOD = ScsiStatus.GOOD
CONFLICT = ScsiStatus.RESERVATION_CONFLICT
CHECK = ScsiStatus.CHECK_CONDITION


async def full_status(array: ArrayUnderTest, lun: int = 0) -> tuple[int, list[FullStatus]]:
    """Return PRGENERATION and the READ FULL STATUS descriptors, sorted by key."""
    outcome = await array.execute(lun, bytes((0x5E, 3, 0, 0, 0, 0, 0, 0xFF, 0xFF, 0)), data_in_length=0xFFFF)
    assert outcome.status == GOOD, sense_of(outcome)
    data = bytes(outcome.data_in)
    return int.from_bytes(data[:4], "big"), sorted(decode_full_status(data), key=lambda status: status.key)


async def equal_tables(arrays: HandWrittenSites, lun: int = 0) -> tuple[int, set[tuple[int, bool]]]:
    """Assert that both arrays agree, and return PRGENERATION and the set of (key, is holder)."""
    found = []
    for array in (arrays.a, arrays.b):
        generation, descriptors = await full_status(array, lun)
        found.append((generation, {(status.key, status.holder) for status in descriptors}))
    assert found[0] == found[1]
    return found[0]


async def register_and_reserve(array: ArrayUnderTest, lun: int = 0) -> None:
    """Let the array's session register, and reserve the volume as ``fence_scsi`` does."""
    for action, keys in ((REGISTER_AND_IGNORE, (0, 1)), (RESERVE, (1, 0))):
        cdb = bytes((0x5F, action, WRITE_EXCLUSIVE_REGISTRANTS_ONLY, 0, 0, 0, 0, 0, 24, 0))
        parameters = b"".join(key.to_bytes(8, "big") for key in keys) + bytes(8)
        assert (await array.execute(lun, cdb, parameters)).status == GOOD


async def read_wwid(array: ArrayUnderTest, lun: int = 0) -> bytes:
    """Return the unit serial number page."""
    return bytes((await array.execute(lun, bytes.fromhex("12018000ff00"), b"", 255)).data_in)
