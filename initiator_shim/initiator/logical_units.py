"""Queries for a target's LUNs and for the target port that a session uses. [C]"""

from initiator_shim.initiator.command_executor import CommandExecutor, execute_with_ua_retry
from initiator_shim.initiator.session_errors import SessionError
from storage_model.standards.scsi_cdb import OperationCode
from storage_model.standards.scsi_pages import Association, DesignatorType, VpdPage, decode_designators, decode_luns
from storage_model.standards.scsi_task import ScsiStatus

_REPORT_LUNS_BYTES = 16384  # 2047 units
_VPD_BYTES = 4096


async def report_luns(executor: CommandExecutor, timeout: float = 5.0) -> list[int]:
    """Send REPORT LUNS (SPC-4 6.33) and return the LUNs in ascending order. Raises SessionError on failure.

    ``timeout`` is in seconds.
    """
    cdb = bytes((OperationCode.REPORT_LUNS, 0, 0, 0, 0, 0)) + _REPORT_LUNS_BYTES.to_bytes(4) + bytes(2)
    outcome = await execute_with_ua_retry(executor, 0, cdb, b"", _REPORT_LUNS_BYTES, timeout)
    if outcome.status != ScsiStatus.GOOD or len(outcome.data_in) < 8:
        raise SessionError(f"REPORT LUNS failed (status {outcome.status:02X}h)")
    return decode_luns(outcome.data_in)


async def read_relative_target_port(executor: CommandExecutor, lun: int, timeout: float = 5.0) -> int | None:
    """Return the session's relative target port identifier from VPD page 83h (SPC-4 7.8.6.7), or None if absent.

    ``timeout`` is in seconds. Raises SessionError.
    """
    cdb = bytes((OperationCode.INQUIRY, 1, VpdPage.DEVICE_IDENTIFICATION)) + _VPD_BYTES.to_bytes(2) + bytes(1)
    outcome = await execute_with_ua_retry(executor, lun, cdb, b"", _VPD_BYTES, timeout)

    page = outcome.data_in
    if outcome.status != ScsiStatus.GOOD or len(page) < 4 or page[1] != VpdPage.DEVICE_IDENTIFICATION:
        return None

    for designator in decode_designators(page):
        kind = designator.association, designator.designator_type
        if kind == (Association.TARGET_PORT, DesignatorType.RELATIVE_TARGET_PORT) and len(designator.value) == 4:
            return int.from_bytes(designator.value[2:])
    return None
