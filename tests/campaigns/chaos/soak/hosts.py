"""The hosts of the soak test: the logs of their writers, and their race for the quorum disk."""

import asyncio
from pathlib import Path
from random import Random

from storage_model.pair.timeouts import QUORUM_DEFENCE_SECONDS
from tests.campaigns.chaos.journal import Journal
from tests.campaigns.chaos.soak.ownership_history import Answer, Request
from tests.campaigns.chaos.soak.ownership_recorder import OwnershipRecorder
from tests.campaigns.chaos.soak.records import Ring
from tests.system.linux.guide_machines import HostMachine

_THINK_SECONDS = 0.5
_OWNER_ACTIONS = {"RESERVE": 56, "WRITE": 40, "RELEASE": 3, "HANG": 1}
_CHALLENGER_ACTIONS = {"RESERVE": 50, "WRITE": 45, "RESET": 5}
"""Percentages. A challenger's writes must fail, so they show a second owner."""


class WriterLog:
    """The progress of the writer of one host on one volume."""

    def __init__(self, name: str, host: HostMachine, volume: str, journal: Journal) -> None:
        self.name = f"{name} on {volume}"
        self.volume = volume
        self.ring = Ring(host.guest.number)
        self._file: Path = host.share / f"{volume}.records"
        self._journal = journal
        self._position = 0
        self._acknowledged = 0

    def update(self) -> int:
        """Check the new lines of the log, and return the number of the last acknowledged record."""
        with self._file.open("a+b") as file:
            file.seek(self._position)
            *lines, _ = file.read().decode().split("\n")
        for line in lines:
            self._position += len(line) + 1
            self._check(*line.split(maxsplit=2))
        return self._acknowledged

    def _check(self, event: str, number: str, text: str = "") -> None:
        if event == "ok":
            self._acknowledged = int(number)
            self._journal.counts["writes"] += 1
        elif event == "wrong":
            self._journal.violated(f"{self.name}: the read of record {number} returned other data")
        else:
            self._journal.violated(f"{self.name}: I/O error at record {number}: {text}")


class QuorumHost:
    """A cluster node that wins, defends, releases and challenges the quorum disk through its shim."""

    def __init__(self, name: str, host: HostMachine, recorder: OwnershipRecorder, journal: Journal, random: Random):
        self._name = name
        self._host = host
        self._recorder = recorder
        self._journal = journal
        self._random = random
        self._is_owner = False

    async def run(self, stop: asyncio.Event) -> None:
        """Send requests until ``stop`` is set. The request in flight is completed first."""
        while not stop.is_set():
            await asyncio.sleep(_THINK_SECONDS * self._random.uniform(0, 2))
            actions = _OWNER_ACTIONS if self._is_owner else _CHALLENGER_ACTIONS
            (action,) = self._random.choices(list(actions), list(actions.values()))
            if action == "HANG":
                await asyncio.sleep(3 * QUORUM_DEFENCE_SECONDS)
            elif action == "RESET":
                self._journal.note(self._name, "LOGICAL UNIT RESET", await self._host.ask(action))
            else:
                await self._send(Request[action])

    async def _send(self, request: Request) -> None:
        number = self._recorder.begin(request, self._name)
        answer = Answer[await self._host.ask(request.name)]
        self._recorder.end(number, request, self._name, answer)
        self._journal.counts["quorum requests"] += 1
        if (request, answer) == (Request.RESERVE, Answer.DONE):
            self._journal.counts["wins"] += not self._is_owner
            self._is_owner = True
        elif request is Request.RELEASE or answer is Answer.REFUSED:
            self._is_owner = False
