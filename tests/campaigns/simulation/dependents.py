"""A workload of dependent writes, like a database's log and data on two volumes of one consistency group."""

import asyncio
from collections.abc import Awaitable, Callable
from random import Random

from initiator_shim.initiator.session_errors import SessionError
from initiator_shim.initiator.task import ScsiOutcome
from storage_model.standards.scsi_task import ScsiStatus
from tests.campaigns.simulation.features import DATA, LOG
from tests.campaigns.simulation.groups import Epochs, Groups, lba_of

_THINK = 0.02

type WriteStep = Callable[[str, range, int], Awaitable[ScsiOutcome]]
"""Callback (pair, LBAs, step) that writes one step with FUA. Raises ``SessionError``."""


class Dependents:
    """One host's dependent writes. Each write is retried until it is acknowledged, and only then is the next sent."""

    def __init__(self, writer: int, serial: str, random: Random, groups: Groups) -> None:
        self._writer = writer
        self._serial = serial
        self._random = random
        self._groups = groups
        self._step = 1
        self._logged = False
        self._epochs: Epochs | None = None

    async def run(self, write: WriteStep, may_work: Callable[[], bool]) -> None:
        """Write until cancelled, pausing while ``may_work()`` is false."""
        while True:
            await asyncio.sleep(_THINK * self._random.expovariate(1.0))
            if not may_work():
                continue
            pair = DATA if self._logged else LOG
            try:
                lba = lba_of(self._writer)
                outcome = await write(pair, range(lba, lba + 1), self._step)
            except SessionError:
                outcome = None
            if outcome is None or outcome.status != ScsiStatus.GOOD:
                await asyncio.sleep(0.3 * self._random.random())
                continue
            if self._logged:
                self._groups.done(self._writer, self._step, self._serial, self._epochs)
                self._step += 1
            else:
                self._epochs = self._groups.mirroring(self._serial)
            self._logged = not self._logged
