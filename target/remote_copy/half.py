"""The local half of one pair: what is durably known of it, and what follows for host I/O. [C]

Everything that handles a pair at this array shares this object: the control plane (``pair_control``) changes it, the
data path (``p_vol``, ``s_vol``, ``copy_task``) obeys it.
"""

import logging
from asyncio import Lock, Task
from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from typing import Protocol

from storage_model.agreement import Records, leader_of
from storage_model.arbitration import is_armed, registers_to_win
from storage_model.nexus import ITNexus
from storage_model.pair import PairEpoch, PairRecord
from storage_model.pair_record import MIRRORED, after_all_known, lossy, moved_inside, without_loss
from storage_model.pair_state import FenceLevel, PairRole, PairState, Side
from storage_model.protocol.copy_frames import Answer, Frame, FrameType
from storage_model.protocol.hello_frames import PairOffer
from storage_model.volume import Buffer, CachedVolume, InTransition, Volume, VolumeError
from target.link.beats import Beats
from target.link.copy_link import CopyLink, LinkDown
from target.remote_copy.copy_pace import CopyPace, CopyProgress, VerifyProgress
from target.remote_copy.dirty_regions import RegionMarks
from target.remote_copy.owner_nexus import OwnerNexus
from target.remote_copy.watched_medium import WatchedMedium
from target.remote_copy.write_gate import WriteGate
from target.scsi.block_range_lock import BlockRangeLock

log = logging.getLogger("pairvol.pair")

WITHDRAWN_LIMIT = 256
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
    quorum: bool
    fence: FenceLevel
    medium: str = ""
    stretched: bool = False
    leased: bool = False


class Together(Protocol):
    """The local halves of a consistency group, this one among them: see ``halves.HalfGroup``."""

    def add(self, half: "PairHalf") -> None:
        """From now on it is one of them."""
        ...

    async def save(
        self, change: Callable[[Records], Records], pairs: Collection[str], *, must_be_durable: bool = True
    ) -> Records:
        """Save the records that ``change`` gives for these pairs, in one transaction; returns what was saved."""
        ...

    async def suspend(self, faulty: "PairHalf", reason: str) -> None:
        """See :meth:`PairHalf.suspend`."""
        ...

    @property
    def parted(self) -> bool:
        """True while it is being found out who goes on."""
        ...

    @property
    def failing(self) -> bool:
        """True if that is so of one of them."""
        ...

    @property
    def gives_way(self) -> bool:
        """See :attr:`PairHalf.gives_way`."""
        ...

    async def part(self, half: "PairHalf", reason: str) -> None:
        """See :meth:`PairHalf.part`."""
        ...

    async def settled(self, *, inside: bool = False) -> None:
        """Returns when it is known who goes on, as a rule at once; raises InTransition when that takes too long.

        ``inside`` the gate also when the arrays have to meet first: that change waits for the gate.
        """
        ...


