"""Replicated persistent reservations of one pair (SPC-4 5.13), changed by two-phase commit. [C]

The leader (the P-VOL's array) turns each PR OUT request into a numbered update; the peer forwards its hosts' requests.
The leader prepares the update durably, the peer commits it, and then the leader commits it.
``storage_model.reservations.replicated`` defines the records.

Invariants:

- Updates and epochs are totally ordered, because both are committed under ``Replica.change_lock``.
- While an update is in doubt, the leader admits only nexuses that both the old and the new state admit.
- After GOOD for PREEMPT AND ABORT, no write of a preempted nexus is still in flight at a connected array (I6).
"""

import logging
from asyncio import Event, Lock, Semaphore
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Protocol

from storage_model.errors import CheckCondition, RemoteProtocolError
from storage_model.formats import encode_json
from storage_model.nexus import ITNexus
from storage_model.pair.record import Owner, PairRefused
from storage_model.pair.states import PairRole, Refusal
from storage_model.protocol.link_frames import Answer, Frame, FrameType, decode_payload
from storage_model.reservations.change_log import describe_update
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
from storage_model.standards.scsi_cdb import PrOutAction
from storage_model.standards.scsi_persistent_reservation import TransportId
from storage_model.standards.scsi_sense import AscAscq
from storage_model.volume import HoldTimedOut, MediumFailure, OutcomeUnknown, VolumeError
from target.replication.control.messages import RefusalDetails, decode_pr_outcome, encode_refusal
from target.replication.data_path.confirmed_reads import check_up_to_date
from target.replication.link.interface import LinkDown
from target.replication.replica import failover_state, local_disk, quorum_state
from target.replication.replica.replica import Replica

log = logging.getLogger("pairvol.pair")

MAX_LEADER_ATTEMPTS = 3
"""Number of attempts to deliver a PR OUT request to the leader, which can move between attempts."""

MAX_FORWARDED_REQUESTS = 16
"""Limit on the PR OUT requests in flight to the peer.

The peer stops reading from the link while too many frames are pending. Without the limit, the requests could block the
vote that one of them is waiting for.
"""

RESERVATION_FRAMES = (FrameType.RESERVE_OUT, FrameType.RESERVATION, FrameType.ABORTED)


class ReservationUnit(Protocol):
    """The local logical unit, which enforces the reservations. Nexuses use this array's port numbers."""

    @property
    def lock(self) -> Lock:
        """The lock around every read-modify-write of the reservation state, including SCSI-2 RESERVE."""
        ...

    @property
    def is_reserved(self) -> bool:
        """True while the LU has a SCSI-2 reservation that is local to this array."""
        ...

    def is_active(self, nexus: ITNexus) -> bool:
        """Return True if ``nexus`` is logged in or has commands in flight."""
        ...

    def permits(self, request: PrOutRequest) -> bool:
        """Return False if a read-only or fenced host must not make the request. Raises CheckCondition."""
        ...

    def is_void(self, state: PersistentReservation, nexus: ITNexus) -> bool:
        """Return True if the reservation must not exclude ``nexus``, because a read-only or fenced host has left it."""
        ...

    def set_state(self, state: PersistentReservation, in_doubt: PersistentReservation | None) -> None:
        """Set the reservation state against which the LU checks commands.

        ``in_doubt`` is the state of an update whose outcome is unknown, if any. A command must then pass both states.
        """
        ...

    def establish_attentions(self, attentions: Iterable[tuple[ITNexus, AscAscq]]) -> None:
        """Establish a unit attention for each nexus."""
        ...

    def abort(self, preempted: Collection[ITNexus], requester: ITNexus, tag: int) -> Event:
        """Abort the commands of ``preempted``, except task ``tag`` of ``requester``.

        Returns an event that is set when they have ended.
        """
        ...


class ReservationRecordStore(Protocol):
    """Durable storage of reservation records. A pair's record is dropped when the pair becomes SMPL."""

    async def save_pair_reservation(self, name: str, record: ReservationRecord) -> None:
        """Save the record of pair ``name`` durably. Raises VolumeError, leaving the old record in place."""
        ...


@dataclass(slots=True)
class _PeerRequest:
    """A PR OUT request from the peer that is in flight here; PREEMPT AND ABORT can abort it."""

    requester: ITNexus
    tag: int
    is_aborted: bool = False


