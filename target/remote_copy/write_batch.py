"""The fast path for mirrored writes: a batch is applied to the P-VOL and sent to the S-VOL as one frame. [C]

A batch holds some or all of the writes that arrive in one iteration of the event loop. It needs one frame and one
reply, and adjacent writes share one range lock and one write intent. A frame per write would cost more than the SCSI
command itself.
"""

from collections.abc import Coroutine
from functools import partial
from typing import Any, Final, Protocol, TypeVar

from storage_model.protocol.link_frames import Answer, Frame, forwarded_frame, writes_frame
from storage_model.volume import Buffer, DirectVolume, InTransition, VolumeError
from target.link.interface import LinkDown
from target.remote_copy.disk_watchdog import DiskStalled
from target.remote_copy.replica import Replica
from target.runtime.completion import Completion
from target.scsi.unit.block_range_lock import BlockRange

T = TypeVar("T")
MAX_BATCH_WRITES: Final = 16
"""The number of commands at which a batch is sent, so that the peer applies it while this array builds the next."""
MAX_BATCH_BYTES: Final = 64 << 10
"""The size at which a batch is sent. A larger write gets its own frame, so its data is not copied."""
_DONE = int(Answer.DONE)  # enum operations are slow in Python 3.11


def describe_mirror_failure(reply: Frame | LinkDown) -> str:
    """Return the reason why a mirrored write failed at the peer, or "" if it succeeded."""
    if not isinstance(reply, Frame):
        return str(reply) or "the replication link went down"  # some connection errors have no message
    return "" if reply.flags == _DONE else f"the peer failed a mirrored write ({reply.answer_name})"


