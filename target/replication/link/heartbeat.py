"""Heartbeats between the arrays of active/active pairs, for command freshness and read leases. [C]

Each heartbeat has a sequence number and acknowledges the latest heartbeat received from the peer. This supports two
checks without synchronised clocks.

*Freshness.* A forwarded command also acknowledges a heartbeat, which bounds its age. A command delayed by the network
or by a paused array must not take effect after its host has retried on another path.

*Read lease.* By acknowledging a heartbeat, the peer promises not to take over for a fixed time. While this lease is
valid, reads need no confirmation from the peer (``reads = "lease"``).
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
    """The heartbeat and lease state of the current connection. ``clock`` returns monotonic seconds."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._sequence = 0
        self._sent: deque[tuple[int, float]] = deque(maxlen=_HISTORY_LENGTH)
        self._lease_start = -inf  # send time of the latest heartbeat that the peer has acknowledged
        self._granted_at = clock()  # assume a grant at startup, because one may predate the restart
        self._granted_for = 0  # the peer heartbeat that was acknowledged at _granted_at
        self.last_received = 0
        """The sequence number of the latest heartbeat from the peer, or 0 if there is none."""
        self.is_peer_leaving = False
        """Whether that heartbeat has announced the handovers of a planned stop."""
        self.is_leaving = False
        """The same for this array's latest heartbeat."""

    def next_sequence(self) -> int:
        """Record that a heartbeat is being sent now, and return its sequence number.

        The heartbeat acknowledges the peer's latest one (:attr:`last_received`). The first acknowledgement of each peer
        heartbeat grants the peer a read lease.
        """
        self._sequence += 1
        self._sent.append((self._sequence, self._clock()))
        if self.last_received not in (0, self._granted_for):  # a repeated acknowledgement does not extend the lease
            self._granted_at = self._clock()
            self._granted_for = self.last_received
        return self._sequence

    def on_ack(self, number: int) -> None:
        """Renew this array's read lease, because the peer has acknowledged heartbeat ``number``.

        The lease runs from the time at which that heartbeat was sent.
        """
        for sent, at in self._sent:
            if sent == number:
                self._lease_start = max(self._lease_start, at)

    def on_disconnected(self) -> None:
        """Drop the local lease and treat all sent heartbeats as stale. A lease granted to the peer stays valid."""
        self._sent.clear()
        self._lease_start = -inf
        self._granted_for = self.last_received = 0
        self.is_peer_leaving = False

    def is_fresh(self, number: int) -> bool:
        """Return whether heartbeat ``number`` was sent less than ``MAX_FORWARD_AGE_SECONDS`` ago."""
        for sent, at in reversed(self._sent):  # it is usually the latest one
            if sent == number:
                return self._clock() - at < MAX_FORWARD_AGE_SECONDS
        return False

    @property
    def has_lease(self) -> bool:
        """Whether this array holds a valid read lease: the peer's promise not to take over.

        Check it after reading the data, because the process may have been paused during the read.
        """
        return self._clock() - self._lease_start < LEASE_SECONDS

    @property
    def has_granted_lease(self) -> bool:
        """Whether the peer may still be serving reads under a lease that this array granted."""
        return self._clock() - self._granted_at < LEASE_GRANT_SECONDS
