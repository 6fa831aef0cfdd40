"""One pair as its logical unit and the other array's frames reach it (Figures 3 to 5, ¶29-¶48). [C]"""

import logging
from asyncio import create_task
from collections.abc import Callable
from typing import Protocol

from storage_model.nexus import ITNexus
from storage_model.pair import PairRefused
from storage_model.pair_request import PairRequest
from storage_model.pair_state import PairRole, PairState, PairVerb, Refusal
from storage_model.protocol.copy_frames import Frame, FrameType, ReadyFlag
from storage_model.protocol.forward_frames import ForwardedCommand, ForwardedOutcome
from storage_model.protocol.pair_status import PairStatus
from storage_model.protocol.unit_frames import UnitChange
from storage_model.reservation_order import ReservationOrder
from storage_model.standards.scsi_target_port_groups import AccessState
from storage_model.standards.scsi_task import ScsiStatus
from target.pairs.claims import Claims
from target.pairs.forwarding import ForwardingUnit
from target.pairs.group import PairGroup
from target.pairs.messages import refused_frame
from target.pairs.pair import Pair, check_ready
from target.pairs.reservations import RESERVATION_FRAMES, PairReservations
from target.pairs.unit_exchange import SharedUnit
from target.remote_copy import host_access
from target.remote_copy.confirmed_reads import confirm
from target.remote_copy.copy_pace import VerifyProgress
from target.remote_copy.half import PairHalf
from target.remote_copy.halves import Closed
from target.remote_copy.pair_report import status_of
from target.remote_copy.verify_task import VerifyTask

log = logging.getLogger("pairvol.pair")

_GOOD = ScsiStatus.GOOD
_NOT_IN_PAIR = {
    PairState.SMPL: Refusal.NOT_PAIRED,
    PairState.COPY: Refusal.COPYING,
    PairState.PSUS: Refusal.ALREADY_SUSPENDED,
    PairState.PSUE: Refusal.SUSPENDED_BY_ERROR,
}
"""What keeps a comparison from being asked for."""


class PairedUnit(SharedUnit, ForwardingUnit, Protocol):
    """What the other array may do to the logical unit of the local half."""


