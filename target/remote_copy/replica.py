"""The local half of one pair: what is durably known of it, and what follows for host I/O. [C]

Everything that handles a pair at this array shares this object: the control plane (``pair_control``) changes it, the
data path (``p_vol``, ``s_vol``, ``copy_task``) obeys it.
"""

import logging
from asyncio import Lock, Task
from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from typing import Protocol

from storage_model.nexus import ITNexus
from storage_model.pair.agreement import RecordsByPair, leader_serial
from storage_model.pair.record import (
    MIRRORED_STATES,
    PairEpoch,
    PairRecord,
    next_unused_epoch,
    transition_in_epoch,
    with_disk_failed,
    without_disk_failed,
)
from storage_model.pair.states import FenceLevel, PairRole, PairState, Side
from storage_model.pair.tiebreak import is_failover_ready, registers_to_win
from storage_model.protocol.hello_frames import AdvertisedPair
from storage_model.protocol.link_frames import Answer, Frame, FrameType
from storage_model.volume import Buffer, CachedVolume, InTransition, Volume, VolumeError
from target.link.heartbeat import Heartbeat
from target.link.interface import LinkDown, ReplicationLink
from target.remote_copy.dirty_regions import DirtyRegions
from target.remote_copy.disk_watchdog import DiskWatchdog
from target.remote_copy.owner_nexus import OwnerNexus
from target.remote_copy.throttle import CopyProgress, Throttle, VerifyProgress
from target.remote_copy.write_gate import WriteGate
from target.scsi.unit.block_range_lock import BlockRangeLock

log = logging.getLogger("pairvol.pair")

MAX_WITHDRAWN_CLAIMS = 256
"""Nexuses whose last claim was withdrawn; the oldest is forgotten first."""


@dataclass(frozen=True, slots=True)
class PairIdentity:
    """What the configuration says of a pair and its local half; ``ldev`` is the local volume's number.

    ``medium`` is the identity of the local volume by itself. ``stretched``: hosts at both arrays write it.
    ``leased``: and read it without asking the other one.
    """

    name: str
    group: str
    volume_name: str
    serial: str
    peer_serial: str
    ldev: int
    is_quorum: bool
    fence: FenceLevel
    volume_id: str = ""
    is_stretched: bool = False
    uses_leases: bool = False


class ConsistencyGroup(Protocol):
    """The local halves of a consistency group, this one among them: see ``halves.ReplicaGroup``."""

    def add(self, replica: "Replica") -> None:
        """From now on it is one of them."""
        ...

    async def save(
        self, change: Callable[[RecordsByPair], RecordsByPair], pairs: Collection[str], *, must_be_durable: bool = True
    ) -> RecordsByPair:
        """Save the records that ``change`` gives for these pairs, in one transaction; returns what was saved."""
        ...

    async def suspend(self, faulty: "Replica", reason: str) -> None:
        """See :meth:`Replica.suspend`."""
        ...

    @property
    def is_partitioned(self) -> bool:
        """True while it is being found out who goes on."""
        ...

    @property
    def has_disk_fault(self) -> bool:
        """True if that is so of one of them."""
        ...

    @property
    def is_yielding(self) -> bool:
        """See :attr:`Replica.is_yielding`."""
        ...

    async def handle_link_loss(self, replica: "Replica", reason: str) -> None:
        """See :meth:`Replica.part`."""
        ...

    async def wait_for_tiebreak(self, *, inside: bool = False) -> None:
        """Returns when it is known who goes on, as a rule at once; raises InTransition when that takes too long.

        ``inside`` the gate also when the arrays have to meet first: that change waits for the gate.
        """
        ...


