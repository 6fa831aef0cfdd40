"""The REPORT TARGET PORT GROUPS data of each nexus, and the unit attention for a change of it (SPC-4 5.15.2.6).

Linux reads the ALUA states again only after ASYMMETRIC ACCESS STATE CHANGED (6/2A/06). That unit attention is derived
by comparing the data with its previous value, so it does not depend on the cause of the change.
"""

from storage_model.nexus import ITNexus
from storage_model.standards.scsi_sense import AscAscq
from storage_model.standards.scsi_target_port_groups import TargetPortGroup
from target.scsi.unit.alua import merge_gateway_groups, merge_pair_groups
from target.scsi.unit.command_context import CommandServer
from target.scsi.unit.logical_unit import LogicalUnit


def report_groups(server: CommandServer, lu: LogicalUnit, nexus: ITNexus) -> list[TargetPortGroup]:
    """Return the target port groups that the LU reports to ``nexus``, including those of the peer or other gateways."""
    local = server.port_groups.for_lun(lu.lun)
    if lu.pair is not None:
        states = lu.pair.access_states(server.nexuses.is_local_host(nexus))
        return merge_pair_groups(local, server.peer_port_groups, *states)
    if lu.gateway is not None:
        return merge_gateway_groups(local, lu.gateway.group_states())
    return local.descriptors()


def announce_change(server: CommandServer, lu: LogicalUnit, nexus: ITNexus) -> None:
    """Establish the unit attention for ``nexus`` if its data has changed since the last call.

    A quorum volume announces only changes of this array's own port groups. The unit attention would otherwise replace
    GOOD for a RESERVE at a failover, and cluster software may treat CHECK CONDITION as the loss of its disk.
    """
    is_quorum = lu.pair is not None and lu.pair.is_quorum
    groups = server.port_groups.descriptors() if is_quorum else report_groups(server, lu, nexus)
    if lu.announced_groups.get(nexus, groups) != groups:
        lu.unit_attentions.establish(AscAscq.ASYMMETRIC_ACCESS_STATE_CHANGED, only=nexus)
    lu.announced_groups[nexus] = groups


def announce_changes(server: CommandServer, lu: LogicalUnit) -> None:
    """Call :func:`announce_change` for every nexus of the LU. Safe to call whether or not anything has changed."""
    for nexus in lu.unit_attentions.nexuses:
        announce_change(server, lu, nexus)
