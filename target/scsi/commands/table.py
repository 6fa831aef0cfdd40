"""The command table: one row per supported operation code and service action. [C]

The rows drive dispatch, the admission check and REPORT SUPPORTED OPERATION CODES (SPC-4 6.34). A command
without a row is rejected.
"""

from collections.abc import Awaitable, Callable, Sequence
from enum import IntEnum

from storage_model.protocol.pair_cdb import PairIn, PairOut
from storage_model.standards.scsi_cdb import (
    MaintenanceIn,
    MaintenanceOut,
    OperationCode,
    PrInAction,
    PrOutAction,
    ServiceActionIn16,
    cdb_length,
)
from storage_model.standards.scsi_copy import ExtendedCopy, ReceiveCopyResults
from storage_model.standards.scsi_sanitize import Sanitize
from target.scsi.commands import atomic, block, buffer, log, mode, persistent_reserve, primary, provisioning, sanitize
from target.scsi.commands import extended_copy as copy
from target.scsi.commands import pair_control as pair
from target.scsi.commands import reserve as reservation
from target.scsi.commands import target_port_groups as port_groups
from target.scsi.unit.command_context import CommandContext
from target.scsi.unit.command_row import CommandRow, DataDirection, MediumAccess, ReservationRule
from target.scsi.unit.task import TaskOutcome

type Handler = Callable[[CommandContext], Awaitable[TaskOutcome] | TaskOutcome]
"""A command handler. Returns the outcome, or an awaitable for it if the command has to wait.

A handler reports failure by raising ``CheckCondition`` or a ``VolumeError``; the device server builds the sense data.
"""

SHORT_TIMEOUT = 10
IO_TIMEOUT = 30
LONG_TIMEOUT = 120
SANITIZE_TIMEOUT = 24 * 3600
"""Recommended timeouts in seconds: no I/O; I/O, possibly replicated; I/O of up to 1 GiB; the whole volume."""

# CDB usage of LBA and TRANSFER LENGTH from byte 2 on, by CDB length. The LBA of READ(6) starts in byte 1.
_LBA_AND_LENGTH = {6: "ffff ff", 10: "ffffffff 00 ffff", 12: "ffffffff ffffffff", 16: "ffffffffffffffff ffffffff"}
GROUP_NUMBER = {6: "", 10: "00000000 3f", 12: "0000000000000000 3f", 16: "000000000000000000000000 3f"}
"""By CDB length, the hexadecimal mask of the ignored GROUP NUMBER field, starting at CDB byte 2 (SBC-3 4.23)."""

_C = OperationCode
_IN = DataDirection.IN
_OUT = DataDirection.OUT
_NO_DATA = DataDirection.NONE
_READ = MediumAccess.READ
_WRITE = MediumAccess.WRITE
_ALLOWED = ReservationRule.ALLOWED
_STATUS = ReservationRule.STATUS
_AS_READ = ReservationRule.READ
_AS_WRITE = ReservationRule.WRITE
_REPORT_OPCODES = MaintenanceIn.REPORT_SUPPORTED_OPERATION_CODES
_REPORT_FUNCTIONS = MaintenanceIn.REPORT_SUPPORTED_TASK_MANAGEMENT_FUNCTIONS

_WITH_SCOPE_AND_TYPE = (
    PrOutAction.RESERVE,
    PrOutAction.RELEASE,
    PrOutAction.PREEMPT,
    PrOutAction.PREEMPT_AND_ABORT,
)
"""The service actions that use the SCOPE and TYPE fields. All others ignore them (SPC-4 table 216)."""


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


