"""The S-VOL's data path: apply what the P-VOL's array sends, and say so. [C]"""

import logging
from asyncio import Lock
from collections.abc import Iterable, Sequence
from contextlib import suppress

from storage_model.differential_bitmap import REGION_BYTES
from storage_model.errors import RemoteProtocolError
from storage_model.pair_record import MIRRORED
from storage_model.pair_state import PairRole, PairState
from storage_model.protocol.copy_frames import (
    MAX_READ_LENGTH,
    Answer,
    Frame,
    FrameType,
    StateFlag,
    WriteFlag,
    decode_writes,
)
from storage_model.volume import Buffer, DirectVolume, InTransition, MediumFailure, SpaceExhausted, VolumeError
from target.link.background_tasks import all_of
from target.link.copy_link import LinkDown
from target.remote_copy.forwarded_writes import ForwardedWrites
from target.remote_copy.half import PairHalf
from target.remote_copy.host_access import write_refusal
from target.remote_copy.unreadable_blocks import UnreadableBlocks
from target.remote_copy.verify_task import CHUNK_REGIONS, digests

log = logging.getLogger("pairvol.pair")

# An operation on an enumeration costs more than the rest of a write.
_ZEROS, _FUA = int(WriteFlag.ZEROS), int(WriteFlag.FUA)
_WRITES, _FORWARDED = FrameType.WRITES, FrameType.FORWARDED

_PIECE_BYTES = 256 << 10
"""What a volume writes without a thread, which would cost as much as its part of a long write."""


