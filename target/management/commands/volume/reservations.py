"""The command ``volume unreserve``: PERSISTENT RESERVE OUT with CLEAR, without a key. [IO]

A replicated or Ceph volume commits the change like a host's request, so the command runs at one array only.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager

from storage_model.errors import CheckCondition, ErrorCode, UserError
from storage_model.pair.record import PairRefused
from storage_model.reservations.persistent import PersistentReservation
from storage_model.reservations.request import ADMINISTRATOR_NEXUS, PrOutRequest
from storage_model.standards.scsi_cdb import PrOutAction
from storage_model.volume import VolumeError
from target.api.commands.volumes import VOLUME_UNRESERVE, UnreserveRequest, UnreserveResult
from target.api.plan import Loss, LossKind, Plan
from target.management.execution.context import Context, handles
from target.scsi.unit.logical_unit import LogicalUnit
from target.scsi.unit.reservation_effects import LocalReservations

_CLEAR = PrOutRequest(ADMINISTRATOR_NEXUS, 0, PrOutAction.CLEAR)

log = logging.getLogger("pairvol.scsi")


@handles(VOLUME_UNRESERVE)
async def unreserve_volume(context: Context, request: UnreserveRequest) -> UnreserveResult:
    """Remove all registrations and the persistent reservation of a volume or a group, at both sites."""
    async with context.this_site():
        registered: dict[str, LogicalUnit] = {}
        plan = Plan()
        for name in context.array.volumes.groups.expand([request.name]):
            unit = _find_unit(context, name)
            if unit.coordinator is not None:
                with _explaining_failure(context, name):
                    await unit.coordinator.wait_reservations_settled()
            if unit.reservation.persistent.registrations:
                registered[name] = unit
                plan += _plan_clear(name, unit.reservation.persistent)
        await context.present(plan)

        for name, unit in registered.items():
            before = unit.reservation.persistent
            with _explaining_failure(context, name):
                await _clear(context, name, unit)
            log.warning("volume %s: an administrator has cleared the persistent reservations: %s -> none", name, before)
    return UnreserveResult(request.name, tuple(registered))


def _find_unit(context: Context, name: str) -> LogicalUnit:
    """Return the LU of a volume. Raises UserError."""
    volume = context.array.volumes.get(name)
    if volume is None:
        problem = f"{context.site} serves no volume or group {name}"
        raise UserError(problem, fix="see pairvol volume list", code=ErrorCode.NOT_FOUND)
    return volume.unit


def _plan_clear(name: str, state: PersistentReservation) -> Plan:
    keys = sorted({(nexus.initiator_name, each.key) for nexus, each in state.registrations.items()})
    actions = [f"remove the key {key:#x} of {host} from volume {name}" for host, key in keys]
    if state.reservation_type is not None:
        actions.append(f"release the reservation of volume {name} ({state.reservation_type})")
    text = f"the registrations on {name} are lost, and hosts that their cluster has fenced can write again"
    return Plan(tuple(actions), (Loss(LossKind.HOST_DISK, name, text),))


async def _clear(context: Context, name: str, unit: LogicalUnit) -> None:
    """Clear the reservation state durably. Raises UserError, CheckCondition, PairRefused or VolumeError."""
    if unit.coordinator is None:
        async with unit.aptpl.lock:
            change = unit.reservation.persistent.clear_unchecked(ADMINISTRATOR_NEXUS)
            await unit.aptpl.apply(change.state)
            LocalReservations(context.array.server, unit).establish_attentions(change.attentions)
    elif not await unit.coordinator.persistent_reserve_out(_CLEAR, lambda: False):
        problem = f"cannot clear the reservations of volume {name}: a host has just reserved it with RESERVE"
        raise UserError(problem, fix="see pairvol volume list")


@contextmanager
def _explaining_failure(context: Context, name: str) -> Iterator[None]:
    """Turn the errors of a reservation request into UserError."""
    try:
        yield
    except (CheckCondition, PairRefused, VolumeError) as error:
        cause = error.describe(context.array.server.sites) if isinstance(error, PairRefused) else error
        raise UserError(
            f"cannot clear the reservations of volume {name}: {cause}",
            fix="see pairvol health, and repeat the command at a site that accepts writes",
        ) from None
