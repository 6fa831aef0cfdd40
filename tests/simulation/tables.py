"""Checks persistent reservations of pairs: one table at both arrays, and every answer explained by its history.

As the :class:`Ledger` does of epochs, it sees each array's record of a table at the moment when it is durable, and so
knows when an entry is decided: both arrays have it, as a vote or in force. What hosts are told must have been so at
some moment while they waited; an entry must be what one of their orders made of the table before it.
"""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from enum import Enum

from storage_model.errors import CheckCondition
from storage_model.nexus import ITNexus
from storage_model.pair.record import PairEpoch
from storage_model.pair.states import PairState
from storage_model.reservations.persistent import PersistentReservation, ReservationChange
from storage_model.reservations.replicated import ReservationRecord, ReservationUpdate, target_port_offset
from storage_model.reservations.request import PrOutRequest
from storage_model.standards.scsi_cdb import PersistentReserveOut
from tests.simulation.journal import Journal


class Answer(Enum):
    """To a PERSISTENT RESERVE OUT."""

    GOOD = "GOOD"
    CONFLICT = "RESERVATION CONFLICT"
    REFUSED = "ILLEGAL REQUEST"
    NONE = "nothing that says what became of it"


@dataclass(frozen=True)
class _Moment:
    """From ``since`` on, this is the table."""

    since: float
    entry: ReservationUpdate


@dataclass
class _Doubt:
    """A vote of one array: there hosts are kept out by either table until it knows that the vote is decided."""

    before: ReservationUpdate
    entry: ReservationUpdate
    since: float
    until: float = float("inf")


@dataclass
class Order:
    """A PERSISTENT RESERVE OUT of a host. ``made`` are the entries that it may have made, ``sole`` that it must have:
    no other order can be their reason."""

    pair: str
    serial: str
    order: PrOutRequest
    begin: float
    made: list[ReservationUpdate] = field(default_factory=list)
    sole: ReservationUpdate | None = None
    victims: frozenset[ITNexus] = frozenset()
    """The nexuses that PREEMPT AND ABORT preempts, by the entry that it made."""

    def change(self, state: PersistentReservation) -> ReservationChange | None:
        """What it makes of a table; None if nothing, as it conflicts or is wrong."""
        try:
            return self.order.parse_action(lambda name: ())[0](state)
        except CheckCondition:
            return None


@dataclass(frozen=True)
class _Fence:
    """PREEMPT AND ABORT was answered GOOD at ``good``, and excludes ``nexus`` since the moment numbered ``first``."""

    nexus: ITNexus
    first: int
    good: float
    unreached: str
    """The S-VOL's array, if the link broke after its vote: then the other one answers alone."""


