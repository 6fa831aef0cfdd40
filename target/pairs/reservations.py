"""The persistent reservations of one pair at one array: orders, votes, reconnection (SPC-4 5.13). [C]

The array that holds the P-VOL makes the entries, the other one forwards its hosts' orders. Entries and epochs are
decided one at a time, in one order: both are made with ``half.changing`` held. ``pair_reservation`` says what a vote
means; while one is out whose entry may or may not be decided, who asks is told so, and nobody new is let in.

What a pair's persistent reservations are given: the unit whose commands obey them, and a place to keep them.
"""

import logging
from asyncio import Event, Lock, Semaphore
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, replace
from typing import Protocol, TypeVar

from storage_model.errors import CheckCondition, RemoteProtocolError
from storage_model.nexus import ITNexus
from storage_model.pair.record import PairRefused
from storage_model.pair.states import PairRole, Refusal
from storage_model.protocol.link_frames import Answer, Frame, FrameType, decode_json
from storage_model.reservations.persistent import PersistentReservation, ReservationChange
from storage_model.reservations.replicated import (
    SECOND_ARRAY_PORT_OFFSET,
    ReservationEffects,
    ReservationProposal,
    ReservationRecord,
    ReservationUpdate,
    infer_unit_attentions,
    target_port_offset,
    translate_nexus,
    translate_ports,
)
from storage_model.reservations.request import PrOutRequest, Scsi2Action
from storage_model.standards.scsi_cdb import PersistentReserveOut
from storage_model.standards.scsi_persistent_reservation import TransportId
from storage_model.standards.scsi_sense import AscAscq
from storage_model.volume import MediumFailure, VolumeError
from target.link.interface import LinkDown
from target.pairs.messages import decode_pr_outcome, encode_pr_error, encode_pr_refusal
from target.remote_copy.confirmed_reads import check_up_to_date
from target.remote_copy.replica import Replica

log = logging.getLogger("pairvol.pair")

MAX_LEADER_ATTEMPTS = 3
"""How often an order looks for the array that serialises the pair, which may move meanwhile."""

MAX_FORWARDED_REQUESTS = 16
"""Orders at the other array at a time: it reads nothing more from the link while too many frames wait there, and one
of those may wait for a vote that comes over the link."""

RESERVATION_FRAMES = (FrameType.RESERVE_OUT, FrameType.RESERVATION, FrameType.ABORTED)

T = TypeVar("T")


class ReservationUnit(Protocol):
    """The logical unit of the local half; nexuses in this array's numbers."""

    @property
    def lock(self) -> Lock:
        """Held by whoever reads the reservation to change it, RESERVE included."""
        ...

    @property
    def is_reserved(self) -> bool:
        """True while it is reserved by RESERVE, at this array alone."""
        ...

    def is_active(self, nexus: ITNexus) -> bool:
        """True while it is logged in, or has commands that have not ended."""
        ...

    def set_state(self, state: PersistentReservation, doubtful: PersistentReservation | None) -> None:
        """What commands obey from now on."""
        ...

    def establish_attentions(self, attentions: Iterable[tuple[ITNexus, AscAscq]]) -> None:
        """Establish unit attentions."""
        ...

    def abort(self, preempted: Collection[ITNexus], requester: ITNexus, tag: int) -> Event:
        """Abort the commands of some nexuses but the one of ``requester`` with ``tag``; set when they have ended."""
        ...


class ReservationRecordStore(Protocol):
    """Keeps the tables of pairs; forgets the table of a pair when its record becomes SMPL."""

    async def save_pair_reservation(self, name: str, record: ReservationRecord) -> None:
        """Durable on return; raises VolumeError, and then nothing has changed."""
        ...


@dataclass(slots=True)
class _PeerRequest:
    """An order of the other array that waits here."""

    requester: ITNexus
    tag: int
    is_aborted: bool = False


class _ReservationConflict(Exception):
    """The other array's unit is reserved by RESERVE."""


