"""PERSISTENT RESERVE IN and OUT (SPC-4 5.13, 6.15, 6.16): what is asked of the state, and what a change entails. [C]"""

import logging
from collections.abc import Sequence
from enum import IntEnum

from storage_model.errors import CheckCondition
from storage_model.nexus import ITNexus
from storage_model.pair.record import PairRefused
from storage_model.reservations.persistent import PersistentReservation, Registration, ReservationChange
from storage_model.reservations.request import PrOutRequest
from storage_model.standards.scsi_cdb import PersistentReserveIn, PersistentReserveOut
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
from storage_model.volume import MediumFailure
from target.scsi.commands.reserve import (
    map_pair_refusal,
    replicate_reservation,
    report_persist_failure,
    reservation_conflict,
)
from target.scsi.unit.command_context import CommandContext, invalid_parameter
from target.scsi.unit.reservation_effects import LocalReservations
from target.scsi.unit.task import TaskOutcome

log = logging.getLogger("pairvol.scsi")


# --- PERSISTENT RESERVE IN


async def persistent_reserve_in(context: CommandContext) -> TaskOutcome:
    """While the unit is reserved by RESERVE it conflicts whoever asks, the holder too (SPC-2 5.5.1)."""
    lu, cdb = context.lu, context.cdb
    if lu.reservation.scsi2_holder is not None:
        return reservation_conflict(context)
    if lu.coordinator is not None:
        try:
            await lu.coordinator.wait_reservations_settled()
        except PairRefused as refused:
            raise map_pair_refusal(refused) from None
    return context.data_in(_build_report(context, PersistentReserveIn(cdb[1] & 0x1F)), cdb[7] << 8 | cdb[8])


def _build_report(context: CommandContext, action: PersistentReserveIn) -> bytes:
    state = context.lu.reservation.persistent
    match action:
        case PersistentReserveIn.READ_KEYS:
            return encode_keys(state.generation, (made.key for made in state.registrations.values()))
        case PersistentReserveIn.READ_RESERVATION:
            kind = state.reservation_type
            return encode_reservation(state.generation, None if kind is None else (state.holder_key, kind))
        case PersistentReserveIn.READ_FULL_STATUS:
            return encode_full_status(state.generation, _build_full_status(state, context.server.port_groups.numbers))
        case PersistentReserveIn.REPORT_CAPABILITIES:
            return _build_capabilities(context)


def _build_capabilities(context: CommandContext) -> bytes:
    """A pair keeps its table at both arrays, whatever an initiator asks for."""
    lu = context.lu
    survives = lu.coordinator is not None or lu.aptpl.is_supported
    return encode_capabilities(power_loss=survives, activated=lu.reservation.persistent.aptpl)


def _build_full_status(state: PersistentReservation, target_ports: Sequence[int]) -> list[FullStatus]:
    """One descriptor for each nexus, or one for all target ports where that says the same (SPC-4 6.15.5)."""
    found: dict[tuple[str, bytes, int | None], FullStatus] = {}
    for nexus, made in state.registrations.items():
        everywhere = made.all_target_ports and _is_same_on_all_ports(state, nexus, made, target_ports)
        holder = state.is_holder(nexus)
        key = nexus.initiator_name, nexus.isid, None if everywhere else nexus.target_port
        found[key] = FullStatus(
            made.key,
            TransportId(nexus.initiator_name, nexus.isid),
            0 if everywhere else nexus.target_port,
            holder,
            state.reservation_type if holder and state.reservation_type is not None else 0,
            everywhere,
        )
    return list(found.values())


def _is_same_on_all_ports(
    state: PersistentReservation, nexus: ITNexus, made: Registration, target_ports: Sequence[int]
) -> bool:
    siblings = [ITNexus(nexus.initiator_name, nexus.isid, port) for port in target_ports]
    return nexus in siblings and all(
        state.registrations.get(sibling) == made and state.is_holder(sibling) is state.is_holder(nexus)
        for sibling in siblings
    )


# --- PERSISTENT RESERVE OUT


async def persistent_reserve_out(context: CommandContext) -> TaskOutcome:
    """Decide, make durable, put into force, tell, abort: the first four are one indivisible event (SPC-4 5.13.1).

    The wait for aborted commands is outside of the lock, as they may be waiting for it themselves.
    """
    lu, task = context.lu, context.task
    order = _parse_request(context)
    if lu.coordinator is not None:
        return await replicate_reservation(context, lu.coordinator, order)
    unit = LocalReservations(context.server, lu)
    decide, aptpl_byte = order.parse_action(unit.find_isids)
    async with unit.lock:
        if task.is_aborted:
            return TaskOutcome()  # not sent: it was aborted before it did anything
        if unit.is_reserved:
            return reservation_conflict(context)  # SPC-2 5.5.1, whoever it comes from
        change = decide(lu.reservation.persistent)
        if change is None:
            return reservation_conflict(context)
        if change.state.aptpl and not lu.aptpl.is_supported:
            raise invalid_parameter(aptpl_byte)
        await _apply_change(context, order.service_action, change)
        unit.establish_attentions(change.attentions)
        aborts = order.service_action is PersistentReserveOut.PREEMPT_AND_ABORT
        doomed = unit.abort(change.preempted, task.nexus, task.tag) if aborts else None
    if doomed is not None:
        await doomed.wait()
    return TaskOutcome(transfer_length_bytes=len(order.parameter_list))


def _parse_request(context: CommandContext) -> PrOutRequest:
    cdb, task = context.cdb, context.task
    length = int.from_bytes(cdb[5:9], "big")
    if length > MAXIMUM_LIST_LENGTH:
        raise CheckCondition(SenseKey.ILLEGAL_REQUEST, AscAscq.PARAMETER_LIST_LENGTH_ERROR)
    return PrOutRequest(
        task.nexus,
        task.tag,
        PersistentReserveOut(cdb[1] & 0x1F),
        cdb[2],
        bytes(context.parameter_list(length)),
        tuple(context.server.port_groups.numbers),
    )


async def _apply_change(context: CommandContext, action: IntEnum, change: ReservationChange) -> None:
    lu = context.lu
    old = lu.reservation.persistent
    try:
        await lu.aptpl.apply(change.state)
    except MediumFailure as error:
        raise report_persist_failure(context, error) from None
    _log_change(context.task.lun, context.task.nexus, action, old, change.state)


def _log_change(
    lun: int, nexus: ITNexus, action: IntEnum, old: PersistentReservation, new: PersistentReservation
) -> None:
    if (old.registrations, old.reservation_type, old.holder) == (new.registrations, new.reservation_type, new.holder):
        return
    made = new.registrations.get(nexus)
    log.info(
        "LUN %d: %s by %s (%s): %s",
        lun,
        action.name.replace("_", " "),
        nexus,
        "not registered" if made is None else f"key {made.key:#x}",
        new,
    )