class PairHalf:
    """State by attribute; who may change what is said at each.

    Until the other array has been heard, a vote in doubt, or a swap that was asked for, forbids some things:

    ======================  ================================================  ======================================
    what                    true while                                        what it keeps from happening
    ======================  ================================================  ======================================
    ``in_doubt``            a vote of this half is out                        another change of the pair
    ``doubtful_owner``      that vote moves the ownership or the P-VOL        writes, but to an opened S-VOL that is
                                                                              no quorum volume
    ``doubtful_data``       it names the S-VOL's data good                    writes at the P-VOL, whose data would go
    ``doubtful_role``       it moves the P-VOL                                reads at the P-VOL, which might be stale
    ``swap_in_doubt``       this half, the S-VOL's, has asked for a swap      writes to an S-VOL that a split opened
                            out of the present epoch, and got no answer
    ======================  ================================================  ======================================
    """

    beats: Beats | None = None
    """Tell how old what the other array forwards is; set where the pair is stretched."""
    table = 0
    """The number of the table of reservations that is in force here: the other array of a stretched pair may lag."""
    witnessed = 0
    """The last epoch that an operator has forced here, and the witness knows of."""

    def __init__(
        self,
        identity: PairIdentity,
        volume: Volume,
        record: PairRecord,
        marks: RegionMarks,
        together: Together,
        link: CopyLink,
        changed: Callable[["PairHalf"], None] = lambda half: None,
    ) -> None:
        self.identity = identity
        self.volume = volume
        self.medium = WatchedMedium(identity.name, volume, lambda: self.armed, self.fail, watched=identity.stretched)
        """The same, for what hosts wait for: they must not where the disk hangs."""
        self.marks = marks
        self.link = link
        self.owner = OwnerNexus(identity.name)
        self.failing = False  # True at a P-VOL whose volume failed while it was shared, until the pair has recovered
        self.together = together
        self._cached = volume if isinstance(volume, CachedVolume) else None
        self.hold(record)
        self.coming: PairEpoch | None = None
        """What is being made durable at this moment, as a vote or as a decision."""
        self.gate = WriteGate()
        """Passed by what hosts and the copy task do here."""
        self.replicated = WriteGate()
        """Passed by what the other array sends; its connection may be gone while a write of it is still under way."""
        self.ranges = BlockRangeLock()
        self.changing = Lock()  # held by whoever changes the pair: one change at a time
        self.copying: Task[None] | None = None
        self.pace = CopyPace()
        """How fast copies go; the array may share one between pairs."""
        self.progress: CopyProgress | None = None  # counts the copy under way, or the last one
        self.patience = 0.0
        """For so many seconds after a loss of the link hosts retry what the fence level stops; then it is an error."""
        self.broken_at = float("-inf")  # when a loss of the link stopped mirroring last, by the clock of ``pace``
        self.verified: VerifyProgress | None = None  # counts the comparison under way, or the last one
        self.peer: PairOffer | None = None
        """What the other array says of its half; None while the link is down or the peer has no such pair."""
        self.peer_suspended = False
        """True when the other array is known to show the pair as suspended (fence level *status* asks for it)."""
        self.split_brain = False
        """What the other array says of its outdated half, or its decided epoch, cannot be reconciled with this half."""
        self.heard_apart = 0
        """The number of such an epoch: what this array decides alone to end it must count at both."""
        self.asked = 0
        """Requests to swap that the other array has yet to answer: ``record.swap_in_doubt`` holds at least as long."""
        self.withdrawn = dict.fromkeys(record.withdrawn)
        """Nexuses that must not own the pair, even if a claim of theirs is yet decided: durable with the next save."""
        self.saved: PairRecord | None = record
        """What the last save has, which may be under way, or go on though it was given up; None: it failed."""
        self.replaced = False  # True once a reload has put another half in its place: nothing of this one is kept then
        self.busy: Callable[[], bool] = lambda: False
        """True while SANITIZE or FORMAT UNIT has the volume, or has failed there, and while nobody knows whether this
        half has lost what was written before a crash of the array: nothing may be mirrored then."""
        self.tell: Callable[[], None] = lambda: None
        """Tells the other array, if it is there, what is known of the pair by now."""
        self.other_paths: Callable[[], bool] = lambda: False
        """True where REPORT TARGET PORT GROUPS tells hosts of paths to the other array."""
        self.access_changed: Callable[[], None] = lambda: None
        """Called when the ports of this array lead to the volume in another state than before."""
        self.disk_changed: Callable[[], None] = lambda: None
        """Called when this half is another disk to its hosts than before: see :attr:`disk`."""
        self.saving = Lock()  # held while the record is being made durable
        self.healed = False
        """True when all that the disk had lost since the start has been written anew by hosts, and flushed."""
        self._heals = False
        """True while the volume knows all that this half has lost, and so can tell when it is good again."""
        self._changed = changed
        together.add(self)

    @property
    def connected(self) -> bool:
        """True if the other half can be reached."""
        return self.peer is not None and self.link.up

    @property
    def stands_alone(self) -> bool:
        """True at the half of a stretched pair that has gone on: nobody else's vote is needed."""
        gone_on = self.role is PairRole.P_VOL and self.state is PairState.PSUE and not self.passed_over
        return self.identity.stretched and gone_on and not self.connected and not self.together.parted

    @property
    def gives_way(self) -> bool:
        """True at the P-VOL of a stretched pair whose disk fails, while the S-VOL has all that is acknowledged.

        That is about to take its place: nothing may be acknowledged here alone, nor shown. One of a group takes the
        others along.
        """
        return self.together.gives_way

    @property
    def in_doubt(self) -> bool:
        """True while a vote is out whose epoch is not known to be decided."""
        return self.record.accepted is not None

    @property
    def vote_is_free(self) -> bool:
        """False from before this half's vote until it is decided."""
        return self.coming is None and not self.in_doubt

    @property
    def media(self) -> dict[str, str]:
        """The identities of both halves' volumes, by the arrays' serial numbers."""
        identity, peer = self.identity, self.peer
        return {identity.serial: identity.medium, identity.peer_serial: "" if peer is None else peer.medium}

    @property
    def number_alone(self) -> int:
        """An epoch that this array makes alone has this number: above what it knows, or was told of in vain."""
        return max(after_all_known(self.record), self.heard_apart + 1)

    def hold(self, record: PairRecord) -> None:
        """``record`` holds from now on. What commands ask of it is found out here, once, and not for each of them."""
        self.record = record
        state = self.state = record.state
        self.role = record.decided.role_of(self.identity.serial)
        """Which half is ours."""
        self.leads = (
            leader_of(record.decided, (self.identity.serial, self.identity.peer_serial)) == self.identity.serial
        )
        """True if this array serialises the pair's requests."""
        self.disk = record.decided.disk_of(self.identity.serial, self.identity.medium)
        """The identity by which hosts know this half."""
        p_vol, mirrored = self.role is PairRole.P_VOL, state in MIRRORED
        behind = p_vol and record.decided.source is Side.S_VOL and not record.equal
        self.fetching = behind and state in (PairState.COPY, PairState.PSUE)
        """True at a P-VOL that still lacks regions which the S-VOL has (after a swap)."""
        self.shared_while_fetched = self.fetching and self.identity.stretched
        """True where hosts may not see what only this half has yet, either: the S-VOL's data would take its place."""
        self.settled = record.accepted is None and not self.fetching
        """True if no vote is in doubt, and no region has to be fetched before it can be read."""
        self.armed = is_armed(record)
        """True while this half, if it is in PAIR, must not go on alone without the arbiter's word."""
        s_vol = self.role is PairRole.S_VOL
        self.failing = self.failing and p_vol and state is not PairState.COPY
        self.defers = self.identity.stretched and s_vol
        """True at an S-VOL whose hosts read and write the pair, and not this half."""
        self.shares = self.identity.stretched and state is PairState.PAIR
        """True while hosts at both arrays are shown only what both have."""
        self.may_be_alone = p_vol and not self.doubtful_role and registers_to_win(record, self.identity.serial) == ()
        """True at a half that needs nobody's word that it still counts."""
        self.reads_now = self.settled and not (self.shares or self.defers or self.together.failing)
        """True where what the medium has is what hosts may read."""
        self.passed_over = p_vol and state is PairState.PSUE and not record.decided.outdated
        self.passed_over = self.passed_over and record.is_behind(self.identity.serial)
        """True at a P-VOL in whose place the other half has gone on."""
        self.turned_back = self.identity.serial in record.turned_back
        """True at a half that has an earlier state again: hosts would read, and build on, what is over."""
        by_lease = self.armed and self.identity.leased and record.accepted is None
        self.leases = self.shares and (by_lease or self.may_be_alone) and not self.has_lost
        """True where a read may do without the other array's word: while the lease holds, or :attr:`may_be_alone`."""
        self.forwards_writes = self.defers and self.shares and self.armed
        """True at an S-VOL whose hosts' writes the P-VOL's array makes first."""
        refuses = self.turned_back or self.passed_over or self.identity.quorum
        self.refuses_nobody = not (refuses or (s_vol and not self.forwards_writes))
        """True where ``host_access`` need not be asked before a command touches the medium."""
        self.mirroring = p_vol and mirrored
        """True at a P-VOL whose writes go to both halves."""
        self.replicating = self.role is PairRole.S_VOL and mirrored
        """True at an S-VOL that takes what the other array writes."""
        owner = record.decided.owner
        self.owner.decided(owner.nexus if owner is not None and owner.serial == self.identity.serial else None)

    @property
    def split_brain_stands(self) -> bool:
        """True while the halves cannot be reconciled, as far as this array knows."""
        return self.split_brain and (bool(self.record.decided.outdated) or not self.connected)

    @property
    def written(self) -> bool:
        """True if this half may have what the other one lacks.

        After a split out of COPY that is also what was copied or mirrored but not flushed at the other array, which may
        have lost its power since; one out of PAIR flushes first.
        """
        marks = self.marks
        return len(marks) > 0 or (not self.record.equal and len(marks.bitmap) > 0)

    @property
    def writes_alone(self) -> bool:
        """True at a P-VOL that takes writes which the S-VOL does not get."""
        if self.role is not PairRole.P_VOL or self.state in MIRRORED or self.passed_over:
            return False
        return self.state is PairState.PSUS or self.record.decided.fence_in_force is FenceLevel.NEVER

    @property
    def may_reconnect(self) -> bool:
        """True for a moment after the loss of the link: it may have been a blink."""
        return self.pace.clock() - self.broken_at < self.patience

    @property
    def wrote_alone(self) -> bool:
        """True if this half has acknowledged writes that the other one was not sent.

        What was mirrored is marked as well until both media have it: a crash then leaves marks, and equal copies.
        """
        if (self.state is PairState.PSUE and self.record.equal) or self.armed:
            return self.identity.serial in self.record.ahead
        return self.written

    @property
    def wrote_outdated(self) -> bool:
        """True at a half that a forced takeover left behind, if it has data of its own: nothing of it is merged."""
        return self.record.decided.outdated == self.identity.serial and self.wrote_alone

    @property
    def doubtful_owner(self) -> bool:
        """True while a vote is out that may already have moved the ownership or the roles."""
        accepted, decided = self.record.accepted, self.record.decided
        return accepted is not None and (accepted.owner, accepted.p_serial) != (decided.owner, decided.p_serial)

    @property
    def doubtful_data(self) -> bool:
        """True while a vote is out that puts the S-VOL's data in the place of the P-VOL's."""
        accepted = self.record.accepted
        return accepted is not None and accepted.state is PairState.COPY and accepted.source is Side.S_VOL

    @property
    def doubtful_role(self) -> bool:
        """True while a vote is out that moves the P-VOL, which may have newer data by now."""
        accepted = self.record.accepted
        return accepted is not None and accepted.p_serial not in ("", self.record.decided.p_serial)

    async def save_mirroring(self, epoch: int) -> bool:
        """COPY has become PAIR, unless the pair moved on since ``epoch``; durable on return. True if it is PAIR now."""
        await self._save(lambda record: moved_inside(record, epoch, (PairState.COPY,), PairState.PAIR))
        return self.state is PairState.PAIR and self.record.decided.epoch == epoch

    def no_swap_doubted(self, record: PairRecord) -> PairRecord:
        """Nothing can come any more of a swap that was asked for, and answered; unless one was asked for meanwhile."""
        return record if self.asked else replace(record, swap_in_doubt=False)

    async def save_turned_back(self, serials: Collection[str], *, equal: bool | None = None) -> None:
        """These arrays came back with an earlier state: from here on their halves are not believed. Durable on return.

        What the other one may lack by now nobody knows, so that every region counts as different. ``equal`` is in the
        place of what this half remembers.
        """
        if self.role is PairRole.SMPL or not serials:
            return
        before = self.record.turned_back
        if self.identity.peer_serial in serials and self.identity.peer_serial not in before:
            await self.marks.reset(marked=True)  # first: a crash must not leave the one without the other
        back = tuple(sorted({*before, *serials}))
        await self._save(
            lambda record: replace(record, turned_back=back, equal=record.equal if equal is None else equal)
        )

    def withdraw(self, nexus: ITNexus) -> None:
        """A request of its that timed out may still be on its way, here or at the other array: until it claims anew."""
        self.withdrawn[nexus] = None
        if len(self.withdrawn) > WITHDRAWN_LIMIT:
            del self.withdrawn[next(iter(self.withdrawn))]

    async def save_withdrawn(self, *, must_be_durable: bool = True) -> None:
        """What was withdrawn, or claimed anew, is durable on return."""
        saved = self.saved
        if saved is not None and tuple(self.withdrawn) == self.record.withdrawn == saved.withdrawn:
            return  # without a wait for a save of something else
        await self._save(lambda record: record, must_be_durable=must_be_durable)

    async def suspend(self, reason: str) -> None:
        """A fault stops mirroring: COPY or PAIR becomes PSUE (¶31).

        Durable on return, so that a write that only one half has may then be acknowledged. If it cannot be saved it
        holds in memory: after a restart what was mirroring is suspended in any case.

        Needs no lock of the control plane: a change that waits for the writes inside the gate must not wait for their
        fault. In a consistency group it suspends every pair that is mirroring: what is acknowledged from then on is at
        none of the S-VOLs, so that they stay an image of one moment.

        The P-VOL of a pair that has an arbiter is not suspended yet on return: see :meth:`Together.settled`.
        """
        await self.together.suspend(self, reason)

    async def part(self, reason: str) -> None:
        """The other array is out of reach: mirroring stops, or it is to be found out who goes on."""
        await self.together.part(self, reason)

    def frame(
        self, kind: FrameType, offset_bytes: int = 0, length_bytes: int = 0, flags: int = 0, payload: Buffer = b""
    ) -> Frame:
        """A frame of the data path for the other half, in the decided epoch."""
        ldev = self.peer.ldev if self.peer is not None else 0
        return Frame(kind, ldev, 0, self.record.decided.epoch, offset_bytes, length_bytes, flags, payload)

    async def still_counts(self) -> bool:
        """True if the other array says that it mirrors in this epoch, and does not ask who goes on."""
        return await self._agreed(self.frame(FrameType.CONFIRM))

    async def tell_suspended(self, flags: int = 0) -> bool:
        """The mirror has stopped, or is about to. True if the S-VOL's array shows PSUE by now."""
        return await self._agreed(self.frame(FrameType.STATE, length_bytes=PairState.PSUE, flags=flags))

    async def _agreed(self, frame: Frame) -> bool:
        try:
            return self.connected and (await self.link.request(frame)).flags == Answer.DONE
        except LinkDown:
            return False

    async def flush(self) -> None:
        """The local volume alone. Raises VolumeError, and then both arrays know of what is lost."""
        try:
            await self.medium.flush()
        except VolumeError as error:
            await self.fail(error)
            self.check_replaced(error)
            raise
        if self._heals and not self.has_lost:
            self._heals, self.healed = False, True
            await self.save_healed(self.identity.serial)
            self.tell()

    @property
    def has_lost(self) -> bool:
        """True while the local volume may lack what was acknowledged, as its disk could not keep it."""
        return self._cached is not None and self._cached.has_lost

    async def keep(self, offset_bytes: int, data: Buffer) -> None:
        """This has been read to be copied, and the caller keeps others out.

        After a loss that an operator has accepted, or that only the process before this one was told of, it may be in
        the page cache and taken for written: so it is written anew.
        """
        if self.identity.serial in self.record.lost and not self.has_lost:
            await self.volume.write(offset_bytes, data)

    def forget_lost(self) -> None:
        """The marks have it, or an operator does not want it."""
        self._heals = False
        if self._cached is not None:
            self._cached.forget_lost()

    async def fail(self, error: VolumeError) -> None:
        """The local volume fails: mirroring stops, and if acknowledged writes are lost, this half is not good any more.

        That is saved first: a pair that is suspended by a fault may be taken over by force at either array.
        """
        state, news = self.state, False
        self.failing = self.failing or (self.shares and self.role is PairRole.P_VOL)
        if self.has_lost and self.fetching:
            self.marks.doubt_copied()  # which the other half still has: it is not read here
        if self.has_lost:
            self.leases = False
            # What a process before this one has lost, and remembered here, the volume does not know.
            self._heals, self.healed = self._heals or self.identity.serial not in self.record.lost, False
            news = await self.save_lost((self.identity.serial,))
        await self.suspend(f"the local volume fails: {error}")
        if news or self.state is not state:
            if self.has_lost:
                await self.save_lost((self.identity.serial,))  # COPY may have become PAIR meanwhile
            self.tell()

    def check_replaced(self, error: VolumeError) -> None:
        """Raises InTransition where the other array's volume, which has all data, takes the place of this one."""
        if self.failing and self.connected and (self.armed or self.gives_way):
            raise InTransition(str(error)) from None

    async def save_lost(self, serials: Collection[str]) -> bool:
        """The disks of these arrays could not keep acknowledged writes; True if that is news. If it cannot be saved it
        holds in memory."""
        news: list[str] = []

        def change(record: PairRecord) -> PairRecord:
            changed = lossy(record, serials)
            news.extend(sorted({*changed.lost} - {*record.lost}))
            return changed

        await self._save(change, must_be_durable=False)
        for serial in news:
            log.error(
                "pair %s: the %s at array %s has lost acknowledged writes: it is not good until it has been copied to,"
                " or hosts have written them anew",
                self.identity.name,
                self.record.decided.role_of(serial).label,
                serial,
            )
        return bool(news)

    async def save_ahead(self, serial: str) -> None:
        """The half at array ``serial`` is ahead from now on. If that cannot be saved it holds in memory."""
        if serial not in self.record.ahead:
            ahead = tuple(sorted({*self.record.ahead, serial}))
            await self._save(lambda record: replace(record, ahead=ahead), must_be_durable=False)

    async def save_healed(self, serial: str) -> None:
        """What the disk of this array had lost has been written anew. If it cannot be saved it holds in memory."""
        if serial in self.record.lost:
            log.info("pair %s: array %s has what it had lost: it was written anew", self.identity.name, serial)
            await self._save(lambda record: without_loss(record, serial), must_be_durable=False)

    def refused_by(self, reply: Frame) -> None:
        """The other array's half is not there, or not in this epoch: as after a loss of the link it may soon be."""
        if reply.flags in (Answer.STALE_EPOCH, Answer.NO_SUCH_PAIR):
            self.broken_at = self.pace.clock()

    def suspended(self, reason: str) -> None:
        """The record says PSUE by now."""
        self.peer_suspended = False
        if not self.connected:
            self.broken_at = self.pace.clock()
        log.warning("pair %s is suspended by an error: %s", self.identity.name, reason)

    async def _save(self, change: Callable[[PairRecord], PairRecord], *, must_be_durable: bool = True) -> None:
        name = self.identity.name
        await self.together.save(
            lambda records: {name: change(records[name])}, (name,), must_be_durable=must_be_durable
        )

    def put(self, record: PairRecord) -> None:
        """``record`` is durable, or holds all the same; the caller has :attr:`saving`."""
        before, disk = self.record, self.disk
        self.hold(record)
        if (before.decided, before.state) != (record.decided, record.state):
            self._log_change(before)
            self._changed(self)
            serial = self.identity.serial
            # Not of a quorum volume: the unit attention would end a RESERVE in the place of GOOD, at a failover or when
            # the owner repeats it, and cluster software may take CHECK CONDITION for the loss of its disk.
            if before.access_at(serial) is not record.access_at(serial) and not self.identity.quorum:
                self.access_changed()
        if self.disk != disk:
            self.disk_changed()

    def _log_change(self, before: PairRecord) -> None:
        decided = self.record.decided
        owner = f", owner {decided.owner or 'none'}" if self.identity.quorum else ""
        log.info(
            "pair %s: %s %s -> %s %s, epoch %d%s",
            self.identity.name,
            before.decided.role_of(self.identity.serial).label,
            before.state.name,
            self.role.label,
            self.state.name,
            decided.epoch,
            owner,
        )

    async def spend(self, count: int) -> None:
        """Returns when a copy may go on for ``count`` bytes; ``pace`` may become another one meanwhile."""
        while not await (pace := self.pace).spend(count, lambda: self.pace is pace):
            pass

    @property
    def s_vol_open(self) -> bool:
        """True at an S-VOL that a split opened for writes, unless a swap may have been decided without them."""
        decided = self.record.decided
        return self.state is PairState.PSUS and decided.s_vol_writable and not self.record.swap_in_doubt