class PairReservations:
    """``unit`` is set before hosts are served."""

    unit: ReservationUnit

    def __init__(self, replica: Replica, record: ReservationRecord, store: ReservationRecordStore) -> None:
        self._replica = replica
        self.record = record
        self._store = store
        self._first_port = target_port_offset(replica.identity.serial, replica.identity.peer_serial)
        self._peer_requests: list[_PeerRequest] = []
        self._forward_slots = Semaphore(MAX_FORWARDED_REQUESTS)
        self._pending_aborts: list[Event] = []
        self.startup_version = record.updates[0].version
        """The order of the last entry before the array's start."""

    def attach(self, unit: ReservationUnit) -> None:
        """Put into force what was kept over a restart. Without a pair nothing is."""
        self.unit = unit
        if self._replica.role is PairRole.SMPL:
            self.record = ReservationRecord()
        self._update_unit()

    @property
    def is_in_use(self) -> bool:
        """True if anybody is registered, or may be."""
        return self.record.is_in_use

    def is_holder_gone(self, entry: ReservationUpdate) -> bool:
        """True of a RESERVE whose session is over: then it is, too (SPC-2 5.5.1).

        That is so of what an array reserved before its start, and of all at an array that this one goes on without.
        """
        if entry.state.scsi2_holder is None:
            return False
        holder = translate_nexus(entry.state.scsi2_holder, self._first_port)
        if holder.target_port >= SECOND_ARRAY_PORT_OFFSET:
            return self._can_commit_alone
        return entry.version <= self.startup_version or not self.unit.is_active(holder)

    # --------------------------------------------------------------------------------------------------- hosts ask

    async def execute(self, order: PrOutRequest, aborted: Callable[[], bool]) -> bool:
        """See :meth:`target.scsi.unit.logical_unit.PairCoordinator.persistent_reserve_out`."""
        replica = self._replica
        order = replace(order, port_offset=self._first_port)
        for _ in range(MAX_LEADER_ATTEMPTS):
            if aborted():
                return True  # nobody is told
            await check_up_to_date(replica)
            if replica.role is PairRole.SMPL:
                raise PairRefused(Refusal.NOT_PAIRED)
            known = self._try_without_vote(order)
            if known is not None:
                return known
            leads = replica.is_leader
            try:
                return await (self._lead(order, aborted) if leads else self._forward(order, aborted))
            except PairRefused as refused:
                parted = refused.refusal is Refusal.PEER_UNREACHABLE and replica.group.is_partitioned
                if refused.refusal is not Refusal.BUSY and not parted:
                    raise
            async with replica.change_lock:
                pass  # the P-VOL moved, or is moving
        raise PairRefused(Refusal.BUSY)

    def _try_without_vote(self, order: PrOutRequest) -> bool | None:
        """A conflict, or what is so already: that needs no vote, as nobody changes the table without this array's."""
        replica = self._replica
        if self.unit.is_reserved:
            return False
        left_behind = replica.record.committed.superseded == replica.identity.serial
        if self.record.prepared is not None or (left_behind and not replica.is_connected):
            return None
        change = self._evaluate(order)
        if change is None:
            return False
        return True if change.state is self.record.committed.state else None

    def _evaluate(self, order: PrOutRequest) -> ReservationChange | None:
        """What it makes of the table in force; None for RESERVATION CONFLICT."""
        decided, action = self.record.committed, order.service_action
        if decided.state.scsi2_holder is not None and not isinstance(action, Scsi2Action):
            return None  # SPC-2 5.5.1, whoever it comes from
        if action is Scsi2Action.END and order.tag != decided.number:
            return ReservationChange(decided.state)
        return order.parse_action(self._registered_isids)[0](decided.state)

    async def wait_until_current(self) -> None:
        """Until no entry is being decided; raises PairRefused while one stays in doubt, or the table may be old."""
        await check_up_to_date(self._replica)
        if self.record.prepared is None:
            return
        async with self._replica.change_lock:
            await self.resolve_in_doubt()

    def _registered_isids(self, name: TransportId) -> list[bytes]:
        """One array does not know all ports of a device: a TransportID has to name the port, or one registered."""
        registered = self.record.committed.state.registrations
        return sorted({nexus.isid for nexus in registered if nexus.initiator_name == name.initiator_name})

    # ------------------------------------------------------------------------------------ the array with the P-VOL

    async def _lead(self, order: PrOutRequest, aborted: Callable[[], bool]) -> bool:
        replica, unit = self._replica, self.unit
        async with replica.change_lock:
            if not replica.is_leader or replica.role is PairRole.SMPL:
                raise PairRefused(Refusal.BUSY)
            if replica.is_in_doubt:
                raise PairRefused(Refusal.IN_DOUBT)  # the vote that is out may make an owner, or move the P-VOL
            if replica.is_mirror_source and not replica.is_connected:
                await replica.suspend("the other array is out of reach")  # as it is about to be: then this one is alone
            await self.resolve_in_doubt()
            if aborted():
                raise PairRefused(Refusal.BUSY)  # an order that came to its array after the preemption is given again
            async with unit.lock:
                if unit.is_reserved or replica.record.committed.owner is not None:
                    return False  # reserved by RESERVE, here or by what became of one (SPC-2 5.5.1)
                proposal = self._make_proposal(order)
                if proposal is None:
                    return False
                if proposal.update is self.record.committed:
                    return True
                try:
                    ended = await self._commit(proposal)
                except _ReservationConflict:
                    return False
        if proposal.effects.aborts:
            await ended.wait()
            await self._wait_for_peer_aborts()
        return True

    def _make_proposal(self, order: PrOutRequest) -> ReservationProposal | None:
        """None for RESERVATION CONFLICT. Where the order changes nothing, the entry is the one in force."""
        decided, change = self.record.committed, self._evaluate(order)
        if change is None:
            return None
        aborts = change.preempted if order.service_action is PersistentReserveOut.PREEMPT_AND_ABORT else frozenset()
        effects = ReservationEffects(order.requester, order.tag, change.attentions, aborts)
        if change.state is decided.state:
            return ReservationProposal(decided, decided.version, effects)
        entry = ReservationUpdate(self._replica.record.committed.epoch, decided.number + 1, change.state)
        return ReservationProposal(entry, decided.version, effects)

    @property
    def _can_commit_alone(self) -> bool:
        """Cut off, the P-VOL's array decides alone while its hosts write on: a cluster has to fence the site that is
        lost. The S-VOL's array changes nothing meanwhile, and adopts the table when the link is back."""
        return not self._replica.is_connected and self._replica.accepts_unmirrored_writes

    async def _commit(self, proposal: ReservationProposal) -> Event:
        """With ``half.changing`` and the unit's lock held. Raises PairRefused, VolumeError, _Conflict."""
        replica = self._replica
        if self._can_commit_alone:
            return await self._apply(proposal)
        if not replica.is_connected or replica.peer.pair is None:
            raise PairRefused(Refusal.PEER_UNREACHABLE)
        await self._save(replace(self.record, prepared=proposal))
        return await self._propose(proposal)

    async def resolve_in_doubt(self) -> None:
        """Have decided what is in doubt. With ``half.changing`` held; raises PairRefused while that cannot be."""
        proposal, replica = self.record.prepared, self._replica
        if proposal is None:
            return
        if not replica.is_leader or not (replica.is_connected or self._can_commit_alone):
            raise PairRefused(Refusal.IN_DOUBT)
        async with self.unit.lock:
            try:
                await (self._apply(proposal) if self._can_commit_alone else self._propose(proposal))
            except _ReservationConflict:
                return  # it is decided: there is no such entry
            except VolumeError:
                raise PairRefused(Refusal.IN_DOUBT) from None

    async def _propose(self, proposal: ReservationProposal) -> Event:
        """Our vote is durable; the other array's decides. Only its own word that it did not vote takes ours back."""
        reply = await self._request(FrameType.RESERVATION, proposal.encode())
        if reply.flags == Answer.DONE:
            return await self._apply(proposal)
        if reply.flags != Answer.REFUSED:
            raise PairRefused(Refusal.NO_VOTE, "the other array cannot save its vote")
        why = decode_json(reply.payload)
        theirs = self.record.committed
        if "entry" in why:
            theirs = max(theirs, _decode_update(str(why["entry"])), key=lambda entry: entry.version)
        await self._adopt(theirs)
        if why.get("reserved"):
            raise _ReservationConflict
        raise PairRefused(Refusal.BUSY)

    async def _wait_for_peer_aborts(self) -> None:
        """GOOD for PREEMPT AND ABORT: no command of the preempted writes any more, at either array (I6)."""
        if not self._can_commit_alone:
            await self._request(FrameType.ABORTED)

    async def _request(self, kind: FrameType, payload: str = "") -> Frame:
        replica = self._replica
        if replica.peer.pair is None:
            raise PairRefused(Refusal.NO_VOTE, "the link went down")
        frame = Frame(kind, replica.peer.pair.ldev, epoch=replica.record.committed.epoch, payload=payload.encode())
        try:
            return await replica.link.request(frame)
        except LinkDown as error:
            raise PairRefused(Refusal.NO_VOTE, str(error)) from None

    # ----------------------------------------------------------------------------------------- the other array asks

    async def receive(self, frame: Frame) -> Frame:
        """The answer to one of RESERVATION_FRAMES. Raises RemoteProtocolError."""
        if frame.type is FrameType.RESERVE_OUT:
            return await self._handle_request(frame)
        return await (
            self._handle_proposal(frame) if frame.type is FrameType.RESERVATION else self._handle_abort_wait()
        )

    async def _handle_request(self, frame: Frame) -> Frame:
        """An order of one of its hosts. Raises RemoteProtocolError."""
        order = _decode_payload(PrOutRequest.decode, frame)
        if order.port_offset == self._first_port:
            raise RemoteProtocolError("an order of a nexus of this array", 0)
        waiting = _PeerRequest(order.requester, order.tag)
        self._peer_requests.append(waiting)  # no more than FORWARDED_LIMIT
        try:
            good = await self._lead(order, lambda: waiting.is_aborted)
            return Frame(FrameType.ANSWER) if good else encode_pr_refusal(conflict=True)
        except (CheckCondition, PairRefused) as error:
            return encode_pr_error(error)
        except VolumeError as error:
            return self._report_save_failure(error)
        finally:
            self._peer_requests = [each for each in self._peer_requests if each is not waiting]

    async def _handle_proposal(self, frame: Frame) -> Frame:
        """Its proposal: durable and in force when it is answered. Raises RemoteProtocolError."""
        replica = self._replica
        proposal = _decode_payload(ReservationProposal.decode, frame)
        async with replica.change_lock, self.unit.lock:
            mine = self.record.committed
            if proposal.update == mine:
                return Frame(FrameType.ANSWER)  # asked again after a lost answer
            stale = frame.epoch != replica.record.committed.epoch or replica.is_leader or replica.role is PairRole.SMPL
            if stale or proposal.previous_version != mine.version or self.is_holder_gone(proposal.update):
                return encode_pr_refusal(entry=mine.encode())
            if self.unit.is_reserved:
                return encode_pr_refusal(reserved=True)
            try:
                ended = await self._apply(proposal)
            except VolumeError as error:
                return self._report_save_failure(error)
        self._pending_aborts = [event for event in (*self._pending_aborts, ended) if not event.is_set()]
        return Frame(FrameType.ANSWER)

    def _report_save_failure(self, error: VolumeError) -> Frame:
        log.error("pair %s: a persistent reservation could not be kept: %s", self._replica.identity.name, error)
        return Frame(FrameType.ANSWER, flags=Answer.MEDIUM_FAILURE)

    async def _handle_abort_wait(self) -> Frame:
        """See :attr:`FrameType.ABORTED`. What an earlier connection brought may still be on its way to the medium."""
        for ended in self._pending_aborts:
            await ended.wait()
        await self._replica.peer_gate.close()
        self._replica.peer_gate.open()
        return Frame(FrameType.ANSWER)

    async def _forward(self, order: PrOutRequest, aborted: Callable[[], bool]) -> bool:
        replica = self._replica
        async with self._forward_slots:
            if aborted():
                return True  # nobody is told
            if not replica.is_connected or replica.peer.pair is None:
                raise PairRefused(Refusal.PEER_UNREACHABLE)
            return decode_pr_outcome(await self._request(FrameType.RESERVE_OUT, order.encode()))

    # ------------------------------------------------------------------------------------- reconnection, new epochs

    def encode_state(self) -> bytes:
        """What PAIR_STATUS says of the table here."""
        return self.record.committed.encode().encode()

    async def adopt(self, told: bytes, epoch: int) -> None:
        """What the other array told, out of the pair's ``epoch``; with ``half.changing`` held. Raises VolumeError.

        The later entry is in force at both, but of an array that an operator left behind nothing counts. Of a vote of
        this array nothing came if it no longer serialises the pair: the other one makes the entries, and has not voted.
        """
        replica, decided = self._replica, self._replica.record.committed
        theirs = _decode_update(told.decode(errors="replace"))
        if (
            epoch != decided.epoch
            or replica.role is PairRole.SMPL
            or decided.superseded == replica.identity.peer_serial
        ):
            return
        mine = self.record.committed
        left_behind = decided.superseded == replica.identity.serial and theirs != mine
        if left_behind or theirs.version > mine.version or not replica.is_leader:
            async with self.unit.lock:
                await self._adopt(theirs if left_behind or theirs.version > mine.version else mine)

    async def _adopt(self, entry: ReservationUpdate) -> None:
        """``entry`` is in force, and no vote of ours is out; whoever lost its registration has lost its commands."""
        old, accepted = self.record.committed.state, self.record.prepared
        if self.record.committed == entry and accepted is None:
            return
        if accepted is not None and accepted.update == entry:
            await self._apply(accepted)
            return
        await self._save(ReservationRecord(entry))
        attentions, lost = infer_unit_attentions(old, entry.state)
        self._establish_attentions(attentions)
        self._abort(lost, None)

    def on_epoch_applied(self) -> None:
        """An epoch was entered. Without a pair there is no table any more, on the medium neither."""
        if self._replica.role is not PairRole.SMPL or self.record == ReservationRecord():
            return
        state = self.record.committed.state
        using = {*state.registrations, *([] if state.scsi2_holder is None else [state.scsi2_holder])}
        self.record = ReservationRecord()
        self._update_unit()
        self._establish_attentions((nexus, AscAscq.RESERVATIONS_PREEMPTED) for nexus in using)

    # ---------------------------------------------------------------------------------------------------- in force

    async def _apply(self, proposal: ReservationProposal) -> Event:
        """The entry is decided: durable first, then in force, then told. Set when aborted commands have ended."""
        effects = proposal.effects
        await self._save(ReservationRecord(proposal.update))
        self._establish_attentions(effects.attentions)
        return self._abort(effects.aborts, effects)

    async def _save(self, record: ReservationRecord) -> None:
        before = self.record.committed
        if self._replica.saving.is_retired:
            raise MediumFailure("a reload has changed the pair")
        await self._store.save_pair_reservation(self._replica.identity.name, record)
        self.record = record
        self._update_unit()
        if record.committed is not before:
            registered = before.state.registrations or record.committed.state.registrations
            log.log(
                logging.INFO if registered else logging.DEBUG,  # cluster software repeats RESERVE every few seconds
                "pair %s: persistent reservations %d.%d: %s",
                self._replica.identity.name,
                *record.committed.version,
                record.committed.state,
            )

    def _update_unit(self) -> None:
        self._replica.reservation_seq = self.record.committed.number
        accepted = self.record.prepared
        doubtful = None if accepted is None else translate_ports(accepted.update.state, self._first_port)
        self.unit.set_state(translate_ports(self.record.committed.state, self._first_port), doubtful)

    def _establish_attentions(self, attentions: Iterable[tuple[ITNexus, AscAscq]]) -> None:
        self.unit.establish_attentions(
            [(translate_nexus(nexus, self._first_port), condition) for nexus, condition in attentions]
        )

    def _abort(self, nexuses: Collection[ITNexus], by: ReservationEffects | None) -> Event:
        """All commands of some nexuses but the one that asked for it; also those that came from the other array."""
        requester, tag = (ITNexus("", bytes(6)), 0) if by is None else (by.requester, by.tag)
        for waiting in self._peer_requests:
            if waiting.requester in nexuses and (waiting.requester, waiting.tag) != (requester, tag):
                waiting.is_aborted = True
        local = frozenset(translate_nexus(nexus, self._first_port) for nexus in nexuses)
        return self.unit.abort(local, translate_nexus(requester, self._first_port), tag)


def _decode_payload(decode: Callable[[str], T], frame: Frame) -> T:
    try:
        return decode(bytes(frame.payload).decode())
    except ValueError as error:
        raise RemoteProtocolError(str(error), 0) from None


def _decode_update(text: str) -> ReservationUpdate:
    try:
        return ReservationUpdate.decode(text)
    except ValueError as error:
        raise RemoteProtocolError(str(error), 0) from None
