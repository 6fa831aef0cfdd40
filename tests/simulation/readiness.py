"""Checks TEST UNIT READY against READ: where a path says that it is ready, multipath software tries I/O for ever."""

from collections.abc import Sequence

from initiator_shim.initiator.command_executor import execute_with_ua_retry
from initiator_shim.initiator.task import ScsiOutcome
from storage_model.standards.scsi_sense import SenseKey, decode_sense
from storage_model.standards.scsi_task import ScsiStatus
from tests.simulation.arrays import LUNS, SimulatedArray
from tests.simulation.clients import TEST_UNIT_READY, Client
from tests.simulation.journal import Journal

_SECONDS = 8.0


class Readiness:
    """Checks that no half says it is ready and refuses reads."""

    def __init__(self, journal: Journal, arrays: Sequence[SimulatedArray]) -> None:
        self._journal = journal
        self._arrays = {array.serial: array for array in arrays}

    def standing(self, pair: str, serial: str) -> object:
        """What the half answers by; None: its array does not run."""
        control = self._arrays[serial].controls.get(pair)
        if control is None:
            return None
        replica = control.replica
        return replica.record, replica.record.prepared, replica.is_connected

    async def check(self, client: Client, pair: str, serial: str, before: object, outcome: ScsiOutcome) -> None:
        """After a READ that ended with ``outcome``; ``before`` is how the half stood when it was sent.

        Raises SessionError.
        """
        refused = outcome.status == ScsiStatus.CHECK_CONDITION
        if not refused or decode_sense(outcome.sense).sense_key != SenseKey.NOT_READY:
            return
        answer = await execute_with_ua_retry(client, LUNS[pair], TEST_UNIT_READY, b"", 0, _SECONDS)
        if answer.status != ScsiStatus.GOOD:
            self._journal.outcomes["not ready"] += 1
        elif before is not None and self.standing(pair, serial) == before:
            self._journal.violated(f"{pair}: array {serial} says that it is ready, and refuses reads")
