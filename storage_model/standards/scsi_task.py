"""SCSI status codes, task attributes and task management functions, as numbered by SAM-5 and iSCSI."""

from enum import IntEnum

from storage_model.errors import UserError
from storage_model.standards.named_code import NamedCode
from storage_model.standards.scsi_sense_codes import parse_sense_code


class TaskAttribute(IntEnum):
    """The ATTR field of the SCSI Command PDU (RFC 7143 §11.3.1)."""

    UNTAGGED = 0
    SIMPLE = 1
    ORDERED = 2
    HEAD_OF_QUEUE = 3
    ACA = 4


class ScsiStatus(NamedCode):
    """The status of a completed command (SAM-5 5.3.1)."""

    GOOD = 0x00
    CHECK_CONDITION = 0x02
    CONDITION_MET = 0x04
    BUSY = 0x08
    RESERVATION_CONFLICT = 0x18
    TASK_SET_FULL = 0x28
    ACA_ACTIVE = 0x30
    TASK_ABORTED = 0x40

    def _has_name(self, text: str) -> bool:
        if parse_sense_code(text) is None:
            return super()._has_name(text)
        if self is ScsiStatus.CHECK_CONDITION:
            raise UserError(f"{text!r} is a sense code, and not a status", fix="compare it with .sense")
        return False


class TaskFunction(IntEnum):
    """Task management functions (RFC 7143 §11.5.1)."""

    ABORT_TASK = 1
    ABORT_TASK_SET = 2
    CLEAR_ACA = 3
    CLEAR_TASK_SET = 4
    LOGICAL_UNIT_RESET = 5
    TARGET_WARM_RESET = 6
    TARGET_COLD_RESET = 7
    TASK_REASSIGN = 8


class TaskFunctionResponse(NamedCode):
    """The Response field of a Task Management Function Response (RFC 7143 §11.6.1).

    Its truth test raises UserError, because ``assert disk.task_management(…)`` would pass only for a failure.
    """

    COMPLETE = 0
    TASK_DOES_NOT_EXIST = 1
    LUN_DOES_NOT_EXIST = 2
    TASK_STILL_ALLEGIANT = 3
    REASSIGN_NOT_SUPPORTED = 4
    NOT_SUPPORTED = 5
    AUTHORIZATION_FAILED = 6
    REJECTED = 255

    def __bool__(self) -> bool:
        raise UserError("a TaskFunctionResponse is neither true nor false", fix="compare it with 'COMPLETE'")
