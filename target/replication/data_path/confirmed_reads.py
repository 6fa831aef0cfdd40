"""Linearizable reads of a pair with automatic failover, confirmed by the peer as in Raft's ReadIndex. [C]

An array reads its local replica and then has the peer confirm that it is still in PAIR in the same epoch. This does not
depend on clocks, which are unreliable on a paused machine. Leases are an optional alternative that does.

A read returns only data that both replicas have. The P-VOL is read under the range lock, and its array confirms a read
of the S-VOL only after overlapping writes have completed.

The S-VOL of a pair with a fence level confirms its reads too, because the P-VOL may have continued alone. It needs only
the acknowledged writes, so its CONFIRM neither waits for the P-VOL's writes nor makes them yield.
"""

from asyncio import Future
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from operator import itemgetter
from typing import TYPE_CHECKING

from storage_model.pair.record import PairRefused
from storage_model.pair.states import PairRole, PairState, Refusal
from storage_model.protocol.forward_frames import MAX_CONFIRM_EXTENTS, decode_extents, encode_extents
from storage_model.protocol.link_frames import MAX_PAYLOAD_LENGTH, Answer, Frame, FrameType, confirm_refusal_frame
from storage_model.volume import MediumFailure
from target.replication.link.interface import LinkDown
from target.replication.replica import local_disk

if TYPE_CHECKING:
    from target.replication.replica.replica import Replica

_MAX_CONFIRM_ATTEMPTS = 4
"""How often :func:`check_up_to_date` queries the peer before it fails. It retries if the pair changes meanwhile."""
_MAX_CONFIRMS_IN_FLIGHT = 32
"""The maximum number of CONFIRM frames in flight. Further reads wait and are batched, to limit the peer's load."""
_MIN_READS_TO_SEND_AT_ONCE = 8
"""The number of reads at which a CONFIRM is sent at once, so that the peer replies while this array parses more."""
_LENGTH = itemgetter(1)


class _Batch:
    """Reads that share one CONFIRM frame. Each callback receives the peer's reply."""

    def __init__(self) -> None:
        self.extents: list[tuple[int, int]] = []
        self.callbacks: list[Callable[[Frame | LinkDown], None]] = []


class ConfirmedReads:
    """Host reads of a replica whose peer can continue alone, which return data only once it is known not to be stale.

    Normally the peer must confirm, after the local read, that it is still mirroring.
    """

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._unsent: deque[_Batch] = deque()  # batches whose CONFIRM has not been sent yet
        self._in_flight = 0

    async def read[T](
        self, source: Callable[[int, int], Awaitable[T]], offset_bytes: int, length_bytes: int
    ) -> T | None:
        """Read a byte range of the local replica by calling ``source``, and check that the result is not stale.

        The check normally asks the peer whether the pair is still in PAIR in the same epoch. Return None if the check
        fails, because the pair has changed or is changing, the link is lost, or the local disk has lost writes.
        """
        replica = self._replica
        epoch = replica.record.committed.epoch

        if replica.role is PairRole.S_VOL:
            data = await source(offset_bytes, length_bytes)
        else:
            # The lock excludes a write that the S-VOL still lacks, and that a takeover would discard.
            held = await replica.range_lock.acquire(offset_bytes, length_bytes)
            try:
                data = await source(offset_bytes, length_bytes)
            finally:
                replica.range_lock.release(held)

        if replica.disk_health.has_lost_writes:
            await local_disk.handle_disk_error(replica, MediumFailure("the disk has lost acknowledged writes"))
            return None
        if replica.group.is_partitioned or replica.record.committed.epoch != epoch:
            return None  # the data may yet be discarded, or may already have been replaced

        # No round trip is needed if the peer cannot have taken over.
        if self.is_covered_by_lease([(offset_bytes, length_bytes)]):
            return data
        # If this array wins every tiebreak without the witness, the data is valid even if a write has started since.
        if replica.current.wins_by_default:
            return data

        future: Future[Frame | LinkDown] = Future()
        self._queue_confirm([(offset_bytes, length_bytes)], partial(_resolve_future, future))
        reply = await future
        if isinstance(reply, LinkDown):
            await replica.group.handle_link_loss(replica, str(reply) or "the replication link went down")
        elif self._is_confirmed(reply, epoch):
            return data
        elif reply.flags not in (Answer.DONE, Answer.STALE_EPOCH):
            await replica.group.handle_link_loss(replica, f"{replica.sites.peer} is no longer mirroring the pair")
        return None

    def confirm(self, extents: Sequence[tuple[int, int]], done: Callable[[bool], None]) -> None:
        """Have the peer confirm data that has just been read. ``done`` receives False if the data may be stale."""
        epoch = self._replica.record.committed.epoch
        self._queue_confirm(extents, lambda reply: done(isinstance(reply, Frame) and self._is_confirmed(reply, epoch)))

    def _is_confirmed(self, reply: Frame, epoch: int) -> bool:
        """Return True if data that was read in ``epoch`` is still current, given the peer's ``reply`` to CONFIRM."""
        replica = self._replica
        return (
            reply.flags == Answer.DONE and replica.record.committed.epoch == epoch and not replica.group.is_partitioned
        )

    def is_covered_by_lease(self, extents: Sequence[tuple[int, int]]) -> bool:
        """Return True if the data just read from ``extents`` can go to the host without a round trip to the peer.

        The pair must use read leases, and this array must hold the lease or be one that the peer cannot replace
        automatically. The extents must also have no write in flight. With leases the P-VOL is written first, so it
        could otherwise return data that the S-VOL does not have yet.
        """
        replica = self._replica
        heartbeat = self._replica.peer.heartbeat
        if not replica.current.can_read_by_lease or heartbeat is None:
            return False

        excludes_takeover = heartbeat.has_lease or replica.current.wins_by_default
        if not excludes_takeover or replica.group.is_partitioned:
            return False

        return replica.range_lock.is_free(extents)

    def _queue_confirm(self, extents: Sequence[tuple[int, int]], on_reply: Callable[[Frame | LinkDown], None]) -> None:
        is_new = not self._unsent or len(self._unsent[-1].extents) + len(extents) > MAX_CONFIRM_EXTENTS
        if is_new:
            self._unsent.append(_Batch())
        batch = self._unsent[-1]
        batch.extents += extents
        batch.callbacks.append(on_reply)

        if len(extents) >= _MIN_READS_TO_SEND_AT_ONCE:
            self._send_queued()
        elif is_new:
            self._replica.link.call_soon(self._send_queued)

    def _send_queued(self) -> None:
        while self._unsent and self._in_flight < _MAX_CONFIRMS_IN_FLIGHT:
            self._in_flight += 1
            self._send_batch(self._unsent.popleft())

    def _send_batch(self, batch: _Batch) -> None:
        replica = self._replica
        if replica.peer.pair is None:
            replica.link.call_soon(partial(self._on_reply, batch, LinkDown(f"{replica.sites.peer} is unreachable")))
            return

        if not replica.has_auto_failover:
            replica.link.send_request(replica.make_frame(FrameType.CONFIRM), partial(self._on_reply, batch))
            return

        # A read of the P-VOL needs no ranges, because its own array has already excluded overlapping writes.
        of_s_vol = replica.role is PairRole.S_VOL
        payload = encode_extents(batch.extents) if of_s_vol else b""

        # The request queues behind this array's long writes, and the answer behind those of the peer.
        shortest_bytes = min(map(_LENGTH, batch.extents))
        shortest_bytes = min(shortest_bytes, MAX_PAYLOAD_LENGTH)  # the range of GET LBA STATUS may not fit the field
        replica.unit.activity.note_confirm(shortest_bytes)
        frame = replica.make_frame(FrameType.CONFIRM, length_bytes=shortest_bytes, payload=payload)
        replica.link.send_request(frame, partial(self._on_reply, batch))

    def _on_reply(self, batch: _Batch, reply: Frame | LinkDown) -> None:
        self._in_flight -= 1
        for on_reply in batch.callbacks:
            on_reply(reply)
        self._send_queued()


