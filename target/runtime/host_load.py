"""The decision whether an array's hosts are busy, by a leaky bucket of their commands.

The data path only adds to a counter. The bucket is updated on demand, so it costs nothing unless a copy is running.
"""

from collections.abc import Callable

BUSY_COMMANDS_PER_SECOND = 200
"""The rate at which the bucket leaks. Heartbeats and path checkers stay below it."""
WAITING_WEIGHT = 10
"""The weight of a command while hosts are waiting for others. A saturated slow disk completes few commands."""
BUSY_LEVEL = 40
"""The level from which hosts are busy, so that a short burst of commands has no effect."""
MAX_LEVEL = 80
"""The size of the bucket. Hosts count as idle 0.2 s after their last command."""
SAMPLE_SECONDS = 0.01
"""The minimum interval between two updates of the bucket."""
MAX_SAMPLE_SECONDS = 5.0
"""The longest interval whose average still describes the present load."""


class HostLoad:
    """The reads, writes and flushes of all hosts. ``is_waiting`` returns True while any command is in a task set."""

    def __init__(self, is_waiting: Callable[[], bool]) -> None:
        self._is_waiting = is_waiting
        self.commands = 0
        """The number of commands since the last sample. The data path adds to it."""
        self._sampled_at = 0.0
        self._level = 0.0

    def is_busy(self, now: float) -> bool:
        """Return True if background copies should yield. ``now`` is a monotonic time in seconds."""
        seconds = now - self._sampled_at
        if seconds > MAX_SAMPLE_SECONDS:
            self.restart(now)
        elif seconds >= SAMPLE_SECONDS:
            weight = WAITING_WEIGHT if self.commands and self._is_waiting() else 1
            level = self._level + weight * self.commands - BUSY_COMMANDS_PER_SECOND * seconds
            self._level = max(0.0, min(level, MAX_LEVEL))
            self._sampled_at = now
            self.commands = 0
        return self._level >= BUSY_LEVEL

    def restart(self, now: float) -> None:
        """Discard the commands since the last sample, unless that is recent, because their burst may have ended."""
        if now - self._sampled_at > MAX_LEVEL / BUSY_COMMANDS_PER_SECOND:
            self._level = 0.0
            self._sampled_at = now
            self.commands = 0