# MODE SENSE and REPORT SUPPORTED OPERATION CODES are allowed under every persistent reservation, although SPC-4 table
# 65 lets them conflict. Linux sends them once, at disk discovery. A standby host that gets a conflict assumes that the
# disk has no write cache and never flushes it, even after a takeover.
_PRIMARY = (
    row(_C.TEST_UNIT_READY, primary.test_unit_ready, "", _NO_DATA, _STATUS),
    row(_C.REQUEST_SENSE, primary.request_sense, "01 0000 ff", _IN, _ALLOWED, unit_attention=False),
    row(_C.INQUIRY, primary.inquiry, "01 ff ffff", _IN, _ALLOWED, rejected="02", unit_attention=False),  # CMDDT
    row(_C.REPORT_LUNS, primary.report_luns, "00 ff 000000 ffffffff", _IN, _ALLOWED, unit_attention=False),
    row(_C.MODE_SELECT_6, mode.mode_select, "10 0000 ff", _OUT, _AS_WRITE),
    row(_C.MODE_SENSE_6, mode.mode_sense, "08 ff ff ff", _IN, ReservationRule.MODE_PAGES),
    row(_C.MODE_SELECT_10, mode.mode_select, "10 0000000000 ffff", _OUT, _AS_WRITE),
    row(_C.MODE_SENSE_10, mode.mode_sense, "18 ff ff 000000 ffff", _IN, ReservationRule.MODE_PAGES),
    row(_C.LOG_SELECT, log.log_select, "02 ff ff 000000 ffff", _OUT, _AS_WRITE),
    row(_C.LOG_SENSE, log.log_sense, "00 ff ff 00 ffff ffff", _IN, _ALLOWED, rejected="03"),  # PPC, SP
    row(_C.WRITE_BUFFER, buffer.write_buffer, "1f ff ffffff ffffff", _OUT, _AS_WRITE),
    row(_C.READ_BUFFER_10, buffer.read_buffer, "1f ff ffffff ffffff", _IN, _AS_READ),
    row(_C.START_STOP_UNIT, primary.start_stop_unit, "01 00 0f f7", _NO_DATA, ReservationRule.START, IO_TIMEOUT),
    row(_C.SEND_DIAGNOSTIC, primary.send_diagnostic, "f7 00 ffff", _NO_DATA, _AS_WRITE),  # takes no parameter list
    row(
        _C.PREVENT_ALLOW_MEDIUM_REMOVAL,
        primary.prevent_allow_medium_removal,
        "00 0000 03",
        _NO_DATA,
        ReservationRule.ALLOW_REMOVAL,
    ),
    row(
        _C.MAINTENANCE_IN,
        primary.report_supported_operation_codes,
        "00 87 ff ffff ffffffff",
        _IN,
        _ALLOWED,
        action=_REPORT_OPCODES,
    ),
    row(
        _C.MAINTENANCE_IN,
        primary.report_supported_task_management_functions,
        "00 80 000000 ffffffff",
        _IN,
        _ALLOWED,
        action=_REPORT_FUNCTIONS,
    ),
    # PARAMETER DATA FORMAT may be 000b or 001b, so bits 7:6 must be 0 (SPC-4 table 307).
    row(
        _C.MAINTENANCE_IN,
        port_groups.report_target_port_groups,
        "20 00000000 ffffffff",
        _IN,
        _ALLOWED,
        rejected="c0",
        action=MaintenanceIn.REPORT_TARGET_PORT_GROUPS,
    ),
    row(
        _C.MAINTENANCE_OUT,
        port_groups.set_target_port_groups,
        "00 00000000 ffffffff",
        _OUT,
        _AS_WRITE,
        action=MaintenanceOut.SET_TARGET_PORT_GROUPS,
    ),
)

