"""One pair as its logical unit and the other array's frames reach it (Figures 3 to 5, ¶29-¶48). [C]"""

import logging
from asyncio import create_task
from collections.abc import Callable
from typing import Protocol

from storage_model.nexus import ITNexus
from storage_model.pair.record import PairRefused
from storage_model.pair.request import PairRequest
from storage_model.pair.states import PairRole, PairState, PairVerb, Refusal
from storage_model.protocol.forward_frames import ForwardedCommand, ForwardedOutcome
from storage_model.protocol.link_frames import Frame, FrameType, ReadyFlag
from storage_model.protocol.pair_status import PairStatus
from storage_model.protocol.unit_frames import UnitChange
from storage_model.reservations.request import PrOutRequest
from storage_model.standards.scsi_target_port_groups import AccessState
from storage_model.standards.scsi_task import ScsiStatus
from target.pairs.forwarded_commands import ForwardingUnit
from target.pairs.group import PairGroup
from target.pairs.lu_sync import SharedUnit
from target.pairs.messages import encode_refusal
from target.pairs.pair import Pair, check_pairable
from target.pairs.quorum_owner import QuorumOwner
from target.pairs.reservations import RESERVATION_FRAMES, PairReservations
from target.remote_copy import host_access
from target.remote_copy.confirmed_reads import handle_confirm
from target.remote_copy.replica import Replica
from target.remote_copy.replica_group import ClosedGates
from target.remote_copy.status_report import build_pair_status
from target.remote_copy.throttle import VerifyProgress
from target.remote_copy.verify_task import VerifyTask

log = logging.getLogger("pairvol.pair")

_GOOD = ScsiStatus.GOOD
_VERIFY_REFUSALS = {
    PairState.SMPL: Refusal.NOT_PAIRED,
    PairState.COPY: Refusal.COPYING,
    PairState.PSUS: Refusal.ALREADY_SUSPENDED,
    PairState.PSUE: Refusal.SUSPENDED_BY_ERROR,
}
"""What keeps a comparison from being asked for."""


class PairedUnit(SharedUnit, ForwardingUnit, Protocol):
    """What the other array may do to the logical unit of the local half."""


