"""The least round trip of a connection, as a windowed minimum like BBR's ``min_rtt``.

Every answered probe and request is a sample. A queue or a slow disk can only lengthen a sample, so the minimum is the
best estimate of the distance. Old samples expire, because a new route can be longer.
"""

from math import inf
from typing import Final

PERIOD_SECONDS: Final = 5.0
"""A sample counts during its own period and the next."""


class LeastRoundTrip:
    """The shortest sample of the last two periods that have had any. Times are monotonic seconds."""

    __slots__ = ("_current", "_period_end", "_previous")

    def __init__(self) -> None:
        self._current = self._previous = inf
        self._period_end = -inf

    @property
    def seconds(self) -> float:
        """The estimate, or 0 before the first sample."""
        return 0.0 if self._current == inf else min(self._current, self._previous)

    def add_sample(self, seconds: float, now: float) -> None:
        if now >= self._period_end:
            self._period_end = now + PERIOD_SECONDS
            self._previous = self._current
            self._current = seconds
        elif seconds < self._current:
            self._current = seconds
