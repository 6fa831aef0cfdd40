"""Reads of a stretched pair: answered when the other array has said, after them, that nothing newer counts. [C]

So no clock is relied on, which a paused machine could be wrong about. Who trusts his clocks has leases instead.

What is read is at both arrays: the P-VOL is not read where a write is under way, and its array confirms no read of the
S-VOL there before that write has ended.
"""

from asyncio import Future, create_task
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import TypeVar

from storage_model.errors import CheckCondition
from storage_model.pair.record import PairRefused
from storage_model.pair.states import PairRole, PairState, Refusal
from storage_model.protocol.forward_frames import MAX_CONFIRM_EXTENTS, decode_extents, encode_extents
from storage_model.protocol.link_frames import Answer, Frame, FrameType, confirm_refusal_frame
from storage_model.volume import Buffer, DirectVolume, MediumFailure, VolumeError
from target.link.interface import LinkDown
from target.remote_copy.replica import Replica
from target.runtime.background_tasks import BackgroundTasks
from target.runtime.completion import Completion

_MAX_CONFIRM_ATTEMPTS = 4
"""So often the pair may change while it is asked whether it has."""
_MAX_CONFIRMS_IN_FLIGHT = 32
"""More questions wait, and become fewer: the other array must not be busy with them alone."""

T = TypeVar("T")


class _Batch:
    """Reads that are confirmed together; each hears what the other array says."""

    def __init__(self) -> None:
        self.extents: list[tuple[int, int]] = []
        self.callbacks: list[Callable[[Frame | LinkDown], None]] = []


class ConfirmedReads:
    """While :attr:`Replica.is_active_active` holds. ``read`` is for those that it has not held for any more."""

    def __init__(self, replica: Replica, read: Callable[[int, int], Awaitable[Buffer]]) -> None:
        self._replica = replica
        self._read = read
        self._tasks = BackgroundTasks(replica.identity.name)
        self._unsent: deque[_Batch] = deque()  # nobody has asked for them yet
        self._in_flight = 0

    async def read(self, source: Callable[[int, int], Awaitable[T]], offset_bytes: int, length_bytes: int) -> T | None:
        """What ``source`` finds there in the local half. None: the other array does not confirm it, and the pair has
        changed, is changing or is parted."""
        replica = self._replica
        epoch = replica.record.committed.epoch
        if replica.role is PairRole.S_VOL:
            data = await source(offset_bytes, length_bytes)
        else:
            held = await replica.range_lock.acquire_exclusive(offset_bytes, offset_bytes + length_bytes)
            try:
                data = await source(offset_bytes, length_bytes)
            finally:
                replica.range_lock.release(held)
        if replica.has_lost_writes:
            await replica.handle_disk_error(MediumFailure("it has lost writes"))
            return None
        if replica.group.is_partitioned or replica.record.committed.epoch != epoch:
            return None  # what only this half has may be lost yet, and what it had may have been replaced
        if self.is_covered_by_lease(offset_bytes, length_bytes):
            return data
        if replica.current.wins_by_default:  # though a write has begun there since
            return data
        future: Future[Frame | LinkDown] = Future()
        self._queue_confirm(offset_bytes, length_bytes, partial(_resolve_future, future))
        reply = await future
        if isinstance(reply, LinkDown):
            await replica.handle_link_loss(str(reply) or "the link went down")
        elif self._is_confirmed(reply, epoch):
            return data
        elif reply.flags not in (Answer.DONE, Answer.STALE_EPOCH):
            await replica.handle_link_loss("the other array has left the pair")
        return None

    def submit_read(
        self, direct: DirectVolume, offset_bytes: int, length_bytes: int, result: Callable[[Buffer], T]
    ) -> Completion[T] | None:
        """Nearly every read: the medium has it at hand, and no write is under way there. None: it is for :meth:`read`.

        What comes of the data is told when the other array confirms them; if it does not, they are read anew.
        """
        replica = self._replica
        p_vol, epoch = replica.role is PairRole.P_VOL, replica.record.committed.epoch
        if replica.group.is_partitioned or (
            p_vol and not replica.range_lock.is_free(offset_bytes, offset_bytes + length_bytes)
        ):
            return None
        data = direct.read_now(offset_bytes, length_bytes)
        if data is None or replica.has_lost_writes:
            return None
        later: Completion[T] = Completion()

        def heard(reply: Frame | LinkDown) -> None:
            if isinstance(reply, Frame) and self._is_confirmed(reply, epoch):
                later.complete(result(data))
            else:
                self._tasks.add(create_task(self._retry_read(later, offset_bytes, length_bytes, result)))

        self._queue_confirm(offset_bytes, length_bytes, heard)
        return later

    async def _retry_read(
        self, later: Completion[T], offset_bytes: int, length_bytes: int, result: Callable[[Buffer], T]
    ) -> None:
        try:
            later.complete(result(await self._read(offset_bytes, length_bytes)))
        except (CheckCondition, VolumeError) as error:
            later.complete(error)

    def _is_confirmed(self, reply: Frame, epoch: int) -> bool:
        """True if what was read in that epoch is what hosts may read."""
        replica = self._replica
        return (
            reply.flags == Answer.DONE and replica.record.committed.epoch == epoch and not replica.group.is_partitioned
        )

    def is_covered_by_lease(self, offset_bytes: int, length_bytes: int) -> bool:
        """True if what has just been read there may be told without the other array's word.

        The P-VOL is made first: so the S-VOL has nothing that it has not, but not the other way round.
        """
        replica, beats = self._replica, self._replica.peer.heartbeat
        if (
            not replica.can_read_by_lease
            or beats is None
            or not (beats.has_lease or replica.current.wins_by_default)
            or replica.group.is_partitioned
        ):
            return False
        return not replica.range_lock.exclusive or replica.range_lock.is_free(offset_bytes, offset_bytes + length_bytes)

    def _queue_confirm(self, offset_bytes: int, length_bytes: int, heard: Callable[[Frame | LinkDown], None]) -> None:
        if not self._unsent or len(self._unsent[-1].extents) == MAX_CONFIRM_EXTENTS:
            self._unsent.append(_Batch())
            self._replica.link.call_soon(self._send_queued)
        batch = self._unsent[-1]
        batch.extents.append((offset_bytes, length_bytes))
        batch.callbacks.append(heard)

    def _send_queued(self) -> None:
        while self._unsent and self._in_flight < _MAX_CONFIRMS_IN_FLIGHT:
            self._in_flight += 1
            self._send_batch(self._unsent.popleft())

    def _send_batch(self, batch: _Batch) -> None:
        replica = self._replica
        if replica.peer.pair is None:
            replica.link.call_soon(partial(self._on_reply, batch, LinkDown("the other array is out of reach")))
            return
        of_s_vol = replica.role is PairRole.S_VOL
        payload = encode_extents(batch.extents) if of_s_vol else b""
        replica.link.send_request(
            replica.make_frame(FrameType.CONFIRM, payload=payload), partial(self._on_reply, batch)
        )

    def _on_reply(self, batch: _Batch, reply: Frame | LinkDown) -> None:
        self._in_flight -= 1
        for heard in batch.callbacks:
            heard(reply)
        self._send_queued()


