"""Fault injection that restores an array's disk from an earlier backup or snapshot.

It applies only to an array that has had only S-VOLs since the backup. Rolling back a P-VOL could lose acknowledged
writes that the peer cannot restore.
"""

import asyncio
from dataclasses import dataclass

from storage_model.pair.states import PairState
from tests.campaigns.simulation.arrays import Image, SimulatedArray
from tests.campaigns.simulation.copies import Copies
from tests.campaigns.simulation.journal import Journal
from tests.campaigns.simulation.ledger import Ledger

BACKUP_SECONDS = 0.3


@dataclass(frozen=True)
class _Backup:
    taken: float
    image: Image


class Backups:
    """The latest backup of each array."""

    def __init__(
        self,
        arrays: tuple[SimulatedArray, SimulatedArray],
        pairs: tuple[str, ...],
        ledger: Ledger,
        copies: Copies,
        journal: Journal,
    ) -> None:
        self._arrays = arrays
        self._pairs = pairs
        self._ledger = ledger
        self._copies = copies
        self._journal = journal
        self._kept: dict[str, _Backup] = {}

    async def keep(self) -> None:
        """Periodically back up each array whose last backup cannot be restored."""
        while True:
            await asyncio.sleep(BACKUP_SECONDS)
            for array in self._arrays:
                if not self.fits(array):
                    self._take(array)

    def _take(self, array: SimulatedArray) -> None:
        """Back up the array if it has only S-VOLs and its records are current."""
        records = array.state.records
        if all(
            pair in records
            and records[pair].committed == self._ledger.truth(pair)
            and self._s_vol_since(array, pair, None)
            for pair in self._pairs
        ):
            self._kept[array.name] = _Backup(self._journal.clock(), array.image())

    def fits(self, array: SimulatedArray) -> bool:
        """Return True if the array has a restorable backup and the peer has since seen a newer generation of it."""
        backup = self._kept.get(array.name)
        if backup is None or not all(self._s_vol_since(array, pair, backup.taken) for pair in self._pairs):
            return False
        (other,) = (each for each in self._arrays if each is not array)
        return other.state.generation.peer > backup.image.state.generation.own

    def _s_vol_since(self, array: SimulatedArray, pair: str, since: float | None) -> bool:
        """Return True if the array has had a read-only S-VOL ever since ``since``, or has one now if that is None."""
        history = self._ledger.history[pair]
        first = next((n for n, entry in enumerate(history) if since is not None and entry.since > since), len(history))
        return all(
            entry.value.p_serial not in ("", array.serial)
            and entry.value.state is not PairState.SMPL
            and not entry.value.s_vol_writable
            for entry in history[max(0, first - 1) :]
        )

    def restore(self, array: SimulatedArray) -> None:
        """Restore the array's backup and inform the checkers. The array must be powered off."""
        backup = self._kept.pop(array.name)
        array.restore(backup.image)
        self._ledger.on_rollback(array.serial, array.state.records)
        self._copies.on_rollback({pair: self._ledger.truth(pair).epoch for pair in self._pairs})
