"""The peer's requests that this array has not answered yet, and the time for which they may wait for the local disk.

A change may contain a flush, whatever its flags, and so gets the time of a flush. The shorter limit of a dispensable
replica applies to it only while the disk blocks plain writes, as a frozen file system does.

A disk may also have to end one flush before it begins the next. The time of a change or a flush therefore restarts when
an earlier one completes, up to ``QUEUED_FLUSH_FACTOR`` times its limit.
"""

import itertools
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

from storage_model.pair.timeouts import (
    DISPENSABLE_REQUEST_STALL_SECONDS,
    PEER_REQUEST_STALL_SECONDS,
    QUEUED_FLUSH_FACTOR,
)
from storage_model.protocol.link_frames import Frame, FrameType
from target.runtime.disk_work import DiskWork

_DISK_WORK = {
    **dict.fromkeys((FrameType.READ, FrameType.DIGEST, FrameType.HOLES, FrameType.DISK_PROBE), DiskWork.READ),
    **dict.fromkeys((FrameType.WRITE, FrameType.WRITES, FrameType.FORWARDED), DiskWork.CHANGE),
    FrameType.FLUSH: DiskWork.FLUSH,
}


@dataclass(slots=True)
class PeerRequest[Connection]:
    """An unanswered request. ``request`` is the ID that the peer gave it, and ``pair`` the LDEV number."""

    connection: Connection
    request: int
    pair: int
    work: DiskWork | None
    """None unless the request waits for the disk."""
    received_at: float
    progressed_at: float
    """The completion of the latest change or flush that was ahead of it, or else its arrival."""
    unblocked_at: float
    """The latest check at which the disk was not blocking plain writes, or else its arrival."""


class _Progress(NamedTuple):
    """The changes and flushes of a pair that have completed since the last check."""

    first_id: int
    latest_at: float


class PeerRequests[Connection]:
    """The unanswered requests of all connections, by a local ID. Times are in seconds of ``clock``.

    Both predicates take an LDEV number. ``is_dispensable`` means that the peer can continue without that replica, and
    ``is_disk_blocked`` is ``Volume.is_stalled`` of its disk.
    """

    def __init__(
        self, clock: Callable[[], float], is_dispensable: Callable[[int], bool], is_disk_blocked: Callable[[int], bool]
    ) -> None:
        self._clock = clock
        self._is_dispensable = is_dispensable
        self._is_disk_blocked = is_disk_blocked
        self._local_ids = itertools.count(1)
        self._progress: dict[int, _Progress] = {}  # by LDEV number
        self.pending: dict[int, PeerRequest[Connection]] = {}
        """The requests in order of arrival."""

    def add(self, connection: Connection, frame: Frame) -> int:
        """Record the request ``frame``, and return the local ID to use in its answer."""
        local_id = next(self._local_ids)
        work = DiskWork.FLUSH if frame.type is FrameType.DISK_PROBE and frame.flags else _DISK_WORK.get(frame.type)
        now = self._clock()
        self.pending[local_id] = PeerRequest(connection, frame.request, frame.pair, work, now, now, now)
        return local_id

    def complete(self, local_id: int) -> PeerRequest[Connection] | None:
        """Remove and return a request that has been executed. Return None if it has timed out or was discarded."""
        request = self.pending.pop(local_id, None)
        if request is not None and self.pending and request.work is not None and request.work is not DiskWork.READ:
            earlier = self._progress.get(request.pair)
            first_id = local_id if earlier is None else min(local_id, earlier.first_id)
            self._progress[request.pair] = _Progress(first_id, self._clock())
        return request

    def stop_timeout(self, local_id: int) -> None:
        """Record that a request no longer waits for the disk."""
        if request := self.pending.get(local_id):
            request.work = None

    def discard(self, connection: Connection) -> list[int]:
        """Remove the requests of a closed connection. Return the LDEV number of each that waited for the disk."""
        removed = [each for each in self.pending.values() if each.connection is connection]
        self.pending = {local_id: each for local_id, each in self.pending.items() if each.connection is not connection}
        return [each.pair for each in removed if each.work is not None]

    def remove_stalled(self, connection: Connection, now: float) -> list[PeerRequest[Connection]]:
        """Remove and return the requests of ``connection`` that have timed out. Call this at each keepalive."""
        waiting = {
            local_id: each
            for local_id, each in self.pending.items()
            if each.connection is connection and each.work is not None
        }
        if not waiting:
            return []

        blocked = set(filter(self._is_disk_blocked, {each.pair for each in waiting.values()}))
        for local_id, request in waiting.items():
            if request.pair not in blocked:
                request.unblocked_at = now
            if (progress := self._progress.get(request.pair)) and progress.first_id < local_id:
                request.progressed_at = max(request.progressed_at, progress.latest_at)
        self._progress.clear()

        return [self.pending.pop(local_id) for local_id, each in waiting.items() if now >= self._find_deadline(each)]

    def _find_deadline(self, request: PeerRequest[Connection]) -> float:
        is_dispensable = self._is_dispensable(request.pair)
        plain_limit = DISPENSABLE_REQUEST_STALL_SECONDS if is_dispensable else PEER_REQUEST_STALL_SECONDS
        if request.work is DiskWork.READ:
            return request.received_at + plain_limit

        deadline = min(
            request.progressed_at + PEER_REQUEST_STALL_SECONDS,
            request.received_at + QUEUED_FLUSH_FACTOR * PEER_REQUEST_STALL_SECONDS,
        )
        return min(deadline, request.unblocked_at + plain_limit) if request.work is DiskWork.CHANGE else deadline

    def find_prolonged(self, connection: Connection, now: float) -> PeerRequest[Connection] | None:
        """Return the oldest request of ``connection`` that is still waiting only because its time has restarted."""
        for request in self.pending.values():
            if now - request.received_at < PEER_REQUEST_STALL_SECONDS:
                break
            if request.connection is connection and request.work is not None:
                return request
        return None