class PairControl:
    """Implements the logical unit's ``PairPort``; the array hands it the frames for its pair."""

    def __init__(self, half: PairHalf, group: PairGroup, reservations: PairReservations | None = None) -> None:
        self.half = half
        self.group = group
        self.reservations = reservations
        self.pair = Pair(half, reservations, group.within)
        self.unit = self.pair.unit
        self.claims = Claims(self.pair, group.requests)
        self.forwarding = self.pair.forwarding
        group.add(self.pair)

    def attach(self, unit: PairedUnit) -> None:
        """The logical unit of the local half; before hosts are served."""
        self.unit.attach(unit)
        self.forwarding.attach(unit)

    # ----------------------------------------------------------------------------------------- what the SCSI side asks

    @property
    def serial(self) -> str:
        """The serial number of this array."""
        return self.half.identity.serial

    @property
    def group_name(self) -> str:
        """The consistency group that the pair belongs to."""
        return self.half.identity.group

    @property
    def shares_reserve(self) -> bool:
        """Not of a quorum volume: there it makes an owner, whom both arrays know."""
        return self.half.identity.stretched and not self.half.identity.quorum

    @property
    def refuses_nobody(self) -> bool:
        """See :attr:`PairHalf.refuses_nobody`."""
        return self.half.refuses_nobody

    def refuse(self, nexus: ITNexus, *, writes: bool) -> ScsiStatus:
        """See :func:`host_access.refuse`."""
        half = self.half
        return _GOOD if half.refuses_nobody else host_access.refuse(half, nexus, writes=writes)

    def forwards(self, *, writes: bool) -> bool:
        """See :meth:`Forwarding.applies`."""
        return self.forwarding.applies(writes=writes)

    @property
    def beat(self) -> int | None:
        """See :attr:`target.scsi.logical_unit.PairPort.beat`."""
        return None if self.half.beats is None else self.half.beats.heard

    async def forward(self, command: ForwardedCommand, *, writes: bool, beat: int | None) -> ForwardedOutcome | None:
        """See :meth:`Forwarding.forward`."""
        return await self.forwarding.forward(command, writes=writes, beat=beat)

    async def check_ready(self) -> None:
        """See :func:`host_access.check_ready`."""
        await host_access.check_ready(self.half)

    def status(self) -> PairStatus:
        """What REPORT PAIR STATUS answers."""
        return status_of(self.half)

    @property
    def about_to_change(self) -> bool:
        """True from before this half's vote until it is decided: what is only allowed without a pair must not begin."""
        return not self.half.vote_is_free

    def access_states(self, near: bool | None = None) -> tuple[AccessState, AccessState | None]:
        """See :meth:`target.scsi.logical_unit.PairPort.access_states`."""
        half, identity = self.half, self.half.identity
        there = half.connected and half.role is not PairRole.SMPL
        if half.shares and there and near is not None:  # either takes everything: the nearer one does it sooner
            best, other = AccessState.ACTIVE_OPTIMIZED, AccessState.ACTIVE_NON_OPTIMIZED
            return (best, other) if near else (other, best)
        return half.record.access_at(identity.serial), half.record.access_at(identity.peer_serial) if there else None

    @property
    def epoch(self) -> int:
        """The number of the last epoch that is decided."""
        return self.half.record.decided.epoch

    async def persistent_reserve_out(self, order: ReservationOrder, aborted: Callable[[], bool]) -> bool:
        """See :meth:`PairReservations.execute`."""
        if self.reservations is None:
            raise PairRefused(Refusal.NOT_CONFIGURED)
        return await self.reservations.execute(order, aborted)

    async def reservations_settled(self) -> None:
        """See :meth:`PairReservations.settled`."""
        if self.reservations is not None:
            await self.reservations.settled()

    def frees_reserve(self) -> bool:
        """See :meth:`ReserveHolder.frees`."""
        return self.pair.reserve_holder is not None and self.pair.reserve_holder.frees()

    async def reserve_freed(self) -> None:
        """See :meth:`ReserveHolder.freed`."""
        if self.pair.reserve_holder is not None:
            await self.pair.reserve_holder.freed()

    async def released(self, nexus: ITNexus) -> None:
        """See :meth:`Claims.released`."""
        await self.claims.released(nexus)

    async def withdraw(self, nexus: ITNexus) -> None:
        """See :meth:`Claims.withdraw`."""
        await self.claims.withdraw(nexus)

    async def change_unit(self, change: UnitChange) -> None:
        """See :meth:`UnitExchange.change`."""
        reserving = None if self.reservations is None else self.reservations.record.reserving
        await self.unit.change(change)
        if change.reset is not None and reserving is not None and self.pair.reserve_holder is not None:
            await self.pair.reserve_holder.end(reserving)

    async def request(self, request: PairRequest) -> int:
        """Carry out a pair-control command; the epoch it led to. Raises PairRefused, also when it takes too long."""
        if request.claim is None or request.verb is PairVerb.RELEASE:
            return await self.group.requests.request(self.half.identity.name, request)
        return await self.claims.claim(request)

    def verify(self) -> VerifyProgress:
        """Compare both copies, in the background; what differs is marked, for the next resync. Raises PairRefused.

        At the P-VOL's array, in PAIR; one at a time. The progress goes on counting, and is ``half.verified`` as well.
        """
        half = self.half
        if half.role is PairRole.S_VOL:
            raise PairRefused(Refusal.IS_S_VOL, "copies are compared by the P-VOL's array")
        if half.state is not PairState.PAIR:
            raise PairRefused(_NOT_IN_PAIR[half.state])
        if half.verified is not None and not half.verified.ended:
            raise PairRefused(Refusal.BUSY, "they are being compared")
        task = VerifyTask(half)
        half.verified = task.progress
        self.pair.tasks.keep(create_task(task.run()))
        return task.progress

    def set_copy_rate(self, bytes_per_second: int) -> None:
        """Limit the copies of this pair alone from now on; 0: no limit."""
        self.half.pace = self.half.pace.alike(bytes_per_second)
        log.info("pair %s: copy_rate is %d bytes/s now (0: unlimited)", self.half.identity.name, bytes_per_second)

    # ------------------------------------------------------------------------------------------------ the other array

    async def link_lost(self, reason: str) -> None:
        """The other array is out of reach: mirroring stops (¶31)."""
        self.pair.meeting.link_lost()
        self.forwarding.link_lost()
        await self.half.part(reason)

    async def receive(self, frame: Frame) -> None:
        """A frame of the other array for this pair. Raises RemoteProtocolError, after which the link is cut."""
        half = self.half
        if frame.type is FrameType.FORWARD_WRITES:
            await self.forwarding.carry_out_writes(frame)
            return
        if frame.type is FrameType.PAIR_STATUS:
            await self.group.told(half.identity.name, frame)
            return
        if frame.type is FrameType.UNIT_STATE:
            await self.unit.told(frame)
            return
        if frame.type in (FrameType.PROPOSE, FrameType.REQUEST):
            reply = await self.group.receive(half.identity.name, frame)
        elif frame.type is FrameType.READY:
            reply = self._ready(ReadyFlag(frame.flags))
        elif frame.type is FrameType.UNIT_CHANGE:
            reply = await self.unit.changed(frame)
        elif frame.type is FrameType.FORWARD:
            reply = await self.forwarding.carry_out(frame)
        elif frame.type is FrameType.CONFIRM:
            reply = await confirm(half, frame)
        elif frame.type in RESERVATION_FRAMES and self.reservations is not None:
            reply = await self.reservations.receive(frame)
        else:
            if frame.epoch > half.record.decided.epoch:
                # After a swap the new P-VOL may act before this half, which led the change, has saved the decision.
                async with half.changing:
                    pass
            reply = await self.pair.s_vol.receive(frame)
        reply.request = frame.request
        half.link.send(reply)

    def _ready(self, flags: ReadyFlag) -> Frame:
        try:
            check_ready(self.half, good=ReadyFlag.GOOD in flags)
        except PairRefused as error:
            return refused_frame(error)
        return Frame(FrameType.ANSWER)

    async def start(self) -> None:
        """After the array's start: what was mirroring when it stopped is suspended until somebody resyncs."""
        self.claims.restarted()
        await self.half.part("the array was restarted")

    async def retire(self) -> None:
        """A reload puts another half in the place of this one; it takes over the record, marks and table on the disk.

        On return nothing writes to the volume, and nothing is kept any more that is yet asked of this half. To be
        called when hosts are held off.
        """
        half = self.half
        await self.group.stop()
        await self.stop()
        async with self.group.halves.locked([half.identity.name]):
            await half.suspend("its volume grows")
            half.broken_at = half.pace.clock()
            async with Closed([half.replicated]):
                half.replaced = True

    def follow(self, before: "PairControl") -> None:
        """Take over from a retired one what is not on the disk."""
        self.half.pace = before.half.pace
        self.half.broken_at = before.half.broken_at
        self.unit.current = before.unit.current
        if self.reservations is not None and before.reservations is not None:
            self.reservations.at_start = before.reservations.at_start

    async def stop(self) -> None:
        """End the tasks of this pair."""
        await self.pair.tasks.stop()
