"""The handovers of a planned stop, a limited number at a time. [C]

Each handover is a two-phase commit with a timeout. If hundreds started at once, they would advance together, and all
time out together.
"""

import logging
from asyncio import gather
from collections import deque
from collections.abc import Collection

from target.replication.control.group import PairGroup

log = logging.getLogger("pairvol.array")

MAX_CONCURRENT_HANDOVERS = 16
MAX_CONSECUTIVE_FAILURES = 2 * MAX_CONCURRENT_HANDOVERS
"""After that many, hosts get their volumes sooner if this array exits, and the peer runs its tiebreak."""


class HandoverQueue:
    """The ``groups`` of a stopping array, which it has yet to hand over to its peer."""

    def __init__(self, groups: Collection[PairGroup]) -> None:
        self._waiting = deque(sorted(groups, key=_rank))
        self._consecutive_failures = 0

    async def run(self) -> None:
        """Hand over each group that is in sync."""
        await gather(*(self._work() for _ in range(min(len(self._waiting), MAX_CONCURRENT_HANDOVERS))))

        if count := sum(map(is_in_sync, self._waiting)):
            log.warning("stop: the handovers keep failing, so %d groups will fail over by a tiebreak", count)

    async def _work(self) -> None:
        while self._waiting and self._consecutive_failures < MAX_CONSECUTIVE_FAILURES:
            group = self._waiting.popleft()
            if is_in_sync(group):
                is_handed_over = await group.hand_over_gracefully()
                self._consecutive_failures = 0 if is_handed_over else self._consecutive_failures + 1


def is_in_sync(group: PairGroup) -> bool:
    """Return True if ``group`` has automatic failover, and the peer has all its writes."""
    if group.tiebreak is None or group.tiebreak.is_abandoned:  # the peer may have missed a write
        return False
    return any(each.is_failover_mirror for each in group.replicas.members)


def _rank(group: PairGroup) -> tuple[bool, bool, bool]:
    """Return the sort key of a group. A cluster's goes first, and one whose resync may still end goes last.

    The hosts of an active/passive group wait for its handover. Those of an active/active group already use the peer.
    """
    has_quorum_disk = any(each.identity.is_quorum for each in group.replicas.members)
    return not is_in_sync(group), group.is_active_active, not has_quorum_disk
