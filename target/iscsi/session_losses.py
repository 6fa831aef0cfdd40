"""The hosts that keep losing their sessions, as with a wrong MTU or a duplicate initiator name. Times are monotonic.

A session counts as lost if its initiator logs in again while the connection is still open, or soon after it has broken.
A tool that exits may reset its connection too, but its session is short, or its next login comes much later. A reboot
or a failover loses a session only once.
"""

from collections import deque

from storage_model.nexus import ITNexus

REPORTED_LOSSES = 3
WINDOW_SECONDS = 180.0
"""The time within which the losses of one I_T nexus count together."""
RECOVERY_SECONDS = 60.0
"""The time without a loss after which a host counts as stable again."""
MIN_SESSION_SECONDS = 2.0
"""The age below which a broken session is taken for that of a tool."""
RECONNECT_SECONDS = 5.0
"""The time within which an initiator replaces a broken session. Linux waits 2 s."""
LIKELY_CAUSES = "check the MTU and the errors of its network, and that no other machine has its initiator name"
_MAX_NEXUSES = 1024


class SessionLosses:
    """The latest losses of each I_T nexus at one array."""

    def __init__(self) -> None:
        self._times: dict[ITNexus, deque[float]] = {}  # the nexus with the latest loss comes last
        self._broken_at: dict[ITNexus, float] = {}  # oldest first

    def record_break(self, nexus: ITNexus, logged_in_at: float, now: float) -> None:
        """Record that the connection of a session has broken."""
        if now - logged_in_at >= MIN_SESSION_SECONDS:
            self._broken_at[nexus] = now
        if len(self._broken_at) > _MAX_NEXUSES:
            del self._broken_at[next(iter(self._broken_at))]

    def record_login(self, nexus: ITNexus, now: float, *, ends_open_session: bool) -> bool:
        """Record a login, and return True if that makes the nexus unstable."""
        broken_at = self._broken_at.pop(nexus, None)
        is_reconnection = broken_at is not None and now - broken_at <= RECONNECT_SECONDS
        return (ends_open_session or is_reconnection) and self._record_loss(nexus, now)

    def _record_loss(self, nexus: ITNexus, now: float) -> bool:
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
