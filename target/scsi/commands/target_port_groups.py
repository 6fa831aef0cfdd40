"""REPORT TARGET PORT GROUPS and SET TARGET PORT GROUPS (SPC-4 6.37, 6.45). [C]"""

from storage_model.errors import CheckCondition
from storage_model.standards.scsi_sense import AscAscq, SenseKey
from storage_model.standards.scsi_target_port_groups import (
    EXTENDED_HEADER,
    SET_DESCRIPTOR_LENGTH,
    SET_HEADER_LENGTH,
    SETTABLE_STATES,
    AccessState,
    decode_set_descriptors,
    encode_target_port_groups,
)
from target.scsi.unit.alua_report import report_groups
from target.scsi.unit.alua_transition import set_access_states
from target.scsi.unit.command_context import CommandContext, invalid_field, invalid_parameter
from target.scsi.unit.logical_unit import GatewayCoordinator
from target.scsi.unit.restriction import find_restriction
from target.scsi.unit.task import TaskOutcome


async def report_target_port_groups(context: CommandContext) -> TaskOutcome:
    """Execute REPORT TARGET PORT GROUPS, including the groups of the peer or of other gateways."""
    cdb = context.cdb
    groups = report_groups(context.server, context.lu, context.task.nexus)
    extended = cdb[1] >> 5 == EXTENDED_HEADER
    data = encode_target_port_groups(groups, extended_header=extended)
    return context.data_in(data, int.from_bytes(cdb[6:10], "big"))


async def set_target_port_groups(context: CommandContext) -> TaskOutcome:
    """Execute SET TARGET PORT GROUPS (explicit ALUA). All descriptors are validated before any takes effect."""
    length = int.from_bytes(context.cdb[6:10], "big")
    if not length:
        return TaskOutcome()
    if length < SET_HEADER_LENGTH or (length - SET_HEADER_LENGTH) % SET_DESCRIPTOR_LENGTH:
        raise invalid_field(6)

    gateway = context.lu.gateway
    groups = context.server.port_groups if gateway is None else gateway.group_states()
    if length > SET_HEADER_LENGTH + len(groups) * SET_DESCRIPTOR_LENGTH:
        raise invalid_field(6)  # more descriptors than groups

    states: dict[int, AccessState] = {}
    descriptors = decode_set_descriptors(bytes(context.parameter_list(length)))
    for number, (group, state) in enumerate(descriptors):
        offset = SET_HEADER_LENGTH + number * SET_DESCRIPTOR_LENGTH
        if state not in SETTABLE_STATES:  # offline and transitioning cannot be requested (SPC-4 table 351)
            raise invalid_parameter(offset)
        if group not in groups or group in states:
            raise invalid_parameter(offset + 2)
        states[group] = AccessState(state)

    if gateway is None:
        set_access_states(context.server, states, by=context.task.nexus, lun=context.lu.lun)
    else:
        await _switch_gateway(context, gateway, states)
    return TaskOutcome(transfer_length_bytes=length)


async def _switch_gateway(context: CommandContext, gateway: GatewayCoordinator, states: dict[int, AccessState]) -> None:
    """Make the gateway that owns the target port group requested as active/optimized the active one for this LU.

    Raises ``CheckCondition`` if the sender is read-only, or if ``states`` does not name exactly one such group.
    """
    if find_restriction(context.server.nexuses, context.lu, context.task.nexus) is not None:
        raise CheckCondition(SenseKey.ILLEGAL_REQUEST, AscAscq.ACCESS_DENIED_NO_ACCESS_RIGHTS)
    active = [group for group, state in states.items() if state is AccessState.ACTIVE_OPTIMIZED]
    if len(active) != 1:
        raise invalid_parameter(SET_HEADER_LENGTH)
    await gateway.activate(active[0])
