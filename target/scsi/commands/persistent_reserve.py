"""PERSISTENT RESERVE IN and OUT (SPC-4 5.13, 6.15, 6.16). [C]"""

import logging
from collections.abc import Sequence

from storage_model.errors import CheckCondition
from storage_model.nexus import ITNexus
from storage_model.pair.record import PairRefused
from storage_model.reservations.change_log import describe_update
from storage_model.reservations.persistent import PersistentReservation, Registration, ReservationChange
from storage_model.reservations.replicated import SECOND_ARRAY_PORT_OFFSET
from storage_model.reservations.request import PrOutRequest
from storage_model.standards.scsi_cdb import PrInAction, PrOutAction
from storage_model.standards.scsi_persistent_reservation import (
    MAXIMUM_LIST_LENGTH,
    FullStatus,
    TransportId,
    encode_capabilities,
    encode_full_status,
    encode_keys,
    encode_reservation,
)
from storage_model.standards.scsi_sense import AscAscq, SenseKey
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import MediumFailure
from target.scsi.commands.reserve import (
    map_pair_refusal,
    replicate_reservation,
    report_persist_failure,
    reservation_conflict,
)
from target.scsi.unit.command_context import CommandContext, invalid_parameter
from target.scsi.unit.reservation_effects import LocalReservations
from target.scsi.unit.restriction import Restriction, find_restriction
from target.scsi.unit.task import TaskOutcome

log = logging.getLogger("pairvol.scsi")

_MOVE_PORT_FIELD = slice(18, 20)
"""RELATIVE TARGET PORT IDENTIFIER in the parameter list of REGISTER AND MOVE (SPC-4 table 217)."""


async def persistent_reserve_in(context: CommandContext) -> TaskOutcome:
    """Execute PERSISTENT RESERVE IN. Under a SCSI-2 reservation it conflicts, even for the holder (SPC-2 5.5.1)."""
    lu = context.lu
    cdb = context.cdb
    if lu.coordinator is not None:
        try:
            await lu.coordinator.wait_reservations_settled()
        except PairRefused as refused:
            raise map_pair_refusal(refused) from None
    if lu.reservation.scsi2_holder is not None:
        return reservation_conflict(context)
    return context.data_in(_build_report(context, PrInAction(cdb[1] & 0x1F)), cdb[7] << 8 | cdb[8])


def _build_report(context: CommandContext, action: PrInAction) -> bytes:
    state = context.lu.reservation.persistent
    match action:
        case PrInAction.READ_KEYS:
            return encode_keys(state.generation, (registration.key for registration in state.registrations.values()))
        case PrInAction.READ_RESERVATION:
            kind = state.reservation_type
            return encode_reservation(state.generation, None if kind is None else (state.holder_key, kind))
        case PrInAction.READ_FULL_STATUS:
            return encode_full_status(state.generation, _build_full_status(context))
        case PrInAction.REPORT_CAPABILITIES:
            return _build_capabilities(context)


def _list_target_ports(context: CommandContext) -> tuple[int, ...]:
    """Return the ports of the SCSI target device that have the LU. With one target name, it includes the peer."""
    at_peer = set(context.server.peer_portals.values()) if context.lu.pair is not None else ()
    return *context.server.port_groups.numbers, *(SECOND_ARRAY_PORT_OFFSET + tag for tag in sorted(at_peer))


def _identify_port(context: CommandContext, port: int) -> int:
    """Return the relative target port identifier that hosts know. The reservation state offsets the peer's ports."""
    return port if port in context.server.port_groups else port % SECOND_ARRAY_PORT_OFFSET


def _build_capabilities(context: CommandContext) -> bytes:
    """Build the REPORT CAPABILITIES data. An LU with a pair or gateway coordinator always supports APTPL."""
    lu = context.lu
    survives = lu.coordinator is not None or lu.aptpl.is_supported
    return encode_capabilities(power_loss=survives, activated=lu.reservation.persistent.aptpl)


def _build_full_status(context: CommandContext) -> list[FullStatus]:
    """Build one descriptor per nexus, merging ALL_TG_PT registrations that match on all ports (SPC-4 6.15.5)."""
    state = context.lu.reservation.persistent
    target_ports = _list_target_ports(context)
    descriptors: dict[tuple[str, bytes, int | None], FullStatus] = {}
    for nexus, registration in state.registrations.items():
        on_all_ports = registration.all_target_ports and _is_same_on_all_ports(state, nexus, registration, target_ports)
        is_holder = state.is_holder(nexus)

        # Without the port, the registrations on all ports share one key, and so one descriptor.
        key = nexus.initiator_name, nexus.isid, None if on_all_ports else nexus.target_port
        descriptors[key] = FullStatus(
            registration.key,
            TransportId(nexus.initiator_name, nexus.isid),
            0 if on_all_ports else _identify_port(context, nexus.target_port),
            is_holder,
            state.reservation_type if is_holder and state.reservation_type is not None else 0,
            on_all_ports,
        )
    return list(descriptors.values())


