"""Accounting of answers that are queued for a peer that is not reading them.

A correct peer limits its requests in flight (:data:`MAX_INFLIGHT_READS`), so it never reaches the backlog limit. A peer
that exceeds the limit is disconnected. Pausing reads instead could deadlock, with each array waiting for the other to
read.
"""

from collections import deque

from storage_model.protocol.link_frames import HEADER_LENGTH, MAX_READ_LENGTH, Frame

MAX_INFLIGHT_READS = 32
MAX_BACKLOG_BYTES = 2 * MAX_INFLIGHT_READS * MAX_READ_LENGTH
"""Twice the data of a peer's in-flight READs, to leave a margin for its other requests."""
_OVERHEAD_BYTES = 256
"""Approximate memory used by the Python objects of one answer. Most answers have no payload."""


class AnswerBacklog:
    """The memory held by unsent answers, tracked by stream offset. Only used while the socket is congested."""

    def __init__(self) -> None:
        self._stream_offset = 0
        self._answers: deque[tuple[int, int]] = deque()
        self._bytes = 0

    @property
    def is_over_limit(self) -> bool:
        """Whether the unsent answers exceed ``MAX_BACKLOG_BYTES``."""
        return self._bytes > MAX_BACKLOG_BYTES

    def add(self, frame: Frame) -> None:
        """Add the memory of ``frame``, an answer or notification that joins the send queue, to the backlog."""
        size = HEADER_LENGTH + len(frame.payload) + _OVERHEAD_BYTES
        self._answers.append((self._stream_offset, size))
        self._bytes += size

    def on_queued(self, length_bytes: int) -> None:
        """Record that ``length_bytes`` of any frames were added to the send queue, to track positions in the stream."""
        self._stream_offset += length_bytes

    def set_unsent_bytes(self, length_bytes: int) -> None:
        """Remove the answers that have been sent from the backlog. ``length_bytes`` are still in the send queue."""
        left = self._stream_offset - length_bytes
        while self._answers and (not length_bytes or self._answers[0][0] < left):
            self._bytes -= self._answers.popleft()[1]
