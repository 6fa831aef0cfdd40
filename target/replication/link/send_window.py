"""Delay-based congestion control for one direction of the replication link, in the manner of LEDBAT (RFC 6817).

TCP fills every buffer on the path, and a heartbeat or a vote then waits behind seconds of data. The send window keeps
that queue at about ``TARGET_DELAY_SECONDS``, without limiting the throughput of a link with high latency.

The sender inserts probes into the stream, and the peer answers each with its time of arrival. The *queueing delay* is a
probe's one-way delay minus that of an empty link, so the offset between the two clocks cancels out, and a queue in the
opposite direction has no influence.

One probe cannot distinguish a queue from a longer route. The empty link is therefore measured again by a probe that
*leads* a burst, and by draining a link that stays full.
"""

from collections import deque
from typing import Final, NamedTuple

from target.replication.link.round_trip import LeastRoundTrip

TARGET_DELAY_SECONDS: Final = 0.1
"""The time for which a frame may queue behind other data on a full link."""
INITIAL_WINDOW_BYTES: Final = 1 << 20
"""The window of a new or idle connection, whose rate is unknown."""
MIN_WINDOW_BYTES: Final = 64 << 10
"""The smallest window, and the unit in which large writes are divided. It is a multiple of every block length."""
MAX_WINDOW_BYTES: Final = 256 << 20
_PROBES_PER_WINDOW: Final = 8
_MAX_PROBES: Final = 1024
_BASELINE_SECONDS: Final = 2.0
_BASELINE_ROUND_TRIPS: Final = 40
"""A full link is drained at most this often, to measure the empty link again: routes change and clocks drift."""


class _Probe(NamedTuple):
    """An unanswered probe: its position in the stream, and the last confirmation at the time when it was sent."""

    position: int
    sent_at: float
    confirmed: int
    confirmed_at: float
    is_baseline: bool


