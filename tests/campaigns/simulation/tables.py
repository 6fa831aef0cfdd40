"""Checker for replicated persistent reservations: both arrays share one state, whose history explains every result.

Like :class:`Ledger`, it sees each array's record as it becomes durable, and so knows when an update is committed. Each
result that a host gets must match the state at some time during the command. Each update must be the effect of one PR
OUT request on the previous state. Both follow the rules for fenced hosts (``winners.py``).
"""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from enum import Enum
from functools import partial

from storage_model.errors import CheckCondition
from storage_model.nexus import ITNexus
from storage_model.pair.record import PairEpoch
from storage_model.pair.states import PairState
from storage_model.reservations.persistent import PersistentReservation, ReservationChange
from storage_model.reservations.replicated import ReservationRecord, ReservationUpdate, target_port_offset
from storage_model.reservations.request import PrOutRequest
from storage_model.standards.scsi_cdb import PrOutAction
from tests.campaigns.simulation.invariants import Invariant
from tests.campaigns.simulation.journal import Journal
from tests.campaigns.simulation.winners import Winners, is_fenced, is_refused, is_void


class Answer(Enum):
    """The result of a PERSISTENT RESERVE OUT. NONE means that the outcome is unknown."""

    GOOD = "GOOD"
    CONFLICT = "RESERVATION CONFLICT"
    REFUSED = "ILLEGAL REQUEST"
    NONE = "nothing that says what became of it"


@dataclass(frozen=True)
class _Moment:
    """A reservation update and the time at which it was committed."""

    since: float
    entry: ReservationUpdate


@dataclass
class _Doubt:
    """An update that is in doubt at one array, which denies access if either the old or the new state does."""

    before: ReservationUpdate
    entry: ReservationUpdate
    since: float
    until: float = float("inf")


@dataclass
class PendingRequest:
    """A host's PERSISTENT RESERVE OUT request.

    ``made`` lists the updates that it may have caused. ``sole`` is an update that no other request can explain.
    """

    pair: str
    serial: str
    order: PrOutRequest
    begin: float
    made: list[ReservationUpdate] = field(default_factory=list)
    sole: ReservationUpdate | None = None
    victims: frozenset[ITNexus] = frozenset()
    """The nexuses that the request preempted."""

    def change(self, state: PersistentReservation, winner: str) -> ReservationChange | None:
        """Return the request's effect on ``state`` under ``winner``, or None if it conflicts or is invalid."""
        if is_refused(winner, state, self.order):
            return None
        try:
            return self.order.parse_action(lambda name: (), partial(is_void, winner))[0](state)
        except CheckCondition:
            return None


@dataclass(frozen=True)
class _Fence:
    """A PREEMPT AND ABORT that returned GOOD at time ``good`` and excludes ``nexus`` from history index ``first``."""

    nexus: ITNexus
    first: int
    good: float
    unreached: str
    """The S-VOL's array, if the link failed after its vote so that the P-VOL's array replied alone."""
    suspended: str
    """The S-VOL's array, if the pair was suspended. Its disk may finish the writes that the P-VOL has (I6)."""


