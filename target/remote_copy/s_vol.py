"""The S-VOL's data path: apply what the P-VOL's array sends, and say so. [C]"""

import logging
from asyncio import Lock
from collections.abc import Iterable, Sequence
from contextlib import suppress

from storage_model.errors import RemoteProtocolError
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.record import MIRRORED_STATES
from storage_model.pair.states import PairRole, PairState
from storage_model.protocol.link_frames import (
    MAX_READ_LENGTH,
    Answer,
    Frame,
    FrameType,
    StateFlag,
    WriteFlag,
    decode_writes,
)
from storage_model.volume import Buffer, DirectVolume, InTransition, MediumFailure, SpaceExhausted, VolumeError
from target.link.interface import LinkDown
from target.remote_copy.forwarded_writes import ForwardedWrites
from target.remote_copy.host_access import write_rejection
from target.remote_copy.read_repair import ReadRepair
from target.remote_copy.replica import Replica
from target.remote_copy.verify_task import CHUNK_REGIONS, compute_digests
from target.runtime.background_tasks import gather_all

log = logging.getLogger("pairvol.pair")

# An operation on an enumeration costs more than the rest of a write.
_ZEROS, _FUA = int(WriteFlag.ZEROS), int(WriteFlag.FUA)
_WRITES, _FORWARDED = FrameType.WRITES, FrameType.FORWARDED

_MAX_INLINE_WRITE_BYTES = 256 << 10
"""What a volume writes without a thread, which would cost as much as its part of a long write."""


