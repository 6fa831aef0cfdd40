"""The rules that determine which commands of the command table a given logical unit supports."""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import cache

from storage_model.errors import CheckCondition
from storage_model.standards.scsi_cdb import UNMAP_BIT, OperationCode
from storage_model.standards.scsi_sanitize import Sanitize
from storage_model.standards.scsi_sense import AscAscq, SenseKey
from target.scsi.unit.command_context import unsupported_command
from target.scsi.unit.command_row import CommandRow
from target.scsi.unit.features import ListedCommand
from target.scsi.unit.logical_unit import LogicalUnit

_DPO_AND_FUA = 0x18
_COMMANDS_WITH_FUA = frozenset(
    (
        *(OperationCode[f"{name}_{length}"] for name in ("READ", "WRITE") for length in (10, 12, 16)),
        OperationCode.COMPARE_AND_WRITE,
        OperationCode.ORWRITE_16,
        OperationCode.WRITE_ATOMIC_16,
    )
)


def is_supported(row: CommandRow, lu: LogicalUnit) -> bool:
    """Return True if the LU supports the command.

    UNMAP and BLOCK ERASE require a thin LU (SBC-3 4.7.2), and CRYPTOGRAPHIC ERASE an encrypted volume. WRITE ATOMIC
    needs the volume's support. An exported snapshot cannot be sanitized, because that would erase only its overlay.
    """
    if lu.is_snapshot and row.operation_code == OperationCode.SANITIZE:
        return False
    block_erase = (row.operation_code, row.service_action) == (OperationCode.SANITIZE, Sanitize.BLOCK_ERASE)
    if block_erase or row.operation_code == OperationCode.UNMAP:
        return lu.is_thin
    if (row.operation_code, row.service_action) == (OperationCode.SANITIZE, Sanitize.CRYPTOGRAPHIC_ERASE):
        return lu.volume.can_replace_key
    if row.operation_code == OperationCode.WRITE_ATOMIC_16:
        return lu.volume.has_atomic_writes
    return True


def list_commands(rows: Iterable[CommandRow], lu: LogicalUnit) -> Sequence[ListedCommand]:
    """Return the commands that REPORT SUPPORTED OPERATION CODES reports for the LU."""
    commands = lu.features.listed_commands  # those of a device profile
    if not commands:
        supported = [row for row in rows if is_supported(row, lu)]
        if not lu.is_thin:
            supported = [_clear_unmap_bit(row) for row in supported]
        commands = tuple(list_command(row) for row in supported)

    return commands if lu.features.has_fua else [replace(each, usage=_clear_fua(each.usage)) for each in commands]


def list_command(row: CommandRow) -> ListedCommand:
    return ListedCommand(row.operation_code, row.service_action, row.usage, row.timeout_seconds)


def is_missing(row: CommandRow, lu: LogicalUnit) -> bool:
    """Return True if the command set of the LU lacks a command of the command table."""
    return (row.operation_code, row.service_action) in lu.features.missing_commands


def restrict_row(row: CommandRow, lu: LogicalUnit) -> CommandRow | None:
    """Return the row by which an LU with a device profile checks a command, or None if it lacks the command."""
    if is_missing(row, lu):
        return None
    return row if lu.features.has_fua or row.operation_code not in _COMMANDS_WITH_FUA else _forbid_fua(row)


@cache
def _forbid_fua(row: CommandRow) -> CommandRow:
    rejected = bytearray(row.rejected_bits)
    rejected[1] |= _DPO_AND_FUA
    return replace(row, usage=_clear_fua(row.usage), rejected_bits=bytes(rejected))


def _clear_fua(usage: bytes) -> bytes:
    """Return the CDB usage data of a command without the DPO and FUA bits."""
    if len(usage) < 2 or usage[0] not in _COMMANDS_WITH_FUA:
        return usage
    return bytes((usage[0], usage[1] & ~_DPO_AND_FUA, *usage[2:]))


def reject_command(operation_code: int, rows: Iterable[CommandRow], lu: LogicalUnit) -> CheckCondition:
    """Build the error for a command that the LU does not know. It depends on whether it has other service actions."""
    return unsupported_command(any(row.operation_code == operation_code and not is_missing(row, lu) for row in rows))


def _clear_unmap_bit(row: CommandRow) -> CommandRow:
    """Clear the UNMAP bit in the CDB usage data of WRITE SAME, for a fully provisioned LU. Other rows are unchanged."""
    if row.operation_code not in (OperationCode.WRITE_SAME_10, OperationCode.WRITE_SAME_16):
        return row
    return replace(row, usage=bytes((row.usage[0], row.usage[1] & ~UNMAP_BIT, *row.usage[2:])))


def check_supported(row: CommandRow, lu: LogicalUnit) -> None:
    """Raise INVALID COMMAND OPERATION CODE if the LU does not support the command."""
    if not is_supported(row, lu):
        raise CheckCondition(SenseKey.ILLEGAL_REQUEST, AscAscq.INVALID_COMMAND_OPERATION_CODE, field_pointer=0)