class SecondaryVolume:
    """Frames of the data path, at the half while it is the S-VOL."""

    def __init__(self, half: PairHalf) -> None:
        self._half = half
        self._keeping = Lock()
        self._kept_epoch = -1
        self.hangs = False
        """True from when the other array was told that the medium keeps it waiting, until nothing does any more."""
        self._direct = half.volume if isinstance(half.volume, DirectVolume) else None
        self.forwarded = ForwardedWrites(half)
        self.unreadable = UnreadableBlocks(half)

    def write_now(self, frame: Frame) -> bool:
        """Carry out a WRITE that needs no waiting; False: it is for :meth:`receive`, though some may be written."""
        half, direct = self._half, self._direct
        if (
            direct is None
            or frame.flags
            or half.medium.hangs
            or not half.replicating
            or half.replicated.closed
            or frame.epoch != half.record.decided.epoch
        ):
            return False
        half.replicated.enter_now()
        try:
            for write in self._writes(frame):
                for piece in _pieces(*write):
                    if not direct.can_write_now(*piece):
                        return False
                    direct.write_now(*piece)
            if frame.type is _FORWARDED:
                self.forwarded.made(frame)
        except (VolumeError, RemoteProtocolError):
            return False  # it is tried again, and met again
        finally:
            self._leave()
        return True

    def keeps_waiting(self) -> None:
        """The other array was told that the medium keeps it waiting, or can be told nothing any more."""
        half = self._half
        if not half.replicated.inside:
            half.tell()
        elif not self.hangs:
            self.hangs = True
            log.info("pair %s: writes of the other array wait for the disk here", half.identity.name)

    def _leave(self) -> None:
        half = self._half
        half.replicated.leave()
        if self.hangs and not half.replicated.inside:
            self.hangs = False
            log.info("pair %s: the disk has answered them", half.identity.name)
            half.tell()  # so that the other array has what it lacks copied

    def _writes(self, frame: Frame) -> Sequence[tuple[int, Buffer]]:
        """Offset and data of what WRITE or WRITES writes, which is inside the volume; raises MediumFailure."""
        payload, size_bytes = frame.payload, self._half.volume.size_bytes
        writes: Sequence[tuple[int, Buffer]]
        if frame.type is _WRITES:
            writes = decode_writes(frame)
        elif frame.type is _FORWARDED:
            writes = self.forwarded.of(frame)
        elif len(payload) == frame.length_bytes:
            writes = ((frame.offset_bytes, payload),)
        else:
            raise MediumFailure(f"WRITE of {frame.length_bytes} bytes that carries {len(payload)}")
        for offset, data in writes:
            if not len(data) or offset + len(data) > size_bytes:
                raise MediumFailure(f"{frame.type.name} of {len(data)} bytes at {offset}, the volume has {size_bytes}")
        return writes

    async def receive(self, frame: Frame) -> Frame:
        """Carry out WRITE, READ, FLUSH or STATE; the answer's request number is the caller's to fill in.

        A frame of another epoch than the decided one is refused: its sender may have lost the P-VOL since.
        """
        half = self._half
        if frame.type is FrameType.FLUSH and half.role is PairRole.P_VOL:
            return await self._flush_p_vol(frame)
        if frame.type is FrameType.READ and half.role is PairRole.P_VOL:
            return await self.unreadable.answer(frame)
        reply = await self._replicate(frame)
        if frame.type is FrameType.STATE and frame.flags & StateFlag.BEHIND:
            # Outside of the gate, which a change of the pair closes: that has the lock, and waits for who is inside.
            async with half.changing:  # an operator who takes over at this moment is told, too
                if frame.epoch == half.record.decided.epoch and half.role is PairRole.S_VOL:
                    await half.save_ahead(half.identity.peer_serial)
        return reply

    async def _replicate(self, frame: Frame) -> Frame:
        half = self._half
        await half.replicated.enter()
        try:
            if frame.epoch != half.record.decided.epoch or half.role is not PairRole.S_VOL:
                return Frame(FrameType.ANSWER, flags=Answer.STALE_EPOCH)
            if frame.type is not FrameType.STATE:
                if half.state not in MIRRORED:
                    return Frame(FrameType.ANSWER, flags=Answer.STALE_EPOCH)
                half.medium.check_answers()  # what was given up may land on what is written now
            return await self._carry_out(frame)
        except VolumeError as error:
            if half.has_lost:
                await half.fail(error)
            full = isinstance(error, SpaceExhausted)
            return Frame(FrameType.ANSWER, flags=Answer.SPACE_EXHAUSTED if full else Answer.MEDIUM_FAILURE)
        except (RemoteProtocolError, ValueError):
            return Frame(FrameType.ANSWER, flags=Answer.MEDIUM_FAILURE)
        finally:
            self._leave()

    async def _flush_p_vol(self, frame: Frame) -> Frame:
        """A host flushes at the S-VOL. Waits for no change of the pair, which waits for that flush."""
        half = self._half
        # Of a stretched pair it has all that hosts at either array have written, also when the mirror has just stopped.
        has_all = half.state in MIRRORED or (half.identity.stretched and not (half.passed_over or half.fetching))
        if half.gate.closed or frame.epoch != half.record.decided.epoch or not has_all:
            return Frame(FrameType.ANSWER, flags=Answer.STALE_EPOCH)
        try:
            await half.flush()
        except VolumeError:
            return Frame(FrameType.ANSWER, flags=Answer.MEDIUM_FAILURE)
        return Frame(FrameType.ANSWER)

    async def _carry_out(self, frame: Frame) -> Frame:
        half = self._half
        if frame.type is FrameType.STATE:
            followed = await self._take_over_state(PairState(frame.length_bytes), frame.epoch)
            return Frame(FrameType.ANSWER, flags=Answer.DONE if followed else Answer.STALE_EPOCH)
        if frame.type is FrameType.FLUSH:
            await half.volume.flush()
            return Frame(FrameType.ANSWER)
        if frame.type in (_WRITES, _FORWARDED) or (frame.type is FrameType.WRITE and not frame.flags & _ZEROS):
            fua = frame.flags & _FUA != 0
            await all_of(self._write(offset, data, fua=fua) for offset, data in self._writes(frame))
            if frame.type is _FORWARDED:
                self.forwarded.made(frame)
            return Frame(FrameType.ANSWER)
        if frame.offset_bytes + frame.length_bytes > half.volume.size_bytes:
            raise MediumFailure(f"{frame.type.name} beyond the end of the volume")
        if frame.type is FrameType.DIGEST:
            if frame.length_bytes > CHUNK_REGIONS * REGION_BYTES:
                raise MediumFailure(f"digests of {frame.length_bytes} bytes at once")
            data = await half.volume.read(frame.offset_bytes, frame.length_bytes)
            return Frame(FrameType.ANSWER, payload=digests(data))
        if frame.type is FrameType.READ:
            if frame.length_bytes > MAX_READ_LENGTH:
                raise MediumFailure(f"READ of {frame.length_bytes} bytes at once")
            if frame.flags & _ZEROS:  # to be copied; else for a host, and both halves have it
                await self._keep_source(frame.epoch)
            if frame.flags & _ZEROS and not any(
                extent.mapped for extent in await half.volume.block_status(frame.offset_bytes, frame.length_bytes)
            ):
                return Frame(FrameType.ANSWER)
            data = await half.volume.read(frame.offset_bytes, frame.length_bytes)
            await half.keep(frame.offset_bytes, data)
            return Frame(FrameType.ANSWER, payload=data)
        await half.volume.unmap(frame.offset_bytes, frame.length_bytes)
        if frame.flags & _FUA:
            await half.volume.flush()
        return Frame(FrameType.ANSWER)

    async def _keep_source(self, epoch: int) -> None:
        """The P-VOL fetches: what its hosts have read must be here still when this array has lost its page cache.

        What is mirrored meanwhile has FUA, so that one flush is enough for an epoch.
        """
        async with self._keeping:
            if self._kept_epoch != epoch:
                await self._half.volume.flush()
                self._kept_epoch = epoch

    async def _write(self, offset_bytes: int, data: Buffer, *, fua: bool) -> None:
        if fua or len(data) <= _PIECE_BYTES:
            await self._half.volume.write(offset_bytes, data, fua=fua)
            return
        for start, piece in _pieces(offset_bytes, data):
            await self._half.volume.write(start, piece)

    async def _take_over_state(self, state: PairState, epoch: int) -> bool:
        """False when this half cannot follow: it has been suspended meanwhile, and the P-VOL has to know."""
        half = self._half
        if state is PairState.PSUE:
            await half.suspend("the other array says so")
        elif state is PairState.COPY:
            await half.marks.reset(marked=False)  # the P-VOL has them all, and clears them one by one
        elif state is PairState.PAIR:
            if half.has_lost:  # and nothing had to be copied: else a flush has told it
                await half.flush()
            if not await half.save_mirroring(epoch):
                return False
            await half.marks.reset(marked=False)
        return True

    async def flush(self) -> None:
        """A host's flush at an S-VOL that takes no writes: of both media, while the pair mirrors.

        What the host has written through its path to the P-VOL may be in that array's cache only. Where it cannot be
        flushed from here, such a host takes the other path (raises CheckCondition); one without it has written nothing.
        """
        half = self._half
        there = half.link.request(half.frame(FrameType.FLUSH)) if half.state in MIRRORED else None
        try:
            await half.flush()
        except VolumeError:
            if not half.identity.stretched:
                raise  # else this half does not count any more, and the P-VOL has all that the host has written
        if there is not None:
            with suppress(LinkDown):
                if (await there).flags == Answer.DONE:
                    return
        if half.identity.stretched:  # the host has written here, too
            raise InTransition("the other array cannot flush now")
        if half.other_paths():
            raise write_refusal(half)

    async def write(self, offset_bytes: int, length_bytes: int, data: Buffer | None, *, fua: bool) -> None:
        """A host's write to an S-VOL that a split opened for writing; remembered as the S-VOL's own."""
        half = self._half
        await half.marks.last(half.marks.bitmap.regions(offset_bytes, length_bytes))
        if data is None:
            await half.volume.unmap(offset_bytes, length_bytes)
        else:
            await half.volume.write(offset_bytes, data, fua=fua)


def _pieces(offset_bytes: int, data: Buffer) -> Iterable[tuple[int, Buffer]]:
    """Offset and data of what is written one after the other."""
    if len(data) <= _PIECE_BYTES:
        return ((offset_bytes, data),)
    view = memoryview(data)
    return ((offset_bytes + at, view[at : at + _PIECE_BYTES]) for at in range(0, len(view), _PIECE_BYTES))