def _is_same_on_all_ports(
    state: PersistentReservation, nexus: ITNexus, registration: Registration, target_ports: Sequence[int]
) -> bool:
    siblings = [ITNexus(nexus.initiator_name, nexus.isid, port) for port in target_ports]
    return nexus in siblings and all(
        state.registrations.get(sibling) == registration and state.is_holder(sibling) is state.is_holder(nexus)
        for sibling in siblings
    )


async def persistent_reserve_out(context: CommandContext) -> TaskOutcome:
    """Execute PERSISTENT RESERVE OUT, through the coordinator if the LU has one.

    Computing, persisting and applying the change and establishing its unit attentions form one atomic step under the
    reservation lock (SPC-4 5.13.1). Aborted commands are awaited after the lock is released, because they may be
    waiting for it.
    """
    lu = context.lu
    task = context.task
    request = _parse_request(context)
    unit = LocalReservations(context.server, lu)
    if not unit.permits(request):
        return await _refuse(context)

    if lu.coordinator is not None:
        outcome = await replicate_reservation(context, lu.coordinator, request)
        has_confirmed_key = request.service_action is PrOutAction.RESERVE and outcome.status is ScsiStatus.GOOD
        if has_confirmed_key and lu.pair is not None and lu.pair.allows_all_access:
            lu.host_results.admitted.add(task.nexus.initiator_name)
        return outcome

    decide, aptpl_byte = request.parse_action(unit.find_isids, unit.is_void)
    async with unit.lock:
        if task.is_aborted:
            return TaskOutcome()  # never sent to the initiator; the state is unchanged
        if unit.is_reserved:
            return reservation_conflict(context)  # even for the holder (SPC-2 5.5.1)

        change = decide(lu.reservation.persistent)
        if change is None:
            return reservation_conflict(context)
        if change.state.aptpl and not lu.aptpl.is_supported:
            raise invalid_parameter(aptpl_byte)

        await _apply_change(context, change)
        unit.establish_attentions(change.attentions)
        aborts = request.service_action is PrOutAction.PREEMPT_AND_ABORT
        aborts_ended = unit.abort(change.preempted, task.nexus, task.tag) if aborts else None

    if aborts_ended is not None:
        await aborts_ended.wait()
    return TaskOutcome(transfer_length_bytes=len(request.parameter_list))


async def _refuse(context: CommandContext) -> TaskOutcome:
    """Return RESERVATION CONFLICT for the request of a read-only or fenced host. Raises CheckCondition."""
    lu = context.lu
    nexus = context.task.nexus
    if lu.pair is not None:
        await lu.pair.confirm_rejection()  # the host tries no other path after a conflict
        if find_restriction(context.server.nexuses, lu, nexus) is Restriction.FENCED:
            command = f"PERSISTENT RESERVE OUT ({context.row.name})"
            lu.write_fence.log_refusal(lu.pair.status, nexus, command, is_event=not lu.pair.is_quorum)
    return reservation_conflict(context)


def _parse_request(context: CommandContext) -> PrOutRequest:
    cdb = context.cdb
    task = context.task
    length = int.from_bytes(cdb[5:9], "big")
    if length > MAXIMUM_LIST_LENGTH:
        raise CheckCondition(SenseKey.ILLEGAL_REQUEST, AscAscq.PARAMETER_LIST_LENGTH_ERROR)

    action = PrOutAction(cdb[1] & 0x1F)
    parameters = bytearray(context.parameter_list(length))
    target_ports = _list_target_ports(context)

    # Translate the port that the host names, because the reservation state offsets the peer's ports.
    if action is PrOutAction.REGISTER_AND_MOVE and len(parameters) >= _MOVE_PORT_FIELD.stop:
        identifier = int.from_bytes(parameters[_MOVE_PORT_FIELD])
        port = next((each for each in target_ports if _identify_port(context, each) == identifier), identifier)
        parameters[_MOVE_PORT_FIELD] = port.to_bytes(2)
    return PrOutRequest(task.nexus, task.tag, action, cdb[2], bytes(parameters), target_ports)


async def _apply_change(context: CommandContext, change: ReservationChange) -> None:
    lu = context.lu
    old = lu.reservation.persistent
    new = change.state
    try:
        await lu.aptpl.apply(new)
    except MediumFailure as error:
        raise report_persist_failure(context, error) from None

    if (old.registrations, old.reservation_type, old.holder) != (new.registrations, new.reservation_type, new.holder):
        text, marks = describe_update(*lu.log_name, old, new, context.task.nexus)
        log.info("%s %s: %s", *lu.log_name, text, extra=marks)
