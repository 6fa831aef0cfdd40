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
from storage_model.pair import PairRefused
from storage_model.pair_state import PairRole, PairState, Refusal
from storage_model.protocol.copy_frames import Answer, Frame, FrameType
from storage_model.protocol.forward_frames import CONFIRM_LIMIT, decode_extents, encode_extents
from storage_model.volume import Buffer, DirectVolume, MediumFailure, VolumeError
from target.link.background_tasks import BackgroundTasks
from target.link.copy_link import LinkDown
from target.remote_copy.half import PairHalf
from target.runtime.later import Later

_ATTEMPTS = 4
"""So often the pair may change while it is asked whether it has."""
_AT_A_TIME = 32
"""More questions wait, and become fewer: the other array must not be busy with them alone."""

T = TypeVar("T")


class _Batch:
    """Reads that are confirmed together; each hears what the other array says."""

    def __init__(self) -> None:
        self.extents: list[tuple[int, int]] = []
        self.heard: list[Callable[[Frame | LinkDown], None]] = []


class ConfirmedReads:
    """While :attr:`PairHalf.shares` holds. ``read`` is for those that it has not held for any more."""

    def __init__(self, half: PairHalf, read: Callable[[int, int], Awaitable[Buffer]]) -> None:
        self._half = half
        self._read = read
        self._tasks = BackgroundTasks(half.identity.name)
        self._due: deque[_Batch] = deque()  # nobody has asked for them yet
        self._under_way = 0

    async def read(self, source: Callable[[int, int], Awaitable[T]], offset_bytes: int, length_bytes: int) -> T | None:
        """What ``source`` finds there in the local half. None: the other array does not confirm it, and the pair has
        changed, is changing or is parted."""
        half = self._half
        epoch = half.record.decided.epoch
        if half.role is PairRole.S_VOL:
            data = await source(offset_bytes, length_bytes)
        else:
            held = await half.ranges.exclude(offset_bytes, offset_bytes + length_bytes)
            try:
                data = await source(offset_bytes, length_bytes)
            finally:
                half.ranges.release(held)
        if half.has_lost:
            await half.fail(MediumFailure("it has lost writes"))
            return None
        if half.together.parted or half.record.decided.epoch != epoch:
            return None  # what only this half has may be lost yet, and what it had may have been replaced
        if self.leased(offset_bytes, length_bytes):
            return data
        if half.may_be_alone:  # though a write has begun there since
            return data
        future: Future[Frame | LinkDown] = Future()
        self._ask_about(offset_bytes, length_bytes, partial(_tell, future))
        reply = await future
        if isinstance(reply, LinkDown):
            await half.part(str(reply) or "the link went down")
        elif self._counts(reply, epoch):
            return data
        elif reply.flags not in (Answer.DONE, Answer.STALE_EPOCH):
            await half.part("the other array has left the pair")
        return None

    def read_soon(
        self, direct: DirectVolume, offset_bytes: int, length_bytes: int, result: Callable[[Buffer], T]
    ) -> Later[T] | None:
        """Nearly every read: the medium has it at hand, and no write is under way there. None: it is for :meth:`read`.

        What comes of the data is told when the other array confirms them; if it does not, they are read anew.
        """
        half = self._half
        p_vol, epoch = half.role is PairRole.P_VOL, half.record.decided.epoch
        if half.together.parted or (p_vol and not half.ranges.is_free(offset_bytes, offset_bytes + length_bytes)):
            return None
        data = direct.read_now(offset_bytes, length_bytes)
        if data is None or half.has_lost:
            return None
        later: Later[T] = Later()

        def heard(reply: Frame | LinkDown) -> None:
            if isinstance(reply, Frame) and self._counts(reply, epoch):
                later.end(result(data))
            else:
                self._tasks.keep(create_task(self._end(later, offset_bytes, length_bytes, result)))

        self._ask_about(offset_bytes, length_bytes, heard)
        return later

    async def _end(self, later: Later[T], offset_bytes: int, length_bytes: int, result: Callable[[Buffer], T]) -> None:
        try:
            later.end(result(await self._read(offset_bytes, length_bytes)))
        except (CheckCondition, VolumeError) as error:
            later.end(error)

    def _counts(self, reply: Frame, epoch: int) -> bool:
        """True if what was read in that epoch is what hosts may read."""
        half = self._half
        return reply.flags == Answer.DONE and half.record.decided.epoch == epoch and not half.together.parted

    def leased(self, offset_bytes: int, length_bytes: int) -> bool:
        """True if what has just been read there may be told without the other array's word.

        The P-VOL is made first: so the S-VOL has nothing that it has not, but not the other way round.
        """
        half, beats = self._half, self._half.beats
        if not half.leases or beats is None or not (beats.leased or half.may_be_alone) or half.together.parted:
            return False
        return not half.ranges.exclusive or half.ranges.is_free(offset_bytes, offset_bytes + length_bytes)

    def _ask_about(self, offset_bytes: int, length_bytes: int, heard: Callable[[Frame | LinkDown], None]) -> None:
        if not self._due or len(self._due[-1].extents) == CONFIRM_LIMIT:
            self._due.append(_Batch())
            self._half.link.after_turn(self._ask)
        batch = self._due[-1]
        batch.extents.append((offset_bytes, length_bytes))
        batch.heard.append(heard)

    def _ask(self) -> None:
        while self._due and self._under_way < _AT_A_TIME:
            self._under_way += 1
            self._ask_for(self._due.popleft())

    def _ask_for(self, batch: _Batch) -> None:
        half = self._half
        if half.peer is None:
            half.link.after_turn(partial(self._heard, batch, LinkDown("the other array is out of reach")))
            return
        of_s_vol = half.role is PairRole.S_VOL
        payload = encode_extents(batch.extents) if of_s_vol else b""
        half.link.ask(half.frame(FrameType.CONFIRM, payload=payload), partial(self._heard, batch))

    def _heard(self, batch: _Batch, reply: Frame | LinkDown) -> None:
        self._under_way -= 1
        for heard in batch.heard:
            heard(reply)
        self._ask()


