"""Checker that TEST UNIT READY agrees with READ. Multipath software retries I/O forever on a path that is ready."""

from collections.abc import Sequence

from initiator_shim.initiator.command_executor import execute_with_ua_retry
from initiator_shim.initiator.task import ScsiOutcome
from storage_model.standards.scsi_sense import SenseKey, decode_sense
from storage_model.standards.scsi_task import ScsiStatus
from tests.campaigns.simulation.arrays import LUNS, SimulatedArray
from tests.campaigns.simulation.clients import Client
from tests.campaigns.simulation.invariants import Invariant
from tests.campaigns.simulation.journal import Journal
from tests.support.cdbs import TEST_UNIT_READY

_SECONDS = 8.0


class Readiness:
    """Checks that no replica reports ready while it fails reads with NOT READY."""

    def __init__(self, journal: Journal, arrays: Sequence[SimulatedArray]) -> None:
        self._journal = journal
        self._arrays = {array.serial: array for array in arrays}

    def standing(self, pair: str, serial: str) -> object:
        """Return the state that determines the replica's readiness, or None if its array is not running."""
        control = self._arrays[serial].controls.get(pair)
        if control is None:
            return None
        replica = control.replica
        return replica.record, replica.record.prepared, replica.is_connected

    async def check(self, client: Client, pair: str, serial: str, before: object, outcome: ScsiOutcome) -> None:
        """If a READ failed with NOT READY, check that TEST UNIT READY fails too.

        ``before`` is the result of :meth:`standing` when the READ was sent. Raise ``SessionError``.
        """
        refused = outcome.status == ScsiStatus.CHECK_CONDITION
        if not refused or decode_sense(outcome.sense).sense_key != SenseKey.NOT_READY:
            return
        answer = await execute_with_ua_retry(client, LUNS[pair], TEST_UNIT_READY, b"", 0, _SECONDS)
        if answer.status != ScsiStatus.GOOD:
            self._journal.outcomes["not ready"] += 1
        elif before is not None and self.standing(pair, serial) == before:
            self._journal.violated(
                Invariant.READINESS, f"{pair}: array {serial} passes TEST UNIT READY but fails reads with NOT READY"
            )
