"""The admission check, which decides whether a command may run on a logical unit (SAM-5 5.3.3).

Every command passes :meth:`Admission.check`, whether a host, the copy manager or the peer array sent it. The fast path
runs it once per batch. The order follows the status precedence of SAM-5 5.3.3 and the exemptions in each standard:

1. No SCSI-2 or persistent reservation conflicts.
2. No unit attention is pending.
3. The ALUA state of the target port allows the command (SPC-4 5.15.2), and no planned stop has ended the path.
4. The replica of a paired LU is current, unless the command only describes the LU or manages its pair.
5. No forbidden CDB bit is set.
6. The medium is ready and, for a write, not write-protected.
7. If the command changes the LU, its host is neither read-only nor fenced (``target.scsi.unit.restriction``).
8. The pair or gateway of the LU allows the access. Only its owner may write to a quorum disk, or change its LU.

RESERVATION CONFLICT and DATA PROTECT are *final*: hosts do not retry them on another path. The device server reports
them for a paired LU only after the pair has confirmed that this path works.
"""

from functools import partial
from struct import Struct
from typing import Final

from storage_model.errors import CheckCondition
from storage_model.nexus import ITNexus
from storage_model.standards.scsi_cdb import RESERVE_OPCODES, MaintenanceOut, OperationCode
from storage_model.standards.scsi_sense import AscAscq, SenseKey
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import VolumeError
from target.scsi.commands.primary import check_ready
from target.scsi.commands.table import COMMAND_ROWS
from target.scsi.unit.alua import TargetPortGroups
from target.scsi.unit.command_context import invalid_field
from target.scsi.unit.command_row import CommandRow, ReservationRule
from target.scsi.unit.logical_unit import LogicalUnit, UnitCoordinator
from target.scsi.unit.nexus_table import NexusTable
from target.scsi.unit.reservations import is_conflict
from target.scsi.unit.restriction import Restriction, changes_unit, find_restriction, is_challenge, is_void
from target.scsi.unit.task import PEER_NEXUS

_CDB_WORDS: Final = Struct(">QQ")
_MODE_SENSE: Final = (OperationCode.MODE_SENSE_6, OperationCode.MODE_SENSE_10)
"""The MODE SENSE opcodes. They run despite a pending MODE PARAMETERS CHANGED, which the next command reports."""


def _runs_on_any_replica(row: CommandRow) -> bool:
    """Return True for the commands that a host needs to discover and monitor a path, and for pair control.

    Linux reads the capacity and the mode pages only once, so they must work on a path that is down at that time. The
    handler of TEST UNIT READY reports the state of the path itself.
    """
    if row.operation_code in (OperationCode.RELEASE_6, OperationCode.RELEASE_10):
        return False
    return (
        row.reservation_rule in (ReservationRule.ALLOWED, ReservationRule.MODE_PAGES)
        or row.operation_code == OperationCode.TEST_UNIT_READY
        or (row.operation_code, row.service_action)
        == (OperationCode.MAINTENANCE_OUT, MaintenanceOut.SET_TARGET_PORT_GROUPS)
    )


_ANY_REPLICA: Final = frozenset(
    (row.operation_code, row.service_action) for row in COMMAND_ROWS if _runs_on_any_replica(row)
)
_ON_DEPARTING_PATH: Final = _ANY_REPLICA - {(OperationCode.TEST_UNIT_READY, None)}
_NEED_NO_OWNER: Final = frozenset((*RESERVE_OPCODES, OperationCode.EXTENDED_COPY))
"""The changes that any session may send to a quorum disk. A copy checks each of its writes."""
_PORT_UNAVAILABLE: Final = AscAscq.LOGICAL_UNIT_NOT_ACCESSIBLE_TARGET_PORT_IN_UNAVAILABLE_STATE