class SecondaryVolume:
    """Frames of the data path, at the half while it is the S-VOL."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._source_flush_lock = Lock()
        self._flushed_epoch = -1
        self.is_stalled = False
        """True from when the other array was told that the medium keeps it waiting, until nothing does any more."""
        self._direct = replica.volume if isinstance(replica.volume, DirectVolume) else None
        self.forwarded_writes = ForwardedWrites(replica)
        self.read_repair = ReadRepair(replica)

    def try_apply_write(self, frame: Frame) -> bool:
        """Carry out a WRITE that needs no waiting; False: it is for :meth:`receive`, though some may be written."""
        replica, direct = self._replica, self._direct
        if (
            direct is None
            or frame.flags
            or replica.watched_disk.is_stalled
            or not replica.is_mirror_target
            or replica.peer_gate.close_count
            or frame.epoch != replica.record.committed.epoch
        ):
            return False
        replica.peer_gate.enter_nowait()
        try:
            for write in self._decode_writes(frame):
                for piece in _split_write(*write):
                    if not direct.can_write_now(*piece):
                        return False
                    direct.write_now(*piece)
            if frame.type is _FORWARDED:
                self.forwarded_writes.complete_writes(frame)
        except (VolumeError, RemoteProtocolError):
            return False  # it is tried again, and met again
        finally:
            self._leave_gate()
        return True

    def on_write_stalled(self) -> None:
        """The other array was told that the medium keeps it waiting, or can be told nothing any more."""
        replica = self._replica
        if not replica.peer_gate.in_flight:
            replica.send_status()
        elif not self.is_stalled:
            self.is_stalled = True
            log.info("pair %s: writes of the other array wait for the disk here", replica.identity.name)

    def _leave_gate(self) -> None:
        replica = self._replica
        replica.peer_gate.leave()
        if self.is_stalled and not replica.peer_gate.in_flight:
            self.is_stalled = False
            log.info("pair %s: the disk has answered them", replica.identity.name)
            replica.send_status()  # so that the other array has what it lacks copied

    def _decode_writes(self, frame: Frame) -> Sequence[tuple[int, Buffer]]:
        """Offset and data of what WRITE or WRITES writes, which is inside the volume; raises MediumFailure."""
        payload, size_bytes = frame.payload, self._replica.volume.size_bytes
        writes: Sequence[tuple[int, Buffer]]
        if frame.type is _WRITES:
            writes = decode_writes(frame)
        elif frame.type is _FORWARDED:
            writes = self.forwarded_writes.lookup_writes(frame)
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
        replica = self._replica
        if frame.type is FrameType.FLUSH and replica.role is PairRole.P_VOL:
            return await self._flush_p_vol(frame)
        if frame.type is FrameType.READ and replica.role is PairRole.P_VOL:
            return await self.read_repair.handle_read(frame)
        reply = await self._replicate(frame)
        if frame.type is FrameType.STATE and frame.flags & StateFlag.STALE:
            # Outside of the gate, which a change of the pair closes: that has the lock, and waits for who is inside.
            async with replica.change_lock:  # an operator who takes over at this moment is told, too
                if frame.epoch == replica.record.committed.epoch and replica.role is PairRole.S_VOL:
                    await replica.save_ahead(replica.identity.peer_serial)
        return reply

    async def _replicate(self, frame: Frame) -> Frame:
        replica = self._replica
        await replica.peer_gate.enter()
        try:
            if frame.epoch != replica.record.committed.epoch or replica.role is not PairRole.S_VOL:
                return Frame(FrameType.ANSWER, flags=Answer.STALE_EPOCH)
            if frame.type is not FrameType.STATE:
                if replica.state not in MIRRORED_STATES:
                    return Frame(FrameType.ANSWER, flags=Answer.STALE_EPOCH)
                replica.watched_disk.check_not_stalled()  # what was given up may land on what is written now
            return await self._execute(frame)
        except VolumeError as error:
            if replica.has_lost_writes:
                await replica.handle_disk_error(error)
            full = isinstance(error, SpaceExhausted)
            return Frame(FrameType.ANSWER, flags=Answer.SPACE_EXHAUSTED if full else Answer.MEDIUM_FAILURE)
        except (RemoteProtocolError, ValueError):
            return Frame(FrameType.ANSWER, flags=Answer.MEDIUM_FAILURE)
        finally:
            self._leave_gate()

    async def _flush_p_vol(self, frame: Frame) -> Frame:
        """A host flushes at the S-VOL. Waits for no change of the pair, which waits for that flush."""
        replica = self._replica
        # Of a stretched pair it has all that hosts at either array have written, also when the mirror has just stopped.
        has_all = replica.state in MIRRORED_STATES or (
            replica.identity.is_stretched and not (replica.is_fenced or replica.is_fetching)
        )
        if replica.host_gate.close_count or frame.epoch != replica.record.committed.epoch or not has_all:
            return Frame(FrameType.ANSWER, flags=Answer.STALE_EPOCH)
        try:
            await replica.flush()
        except VolumeError:
            return Frame(FrameType.ANSWER, flags=Answer.MEDIUM_FAILURE)
        return Frame(FrameType.ANSWER)

    async def _execute(self, frame: Frame) -> Frame:
        replica = self._replica
        if frame.type is FrameType.STATE:
            followed = await self._apply_state(PairState(frame.pair_state), frame.epoch)
            return Frame(FrameType.ANSWER, flags=Answer.DONE if followed else Answer.STALE_EPOCH)
        if frame.type is FrameType.FLUSH:
            await replica.volume.flush()
            return Frame(FrameType.ANSWER)
        if frame.type in (_WRITES, _FORWARDED) or (frame.type is FrameType.WRITE and not frame.flags & _ZEROS):
            fua = frame.flags & _FUA != 0
            await gather_all(self._write(offset, data, fua=fua) for offset, data in self._decode_writes(frame))
            if frame.type is _FORWARDED:
                self.forwarded_writes.complete_writes(frame)
            return Frame(FrameType.ANSWER)
        if frame.offset_bytes + frame.length_bytes > replica.volume.size_bytes:
            raise MediumFailure(f"{frame.type.name} beyond the end of the volume")
        if frame.type is FrameType.DIGEST:
            if frame.length_bytes > CHUNK_REGIONS * REGION_BYTES:
                raise MediumFailure(f"digests of {frame.length_bytes} bytes at once")
            data = await replica.volume.read(frame.offset_bytes, frame.length_bytes)
            return Frame(FrameType.ANSWER, payload=compute_digests(data))
        if frame.type is FrameType.READ:
            if frame.length_bytes > MAX_READ_LENGTH:
                raise MediumFailure(f"READ of {frame.length_bytes} bytes at once")
            if frame.flags & _ZEROS:  # to be copied; else for a host, and both halves have it
                await self._flush_source_once(frame.epoch)
            if frame.flags & _ZEROS and not any(
                extent.is_mapped for extent in await replica.volume.block_status(frame.offset_bytes, frame.length_bytes)
            ):
                return Frame(FrameType.ANSWER)
            data = await replica.volume.read(frame.offset_bytes, frame.length_bytes)
            await replica.rewrite_if_lost(frame.offset_bytes, data)
            return Frame(FrameType.ANSWER, payload=data)
        await replica.volume.unmap(frame.offset_bytes, frame.length_bytes)
        if frame.flags & _FUA:
            await replica.volume.flush()
        return Frame(FrameType.ANSWER)

    async def _flush_source_once(self, epoch: int) -> None:
        """The P-VOL fetches: what its hosts have read must be here still when this array has lost its page cache.

        What is mirrored meanwhile has FUA, so that one flush is enough for an epoch.
        """
        async with self._source_flush_lock:
            if self._flushed_epoch != epoch:
                await self._replica.volume.flush()
                self._flushed_epoch = epoch

    async def _write(self, offset_bytes: int, data: Buffer, *, fua: bool) -> None:
        if fua or len(data) <= _MAX_INLINE_WRITE_BYTES:
            await self._replica.volume.write(offset_bytes, data, fua=fua)
            return
        for start, piece in _split_write(offset_bytes, data):
            await self._replica.volume.write(start, piece)

    async def _apply_state(self, state: PairState, epoch: int) -> bool:
        """False when this half cannot follow: it has been suspended meanwhile, and the P-VOL has to know."""
        replica = self._replica
        if state is PairState.PSUE:
            await replica.suspend("the other array says so")
        elif state is PairState.COPY:
            await replica.dirty.reset(marked=False)  # the P-VOL has them all, and clears them one by one
        elif state is PairState.PAIR:
            if replica.has_lost_writes:  # and nothing had to be copied: else a flush has told it
                await replica.flush()
            if not await replica.save_copy_done(epoch):
                return False
            await replica.dirty.reset(marked=False)
        return True

    async def flush(self) -> None:
        """A host's flush at an S-VOL that takes no writes: of both media, while the pair mirrors.

        What the host has written through its path to the P-VOL may be in that array's cache only. Where it cannot be
        flushed from here, such a host takes the other path (raises CheckCondition); one without it has written nothing.
        """
        replica = self._replica
        there = replica.link.request(replica.make_frame(FrameType.FLUSH)) if replica.state in MIRRORED_STATES else None
        try:
            await replica.flush()
        except VolumeError:
            if not replica.identity.is_stretched:
                raise  # else this half does not count any more, and the P-VOL has all that the host has written
        if there is not None:
            with suppress(LinkDown):
                if (await there).flags == Answer.DONE:
                    return
        if replica.identity.is_stretched:  # the host has written here, too
            raise InTransition("the other array cannot flush now")
        if replica.hooks.has_peer_paths():
            raise write_rejection(replica)

    async def write(self, offset_bytes: int, length_bytes: int, data: Buffer | None, *, fua: bool) -> None:
        """A host's write to an S-VOL that a split opened for writing; remembered as the S-VOL's own."""
        replica = self._replica
        await replica.dirty.mark_out_of_sync(replica.dirty.bitmap.regions(offset_bytes, length_bytes))
        if data is None:
            await replica.volume.unmap(offset_bytes, length_bytes)
        else:
            await replica.volume.write(offset_bytes, data, fua=fua)


def _split_write(offset_bytes: int, data: Buffer) -> Iterable[tuple[int, Buffer]]:
    """Offset and data of what is written one after the other."""
    if len(data) <= _MAX_INLINE_WRITE_BYTES:
        return ((offset_bytes, data),)
    view = memoryview(data)
    return (
        (offset_bytes + at, view[at : at + _MAX_INLINE_WRITE_BYTES])
        for at in range(0, len(view), _MAX_INLINE_WRITE_BYTES)
    )
