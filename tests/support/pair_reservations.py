"""Constants and helpers for tests of persistent reservations on a pair."""

from initiator_shim.named_commands import build_command
from storage_model.reservations.persistent import ReservationType
from storage_model.standards.scsi_cdb import PrOutAction
from storage_model.standards.scsi_pages import VpdPage
from storage_model.standards.scsi_persistent_reservation import FullStatus, decode_full_status
from storage_model.standards.scsi_task import ScsiStatus
from tests.support.cdbs import pr_out_cdb
from tests.support.operated_array import OperatedArray, sense_of

GOOD = ScsiStatus.GOOD
CONFLICT = ScsiStatus.RESERVATION_CONFLICT
CHECK = ScsiStatus.CHECK_CONDITION


async def full_status(array: OperatedArray, lun: int = 0) -> tuple[int, list[FullStatus]]:
    """Return PRGENERATION and the READ FULL STATUS descriptors, sorted by key."""
    outcome = await array.execute(lun, *build_command("PERSISTENT RESERVE IN/READ FULL STATUS"))
    assert outcome.status == GOOD, sense_of(outcome)
    data = bytes(outcome.data_in)
    return int.from_bytes(data[:4], "big"), sorted(decode_full_status(data[8:]), key=lambda status: status.key)


async def equal_tables(*arrays: OperatedArray, lun: int = 0) -> tuple[int, set[tuple[int, bool]]]:
    """Assert that both arrays agree, and return PRGENERATION and the set of (key, is holder)."""
    found = []
    for array in arrays:
        generation, descriptors = await full_status(array, lun)
        found.append((generation, {(status.key, status.holder) for status in descriptors}))
    first, second = found
    assert first == second
    return first


async def register_and_reserve(array: OperatedArray, lun: int = 0) -> None:
    """Let the array's session register, and reserve the volume as ``fence_scsi`` does."""
    for action, keys in ((PrOutAction.REGISTER_AND_IGNORE_EXISTING_KEY, (0, 1)), (PrOutAction.RESERVE, (1, 0))):
        cdb = pr_out_cdb(action, ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY)
        parameters = b"".join(key.to_bytes(8, "big") for key in keys) + bytes(8)
        assert (await array.execute(lun, cdb, parameters)).status == GOOD


async def read_wwid(array: OperatedArray, lun: int = 0) -> bytes:
    """Return the unit serial number page."""
    return bytes(
        (await array.execute(lun, *build_command("INQUIRY", page_code=VpdPage.UNIT_SERIAL_NUMBER, read=255))).data_in
    )