class Admission:
    """The admission check of one array."""

    def __init__(self, port_groups: TargetPortGroups, nexuses: NexusTable) -> None:
        self._port_groups = port_groups
        self._nexuses = nexuses

    def check(
        self, lu: LogicalUnit, nexus: ITNexus, row: CommandRow, cdb: bytes, attention: AscAscq | None
    ) -> ScsiStatus:
        """Return GOOD if the command may run. Otherwise return its status, or raise CheckCondition or VolumeError.

        ``cdb`` has at least 16 bytes, or is empty for a block command whose CDB the caller or the peer has validated.
        ``attention`` is the unit attention that the command would report; if it is raised, the caller must clear it.
        Each rare condition is guarded by one cheap test, to keep the data path fast.
        """
        # A change counts for the return of the fence, whichever check refuses it.
        if lu.write_fence.former and _may_change(lu, row, cdb) and not lu.write_fence.note_change(nexus):
            return ScsiStatus.RESERVATION_CONFLICT

        # The order of the checks is the status precedence of SAM-5 5.3.3. The peer has checked the reservations for a
        # command that it forwards. Only a conflict is worth the test for a void reservation.
        if (
            lu.reservation.is_reserved
            and nexus is not PEER_NEXUS
            and is_conflict(lu.reservation.exclusion_for(nexus), row, cdb)
            and is_conflict(lu.reservation.exclusion_for(nexus, partial(is_void, self._nexuses, lu)), row, cdb)
        ):
            return ScsiStatus.RESERVATION_CONFLICT
        if attention is not None and not (attention is AscAscq.MODE_PARAMETERS_CHANGED and cdb[0] in _MODE_SENSE):
            raise CheckCondition(SenseKey.UNIT_ATTENTION, attention)

        if self._port_groups.may_reject:
            self._port_groups.for_lun(lu.lun).check_command(nexus.target_port, row, cdb)
        is_departing = lu.departing_nexuses and nexus in lu.departing_nexuses
        if is_departing and (row.operation_code, row.service_action) not in _ON_DEPARTING_PATH:
            raise CheckCondition(SenseKey.NOT_READY, _PORT_UNAVAILABLE)

        coordinator: UnitCoordinator | None = lu.gateway
        if lu.pair is not None and not lu.pair.allows_all_access:
            coordinator = lu.pair
            # An offline LU is left to _check_accessible. A starting array makes such commands wait, and the replica
            # usually becomes current meanwhile.
            if lu.offline is None and (row.operation_code, row.service_action) not in _ANY_REPLICA:
                lu.pair.check_current(row.medium)

        # Look for reserved and unsupported bits. A hit may still be the LUN field of a SCSI-2 initiator.
        if cdb:
            first, second = _CDB_WORDS.unpack_from(cdb)
            if first & row.forbidden_words[0] or second & row.forbidden_words[1]:
                pointers = row.find_invalid_bit(cdb, 0 if nexus in lu.omits_lun_in_cdb else lu.lun)
                if pointers is not None:
                    raise invalid_field(*pointers)

        if not lu.is_accessible:
            _check_accessible(lu, row)
        if row.writes and lu.is_write_protected:
            raise CheckCondition(SenseKey.DATA_PROTECT, lu.write_protect_code)

        is_change = row.writes if row.touches_medium else changes_unit(row, cdb)
        restriction = find_restriction(self._nexuses, lu, nexus) if is_change else None
        if restriction is not None and not (restriction is Restriction.FENCED and is_challenge(lu, cdb)):
            return _refuse(lu, nexus, row, cdb, restriction)

        # Last, because a write that gets this far may make its host the owner of a quorum volume.
        if coordinator is None or nexus is PEER_NEXUS:
            return ScsiStatus.GOOD
        if row.touches_medium:
            return coordinator.access_status(nexus, writes=row.writes)

        # The owner's RESERVE holds only at its own array and until a reset, but a STOP would reach it from anywhere.
        if lu.pair is not None and is_change and row.operation_code not in _NEED_NO_OWNER:
            return lu.pair.owner_status(nexus)
        return ScsiStatus.GOOD

    def admits(self, lu: LogicalUnit, nexus: ITNexus, row: CommandRow) -> bool:
        """Return True if :meth:`check` admits a valid block command from a nexus that has no unit attention pending.

        A nexus with a stale LUN mapping is never admitted.
        """
        if lu.stale_nexuses and nexus in lu.stale_nexuses:
            return False
        if row.writes and lu.write_fence.former:
            return False  # the general path notes the first write after a win
        try:
            return self.check(lu, nexus, row, b"", None) is ScsiStatus.GOOD
        except CheckCondition, VolumeError:
            return False


def _may_change(lu: LogicalUnit, row: CommandRow, cdb: bytes) -> bool:
    """Return True for a command that can change the LU or its persistent reservations, other than a challenge."""
    if row.operation_code == OperationCode.PERSISTENT_RESERVE_OUT:
        return True
    return changes_unit(row, cdb) and not is_challenge(lu, cdb)


def _refuse(lu: LogicalUnit, nexus: ITNexus, row: CommandRow, cdb: bytes, restriction: Restriction) -> ScsiStatus:
    """Return the status for a change of the LU by a restricted host. Raises CheckCondition."""
    if restriction is Restriction.READ_ONLY:
        if row.operation_code not in RESERVE_OPCODES:
            raise CheckCondition(SenseKey.DATA_PROTECT, AscAscq.WRITE_PROTECTED)
    elif cdb and lu.pair is not None:  # without a CDB, the fast path checks for writes that no host has sent
        lu.write_fence.log_refusal(lu.pair.status, nexus, row.name, is_event=not lu.pair.is_quorum)
    return ScsiStatus.RESERVATION_CONFLICT


def _check_accessible(lu: LogicalUnit, row: CommandRow) -> None:
    if lu.operation is not None:
        lu.operation.check_command(row)
    if row.touches_medium or (lu.offline and (row.operation_code, row.service_action) not in _ANY_REPLICA):
        check_ready(lu)
