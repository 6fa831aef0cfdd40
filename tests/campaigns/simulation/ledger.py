"""Checker for the commit protocol: one value per epoch, no retracted votes, no commit without both votes.

It sees each pair record as it becomes durable, and so knows the true state before either array does. An epoch counts as
committed once both arrays have stored it, as prepared or committed.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from math import inf

from storage_model.nexus import ITNexus
from storage_model.pair.record import PairEpoch, PairRecord
from storage_model.pair.states import PairState, Side
from tests.campaigns.simulation.invariants import Invariant
from tests.campaigns.simulation.journal import Journal
from tests.campaigns.simulation.winners import Winners


@dataclass
class Span:
    """A period of split brain, which lasts until ``end``."""

    end: float = inf


@dataclass(frozen=True)
class Decided:
    """An epoch and the time at which it was committed."""

    since: float
    value: PairEpoch


class Ledger:
    """The true history of epochs. Listeners in ``decided`` receive (pair, previous epoch, new epoch) in order."""

    def __init__(
        self, journal: Journal, serials: tuple[str, str], pairs: tuple[str, ...], group: tuple[str, ...] = ()
    ) -> None:
        self.winners = Winners(journal, serials, group if "quorum0" in group else ())
        self._journal = journal
        self._serials = serials
        self._records = {(pair, serial): PairRecord() for pair in pairs for serial in serials}
        self._values: dict[tuple[str, int], PairEpoch] = {}
        self._votes: set[tuple[str, str, int]] = set()
        self._takeovers: dict[tuple[str, str], bool] = {}
        self._deletions: set[tuple[str, str]] = set()
        self._by_force: dict[tuple[str, int], list[PairEpoch]] = {}
        self._alone: dict[tuple[str, str], PairEpoch] = {}
        self._split_brain_spans: dict[str, list[Span]] = {pair: [] for pair in pairs}
        self.history: dict[str, list[Decided]] = {pair: [Decided(0.0, PairEpoch())] for pair in pairs}
        self.decided: list[Callable[[str, PairEpoch, PairEpoch], None]] = []
        self.split_brain_listeners: list[Callable[[str], None]] = []
        """Listeners called with the pair when a split brain begins."""
        self.incomplete: list[Callable[[str, str], None]] = []
        """Listeners called with (pair, serial) when an inconsistent replica or its resync image is promoted."""

    def truth(self, pair: str) -> PairEpoch:
        """Return the latest committed epoch."""
        return self.history[pair][-1].value

    def record(self, pair: str, serial: str) -> PairRecord:
        """Return an array's durable record of the pair."""
        return self._records[pair, serial]

    def whole(self, pair: str) -> bool:
        """Return True if the P-VOL has durably recorded that it has been in sync in the latest epoch."""
        value = self.truth(pair)
        record = self._records.get((pair, value.p_serial), PairRecord())
        return record.committed == value and record.was_in_sync

    def forced(self, pair: str, serial: str, *, incomplete: bool = False) -> None:
        """Register a forced takeover, which replaces the peer's vote.

        With ``incomplete``, the takeover may also promote a superseded or inconsistent replica.
        """
        self._takeovers[pair, serial] = incomplete

    def given_up(self, pair: str, serial: str) -> None:
        """Register a forced deletion, which replaces the peer's vote."""
        self._deletions.add((pair, serial))

    def is_split_brain(self, pair: str) -> bool:
        """Return True while the pair is in split brain."""
        spans = self._split_brain_spans[pair]
        return bool(spans) and spans[-1].end == inf

    def left_behind(self, pair: str, serial: str, begin: float) -> bool:
        """Return True if a forced takeover had superseded the array, perhaps unknown to it, at any time since
        ``begin``.

        During a split brain this is true of both arrays.
        """
        if any(span.end >= begin for span in self._split_brain_spans[pair]):
            return True
        return any(value.superseded == serial for value in self._during(pair, begin, self._journal.clock()))

    def on_rollback(self, serial: str, records: Mapping[str, PairRecord]) -> None:
        """Register that an array was restored to these records. Its earlier votes still count."""
        for pair, record in records.items():
            self._store(serial, pair, record)

    def _store(self, serial: str, pair: str, record: PairRecord) -> None:
        self._records[pair, serial] = record
        if pair == "quorum0":
            self.winners.on_saved(serial, record.find_sole_writer(serial))

    def saved(self, serial: str, pair: str, record: PairRecord) -> None:
        """Check and register a pair record that has become durable."""
        before = self._records[pair, serial]
        accepted = f", vote {record.prepared.epoch}" if record.prepared is not None else ""
        self._journal.note(serial, pair, _describe(record.committed), "now", record.state.name + accepted)
        if record.committed.epoch < before.committed.epoch:
            self._journal.violated(
                Invariant.EPOCH_AGREEMENT, f"{pair}: array {serial} rolled back to epoch {record.committed.epoch}"
            )
        self._store(serial, pair, record)
        if record.committed.epoch > before.committed.epoch:
            if self._is_lone_race(serial, pair, before, record):  # first, because it must not use up a takeover
                self._go_alone(serial, pair, record.committed)
            elif self._is_forced(serial, pair, record.committed):
                self._force(serial, pair, before, record)
            elif self._is_deletion(serial, pair, record.committed):
                self._go_alone(serial, pair, record.committed)
        self._join(pair)
        self._votes_of(serial, pair, record)
        if record.committed.epoch > self.truth(pair).epoch:
            self._journal.violated(
                Invariant.EPOCH_AGREEMENT,
                f"{pair}: array {serial} committed epoch {record.committed.epoch} without the peer's vote",
            )

    def _is_forced(self, serial: str, pair: str, value: PairEpoch) -> bool:
        alone = (pair, serial) in self._takeovers and value.p_serial == serial and value.superseded not in ("", serial)
        return alone and self._values.get((pair, value.epoch)) != value

    def _force(self, serial: str, pair: str, before: PairRecord, record: PairRecord) -> None:
        """Check and register a forced takeover. It may promote a replica that does not know that it is superseded."""
        incomplete = self._takeovers.pop((pair, serial))
        value = record.committed
        restores = record.is_restoring
        own_side = Side.P_VOL if before.committed.p_serial == serial else Side.S_VOL
        whole = before.was_in_sync or before.committed.source is own_side
        if (before.committed.superseded == serial or not whole) and not (incomplete or restores):
            what = "which is superseded" if whole else "whose replica is inconsistent"
            self._journal.violated(Invariant.PROMOTION, f"{pair}: epoch {value.epoch} promotes array {serial}, {what}")
        self._go_alone(serial, pair, value)
        if restores or not whole:  # tests.campaigns.simulation.images checks the contents of a restored replica
            self._journal.outcomes["takeover with image" if restores else "incomplete half promoted"] += 1
            for listener in self.incomplete:
                listener(pair, serial)

    def _is_deletion(self, serial: str, pair: str, value: PairEpoch) -> bool:
        """Return True if this is the array's own forced deletion, rather than one that it adopted or voted for."""
        alone = (pair, serial) in self._deletions and value.state is PairState.SMPL
        return alone and self._values.get((pair, value.epoch)) != value

    def _is_lone_race(self, serial: str, pair: str, before: PairRecord, record: PairRecord) -> bool:
        """Return True if an array that has taken over changes only the owner or the arming of its quorum disk."""
        if record.forced_at != before.forced_at:
            return False

        old = before.committed
        new = record.committed
        has_taken_over = bool(old.superseded) and old.p_serial == serial
        keeps_roles = (new.state, new.p_serial, new.superseded) == (PairState.PSUE, serial, old.superseded)
        changes_ownership = (new.owner, new.should_arm) != (old.owner, old.should_arm)
        return has_taken_over and keeps_roles and changes_ownership and self._values.get((pair, new.epoch)) != new

    def _go_alone(self, serial: str, pair: str, value: PairEpoch) -> None:
        """Commit an epoch without the peer's vote. Any epoch that only the peer has prepared becomes void."""
        self._by_force.setdefault((pair, value.epoch), []).append(value)
        other = next(each for each in self._serials if each != serial)
        self._alone[pair, serial] = value
        theirs = self._records[pair, other].committed
        if theirs == self._alone.get((pair, other)) and not self.is_split_brain(pair):
            self._split_brain_spans[pair].append(Span())
            self._journal.note(pair, "SPLIT BRAIN", _describe(theirs), "and", _describe(value))
            self._journal.outcomes["split brain"] += 1
            for listener in self.split_brain_listeners:
                listener(pair)
        self._values[pair, value.epoch] = value
        if value.epoch >= self.truth(pair).epoch:
            self._decide(pair, value)

    def _join(self, pair: str) -> None:
        """End a split brain if both arrays now have the same committed epoch."""
        one, other = (self._records[pair, serial] for serial in self._serials)
        if not self.is_split_brain(pair) or one.committed != other.committed:
            return
        self._split_brain_spans[pair][-1].end = self._journal.clock()
        self._journal.note(pair, "no longer apart:", _describe(one.committed))
        for serial in self._serials:
            self._votes_of(serial, pair, self._records[pair, serial])

    def _votes_of(self, serial: str, pair: str, record: PairRecord) -> None:
        if self.is_split_brain(pair):
            return  # votes are not counted during a split brain
        for value in (record.committed, record.prepared):
            if value is not None:
                self._vote(serial, pair, value)
        self._count(pair, record)

    def _vote(self, serial: str, pair: str, value: PairEpoch) -> None:
        """Register a vote and check that its epoch has only one value, except after a forced takeover."""
        alone = self._by_force.get((pair, value.epoch), ())
        if value in alone or (alone and value != self._records[pair, serial].committed):
            return
        known = self._values.setdefault((pair, value.epoch), value)
        if known != value and known.group and self._by_force and known.epoch > self.truth(pair).epoch:
            # A forced takeover of one pair voids the group's proposal (``storage_model.pair.agreement``).
            self._votes -= {(pair, each, known.epoch) for each in self._serials}
            known = self._values[pair, value.epoch] = value
        self._votes.add((pair, serial, value.epoch))
        if known != value:
            self._journal.violated(
                Invariant.EPOCH_AGREEMENT,
                f"{pair}: epoch {value.epoch} has two values: {_describe(known)} and {_describe(value)}",
            )

    def _count(self, pair: str, record: PairRecord) -> None:
        for value in (record.committed, record.prepared):
            if value is None or value.epoch <= self.truth(pair).epoch:
                continue
            if all((pair, serial, value.epoch) in self._votes for serial in self._serials):
                outdated = self.truth(pair).superseded
                if outdated and value.p_serial == outdated and value.state is not PairState.COPY:
                    self._journal.violated(
                        Invariant.PROMOTION,
                        f"{pair}: epoch {value.epoch} promotes array {outdated}, which is superseded",
                    )
                self._decide(pair, value)

    def _decide(self, pair: str, value: PairEpoch) -> None:
        before = self.truth(pair)
        self.history[pair].append(Decided(self._journal.clock(), value))
        self._journal.note(pair, "DECIDED", _describe(value))
        for listener in self.decided:
            listener(pair, before, value)

    # -------------------------------------------------------------------------------------------- results seen by hosts

    def _during(self, pair: str, begin: float, end: float) -> list[PairEpoch]:
        history = self.history[pair]
        last = len(history) - 1
        return [
            entry.value
            for index, entry in enumerate(history)
            if entry.since <= end and (index == last or history[index + 1].since >= begin)
        ]

    def reserved(self, pair: str, serial: str, nexus: ITNexus, begin: float, end: float) -> None:
        """Check that a host whose RESERVE returned GOOD was the committed owner at some time during the command."""
        if self.left_behind(pair, serial, begin):
            return
        self.winners.on_reserved(nexus.initiator_name)
        epochs = self._during(pair, begin, end)
        if not any(_owned_by_host(value, serial, nexus) for value in epochs):
            self._journal.violated(
                Invariant.ONE_OWNER,
                f"{pair}: {nexus.initiator_name} got GOOD, but the owner was {[str(v.owner) for v in epochs]}",
            )

    def written(self, pair: str, serial: str, nexus: ITNexus, begin: float, end: float) -> None:
        """Check that no other host owned the quorum volume throughout an acknowledged write."""
        if self.left_behind(pair, serial, begin):
            return
        epochs = self._during(pair, begin, end)
        if not any(value.owner is None or _owned_by_host(value, serial, nexus) for value in epochs):
            self._journal.violated(
                Invariant.ONE_OWNER,
                f"{pair}: a write by {nexus.initiator_name} was acknowledged while {epochs[0].owner} owned the volume",
            )


def _owned_by_host(value: PairEpoch, serial: str, nexus: ITNexus) -> bool:
    """Return True if any login of the nexus's host owns the epoch."""
    owner = value.owner
    return owner is not None and (owner.serial, owner.nexus.initiator_name) == (serial, nexus.initiator_name)


def _describe(value: PairEpoch) -> str:
    owner = f" owner {value.owner.nexus.initiator_name}" if value.owner is not None else ""
    good = f" good {value.source.name}"
    left = f" outdated {value.superseded}" if value.superseded else " forced" if value.is_forced else ""
    return f"epoch {value.epoch} P {value.p_serial or '-'} {value.state.name}{good}{owner}{left}"
