"""RESERVE and RELEASE, 6 and 10 (SPC-2 7.18, 7.21), and what a pair decides of a reservation of either kind. [C]"""

import logging

from storage_model.errors import CheckCondition
from storage_model.pair.record import PairRefused
from storage_model.reservations.request import PrOutRequest, Scsi2Action
from storage_model.standards.scsi_sense import AscAscq, SenseKey
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import MediumFailure
from target.scsi.unit.command_context import CommandContext
from target.scsi.unit.logical_unit import UnitCoordinator
from target.scsi.unit.task import TaskOutcome

log = logging.getLogger("pairvol.scsi")


def reservation_conflict(context: CommandContext) -> TaskOutcome:
    """RESERVATION CONFLICT by a handler's decision."""
    return context.server.report_conflict(context.lu, context.task)


async def replicate_reservation(context: CommandContext, shared: UnitCoordinator, order: PrOutRequest) -> TaskOutcome:
    """Both arrays have the same table: what this one may not decide alone ends with NOT READY, and why."""
    try:
        good = await shared.persistent_reserve_out(order, lambda: context.task.is_aborted)
    except PairRefused as refused:
        raise map_pair_refusal(refused) from None
    except MediumFailure as error:
        raise report_persist_failure(context, error) from None
    if not good:
        return reservation_conflict(context)
    return TaskOutcome(transfer_length_bytes=len(order.parameter_list))


def map_pair_refusal(refused: PairRefused) -> CheckCondition:
    """What a host is told that the pair refuses."""
    return CheckCondition(refused.refusal.sense_key, refused.refusal.asc_ascq)


def report_persist_failure(context: CommandContext, error: MediumFailure) -> CheckCondition:
    """What a host is told whose reservation is not durable; the log has the cause."""
    log.error("LUN %d: a persistent reservation could not be kept: %s", context.task.lun, error)
    return CheckCondition(SenseKey.HARDWARE_ERROR, AscAscq.INTERNAL_TARGET_FAILURE)


async def reserve(context: CommandContext) -> TaskOutcome:
    """Third-party and extent reservations have been refused by the usage mask."""
    lu, task = context.lu, context.task
    for other in lu.unit_attentions.nexuses:
        if other.initiator_name == task.nexus.initiator_name and not context.server.is_logged_in(other):
            # A session of the same host is over, and its commands are not: it would conflict with itself.
            return TaskOutcome(ScsiStatus.BUSY)
    if lu.coordinator is not None and lu.coordinator.replicates_reserve:
        return await replicate_reservation(
            context, lu.coordinator, PrOutRequest(task.nexus, task.tag, Scsi2Action.RESERVE)
        )
    async with lu.aptpl.lock:
        if not lu.reservation.reserve(task.nexus):
            return reservation_conflict(context)
    return TaskOutcome()


async def release(context: CommandContext) -> TaskOutcome:
    """By the holder: the unit is free. By another nexus: GOOD without effect (SPC-2 7.18.2).

    A pair hears of every RELEASE and decides for itself whether the nexus is its owner: a reset may have cleared the
    owner's reservation, and it still gives up what it owns.
    """
    lu, nexus = context.lu, context.task.nexus
    if lu.coordinator is not None and lu.coordinator.replicates_reserve:
        order = PrOutRequest(nexus, context.task.tag, Scsi2Action.RELEASE)
        return await replicate_reservation(context, lu.coordinator, order)
    if lu.reservation.release_conflicts(nexus):
        return reservation_conflict(context)
    lu.reservation.release(nexus)
    if lu.pair is not None:
        await lu.pair.on_release(nexus)
    return TaskOutcome()
