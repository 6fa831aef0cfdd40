"""The P-VOL's data path: every write is marked, then made at both halves, then acknowledged (¶30). [C]"""

from asyncio import Lock, create_task
from collections.abc import Awaitable, Coroutine, Sequence
from contextlib import suppress
from typing import Any, TypeVar

from storage_model.differential_bitmap import REGION_BYTES
from storage_model.errors import CheckCondition
from storage_model.pair_record import MIRRORED
from storage_model.pair_state import FenceLevel, PairRole, PairState
from storage_model.protocol.copy_frames import (
    MAX_READ_LENGTH,
    Answer,
    Frame,
    FrameType,
    StateFlag,
    WriteFlag,
    encode_numbers,
)
from storage_model.protocol.forward_frames import ForwardedWrite
from storage_model.standards.scsi_sense import AscAscq, SenseKey
from storage_model.volume import Buffer, DirectVolume, NotReady, VolumeError
from target.link.background_tasks import BackgroundTasks
from target.link.copy_link import LinkDown
from target.remote_copy.half import PairHalf
from target.remote_copy.host_access import check_read, check_write, check_write_alone
from target.remote_copy.write_burst import BURST_BYTES, BURST_WRITES, MirroredBurst, why_unequal
from target.runtime.later import Later

T = TypeVar("T")

# An operation on an enumeration costs more than the rest of its line.
_ZEROS, _FUA, _BEHIND = int(WriteFlag.ZEROS), int(WriteFlag.FUA), int(StateFlag.BEHIND)


