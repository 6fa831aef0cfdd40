"""Constructors for the rows of the command table. [C]"""

from collections.abc import Awaitable, Callable
from enum import IntEnum
from typing import TypeAlias

from storage_model.standards.scsi_cdb import OperationCode, cdb_length
from target.scsi.unit.command_context import CommandContext
from target.scsi.unit.command_row import CommandRow, DataDirection, MediumAccess, ReservationRule
from target.scsi.unit.task import TaskOutcome

Handler: TypeAlias = Callable[[CommandContext], Awaitable[TaskOutcome] | TaskOutcome]
"""A command handler. Returns the outcome, or an awaitable for it if the command has to wait.

A handler reports failure by raising ``CheckCondition`` or a ``VolumeError``; the device server builds the sense data.
"""

SHORT_TIMEOUT, IO_TIMEOUT, LONG_TIMEOUT, SANITIZE_TIMEOUT = 10, 30, 120, 24 * 3600
"""Recommended timeouts in seconds: no I/O; I/O, possibly replicated; I/O of up to 1 GiB; the whole volume."""

# CDB usage of LBA and TRANSFER LENGTH from byte 2 on, by CDB length. The LBA of READ(6) starts in byte 1.
_LBA_AND_LENGTH = {6: "ffff ff", 10: "ffffffff 00 ffff", 12: "ffffffff ffffffff", 16: "ffffffffffffffff ffffffff"}
GROUP_NUMBER = {6: "", 10: "00000000 3f", 12: "0000000000000000 3f", 16: "000000000000000000000000 3f"}
"""By CDB length, the hexadecimal mask of the ignored GROUP NUMBER field, starting at CDB byte 2 (SBC-3 4.23)."""


def row(
    code: OperationCode,
    handler: Handler,
    usage: str,
    direction: DataDirection,
    under_reservation: ReservationRule,
    timeout_seconds: int = SHORT_TIMEOUT,
    *,
    action: IntEnum | None = None,
    medium: MediumAccess = MediumAccess.NONE,
    ignored: str = "",
    rejected: str = "",
    unit_attention: bool = True,
) -> CommandRow:
    """Build the command table row for one SCSI command. ``action`` is its service action, if it has one.

    Three masks classify the CDB bits: ``usage`` marks the evaluated bits, ``ignored`` the harmless ones, and
    ``rejected`` those that request unsupported features. Each mask is hexadecimal, starts at CDB byte 1 and is padded
    with zeros.
    """
    length = cdb_length(code)
    used = bytearray(bytes((code,)) + bytes.fromhex(usage).ljust(length - 1, b"\0"))
    if action is not None:
        used[1] |= action
    return CommandRow(
        operation_code=int(code),
        service_action=None if action is None else int(action),
        name=code.name if action is None else action.name,
        handler=handler,
        usage=bytes(used),
        ignored_bits=b"\0" + bytes.fromhex(ignored).ljust(length - 1, b"\0"),
        rejected_bits=b"\0" + bytes.fromhex(rejected).ljust(length - 1, b"\0"),
        direction=direction,
        medium=medium,
        reservation_rule=under_reservation,
        timeout_seconds=timeout_seconds,
        reports_unit_attention=unit_attention,
    )


def block_row(
    code: OperationCode,
    handler: Handler,
    flags: str,
    direction: DataDirection,
    medium: MediumAccess,
    timeout_seconds: int = IO_TIMEOUT,
    *,
    old_flags: str = "00",
    rejected: str = "",
    under_reservation: ReservationRule | None = None,
) -> CommandRow:
    """Build the command table row for a command with LBA and TRANSFER LENGTH fields.

    ``flags`` and ``old_flags`` are hexadecimal masks of the supported and the ignored bits of CDB byte 1. Without
    ``under_reservation``, reservations treat the command as a write if ``medium`` is WRITE, otherwise as a read.
    """
    length = cdb_length(code)
    if under_reservation is None:
        under_reservation = ReservationRule.WRITE if medium is MediumAccess.WRITE else ReservationRule.READ
    return row(
        code,
        handler,
        flags + _LBA_AND_LENGTH[length],
        direction,
        under_reservation,
        timeout_seconds,
        medium=medium,
        ignored=old_flags + GROUP_NUMBER[length],
        rejected=rejected,
    )
