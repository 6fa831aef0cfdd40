"""What an epoch does to one half: its marks are prepared before it counts, its copy begins after. [C]"""

import logging
import zlib
from asyncio import create_task
from collections.abc import Callable

from storage_model.errors import RemoteProtocolError
from storage_model.pair import PairEpoch
from storage_model.pair_state import PairRole, PairState, Side
from storage_model.protocol.copy_frames import Answer, Frame, FrameType
from storage_model.volume import VolumeError
from target.link.background_tasks import BackgroundTasks
from target.link.copy_link import LinkDown
from target.remote_copy.copy_task import CopyTask
from target.remote_copy.half import PairHalf
from target.remote_copy.p_vol import PrimaryVolume

log = logging.getLogger("pairvol.pair")


class Resync:
    """The copy between the halves of one pair, from epoch to epoch; :meth:`prepare` and :meth:`begin` with
    ``half.changing`` held.

    ``mirroring`` is called when an epoch's copy has become PAIR.
    """

    def __init__(
        self, half: PairHalf, primary: PrimaryVolume, tasks: BackgroundTasks, mirroring: Callable[[PairEpoch], None]
    ) -> None:
        self._half = half
        self._primary = primary
        self._tasks = tasks
        self._mirroring = mirroring

    def packed_marks(self) -> bytes:
        """The regions of this half that may differ, for the other array."""
        return zlib.compress(self._half.marks.bitmap.to_bytes(), 1)

    async def prepare(self, value: PairEpoch, peer_marks: bytes | None) -> None:
        """Durable on return: marks that ``value`` may need, before it is the record.

        ``peer_marks`` are the other array's :meth:`packed_marks`, if it has told any. Raises RemoteProtocolError.
        """
        half = self._half
        role = value.role_of(half.identity.serial)
        source = PairRole.P_VOL if value.source is Side.P_VOL else PairRole.S_VOL
        if value.state is PairState.COPY and (role is not source or (value.forced and half.has_lost)):
            half.forget_lost()  # it is marked, and copied from the other half; or an operator insists on this one
        if half.role is PairRole.SMPL and value.state in (PairState.COPY, PairState.PSUS, PairState.PSUE):
            await half.marks.reset(marked=True)  # nothing is known of what these volumes have in common
        elif value.state is PairState.COPY:
            if peer_marks is not None:
                await half.marks.merge(_unpacked(peer_marks, half))
        elif value.state is PairState.PAIR and half.role is PairRole.SMPL:  # without a copy
            await half.volume.flush()  # what is not marked is equal on the media, not in the page caches
            await half.marks.reset(marked=False)
        elif value.state is PairState.PSUS and role is PairRole.S_VOL and half.state is not PairState.PSUS:
            # The P-VOL remembers what is not copied yet: from now on the S-VOL's marks are its own writes.
            await half.marks.reset(marked=False)

    def begin(self, value: PairEpoch) -> None:
        """``value`` was entered: the P-VOL's array copies."""
        half = self._half
        if half.state is PairState.COPY and half.role is PairRole.P_VOL:
            half.copying = create_task(self._copy(value))
            self._tasks.keep(half.copying)

    def stop(self) -> None:
        """The epoch that the copy belongs to is over."""
        if self._half.copying is not None:
            self._half.copying.cancel()
            self._half.copying = None

    async def _copy(self, value: PairEpoch) -> None:
        half = self._half
        differing = len(half.marks)
        copy = CopyTask(half, self._primary)
        # This half's marks are durable: the other one's, as they were when the copy began, must not count a second time
        # when it breaks off.
        await self._tell(value.epoch, PairState.COPY)
        try:
            whole = await copy.run()
            if whole and (differing or half.has_lost):
                await self._primary.forget_equal()
        finally:
            said = copy.progress.line(half.pace.clock())
            left = f"; {len(half.marks)} of {differing} are left" if len(half.marks) else ""
            log.info("pair %s: %s%s", half.identity.name, said, left)
        if half.state is PairState.PSUE:  # else the other array shows COPY until a host writes
            await half.tell_suspended()
        if not whole:
            return
        async with half.changing:
            try:
                if half.in_doubt or not await half.save_mirroring(value.epoch):
                    return
            except VolumeError as error:
                await half.suspend(f"PAIR cannot be saved: {error}")  # COPY would stay, with nobody copying
                return
            await self._tell(value.epoch, PairState.PAIR)
        self._mirroring(value)

    async def _tell(self, epoch: int, state: PairState) -> None:
        half = self._half
        if half.peer is None:
            return
        frame = Frame(FrameType.STATE, half.peer.ldev, epoch=epoch, length_bytes=state)
        try:
            reply = await half.link.request(frame)
        except LinkDown:
            return  # the loss of the link suspends the pair by itself
        if reply.flags != Answer.DONE:
            await half.suspend(f"the other array does not follow into {state.name}: {reply.outcome}")


def _unpacked(marks: bytes, half: PairHalf) -> bytes:
    size = len(half.marks.bitmap.to_bytes())
    try:
        unpacked = zlib.decompressobj().decompress(marks, size + 1)
    except zlib.error as error:
        raise RemoteProtocolError(f"differing regions cannot be read: {error}", 0) from None
    if len(unpacked) != size:
        raise RemoteProtocolError(f"{len(unpacked)} bytes of differing regions, {size} are needed", 0)
    return unpacked