class Replica:
    """State by attribute; who may change what is said at each.

    Until the other array has been heard, a vote in doubt, or a swap that was asked for, forbids some things:

    ======================  ================================================  ======================================
    what                    true while                                        what it keeps from happening
    ======================  ================================================  ======================================
    ``in_doubt``            a vote of this half is out                        another change of the pair
    ``is_owner_in_doubt``      that vote moves the ownership or the P-VOL        writes, but to an opened S-VOL that is
                                                                              no quorum volume
    ``is_source_in_doubt``       it names the S-VOL's data good                    writes at the P-VOL, whose data would go
    ``is_role_in_doubt``       it moves the P-VOL                                reads at the P-VOL, which might be stale
    ``swap_in_doubt``       this half, the S-VOL's, has asked for a swap      writes to an S-VOL that a split opened
                            out of the present epoch, and got no answer
    ======================  ================================================  ======================================
    """

    heartbeat: Heartbeat | None = None
    """Tell how old what the other array forwards is; set where the pair is stretched."""
    reservation_seq = 0
    """The number of the table of reservations that is in force here: the other array of a stretched pair may lag."""
    published_epoch = 0
    """The last epoch that an operator has forced here, and the witness knows of."""

    def __init__(
        self,
        identity: PairIdentity,
        volume: Volume,
        record: PairRecord,
        marks: DirtyRegions,
        together: ConsistencyGroup,
        link: ReplicationLink,
        changed: Callable[["Replica"], None] = lambda replica: None,
    ) -> None:
        self.identity = identity
        self.volume = volume
        self.watched_disk = DiskWatchdog(
            identity.name, volume, lambda: self.is_failover_ready, self.handle_disk_error, watched=identity.is_stretched
        )
        """The same, for what hosts wait for: they must not where the disk hangs."""
        self.dirty = marks
        self.link = link
        self.owner = OwnerNexus(identity.name)
        self.has_disk_fault = (
            False  # True at a P-VOL whose volume failed while it was shared, until the pair has recovered
        )
        self.group = together
        self._cached_volume = volume if isinstance(volume, CachedVolume) else None
        self.set_record(record)
        self.pending_epoch: PairEpoch | None = None
        """What is being made durable at this moment, as a vote or as a decision."""
        self.host_gate = WriteGate()
        """Passed by what hosts and the copy task do here."""
        self.peer_gate = WriteGate()
        """Passed by what the other array sends; its connection may be gone while a write of it is still under way."""
        self.range_lock = BlockRangeLock()
        self.change_lock = Lock()  # held by whoever changes the pair: one change at a time
        self.copy_task: Task[None] | None = None
        self.throttle = Throttle()
        """How fast copies go; the array may share one between pairs."""
        self.copy_progress: CopyProgress | None = None  # counts the copy under way, or the last one
        self.grace_seconds = 0.0
        """For so many seconds after a loss of the link hosts retry what the fence level stops; then it is an error."""
        self.link_lost_at = float("-inf")  # when a loss of the link stopped mirroring last, by the clock of ``pace``
        self.verify_progress: VerifyProgress | None = None  # counts the comparison under way, or the last one
        self.peer_pair: AdvertisedPair | None = None
        """What the other array says of its half; None while the link is down or the peer has no such pair."""
        self.is_peer_suspended = False
        """True when the other array is known to show the pair as suspended (fence level *status* asks for it)."""
        self.saw_split_brain = False
        """What the other array says of its outdated half, or its decided epoch, cannot be reconciled with this half."""
        self.diverged_epoch = 0
        """The number of such an epoch: what this array decides alone to end it must count at both."""
        self.pending_requests = 0
        """Requests to swap that the other array has yet to answer: ``record.swap_in_doubt`` holds at least as long."""
        self.withdrawn_claims = dict.fromkeys(record.withdrawn)
        """Nexuses that must not own the pair, even if a claim of theirs is yet decided: durable with the next save."""
        self.saved_record: PairRecord | None = record
        """What the last save has, which may be under way, or go on though it was given up; None: it failed."""
        self.is_retired = (
            False  # True once a reload has put another half in its place: nothing of this one is kept then
        )
        self.is_busy: Callable[[], bool] = lambda: False
        """True while SANITIZE or FORMAT UNIT has the volume, or has failed there, and while nobody knows whether this
        half has lost what was written before a crash of the array: nothing may be mirrored then."""
        self.send_status: Callable[[], None] = lambda: None
        """Tells the other array, if it is there, what is known of the pair by now."""
        self.has_peer_paths: Callable[[], bool] = lambda: False
        """True where REPORT TARGET PORT GROUPS tells hosts of paths to the other array."""
        self.on_access_changed: Callable[[], None] = lambda: None
        """Called when the ports of this array lead to the volume in another state than before."""
        self.on_wwid_changed: Callable[[], None] = lambda: None
        """Called when this half is another disk to its hosts than before: see :attr:`disk`."""
        self.save_lock = Lock()  # held while the record is being made durable
        self.is_repaired = False
        """True when all that the disk had lost since the start has been written anew by hosts, and flushed."""
        self._tracks_lost_writes = False
        """True while the volume knows all that this half has lost, and so can tell when it is good again."""
        self._on_changed = changed
        together.add(self)

    @property
    def is_connected(self) -> bool:
        """True if the other half can be reached."""
        return self.peer_pair is not None and self.link.is_up

    @property
    def is_standalone(self) -> bool:
        """True at the half of a stretched pair that has gone on: nobody else's vote is needed."""
        gone_on = self.role is PairRole.P_VOL and self.state is PairState.PSUE and not self.is_fenced
        return self.identity.is_stretched and gone_on and not self.is_connected and not self.group.is_partitioned

    @property
    def is_yielding(self) -> bool:
        """True at the P-VOL of a stretched pair whose disk fails, while the S-VOL has all that is acknowledged.

        That is about to take its place: nothing may be acknowledged here alone, nor shown. One of a group takes the
        others along.
        """
        return self.group.is_yielding

    @property
    def is_in_doubt(self) -> bool:
        """True while a vote is out whose epoch is not known to be decided."""
        return self.record.prepared is not None

    @property
    def has_nothing_prepared(self) -> bool:
        """False from before this half's vote until it is decided."""
        return self.pending_epoch is None and not self.is_in_doubt

    @property
    def volume_ids(self) -> dict[str, str]:
        """The identities of both halves' volumes, by the arrays' serial numbers."""
        identity, peer = self.identity, self.peer_pair
        return {identity.serial: identity.volume_id, identity.peer_serial: "" if peer is None else peer.volume_id}

    @property
    def next_standalone_epoch(self) -> int:
        """An epoch that this array makes alone has this number: above what it knows, or was told of in vain."""
        return max(next_unused_epoch(self.record), self.diverged_epoch + 1)

    def set_record(self, record: PairRecord) -> None:
        """``record`` holds from now on. What commands ask of it is found out here, once, and not for each of them."""
        self.record = record
        state = self.state = record.state
        self.role = record.committed.role_at(self.identity.serial)
        """Which half is ours."""
        self.is_leader = (
            leader_serial(record.committed, (self.identity.serial, self.identity.peer_serial)) == self.identity.serial
        )
        """True if this array serialises the pair's requests."""
        self.wwid = record.committed.wwid_at(self.identity.serial, self.identity.volume_id)
        """The identity by which hosts know this half."""
        p_vol, mirrored = self.role is PairRole.P_VOL, state in MIRRORED_STATES
        behind = p_vol and record.committed.source is Side.S_VOL and not record.was_in_sync
        self.is_fetching = behind and state in (PairState.COPY, PairState.PSUE)
        """True at a P-VOL that still lacks regions which the S-VOL has (after a swap)."""
        self.is_stretched_fetch = self.is_fetching and self.identity.is_stretched
        """True where hosts may not see what only this half has yet, either: the S-VOL's data would take its place."""
        self.is_stable = record.prepared is None and not self.is_fetching
        """True if no vote is in doubt, and no region has to be fetched before it can be read."""
        self.is_failover_ready = is_failover_ready(record)
        """True while this half, if it is in PAIR, must not go on alone without the arbiter's word."""
        s_vol = self.role is PairRole.S_VOL
        self.has_disk_fault = self.has_disk_fault and p_vol and state is not PairState.COPY
        self.is_stretched_s_vol = self.identity.is_stretched and s_vol
        """True at an S-VOL whose hosts read and write the pair, and not this half."""
        self.is_active_active = self.identity.is_stretched and state is PairState.PAIR
        """True while hosts at both arrays are shown only what both have."""
        self.wins_by_default = (
            p_vol and not self.is_role_in_doubt and registers_to_win(record, self.identity.serial) == ()
        )
        """True at a half that needs nobody's word that it still counts."""
        self.can_read_locally = self.is_stable and not (
            self.is_active_active or self.is_stretched_s_vol or self.group.has_disk_fault
        )
        """True where what the medium has is what hosts may read."""
        self.is_fenced = p_vol and state is PairState.PSUE and not record.committed.superseded
        self.is_fenced = self.is_fenced and record.is_stale(self.identity.serial)
        """True at a P-VOL in whose place the other half has gone on."""
        self.is_rolled_back = self.identity.serial in record.rolled_back
        """True at a half that has an earlier state again: hosts would read, and build on, what is over."""
        by_lease = self.is_failover_ready and self.identity.uses_leases and record.prepared is None
        self.can_read_by_lease = (
            self.is_active_active and (by_lease or self.wins_by_default) and not self.has_lost_writes
        )
        """True where a read may do without the other array's word: while the lease holds, or :attr:`wins_by_default`."""
        self.forwards_writes = self.is_stretched_s_vol and self.is_active_active and self.is_failover_ready
        """True at an S-VOL whose hosts' writes the P-VOL's array makes first."""
        refuses = self.is_rolled_back or self.is_fenced or self.identity.is_quorum
        self.allows_all_access = not (refuses or (s_vol and not self.forwards_writes))
        """True where ``host_access`` need not be asked before a command touches the medium."""
        self.is_mirror_source = p_vol and mirrored
        """True at a P-VOL whose writes go to both halves."""
        self.is_mirror_target = self.role is PairRole.S_VOL and mirrored
        """True at an S-VOL that takes what the other array writes."""
        owner = record.committed.owner
        self.owner.set_owner(owner.nexus if owner is not None and owner.serial == self.identity.serial else None)

    @property
    def is_split_brain(self) -> bool:
        """True while the halves cannot be reconciled, as far as this array knows."""
        return self.saw_split_brain and (bool(self.record.committed.superseded) or not self.is_connected)

    @property
    def has_unsynced_data(self) -> bool:
        """True if this half may have what the other one lacks.

        After a split out of COPY that is also what was copied or mirrored but not flushed at the other array, which may
        have lost its power since; one out of PAIR flushes first.
        """
        marks = self.dirty
        return len(marks) > 0 or (not self.record.was_in_sync and len(marks.bitmap) > 0)

    @property
    def accepts_unmirrored_writes(self) -> bool:
        """True at a P-VOL that takes writes which the S-VOL does not get."""
        if self.role is not PairRole.P_VOL or self.state in MIRRORED_STATES or self.is_fenced:
            return False
        return self.state is PairState.PSUS or self.record.committed.effective_fence is FenceLevel.NEVER

    @property
    def is_in_grace_period(self) -> bool:
        """True for a moment after the loss of the link: it may have been a blink."""
        return self.throttle.clock() - self.link_lost_at < self.grace_seconds

    @property
    def has_unmirrored_writes(self) -> bool:
        """True if this half has acknowledged writes that the other one was not sent.

        What was mirrored is marked as well until both media have it: a crash then leaves marks, and equal copies.
        """
        if (self.state is PairState.PSUE and self.record.was_in_sync) or self.is_failover_ready:
            return self.identity.serial in self.record.ahead
        return self.has_unsynced_data

    @property
    def has_superseded_writes(self) -> bool:
        """True at a half that a forced takeover left behind, if it has data of its own: nothing of it is merged."""
        return self.record.committed.superseded == self.identity.serial and self.has_unmirrored_writes

    @property
    def is_owner_in_doubt(self) -> bool:
        """True while a vote is out that may already have moved the ownership or the roles."""
        accepted, decided = self.record.prepared, self.record.committed
        return accepted is not None and (accepted.owner, accepted.p_serial) != (decided.owner, decided.p_serial)

    @property
    def is_source_in_doubt(self) -> bool:
        """True while a vote is out that puts the S-VOL's data in the place of the P-VOL's."""
        accepted = self.record.prepared
        return accepted is not None and accepted.state is PairState.COPY and accepted.source is Side.S_VOL

    @property
    def is_role_in_doubt(self) -> bool:
        """True while a vote is out that moves the P-VOL, which may have newer data by now."""
        accepted = self.record.prepared
        return accepted is not None and accepted.p_serial not in ("", self.record.committed.p_serial)

    async def save_copy_done(self, epoch: int) -> bool:
        """COPY has become PAIR, unless the pair moved on since ``epoch``; durable on return. True if it is PAIR now."""
        await self._save(lambda record: transition_in_epoch(record, epoch, (PairState.COPY,), PairState.PAIR))
        return self.state is PairState.PAIR and self.record.committed.epoch == epoch

    def clear_swap_doubt(self, record: PairRecord) -> PairRecord:
        """Nothing can come any more of a swap that was asked for, and answered; unless one was asked for meanwhile."""
        return record if self.pending_requests else replace(record, swap_in_doubt=False)

    async def save_rolled_back(self, serials: Collection[str], *, equal: bool | None = None) -> None:
        """These arrays came back with an earlier state: from here on their halves are not believed. Durable on return.

        What the other one may lack by now nobody knows, so that every region counts as different. ``equal`` is in the
        place of what this half remembers.
        """
        if self.role is PairRole.SMPL or not serials:
            return
        before = self.record.rolled_back
        if self.identity.peer_serial in serials and self.identity.peer_serial not in before:
            await self.dirty.reset(marked=True)  # first: a crash must not leave the one without the other
        back = tuple(sorted({*before, *serials}))
        await self._save(
            lambda record: replace(record, rolled_back=back, was_in_sync=record.was_in_sync if equal is None else equal)
        )

    def withdraw_claim(self, nexus: ITNexus) -> None:
        """A request of its that timed out may still be on its way, here or at the other array: until it claims anew."""
        self.withdrawn_claims[nexus] = None
        if len(self.withdrawn_claims) > MAX_WITHDRAWN_CLAIMS:
            del self.withdrawn_claims[next(iter(self.withdrawn_claims))]

    async def save_withdrawn(self, *, must_be_durable: bool = True) -> None:
        """What was withdrawn, or claimed anew, is durable on return."""
        saved = self.saved_record
        if saved is not None and tuple(self.withdrawn_claims) == self.record.withdrawn == saved.withdrawn:
            return  # without a wait for a save of something else
        await self._save(lambda record: record, must_be_durable=must_be_durable)

    async def suspend(self, reason: str) -> None:
        """A fault stops mirroring: COPY or PAIR becomes PSUE (¶31).

        Durable on return, so that a write that only one half has may then be acknowledged. If it cannot be saved it
        holds in memory: after a restart what was mirroring is suspended in any case.

        Needs no lock of the control plane: a change that waits for the writes inside the gate must not wait for their
        fault. In a consistency group it suspends every pair that is mirroring: what is acknowledged from then on is at
        none of the S-VOLs, so that they stay an image of one moment.

        The P-VOL of a pair that has an arbiter is not suspended yet on return: see :meth:`ConsistencyGroup.settled`.
        """
        await self.group.suspend(self, reason)

    async def handle_link_loss(self, reason: str) -> None:
        """The other array is out of reach: mirroring stops, or it is to be found out who goes on."""
        await self.group.handle_link_loss(self, reason)

    def make_frame(
        self, kind: FrameType, offset_bytes: int = 0, length_bytes: int = 0, flags: int = 0, payload: Buffer = b""
    ) -> Frame:
        """A frame of the data path for the other half, in the decided epoch."""
        ldev = self.peer_pair.ldev if self.peer_pair is not None else 0
        return Frame(kind, ldev, 0, self.record.committed.epoch, offset_bytes, length_bytes, flags, payload)

    async def confirm_epoch(self) -> bool:
        """True if the other array says that it mirrors in this epoch, and does not ask who goes on."""
        return await self._request_ack(self.make_frame(FrameType.CONFIRM))

    async def send_suspended(self, flags: int = 0) -> bool:
        """The mirror has stopped, or is about to. True if the S-VOL's array shows PSUE by now."""
        return await self._request_ack(self.make_frame(FrameType.STATE, length_bytes=PairState.PSUE, flags=flags))

    async def _request_ack(self, frame: Frame) -> bool:
        try:
            return self.is_connected and (await self.link.request(frame)).flags == Answer.DONE
        except LinkDown:
            return False

    async def flush(self) -> None:
        """The local volume alone. Raises VolumeError, and then both arrays know of what is lost."""
        try:
            await self.watched_disk.flush()
        except VolumeError as error:
            await self.handle_disk_error(error)
            self.raise_if_failing_over(error)
            raise
        if self._tracks_lost_writes and not self.has_lost_writes:
            self._tracks_lost_writes, self.is_repaired = False, True
            await self.save_repaired(self.identity.serial)
            self.send_status()

    @property
    def has_lost_writes(self) -> bool:
        """True while the local volume may lack what was acknowledged, as its disk could not keep it."""
        return self._cached_volume is not None and self._cached_volume.has_lost_writes

    async def rewrite_if_lost(self, offset_bytes: int, data: Buffer) -> None:
        """This has been read to be copied, and the caller keeps others out.

        After a loss that an operator has accepted, or that only the process before this one was told of, it may be in
        the page cache and taken for written: so it is written anew.
        """
        if self.identity.serial in self.record.disk_failed and not self.has_lost_writes:
            await self.volume.write(offset_bytes, data)

    def clear_lost_writes(self) -> None:
        """The marks have it, or an operator does not want it."""
        self._tracks_lost_writes = False
        if self._cached_volume is not None:
            self._cached_volume.clear_lost_writes()

    async def handle_disk_error(self, error: VolumeError) -> None:
        """The local volume fails: mirroring stops, and if acknowledged writes are lost, this half is not good any more.

        That is saved first: a pair that is suspended by a fault may be taken over by force at either array.
        """
        state, news = self.state, False
        self.has_disk_fault = self.has_disk_fault or (self.is_active_active and self.role is PairRole.P_VOL)
        if self.has_lost_writes and self.is_fetching:
            self.dirty.invalidate_unflushed()  # which the other half still has: it is not read here
        if self.has_lost_writes:
            self.can_read_by_lease = False
            # What a process before this one has lost, and remembered here, the volume does not know.
            self._tracks_lost_writes, self.is_repaired = (
                self._tracks_lost_writes or self.identity.serial not in self.record.disk_failed,
                False,
            )
            news = await self.save_lost_writes((self.identity.serial,))
        await self.suspend(f"the local volume fails: {error}")
        if news or self.state is not state:
            if self.has_lost_writes:
                await self.save_lost_writes((self.identity.serial,))  # COPY may have become PAIR meanwhile
            self.send_status()

    def raise_if_failing_over(self, error: VolumeError) -> None:
        """Raises InTransition where the other array's volume, which has all data, takes the place of this one."""
        if self.has_disk_fault and self.is_connected and (self.is_failover_ready or self.is_yielding):
            raise InTransition(str(error)) from None

    async def save_lost_writes(self, serials: Collection[str]) -> bool:
        """The disks of these arrays could not keep acknowledged writes; True if that is news. If it cannot be saved it
        holds in memory."""
        news: list[str] = []

        def change(record: PairRecord) -> PairRecord:
            changed = with_disk_failed(record, serials)
            news.extend(sorted({*changed.disk_failed} - {*record.disk_failed}))
            return changed

        await self._save(change, must_be_durable=False)
        for serial in news:
            log.error(
                "pair %s: the %s at array %s has lost acknowledged writes: it is not good until it has been copied to,"
                " or hosts have written them anew",
                self.identity.name,
                self.record.committed.role_at(serial).label,
                serial,
            )
        return bool(news)

    async def save_ahead(self, serial: str) -> None:
        """The half at array ``serial`` is ahead from now on. If that cannot be saved it holds in memory."""
        if serial not in self.record.ahead:
            ahead = tuple(sorted({*self.record.ahead, serial}))
            await self._save(lambda record: replace(record, ahead=ahead), must_be_durable=False)

    async def save_repaired(self, serial: str) -> None:
        """What the disk of this array had lost has been written anew. If it cannot be saved it holds in memory."""
        if serial in self.record.disk_failed:
            log.info("pair %s: array %s has what it had lost: it was written anew", self.identity.name, serial)
            await self._save(lambda record: without_disk_failed(record, serial), must_be_durable=False)

    def note_rejection(self, reply: Frame) -> None:
        """The other array's half is not there, or not in this epoch: as after a loss of the link it may soon be."""
        if reply.flags in (Answer.STALE_EPOCH, Answer.NO_SUCH_PAIR):
            self.link_lost_at = self.throttle.clock()

    def on_suspended(self, reason: str) -> None:
        """The record says PSUE by now."""
        self.is_peer_suspended = False
        if not self.is_connected:
            self.link_lost_at = self.throttle.clock()
        log.warning("pair %s is suspended by an error: %s", self.identity.name, reason)

    async def _save(self, change: Callable[[PairRecord], PairRecord], *, must_be_durable: bool = True) -> None:
        name = self.identity.name
        await self.group.save(lambda records: {name: change(records[name])}, (name,), must_be_durable=must_be_durable)

    def apply_record(self, record: PairRecord) -> None:
        """``record`` is durable, or holds all the same; the caller has :attr:`saving`."""
        before, disk = self.record, self.wwid
        self.set_record(record)
        if (before.committed, before.state) != (record.committed, record.state):
            self._log_change(before)
            self._on_changed(self)
            serial = self.identity.serial
            # Not of a quorum volume: the unit attention would end a RESERVE in the place of GOOD, at a failover or when
            # the owner repeats it, and cluster software may take CHECK CONDITION for the loss of its disk.
            if before.alua_state_at(serial) is not record.alua_state_at(serial) and not self.identity.is_quorum:
                self.on_access_changed()
        if self.wwid != disk:
            self.on_wwid_changed()

    def _log_change(self, before: PairRecord) -> None:
        decided = self.record.committed
        owner = f", owner {decided.owner or 'none'}" if self.identity.is_quorum else ""
        log.info(
            "pair %s: %s %s -> %s %s, epoch %d%s",
            self.identity.name,
            before.committed.role_at(self.identity.serial).label,
            before.state.name,
            self.role.label,
            self.state.name,
            decided.epoch,
            owner,
        )

    async def wait_for_throttle(self, count: int) -> None:
        """Returns when a copy may go on for ``count`` bytes; ``pace`` may become another one meanwhile."""
        while not await (pace := self.throttle).acquire(count, lambda: self.throttle is pace):
            pass

    @property
    def is_writable_s_vol(self) -> bool:
        """True at an S-VOL that a split opened for writes, unless a swap may have been decided without them."""
        decided = self.record.committed
        return self.state is PairState.PSUS and decided.s_vol_writable and not self.record.swap_in_doubt
