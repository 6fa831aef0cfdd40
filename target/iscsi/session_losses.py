"""The hosts that keep losing their sessions, as with a wrong MTU or a duplicate initiator name. Times are monotonic.

A session counts as lost if its initiator resets the connection, or logs in again while the connection is still open. A
tool that exits closes its connection, and a reboot or a failover loses a session only once.
"""

from collections import deque

from storage_model.nexus import ITNexus

REPORTED_LOSSES = 3
WINDOW_SECONDS = 180.0
"""The time within which the losses of one I_T nexus count together."""
RECOVERY_SECONDS = 60.0
"""The time without a loss after which a host counts as stable again."""
LIKELY_CAUSES = "check the MTU and the errors of its network, and that no other machine has its initiator name"
_MAX_NEXUSES = 1024


class SessionLosses:
    """The latest losses of each I_T nexus at one array."""

    def __init__(self) -> None:
        self._times: dict[ITNexus, deque[float]] = {}  # the nexus with the latest loss comes last

    def record(self, nexus: ITNexus, now: float) -> bool:
        """Record a loss, and return True if that makes the nexus unstable."""
        times = self._times.pop(nexus, None) or deque(maxlen=REPORTED_LOSSES)
        was_unstable = _is_unstable(times, now)
        times.append(now)

        self._times[nexus] = times
        if len(self._times) > _MAX_NEXUSES:
            del self._times[next(iter(self._times))]
        return _is_unstable(times, now) and not was_unstable

    def list_unstable_hosts(self, now: float) -> list[str]:
        """Return the sorted initiator names."""
        return sorted({nexus.initiator_name for nexus, times in self._times.items() if _is_unstable(times, now)})


def _is_unstable(times: deque[float], now: float) -> bool:
    if len(times) < REPORTED_LOSSES:
        return False
    return times[-1] - times[0] <= WINDOW_SECONDS and now - times[-1] <= RECOVERY_SECONDS
