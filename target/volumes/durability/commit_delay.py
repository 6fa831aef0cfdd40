"""The delay of a group commit for writes that are about to arrive, like ``commit_delay`` in PostgreSQL.

A host with a deep queue replaces each completed write at once, but its commands arrive a few at a time. Without a
delay, the first ones would start a flush of their own, which costs nearly as much as one for all of them. A group
therefore waits until as much data is in flight as when the last group ended. It never waits at queue depth 1.
"""

from collections.abc import Callable
from math import inf
from typing import Final

MAX_DELAY_SECONDS: Final = 0.001
"""The longest delay. It is also never longer than the last flush, which is all that it can save."""
MAX_EMPTY_POLLS: Final = 30
"""The number of event-loop iterations without a new write, about 0.1 ms, after which no more are expected."""


class CommitDelay:
    """The delay of one volume's groups. ``clock`` returns a monotonic time in seconds."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self.in_flight_bytes = 0
        """The length of the writes in all groups, started or not."""
        self.flush_seconds = inf
        """The duration of the last flush. The caller sets it."""

        self.expected_bytes = self._empty_polls = 0
        self._deadline: float | None = None  # set while a group waits

    def on_submitted(self, length_bytes: int) -> None:
        """Count writes that have joined the next group."""
        self.in_flight_bytes += length_bytes
        self._empty_polls = 0

    def on_completed(self, length_bytes: int) -> None:
        """Count the end of a group, before its hosts get their status."""
        self.expected_bytes = self.in_flight_bytes
        self.in_flight_bytes -= length_bytes

    def is_alone(self, length_bytes: int) -> bool:
        """Return True if no other write is in flight, and a group with this one would not wait for more."""
        return not self.in_flight_bytes and self.expected_bytes <= length_bytes

    def poll(self, *, can_wait: bool) -> bool:
        """Return True if the next group should wait for another iteration of the event loop."""
        if can_wait and self.in_flight_bytes < self.expected_bytes and self._empty_polls < MAX_EMPTY_POLLS:
            now = self._clock()
            if self._deadline is None:
                self._deadline = now + min(self.flush_seconds, MAX_DELAY_SECONDS)
            if now < self._deadline:
                self._empty_polls += 1
                return True

        self._deadline = None
        return False
