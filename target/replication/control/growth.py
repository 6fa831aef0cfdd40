"""Online growth of a pair, after both of its volumes have been enlarged. [C]

The size that hosts see is part of the epoch, so it survives a crash or a failover and never decreases. Once both
volumes are larger, the P-VOL's array copies the added range to the S-VOL, flushes both, and commits the new size.

No host can address the added range before that commit. The copy therefore needs no locks and no dirty bits, and the
pair keeps its state and its arbiter. An interrupted copy starts again. Holes that both volumes have cost no I/O.

An array that serves a suspended pair alone can enlarge it without the peer (``PairRecord.grown_bytes``):

1. It saves the size in its record. That takes no epoch, so it cannot outrank a takeover or a delete that an operator
   has forced at a partitioned peer.
2. The peer takes the size in the handshake. Until its volume is large enough, it learns of takeovers and faults, but
   the pair stays disconnected.
3. The epoch of the next resync has the size, and marks the added range as out of sync.
"""

import logging
from asyncio import Task, create_task
from collections.abc import Awaitable, Callable
from contextlib import nullcontext

from storage_model.pair.extents import Extents, find_gaps
from storage_model.pair.record import PairRefused
from storage_model.pair.replica_state import DataState
from storage_model.pair.request import PairRequest
from storage_model.pair.states import PairRole, PairState, PairVerb
from storage_model.protocol.hello_frames import AdvertisedPair
from storage_model.protocol.link_frames import MAX_READ_LENGTH, FrameType, WriteFlag
from storage_model.volume import UNMAP_PIECE_BYTES, VolumeError
from target.replication.control.pair import Pair
from target.replication.control.requests import PairRequester
from target.replication.data_path.holes import (
    PeerDiskError,
    find_holes,
    find_peer_holes,
    request_done,
    send_sparse,
)
from target.replication.link.interface import LinkDown
from target.replication.link.scheduler import Traffic
from target.replication.replica import failover_state, local_disk, record_changes
from target.replication.replica.replica import is_busy

log = logging.getLogger("pairvol.pair")

POLL_SECONDS = 0.2
"""The interval at which a pending growth checks whether the state of the pair allows it."""
RETRY_SECONDS = 2.0
FLUSH_BYTES = 64 << 20
"""The amount of copied data after which the S-VOL is flushed, so that the flushes of hosts stay short."""
SEARCH_BYTES = 64 << 20
"""The amount of allocated space after which holes are searched for again."""


def _limit_search(holes: Extents, start: int, end: int) -> int:
    """Return the offset up to which to rely on a search that has found ``holes`` between ``start`` and ``end``.

    A store may report the part of a long range that it has not examined as allocated, as an RBD image does.
    """
    allocated_from = holes[-1][1] if holes else start
    if end - allocated_from <= SEARCH_BYTES:
        return end
    return allocated_from if holes else start + SEARCH_BYTES


