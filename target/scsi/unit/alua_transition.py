"""The change of the ALUA states of this array's target port groups (SPC-4 5.15.2). [C]"""

import logging
from collections.abc import Mapping

from storage_model.errors import CheckCondition
from storage_model.nexus import ITNexus
from storage_model.standards.scsi_sense import AscAscq, SenseKey
from storage_model.standards.scsi_target_port_groups import AccessState, StatusCode
from storage_model.standards.scsi_task import ScsiStatus
from target.scsi.unit.alua_report import announce_changes
from target.scsi.unit.command_context import CommandServer
from target.scsi.unit.nexus_table import NexusTable
from target.scsi.unit.restriction import find_restriction

log = logging.getLogger("pairvol.scsi")


def set_access_states(
    server: CommandServer, states: Mapping[int, AccessState], *, by: ITNexus | None = None, lun: int | None = None
) -> None:
    """Set ALUA states, and establish a unit attention for every nexus except ``by`` (SPC-4 5.15.2.6, 5.15.2.7).

    The transition is explicit if the nexus ``by`` requested it, otherwise implicit. Raises ``CheckCondition`` if
    ``by`` may not see or change every LU, or if another session owns a quorum disk.

    Without ``lun``, the states apply to every LU. With it, they apply to the LUs that share the groups of that LU.
    """
    if by is not None and not _can_set_access_states(server.nexuses, by):
        raise CheckCondition(SenseKey.ILLEGAL_REQUEST, AscAscq.ACCESS_DENIED_NO_ACCESS_RIGHTS)

    status = StatusCode.ALTERED_IMPLICITLY if by is None else StatusCode.ALTERED_BY_COMMAND
    cause = "implicit transition" if by is None else f"SET TARGET PORT GROUPS from {by}"
    has_changed = False
    # ``owner`` is the LUN of an LU that has its own port groups, or None for the groups that the others share.
    for owner, groups in server.port_groups.select(lun).items():
        previous = {group: groups.state(group) for group in states}
        prefix = "" if owner is None else f"LUN {owner}: "
        for group, state in groups.change(states, status).items():
            log.info("%starget port group %d: %s -> %s: %s", prefix, group, previous[group], state, cause)
            has_changed = True
    if not has_changed:
        return

    if by is not None:
        for lu in server.nexuses.logical_units.values():
            lu.announced_groups.pop(by, None)  # the requester knows the new states
    announce_access_changes(server)


def _can_set_access_states(nexuses: NexusTable, nexus: ITNexus) -> bool:
    """Return False if the states would also apply to an LU that ``nexus`` may not see or write."""
    if nexuses.has_lun_list(nexus):
        return False

    for lu in nexuses.logical_units.values():
        if find_restriction(nexuses, lu, nexus) is not None:
            return False
        if lu.pair is not None and lu.pair.is_quorum:
            is_reserved = lu.reservation.scsi2_holder not in (None, nexus)
            if is_reserved or lu.pair.owner_status(nexus) is not ScsiStatus.GOOD:
                return False
    return True


def announce_access_changes(server: CommandServer) -> None:
    """Establish a unit attention for each nexus and LU whose ALUA states have changed."""
    for lu in server.nexuses.logical_units.values():
        announce_changes(server, lu)
