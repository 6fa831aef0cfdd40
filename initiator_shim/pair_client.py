"""Client for the pair-control commands: sends the CDB and decodes the status data or the refusal. [C]

PAIR CONTROL IN and OUT are addressed to the pair's logical unit (see ``storage_model.protocol.pair_cdb``).
"""

from initiator_shim.initiator.command_executor import CommandExecutor, execute_with_ua_retry, parse_sense
from initiator_shim.initiator.session_errors import SessionError
from initiator_shim.initiator.task import ScsiOutcome
from storage_model.formats import Message
from storage_model.pair.states import REFUSALS_BY_SENSE
from storage_model.protocol.pair_cdb import (
    MAX_REPORT_BYTES,
    PairControlOut,
    PairIn,
    PairName,
    decode_pair_names,
    encode_pair_control_in,
    encode_report_status,
)
from storage_model.protocol.pair_status import PairStatus
from storage_model.site_names import SiteNames
from storage_model.standards.scsi_sense import AscAscq, SenseData, SenseKey
from storage_model.standards.scsi_sense_codes import format_sense
from storage_model.standards.scsi_task import ScsiStatus

STATUS_LENGTH_BYTES = 4096
_DISK_ERROR = "I/O to the array's state directory or to the volume failed; the array's log has the cause"
_OTHER_VERSION = "the target does not support this command; check that it is a pairvol array of the same version"
_EXPLANATIONS: dict[int, str] = {
    AscAscq.ACCESS_DENIED_NO_ACCESS_RIGHTS: (
        "some of the group's volumes are hidden from this initiator by the array's access rules; add them to its rule"
    ),
    AscAscq.WRITE_PROTECTED: (
        "the initiator's access rule is read-only; remove read_only from it, or run pairvol on the array's machine"
    ),
    AscAscq.LOGICAL_UNIT_NOT_SUPPORTED: (
        "the LUN has no volume, or the initiator's access rule hides it; pairvol status -v lists the LUNs"
    ),
    AscAscq.INVALID_COMMAND_OPERATION_CODE: _OTHER_VERSION,
    AscAscq.INVALID_FIELD_IN_CDB: _OTHER_VERSION,
    AscAscq.WRITE_ERROR: _DISK_ERROR,
    AscAscq.UNRECOVERED_READ_ERROR: _DISK_ERROR,
    AscAscq.SPACE_ALLOCATION_FAILED_WRITE_PROTECT: "a disk of the array is full; free some space, then retry",
}
"""The cause and the fix for the standard sense codes of pair control, by ASC/ASCQ."""


class PairCommandFailed(SessionError):
    """The array failed a pair-control command with a SCSI status other than GOOD.

    ``refusal`` is the array's reason, decoded from the sense code. It is None if the code is not a known ``Refusal``.
    """

    def __init__(self, status: int, sense: SenseData | None) -> None:
        self.status = status
        self.sense = sense
        self.refusal = None if sense is None else REFUSALS_BY_SENSE.get((sense.sense_key, sense.asc_ascq))
        super().__init__(self.refusal.text if self.refusal else _describe_status(status, sense))

    def describe(self, sites: SiteNames) -> str:
        """Return the message with the names of the sites."""
        return str(self) if self.refusal is None else self.refusal.describe(sites)

    @property
    def is_lun_missing(self) -> bool:
        """Whether the LUN has no volume, or is hidden from this initiator."""
        return self.sense is not None and self.sense.asc_ascq == AscAscq.LOGICAL_UNIT_NOT_SUPPORTED

    @property
    def is_unsupported(self) -> bool:
        """Whether the logical unit lacks the pair-control commands, and so cannot be a quorum volume."""
        return self.sense is not None and (
            (self.sense.sense_key, self.sense.asc_ascq)
            == (SenseKey.ILLEGAL_REQUEST, AscAscq.INVALID_COMMAND_OPERATION_CODE)
        )


def _describe_status(status: int, sense: SenseData | None) -> str:
    if sense is not None:
        code = format_sense(sense.sense_key, sense.asc_ascq)
        return _EXPLANATIONS.get(sense.asc_ascq, f"the command failed with {code}; the array's log has the cause")
    known = status in ScsiStatus._value2member_map_
    return f"the array returned {ScsiStatus(status).name.replace('_', ' ') if known else f'status {status:02X}h'}"


async def report_pair_status(executor: CommandExecutor, lun: int, timeout: float) -> PairStatus:
    """Send REPORT PAIR STATUS and return the decoded status.

    ``timeout`` is in seconds. Raises PairCommandFailed or another SessionError.
    """
    cdb = encode_report_status(STATUS_LENGTH_BYTES)
    outcome = await execute_with_ua_retry(executor, lun, cdb, b"", STATUS_LENGTH_BYTES, timeout)
    _raise_unless_good(outcome)
    try:
        return PairStatus.decode(outcome.data_in)
    except ValueError as error:
        raise SessionError(str(error)) from None


async def report_array[ReportT: Message](
    executor: CommandExecutor, lun: int, timeout: float, kind: type[ReportT]
) -> ReportT:
    """Send REPORT ARRAY and return the fields that ``kind`` declares.

    ``timeout`` is in seconds. Raises PairCommandFailed or another SessionError.
    """
    cdb = encode_pair_control_in(PairIn.REPORT_ARRAY, MAX_REPORT_BYTES)
    outcome = await execute_with_ua_retry(executor, lun, cdb, b"", MAX_REPORT_BYTES, timeout)
    _raise_unless_good(outcome)
    try:
        return kind.decode(outcome.data_in)
    except ValueError as error:
        raise SessionError(str(error)) from None


async def report_pair_names(executor: CommandExecutor, lun: int, timeout: float) -> list[PairName]:
    """Send REPORT PAIR NAMES and return the decoded list.

    ``timeout`` is in seconds. Raises PairCommandFailed or another SessionError.
    """
    cdb = encode_pair_control_in(PairIn.REPORT_PAIR_NAMES, MAX_REPORT_BYTES)
    outcome = await execute_with_ua_retry(executor, lun, cdb, b"", MAX_REPORT_BYTES, timeout)
    _raise_unless_good(outcome)
    try:
        return decode_pair_names(outcome.data_in)
    except ValueError as error:
        raise SessionError(f"the array's list of pair names is malformed: {error}") from None


async def send_pair_control(
    executor: CommandExecutor, lun: int, command: PairControlOut, parameter_list: bytes, timeout: float
) -> None:
    """Send PAIR CONTROL OUT and wait for GOOD status.

    ``timeout`` is in seconds. Raises PairCommandFailed or another SessionError.
    """
    assert command.parameter_list_length == len(parameter_list)
    _raise_unless_good(await execute_with_ua_retry(executor, lun, command.encode(), parameter_list, 0, timeout))


def _raise_unless_good(outcome: ScsiOutcome) -> None:
    if outcome.status != ScsiStatus.GOOD:
        raise PairCommandFailed(outcome.status, parse_sense(outcome))