def _tell(future: "Future[Frame | LinkDown]", reply: Frame | LinkDown) -> None:
    if not future.done():  # who has asked may have given up
        future.set_result(reply)


async def check_current(half: PairHalf) -> None:
    """To tell a host who owns a stretched pair, or has reserved it, is a read as well: the other array may have gone on
    alone. On return this one knows all that hosts were told before the call. Raises PairRefused, InTransition."""
    if not half.identity.stretched:
        return
    for _ in range(_ATTEMPTS):
        await half.together.settled()
        if _has_the_last_word(half):
            return
        if half.connected:
            with suppress(LinkDown):
                reply = await half.link.request(half.frame(FrameType.CONFIRM))
                if reply.flags in (Answer.DONE, Answer.REFUSED) and reply.offset_bytes <= half.table:
                    return
                async with half.changing:  # what the other array knows may be on its way to the disk here
                    continue
        await half.part("the other array is out of reach")
    raise PairRefused(Refusal.BUSY if half.connected else Refusal.PEER_UNREACHABLE)


def _has_the_last_word(half: PairHalf) -> bool:
    if half.role is not PairRole.P_VOL:
        return half.role is PairRole.SMPL
    return half.may_be_alone if half.armed else not (half.passed_over or half.turned_back or half.doubtful_role)


async def confirm(half: PairHalf, frame: Frame) -> Frame:
    """The answer to CONFIRM. Raises RemoteProtocolError."""
    if frame.epoch > half.record.decided.epoch:
        async with half.changing:  # what is being saved here the other array has saved: it would ask again at once
            pass
    for offset, length in decode_extents(frame.payload):
        held = await half.ranges.exclude(offset, offset + length)
        half.ranges.release(held)
    # Last: what has happened meanwhile counts.
    if frame.epoch != half.record.decided.epoch:
        return Frame(FrameType.ANSWER, flags=Answer.STALE_EPOCH)
    if half.state is PairState.PAIR and not half.together.parted:
        return Frame(FrameType.ANSWER)
    return Frame(FrameType.ANSWER, offset_bytes=half.table, flags=Answer.REFUSED)