class Growth:
    """The background task that enlarges one pair to the size of its smaller volume."""

    def __init__(self, pair: Pair, submit: PairRequester) -> None:
        self._pair = pair
        self._replica = pair.replica
        self._submit = submit
        self._task: Task[None] | None = None
        self._epoch = 0  # in which the running attempt began
        self._connection: AdvertisedPair | None = None  # likewise; each connection has its own object
        self._unflushed_bytes = 0
        self._logged_problem = ""
        self.copied_to = 0
        """The offset up to which the running attempt has made the volumes equal."""
        self.problem = ""
        """The disk error that has ended the last attempt, for the operator. Empty once the next one starts."""
        pair.start_growth = self.start

    @property
    def target_bytes(self) -> int:
        """The size that the pair can have: that of the smaller volume, or its current size while it is disconnected."""
        replica = self._replica
        peer = self._pair.handshake.peer_pair
        if peer is None or not replica.is_connected or replica.role is PairRole.SMPL:
            return replica.size_bytes
        return max(replica.size_bytes, min(replica.volume.size_bytes, peer.size_bytes))

    async def grow_volume(self, grow: Callable[[], Awaitable[None]]) -> None:
        """Enlarge the local volume by calling ``grow``. The caller then advertises the new size to the peer."""
        replica = self._replica
        # A pair that is being created has the old size, which hosts must not see exceeded.
        async with replica.change_lock if replica.role is PairRole.SMPL else nullcontext():
            await grow()

        if not replica.record.required_bytes:
            replica.dirty.resize(replica.size_bytes)
            replica.unit.on_resized()
        elif self.target_bytes < replica.volume.size_bytes:
            log.info(
                "pair %s: hosts see %d bytes until %s is connected and its volume has grown too",
                replica.identity.name,
                replica.size_bytes,
                replica.sites.peer,
            )
        self.start()

    def on_peer_resized(self) -> None:
        """Handle a new description of the peer's volume, which may have grown."""
        if self._replica.record.grown_bytes and not self._replica.is_connected:
            self._replica.group.send_status()
        self.start()

    @property
    def can_grow_alone(self) -> bool:
        """True if the peer is absent, and this array has all data and accepts writes without it."""
        replica = self._replica
        is_serving = failover_state.accepts_unmirrored_writes(replica) and replica.current.data is DataState.UP_TO_DATE
        is_changing = replica.group.is_partitioned or is_busy(replica) or not replica.has_nothing_prepared
        return self._pair.handshake.peer_pair is None and is_serving and not is_changing

    async def grow_alone(self, size_bytes: int) -> None:
        """Enlarge the pair to ``size_bytes`` if the local volume has them and :attr:`can_grow_alone` holds.

        Raises VolumeError.
        """
        replica = self._replica
        if not (self.can_grow_alone and replica.size_bytes < size_bytes <= replica.volume.size_bytes):
            return
        await local_disk.flush(replica)
        async with replica.change_lock:
            if self.can_grow_alone:
                await record_changes.save_ahead(replica, replica.identity.serial)
                await record_changes.save_grown(replica, size_bytes, lambda: self.can_grow_alone)

    def start(self) -> None:
        """Start the task if both volumes are larger than the pair, unless it is running."""
        if self._task is None and self.target_bytes > self._replica.size_bytes:
            self._task = create_task(self._run())
            self._pair.tasks.add(self._task)

    async def _run(self) -> None:
        replica = self._replica
        try:
            while self.target_bytes > replica.size_bytes:
                self.problem = ""
                if not self._can_grow():
                    await replica.copy.throttle.sleep(POLL_SECONDS)
                elif not await self._try_to_grow(self.target_bytes):
                    await replica.copy.throttle.sleep(RETRY_SECONDS if self.problem else POLL_SECONDS)
        finally:
            self._task = None
            self.problem = ""
            self._logged_problem = ""

    @property
    def is_possible(self) -> bool:
        """True if the state of the pair lets its leader enlarge it. A restore may write to the added range."""
        replica = self._replica
        record = self._replica.record
        is_settled = replica.state in (PairState.PAIR, PairState.PSUS) and not record.committed.is_joining
        has_fault = record.quarantined or record.disk_failed or replica.group.is_partitioned
        return replica.is_connected and is_settled and not (has_fault or is_busy(replica))

    def _can_grow(self) -> bool:
        return self._replica.is_leader and self.is_possible

    async def _try_to_grow(self, size_bytes: int) -> bool:
        """Make the range up to ``size_bytes`` equal on both volumes, and commit that size. Return False to retry."""
        replica = self._replica
        # Note the epoch and the connection, because the attempt is aborted if either changes.
        self._epoch = replica.record.committed.epoch
        self.copied_to = replica.size_bytes
        self._connection = replica.peer.pair

        try:
            # No host can address the added range before the commit, so the copy needs no locks or dirty bits.
            while self.copied_to < size_bytes:
                await self._copy_next_extents(size_bytes)

            await self._flush_peer()
            await local_disk.flush(replica)
            request = PairRequest(PairVerb.GROW, replica.identity.serial, self._epoch, size_bytes=size_bytes)
            await self._submit(request, self._can_grow)
        except (PeerDiskError, VolumeError) as error:
            self.problem = f"cannot grow to {size_bytes} bytes: {error}; check the disks and free space at both sites"
            if self.problem != self._logged_problem:
                self._logged_problem = self.problem
                log.warning("pair %s: %s; retrying", replica.identity.name, self.problem)
            return False
        except PairRefused, LinkDown:
            return False  # another change of the pair, or a link loss, came first
        return True

    def _check_unchanged(self) -> None:
        """Raise LinkDown after a new epoch or a reconnection. A split pair keeps its epoch if the peer loses power."""
        replica = self._replica
        is_same = replica.record.committed.epoch == self._epoch and replica.peer.pair is self._connection
        if not (is_same and self._can_grow()):
            raise LinkDown("the pair has changed")

    async def _copy_next_extents(self, size_bytes: int) -> None:
        """Advance ``copied_to`` over as many extents as one search for local holes covers."""
        holes, end = await find_holes(self._replica.volume, self.copied_to, size_bytes)
        end = _limit_search(holes, self.copied_to, end)
        for low, high in holes:
            await self._copy_data(low)
            await self._copy_hole(high)
        await self._copy_data(end)

    async def _copy_data(self, end: int) -> None:
        """Copy the local data from ``copied_to`` up to byte ``end`` to the S-VOL, within the copy rate limit."""
        replica = self._replica
        with replica.link.scheduler.transfer(replica.identity.name, Traffic.COPY) as transfer:
            while self.copied_to < end:
                length = await transfer.admit(min(MAX_READ_LENGTH, end - self.copied_to), is_divisible=True)
                data = await replica.volume.read(self.copied_to, length)
                self._check_unchanged()
                sent_bytes = await send_sparse(replica, self.copied_to, data, WriteFlag.GROWTH)

                self.copied_to += length
                self._unflushed_bytes += sent_bytes
                if self._unflushed_bytes >= FLUSH_BYTES:
                    await self._flush_peer()
                await replica.copy.wait_for_throttle(sent_bytes)

    async def _copy_hole(self, end: int) -> None:
        """Deallocate those parts of a local hole that the S-VOL has allocated."""
        replica = self._replica
        flags = WriteFlag.GROWTH | WriteFlag.ZEROS
        while self.copied_to < end:
            self._check_unchanged()
            peer_holes, reached, _ = await find_peer_holes(replica, self.copied_to, end, WriteFlag.GROWTH)
            reached = _limit_search(peer_holes, self.copied_to, reached)

            for low, high in find_gaps(peer_holes, self.copied_to, reached):
                for start in range(low, high, UNMAP_PIECE_BYTES):
                    self._check_unchanged()
                    length = min(UNMAP_PIECE_BYTES, high - start)
                    await request_done(replica, replica.make_frame(FrameType.WRITE, start, length, flags))
                    self.copied_to = start + length
            self.copied_to = reached

    async def _flush_peer(self) -> None:
        self._check_unchanged()
        self._unflushed_bytes = 0
        await request_done(self._replica, self._replica.make_frame(FrameType.FLUSH, flags=WriteFlag.GROWTH))
