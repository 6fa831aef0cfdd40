"""What the arrays of stretched pairs know of each other in time, by beats that each answers with its next one. [C]

A beat is sent again and again, and names the newest one that was heard from the other array. So without a clock that
both would have to share, an array knows two things.

*How old is a forwarded command?* It names a beat, too. One that was held up on its way, or by an array that was paused,
must not take effect when its host has long tried again elsewhere.

*Does the other array still count on me?* It has heard a beat that I sent a moment ago, and promises not to go on alone
for longer than that moment lasts. While such a *lease* holds reads need not ask (``reads = "lease"``).
"""

from collections import deque
from collections.abc import Callable
from math import inf

from storage_model.pair.timeouts import (
    LEASE_GRANT_SECONDS,
    LEASE_SECONDS,
    MAX_FORWARD_AGE_SECONDS,
)

_HISTORY_LENGTH = 16


class Heartbeat:
    """Of one connection at a time; ``clock`` tells seconds."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._sequence = 0
        self._sent: deque[tuple[int, float]] = deque(maxlen=_HISTORY_LENGTH)
        self._lease_start = -inf  # when the newest beat was sent that the other array has heard
        self._granted_at = clock()  # an array that starts does not know what it has promised before
        self._granted_for = 0  # the beat that was answered then
        self.last_received = 0
        """The other array's newest."""

    def next_sequence(self) -> int:
        """The number of a beat that is sent now, together with :attr:`heard`."""
        self._sequence += 1
        self._sent.append((self._sequence, self._clock()))
        if self.last_received not in (0, self._granted_for):  # to be answered again makes no lease longer
            self._granted_at, self._granted_for = self._clock(), self.last_received
        return self._sequence

    def on_ack(self, number: int) -> None:
        """The other array has heard this one."""
        for sent, at in self._sent:
            if sent == number:
                self._lease_start = max(self._lease_start, at)

    def release_grant(self) -> None:
        """The other array needs no promise any more: it stops."""
        self._granted_at, self.last_received = -inf, 0

    def on_disconnected(self) -> None:
        """The connection is over: nothing that comes of it is new, and no lease. A promise holds."""
        self._sent.clear()
        self._lease_start = -inf
        self._granted_for = self.last_received = 0

    def is_fresh(self, number: int) -> bool:
        """True if that beat was sent a moment ago."""
        return any(sent == number and self._clock() - at < MAX_FORWARD_AGE_SECONDS for sent, at in self._sent)

    @property
    def has_lease(self) -> bool:
        """True while the other array does not go on alone. To be asked after the read: a pause may have come before."""
        return self._clock() - self._lease_start < LEASE_SECONDS

    @property
    def has_granted_lease(self) -> bool:
        """True while the other array may read by its lease."""
        return self._clock() - self._granted_at < LEASE_GRANT_SECONDS