class BatchOwner(Protocol):
    """The callbacks into ``PrimaryVolume`` that a write batch uses for slow work: faults and bitmap housekeeping."""

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Run ``work`` in a background task."""
        ...

    async def admit_unmirrored_write(self) -> None:
        """After a fault, raise an exception unless a write that only the P-VOL has may be acknowledged."""
        ...

    async def maintain_bitmap(self) -> None:
        """Set dirty bits ahead of a sequential writer, or flush both replicas to clear dirty bits, if either is due."""
        ...


class WriteBatch:
    """A batch of mirrored writes. It holds the host gate, range locks and write intents until the S-VOL replies.

    In a ``forwarded`` batch, the S-VOL's array already has the data, so the frame carries only the IDs of the writes.

    If the pair is failover-ready, the local writes are deferred to a separate callback. A stalled disk then does not
    block the code that submitted them, and the disk watchdog can fail the commands.
    """

    __slots__ = (
        "_completions",
        "_deferred",
        "_direct",
        "_disk_error",
        "_early_reply",
        "_failure_reason",
        "_is_forwarded",
        "_is_writing",
        "_locked_ranges",
        "_owner",
        "_parts",
        "_regions",
        "_replica",
        "command_count",
        "is_sent",
        "length_bytes",
    )

    def __init__(self, replica: Replica, direct: DirectVolume, owner: BatchOwner, *, forwarded: bool = False) -> None:
        self._replica = replica
        self._direct = direct  # the replica's local volume
        self._is_forwarded = forwarded
        self._owner = owner
        self._locked_ranges: list[BlockRange] = []  # adjacent writes share one range
        self._regions: list[range] = []
        self._parts: list[Buffer] = []
        self._completions: list[tuple[Completion[Any], Any]] = []
        self._deferred: list[tuple[int, Buffer]] | None = (
            [] if replica.is_failover_ready else None
        )  # offset and data of each deferred local write
        self._failure_reason = ""
        self._disk_error: VolumeError | None = None  # set if the failure is an error of the local volume
        self._is_writing = False  # True while the local write, which may outlast the peer's, is in flight
        self._early_reply: Frame | LinkDown | None = None  # a reply that arrived during the local write
        self.command_count = 0
        """The number of SCSI commands in the batch."""
        self.length_bytes = 0
        self.is_sent = False
        """True once no more writes can be added. That can happen during :meth:`write` if the disk blocks."""

    def write(
        self,
        offset_bytes: int,
        data: Buffer,
        result: T,
        *,
        alone: bool = False,
        part: Buffer | None = None,
    ) -> Completion[T] | None:
        """Add a host write to the batch, and return a completion that yields ``result`` when it may be acknowledged.

        Return None, without side effects, if the write would have to wait for a range lock, a save or the disk.
        With ``alone``, the batch is sent at once, if possible before the local write so that both arrays write in
        parallel. ``part``, if given, is sent to the peer instead of ``data``; for a forwarded write it is the ID.
        """
        replica, held, regions, length = self._replica, self._locked_ranges, self._regions, len(data)
        if replica.saving.clean.may_be_set or not self._direct.can_write_now(offset_bytes, data):
            return None
        ranges, dirty, end = replica.range_lock, replica.dirty, offset_bytes + length
        last = held[-1] if held else None
        adjoins = last is not None and last.end == offset_bytes and ranges.try_extend(last, end)
        taken = last if adjoins else ranges.try_acquire_exclusive(offset_bytes, end)
        if taken is None:
            return None
        touched = dirty.bitmap.regions(offset_bytes, length)
        counted = bool(regions) and regions[-1] == touched
        if not counted and not dirty.try_begin_write(touched):
            if adjoins:
                taken.end = offset_bytes
            else:
                ranges.release(taken)
            return None
        if not adjoins:
            held.append(taken)
        if not counted:
            regions.append(touched)
        if not self._completions:
            replica.host_gate.enter_nowait()
            replica.saving.clean.begin_write()
        self._parts.append(data if part is None else part)
        self.length_bytes += length
        completion: Completion[T] = Completion()
        if self._deferred is not None:
            self._deferred.append((offset_bytes, data))
            self._completions.append((completion, result))
            if alone:
                self.send()
            return completion
        self._is_writing = True
        # With leases, the peer's hosts could read the data before the P-VOL has it.
        if alone and not replica.identity.uses_leases:
            self.send()
        self._completions.append((completion, result))
        self._write_local(len(self._completions) - 1, offset_bytes, data)
        self._is_writing = False
        if alone and not self.is_sent:
            self.send()
        if self._early_reply is not None:
            replica.link.call_soon(partial(self._on_reply, self._early_reply))
        return completion

    def _write_local(self, number: int, offset_bytes: int, data: Buffer) -> None:
        try:
            self._direct.write_now(offset_bytes, data)
        except Exception as error:
            self._fail(number, error)

    def _fail(self, number: int, error: Exception) -> None:
        """Record that write ``number`` of the batch failed on the local disk with ``error``, perhaps partly applied."""
        self._completions[number] = self._completions[number][0], error
        self._failure_reason = f"local disk error: {error}"
        self._disk_error = error if isinstance(error, VolumeError) else None

    def send(self) -> None:
        """Accept no more writes, and send the batch to the peer.

        If the P-VOL must be written first (read leases, forwarded writes), the frame goes out after the local writes.
        """
        self.is_sent = True
        if self._deferred:
            self._is_writing = True
            self._replica.link.call_soon(partial(self._write_deferred, self._deferred))
        if not (self._deferred and self._writes_local_first):
            self._send()

    def _write_deferred(self, writes: list[tuple[int, Buffer]]) -> None:
        watchdog = self._replica.watched_disk
        if watchdog.is_stalled or not self._direct.can_write_now(*writes[0]):  # rechecked, because time has passed
            self._owner.spawn(self._write_deferred_async(writes))
            return
        io = watchdog.begin_io(self._on_disk_timeout)
        for number, write in enumerate(writes):
            if not io.has_timed_out:
                self._write_local(number, *write)
        watchdog.end_io(io)
        if not io.has_timed_out:
            self._on_local_done()

    async def _write_deferred_async(self, writes: list[tuple[int, Buffer]]) -> None:
        """Write the batch to the local disk in a background task, with a timeout, because the writes would block."""
        for number, write in enumerate(writes):
            try:
                await self._replica.watched_disk.write(*write)
            except Exception as error:
                self._fail(number, error)
        self._on_local_done()

    def _on_disk_timeout(self, error: DiskStalled) -> None:
        for number in range(len(self._completions)):
            self._fail(number, error)
        self._on_local_done()

    def _on_local_done(self) -> None:
        """Handle the end of the batch's local writes, whether they succeeded, failed or timed out.

        Send the batch to the peer if it was waiting for them; otherwise process the peer's reply if it has arrived.
        """
        self._is_writing = False
        if self._writes_local_first:
            self._send()
        elif self._early_reply is not None:
            self._on_reply(self._early_reply)

    @property
    def _writes_local_first(self) -> bool:
        """True if the P-VOL must be written first, because the peer's hosts can read the data as soon as it arrives."""
        return self._is_forwarded or self._replica.identity.uses_leases

    def _send(self) -> None:
        replica = self._replica
        if self._failure_reason or replica.peer.pair is None:
            self._on_reply(LinkDown("the peer no longer serves the pair"))
            return
        extents = [(held.first, held.end - held.first) for held in self._locked_ranges]
        parts, self._parts = self._parts, []
        try:
            if self._is_forwarded:
                frame = forwarded_frame(replica.peer.pair.ldev, replica.record.committed.epoch, parts)
            else:
                frame = writes_frame(replica.peer.pair.ldev, replica.record.committed.epoch, extents, parts)
            replica.link.send_request(frame, self._on_reply)
        except Exception as error:  # after any error, only the P-VOL has the writes
            self._on_reply(LinkDown(f"cannot send a mirrored write: {error!r}"))

    def _on_reply(self, reply: Frame | LinkDown) -> None:
        """Complete the batch after the peer's reply or a link loss."""
        if self._is_writing:
            self._early_reply = reply
            return
        replica, dirty = self._replica, self._replica.dirty
        replica.saving.clean.end_write()
        if self._failure_reason or type(reply) is not Frame or reply.flags != _DONE:
            if isinstance(reply, Frame):
                replica.peer.note_rejection(reply)
            # Use a separate task, so that the pair is suspended even if the commands are aborted.
            self._owner.spawn(self._finish_unmirrored(self._failure_reason or describe_mirror_failure(reply)))
            return
        try:
            for completion, result in self._completions:  # first, because hosts do not wait for the cleanup
                completion.complete(result)
        finally:
            for regions in self._regions:
                dirty.end_write(regions, equal=True)
            for held in self._locked_ranges:
                replica.range_lock.release(held)
            if dirty.needs_premark or dirty.needs_checkpoint:
                self._owner.spawn(self._maintain_bitmap())
            else:
                replica.host_gate.leave()

    async def _maintain_bitmap(self) -> None:
        """Do the dirty bitmap's housekeeping after the batch was acknowledged, then release the host write gate."""
        try:
            await self._owner.maintain_bitmap()
        finally:
            self._replica.host_gate.leave()

    async def _finish_unmirrored(self, fault: str) -> None:
        refused: Exception | None = None
        try:
            for regions in self._regions:
                self._replica.dirty.end_write(regions, equal=False)
            if self._disk_error is None:
                await self._replica.suspend(fault)
            else:
                await self._replica.handle_disk_error(self._disk_error)
                self._replica.raise_if_failing_over(self._disk_error)
            await self._owner.admit_unmirrored_write()
        except Exception as error:
            refused = error
        finally:
            for held in self._locked_ranges:
                self._replica.range_lock.release(held)
            self._replica.host_gate.leave()
        for completion, result in self._completions:
            keeps_own_error = isinstance(result, Exception) and not isinstance(refused, InTransition)
            completion.complete(result if refused is None or keeps_own_error else refused)
