"""Conversion of errors to CHECK CONDITION status and sense data (SPC-4 4.5)."""

from storage_model.errors import CheckCondition
from storage_model.standards.scsi_cdb import OperationCode
from storage_model.standards.scsi_sense import AscAscq, SenseData, SenseKey, decode_sense, encode_sense, to_sense_data
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import (
    HoldTimedOut,
    InStandby,
    InTransition,
    MediumFailure,
    NotReady,
    ReplicationRefused,
    SpaceExhausted,
    VolumeError,
)
from target.scsi.commands.table import find_row
from target.scsi.unit.host_results import HostIo
from target.scsi.unit.logical_unit import LogicalUnit
from target.scsi.unit.task import PEER_NEXUS, ScsiTask, TaskOutcome

_FLUSH_OPCODES = (OperationCode.SYNCHRONIZE_CACHE_10, OperationCode.SYNCHRONIZE_CACHE_16, OperationCode.START_STOP_UNIT)
"""Commands that flush the cache. Their medium errors are reported as write errors."""
_HARMLESS_KEYS = (SenseKey.ILLEGAL_REQUEST, SenseKey.MISCOMPARE, SenseKey.UNIT_ATTENTION, SenseKey.ABORTED_COMMAND)
"""The results of the host's own request, and those that it retries."""
_HARMLESS_CODES = (
    AscAscq.LOGICAL_UNIT_NOT_ACCESSIBLE_ASYMMETRIC_ACCESS_STATE_TRANSITION,
    AscAscq.LOGICAL_UNIT_NOT_ACCESSIBLE_TARGET_PORT_IN_STANDBY_STATE,
    AscAscq.LOGICAL_UNIT_NOT_ACCESSIBLE_TARGET_PORT_IN_UNAVAILABLE_STATE,
    AscAscq.LOGICAL_UNIT_NOT_READY_INITIALIZING_COMMAND_REQUIRED,
    AscAscq.MEDIUM_NOT_PRESENT,
)
"""The results after which a host tries another path, and those of a unit that it has stopped or ejected."""


def map_volume_error(error: VolumeError, task: ScsiTask, lu: LogicalUnit) -> CheckCondition:
    """Return the ``CheckCondition`` for a volume error. Medium errors are also added to the LU's error counters."""
    match error:
        case SpaceExhausted():
            return CheckCondition(SenseKey.DATA_PROTECT, AscAscq.SPACE_ALLOCATION_FAILED_WRITE_PROTECT)
        case ReplicationRefused():
            return CheckCondition(SenseKey.DATA_PROTECT, AscAscq.WRITE_PROTECTED)
        case HoldTimedOut():
            unavailable = AscAscq.LOGICAL_UNIT_NOT_ACCESSIBLE_TARGET_PORT_IN_UNAVAILABLE_STATE
            return CheckCondition(SenseKey.NOT_READY, unavailable)
        case InTransition():
            transition = AscAscq.LOGICAL_UNIT_NOT_ACCESSIBLE_ASYMMETRIC_ACCESS_STATE_TRANSITION
            return CheckCondition(SenseKey.NOT_READY, transition)
        case InStandby():
            return CheckCondition(SenseKey.NOT_READY, AscAscq.LOGICAL_UNIT_NOT_ACCESSIBLE_TARGET_PORT_IN_STANDBY_STATE)
        case NotReady():
            return CheckCondition(SenseKey.NOT_READY, AscAscq.LOGICAL_UNIT_NOT_READY_CAUSE_NOT_REPORTABLE)
        case MediumFailure():
            row = find_row(task.cdb)
            writes = row is not None and (row.writes or row.operation_code in _FLUSH_OPCODES)
            lu.error_counters.count(task.cdb[0], writes=writes)
            return CheckCondition(
                SenseKey.MEDIUM_ERROR,
                AscAscq.WRITE_ERROR if writes else AscAscq.UNRECOVERED_READ_ERROR,
                # The first block that could not be read or written, if known (SBC-3 4.18.1).
                information=None if error.offset_bytes is None else error.offset_bytes // lu.block_length,
            )
        case _:
            return CheckCondition(SenseKey.HARDWARE_ERROR, AscAscq.INTERNAL_TARGET_FAILURE)


def build_check_condition(error: CheckCondition, lu: LogicalUnit | None) -> TaskOutcome:
    """Build a CHECK CONDITION outcome, with sense data in the format that D_SENSE selects (SPC-4 7.5.8)."""
    return TaskOutcome(
        ScsiStatus.CHECK_CONDITION,
        sense=encode_sense(to_sense_data(error), descriptor_format=lu is not None and lu.uses_descriptor_sense),
    )


def end_task(lu: LogicalUnit, task: ScsiTask, result: TaskOutcome | Exception) -> TaskOutcome | Exception:
    """Remove ``task`` from the task set, and return ``result`` with an error converted to CHECK CONDITION.

    Any other exception is a bug, and is returned unchanged.
    """
    lu.end_task(task)
    if isinstance(result, VolumeError):
        result = map_volume_error(result, task, lu)
    if isinstance(result, CheckCondition):
        result = build_check_condition(result, lu)
    if isinstance(result, TaskOutcome) and result.status is not ScsiStatus.GOOD:
        record_failure(lu, task, result, is_counted=True)
    return result


def record_failure(lu: LogicalUnit, task: ScsiTask, outcome: TaskOutcome, *, is_counted: bool) -> None:
    """Record for health that a host's read or write has ended without GOOD, and ``is_counted`` in the statistics."""
    row = find_row(task.cdb.ljust(16, b"\0"))
    if task.nexus is PEER_NEXUS or row is None or not (row.touches_medium and (row.writes or task.data_in_length)):
        return

    io = HostIo(task.nexus.initiator_name, row.writes)
    lu.host_results.failed_counts[io] += is_counted
    is_injected = bool(task.faults)
    if outcome.sense and not (is_injected or task.is_aborted) and _is_outage(sense := decode_sense(outcome.sense)):
        lu.host_results.outages[io] = sense


def _is_outage(sense: SenseData) -> bool:
    if sense.sense_key == SenseKey.DATA_PROTECT:  # the other codes follow from a setting, an access rule or a role
        return sense.asc_ascq == AscAscq.SPACE_ALLOCATION_FAILED_WRITE_PROTECT
    is_in_progress = sense.progress is not None
    return not (sense.sense_key in _HARMLESS_KEYS or sense.asc_ascq in _HARMLESS_CODES or is_in_progress)
