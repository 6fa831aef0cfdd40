"""The hosts that must not change a logical unit: read-only hosts, and those that a quorum disk fences. [C]

:func:`find_restriction` is the only test for that. A restricted host cannot keep another from reading or writing:

- The admission check refuses each of its commands for which :func:`changes_unit` is True.
- Of PERSISTENT RESERVE OUT, it may send only what :func:`permits_request` allows.
- A reservation that it has left from before is *void*. It stays in the state, so that a PREEMPT works as usual, but it
  excludes nobody and yields to the next RESERVE. That needs no reservation update, which could fail or be lost.
"""

from enum import Enum

from storage_model.nexus import ITNexus
from storage_model.reservations.persistent import PersistentReservation
from storage_model.reservations.request import ADMINISTRATOR_NEXUS, PrOutRequest, Scsi2Action
from storage_model.reservations.unit import Exclusion
from storage_model.standards.scsi_cdb import RESERVE_OPCODES, OperationCode, PrOutAction
from storage_model.standards.scsi_persistent_reservation import BasicParameters
from target.scsi.unit.command_row import CommandRow
from target.scsi.unit.logical_unit import LogicalUnit
from target.scsi.unit.nexus_table import NexusTable
from target.scsi.unit.reservations import is_conflict
from target.scsi.unit.task import PEER_NEXUS

_REGISTER_ACTIONS = (PrOutAction.REGISTER, PrOutAction.REGISTER_AND_IGNORE_EXISTING_KEY)


class Restriction(Enum):
    """The reason why a host must not change a logical unit."""

    READ_ONLY = "its access rule is read-only"
    FENCED = "another host has last won the quorum disk of the group"


def find_restriction(nexuses: NexusTable, lu: LogicalUnit, nexus: ITNexus) -> Restriction | None:
    """Return the reason why ``nexus`` must not change ``lu``, or None if it may."""
    mask = nexuses.masks.get(nexus)
    if mask is not None and mask.read_only:
        return Restriction.READ_ONLY
    # The peer has checked the sender of a command that it forwards.
    if lu.write_fence.winner and nexus is not PEER_NEXUS and lu.write_fence.excludes(nexus):
        return Restriction.FENCED
    return None


def changes_unit(row: CommandRow, cdb: bytes) -> bool:
    """Return True if the command can change the data, the settings or the SCSI-2 reservation of its LU.

    These are the commands that a Write Exclusive reservation refuses, so a new command needs no entry here. The
    exceptions only read the medium, as a flush does, or check all LUs that they affect (SET TARGET PORT GROUPS).
    """
    if row.touches_medium:
        return row.writes
    return row.operation_code != OperationCode.MAINTENANCE_OUT and is_conflict(Exclusion.WRITING, row, cdb)


def is_challenge(lu: LogicalUnit, cdb: bytes) -> bool:
    """Return True for the RESERVE of a quorum disk, with which a fenced host can win."""
    return bool(cdb) and cdb[0] in RESERVE_OPCODES and lu.pair is not None and lu.pair.is_quorum


def permits_request(nexuses: NexusTable, lu: LogicalUnit, request: PrOutRequest) -> bool:
    """Return False if the sender of a PERSISTENT RESERVE OUT is restricted, and the request could affect other hosts.

    Every host may give up its own key and reservation, and a fenced one may register. Raises CheckCondition.
    """
    restriction = find_restriction(nexuses, lu, request.nexus)
    action = request.service_action
    if restriction is None or isinstance(action, Scsi2Action) or request.nexus == ADMINISTRATOR_NEXUS:
        return True

    if action is PrOutAction.RELEASE:
        # Under an All Registrants type, each registrant could end the reservation of all.
        holders = {each.initiator_name for each in lu.reservation.persistent.holders}
        return request.nexus.initiator_name not in holders or len(holders) == 1
    if action not in _REGISTER_ACTIONS:
        return False

    parameters = BasicParameters.decode(request.parameter_list)
    if not parameters.action_key:
        return True
    # A key would make a read-only host a holder of an All Registrants type. On a quorum disk, it would make each
    # RESERVE conflict. With SPEC_I_PT, the REGISTER of the named hosts would.
    is_quorum = lu.pair is not None and lu.pair.is_quorum
    return restriction is Restriction.FENCED and not is_quorum and not parameters.spec_i_pt


def is_void(nexuses: NexusTable, lu: LogicalUnit, state: PersistentReservation, nexus: ITNexus) -> bool:
    """Return True if the persistent reservation in ``state`` must not exclude ``nexus``, because of its holders."""
    if state.reservation_type is None:
        return False

    fence = lu.write_fence
    if fence.winner:
        # Under an All Registrants type, a fenced host may be the one that has reserved, although the winner holds too.
        are_fenced = map(fence.excludes, state.holders)
        if all(are_fenced) if fence.excludes(nexus) else any(are_fenced):
            return True

    # A reservation that still admits a writer is the fence of that writer's cluster.
    admitted = state.registrations if state.reservation_type.admits_registrants else state.holders
    return all(nexuses.is_read_only_host(each.initiator_name) and nexuses.knows_rule(each) for each in admitted)


def has_only_losers_keys(lu: LogicalUnit, nexus: ITNexus) -> bool:
    """Return True if ``lu`` has registrations, and all are those of hosts that the host of ``nexus`` has fenced."""
    fence = lu.write_fence
    registered = lu.reservation.persistent.registrations
    return fence.winner == nexus.initiator_name and bool(registered) and all(map(fence.excludes, registered))