# SPC-2 7.18, 7.21: the third-party and extent bits in byte 1 are rejected, and the other fields apply only with them.
# RESERVE conflicts like a write, so its handler runs only if the LU is free or the sender has access.
_RESERVATION = (
    row(_C.RESERVE_6, reservation.reserve, "", _NO_DATA, _AS_WRITE, rejected="1f"),
    row(_C.RELEASE_6, reservation.release, "", _NO_DATA, _ALLOWED, rejected="1f"),
    row(_C.RESERVE_10, reservation.reserve, "", _NO_DATA, _AS_WRITE, rejected="1f"),
    row(_C.RELEASE_10, reservation.release, "", _NO_DATA, _ALLOWED, rejected="1f"),
    *(
        row(
            _C.PERSISTENT_RESERVE_IN,
            persistent_reserve.persistent_reserve_in,
            "00 0000000000 ffff",
            _IN,
            _STATUS,
            action=action,
        )
        for action in PrInAction
    ),
    # The handler detects conflicts with a persistent reservation, by nexus and key (SPC-4 table 66).
    *(
        row(
            _C.PERSISTENT_RESERVE_OUT,
            persistent_reserve.persistent_reserve_out,
            "00 ff 0000 ffffffff" if action in _WITH_SCOPE_AND_TYPE else "00 00 0000 ffffffff",
            _OUT,
            _STATUS,
            IO_TIMEOUT,
            action=action,
            ignored="" if action in _WITH_SCOPE_AND_TYPE else "00 ff",
        )
        for action in PrOutAction
    ),
)


def _flush_row(code: OperationCode) -> CommandRow:
    """Build the row for SYNCHRONIZE CACHE.

    Pairs and write protection treat the command as a read, because it changes no visible data. Reservations treat it as
    a write (SBC-3 table 13).
    """
    return block_row(code, block.synchronize_cache, "02", _NO_DATA, _READ, LONG_TIMEOUT, under_reservation=_AS_WRITE)


# The masks cover byte 1: supported flags, and flags that are obsolete in SBC-3 (FUA_NV, RELADR). Bits 7:5 request
# protection information and are rejected.
_BLOCKS = (
    block_row(_C.READ_6, block.read, "1f", _IN, _READ),
    block_row(_C.READ_10, block.read, "18", _IN, _READ, rejected="e0"),
    block_row(_C.READ_12, block.read, "18", _IN, _READ, rejected="e0"),
    block_row(_C.READ_16, block.read, "18", _IN, _READ, rejected="e0"),
    block_row(_C.WRITE_6, block.write, "1f", _OUT, _WRITE),
    block_row(_C.WRITE_10, block.write, "18", _OUT, _WRITE, old_flags="03"),
    block_row(_C.WRITE_12, block.write, "18", _OUT, _WRITE, old_flags="03"),
    block_row(_C.WRITE_16, block.write, "18", _OUT, _WRITE, old_flags="03"),
    block_row(_C.WRITE_AND_VERIFY_10, block.write_and_verify, "16", _OUT, _WRITE, old_flags="01"),
    block_row(_C.WRITE_AND_VERIFY_12, block.write_and_verify, "16", _OUT, _WRITE, old_flags="01"),
    block_row(_C.WRITE_AND_VERIFY_16, block.write_and_verify, "16", _OUT, _WRITE, old_flags="01"),
    block_row(_C.ORWRITE_16, atomic.orwrite, "18", _OUT, _WRITE, old_flags="02"),
    # ATOMIC BOUNDARY must be 0: the whole transfer is always one atomic write.
    row(
        _C.WRITE_ATOMIC_16,
        atomic.write_atomic,
        "18 ffffffffffffffff 0000 ffff",
        _OUT,
        _AS_WRITE,
        IO_TIMEOUT,
        medium=_WRITE,
        ignored="00" + GROUP_NUMBER[16],
    ),
    block_row(_C.VERIFY_10, block.verify, "16", _OUT, _READ, LONG_TIMEOUT, old_flags="01"),
    block_row(_C.VERIFY_12, block.verify, "16", _OUT, _READ, LONG_TIMEOUT, old_flags="01"),
    block_row(_C.VERIFY_16, block.verify, "16", _OUT, _READ, LONG_TIMEOUT, old_flags="01"),
    block_row(_C.PRE_FETCH_10, block.pre_fetch, "02", _NO_DATA, _READ),
    block_row(_C.PRE_FETCH_16, block.pre_fetch, "02", _NO_DATA, _READ),
    # These change no data but conflict like writes (SPC-2 table B.2).
    row(_C.REZERO_UNIT, block.rezero_unit, "", _NO_DATA, _AS_WRITE, IO_TIMEOUT, medium=_READ),
    row(_C.SEEK_6, block.seek, "1f ffff", _NO_DATA, _AS_WRITE, IO_TIMEOUT, medium=_READ),
    row(_C.SEEK_10, block.seek, "00 ffffffff", _NO_DATA, _AS_WRITE, IO_TIMEOUT, medium=_READ),
    _flush_row(_C.SYNCHRONIZE_CACHE_10),
    _flush_row(_C.SYNCHRONIZE_CACHE_16),
    block_row(_C.WRITE_SAME_10, provisioning.write_same, "18", _OUT, _WRITE, LONG_TIMEOUT),
    block_row(_C.WRITE_SAME_16, provisioning.write_same, "19", _OUT, _WRITE, LONG_TIMEOUT),
    row(
        _C.COMPARE_AND_WRITE,
        block.compare_and_write,
        "18 ffffffffffffffff 000000 ff",
        _OUT,
        _AS_WRITE,
        IO_TIMEOUT,
        medium=_WRITE,
        ignored="02" + GROUP_NUMBER[16],
    ),
)

