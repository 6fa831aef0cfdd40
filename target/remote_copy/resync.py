"""What an epoch does to one half: its marks are prepared before it counts, its copy begins after. [C]"""

import logging
import zlib
from asyncio import Task, create_task
from collections.abc import Callable

from storage_model.errors import RemoteProtocolError
from storage_model.pair.record import PairEpoch
from storage_model.pair.states import PairRole, PairState, Side
from storage_model.protocol.link_frames import Answer, state_frame
from storage_model.volume import VolumeError
from target.link.interface import LinkDown
from target.remote_copy.copy_task import CopyTask
from target.remote_copy.p_vol import PrimaryVolume
from target.remote_copy.replica import Replica
from target.runtime.background_tasks import BackgroundTasks

log = logging.getLogger("pairvol.pair")


class Resync:
    """The copy between the halves of one pair, from epoch to epoch; :meth:`prepare` and :meth:`begin` with
    ``half.changing`` held.

    ``mirroring`` is called when an epoch's copy has become PAIR.
    """

    def __init__(
        self, replica: Replica, primary: PrimaryVolume, tasks: BackgroundTasks, mirroring: Callable[[PairEpoch], None]
    ) -> None:
        self._replica = replica
        self._primary = primary
        self._tasks = tasks
        self._on_copy_done = mirroring
        self.task: Task[None] | None = None

    def compress_bitmap(self) -> bytes:
        """The regions of this half that may differ, for the other array."""
        return zlib.compress(self._replica.dirty.bitmap.to_bytes(), 1)

    async def prepare(self, value: PairEpoch, peer_marks: bytes | None) -> None:
        """Durable on return: marks that ``value`` may need, before it is the record.

        ``peer_marks`` are the other array's :meth:`compress_bitmap`, if it has told any. Raises RemoteProtocolError.
        """
        replica = self._replica
        role = value.role_at(replica.identity.serial)
        source = PairRole.P_VOL if value.source is Side.P_VOL else PairRole.S_VOL
        if value.state is PairState.COPY and (role is not source or (value.is_forced and replica.has_lost_writes)):
            replica.disk_health.clear_lost_writes()  # it is marked, and copied from the other half; or an operator insists on this one
        if replica.role is PairRole.SMPL and value.state in (PairState.COPY, PairState.PSUS, PairState.PSUE):
            await replica.dirty.reset(marked=True)  # nothing is known of what these volumes have in common
        elif value.state is PairState.COPY:
            if peer_marks is not None:
                await replica.dirty.merge(_decompress_bitmap(peer_marks, replica))
        elif value.state is PairState.PAIR and replica.role is PairRole.SMPL:  # without a copy
            await replica.volume.flush()  # what is not marked is equal on the media, not in the page caches
            await replica.dirty.reset(marked=False)
        elif value.state is PairState.PSUS and role is PairRole.S_VOL and replica.state is not PairState.PSUS:
            # The P-VOL remembers what is not copied yet: from now on the S-VOL's marks are its own writes.
            await replica.dirty.reset(marked=False)

    def start(self, value: PairEpoch) -> None:
        """``value`` was entered: the P-VOL's array copies."""
        replica = self._replica
        if replica.state is PairState.COPY and replica.role is PairRole.P_VOL:
            self.task = create_task(self._copy(value))
            self._tasks.add(self.task)

    def stop(self) -> None:
        """The epoch that the copy belongs to is over."""
        if self.task is not None:
            self.task.cancel()
            self.task = None

    async def _copy(self, value: PairEpoch) -> None:
        replica = self._replica
        differing = len(replica.dirty)
        copy = CopyTask(replica, self._primary)
        # This half's marks are durable: the other one's, as they were when the copy began, must not count a second time
        # when it breaks off.
        await self._send_state(value.epoch, PairState.COPY)
        try:
            whole = await copy.run()
            if whole and (differing or replica.has_lost_writes):
                await self._primary.checkpoint()
        finally:
            said = copy.progress.summary(replica.copy.throttle.clock())
            left = f"; {len(replica.dirty)} of {differing} are left" if len(replica.dirty) else ""
            log.info("pair %s: %s%s", replica.identity.name, said, left)
        if replica.state is PairState.PSUE:  # else the other array shows COPY until a host writes
            await replica.send_suspended()
        if not whole:
            return
        async with replica.change_lock:
            try:
                if replica.is_in_doubt or not await replica.save_copy_done(value.epoch):
                    return
            except VolumeError as error:
                await replica.suspend(f"PAIR cannot be saved: {error}")  # COPY would stay, with nobody copying
                return
            await self._send_state(value.epoch, PairState.PAIR)
        self._on_copy_done(value)

    async def _send_state(self, epoch: int, state: PairState) -> None:
        replica = self._replica
        if replica.peer.pair is None:
            return
        frame = state_frame(replica.peer.pair.ldev, epoch, state)
        try:
            reply = await replica.link.request(frame)
        except LinkDown:
            return  # the loss of the link suspends the pair by itself
        if reply.flags != Answer.DONE:
            await replica.suspend(f"the other array does not follow into {state.name}: {reply.answer_name}")


def _decompress_bitmap(marks: bytes, replica: Replica) -> bytes:
    size = len(replica.dirty.bitmap.to_bytes())
    try:
        unpacked = zlib.decompressobj().decompress(marks, size + 1)
    except zlib.error as error:
        raise RemoteProtocolError(f"differing regions cannot be read: {error}", 0) from None
    if len(unpacked) != size:
        raise RemoteProtocolError(f"{len(unpacked)} bytes of differing regions, {size} are needed", 0)
    return unpacked