def _resolve_future(future: "Future[Frame | LinkDown]", reply: Frame | LinkDown) -> None:
    if not future.done():  # who has asked may have given up
        future.set_result(reply)


async def check_up_to_date(replica: Replica) -> None:
    """To tell a host who owns a stretched pair, or has reserved it, is a read as well: the other array may have gone on
    alone. On return this one knows all that hosts were told before the call. Raises PairRefused, InTransition."""
    if not replica.identity.is_stretched:
        return
    for _ in range(_MAX_CONFIRM_ATTEMPTS):
        await replica.group.wait_for_tiebreak()
        if _is_authoritative(replica):
            return
        if replica.is_connected:
            with suppress(LinkDown):
                reply = await replica.link.request(replica.make_frame(FrameType.CONFIRM))
                if reply.flags in (Answer.DONE, Answer.REFUSED) and reply.reservation_seq <= replica.reservation_seq:
                    return
                async with replica.change_lock:  # what the other array knows may be on its way to the disk here
                    continue
        await replica.handle_link_loss("the other array is out of reach")
    raise PairRefused(Refusal.BUSY if replica.is_connected else Refusal.PEER_UNREACHABLE)


def _is_authoritative(replica: Replica) -> bool:
    if replica.role is not PairRole.P_VOL:
        return replica.role is PairRole.SMPL
    return (
        replica.current.wins_by_default
        if replica.is_failover_ready
        else not (replica.is_fenced or replica.is_rolled_back or replica.record.is_role_in_doubt)
    )


async def handle_confirm(replica: Replica, frame: Frame) -> Frame:
    """The answer to CONFIRM. Raises RemoteProtocolError."""
    if frame.epoch > replica.record.committed.epoch:
        async with (
            replica.change_lock
        ):  # what is being saved here the other array has saved: it would ask again at once
            pass
    for offset, length in decode_extents(frame.payload):
        held = await replica.range_lock.acquire_exclusive(offset, offset + length)
        replica.range_lock.release(held)
    # Last: what has happened meanwhile counts.
    if frame.epoch != replica.record.committed.epoch:
        return Frame(FrameType.ANSWER, flags=Answer.STALE_EPOCH)
    if replica.state is PairState.PAIR and not replica.group.is_partitioned:
        return Frame(FrameType.ANSWER)
    return confirm_refusal_frame(replica.reservation_seq)