_CAPACITY_AND_PROVISIONING = (
    row(_C.READ_CAPACITY_10, block.read_capacity_10, "", _IN, _ALLOWED),
    row(
        _C.SERVICE_ACTION_IN_16,
        block.read_capacity_16,
        "00 0000000000000000 ffffffff",
        _IN,
        _ALLOWED,
        action=ServiceActionIn16.READ_CAPACITY_16,
    ),
    row(
        _C.SERVICE_ACTION_IN_16,
        provisioning.get_lba_status,
        "00 ffffffffffffffff ffffffff",
        _IN,
        _AS_READ,
        IO_TIMEOUT,
        action=ServiceActionIn16.GET_LBA_STATUS,
        medium=_READ,
        rejected="00 0000000000000000 00000000 ff",  # REPORT TYPE (SBC-4 5.7)
    ),
    row(_C.READ_DEFECT_DATA_10, block.read_defect_data_10, "00 1f 00000000 ffff", _IN, _AS_READ),
    row(_C.READ_DEFECT_DATA_12, block.read_defect_data_12, "1f ffffffff ffffffff", _IN, _AS_READ),
    row(
        _C.UNMAP,
        provisioning.unmap,
        "01 0000000000 ffff",
        _OUT,
        _AS_WRITE,
        LONG_TIMEOUT,
        medium=_WRITE,
        ignored="00" + GROUP_NUMBER[10],
    ),
)


# SBC-3 5.3, 5.24. FMTPINFO is rejected because protection information is unsupported. ZNR (SBC-4) is rejected too.
_FORMAT_AND_SANITIZE = (
    row(_C.FORMAT_UNIT, sanitize.format_unit, "3f", _OUT, _AS_WRITE, SANITIZE_TIMEOUT, medium=_WRITE),
    *(
        row(
            _C.SANITIZE,
            handler,
            "a0 0000000000 ffff",
            direction,
            _AS_WRITE,
            timeout_seconds,
            action=action,
            medium=_WRITE,
        )
        for action, handler, direction, timeout_seconds in (
            (Sanitize.OVERWRITE, sanitize.overwrite, _OUT, SANITIZE_TIMEOUT),
            (Sanitize.BLOCK_ERASE, sanitize.block_erase, _NO_DATA, SANITIZE_TIMEOUT),
            (Sanitize.CRYPTOGRAPHIC_ERASE, sanitize.cryptographic_erase, _NO_DATA, LONG_TIMEOUT),
            (Sanitize.EXIT_FAILURE_MODE, sanitize.exit_failure_mode, _NO_DATA, SHORT_TIMEOUT),
        )
    ),
)

