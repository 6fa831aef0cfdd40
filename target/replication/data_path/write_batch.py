"""The fast path for mirrored writes: a batch is applied to the P-VOL and sent to the S-VOL as one frame. [C]

A batch holds some or all of the writes that arrive in one iteration of the event loop. It needs one frame and one
reply. A frame per write would cost more than the SCSI command itself.
"""

from asyncio import gather
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Final, Protocol, TypeAlias

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.protocol.link_frames import MAX_WRITES_PER_FRAME, Answer, Frame, FrameType, WriteFlag, writes_frame
from storage_model.site_names import SiteNames
from storage_model.volume import Buffer, DirectVolume, InTransition, VolumeError
from target.replication.link.interface import LinkDown
from target.replication.replica.disk_health import DiskStalled
from target.replication.replica.replica import Replica
from target.scsi.unit.block_range_lock import BlockRange

MAX_BATCH_WRITES: Final = 16
"""The number of writes at which a batch is sent, so that the peer applies it while this array builds the next."""
MAX_BATCH_BYTES: Final = 64 << 10
"""The size at which a batch is sent. A larger write gets its own frame, so its data is not copied."""
_DONE, _FUA = int(Answer.DONE), int(WriteFlag.FUA)  # enum operations are slow in Python 3.11

KeptData: TypeAlias = Callable[[], bytes]
"""For a forwarded write: returns the payload of its FORWARDED frame, or b"" if the peer may have dropped the data."""


def describe_mirror_failure(reply: Frame | LinkDown, sites: SiteNames) -> str:
    """Return the reason why a mirrored write failed at the peer, or "" if it succeeded."""
    if not isinstance(reply, Frame):
        return str(reply) or "the replication link went down"  # some connection errors have no message
    return "" if reply.flags == _DONE else f"{sites.peer} failed a mirrored write ({reply.answer_name})"


