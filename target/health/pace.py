"""The pace of the health monitor's passes over all volumes, which limits their share of a large array's time.

At each *tick*, the monitor only looks for signs of activity. A *sample* gathers the facts of every volume for the peer,
and a *check* also evaluates them, for the event history. An array without recent activity is *quiet*, and skips some of
both. That postpones only findings that polls discover, such as low space. Commands gather their own facts.
"""

import math

QUIET_SECONDS = 25.0
_VOLUMES_PER_TICK = 256
_VOLUMES_PER_QUIET_SAMPLE = 25
_VOLUMES_PER_CHECK = 50
_MAX_TICKS_PER_QUIET_SAMPLE = 4
_MAX_TICKS_PER_CHECK = 5
_MAX_TICKS_PER_QUIET_CHECK = 20


def compute_slowdown(volumes: int) -> float:
    """Return the factor by which an array with this number of volumes extends its periods."""
    return max(1, volumes / _VOLUMES_PER_TICK)


class HealthPace:
    """Decides at each tick whether a sample and a check are due. Times are monotonic."""

    def __init__(self) -> None:
        self._active_at = -math.inf
        self._ticks = -1
        self._checked_tick = 0  # none at the start, when the link is still down

    def note_activity(self, now: float) -> None:
        self._active_at = now

    def tick(self, volumes: int, now: float) -> tuple[bool, bool]:
        """Return whether to take a sample now, and whether to check it."""
        self._ticks += 1
        is_quiet = now > self._active_at + QUIET_SECONDS
        if is_quiet and self._ticks % _clamp(volumes // _VOLUMES_PER_QUIET_SAMPLE, _MAX_TICKS_PER_QUIET_SAMPLE):
            return False, False

        max_ticks = _MAX_TICKS_PER_QUIET_CHECK if is_quiet else _MAX_TICKS_PER_CHECK
        if self._ticks - self._checked_tick < _clamp(volumes // _VOLUMES_PER_CHECK, max_ticks):
            return True, False
        self._checked_tick = self._ticks
        return True, True


def _clamp(ticks: int, max_ticks: int) -> int:
    return max(1, min(ticks, max_ticks))
