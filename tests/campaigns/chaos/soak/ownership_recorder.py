"""The link between the hosts' requests to the quorum disk, the ownership checker and the journal."""

import time

from storage_model.pair.timeouts import QUORUM_DEFENCE_SECONDS
from tests.campaigns.chaos.journal import Journal
from tests.campaigns.chaos.soak.ownership_history import Answer, OwnershipHistory, Request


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

    def settle(self, owner: str | None) -> None:
        """Check the owner that the arrays report against the history."""
        self._expire_owner()
        self._judge(self._history.settle(owner))

    def _judge(self, violation: str) -> None:
        if violation:
            self._journal.violated(f"ownership: {violation}")