class _LinkLost(PairRefused):
    """The link failed before the peer answered a reservation frame."""


class _ReservationConflict(Exception):
    """The peer rejected an update because its LU has a local SCSI-2 reservation."""


class PairReservations:
    """The replicated reservation state of one pair, enforced on ``unit``. In SMPL, ``record`` is discarded."""

    def __init__(
        self, replica: Replica, record: ReservationRecord, store: ReservationRecordStore, unit: ReservationUnit
    ) -> None:
        self._replica = replica
        self.unit = unit
        self.record = record
        self._store = store
        self._first_port = target_port_offset(replica.identity.serial, replica.identity.peer_serial)

        self._peer_requests: list[_PeerRequest] = []
        self._local_requests: dict[tuple[ITNexus, int], Event | None] = {}
        """The PR OUT requests of local hosts, by requester and tag. Once applied, each has the event of its aborts."""
        self._forward_slots = Semaphore(MAX_FORWARDED_REQUESTS)
        self._pending_aborts: list[Event] = []
        self.startup_version = record.updates[0].version
        """The version of the latest reservation update, committed or prepared, when the array started.

        A local SCSI-2 reservation of this or an earlier version is void, because its session ended with the restart.
        """
        if self._replica.role is PairRole.SMPL:
            self.record = ReservationRecord()
        self._update_unit()

    @property
    def is_in_use(self) -> bool:
        """True if the committed or the in-doubt state has a registration or a SCSI-2 reservation."""
        return self.record.is_in_use

    @property
    def may_be_stale(self) -> bool:
        """True at a disconnected S-VOL, because the P-VOL's array may change the reservations alone."""
        return self._replica.role is PairRole.S_VOL and not self._replica.is_connected

    def is_holder_gone(self, update: ReservationUpdate) -> bool:
        """Return True if ``update`` contains a SCSI-2 reservation whose holder's session has ended.

        Such a reservation must be released (SPC-2 5.5.1). A local session has ended if it is inactive or predates the
        array's start. A session at the peer counts as ended while this array is a disconnected P-VOL that accepts
        writes.
        """
        if update.state.scsi2_holder is None:
            return False
        holder = translate_nexus(update.state.scsi2_holder, self._first_port)
        if holder.target_port >= SECOND_ARRAY_PORT_OFFSET:
            return self._can_commit_alone
        return update.version <= self.startup_version or not self.unit.is_active(holder)

    # Commands of local hosts

    async def execute(self, request: PrOutRequest, aborted: Callable[[], bool]) -> bool:
        """Execute a PR OUT request, as the leader or by forwarding. Return True for GOOD, False for a conflict.

        ``aborted`` returns True once the command has been aborted. Raises CheckCondition, PairRefused or VolumeError.
        """
        replica = self._replica
        request = replace(request, port_offset=self._first_port)
        for _ in range(MAX_LEADER_ATTEMPTS):
            if aborted():
                return True  # an aborted command returns no status
            await check_up_to_date(replica)
            if replica.role is PairRole.SMPL:
                raise PairRefused(Refusal.NOT_PAIRED)

            result = self._try_without_vote(request)
            if result is not None:
                return result

            try:
                return await self._submit(request, aborted)
            except PairRefused as refused:
                # Retry if the leader is moving, or if a tiebreak is about to decide which array continues.
                is_partitioned = refused.refusal is Refusal.PEER_UNREACHABLE and replica.group.is_partitioned
                # RESERVE is idempotent, and cluster software stops its node if a renewal fails.
                can_repeat = refused.refusal is Refusal.NO_VOTE and request.service_action is Scsi2Action.RESERVE
                if refused.refusal is not Refusal.BUSY and not (is_partitioned or can_repeat):
                    raise
            except VolumeError as error:
                local_disk.raise_if_failing_over(replica, error)
                raise

            async with replica.change_lock:
                pass  # wait for the swap that is moving the leader
        raise PairRefused(Refusal.BUSY)

    async def _submit(self, request: PrOutRequest, aborted: Callable[[], bool]) -> bool:
        """Lead or forward a PR OUT request once. Raises PairRefused with BUSY if it can be submitted again.

        With automatic failover, a PR OUT that a failure leaves in doubt is held until its outcome is known, because a
        repeated REGISTER or PREEMPT would conflict with its own effect. Raises OutcomeUnknown if that fails.
        """
        replica = self._replica
        key = (request.requester, request.tag)
        leads = replica.is_leader
        version = self.record.committed.version
        self._local_requests[key] = None

        try:
            return await (self._lead(request, aborted) if leads else self._forward(request, aborted))
        except (PairRefused, VolumeError) as error:
            if isinstance(error, PairRefused):
                is_in_doubt = error.refusal is Refusal.NO_VOTE
            else:
                # After a disk error, the request may still commit if it was forwarded, prepared or applied.
                is_in_doubt = not leads or self.record.prepared is not None or self._local_requests.get(key) is not None
            can_hold = replica.has_auto_failover and not isinstance(request.service_action, Scsi2Action)
            if not (is_in_doubt and can_hold):
                raise

            # After one hold has timed out, a second would outlast the host's timeout.
            was_applied = None if isinstance(error, HoldTimedOut) else await self._wait_for_outcome(request, version)
            if was_applied is None:
                raise OutcomeUnknown("replication failed during a PERSISTENT RESERVE OUT") from None
            if not was_applied:
                raise PairRefused(Refusal.BUSY) from None
            return True
        finally:
            self._local_requests.pop(key, None)

    async def _wait_for_outcome(self, request: PrOutRequest, version_before: tuple[int, int]) -> bool | None:
        """Return whether the in-doubt ``request`` was applied, or None if that stays unknown."""
        with suppress(CheckCondition, PairRefused, VolumeError):
            if await self._has_taken_effect(request):
                return True
            # Only the leader can be sure that it was not applied, and only if nothing has committed since.
            if self._replica.is_leader and self.record.committed.version == version_before:
                return False
        return None

    async def _has_taken_effect(self, request: PrOutRequest) -> bool:
        """Wait until no update is in doubt. Return True if ``request`` is then known to be complete at both arrays."""
        await self.wait_until_current()
        aborts_done = self._local_requests.get((request.requester, request.tag))
        if aborts_done is None:
            return False
        if request.service_action is PrOutAction.PREEMPT_AND_ABORT:
            if not self._replica.is_leader:
                return False  # only the leader learns when the preempted commands have ended at both arrays
            await aborts_done.wait()
            await self._wait_for_peer_aborts()
        return True

    def _try_without_vote(self, request: PrOutRequest) -> bool | None:
        """Answer a PR OUT request without contacting the peer, if it would not change the reservation state.

        Return False for RESERVATION CONFLICT, True for GOOD, and None if the request needs a commit. This is safe
        because a connected peer cannot change the state without this array's vote.
        """
        if self.unit.is_reserved:
            return False
        if self.record.prepared is not None or self.may_be_stale:
            return None
        change = self._evaluate(request)
        if change is None:
            return False
        return True if change.state is self.record.committed.state else None

    def _evaluate(self, request: PrOutRequest) -> ReservationChange | None:
        """Return the change that a PR OUT request would make to the committed reservation state, without applying it.

        Return None for RESERVATION CONFLICT.
        """
        committed = self.record.committed
        action = request.service_action
        if committed.state.scsi2_holder is not None and not isinstance(action, Scsi2Action):
            return None  # PR OUT conflicts with a SCSI-2 reservation even for its holder (SPC-2 5.5.1)
        if action is Scsi2Action.END and request.tag != committed.number:
            return ReservationChange(committed.state)
        if not self.unit.permits(request):
            return None  # another host has won since the request arrived, or the peer is of the previous release
        return request.parse_action(self._registered_isids, self._is_void)[0](committed.state)

    def _is_void(self, state: PersistentReservation, nexus: ITNexus) -> bool:
        return self.unit.is_void(translate_ports(state, self._first_port), translate_nexus(nexus, self._first_port))

    async def wait_until_current(self) -> None:
        """Wait until the local reservation state is current and no change of it is in doubt.

        Raises PairRefused if a change stays in doubt, or if the peer may have a newer state.
        """
        await check_up_to_date(self._replica)
        if self.record.prepared is None:
            return
        async with self._replica.change_lock:
            await self.resolve_in_doubt()

    def _registered_isids(self, name: TransportId) -> list[bytes]:
        """Return the registered ISIDs of an initiator, to resolve a TransportID that has no ISID.

        Sessions cannot be used for this, because one array does not see all of a host's sessions.
        """
        registered = self.record.committed.state.registrations
        return sorted({nexus.isid for nexus in registered if nexus.initiator_name == name.initiator_name})

    # The leader's side

    async def _lead(self, request: PrOutRequest, aborted: Callable[[], bool]) -> bool:
        """Commit a PR OUT request as the pair's leader, one at a time. Return True for GOOD, False for a conflict."""
        replica = self._replica
        unit = self.unit
        link_loss = None
        async with replica.change_lock:
            if not replica.is_leader or replica.role is PairRole.SMPL:
                raise PairRefused(Refusal.BUSY)
            # Of the pair changes in doubt, only a change of the quorum disk's owner blocks reservation updates.
            if replica.record.is_owner_in_doubt:
                raise PairRefused(Refusal.IN_DOUBT)

            # A disconnected pair is about to be suspended. Do that now, so that the update can commit without the peer.
            if replica.is_mirror_source and not replica.is_connected:
                await replica.group.suspend(replica, f"{replica.sites.peer} is unreachable")
            await self.resolve_in_doubt()
            if aborted():
                # BUSY lets the peer retry a forwarded request that arrived only after the PREEMPT AND ABORT.
                raise PairRefused(Refusal.BUSY)

            async with unit.lock:
                if unit.is_reserved or replica.record.committed.owner is not None:
                    return False  # a local SCSI-2 reservation, or a quorum owner (SPC-2 5.5.1)
                proposal = self._make_proposal(request)
                if proposal is None:
                    return False
                if proposal.update is self.record.committed:
                    return True  # the request changes nothing

                try:
                    aborts_done = await self._commit(proposal)
                except _ReservationConflict:
                    return False
                except _LinkLost as error:
                    if request.port_offset != self._first_port:
                        raise  # the requester is at the peer, and cannot get a result
                    link_loss = error

        # Wait for the tiebreak only after the locks have been released.
        if link_loss is not None:
            aborts_done = await self._commit_after_link_loss(proposal, link_loss)

        # PREEMPT AND ABORT returns GOOD only after the preempted commands have ended at both arrays (I6).
        if proposal.effects.aborts:
            await aborts_done.wait()
            await self._wait_for_peer_aborts()
        return True

    def _make_proposal(self, request: PrOutRequest) -> ReservationProposal | None:
        """Build the reservation update that a PR OUT request leads to. Return None for RESERVATION CONFLICT.

        If the request changes nothing, the returned proposal contains the update that is already committed.
        """
        committed = self.record.committed
        change = self._evaluate(request)
        if change is None:
            return None

        aborts = change.preempted if request.service_action is PrOutAction.PREEMPT_AND_ABORT else frozenset()
        effects = ReservationEffects(request.requester, request.tag, change.attentions, aborts)
        if change.state is committed.state:
            return ReservationProposal(committed, committed.version, effects)
        update = ReservationUpdate(self._replica.record.committed.epoch, committed.number + 1, change.state)
        return ReservationProposal(update, committed.version, effects)

    @property
    def _can_commit_alone(self) -> bool:
        """True at a disconnected P-VOL that still accepts writes.

        A cluster must be able to fence the lost site, so that array commits updates without the peer. The S-VOL's array
        changes nothing while disconnected, and adopts the state when it reconnects.
        """
        return not self._replica.is_connected and failover_state.accepts_unmirrored_writes(self._replica)

    async def _commit(self, proposal: ReservationProposal) -> Event:
        """Commit a reservation update at both arrays, or only locally if this P-VOL is running without the peer.

        Return an event that is set when the local commands that the update aborts have ended. The caller holds
        ``change_lock`` and the LU's reservation lock. Raises PairRefused, VolumeError or _ReservationConflict.
        """
        replica = self._replica
        if self._can_commit_alone:
            return await self._apply(proposal)
        if not replica.is_connected or replica.peer.pair is None:
            raise PairRefused(Refusal.PEER_UNREACHABLE)
        await self._save(replace(self.record, prepared=proposal))
        return await self._propose(proposal)

    async def _commit_after_link_loss(self, proposal: ReservationProposal, error: _LinkLost) -> Event:
        """Finish an update whose vote was lost with the link, if this array continues to accept writes.

        A write in the same situation succeeds too. Return as :meth:`_commit` does, or raise ``error``.
        """
        await self._wait_out_link_loss()
        async with self._replica.change_lock:
            with suppress(PairRefused):
                await self.resolve_in_doubt()
        if self.record.committed != proposal.update:
            raise error
        return self._abort(proposal.effects.aborts, proposal.effects)

    async def _wait_out_link_loss(self) -> None:
        """Wait until the pair is suspended or its tiebreak is decided. Raises InTransition on a timeout."""
        if not self._replica.is_connected:
            await self._replica.group.handle_link_loss(self._replica, f"{self._replica.sites.peer} is unreachable")
        await self._replica.group.wait_for_tiebreak()

    async def resolve_in_doubt(self) -> None:
        """Commit or abort the reservation update that was prepared but whose outcome is unknown, if there is one.

        The caller holds ``change_lock``. Raises PairRefused if the update stays in doubt.
        """
        proposal = self.record.prepared
        replica = self._replica
        if proposal is None:
            return
        if not replica.is_leader or not (replica.is_connected or self._can_commit_alone):
            raise PairRefused(Refusal.IN_DOUBT)

        async with self.unit.lock:
            try:
                await (self._apply(proposal) if self._can_commit_alone else self._propose(proposal))
            except _ReservationConflict:
                return  # resolved: the update was aborted
            except VolumeError:
                raise PairRefused(Refusal.IN_DOUBT) from None

    async def _propose(self, proposal: ReservationProposal) -> Event:
        """Send a durably prepared reservation update to the peer, and apply it locally if the peer commits it.

        Only an explicit refusal aborts the update; after a link loss or a failed save it stays in doubt.
        """
        reply = await self._request(FrameType.RESERVATION, proposal.encode())
        if reply.flags == Answer.DONE:
            return await self._apply(proposal)
        if reply.flags != Answer.REFUSED:
            raise PairRefused(Refusal.NO_VOTE, f"{self._replica.sites.peer} could not save the reservation update")

        # Drop the refused update, and catch up if the peer has a later one.
        details = RefusalDetails.decode(reply.payload)
        latest_update = self.record.committed
        if details.update is not None:
            latest_update = max(latest_update, details.update, key=lambda update: update.version)
        await self._adopt(latest_update)
        if details.is_conflict:
            raise _ReservationConflict
        raise PairRefused(Refusal.BUSY)

    async def _wait_for_peer_aborts(self) -> None:
        """Wait until the preempted commands have ended at the peer too, as PREEMPT AND ABORT requires (I6)."""
        if self._can_commit_alone:
            return
        try:
            await self._request(FrameType.ABORTED)
        except _LinkLost:
            await self._wait_out_link_loss()
            if not self._can_commit_alone:
                raise

    async def _request(self, kind: FrameType, payload: str = "") -> Frame:
        replica = self._replica
        if replica.peer.pair is None:
            raise _LinkLost(Refusal.NO_VOTE, "the replication link went down")
        frame = Frame(kind, replica.peer.pair.ldev, epoch=replica.record.committed.epoch, payload=payload.encode())
        try:
            return await replica.link.request(frame)
        except LinkDown as error:
            raise _LinkLost(Refusal.NO_VOTE, str(error)) from None

    # Frames from the peer, and forwarding

    async def receive(self, frame: Frame) -> Frame:
        """Handle a reservation frame from the peer, and return the reply. Raises RemoteProtocolError.

        The frame is a forwarded PR OUT request, a proposed update, or a request to wait for aborted commands.
        """
        if frame.type is FrameType.RESERVE_OUT:
            return await self._handle_request(frame)
        if frame.type is FrameType.RESERVATION:
            return await self._handle_proposal(frame)
        return await self._handle_abort_wait()

    async def _handle_request(self, frame: Frame) -> Frame:
        """Execute a PR OUT request that the peer has forwarded. Raises RemoteProtocolError."""
        request = decode_payload(PrOutRequest, frame.payload, "the peer's reservation request")
        if request.port_offset == self._first_port:
            raise RemoteProtocolError("forwarded PR OUT request names an I_T nexus of the receiving array", 0)

        waiting = _PeerRequest(request.requester, request.tag)
        self._peer_requests.append(waiting)  # the peer sends at most MAX_FORWARDED_REQUESTS
        try:
            good = await self._lead(request, lambda: waiting.is_aborted)
            return Frame(FrameType.ANSWER) if good else RefusalDetails(is_conflict=True).to_frame()
        except (CheckCondition, PairRefused) as error:
            return encode_refusal(error)
        except VolumeError as error:
            return self._report_save_failure(error)
        finally:
            self._peer_requests = [each for each in self._peer_requests if each is not waiting]

    async def _handle_proposal(self, frame: Frame) -> Frame:
        """Commit or refuse a reservation update that the peer proposes, and return the reply frame.

        A DONE reply means that the update is durable and enforced at this array. Raises RemoteProtocolError.
        """
        replica = self._replica
        proposal = decode_payload(ReservationProposal, frame.payload, "the peer's reservation proposal")
        async with replica.change_lock, self.unit.lock:
            local_update = self.record.committed
            if proposal.update == local_update:
                return Frame(FrameType.ANSWER)  # a retry after a lost reply

            is_follower = not replica.is_leader and replica.role is not PairRole.SMPL
            is_same_epoch = frame.epoch == replica.record.committed.epoch
            is_next_update = proposal.previous_version == local_update.version
            if not (is_follower and is_same_epoch and is_next_update) or self.is_holder_gone(proposal.update):
                return RefusalDetails(update=local_update).to_frame()
            if self.unit.is_reserved:
                return RefusalDetails(is_conflict=True).to_frame()

            try:
                aborts_done = await self._apply(proposal)
            except VolumeError as error:
                return self._report_save_failure(error)

        # The leader waits for the aborted commands with a separate request, outside the locks.
        self._pending_aborts = [event for event in (*self._pending_aborts, aborts_done) if not event.is_set()]
        return Frame(FrameType.ANSWER)

    def _report_save_failure(self, error: VolumeError) -> Frame:
        log.error(
            "pair %s: cannot save a reservation update: %s; %s's request fails",
            self._replica.identity.name,
            error,
            self._replica.sites.peer,
        )
        return Frame(FrameType.ANSWER, flags=Answer.MEDIUM_FAILURE)

    async def _handle_abort_wait(self) -> Frame:
        """For a PREEMPT AND ABORT that the peer commits, reply once the preempted commands have ended at this array.

        Replicated writes need no wait here, because the leader has waited for their acknowledgement. If one timed out
        on a stalled disk instead, the S-VOL is suspended, and is resynced only after that write has ended.
        """
        for aborts_done in self._pending_aborts:
            await aborts_done.wait()
        return Frame(FrameType.ANSWER)

    async def _forward(self, request: PrOutRequest, aborted: Callable[[], bool]) -> bool:
        replica = self._replica
        async with self._forward_slots:
            if aborted():
                return True  # an aborted command returns no status
            if not replica.is_connected or replica.peer.pair is None:
                raise PairRefused(Refusal.PEER_UNREACHABLE)
            return decode_pr_outcome(await self._request(FrameType.RESERVE_OUT, request.encode()))

    # Reconnection and epoch changes

    def encode_state(self) -> bytes:
        """Encode the committed reservation state, for the pair status that is sent to the peer."""
        return encode_json(self.record.committed)

    async def adopt(self, encoded: bytes, epoch: int) -> None:
        """Merge the reservation state that the peer has reported in its pair status (``encoded``).

        It is ignored unless ``epoch``, the peer's epoch number, equals the local one. The later version wins, except
        after a takeover, when the state of the array that took over always wins. If this array is no longer the leader,
        its prepared update is aborted. The caller holds ``change_lock``. Raises VolumeError.
        """
        replica = self._replica
        committed = self._replica.record.committed
        peer_update = decode_payload(ReservationUpdate, encoded, "the peer's reservation update")
        has_taken_over = committed.superseded == replica.identity.peer_serial
        if epoch != committed.epoch or replica.role is PairRole.SMPL or has_taken_over:
            return

        local_update = self.record.committed
        is_superseded = committed.superseded == replica.identity.serial and peer_update != local_update
        peer_wins = is_superseded or peer_update.version > local_update.version
        if peer_wins or not replica.is_leader:
            async with self.unit.lock:
                await self._adopt(peer_update if peer_wins else local_update)

    async def _adopt(self, update: ReservationUpdate) -> None:
        """Save ``update`` as the committed reservation state, and drop any prepared update.

        If this array had prepared ``update``, its recorded side effects are applied. Otherwise they are inferred:
        nexuses that have lost their registration get a unit attention, and their commands are aborted.
        """
        old = self.record.committed.state
        prepared = self.record.prepared
        if self.record.committed == update and prepared is None:
            return
        if prepared is not None and prepared.update == update:
            await self._apply(prepared)
            return

        await self._save(ReservationRecord(update))
        attentions, lost = infer_unit_attentions(old, update.state)
        self._establish_attentions(attentions)
        self._abort(lost, None)

    def on_epoch_applied(self) -> None:
        """Clear the reservations if the pair was deleted. Their nexuses get RESERVATIONS PREEMPTED (6/2A/03)."""
        if self._replica.role is not PairRole.SMPL or self.record == ReservationRecord():
            return
        state = self.record.committed.state
        using = {*state.registrations, *([] if state.scsi2_holder is None else [state.scsi2_holder])}
        self.record = ReservationRecord()
        self._update_unit()
        self._establish_attentions((nexus, AscAscq.RESERVATIONS_PREEMPTED) for nexus in using)

    # Applying updates

    async def _apply(self, proposal: ReservationProposal) -> Event:
        """Save a committed reservation update, enforce it, raise its unit attentions and abort the preempted commands.

        Return an event that is set when those commands have ended.
        """
        effects = proposal.effects
        await self._save(ReservationRecord(proposal.update), effects.requester)
        self._establish_attentions(effects.attentions)
        aborts_done = self._abort(effects.aborts, effects)
        if (effects.requester, effects.tag) in self._local_requests:
            self._local_requests[effects.requester, effects.tag] = aborts_done
        return aborts_done

    async def _save(self, record: ReservationRecord, requester: ITNexus | None = None) -> None:
        """Persist ``record``, and then enforce it at the logical unit. Raises VolumeError.

        ``requester`` has sent the command that led to the committed update, if that is known.
        """
        before = self.record.committed
        if self._replica.saving.is_retired:
            raise MediumFailure("reservations not saved: a configuration reload has changed the pair")

        await self._store.save_pair_reservation(self._replica.identity.name, record)
        self.record = record
        self._update_unit()

        if record.committed is not before:
            registered = before.state.registrations or record.committed.state.registrations
            name = self._replica.identity.name
            text, marks = describe_update("pair", name, before.state, record.committed.state, requester)
            log.log(
                logging.INFO if registered else logging.DEBUG,  # cluster software repeats RESERVE every few seconds
                "pair %s: reservation update %d.%d: %s",
                name,
                *record.committed.version,
                text,
                extra=marks,
            )

    def _update_unit(self) -> None:
        self._replica.reservation_seq = self.record.committed.number
        quorum_state.set_reserve_holder(self._replica, self._find_reserve_holder())
        prepared = self.record.prepared
        in_doubt = None if prepared is None else translate_ports(prepared.update.state, self._first_port)
        self.unit.set_state(translate_ports(self.record.committed.state, self._first_port), in_doubt)

    def _find_reserve_holder(self) -> Owner | None:
        """Return the holder of the committed SCSI-2 reservation, with the port number that it has at its own array."""
        holder = self.record.committed.state.scsi2_holder
        identity = self._replica.identity
        if holder is None:
            return None
        offset = holder.target_port & SECOND_ARRAY_PORT_OFFSET
        serial = identity.serial if offset == self._first_port else identity.peer_serial
        return Owner(serial, translate_nexus(holder, offset))

    def _establish_attentions(self, attentions: Iterable[tuple[ITNexus, AscAscq]]) -> None:
        self.unit.establish_attentions(
            [(translate_nexus(nexus, self._first_port), condition) for nexus, condition in attentions]
        )

    def _abort(self, nexuses: Collection[ITNexus], by: ReservationEffects | None) -> Event:
        """Abort the commands and forwarded PR OUT requests of ``nexuses``, except the command that caused the abort."""
        requester, tag = (ITNexus("", bytes(6)), 0) if by is None else (by.requester, by.tag)
        for waiting in self._peer_requests:
            if waiting.requester in nexuses and (waiting.requester, waiting.tag) != (requester, tag):
                waiting.is_aborted = True
        local = frozenset(translate_nexus(nexus, self._first_port) for nexus in nexuses)
        return self.unit.abort(local, translate_nexus(requester, self._first_port), tag)