class PrimaryVolume:
    """Host I/O to the half while it is the P-VOL."""

    def __init__(self, half: PairHalf) -> None:
        self._half = half
        self._direct = half.volume if isinstance(half.volume, DirectVolume) else None
        self._forgetting = Lock()
        self._burst: MirroredBurst | None = None
        self._tasks = BackgroundTasks(half.identity.name)

    async def read(self, offset_bytes: int, length_bytes: int) -> Buffer:
        """Never stale: what only the S-VOL has is fetched first, and nothing read while the P-VOL may have moved."""
        half = self._half
        while half.fetching or half.doubtful_role:
            await half.gate.enter()  # what is fetched is written here: no change of the pair may come in between
            try:
                if half.role is not PairRole.P_VOL:
                    raise CheckCondition(SenseKey.ABORTED_COMMAND, AscAscq.NO_ADDITIONAL_SENSE)
                check_read(half)
                if half.fetching:
                    await self.fetch(offset_bytes, length_bytes)
            finally:
                half.gate.leave()
            if not half.shared_while_fetched:
                break
            data = await self._read_fetched(offset_bytes, length_bytes)
            if data is not None:
                return data
        try:
            return await half.medium.read(offset_bytes, length_bytes)
        except VolumeError as error:
            half.check_replaced(error)
            raise

    async def _read_fetched(self, offset_bytes: int, length_bytes: int) -> Buffer | None:
        """What the S-VOL has as well. None: a write of it has failed, so that the S-VOL's data are the good ones."""
        half = self._half
        held = await half.ranges.exclude(offset_bytes, offset_bytes + length_bytes)
        try:
            regions = half.marks.bitmap.regions(offset_bytes, length_bytes)
            first = half.marks.next_lasting(regions.start)
            if half.fetching and first is not None and first < regions.stop:
                return None
            return await half.volume.read(offset_bytes, length_bytes)
        finally:
            half.ranges.release(held)

    def write_soon(self, offset_bytes: int, data: Buffer, result: T, commands: int, more: bool) -> Awaitable[T] | None:
        """Nearly every write: it waits for the other array only, not for a change, a neighbour, a mark or a thread.

        It is made at this half and on its way to the other one, maybe with others; what is answered waits for that, and
        is to be awaited. None: nothing was begun. Not inside the gate yet: the pair is as it is seen here.
        """
        half, direct = self._half, self._direct
        if direct is None or not half.mirroring or half.gate.closed or not half.settled:
            return None
        burst, length = self._burst, len(data)
        if burst is not None and burst.length_bytes + length > BURST_BYTES:
            self._send_burst()
            burst = None
        if burst is None:
            burst = MirroredBurst(half, direct, self)
        # The other array has nothing to do meanwhile, or enough.
        at_once = not (half.gate.inside or more) or commands >= BURST_WRITES
        write = burst.write(offset_bytes, data, result, alone=at_once)
        if write is None or burst.sent:
            return write
        burst.commands += commands
        if burst.commands >= BURST_WRITES or burst.length_bytes >= BURST_BYTES:
            self._burst = None
            burst.send()
        elif self._burst is None:
            self._burst = burst
            half.link.after_turn(self._send_burst)
        return write

    def make_forwarded(self, writes: Sequence[ForwardedWrite]) -> list[Later[None] | None]:
        """Make what hosts at the S-VOL's array have written there, as :meth:`write_soon` does: together, here first."""
        half, direct = self._half, self._direct
        if direct is None or not (half.armed and half.mirroring) or half.gate.closed or not half.settled:
            return [None] * len(writes)
        burst = MirroredBurst(half, direct, self, forwarded=True)
        begun = [burst.write(offset, data, None, part=encode_numbers((number,))) for number, offset, data in writes]
        if any(begun):
            burst.send()
        return begun

    def _send_burst(self) -> None:
        """What hosts have written since the last time, if anything."""
        burst, self._burst = self._burst, None
        if burst is not None:
            burst.send()

    def keep(self, work: Coroutine[Any, Any, None]) -> None:
        """See :class:`Aftermath`."""
        self._tasks.keep(create_task(work))

    async def write(self, offset_bytes: int, length_bytes: int, data: Buffer | None, *, fua: bool) -> None:
        """``data`` None makes a hole. The caller is inside the gate."""
        half = self._half
        if half.fetching:
            await self.fetch(offset_bytes, length_bytes)
        # Overlapping writes one after the other: so they reach both halves in the same order.
        end = offset_bytes + length_bytes
        held = half.ranges.exclude_now(offset_bytes, end) or await half.ranges.exclude(offset_bytes, end)
        try:
            if half.role is not PairRole.P_VOL:
                raise CheckCondition(
                    SenseKey.ABORTED_COMMAND, AscAscq.NO_ADDITIONAL_SENSE
                )  # the roles were swapped while the write waited: look again
            check_write(half)
            if half.state in MIRRORED:
                await self._mirror(offset_bytes, length_bytes, data, fua)
            else:
                await self._write_alone(offset_bytes, length_bytes, data, fua)
        finally:
            half.ranges.release(held)
        if half.marks.crowded or half.marks.ahead_due:
            await self.keep_marks()

    async def flush(self) -> None:
        """Both media, while both halves count. The caller is inside the gate."""
        if self._half.state not in MIRRORED:
            await self._half.flush()
            await self._check_flushed_alone()
        elif not await self._flush_both():
            await self.check_fence()

    async def _check_flushed_alone(self) -> None:
        """After a fault: is it enough that this half's medium has what was acknowledged before the flush?"""
        half = self._half
        self._check_fetched()
        if (
            half.state is PairState.PSUE
            and half.record.decided.fence_in_force is FenceLevel.DATA
            and len(half.marks.bitmap)
        ):
            await self.check_fence()  # what is marked was acknowledged at both, but maybe not flushed at the other one

    async def forget_equal(self) -> None:
        """Clear the marks of the regions that are equal on both media; suspends the pair if they cannot be flushed."""
        half = self._half
        async with self._forgetting:
            half.marks.begin_forgetting()
            with suppress(VolumeError):  # it has suspended the pair
                if await self._flush_both():
                    half.marks.forget()

    async def keep_marks(self) -> None:
        """See :class:`Aftermath`.

        In COPY there is a crowd for the copy, whose own regions are many more and forgotten soon: no host waits.
        """
        marks = self._half.marks
        if marks.ahead_due:
            await marks.mark_ahead()
        if marks.crowded and self._half.state is PairState.PAIR and not self._forgetting.locked():
            await self.forget_equal()

    async def _flush_both(self) -> bool:
        """True if both media have everything that was acknowledged before; otherwise the pair is suspended."""
        half = self._half
        answer = half.link.request(self._half.frame(FrameType.FLUSH))
        await half.flush()
        try:
            reply = await answer
            if reply.flags == Answer.DONE:
                return True
            reason = f"the other array answers a flush with {reply.outcome}"
        except LinkDown as error:
            reason = str(error)
        await half.suspend(reason)
        return False

    async def _mirror(self, offset_bytes: int, length_bytes: int, data: Buffer | None, fua: bool) -> None:
        half = self._half
        regions = half.marks.bitmap.regions(offset_bytes, length_bytes)
        if not half.marks.begin_marked(regions):
            await half.marks.begin(regions)
        # Until all is fetched a mark means that the S-VOL is right, whichever array fails: so its medium has to be, and
        # not its page cache. This half's medium need not: what it loses is fetched again.
        await self._write_both(offset_bytes, length_bytes, data, fua, regions, durable_there=half.fetching)

    async def _write_both(
        self,
        offset_bytes: int,
        length_bytes: int,
        data: Buffer | None,
        fua: bool,
        regions: range,
        *,
        durable_there: bool = False,
    ) -> None:
        """The regions are marked; their marks of this write end with it."""
        half = self._half
        flags = (_FUA if fua or durable_there else 0) | (_ZEROS if data is None else 0)
        frame = self._half.frame(FrameType.WRITE, offset_bytes, length_bytes, flags, b"" if data is None else data)
        # On its way while the local half is written, where the other array's hosts do not read it at once.
        answer = None if half.identity.leased else half.link.request(frame)
        try:
            await self._write_local(offset_bytes, length_bytes, data, fua)
        except BaseException as error:
            half.marks.end(regions, equal=False)
            if isinstance(error, VolumeError):
                await half.fail(error)
                half.check_replaced(error)
            raise
        await self._both_have(half.link.request(frame) if answer is None else answer, regions)

    async def _both_have(self, answer: Awaitable[Frame], regions: range) -> None:
        """This half has the write; the marks end with the answer of the other array."""
        half = self._half
        fault = "it was given up"
        try:
            reply = await answer
            if fault := why_unequal(reply):
                half.refused_by(reply)
        except LinkDown as error:
            fault = why_unequal(error)
        finally:
            half.marks.end(regions, equal=not fault)
        if fault:
            await half.suspend(fault)
            await self.admit_alone()

    async def _write_alone(self, offset_bytes: int, length_bytes: int, data: Buffer | None, fua: bool) -> None:
        half = self._half
        if half.state is PairState.PSUE:
            await self.admit_alone()
        await half.marks.last(half.marks.bitmap.regions(offset_bytes, length_bytes))
        await self._write_local(offset_bytes, length_bytes, data, fua)

    async def admit_alone(self) -> None:
        """See :class:`Aftermath`. From here on the S-VOL lacks what hosts are told to be written; its array knows it
        first, if it is there."""
        half = self._half
        await self.check_fence()
        if half.identity.serial in half.record.ahead:
            return
        await half.save_ahead(half.identity.serial)
        await half.tell_suspended(_BEHIND)

    async def _write_local(self, offset_bytes: int, length_bytes: int, data: Buffer | None, fua: bool) -> None:
        if data is None:
            await self._half.medium.unmap(offset_bytes, length_bytes)
        else:
            await self._half.medium.write(offset_bytes, data, fua=fua)

    async def check_fence(self) -> None:
        """Raises where the fence level stops hosts' writes after a fault, or where the other array goes on."""
        half = self._half
        await half.together.settled(inside=True)
        if half.record.decided.fence_in_force is FenceLevel.STATUS and not (half.fetching or half.peer_suspended):
            half.peer_suspended = await half.tell_suspended() or half.peer_suspended
        check_write_alone(half)

    def _check_fetched(self) -> None:
        """After a fault: has this half all that was acknowledged, or is some of it at the other array only?"""
        if self._half.fetching:
            raise NotReady("the pair broke off before the P-VOL had everything: resync it first")

    async def fetch(self, offset_bytes: int, length_bytes: int) -> None:
        """Bring the regions up to date that only the S-VOL has; raises NotReady when it cannot be reached."""
        marks = self._half.marks
        regions = marks.bitmap.regions(offset_bytes, length_bytes)
        first = marks.next_lasting(regions.start)
        while first is not None and first < regions.stop:
            end = first + 1
            while end < regions.stop and marks.lasting(end):
                end += 1
            await self._fetch_run(range(first, end))
            first = marks.next_lasting(end)

    async def _fetch_run(self, run: range) -> None:
        """Neighbouring regions together, without those that somebody else has brought meanwhile."""
        half, marks = self._half, self._half.marks
        held = await half.ranges.exclude(run.start * REGION_BYTES, run.stop * REGION_BYTES)
        try:
            missing = [region for region in run if marks.lasting(region)]
            if not missing:
                return
            start = missing[0] * REGION_BYTES
            length = min((missing[-1] + 1) * REGION_BYTES, half.volume.size_bytes) - start
            if len(missing) == missing[-1] + 1 - missing[0]:
                for at in range(start, start + length, MAX_READ_LENGTH):
                    await self._fetch_bytes(at, min(MAX_READ_LENGTH, start + length - at))
            else:  # a region between them is newer here than there
                for region in missing:
                    at = region * REGION_BYTES
                    await self._fetch_bytes(at, min(REGION_BYTES, half.volume.size_bytes - at))
            for region in missing:
                marks.copied(region)
            if half.progress is not None:
                half.progress.regions += len(missing)
        finally:
            half.ranges.release(held)

    async def _fetch_bytes(self, start: int, length: int) -> None:
        half = self._half
        if half.state is PairState.PSUE:
            raise NotReady("the region is at the other array only, and the pair is suspended")
        try:
            reply = await half.link.request(self._half.frame(FrameType.READ, start, length, WriteFlag.ZEROS))
        except LinkDown as error:
            await half.suspend(str(error))
            raise NotReady(f"the region is at the other array only: {error}") from None
        if reply.flags == Answer.DONE and not len(reply.payload):
            await half.volume.unmap(start, length)
            return
        if reply.flags != Answer.DONE or len(reply.payload) != length:
            await half.suspend(f"the other array answers a read with {reply.outcome}")
            raise NotReady("the region is at the other array only, and it cannot be read there")
        if half.progress is not None:
            half.progress.fetched_bytes += length
        await half.volume.write(start, reply.payload)