def _resolve_future(future: Future[Frame | LinkDown], reply: Frame | LinkDown) -> None:
    if not future.done():  # the reader may have been cancelled
        future.set_result(reply)


async def check_up_to_date(replica: Replica) -> None:
    """Wait until this array knows every ownership or reservation change that either array has acknowledged.

    Call this before reporting the owner or the reservations to a host: the local copy is stale if the peer has taken
    over. Returns at once unless the pair is active/active or failover-ready. Raises PairRefused or InTransition.
    """
    if not (replica.identity.is_active_active or replica.is_failover_ready):
        return

    for _ in range(_MAX_CONFIRM_ATTEMPTS):
        await replica.group.wait_for_tiebreak()
        if _is_authoritative(replica):
            return

        if replica.is_connected:
            with suppress(LinkDown):
                reply = await replica.link.request(replica.make_frame(FrameType.CONFIRM))
                # REFUSED only means that the peer is not mirroring. It carries the peer's reservation number.
                is_same_epoch = reply.flags in (Answer.DONE, Answer.REFUSED)
                if is_same_epoch and reply.reservation_seq <= replica.reservation_seq:
                    return
                async with replica.change_lock:  # this array may be saving the peer's newer state
                    continue

        await replica.group.handle_link_loss(replica, f"{replica.sites.peer} is unreachable")
    raise PairRefused(Refusal.BUSY if replica.is_connected else Refusal.PEER_UNREACHABLE)


def _is_authoritative(replica: Replica) -> bool:
    """Return True if the local owner and reservations count as current without the peer's confirmation."""
    if replica.record.is_restoring:
        return False
    if replica.role is not PairRole.P_VOL:
        return replica.role is PairRole.SMPL
    if replica.is_failover_ready:
        return replica.current.wins_by_default
    return not (replica.is_fenced or replica.is_quarantined or replica.record.is_role_in_doubt)


async def handle_confirm(replica: Replica, frame: Frame) -> Frame:
    """Answer the peer's CONFIRM frame, which asks whether the data that the peer has just read is still current.

    The reply is positive if the pair is in PAIR in the frame's epoch and no tiebreak is running. It is built after the
    writes that overlap the frame's byte ranges have completed. Raises RemoteProtocolError.
    """
    replica.unit.activity.note_confirm(frame.length_bytes)

    if frame.epoch > replica.record.committed.epoch:
        # Wait until the peer's newer epoch is saved here, or the peer would retry at once.
        async with replica.change_lock:
            pass

    # A write holds its range until both replicas have it, so taking the lock once waits for that write.
    lock = replica.range_lock
    extents = decode_extents(frame.payload) if frame.payload else ()
    if not lock.is_free(extents):
        for extent in extents:
            lock.release(await lock.acquire(*extent))

    # Check the state last, because it may have changed during the waits.
    if frame.epoch != replica.record.committed.epoch:
        return Frame(FrameType.ANSWER, flags=Answer.STALE_EPOCH)
    if replica.state is PairState.PAIR and not replica.group.is_partitioned:
        return Frame(FrameType.ANSWER)
    return confirm_refusal_frame(replica.reservation_seq)