class BatchOwner(Protocol):
    """The callbacks into ``PrimaryVolume`` that a write batch uses for slow work: faults and bitmap housekeeping."""

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Run ``work`` in a background task."""
        ...

    async def admit_unmirrored_write(self) -> None:
        """After a fault, raise an exception unless a write that only the P-VOL has may be acknowledged."""
        ...

    def start_checkpoint(self) -> None:
        """Start to flush both replicas in the background, so that dirty bits can be cleared."""
        ...


class WriteBatch:
    """A batch of mirrored writes. It holds the host gate, range locks and write intents until both replicas have them.

    With ``kept``, the S-VOL's array has forwarded all the writes, so the frame only refers to their data. With ``fua``,
    both replicas make the writes durable, and each volume's group commit lets them share one flush.

    The local writes run in a callback of their own. A stalled disk then does not block the code that submitted them,
    and the disk watchdog can fail the commands.
    """

    __slots__ = (
        "_callbacks",
        "_direct",
        "_errors",
        "_is_written",
        "_kept",
        "_locked_ranges",
        "_owner",
        "_regions",
        "_replica",
        "_reply",
        "_writes",
        "has_fua",
        "length_bytes",
    )

    def __init__(
        self, replica: Replica, direct: DirectVolume, owner: BatchOwner, kept: KeptData | None = None, *, fua: bool
    ) -> None:
        self._replica = replica
        self._direct = direct  # the replica's local volume
        self._kept = kept
        self._owner = owner
        self._writes: list[tuple[int, Buffer]] = []
        self._locked_ranges: list[BlockRange] = []
        self._regions: list[list[int]] = []  # the regions of each add() call
        self._callbacks: list[tuple[Callable[[Exception | None], None], range]] = []  # (done, indexes of its writes)
        self._errors: dict[int, Exception] = {}  # index of a write -> its local error
        self._is_written = False  # True once the local writes have succeeded, failed or timed out
        self._reply: Frame | LinkDown | None = None
        self.has_fua = fua
        self.length_bytes = 0

    @property
    def is_full(self) -> bool:
        return len(self._writes) >= MAX_BATCH_WRITES or self.length_bytes >= MAX_BATCH_BYTES

    def add(self, writes: Sequence[tuple[int, Buffer]], done: Callable[[Exception | None], None]) -> bool:
        """Add host writes, given as (offset, data). ``done`` is called when they may be acknowledged, or have failed.

        Return False, without side effects, if any of them would have to wait for a range lock or a save.
        """
        replica, first = self._replica, len(self._writes)
        if replica.saving.clean.may_be_set or first + len(writes) > MAX_WRITES_PER_FRAME or not self._try_lock(writes):
            return False
        if not first:
            replica.host_gate.enter_nowait()
            replica.saving.clean.begin_write()
        self._writes += writes
        self._callbacks.append((done, range(first, len(self._writes))))
        length = sum([len(data) for _, data in writes])
        self.length_bytes += length
        replica.dirty.count_written(length)
        return True

    def _try_lock(self, writes: Sequence[tuple[int, Buffer]]) -> bool:
        """Lock the ranges of all ``writes`` and record their write intents, or do nothing and return False."""
        ranges, dirty, first = self._replica.range_lock, self._replica.dirty, len(self._writes)
        regions: list[int] = []
        for offset, data in writes:
            end = offset + len(data)
            held = ranges.try_acquire_exclusive(offset, end)
            if held is None:
                break
            self._locked_ranges.append(held)
            regions.append(region := offset // REGION_BYTES)
            if end > (region + 1) * REGION_BYTES:
                regions += range(region + 1, (end - 1) // REGION_BYTES + 1)
        else:
            if dirty.try_begin_write(regions):
                self._regions.append(regions)
                return True
        self._unlock(first)
        return False

    def _end_intents(self, *, equal: bool) -> None:
        for regions in self._regions:
            self._replica.dirty.end_write(regions, equal=equal)

    def _unlock(self, first: int) -> None:
        for held in self._locked_ranges[first:]:
            self._replica.range_lock.release(held)
        del self._locked_ranges[first:]

    def send(self) -> None:
        """Start the local writes, and send the batch to the peer. No writes may be added afterwards."""
        self._replica.link.call_soon(self._write_local)
        if not self._writes_local_first:
            self._send_frame()

    @property
    def _writes_local_first(self) -> bool:
        """True if the P-VOL must be written first, because the peer's hosts can read the data as soon as it arrives."""
        return self._kept is not None or self._replica.identity.uses_leases

    def _write_local(self) -> None:
        """Write to the page cache on the event loop, and leave the writes that would block to a background task."""
        watchdog, direct, written = self._replica.watched_disk, self._direct, 0
        if not (watchdog.is_stalled or self.has_fua):
            io = watchdog.begin_io(self._on_disk_timeout)
            for offset, data in self._writes:
                if io.has_timed_out or not direct.can_write_now(offset, data):
                    break
                try:
                    direct.write_now(offset, data)
                except Exception as error:
                    self._errors.setdefault(written, error)
                written += 1
            watchdog.end_io(io)
            if io.has_timed_out:
                return
        if written == len(self._writes):
            self._on_local_done()
        else:
            self._owner.spawn(self._write_local_async(written))

    async def _write_local_async(self, first: int) -> None:
        async def write(index: int) -> None:
            try:
                await self._replica.watched_disk.write(*self._writes[index], fua=self.has_fua)
            except Exception as error:
                self._errors[index] = error

        await gather(*map(write, range(first, len(self._writes))))
        self._replica.link.call_soon(self._on_local_done)

    def _on_disk_timeout(self, error: DiskStalled) -> None:
        self._errors = dict.fromkeys(range(len(self._writes)), error)
        self._on_local_done()

    def _on_local_done(self) -> None:
        """Send the batch to the peer if it was waiting for the local writes; complete it if the peer has replied."""
        self._is_written = True
        if self._writes_local_first:
            self._send_frame()
        elif self._reply is not None:
            self._on_reply(self._reply)

    def _send_frame(self) -> None:
        replica = self._replica
        if self._errors or replica.peer.pair is None:
            self._on_reply(LinkDown(f"{replica.sites.peer} no longer serves the pair"))
            return
        ldev, epoch = replica.peer.pair.ldev, replica.record.committed.epoch
        try:
            if self._kept is not None and (reference := self._kept()):
                frame = Frame(FrameType.FORWARDED, ldev, epoch=epoch, payload=reference)
            else:
                frame = writes_frame(ldev, epoch, self._writes)
            frame.flags = _FUA if self.has_fua else 0
            replica.link.send_request(frame, self._on_reply)
        except Exception as error:  # after any error, only the P-VOL has the writes
            self._on_reply(LinkDown(f"cannot send a mirrored write: {error!r}"))

    def _on_reply(self, reply: Frame | LinkDown) -> None:
        """Complete the batch after the peer's reply or a link loss, once the local writes have ended too."""
        self._reply = reply
        if not self._is_written:
            return
        replica, dirty = self._replica, self._replica.dirty
        replica.saving.clean.end_write()
        if self._errors or type(reply) is not Frame or reply.flags != _DONE:
            if isinstance(reply, Frame):
                replica.peer.note_rejection(reply)
            # Use a separate task, so that the pair is suspended even if the commands are aborted.
            self._owner.spawn(self._finish_unmirrored(reply))
            return
        try:
            for done, _ in self._callbacks:  # first, because hosts do not wait for the cleanup
                done(None)
        finally:
            self._end_intents(equal=True)
            self._unlock(0)
            replica.host_gate.leave()
            if dirty.needs_checkpoint:
                self._owner.start_checkpoint()

    async def _finish_unmirrored(self, reply: Frame | LinkDown) -> None:
        """Suspend the pair after a failure at either replica. Acknowledge the writes that the P-VOL may keep alone."""
        replica, local_error = self._replica, next(iter(self._errors.values()), None)
        refused: Exception | None = None
        try:
            self._end_intents(equal=False)
            if isinstance(local_error, VolumeError):
                await replica.handle_disk_error(local_error)
                replica.raise_if_failing_over(local_error)
            else:
                await replica.suspend(
                    f"local disk error: {local_error}" if local_error else describe_mirror_failure(reply, replica.sites)
                )
            await self._owner.admit_unmirrored_write()
        except Exception as error:
            refused = error
        finally:
            self._unlock(0)
            replica.host_gate.leave()
        for done, indexes in self._callbacks:
            own_error = next((self._errors[index] for index in indexes if index in self._errors), None)
            done(refused if isinstance(refused, InTransition) else own_error or refused)