# SPC-4 6.3, 6.4. The reads and writes of a copy are checked against the reservations of its source and destination.
_COPY = (
    row(
        _C.EXTENDED_COPY,
        copy.extended_copy,
        "00 0000000000000000 ffffffff",
        _OUT,
        _AS_WRITE,
        LONG_TIMEOUT,
        action=ExtendedCopy.EXTENDED_COPY_LID1,
    ),
    *(
        row(_C.RECEIVE_COPY_RESULTS, handler, "00 ff 00000000000000 ffffffff", _IN, _STATUS, action=action)
        for action, handler in (
            (ReceiveCopyResults.COPY_STATUS, copy.receive_copy_status),
            (ReceiveCopyResults.RECEIVE_DATA, copy.receive_copy_data),
            (ReceiveCopyResults.FAILED_SEGMENT_DETAILS, copy.receive_copy_failure_details),
        )
    ),
    row(
        _C.RECEIVE_COPY_RESULTS,
        copy.receive_copy_operating_parameters,
        "00 00 00000000000000 ffffffff",
        _IN,
        _STATUS,
        action=ReceiveCopyResults.OPERATING_PARAMETERS,
    ),
)


def _pair_row(
    code: OperationCode, handler: Handler, usage: str, direction: DataDirection, action: IntEnum
) -> CommandRow:
    """Build the row of a pair-control command, which bypasses reservations and unit attentions.

    These commands arbitrate and withdraw reservations, and the first command of a control session must complete within
    the arbitration timeout. The host's own nexus still gets its unit attentions.
    """
    unknown = "ff" * 15  # reject options of later pairvol versions instead of ignoring them
    return row(
        code, handler, usage, direction, _ALLOWED, IO_TIMEOUT, action=action, rejected=unknown, unit_attention=False
    )


_PAIR = (
    *(
        _pair_row(_C.PAIR_CONTROL_IN, pair.pair_control_in, "00 0000000000000000 ffffffff", _IN, action)
        for action in PairIn
    ),
    *(
        _pair_row(_C.PAIR_CONTROL_OUT, pair.pair_control_out, "00 ff ff ffffffff 0000 ffffffff", _OUT, action)
        for action in PairOut
    ),
)

COMMAND_ROWS: Sequence[CommandRow] = tuple(
    sorted(
        (*_PRIMARY, *_RESERVATION, *_BLOCKS, *_CAPACITY_AND_PROVISIONING, *_FORMAT_AND_SANITIZE, *_COPY, *_PAIR),
        key=lambda command: (command.operation_code, command.service_action or 0),
    )
)

type OpcodeEntry = CommandRow | dict[int, CommandRow] | None
"""The table entry of an operation code: one row, rows by service action, or None if unsupported."""


def _index_rows(rows: Sequence[CommandRow]) -> tuple[OpcodeEntry, ...]:
    index: list[OpcodeEntry] = [None] * 256
    for command in rows:
        entry = index[command.operation_code]
        if command.service_action is None:
            assert entry is None, f"two rows for {command.operation_code:02X}h"
            index[command.operation_code] = command
            continue
        actions = {} if entry is None else entry
        assert isinstance(actions, dict) and command.service_action not in actions, command.name
        actions[command.service_action] = command
        index[command.operation_code] = actions
    return tuple(index)


ROWS_BY_OPCODE = _index_rows(COMMAND_ROWS)
ROWS_BY_KEY = {(each.operation_code, each.service_action): each for each in COMMAND_ROWS}


def find_row(cdb: bytes) -> CommandRow | None:
    """Return the row for the operation code and service action of a CDB, or None if the command is unsupported."""
    entry = ROWS_BY_OPCODE[cdb[0]]
    return entry.get(cdb[1] & 0x1F) if isinstance(entry, dict) else entry
