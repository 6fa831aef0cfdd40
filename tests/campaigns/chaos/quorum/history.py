"""The checker of a cluster on a quorum disk. It knows only the commands that nodes sent, and their results.

GOOD does not distinguish a win from a renewal, so ownership is judged by *tenures*. A tenure is a series of successful
RESERVE commands of one node, each within the defence time of the previous one. No challenge can succeed during it.

- No other node's RESERVE or write to the quorum disk gets GOOD within a tenure.
- After another node's win, no write or paced RESERVE of a node gets GOOD until it sends a plain RESERVE.
- The history of each block is linearizable, so no acknowledged write is lost.
"""

import itertools
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from math import inf
from typing import NamedTuple

from storage_model.pair.timeouts import QUORUM_DEFENCE_SECONDS
from tests.campaigns.chaos.active_active.history import Operation, around, first_impossible
from tests.campaigns.simulation.invariants import Invariant


class Success(NamedTuple):
    """A command of ``node``, or a series of them, that got GOOD. Times are seconds on one clock."""

    node: str
    began: float
    ended: float


class _Tenure(NamedTuple):
    first: Success
    latest: Success


class ClusterHistory:
    """The results of all nodes. ``violated`` is called with the invariant and the description of each violation."""

    def __init__(self, violated: Callable[[Invariant, str], None]) -> None:
        self.values = itertools.count(1)
        """The source of block values that have never been used."""
        self.blocks: defaultdict[tuple[int, int], list[Operation]] = defaultdict(list)
        """The reads and writes by LUN and LBA."""
        self.service_starts = 0
        self.claimed_at: dict[str, float] = {}
        """The end of each node's latest plain RESERVE, whatever its result, or infinity while one is in flight."""
        self.quorum_commands: list[Success] = []
        self._violated = violated
        self._tenures: dict[str, _Tenure] = {}

    def on_reserved(self, reserve: Success) -> None:
        """Extend or begin the node's tenure, and check that it was the only owner."""
        tenure = self._tenures.get(reserve.node)
        if tenure is None or reserve.ended - tenure.latest.began >= QUORUM_DEFENCE_SECONDS:
            tenure = _Tenure(reserve, reserve)

        for other in reversed(self.quorum_commands):
            if other.ended < tenure.latest.began:
                break  # the previous renewal has checked the remaining ones
            if other.node != reserve.node and tenure.first.ended < other.began and other.ended < reserve.began:
                self._violated(
                    Invariant.ONE_OWNER,
                    f"two owners: {other.node} got GOOD from the quorum disk at {other.ended:.3f}, but {reserve.node}"
                    f" owned it from {tenure.first.ended:.3f} to {reserve.began:.3f}",
                )

        self._tenures[reserve.node] = _Tenure(tenure.first, reserve)
        self.quorum_commands.append(reserve)

    def has_tenure(self, node: str) -> bool:
        return node in self._tenures

    def end_tenure(self, node: str) -> None:
        """Record that the node sends RELEASE, or that its RESERVE has failed, after which its shim withdraws."""
        self._tenures.pop(node, None)

    @contextmanager
    def claiming(self, node: str) -> Iterator[None]:
        """Record a plain RESERVE, which can make ``node`` the winner even if it fails."""
        self.claimed_at[node] = inf
        try:
            yield
        finally:
            self.claimed_at[node] = time.monotonic()

    def check_not_fenced(
        self, node: str, moment: float, action: str, is_relevant: Callable[[str], bool] = lambda rival: True
    ) -> None:
        """Check that no relevant rival has won between the node's latest plain RESERVE and its ``action``."""
        claimed_at = self.claimed_at.get(node, -inf)
        for other in reversed(self.quorum_commands):
            if other.ended < claimed_at:
                break
            if other.node != node and claimed_at < other.began and other.ended < moment and is_relevant(other.node):
                self._violated(
                    Invariant.WINNER_ALONE,
                    f"two writers: {node} {action} at {moment:.3f}, but {other.node} had won by {other.ended:.3f}",
                )

    def check_blocks(self) -> None:
        """Check that the history of each block is linearizable."""
        for (lun, lba), operations in self.blocks.items():
            if impossible := first_impossible(operations):
                lines = "\n    ".join(map(str, around(operations, impossible)))
                self._violated(
                    Invariant.LINEARIZABILITY,
                    f"lost write or stale read: LUN {lun}, block {lba}: {impossible}, after:\n    {lines}",
                )
