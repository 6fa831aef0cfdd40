"""Hosts that race for the quorum volume with RESERVE through their shims, and write to it."""

import asyncio
import time
from random import Random

from initiator_shim.initiator.command_executor import execute_with_ua_retry
from initiator_shim.initiator.session_errors import SessionError
from storage_model.pair.timeouts import QUORUM_DEFENCE_SECONDS
from storage_model.standards.scsi_task import ScsiStatus, TaskFunction
from tests.chaos.pairs.journal import Journal
from tests.chaos.pairs.ownership_history import Answer, OwnershipHistory, Request
from tests.chaos.pairs.volumes import QUORUM
from tests.chaos.pairs.writers import COMMAND_SECONDS, Initiator, VolumeUnderTest, refused_untouched
from tests.support.cdbs import RELEASE_6, RESERVE_6

_THINK_SECONDS = 0.02
_BLOCKS_EACH = 8
_RESETS = 0.005
"""Probability of an LU reset. Low, because other hosts' aborted commands must time out (SAM-5 5.6, TAS 0)."""


def short_name(initiator_name: str) -> str:
    """Return the host name used in the history and journal: the part of the IQN after the last colon."""
    return initiator_name.rpartition(":")[2]


class OwnershipRecorder:
    """Recorder that passes each request to the ownership history and logs violations."""

    def __init__(self, history: OwnershipHistory, journal: Journal) -> None:
        self._history = history
        self._begun_at: dict[int, float] = {}
        self._renewed_at = time.monotonic()
        """The start of the latest RESERVE that got GOOD."""
        self._journal = journal

    def begin(self, request: Request, actor: str) -> int:
        number = self._history.begin(request, actor)
        self._begun_at[number] = time.monotonic()
        self._journal.note(f"#{number}", actor, request.name)
        return number

    def end(self, number: int, request: Request, actor: str, answer: Answer) -> None:
        self._journal.note(f"#{number}", actor, request.name, answer.name)
        self._expire_owner()
        self._judge(self._history.end(number, request, actor, answer))
        begun_at = self._begun_at.pop(number)
        if (request, answer) == (Request.RESERVE, Answer.DONE):
            self._renewed_at = max(self._renewed_at, begun_at)

    def _expire_owner(self) -> None:
        if time.monotonic() - self._renewed_at >= QUORUM_DEFENCE_SECONDS:
            self._history.allow_arming()

    def settle(self, owner: str | None, armed: bool | None) -> None:
        """Check the owner and armed state that both arrays report against the history."""
        self._expire_owner()
        self._judge(self._history.settle(owner, armed))

    def _judge(self, violation: str) -> None:
        if violation:
            self._journal.violated(f"ownership: {violation}")


class ClusterHost:
    """A cluster node that sends random RESERVE, RELEASE, WRITE and LU reset requests. It writes only its own blocks."""

    def __init__(
        self,
        initiator: Initiator,
        volume: VolumeUnderTest,
        recorder: OwnershipRecorder,
        journal: Journal,
        random: Random,
    ) -> None:
        self.name = short_name(initiator.client.name)
        self._initiator = initiator
        self._volume = volume
        self._recorder = recorder
        self._journal = journal
        self._random = random
        self._owner = False
        self._blocks = range(initiator.number * _BLOCKS_EACH, (initiator.number + 1) * _BLOCKS_EACH)

    async def run(self, stop: asyncio.Event) -> None:
        """Send requests until ``stop`` is set. The request in flight is completed first."""
        while not stop.is_set():
            try:
                await self._one()
            except SessionError as error:
                self._journal.note(self.name, "fails:", error)
                self._owner = False
            await asyncio.sleep(_THINK_SECONDS * self._random.uniform(0, 2))

    async def _one(self) -> None:
        chance = self._random.random()
        if chance < _RESETS:
            await self._reset()
        elif chance < (0.25 if self._owner else 0.7):
            await self._reserve()
        elif self._owner and chance < 0.4:
            await self._release()
        else:
            await self._write()

    async def _reset(self) -> None:
        session = await self._initiator.client.session()
        self._journal.note(self.name, "LOGICAL UNIT RESET")
        await session.task_management(TaskFunction.LOGICAL_UNIT_RESET, QUORUM.lun, timeout=COMMAND_SECONDS)

    async def _ask(self, request: Request, cdb: bytes) -> int:
        """Send a command, record it in the history, and return its SCSI status. Raises SessionError."""
        client = self._initiator.client
        await client.session()
        number = self._recorder.begin(request, self.name)
        answer = Answer.UNKNOWN
        try:
            outcome = await execute_with_ua_retry(client, QUORUM.lun, cdb, b"", 0, COMMAND_SECONDS)
            answer = Answer.DONE if outcome.status == ScsiStatus.GOOD else Answer.REFUSED
        finally:
            self._recorder.end(number, request, self.name, answer)
        return outcome.status

    async def _reserve(self) -> None:
        self._owner = False
        status = await self._ask(Request.RESERVE, RESERVE_6)
        self._owner = status == ScsiStatus.GOOD
        self._journal.counts["RESERVE GOOD" if self._owner else "RESERVE refused"] += 1

    async def _release(self) -> None:
        self._owner = False
        await self._ask(Request.RELEASE, RELEASE_6)
        self._journal.counts["RELEASE"] += 1

    async def _write(self) -> None:
        lba = self._random.choice(self._blocks)
        await self._initiator.client.session()
        number = self._recorder.begin(Request.WRITE, self.name)
        answer = Answer.UNKNOWN
        try:
            outcome = await self._initiator.write(self._volume, range(lba, lba + 1))
            if outcome.status == ScsiStatus.GOOD:
                answer = Answer.DONE
            elif refused_untouched(outcome):
                answer = Answer.REFUSED
        finally:
            self._recorder.end(number, Request.WRITE, self.name, answer)
        self._owner = self._owner and outcome.status != ScsiStatus.RESERVATION_CONFLICT