class SendWindow:
    """The number of payload bytes that may be on their way to the peer. Times are monotonic seconds."""

    def __init__(self) -> None:
        self.size_bytes = INITIAL_WINDOW_BYTES
        self.piece_bytes = INITIAL_WINDOW_BYTES
        """The largest write that should be sent as one frame."""
        self.free_bytes = INITIAL_WINDOW_BYTES
        """The unused part of the window. It is negative if the window is overdrawn, and 0 while the link drains."""
        self.least_round_trip = LeastRoundTrip()
        self._sent = self._probed = self._confirmed = self._sent_at_last_decay = 0  # positions in the stream
        self._confirmed_at = self._arrived_at = 0.0  # of the last answered probe, on the local and the peer's clock
        self._probes: deque[_Probe] = deque()
        self._base_delay = 0.0
        self._next_baseline_at = 0.0
        self._is_draining = False

    def needs_leading_probe(self, length_bytes: int) -> bool:
        """Return True if a probe must precede a frame with this payload, which has at least ``MIN_WINDOW_BYTES``.

        Such a frame will be followed by the only probe in flight. Less than an eighth of the window is ahead of it, so
        the link counts as empty. A shorter frame would be too small a part of the queue for the two probes to show it.
        """
        return not self._probes and (self._sent + length_bytes - self._probed) * _PROBES_PER_WINDOW >= self.size_bytes

    def on_sent(self, length_bytes: int) -> bool:
        """Count the payload of a frame as sent. Return True if a probe must follow it."""
        self._sent += length_bytes
        self.free_bytes -= length_bytes
        return (self._sent - self._probed) * _PROBES_PER_WINDOW >= self.size_bytes and len(self._probes) < _MAX_PROBES

    def on_probe_sent(self, now: float, *, is_leading: bool = False) -> None:
        """Record a probe. The first one must be sent before any data, because it measures the empty link."""
        if is_leading:  # the probe after the frame remains due
            self._probes.append(_Probe(self._sent, now, self._confirmed, self._confirmed_at, is_baseline=True))
            return

        is_baseline = not self._sent or (self._is_draining and not self._probes and self._sent == self._probed)
        self._probes.append(_Probe(self._sent, now, self._confirmed, self._confirmed_at, is_baseline))
        self._probed = self._sent
        if is_baseline:
            self._is_draining = False
            self._update_free_bytes()

    def on_probe_answered(self, arrived_at: float, now: float) -> bool:
        """Resize the window after the answer to the oldest probe. Return True if another probe must be sent now.

        ``arrived_at`` is the time at which the probe arrived, on the peer's clock.
        """
        if not self._probes:
            return False

        probe = self._probes.popleft()
        delay = arrived_at - probe.sent_at  # includes the offset between the clocks, as _base_delay does
        round_trip = now - probe.sent_at
        arrival_rate = (probe.position - self._confirmed) / max(arrived_at - self._arrived_at, 1e-6)
        self._confirmed = probe.position
        self._confirmed_at = now
        self._arrived_at = arrived_at
        self.least_round_trip.add_sample(round_trip, now)

        if probe.is_baseline:  # it has crossed an empty link
            self._base_delay = delay
            self._next_baseline_at = now + max(_BASELINE_SECONDS, _BASELINE_ROUND_TRIPS * round_trip)
        else:
            self._base_delay = min(self._base_delay, delay)
            queueing = min(delay - self._base_delay, round_trip)
            # `rate` averages over the probe's whole round trip, which may include idle time. A long queue shows that
            # the link was busy since the previous probe, so the rate between the two arrivals is valid too.
            rate = (probe.position - probe.confirmed) / max(now - probe.confirmed_at, 1e-6)
            if queueing > TARGET_DELAY_SECONDS:
                rate = max(rate, arrival_rate)
            self._resize(rate, round_trip - queueing, queueing)

            # Drain a full link now and then to measure it empty, because routes change and clocks drift.
            if queueing > TARGET_DELAY_SECONDS / 2 and now >= self._next_baseline_at:
                self._is_draining = True
                self._next_baseline_at = now + _BASELINE_SECONDS

        is_drained = self._is_draining and not self._probes
        if is_drained:
            # Count the few bytes sent after the last probe as arrived, so that the next probe measures an empty link.
            self._probed = self._confirmed = self._sent
        self._update_free_bytes()
        return is_drained or self.on_sent(0)  # on_sent(0) only tests whether a regular probe is due

    def _resize(self, rate: float, latency: float, queueing: float) -> None:
        """Set the window to the bandwidth-delay product plus the target queue. ``rate`` is in bytes per second."""
        ideal = int(rate * (latency + TARGET_DELAY_SECONDS))
        if queueing > TARGET_DELAY_SECONDS:
            self.size_bytes = max(MIN_WINDOW_BYTES, min(ideal, self.size_bytes))
            self._set_piece(int(rate * TARGET_DELAY_SECONDS / 2))
            return

        # Below the target, a low rate only shows that there was little to send.
        is_underused = queueing < TARGET_DELAY_SECONDS / 4
        wanted = ideal + int(rate * latency) if is_underused else ideal
        self.size_bytes = max(self.size_bytes, min(wanted, 2 * self.size_bytes, MAX_WINDOW_BYTES))
        if is_underused:
            self._set_piece(2 * self.piece_bytes)

    def decay(self) -> bool:
        """Shrink a window that was hardly used since the last call, because the link may have become slower.

        Return True if a probe must be sent now.
        """
        used = self._sent - self._sent_at_last_decay
        self._sent_at_last_decay = self._sent
        if not self._probes:
            self.size_bytes = min(self.size_bytes, max(INITIAL_WINDOW_BYTES, 2 * used))
            self._set_piece(self.piece_bytes)
            self._update_free_bytes()
        return self.on_sent(0)

    def _set_piece(self, length_bytes: int) -> None:
        self.piece_bytes = max(1, min(length_bytes, self.size_bytes) // MIN_WINDOW_BYTES) * MIN_WINDOW_BYTES

    def _update_free_bytes(self) -> None:
        self.free_bytes = 0 if self._is_draining else self.size_bytes - (self._sent - self._confirmed)
