"""Checker for consistency groups (I9): atomic commits, atomic suspension and crash-consistent S-VOLs.

Each metadata transaction is checked when it becomes durable. Crash consistency is checked with dependent writes: each
step is written to the log volume and, once acknowledged, to the data volume. The log must therefore be at the same step
as the data or one step ahead.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.record import PairEpoch, PairRecord
from storage_model.pair.states import PairState
from tests.campaigns.simulation.disks import BLOCK
from tests.campaigns.simulation.features import DATA, LOG
from tests.campaigns.simulation.invariants import Invariant
from tests.campaigns.simulation.journal import Journal
from tests.campaigns.simulation.ledger import Ledger

_SUSPENDED = (PairState.PSUS, PairState.PSUE)


def lba_of(writer: int) -> int:
    """Return the LBA that belongs to this writer on the log and data volumes. No other workload writes it."""
    return writer * REGION_BYTES // BLOCK + 13


type Epochs = tuple[int, int]
"""The epochs of the log pair and the data pair."""


@dataclass(frozen=True)
class _Done:
    """A writer's last step that was acknowledged on both volumes while both pairs were in PAIR in ``epochs``."""

    step: int
    serial: str
    epochs: Epochs


class Groups:
    """The checker for the group ``pairs``.

    ``number_at(serial, pair, lba)`` returns the write number in a block. ``mirrors(pair, serial)`` returns whether the
    array has the P-VOL of a mirroring pair, according to its in-memory state.
    """

    def __init__(
        self,
        journal: Journal,
        ledger: Ledger,
        serials: tuple[str, str],
        pairs: tuple[str, ...],
        number_at: Callable[[str, str, int], int],
        mirrors: Callable[[str, str], bool],
    ) -> None:
        self._journal = journal
        self._ledger = ledger
        self._serials = serials
        self._pairs = pairs
        self._number_at = number_at
        self._mirrors = mirrors
        self._ballots: dict[tuple[str, int], dict[str, PairEpoch]] = {}
        self._steps: dict[int, int] = {0: 0}
        self._done: dict[int, _Done] = {}
        self._suspended: tuple[str, Epochs] | None = None
        """The P-VOL array's serial number and the epochs, while log and data are suspended together."""
        self.images = 0
        """Number of crash-consistency checks performed."""

    # ---------------------------------------------------------------------------------------------------- durable state

    def saved(self, serial: str, before: Mapping[str, PairRecord], records: Mapping[str, PairRecord]) -> None:
        """Check one transaction of an array, given the previous and the new records."""
        changed = {pair: record for pair, record in records.items() if pair in self._pairs}
        if not changed or len(self._pairs) < 2:
            return
        self._check_ballots(serial, changed)
        self._check_suspension(serial, {pair: before[pair] for pair in self._pairs}, changed)

    def _check_ballots(self, serial: str, changed: Mapping[str, PairRecord]) -> None:
        """Check that an array commits all pairs of a group proposal together."""
        votes = {pair: r.prepared for pair, r in changed.items() if r.prepared is not None and r.prepared.group}
        if votes and (next(iter(votes)), next(iter(votes.values())).epoch) not in self._ballots:
            for pair, value in votes.items():
                self._ballots[pair, value.epoch] = votes
        for pair, record in changed.items():
            ballot = self._ballots.get((pair, record.committed.epoch), {})
            if ballot.get(pair) != record.committed:
                continue  # committed individually, or replaced by a forced takeover
            for other, value in ballot.items():
                epoch = self._ledger.record(other, serial).committed.epoch
                if epoch < value.epoch and not self._ledger.truth(other).superseded:
                    self._journal.violated(
                        Invariant.ATOMIC_GROUP,
                        f"array {serial} committed part of a group proposal: {other} lacks epoch {value.epoch},"
                        f" but {pair} has epoch {record.committed.epoch}",
                    )

    def _check_suspension(
        self, serial: str, before: Mapping[str, PairRecord], changed: Mapping[str, PairRecord]
    ) -> None:
        """Check that a fault suspends all of the array's mirroring P-VOLs together, and track the suspension."""
        faulty = {
            pair
            for pair, record in changed.items()
            if record.state is PairState.PSUE
            and before[pair].state in (PairState.COPY, PairState.PAIR)
            and record.committed == before[pair].committed
            and self._mirrors(pair, serial)
        }
        left = {
            pair
            for pair in self._pairs
            if faulty
            and pair not in faulty
            and before[pair].committed.p_serial == serial
            and self._mirrors(pair, serial)
        }
        if left:
            self._journal.violated(
                Invariant.ATOMIC_GROUP,
                f"array {serial} suspends {sorted(faulty)} after an error, but {sorted(left)} keep mirroring",
            )
        if LOG not in self._pairs or not {LOG, DATA} & changed.keys():
            return
        log, data = (changed.get(pair, before[pair]) for pair in (LOG, DATA))
        if {log.committed.p_serial, data.committed.p_serial} != {serial}:
            moved = [r for r in changed.values() if r.state not in _SUSPENDED or r.committed.p_serial == serial]
            if moved or (self._suspended is not None and self._suspended[0] == serial):
                self._mirrors_again()
            return
        as_one = {LOG, DATA} <= changed.keys() and all(before[pair].state is PairState.PAIR for pair in (LOG, DATA))
        if as_one and log.state is data.state and log.state in _SUSPENDED:
            self._suspended = serial, (before[LOG].committed.epoch, before[DATA].committed.epoch)
        elif not (log.state in _SUSPENDED and data.state in _SUSPENDED and log.state is data.state):
            self._mirrors_again()

    # ------------------------------------------------------------------------------------------------- dependent writes

    def step(self, value: int, step: int) -> None:
        """Record that write number ``value`` carries ``step``."""
        self._steps[value] = step

    def mirroring(self, serial: str) -> Epochs | None:
        """Return the epochs if both pairs are in PAIR with their P-VOLs at this array, otherwise None."""
        log, data = (self._ledger.record(pair, serial) for pair in (LOG, DATA))
        whole = all(each.state is PairState.PAIR and each.committed.p_serial == serial for each in (log, data))
        return (log.committed.epoch, data.committed.epoch) if whole else None

    def done(self, writer: int, step: int, serial: str, logged: Epochs | None) -> None:
        """Record a step acknowledged on both volumes. ``logged`` is :meth:`mirroring` as of the log write."""
        if logged is not None and self.mirroring(serial) == logged:
            self._done[writer] = _Done(step, serial, logged)

    def _mirrors_again(self) -> None:
        """Check the suspended S-VOLs one last time before mirroring resumes."""
        self.check()
        self._suspended = None

    def check(self) -> None:
        """Check that the S-VOLs are crash-consistent, if the group is suspended."""
        if self._suspended is None:
            return
        serial, epochs = self._suspended
        other = next(each for each in self._serials if each != serial)
        for writer, done in self._done.items():
            if done.serial != serial or done.epochs != epochs:
                continue
            log, data = (self._steps.get(self._number_at(other, pair, lba_of(writer)), -1) for pair in (LOG, DATA))
            self.images += 1
            self._journal.outcomes["suspended group checked"] += 1
            if not data <= log <= data + 1:
                self._journal.violated(
                    Invariant.ATOMIC_GROUP,
                    f"the suspended S-VOLs at array {other} are not crash-consistent: the log is at step {log}, the"
                    f" data at step {data}, and the last acknowledged step is {done.step}",
                )
