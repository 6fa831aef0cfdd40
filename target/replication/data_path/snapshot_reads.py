"""Reads from the peer for the snapshots of a replica whose disk has a bad block. [C]

A snapshot shares a region with its replica until that is first written. The peer has the same data if the region is in
sync, and no write to it is in flight:

- The P-VOL sends a write that needs a copy to a snapshot only after that copy, so the S-VOL still has the old data.
- The P-VOL holds its range lock until the S-VOL has applied a write, so it answers only for an unlocked range, or
  for one that a verify has locked to repair it. The old data of a bad block of the S-VOL is therefore lost if a host's
  write to that very block is the first to find it.
"""

import logging
from asyncio import FIRST_COMPLETED, Lock, Task, create_task, wait
from collections.abc import Iterator
from contextlib import contextmanager

from storage_model.pair.dirty_bitmap import REGION_BYTES, DirtyBitmap
from storage_model.pair.extents import intersect_extents
from storage_model.pair.record import MIRRORED_STATES
from storage_model.pair.states import PairRole
from storage_model.protocol.link_frames import Answer, Frame, FrameType, WriteFlag
from storage_model.volume import Buffer, VolumeError
from target.replication.link.interface import LinkDown
from target.replication.replica.replica import Replica

log = logging.getLogger("pairvol.pair")

TIMEOUT_SECONDS = 2.0
"""How long a read waits for the peer's disk. A host's write may be waiting for it, and the link times out no READ."""


class SnapshotReads:
    """Both ends of these reads for one replica. It has at most one request in flight."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._lock = Lock()
        self._request: Task[Buffer | None] | None = None
        self._has_logged = False
        self._shared: list[range] = []  # bytes; at most one for each comparison in flight

    @contextmanager
    def sharing_lock(self, offset_bytes: int, length_bytes: int) -> Iterator[None]:
        """At the P-VOL, answer reads inside a range that the caller has locked, and whose data it does not change."""
        self._shared.append(shared := range(offset_bytes, offset_bytes + length_bytes))
        try:
            yield
        finally:
            self._shared.remove(shared)

    async def read_from_peer(self, offset_bytes: int, length_bytes: int) -> Buffer | None:
        """Return a part of one region from the peer, or None unless it is equal there. This takes no gate or lock."""
        async with self._lock:
            is_overdue = self._request is not None and not self._request.done()
            if is_overdue or not self._is_in_sync(offset_bytes, length_bytes):
                return None

            self._request = request = create_task(self._fetch(offset_bytes, length_bytes))
            timeout = create_task(self._sleep())
            try:
                await wait([request, timeout], return_when=FIRST_COMPLETED)
            finally:
                timeout.cancel()
            return request.result() if request.done() else None

    async def _sleep(self) -> None:
        await self._replica.copy.throttle.sleep(TIMEOUT_SECONDS)

    async def _fetch(self, offset_bytes: int, length_bytes: int) -> Buffer | None:
        """Read a byte range from the peer. Return None if that fails, or if the replicas may differ there by now."""
        replica = self._replica
        frame = replica.make_frame(FrameType.READ, offset_bytes, length_bytes, WriteFlag.PRESERVED)
        try:
            reply = await replica.link.request(frame)
        except LinkDown:
            return None

        is_current = frame.epoch == replica.record.committed.epoch and self._is_in_sync(offset_bytes, length_bytes)
        if not (is_current and reply.flags == Answer.DONE and len(reply.payload) == length_bytes):
            return None

        log.log(
            logging.DEBUG if self._has_logged else logging.ERROR,
            "pair %s: local disk cannot read the block at byte %d for a snapshot or a backup; reading it from %s."
            " Replace the disk if smartctl or dmesg shows more errors",
            replica.identity.name,
            offset_bytes,
            replica.sites.peer,
        )
        self._has_logged = True
        return bytes(reply.payload)

    def _is_in_sync(self, offset_bytes: int, length_bytes: int) -> bool:
        """Return False if this array knows that the replicas may differ in a range, apart from writes in flight."""
        replica = self._replica
        record = replica.record
        end = offset_bytes + length_bytes
        is_mirroring = replica.state in MIRRORED_STATES and replica.is_connected and not replica.is_fetching
        has_fault = record.disk_failed or replica.disk_health.has_lost_writes or replica.group.is_partitioned
        if not is_mirroring or has_fault or end > replica.size_bytes:
            return False
        is_dirty = any(map(replica.dirty.is_out_of_sync, DirtyBitmap.regions(offset_bytes, length_bytes)))
        return not (is_dirty or intersect_extents(record.mismatches, ((offset_bytes, end),)))

    async def handle_read(self, frame: Frame) -> Frame:
        """At the P-VOL, answer a READ for the S-VOL's snapshots. It waits for no lock, because a write may hold it."""
        replica = self._replica
        extent = frame.offset_bytes, frame.length_bytes
        refusal = Frame(FrameType.ANSWER, flags=Answer.REFUSED)

        # A verify that is repairing the range already holds its lock, and lists the range in _shared. This read then
        # takes no lock of its own, but is valid only for as long as the verify keeps that lock.
        last_byte = frame.offset_bytes + frame.length_bytes - 1
        shared = next((locked for locked in self._shared if frame.offset_bytes in locked and last_byte in locked), None)
        held = [extent] if shared is None else []

        def is_current() -> bool:
            is_source = frame.epoch == replica.record.committed.epoch and replica.role is PairRole.P_VOL
            is_locked = shared is None or any(locked is shared for locked in self._shared)
            return is_source and is_locked and self._is_in_sync(*extent)

        if not (0 < frame.length_bytes <= REGION_BYTES and is_current()):
            return refusal
        if not replica.range_lock.try_acquire(held):
            return refusal

        try:
            data = await replica.watched_disk.read(*extent)
            return Frame(FrameType.ANSWER, payload=data) if is_current() else refusal
        except VolumeError:
            return Frame(FrameType.ANSWER, flags=Answer.MEDIUM_FAILURE)
        finally:
            replica.range_lock.release(held)