class Tables:
    """Knows the tables of the pairs ``pairs``; nexuses are named by the ports of the pair's table.

    ``accepts_unmirrored_writes``: does an array have the P-VOL of a pair, whose writes the S-VOL does not get?
    """

    def __init__(
        self,
        journal: Journal,
        serials: tuple[str, str],
        pairs: tuple[str, ...],
        writes_alone: Callable[[str, str], bool],
    ) -> None:
        self._journal = journal
        self._writes_alone = writes_alone
        self._serials = serials
        self._records = {(pair, serial): ReservationRecord() for pair in pairs for serial in serials}
        self._history = {pair: [_Moment(0.0, ReservationUpdate())] for pair in pairs}
        self._entries: dict[tuple[str, tuple[int, int]], ReservationUpdate] = {}
        self._doubts: dict[str, list[_Doubt]] = {pair: [] for pair in pairs}
        self._orders: dict[str, list[Order]] = {pair: [] for pair in pairs}
        self._fences: dict[str, list[_Fence]] = {pair: [] for pair in pairs}
        self._writers: dict[int, ITNexus] = {}
        self._alone = dict.fromkeys(pairs, "")
        """The array that a takeover by force left behind."""
        self._cut_off = dict.fromkeys(pairs, "")
        """The S-VOL's array, while that of the P-VOL has decided entries alone."""
        self._met = {(pair, serial): -1.0 for pair in pairs for serial in serials}
        """Until then it was left behind: what it told meanwhile may be the past."""
        self.connected: Callable[[str, str], bool] = lambda pair, serial: True
        """Whether that array reaches the other half now."""
        self.checked = 0
        """Answers that were compared with the table's history."""

    def nexus(self, serial: str, nexus: ITNexus) -> ITNexus:
        """Translate a nexus of one array to the one that the pair's table has for it."""
        return replace(nexus, target_port=target_port_offset(serial, self._other(serial)) + nexus.target_port)

    def _other(self, serial: str) -> str:
        return next(other for other in self._serials if other != serial)

    # --------------------------------------------------------------------------------------- what arrays make durable

    def saved(self, serial: str, pair: str, record: ReservationRecord) -> None:
        """An array's record of a table is durable."""
        before = self._records[pair, serial]
        self._records[pair, serial] = record
        entry, vote = record.committed, record.prepared
        if vote is not None:
            self._journal.note(serial, pair, "votes for", *vote.update.version, vote.update.state)
        if entry != before.committed:
            self._journal.note(serial, pair, "has reservations", *entry.version, entry.state)
        self._doubt(pair, before, record)
        if entry.version < before.committed.version and self._alone[pair] != serial:
            self._journal.violated(f"{pair}: array {serial} goes back to reservations {entry.version}")
        known = self._entries.setdefault((pair, entry.version), entry)
        if known != entry:
            self._journal.violated(
                f"{pair}: two tables are entry {entry.version}: at array {serial} {entry.state}, before {known.state}"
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
        """The other array has it as well: what an array that was left behind decides by itself does not count."""
        other = self._records[pair, self._other(serial)]
        return entry in (other.committed, other.prepared and other.prepared.update)

    def _decide(self, pair: str, serial: str, last: ReservationUpdate, entry: ReservationUpdate) -> None:
        """The second of the two has it. It is one order's work, done to the table before it."""
        if not self._voted(pair, serial, entry) and self._alone[pair] != self._other(serial):
            self._cut_off[pair] = self._other(serial)
            if not self._writes_alone(pair, serial):
                self._journal.violated(
                    f"{pair}: array {serial} holds reservations {entry.version} for decided, without the other one's vote"
                )
        before = last.state
        made = [(order, order.change(before)) for order in self._orders[pair]]
        reasons = [(order, change) for order, change in made if change and change.state == entry.state]
        if not reasons:
            self._journal.violated(f"{pair}: reservations {entry.version}, {entry.state}: no host's order makes these")
        for order, change in reasons:
            order.made.append(entry)
            order.victims = change.preempted
        if len(reasons) == 1:
            reasons[0][0].sole = entry
            self._orders[pair].remove(reasons[0][0])  # it does not act again
        self._history[pair].append(_Moment(self._journal.clock(), entry))

    def decided(self, pair: str, before: PairEpoch, value: PairEpoch) -> None:
        """See ``Ledger.decided``: without a pair there is no table."""
        if pair not in self._history:
            return
        if before.superseded and not value.superseded:
            self._met[pair, before.superseded] = self._journal.clock()
        self._alone[pair] = value.superseded
        if value.state is PairState.SMPL and self._latest(pair) != ReservationUpdate():
            if self._latest(pair).state.registrations:
                self._journal.violated(f"{pair}: epoch {value.epoch} deletes the pair while hosts are registered")
            self._history[pair].append(_Moment(self._journal.clock(), ReservationUpdate()))

    def forgotten(self, serial: str, pair: str) -> None:
        """An array's record of the pair is SMPL, durably."""
        if (pair, serial) in self._records:
            self._doubt(pair, self._records[pair, serial], ReservationRecord())
            self._records[pair, serial] = ReservationRecord()

    # ---------------------------------------------------------------------------------------------- what hosts are told

    def _during(self, pair: str, begin: float) -> list[PersistentReservation]:
        """The tables from ``begin`` until now."""
        history = self._history[pair]
        first = len(history) - 1
        while first > 0 and history[first].since >= begin:
            first -= 1
        return [moment.entry.state for moment in history[first:]]

    def _may_be_past(self, pair: str, serial: str, begin: float) -> bool:
        return serial in (self._alone[pair], self._cut_off[pair]) or self._met[pair, serial] >= begin

    def begin_order(self, pair: str, serial: str, order: PrOutRequest) -> Order:
        placed = replace(order, port_offset=target_port_offset(serial, self._other(serial)))
        begun = Order(pair, serial, placed, self._journal.clock())
        self._orders[pair].append(begun)
        return begun

    def end_order(self, order: Order, answer: Answer) -> None:
        """Whoever gets no answer may find it carried out later."""
        if self._may_be_past(order.pair, order.serial, order.begin):
            return
        self.checked += answer is not Answer.NONE
        words = f"{order.pair}: {order.order.service_action.name} by {order.order.requester.initiator_name}"
        if answer in (Answer.CONFLICT, Answer.REFUSED):
            if order in self._orders[order.pair]:
                self._orders[order.pair].remove(order)
            if order.sole is not None:
                self._journal.violated(f"{words} ended with {answer.value}, but has made {order.sole.version}")
        changes = [(state, order.change(state)) for state in self._during(order.pair, order.begin)]
        if answer is Answer.CONFLICT and all(change is not None for _, change in changes):
            self._journal.violated(f"{words} conflicts with none of the tables meanwhile")
        if answer is not Answer.GOOD:
            return
        if order in self._orders[order.pair]:
            self._orders[order.pair].remove(order)
        if not order.made and not any(change is not None and change.state is state for state, change in changes):
            self._journal.violated(f"{words} was answered GOOD, but has made no entry")
        self._check_at_both(order, words)
        if order.order.service_action is PersistentReserveOut.PREEMPT_AND_ABORT and order.sole is not None:
            self._fence(order, order.sole)

    def _check_at_both(self, order: Order, words: str) -> None:
        for serial in self._serials:
            if self._may_be_past(order.pair, serial, order.begin):
                continue
            at = self._records[order.pair, serial].committed.version
            if (
                order.sole is not None
                and at < order.sole.version
                and self._latest(order.pair).version >= order.sole.version
            ):
                self._journal.violated(f"{words} was answered GOOD, but array {serial} has reservations {at}")

    def _fence(self, order: Order, entry: ReservationUpdate) -> None:
        history = self._history[order.pair]
        first = next(index for index, moment in enumerate(history) if moment.entry is entry)
        alone = self._writes_alone(order.pair, order.serial) and not self.connected(order.pair, order.serial)
        unreached = self._other(order.serial) if alone else ""
        for nexus in sorted(order.victims - {order.order.requester}, key=str):
            self._fences[order.pair].append(_Fence(nexus, first, self._journal.clock(), unreached))

    def read_keys(self, pair: str, serial: str, begin: float, generation: int, keys: list[int]) -> None:
        """What READ KEYS answered."""
        if self._may_be_past(pair, serial, begin):
            return
        self.checked += 1
        states = self._during(pair, begin)
        told = [(state.generation, [made.key for made in state.registrations.values()]) for state in states]
        if not any(sorted(keys) == sorted(each) and (generation == g or not keys) for g, each in told):
            self._journal.violated(f"{pair}: READ KEYS gives {generation}: {keys}, the tables meanwhile: {told}")

    def read_reservation(self, pair: str, serial: str, begin: float, held: tuple[int, int] | None) -> None:
        """What READ RESERVATION answered: key and type."""
        if self._may_be_past(pair, serial, begin):
            return
        self.checked += 1
        states = self._during(pair, begin)
        told = [None if (kind := state.reservation_type) is None else (state.holder_key, int(kind)) for state in states]
        if held not in told:
            self._journal.violated(f"{pair}: READ RESERVATION gives {held}, the tables meanwhile: {told}")

    # ----------------------------------------------------------------------------------------------- what is let in

    def accessed(self, pair: str, serial: str, nexus: ITNexus, begin: float, *, writes: bool, good: bool) -> None:
        """A read or write by a nexus was answered GOOD, or else RESERVATION CONFLICT."""
        if pair not in self._history or self._may_be_past(pair, serial, begin):
            return
        self.checked += 1
        states = self._during(pair, begin)
        if not good:
            doubts = [doubt for doubt in self._doubts[pair] if doubt.until >= begin]
            states = states + [entry.state for doubt in doubts for entry in (doubt.before, doubt.entry)]
        if not any(_keeps_out(state, nexus, writes=writes) is not good for state in states):
            what = "writes" if writes else "reads"
            how = "GOOD, but is excluded" if good else "RESERVATION CONFLICT, but nothing excludes it"
            self._journal.violated(f"{pair}: {nexus.initiator_name} {what} with {how} by {states[-1]}")

    def begin_write(self, value: int, nexus: ITNexus) -> None:
        """The number of a write, and who makes it."""
        self._writers[value] = nexus

    def landed(self, serial: str, pair: str, value: int) -> None:
        """A host's write has reached the page cache of an array."""
        if serial in (self._alone.get(pair), self._cut_off.get(pair)):
            return
        for fence in self._fences.get(pair, ()):
            if fence.nexus != self._writers.get(value) or serial == fence.unreached:
                continue
            since = self._history[pair][fence.first :]
            if all(_keeps_out(moment.entry.state, fence.nexus, writes=True) for moment in since):
                self._journal.violated(
                    f"{pair}: write {value} of {fence.nexus.initiator_name} lands at array {serial}, although"
                    f" PREEMPT AND ABORT was answered GOOD {self._journal.clock() - fence.good:.3f} s ago"
                )

    # ----------------------------------------------------------------------------------------------- at the end

    def check_equal(self) -> None:
        """When all is healed and quiet."""
        for pair in self._history:
            one, other = (self._records[pair, serial] for serial in self._serials)
            if one != other or one.prepared is not None or one.committed != self._latest(pair):
                self._journal.violated(f"{pair}: when all is healed the tables are {one} and {other}")


def _keeps_out(state: PersistentReservation, nexus: ITNexus, *, writes: bool) -> bool:
    kind = state.reservation_type
    if kind is None or state.grants_access(nexus):
        return False
    return writes or kind.is_exclusive_access