class PairControl:
    """Implements the logical unit's ``PairCoordinator``; the array hands it the frames for its pair."""

    def __init__(self, replica: Replica, group: PairGroup, reservations: PairReservations | None = None) -> None:
        self.replica = replica
        self.group = group
        self.reservations = reservations
        self.pair = Pair(replica, reservations, group.wait_for)
        self.lu_sync = self.pair.lu_sync
        self.quorum_owner = QuorumOwner(self.pair, group.requests)
        self.forwarding = self.pair.forwarding
        group.add(self.pair)

    def attach(self, unit: PairedUnit) -> None:
        """The logical unit of the local half; before hosts are served."""
        self.lu_sync.attach(unit)
        self.forwarding.attach(unit)

    # ----------------------------------------------------------------------------------------- what the SCSI side asks

    @property
    def serial(self) -> str:
        """The serial number of this array."""
        return self.replica.identity.serial

    @property
    def group_name(self) -> str:
        """The consistency group that the pair belongs to."""
        return self.replica.identity.group

    @property
    def replicates_reserve(self) -> bool:
        """Not of a quorum volume: there it makes an owner, whom both arrays know."""
        return self.replica.identity.is_stretched and not self.replica.identity.is_quorum

    @property
    def allows_all_access(self) -> bool:
        """See :attr:`Replica.allows_all_access`."""
        return self.replica.allows_all_access

    def access_status(self, nexus: ITNexus, *, writes: bool) -> ScsiStatus:
        """See :func:`host_access.refuse`."""
        replica = self.replica
        return _GOOD if replica.allows_all_access else host_access.access_status(replica, nexus, writes=writes)

    def must_forward(self, *, writes: bool) -> bool:
        """See :meth:`CommandForwarder.must_forward`."""
        return self.forwarding.must_forward(writes=writes)

    @property
    def peer_heartbeat(self) -> int | None:
        """See :attr:`target.scsi.unit.logical_unit.PairCoordinator.beat`."""
        return None if self.replica.peer.heartbeat is None else self.replica.peer.heartbeat.last_received

    async def forward(self, command: ForwardedCommand, *, writes: bool, beat: int | None) -> ForwardedOutcome | None:
        """See :meth:`CommandForwarder.forward`."""
        return await self.forwarding.forward(command, writes=writes, beat=beat)

    async def check_ready(self) -> None:
        """See :func:`host_access.check_ready`."""
        await host_access.check_ready(self.replica)

    def status(self) -> PairStatus:
        """What REPORT PAIR STATUS answers."""
        return build_pair_status(self.replica)

    @property
    def is_change_pending(self) -> bool:
        """True from before this half's vote until it is decided: what is only allowed without a pair must not begin."""
        return not self.replica.has_nothing_prepared

    def access_states(self, near: bool | None = None) -> tuple[AccessState, AccessState | None]:
        """See :meth:`target.scsi.unit.logical_unit.PairCoordinator.access_states`."""
        replica, identity = self.replica, self.replica.identity
        there = replica.is_connected and replica.role is not PairRole.SMPL
        if (
            replica.is_active_active and there and near is not None
        ):  # either takes everything: the nearer one does it sooner
            best, other = AccessState.ACTIVE_OPTIMIZED, AccessState.ACTIVE_NON_OPTIMIZED
            return (best, other) if near else (other, best)
        return replica.record.alua_state_at(identity.serial), replica.record.alua_state_at(
            identity.peer_serial
        ) if there else None

    @property
    def epoch(self) -> int:
        """The number of the last epoch that is decided."""
        return self.replica.record.committed.epoch

    async def persistent_reserve_out(self, order: PrOutRequest, aborted: Callable[[], bool]) -> bool:
        """See :meth:`PairReservations.execute`."""
        if self.reservations is None:
            raise PairRefused(Refusal.NOT_CONFIGURED)
        return await self.reservations.execute(order, aborted)

    async def wait_reservations_settled(self) -> None:
        """See :meth:`PairReservations.settled`."""
        if self.reservations is not None:
            await self.reservations.wait_until_current()

    def is_releasing_reserve(self) -> bool:
        """See :meth:`ReserveHolder.release_if_orphaned`."""
        return self.pair.reserve_holder is not None and self.pair.reserve_holder.release_if_orphaned()

    async def wait_reserve_released(self) -> None:
        """See :meth:`ReserveHolder.wait_for_release`."""
        if self.pair.reserve_holder is not None:
            await self.pair.reserve_holder.wait_for_release()

    async def on_release(self, nexus: ITNexus) -> None:
        """See :meth:`QuorumOwner.released`."""
        await self.quorum_owner.on_released(nexus)

    async def withdraw(self, nexus: ITNexus) -> None:
        """See :meth:`QuorumOwner.withdraw`."""
        await self.quorum_owner.withdraw(nexus)

    async def replicate_unit_change(self, change: UnitChange) -> None:
        """See :meth:`LuSync.change`."""
        reserving = None if self.reservations is None else self.reservations.record.scsi2_reserve_update
        await self.lu_sync.replicate(change)
        if change.reset is not None and reserving is not None and self.pair.reserve_holder is not None:
            await self.pair.reserve_holder.release(reserving)

    async def request(self, request: PairRequest) -> int:
        """Carry out a pair-control command; the epoch it led to. Raises PairRefused, also when it takes too long."""
        if request.claim is None or request.verb is PairVerb.RELEASE:
            return await self.group.requests.request(self.replica.identity.name, request)
        return await self.quorum_owner.claim(request)

    def verify(self) -> VerifyProgress:
        """Compare both copies, in the background; what differs is marked, for the next resync. Raises PairRefused.

        At the P-VOL's array, in PAIR; one at a time. The progress goes on counting, and is ``half.verified`` as well.
        """
        replica = self.replica
        if replica.role is PairRole.S_VOL:
            raise PairRefused(Refusal.IS_S_VOL, "copies are compared by the P-VOL's array")
        if replica.state is not PairState.PAIR:
            raise PairRefused(_VERIFY_REFUSALS[replica.state])
        if replica.copy.verify_progress is not None and not replica.copy.verify_progress.is_done:
            raise PairRefused(Refusal.BUSY, "they are being compared")
        task = VerifyTask(replica)
        self.pair.tasks.add(create_task(task.run()))
        return task.progress

    def set_copy_rate(self, bytes_per_second: int) -> None:
        """Limit the copies of this pair alone from now on; 0: no limit."""
        self.replica.copy.set_throttle(self.replica.copy.throttle.with_rate(bytes_per_second))
        log.info("pair %s: copy_rate is %d bytes/s now (0: unlimited)", self.replica.identity.name, bytes_per_second)

    # ------------------------------------------------------------------------------------------------ the other array

    async def on_link_down(self, reason: str) -> None:
        """The other array is out of reach: mirroring stops (¶31)."""
        self.pair.handshake.on_link_down()
        self.forwarding.on_link_down()
        await self.replica.handle_link_loss(reason)

    async def receive(self, frame: Frame) -> None:
        """A frame of the other array for this pair. Raises RemoteProtocolError, after which the link is cut."""
        replica = self.replica
        if frame.type is FrameType.FORWARD_WRITES:
            await self.forwarding.handle_writes(frame)
            return
        if frame.type is FrameType.PAIR_STATUS:
            await self.group.handle_status(replica.identity.name, frame)
            return
        if frame.type is FrameType.UNIT_STATE:
            await self.lu_sync.handle_state(frame)
            return
        if frame.type in (FrameType.PROPOSE, FrameType.REQUEST):
            reply = await self.group.receive(replica.identity.name, frame)
        elif frame.type is FrameType.READY:
            reply = self._handle_ready(ReadyFlag(frame.flags))
        elif frame.type is FrameType.UNIT_CHANGE:
            reply = await self.lu_sync.handle_change(frame)
        elif frame.type is FrameType.FORWARD:
            reply = await self.forwarding.handle_command(frame)
        elif frame.type is FrameType.CONFIRM:
            reply = await handle_confirm(replica, frame)
        elif frame.type in RESERVATION_FRAMES and self.reservations is not None:
            reply = await self.reservations.receive(frame)
        else:
            if frame.epoch > replica.record.committed.epoch:
                # After a swap the new P-VOL may act before this half, which led the change, has saved the decision.
                async with replica.change_lock:
                    pass
            reply = await self.pair.s_vol.receive(frame)
        reply.request = frame.request
        replica.link.send(reply)

    def _handle_ready(self, flags: ReadyFlag) -> Frame:
        try:
            check_pairable(self.replica, good=ReadyFlag.IS_SOURCE in flags)
        except PairRefused as error:
            return encode_refusal(error)
        return Frame(FrameType.ANSWER)

    async def start(self) -> None:
        """After the array's start: what was mirroring when it stopped is suspended until somebody resyncs."""
        self.quorum_owner.on_restart()
        await self.replica.handle_link_loss("the array was restarted")

    async def retire(self) -> None:
        """A reload puts another half in the place of this one; it takes over the record, marks and table on the disk.

        On return nothing writes to the volume, and nothing is kept any more that is yet asked of this half. To be
        called when hosts are held off.
        """
        replica = self.replica
        await self.group.stop()
        await self.stop()
        async with self.group.replicas.lock([replica.identity.name]):
            await replica.suspend("its volume grows")
            replica.peer.start_grace_period()
            async with ClosedGates([replica.peer_gate]):
                replica.saving.retire()

    def inherit_from(self, before: "PairControl") -> None:
        """Take over from a retired one what is not on the disk."""
        self.replica.copy.set_throttle(before.replica.copy.throttle)
        self.replica.peer.inherit_grace_period(before.replica.peer)
        self.lu_sync.is_current = before.lu_sync.is_current
        if self.reservations is not None and before.reservations is not None:
            self.reservations.startup_version = before.reservations.startup_version

    async def stop(self) -> None:
        """End the tasks of this pair."""
        await self.pair.tasks.stop()
