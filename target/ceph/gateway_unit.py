"""The logical unit that all gateways of an image show as one: reservations, resets, mode pages, access states. [IO]

What a host changes at one gateway goes into the record, and is answered when it is in force at all of them.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial

from storage_model.errors import CheckCondition
from storage_model.gateway_record import GatewayRecord
from storage_model.medium_operation import MediumOperation
from storage_model.nexus import ITNexus
from storage_model.pair_reservation import ReservationEffects, attentions_missed
from storage_model.protocol.unit_frames import UnitChange
from storage_model.reservation_order import ReservationOrder, ReserveAction
from storage_model.standards.scsi_cdb import PersistentReserveOut
from storage_model.standards.scsi_sense import AscAscq, SenseKey
from storage_model.standards.scsi_target_port_groups import AccessState
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import InTransition, MediumFailure, StandsBy, VolumeError
from target.ceph.gateway import Gateway
from target.ceph.membership import Membership
from target.scsi.background_operation import BackgroundOperation
from target.scsi.device_server import DeviceServer
from target.scsi.logical_unit import LogicalUnit
from target.scsi.unit_of_pair import UnitOfPair
from target.scsi.unit_reservation import UnitReservation
from target.volumes.network_volume import PATIENCE_SECONDS

log = logging.getLogger("pairvol.array")

_NOT_READY: dict[type[VolumeError], AscAscq] = {
    StandsBy: AscAscq.LOGICAL_UNIT_NOT_ACCESSIBLE_TARGET_PORT_IN_STANDBY_STATE,
    InTransition: AscAscq.LOGICAL_UNIT_NOT_ACCESSIBLE_ASYMMETRIC_ACCESS_STATE_TRANSITION,
    MediumFailure: AscAscq.MEDIUM_NOT_PRESENT,
}


class GatewayUnit:
    """Implements ``GatewayPort`` and ``OperationNotes`` for the unit, and ``Follower`` for the gateway."""

    shares_reserve = True

    def __init__(self, gateway: Gateway, server: DeviceServer, lu: LogicalUnit) -> None:
        self.epoch = 0
        self._gateway = gateway
        self._lu = lu
        self._reservation, self._unit = UnitReservation(server, lu), UnitOfPair(server, lu)
        self._record = gateway.membership.record
        self._defaults = self._unit.parameters()
        self._freeing: asyncio.Task[None] | None = None
        lu.gateway = lu.operation_notes = gateway.follower = self
        self._reservation.show(self._record.reservation, None)
        self._set_parameters()
        if gateway.membership.serves:
            lu.operation = self._operation()

    # ---------------------------------------------------------------------------------------------- who is served

    def refuse(self, nexus: ITNexus, *, writes: bool) -> ScsiStatus:
        """See ``SharedPort``."""
        self._check_active()
        return ScsiStatus.GOOD

    async def check_ready(self) -> None:
        """See ``SharedPort``."""
        self._check_active()

    def _check_active(self) -> None:
        refusal = self._gateway.refusal
        if refusal is None and self._record.operation and not self._gateway.membership.serves:
            refusal = InTransition  # what waited for the lock would pass a SANITIZE by
        if refusal is not None:
            raise CheckCondition(SenseKey.NOT_READY, _NOT_READY[refusal])

    def check_in_touch(self) -> None:
        """See ``GatewayPort``."""
        if self._gateway.trouble is not None or not self._gateway.membership.is_certain:
            raise CheckCondition(SenseKey.NOT_READY, _NOT_READY[self._gateway.refusal or InTransition])

    def group_states(self) -> dict[int, AccessState]:
        """See ``GatewayPort``. A gateway that is out of touch speaks for itself alone."""
        gateway, record = self._gateway, self._record
        active, standby = AccessState.ACTIVE_OPTIMIZED, AccessState.STANDBY
        members = record.members.items() if gateway.trouble is None and gateway.membership.is_certain else ()
        states = {
            group: active if client == record.active else standby for client, one in members for group in one.groups
        }
        return states | dict.fromkeys(gateway.member.groups, standby if gateway.refusal is StandsBy else active)

    async def activate(self, group: int) -> None:
        """See ``GatewayPort``."""

        def named(record: GatewayRecord) -> GatewayRecord:
            clients = (client for client, member in record.members.items() if group in member.groups)
            return replace(record, active=next(clients, record.active))

        async with self._asking() as membership:
            await membership.change(named)
            while membership.is_active and not membership.serves:
                await membership.next_look()

    @property
    def role(self) -> str:
        """See ``GatewayPort``."""
        if self._gateway.trouble is not None:
            return "out of touch"
        return "active" if self._gateway.membership.is_active else "standby"

    # ------------------------------------------------------------------------------------- what hosts change here

    @asynccontextmanager
    async def _asking(self) -> AsyncIterator[Membership]:
        """Raises CheckCondition where Ceph does not answer in time: hosts try again."""
        await asyncio.sleep(0)  # a command has no task before it first waits, and a time limit needs one
        if self._gateway.trouble is not None:
            self._check_active()
        try:
            async with asyncio.timeout(PATIENCE_SECONDS):
                yield self._gateway.membership
        except (TimeoutError, VolumeError):
            raise CheckCondition(SenseKey.NOT_READY, _NOT_READY[InTransition]) from None

    async def _decide(self, how: Callable[[GatewayRecord], GatewayRecord], aborted: Callable[[], bool] = bool) -> None:
        """A command that is ``aborted`` waits no longer: what aborts it waits for its end."""
        async with self._asking() as membership:
            version = await membership.change(how)
            while not self._gateway.membership.is_in_force(version) and not aborted():
                await self._gateway.membership.next_look()

    async def persistent_reserve_out(self, order: ReservationOrder, aborted: Callable[[], bool]) -> bool:
        """See ``SharedPort``."""
        action, good = order.service_action, False

        def changed(record: GatewayRecord) -> GatewayRecord:
            nonlocal good
            state, members = record.reservation, (self._gateway.member, *record.members.values())
            ports = tuple(sorted({group for member in members for group in member.groups}))
            decide, _ = replace(order, target_ports=ports).decision(self._reservation.isids)
            kept_out = state.reserved_by is not None and not isinstance(action, ReserveAction)  # SPC-2 5.5.1
            change = None if kept_out or aborted() else decide(state)
            good = change is not None
            if change is None or change.state == state:
                return record
            aborts = change.preempted if action is PersistentReserveOut.PREEMPT_AND_ABORT else frozenset()
            return record.reserved(change.state, ReservationEffects(order.nexus, order.tag, change.attentions, aborts))

        await self._decide(changed, aborted)
        return good

    async def reservations_settled(self) -> None:
        """See ``SharedPort``."""
        async with self._asking() as membership:
            await membership.look()

    def frees_reserve(self) -> bool:
        """See ``SharedPort``."""
        lost = self._has_lost_holder(self._record)
        if lost and (self._freeing is None or self._freeing.done()):
            self._freeing = asyncio.create_task(self._free())
        return lost

    async def reserve_freed(self) -> None:
        """See ``SharedPort``."""
        if self._freeing is not None:
            await asyncio.wait([self._freeing])

    def _has_lost_holder(self, record: GatewayRecord) -> bool:
        holder = record.reservation.reserved_by
        return bool(holder and holder.target_port in self._gateway.member.groups and not self._reservation.has(holder))

    async def _free(self) -> None:
        with suppress(CheckCondition):  # tried again with the next record, or for who is kept out
            await self._decide(lambda record: record.released() if self._has_lost_holder(record) else record)

    async def change_unit(self, change: UnitChange) -> None:
        """See ``SharedPort``."""
        parameters = UnitChange(self._unit.parameters()).encode().decode()

        def changed(record: GatewayRecord) -> GatewayRecord:
            if change.reset is not None:
                reset = record.version + 1, self._gateway.membership.client, int(change.reset)
                record = replace(record.released(), reset=reset)
            return replace(record, parameters=parameters)

        def aborted() -> bool:
            return change.reset is None and any(task.aborted for task in self._lu.tasks.all())

        try:
            await self._decide(changed, aborted)
        except CheckCondition:
            self._set_parameters()
            raise

    async def save(self, operation: MediumOperation | None) -> None:
        """See ``OperationNotes``: the next active gateway goes on with it."""
        membership = self._gateway.membership

        def noted(record: GatewayRecord) -> GatewayRecord:
            if record.active != membership.client or not membership.serves:
                raise StandsBy("this gateway does not have the image")
            return replace(record, operation="" if operation is None else operation.encode())

        await membership.change(noted)

    # ------------------------------------------------------------------------------------------- what comes of it

    def adopt(self, record: GatewayRecord) -> Awaitable[object]:
        """See ``Follower``."""
        before, self._record = self._record, record
        ends: list[Callable[[], Awaitable[object]]] = []
        if record.active not in ("", before.active):
            self._lu.access_state_changed()
        if record.table != before.table:
            ends += self._adopt_table(before, record)
        _, through, condition = record.reset
        if record.reset != before.reset and through not in ("", self._gateway.membership.client):
            ends.append(partial(self._reset, AscAscq(condition)))
        elif record.parameters != before.parameters:
            self._set_parameters()
        self.frees_reserve()
        return asyncio.gather(*(end() for end in ends))

    def _adopt_table(self, before: GatewayRecord, record: GatewayRecord) -> list[Callable[[], Awaitable[object]]]:
        effects = record.table.effects
        attentions, aborts = effects.attentions, effects.aborts
        if record.table.after != before.table.entry.order:
            attentions, missed = attentions_missed(before.reservation, record.reservation)
            aborts |= missed
        self._reservation.show(record.reservation, None)
        self._reservation.tell(attentions)
        log.info("LUN %d: %s", self._lu.lun, record.reservation)
        return [self._reservation.abort(aborts, effects.requester, effects.tag).wait] if aborts else []

    async def _reset(self, condition: AscAscq) -> None:
        await self._unit.reset(condition)
        self._set_parameters()

    def _set_parameters(self) -> None:
        recorded = UnitChange.decode(self._record.parameters.encode()).parameters
        self._unit.set_parameters(recorded if recorded.pages else self._defaults, tell=True)

    async def set_serving(self, serves: bool) -> None:
        """See ``Follower``."""
        lu = self._lu
        if serves and (operation := self._operation()) is not None:
            operation.resume()
        elif not serves:
            self.epoch += 1
            if lu.operation is not None:
                await lu.operation.stop()
                lu.operation = None

    def _operation(self) -> BackgroundOperation | None:
        noted = self._record.operation
        return BackgroundOperation(self._lu, MediumOperation.decode(noted)) if noted else None

    def grown(self) -> None:
        """See ``Follower``."""
        self._lu.capacity_changed()
        log.info("%s has grown to %d bytes", self._gateway.volume.name, self._gateway.volume.size_bytes)
