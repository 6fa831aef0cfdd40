"""Logical unit state shared by all gateways of an image: reservations, resets, mode pages and ALUA states. [IO]

A change is written to the gateway record, and its command completes once every gateway has applied it.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial

from storage_model.errors import CheckCondition
from storage_model.nexus import ITNexus
from storage_model.protocol.unit_frames import UnitChange
from storage_model.reservations.change_log import describe_update
from storage_model.reservations.replicated import ReservationEffects, infer_unit_attentions
from storage_model.reservations.request import PrOutRequest, Scsi2Action
from storage_model.standards.scsi_cdb import PrOutAction
from storage_model.standards.scsi_sense import AscAscq, SenseKey
from storage_model.standards.scsi_target_port_groups import AccessState
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import InStandby, InTransition, MediumFailure, VolumeError
from target.ceph.gateway import Gateway
from target.ceph.membership import Membership
from target.ceph.record import GatewayRecord
from target.scsi.device_server import DeviceServer
from target.scsi.peer_commands import PeerCommands
from target.scsi.unit.alua_report import announce_changes
from target.scsi.unit.background_operation import BackgroundOperation
from target.scsi.unit.logical_unit import GatewayRole, LogicalUnit
from target.scsi.unit.reservation_effects import LocalReservations
from target.scsi.unit.sanitize_state import MediumOperation
from target.volumes.network.network_volume import REQUEST_TIMEOUT_SECONDS

log = logging.getLogger("pairvol.array")

_NOT_READY_ASC: dict[type[VolumeError], AscAscq] = {
    InStandby: AscAscq.LOGICAL_UNIT_NOT_ACCESSIBLE_TARGET_PORT_IN_STANDBY_STATE,
    InTransition: AscAscq.LOGICAL_UNIT_NOT_ACCESSIBLE_ASYMMETRIC_ACCESS_STATE_TRANSITION,
    MediumFailure: AscAscq.MEDIUM_NOT_PRESENT,
}


class GatewayUnit:
    """The adapter that keeps a logical unit's SCSI state in step with the other gateways of its Ceph image.

    The logical unit uses it as ``GatewayCoordinator`` and ``OperationStore``, and the gateway as ``GatewayListener``.
    """

    replicates_reserve = True

    def __init__(self, gateway: Gateway, server: DeviceServer, lu: LogicalUnit) -> None:
        self.epoch = 0
        self._gateway = gateway
        self._server = server
        self._lu = lu
        self._reservation = LocalReservations(server, lu)
        self._unit = PeerCommands(server, lu)
        self._record = gateway.membership.record
        self._default_parameters = self._unit.parameters()
        self._release_task: asyncio.Task[None] | None = None
        lu.gateway = lu.operation_store = gateway.listener = self

        self._reservation.set_state(self._record.reservation, None)
        self._set_parameters()
        if gateway.membership.is_serving:
            lu.operation = self._load_operation()

    def access_status(self, nexus: ITNexus, *, writes: bool) -> ScsiStatus:
        """Return GOOD if this gateway is active. Otherwise raise CheckCondition with NOT READY."""
        self._check_active()
        return ScsiStatus.GOOD

    async def check_ready(self) -> None:
        """Raise CheckCondition with NOT READY unless this gateway is active."""
        self._check_active()

    def _check_active(self) -> None:
        error_type = self._gateway.access_error
        if error_type is None and self._record.operation and not self._gateway.membership.is_serving:
            error_type = InTransition  # a command waiting for the lock would bypass the pending SANITIZE
        if error_type is not None:
            raise CheckCondition(SenseKey.NOT_READY, _NOT_READY_ASC[error_type])

    def check_membership(self) -> None:
        """Raise CheckCondition with NOT READY if this gateway may have been evicted from the gateway record."""
        if self._gateway.error is not None or not self._gateway.membership.has_lease:
            raise CheckCondition(SenseKey.NOT_READY, _NOT_READY_ASC[self._gateway.access_error or InTransition])

    def group_states(self) -> dict[int, AccessState]:
        """Return the ALUA state of each target port group of the image's gateways.

        If this gateway may have been evicted, its copy of the gateway record may be stale, so it reports only its own
        groups.
        """
        gateway = self._gateway
        record = self._record
        active = AccessState.ACTIVE_OPTIMIZED
        standby = AccessState.STANDBY

        states: dict[int, AccessState] = {}
        if gateway.error is None and gateway.membership.has_lease:
            for client, member in record.members.items():
                states |= dict.fromkeys(member.groups, active if client == record.active else standby)
        return states | dict.fromkeys(gateway.member.groups, standby if gateway.access_error is InStandby else active)

    async def activate(self, group: int) -> None:
        """Make the gateway that owns target port group ``group`` the active one.

        If that is this gateway, wait until it holds the image's exclusive lock.
        """

        def set_active(record: GatewayRecord) -> GatewayRecord:
            clients = (client for client, member in record.members.items() if group in member.groups)
            return replace(record, active=next(clients, record.active))

        async with self._membership_with_timeout() as membership:
            await membership.update(set_active)
            while membership.is_active and not membership.is_serving:
                await membership.wait_for_refresh()

    @property
    def role(self) -> GatewayRole:
        """The role for status reports."""
        if self._gateway.error is not None:
            return GatewayRole.OUT_OF_TOUCH
        return GatewayRole.ACTIVE if self._gateway.membership.is_active else GatewayRole.STANDBY

    @asynccontextmanager
    async def _membership_with_timeout(self) -> AsyncIterator[Membership]:
        """Yield this gateway's ``Membership`` to a block that reads or updates the gateway record, with a time limit.

        A timeout or a Ceph error in the block is raised as CheckCondition with NOT READY, which the host retries.
        """
        await asyncio.sleep(0)  # asyncio.timeout needs a task, which a command gets only when it first suspends
        if self._gateway.error is not None:
            self._check_active()

        try:
            async with asyncio.timeout(REQUEST_TIMEOUT_SECONDS):
                yield self._gateway.membership
        except TimeoutError, VolumeError:
            raise CheckCondition(SenseKey.NOT_READY, _NOT_READY_ASC[InTransition]) from None

    async def _commit(
        self, modify: Callable[[GatewayRecord], GatewayRecord], aborted: Callable[[], bool] = bool
    ) -> None:
        """Update the shared gateway record with ``modify``, and wait until all gateways have applied the new version.

        The wait ends early if ``aborted()`` reports that the calling SCSI command was aborted. The command that aborts
        it waits for it to end, so waiting longer would deadlock.
        """
        async with self._membership_with_timeout() as membership:
            version = await membership.update(modify)
            while not self._gateway.membership.is_applied_by_all(version) and not aborted():
                await self._gateway.membership.wait_for_refresh()

    async def persistent_reserve_out(self, order: PrOutRequest, aborted: Callable[[], bool]) -> bool:
        """Execute a reservation request against the shared gateway record, and wait until all gateways have applied it.

        Returns True on success, and False if the request gets RESERVATION CONFLICT or was aborted.
        """
        action = order.service_action
        is_good = False

        # The compare-and-swap calls this again after a lost race, so the last call determines the result.
        def changed(record: GatewayRecord) -> GatewayRecord:
            nonlocal is_good
            state = record.reservation
            # The request can apply to the target ports of any gateway. ``decide`` computes its change to a reservation
            # state, or returns None for a conflict.
            members = (self._gateway.member, *record.members.values())
            ports = tuple(sorted({group for member in members for group in member.groups}))
            unit = self._reservation
            decide, _ = replace(order, target_ports=ports).parse_action(unit.find_isids, unit.is_void)

            is_conflict = state.scsi2_holder is not None and not isinstance(action, Scsi2Action)  # SPC-2 5.5.1
            change = None if is_conflict or aborted() else decide(state)
            is_good = change is not None
            if change is None or change.state == state:
                return record

            aborts = change.preempted if action is PrOutAction.PREEMPT_AND_ABORT else frozenset()
            return record.with_reservation(
                change.state, ReservationEffects(order.nexus, order.tag, change.attentions, aborts)
            )

        await self._commit(changed, aborted)
        return is_good

    async def wait_reservations_settled(self) -> None:
        """Reread the shared gateway record from Ceph, so that the local reservation state is current."""
        async with self._membership_with_timeout() as membership:
            await membership.refresh()

    def is_releasing_reserve(self) -> bool:
        """Return True if a SCSI-2 RESERVE is held by an I_T nexus that this gateway has lost.

        In that case, also start a background task that releases the reservation in the gateway record.
        """
        lost = self._has_lost_holder(self._record)
        if lost and (self._release_task is None or self._release_task.done()):
            self._release_task = asyncio.create_task(self._release_lost_reserve())
        return lost

    async def wait_reserve_released(self) -> None:
        """Wait for the background task, if any, that releases the SCSI-2 RESERVE of a lost I_T nexus."""
        if self._release_task is not None:
            await asyncio.wait([self._release_task])

    def _has_lost_holder(self, record: GatewayRecord) -> bool:
        holder = record.reservation.scsi2_holder
        return bool(
            holder and holder.target_port in self._gateway.member.groups and not self._reservation.is_active(holder)
        )

    async def _release_lost_reserve(self) -> None:
        with suppress(CheckCondition):  # retried at the next record version or conflicting command
            await self._commit(lambda record: record.without_reserve() if self._has_lost_holder(record) else record)

    async def replicate_unit_change(self, change: UnitChange) -> None:
        """Share a reset or changed parameters of the logical unit, such as mode pages, with the other gateways.

        The change is written to the gateway record. If that fails, the unit's parameters revert to those in the record.
        """
        parameters = self._unit.parameters()

        def changed(record: GatewayRecord) -> GatewayRecord:
            if change.reset is not None:
                # The version distinguishes this reset from an earlier one of the same kind and gateway.
                reset = record.version + 1, self._gateway.membership.client, int(change.reset)
                record = replace(record.without_reserve(), reset=reset)
            return replace(record, parameters=parameters)

        def aborted() -> bool:
            return change.reset is None and any(task.is_aborted for task in self._lu.tasks.all())

        try:
            await self._commit(changed, aborted)
        except CheckCondition:
            self._set_parameters()
            raise

    async def save(self, operation: MediumOperation | None) -> None:
        """Store the SANITIZE or FORMAT UNIT state in the gateway record, so that the next active gateway can resume."""
        membership = self._gateway.membership

        def set_operation(record: GatewayRecord) -> GatewayRecord:
            if record.active != membership.client or not membership.is_serving:
                raise InStandby("this gateway is not active")
            return replace(record, operation=operation)

        await membership.update(set_operation)

    def apply_record(self, record: GatewayRecord) -> Awaitable[object]:
        """Apply a new version of the gateway record to the logical unit: ALUA state, reservations, resets, parameters.

        The returned awaitable completes when the resulting aborts and resets are done.
        """
        before = self._record
        self._record = record

        effects: list[Callable[[], Awaitable[object]]] = []
        announce_changes(self._server, self._lu)
        if record.reservation_update != before.reservation_update:
            effects += self._apply_reservation_state(before, record)

        # The gateway that received a reset has executed it already.
        _, origin, condition = record.reset
        if record.reset != before.reset and origin not in ("", self._gateway.membership.client):
            effects.append(partial(self._reset, AscAscq(condition)))
        elif record.parameters != before.parameters:
            self._set_parameters()

        self.is_releasing_reserve()  # starts the release of a RESERVE whose I_T nexus is gone
        return asyncio.gather(*(effect() for effect in effects))

    def _apply_reservation_state(
        self, before: GatewayRecord, record: GatewayRecord
    ) -> list[Callable[[], Awaitable[object]]]:
        """Apply the reservation state of ``record``. Return the function that waits for its aborts, if it has any."""
        effects = record.reservation_update.effects
        attentions = effects.attentions
        aborts = effects.aborts
        requester: ITNexus | None = effects.requester
        if record.reservation_update.previous_version != before.reservation_update.update.version:
            # This gateway has missed an update, and the record has only the effects of the latest one.
            attentions, missed = infer_unit_attentions(before.reservation, record.reservation)
            aborts |= missed
            requester = None

        self._reservation.set_state(record.reservation, None)
        self._reservation.establish_attentions(attentions)
        text, marks = describe_update(*self._lu.log_name, before.reservation, record.reservation, requester)
        log.info("%s %s: %s", *self._lu.log_name, text, extra=marks)
        return [self._reservation.abort(aborts, effects.requester, effects.tag).wait] if aborts else []

    async def _reset(self, condition: AscAscq) -> None:
        await self._unit.reset(condition)
        self._set_parameters()

    def _set_parameters(self) -> None:
        recorded = self._record.parameters
        self._unit.set_parameters(recorded if recorded.pages else self._default_parameters, notify_hosts=True)

    async def set_serving(self, is_serving: bool) -> None:
        """Resume any unfinished SANITIZE or FORMAT UNIT when this gateway becomes active; stop it on demotion."""
        lu = self._lu
        if is_serving and (operation := self._load_operation()) is not None:
            operation.resume()
        elif not is_serving:
            self.epoch += 1
            if lu.operation is not None:
                await lu.operation.stop()
                lu.operation = None

    def _load_operation(self) -> BackgroundOperation | None:
        operation = self._record.operation
        return None if operation is None else BackgroundOperation(self._lu, operation)

    def on_resized(self) -> None:
        """Notify the logical unit that its capacity has changed."""
        self._lu.on_capacity_changed()
        log.info("%s has grown to %d bytes", self._gateway.volume.name, self._gateway.volume.size_bytes)
