"""The oracle for active/active pairs. It knows only the commands that hosts sent and the results that they received.

Each WWID has one linearizable history, whichever array or path a command used.
"""

import itertools
from collections import defaultdict
from dataclasses import dataclass, replace
from math import inf

from tests.campaigns.chaos.active_active.history import EMPTY, Kind, Operation, around, first_impossible
from tests.campaigns.simulation.invariants import Invariant
from tests.campaigns.simulation.journal import Journal

_UNKNOWN = -2
"""The initial value of a block, if it was overwritten before any host read it."""


@dataclass
class _Reservation:
    """A period in which a reservation may have existed, and within it the period in which it certainly did."""

    requested: float
    granted: float = inf
    contested: float = inf
    cleared: float = inf


class Oracle:
    """The histories of all WWIDs, and of the persistent reservation that excludes unregistered writers."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._numbers = itertools.count(1)
        self._histories: defaultdict[tuple[str, int], list[Operation]] = defaultdict(list)
        self._not_executed: dict[int, str] = {}
        self._retried: dict[int, float] = {}
        self._reservations: list[_Reservation] = []
        self._reserved_wwid = ""
        self._excused_at = inf
        self.checked = 0
        self.explained = 0

    def new_value(self) -> int:
        """Return a block value that has never been written."""
        return next(self._numbers)

    def add(self, wwid: str, lba: int, operation: Operation) -> None:
        """Record a command. Its ``ended`` is infinite if its outcome is unknown."""
        self._journal.note(wwid[-6:], lba, operation)
        if not self.is_excused:
            self._histories[wwid, lba].append(operation)
        elif operation.kind in (Kind.WRITE, Kind.SWAP) and operation.began <= self._excused_at:
            self._histories[wwid, lba].append(replace(operation, ended=inf))  # an earlier read may have returned it

    def not_executed(self, value: int, result: str) -> None:
        """Record that the write of ``value`` had a result, such as BUSY, which promises that it had no effect."""
        self._not_executed[value] = result

    def retried(self, value: int) -> None:
        """Record that a retry has replaced the write of ``value``, which therefore must not take effect from now on."""
        self._retried[value] = self._journal.clock()

    @property
    def is_excused(self) -> bool:
        return self._excused_at < inf

    def excuse(self, reason: str) -> None:
        """Ignore commands until :meth:`check`, because the documentation permits the loss of data from now on."""
        if not self.is_excused:
            self._journal.note("data may be lost:", reason)
            self._journal.outcomes["permitted data loss"] += 1
            self._excused_at = self._journal.clock()

    def check(self) -> None:
        """Check that the history of each block is linearizable, and start new ones. No command may be in flight."""
        for (wwid, lba), recorded in self._histories.items():
            self.checked += len(recorded)
            history = self._complete(recorded)
            if impossible := first_impossible(history):
                if impossible.kind is Kind.READ and (result := self._not_executed.get(impossible.value)):
                    self._journal.violated(
                        Invariant.LINEARIZABILITY,
                        f"{impossible}, but that write got {result}, which means not executed",
                    )
                lines = "\n    ".join(map(str, around(history, impossible)))
                self._journal.violated(
                    Invariant.LINEARIZABILITY, f"WWID {wwid}, block {lba}: {impossible}; before it:\n    {lines}"
                )
        self._histories.clear()
        self._excused_at = inf

    def _complete(self, history: list[Operation]) -> list[Operation]:
        """Add the initial value of a block, and an end to each failed write that took effect and was retried."""
        seen = {each.value for each in history if each.kind is Kind.READ}
        seen |= {each.expected for each in history if each.kind in (Kind.SWAP, Kind.MISCOMPARE)}
        observed = [
            each.value if each.kind is Kind.READ else each.expected
            for each in history
            if each.kind is Kind.READ or (each.kind is Kind.SWAP and (each.ended != inf or each.value in seen))
        ]
        written = {each.value for each in history if each.kind in (Kind.WRITE, Kind.SWAP)}
        initial = next((value for value in observed if value not in written), _UNKNOWN)
        return [Operation("the volume", Kind.WRITE, initial, EMPTY, -2.0, -1.0)] + [
            replace(each, ended=self._retried[each.value])
            if each.kind is Kind.WRITE and each.value in seen and each.value in self._retried
            else each
            for each in history
        ]

    # ---------------------------------------------------------------------------------------- persistent reservations

    def on_reserve_sent(self) -> None:
        self._reservations.append(_Reservation(self._journal.clock()))

    def on_reserved(self) -> None:
        self._reservations[-1].granted = self._journal.clock()

    def on_release_sent(self) -> None:
        """Record that a command that may remove the reservation is being sent."""
        for each in self._reservations:
            each.contested = min(each.contested, self._journal.clock())

    def on_cleared(self) -> None:
        for each in self._reservations:
            each.cleared = min(each.cleared, self._journal.clock())

    def check_admission(self, wwid: str, who: str, began: float, *, is_conflict: bool) -> None:
        """Check the result of an unregistered host's write, which has just ended, against the reservation."""
        self._reserved_wwid = self._reserved_wwid or wwid
        if self.is_excused or wwid != self._reserved_wwid:  # a volume with a new WWID has its own reservations
            return
        self.explained += 1
        now = self._journal.clock()
        if is_conflict and not any(each.cleared >= began for each in self._reservations):
            self._journal.violated(
                Invariant.NO_FALSE_REJECTION, f"{who} got RESERVATION CONFLICT, but the volume was not reserved"
            )
        if not is_conflict and any(each.granted < began and now < each.contested for each in self._reservations):
            self._journal.violated(
                Invariant.RESERVATION_ENFORCED, f"{who} wrote to a volume that another host had reserved"
            )