class Tables:
    """The reservation history of ``pairs``. Nexuses use the pair-wide target port numbers.

    ``writes_alone(pair, serial)`` returns whether the array has a P-VOL whose writes are not mirrored.
    """

    def __init__(
        self,
        journal: Journal,
        serials: tuple[str, str],
        pairs: tuple[str, ...],
        writes_alone: Callable[[str, str], bool],
        winners: Winners,
    ) -> None:
        self._winners = winners
        self._journal = journal
        self._writes_alone = writes_alone
        self._serials = serials
        self._records = {(pair, serial): ReservationRecord() for pair in pairs for serial in serials}
        self._history = {pair: [_Moment(0.0, ReservationUpdate())] for pair in pairs}
        self._entries: dict[tuple[str, tuple[int, int]], ReservationUpdate] = {}
        self._doubts: dict[str, list[_Doubt]] = {pair: [] for pair in pairs}
        self._requests: dict[str, list[PendingRequest]] = {pair: [] for pair in pairs}
        self._fences: dict[str, list[_Fence]] = {pair: [] for pair in pairs}
        self._writers: dict[int, ITNexus] = {}
        self._landed: set[tuple[str, int]] = set()
        self._alone = dict.fromkeys(pairs, "")
        """Per pair, the array that a forced takeover has superseded."""
        self._cut_off = dict.fromkeys(pairs, "")
        """Per pair, the S-VOL's array while it lacks updates that the P-VOL's array committed alone."""
        self._met = {(pair, serial): -1.0 for pair in pairs for serial in serials}
        """The time at which each array last caught up. Its results before that may be stale."""
        self._led_until = dict.fromkeys(self._met, -1.0)
        """The time until which each array had the P-VOL, and so evaluated the requests of its peer's hosts."""
        self.connected: Callable[[str, str], bool] = lambda pair, serial: True
        """Callback (pair, serial) that returns whether the array is connected to its peer."""
        self.checked = 0
        """Number of results checked against the history."""

    def nexus(self, serial: str, nexus: ITNexus) -> ITNexus:
        """Translate an array's nexus to the pair-wide target port numbers."""
        return replace(nexus, target_port=target_port_offset(serial, self._other(serial)) + nexus.target_port)

    def _other(self, serial: str) -> str:
        return next(other for other in self._serials if other != serial)

    # ---------------------------------------------------------------------------------------------------- durable state

    def saved(self, serial: str, pair: str, record: ReservationRecord) -> None:
        """Check and register a reservation record that has become durable."""
        before = self._records[pair, serial]
        self._records[pair, serial] = record
        entry = record.committed
        vote = record.prepared
        if vote is not None:
            self._journal.note(serial, pair, "votes for", *vote.update.version, vote.update.state)
        if entry != before.committed:
            self._journal.note(serial, pair, "has reservations", *entry.version, entry.state)
        self._doubt(pair, before, record)
        if entry.version < before.committed.version and self._alone[pair] != serial:
            self._journal.violated(
                Invariant.RESERVATION_STATE, f"{pair}: array {serial} rolled back to reservation update {entry.version}"
            )
        known = self._entries.setdefault((pair, entry.version), entry)
        if known != entry:
            self._journal.violated(
                Invariant.RESERVATION_STATE,
                f"{pair}: update {entry.version} has two values: at array {serial} {entry.state}, before {known.state}",
            )
        if entry.version > self._latest(pair).version:
            if self._alone[pair] != serial or self._voted(pair, serial, entry):
                self._decide(pair, serial, before.committed, entry)
        elif self._cut_off[pair] == serial and entry == self._latest(pair):
            self._cut_off[pair] = ""
            self._met[pair, serial] = self._journal.clock()

    def _doubt(self, pair: str, before: ReservationRecord, record: ReservationRecord) -> None:
        now = self._journal.clock()
        if before.prepared is not None and record.prepared != before.prepared:
            for doubt in self._doubts[pair]:
                if doubt.entry == before.prepared.update:
                    doubt.until = min(doubt.until, now)
        if record.prepared is not None and record.prepared != before.prepared:
            self._doubts[pair].append(_Doubt(record.committed, record.prepared.update, now))

    def _latest(self, pair: str) -> ReservationUpdate:
        return self._history[pair][-1].entry

    def _voted(self, pair: str, serial: str, entry: ReservationUpdate) -> bool:
        """Return True if the peer has also prepared or committed the update."""
        other = self._records[pair, self._other(serial)]
        return entry in (other.committed, other.prepared and other.prepared.update)

    def _decide(self, pair: str, serial: str, last: ReservationUpdate, entry: ReservationUpdate) -> None:
        """Register a committed update, and check that a pending request produces it from the previous state."""
        if not self._voted(pair, serial, entry) and self._alone[pair] != self._other(serial):
            self._cut_off[pair] = self._other(serial)
            if not self._writes_alone(pair, serial):
                self._journal.violated(
                    Invariant.RESERVATION_STATE,
                    f"{pair}: array {serial} committed reservation update {entry.version} without the peer's vote",
                )
        before = last.state
        made = [(order, self._find_change(order, before, entry.state)) for order in self._requests[pair]]
        reasons = [(order, change) for order, change in made if change]
        if not reasons:
            self._journal.violated(
                Invariant.RESERVATION_STATE, f"{pair}: no PR OUT request explains update {entry.version}: {entry.state}"
            )
        for order, change in reasons:
            order.made.append(entry)
            order.victims = change.preempted
        if len(reasons) == 1:
            reasons[0][0].sole = entry
            self._requests[pair].remove(reasons[0][0])  # a request takes effect only once
        self._history[pair].append(_Moment(self._journal.clock(), entry))

    def _find_change(
        self, order: PendingRequest, before: PersistentReservation, after: PersistentReservation
    ) -> ReservationChange | None:
        """Return the effect with which the request can have turned ``before`` into ``after``, or None."""
        return next((each for each in self._list_changes(order, before) if each and each.state == after), None)

    def _list_changes(self, order: PendingRequest, state: PersistentReservation) -> list[ReservationChange | None]:
        """Return the possible effects of a request on ``state``. Its own array checks it, and then the leader."""
        own = self._winners.find(order.pair, order.serial, order.begin)
        if all(is_refused(winner, state, order.order) for winner in own):
            return [None]
        peers = self._winners.find(order.pair, self._other(order.serial), order.begin)
        may_be_forwarded = self._led_until[order.pair, self._other(order.serial)] >= order.begin
        return [order.change(state, winner) for winner in (own + peers if may_be_forwarded else own)]

    def decided(self, pair: str, before: PairEpoch, value: PairEpoch) -> None:
        """Track forced takeovers for a newly committed epoch, and reset the state if the pair was deleted."""
        if pair not in self._history:
            return
        if before.superseded and not value.superseded:
            self._met[pair, before.superseded] = self._journal.clock()
        self._alone[pair] = value.superseded
        if before.p_serial:
            self._led_until[pair, before.p_serial] = self._journal.clock()
        if value.p_serial:
            self._led_until[pair, value.p_serial] = float("inf")
        if value.superseded and self._cut_off[pair] == value.p_serial:
            self._continue_from(pair, value.p_serial)
        if value.state is PairState.SMPL and self._latest(pair) != ReservationUpdate():
            if self._latest(pair).state.registrations:
                self._journal.violated(
                    Invariant.RESERVATION_STATE,
                    f"{pair}: epoch {value.epoch} deletes the pair while hosts are registered",
                )
            self._history[pair].append(_Moment(self._journal.clock(), ReservationUpdate()))

    def _continue_from(self, pair: str, survivor: str) -> None:
        """Discard the updates that the superseded array committed alone, as the takeover discards its writes."""
        now = self._journal.clock()
        self._history[pair].append(_Moment(now, self._records[pair, survivor].committed))
        self._cut_off[pair] = ""
        self._met[pair, survivor] = now

    def forgotten(self, serial: str, pair: str) -> None:
        """Clear an array's reservation record after its pair record has durably become SMPL."""
        if (pair, serial) in self._records:
            self._doubt(pair, self._records[pair, serial], ReservationRecord())
            self._records[pair, serial] = ReservationRecord()

    # -------------------------------------------------------------------------------------------- results seen by hosts

    def _during(self, pair: str, begin: float) -> list[PersistentReservation]:
        """Return the reservation states from ``begin`` until now."""
        history = self._history[pair]
        first = len(history) - 1
        while first > 0 and history[first].since >= begin:
            first -= 1
        return [moment.entry.state for moment in history[first:]]

    def _may_be_past(self, pair: str, serial: str, begin: float) -> bool:
        return serial in (self._alone[pair], self._cut_off[pair]) or self._met[pair, serial] >= begin

    def may_be_fenced(self, pair: str, serial: str, nexus: ITNexus, begin: float) -> bool:
        """Return True if another host's win may have excluded ``nexus`` at any time since ``begin``."""
        return any(is_fenced(winner, nexus) for winner in self._winners.find(pair, serial, begin))

    def begin_request(self, pair: str, serial: str, order: PrOutRequest) -> PendingRequest:
        placed = replace(order, port_offset=target_port_offset(serial, self._other(serial)))
        begun = PendingRequest(pair, serial, placed, self._journal.clock())
        self._requests[pair].append(begun)
        return begun

    def end_request(self, order: PendingRequest, answer: Answer) -> None:
        """Check the result of a request. A request with an unknown outcome may still take effect later."""
        if self._may_be_past(order.pair, order.serial, order.begin):
            return
        self.checked += answer is not Answer.NONE
        subject = f"{order.pair}: {order.order.service_action.name} by {order.order.requester.initiator_name}"
        if answer in (Answer.CONFLICT, Answer.REFUSED):
            if order in self._requests[order.pair]:
                self._requests[order.pair].remove(order)
            if order.sole is not None:
                self._journal.violated(
                    Invariant.RESERVATION_STATE,
                    f"{subject} ended with {answer.value}, but caused update {order.sole.version}",
                )
        states = self._during(order.pair, order.begin)
        changes = [(state, change) for state in states for change in self._list_changes(order, state)]
        may_be_sealed = self._winners.may_be_sealed(order.pair, order.serial, order.order.nexus, order.begin)
        if answer is Answer.CONFLICT and not may_be_sealed and all(change is not None for _, change in changes):
            self._journal.violated(
                Invariant.RESERVATION_STATE,
                f"{subject} got RESERVATION CONFLICT, but no concurrent state conflicts with it",
            )
        if answer is not Answer.GOOD:
            return
        if order in self._requests[order.pair]:
            self._requests[order.pair].remove(order)
        if not order.made and not any(change is not None and change.state is state for state, change in changes):
            self._journal.violated(Invariant.RESERVATION_STATE, f"{subject} returned GOOD but caused no update")
        self._check_at_both(order, subject)
        if order.order.service_action is PrOutAction.PREEMPT_AND_ABORT and order.sole is not None:
            self._fence(order, order.sole)

    def _check_at_both(self, order: PendingRequest, words: str) -> None:
        for serial in self._serials:
            if self._may_be_past(order.pair, serial, order.begin):
                continue
            at = self._records[order.pair, serial].committed.version
            if (
                order.sole is not None
                and at < order.sole.version
                and self._latest(order.pair).version >= order.sole.version
            ):
                self._journal.violated(
                    Invariant.RESERVATION_STATE, f"{words} returned GOOD, but array {serial} is still at update {at}"
                )

    def _fence(self, order: PendingRequest, entry: ReservationUpdate) -> None:
        history = self._history[order.pair]
        first = next(index for index, moment in enumerate(history) if moment.entry is entry)
        alone = self._writes_alone(order.pair, order.serial) and not self.connected(order.pair, order.serial)
        unreached = self._other(order.serial) if alone else ""
        suspended = next((self._other(each) for each in self._serials if self._writes_alone(order.pair, each)), "")
        for nexus in sorted(order.victims - {order.order.requester}, key=str):
            self._fences[order.pair].append(_Fence(nexus, first, self._journal.clock(), unreached, suspended))

    def read_keys(self, pair: str, serial: str, begin: float, generation: int, keys: list[int]) -> None:
        """Check a READ KEYS result against the states since ``begin``."""
        if self._may_be_past(pair, serial, begin):
            return
        self.checked += 1
        states = self._during(pair, begin)
        expected = [(state.generation, [made.key for made in state.registrations.values()]) for state in states]
        if not any(sorted(keys) == sorted(each) and (generation == g or not keys) for g, each in expected):
            self._journal.violated(
                Invariant.RESERVATION_STATE,
                f"{pair}: READ KEYS returned {generation}: {keys}, expected one of: {expected}",
            )

    def read_reservation(self, pair: str, serial: str, begin: float, held: tuple[int, int] | None) -> None:
        """Check a READ RESERVATION result, (key, type) or None, against the states since ``begin``."""
        if self._may_be_past(pair, serial, begin):
            return
        self.checked += 1
        states = self._during(pair, begin)
        expected = [
            None if (kind := state.reservation_type) is None else (state.holder_key, int(kind)) for state in states
        ]
        if held not in expected:
            self._journal.violated(
                Invariant.RESERVATION_STATE, f"{pair}: READ RESERVATION returned {held}, expected one of: {expected}"
            )

    # ---------------------------------------------------------------------------------------------------- access checks

    def accessed(self, pair: str, serial: str, nexus: ITNexus, begin: float, *, writes: bool, good: bool) -> None:
        """Check a read or write that returned GOOD or, if ``good`` is false, RESERVATION CONFLICT."""
        if pair not in self._history or self._may_be_past(pair, serial, begin):
            return
        self.checked += 1
        states = self._during(pair, begin)
        if not good:
            doubts = [doubt for doubt in self._doubts[pair] if doubt.until >= begin]
            states = states + [entry.state for doubt in doubts for entry in (doubt.before, doubt.entry)]
        winners = self._winners.find(pair, serial, begin)
        if all(_keeps_out(state, winner, nexus, writes=writes) is good for state in states for winner in winners):
            what = "writes" if writes else "reads"
            how = "GOOD, but is excluded" if good else "RESERVATION CONFLICT, but nothing excludes it"
            self._journal.violated(
                Invariant.RESERVATION_STATE,
                f"{pair}: {nexus.initiator_name} {what} with {how} by {states[-1]} and the winners {winners}",
            )

    def begin_write(self, value: int, nexus: ITNexus) -> None:
        """Record which nexus sends write number ``value``."""
        self._writers[value] = nexus

    def compared(self, pair: str, value: int) -> None:
        """Record that a resync has read write number ``value``, and so may copy its blocks even after a preemption."""
        self._writers.pop(value, None)

    def landed(self, serial: str, pair: str, value: int) -> None:
        """Check that a write that reached an array's page cache was not fenced by PREEMPT AND ABORT."""
        self._landed.add((serial, value))
        if serial in (self._alone.get(pair), self._cut_off.get(pair)):
            return
        for fence in self._fences.get(pair, ()):
            if fence.nexus != self._writers.get(value) or serial == fence.unreached:
                continue
            if serial == fence.suspended and (self._other(serial), value) in self._landed:
                continue
            since = self._history[pair][fence.first :]
            winners = [winner for each in self._serials for winner in self._winners.find(pair, each, since[0].since)]
            if all(_keeps_out(at.entry.state, winner, fence.nexus, writes=True) for at in since for winner in winners):
                self._journal.violated(
                    Invariant.FENCING,
                    f"{pair}: write {value} of {fence.nexus.initiator_name} reached array {serial}, although"
                    f" PREEMPT AND ABORT returned GOOD {self._journal.clock() - fence.good:.3f} s ago",
                )

    # ----------------------------------------------------------------------------------------------- at the end

    def check_equal(self) -> None:
        """Check that both arrays have the latest state. All faults must be repaired and the hosts idle."""
        for pair in self._history:
            one, other = (self._records[pair, serial] for serial in self._serials)
            if one != other or one.prepared is not None or one.committed != self._latest(pair):
                self._journal.violated(
                    Invariant.RESERVATION_STATE,
                    f"{pair}: reservations did not converge after all repairs: {one} and {other}",
                )


def _keeps_out(state: PersistentReservation, winner: str, nexus: ITNexus, *, writes: bool) -> bool:
    if writes and is_fenced(winner, nexus):
        return True
    kind = state.reservation_type
    if kind is None or state.grants_access(nexus) or is_void(winner, state, nexus):
        return False
    return writes or kind.is_exclusive_access
