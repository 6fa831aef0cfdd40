"""Writes that have been made at the P-VOL, and go to the S-VOL together. [C]

A burst is what hosts have written in one turn of the event loop, or a part of that. It is one frame and one answer, and
one entry in each book that is kept of writes under way for all that adjoin: a frame of its own costs a write more than
the command itself.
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
"""The other array works on so many while this one makes the next."""
MAX_BATCH_BYTES: Final = 64 << 10
"""Longer writes leave alone, and so uncopied."""
_DONE = int(Answer.DONE)  # an operation on an enumeration costs more than the rest of its line


def describe_mirror_failure(reply: Frame | LinkDown) -> str:
    """Why the other half does not have a write; empty if it has."""
    if not isinstance(reply, Frame):
        return str(reply) or "the link went down"  # not every error of a connection has a text
    return "" if reply.flags == _DONE else f"the other array answers a write with {reply.answer_name}"


class BatchOwner(Protocol):
    """What the P-VOL's data path does after some of the bursts."""

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Do it in a task, held until it ends."""
        ...

    async def admit_unmirrored_write(self) -> None:
        """After a fault: raises if a write that only the P-VOL has may not be acknowledged."""
        ...

    async def maintain_bitmap(self) -> None:
        """It is time to set marks in advance, or to forget some."""
        ...


class WriteBatch:
    """Inside the gate, with the ranges and the marks of all its writes, until the S-VOL has them.

    Of a ``forwarded_writes`` one the S-VOL's array has the data, and each write's part is the number that it gave it.

    Where hosts can do without the disk here (:attr:`Replica.armed`), no write is made before a callback of its own:
    so a disk that hangs holds up nobody who has sent one, and they can be told.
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

    def __init__(
        self, replica: Replica, direct: DirectVolume, aftermath: BatchOwner, *, forwarded: bool = False
    ) -> None:
        self._replica = replica
        self._direct = direct  # the volume of the half
        self._is_forwarded = forwarded
        self._owner = aftermath
        self._locked_ranges: list[BlockRange] = []  # writes that adjoin have one
        self._regions: list[range] = []
        self._parts: list[Buffer] = []
        self._completions: list[tuple[Completion[Any], Any]] = []
        self._deferred: list[tuple[int, Buffer]] | None = (
            [] if replica.is_failover_ready else None
        )  # offset and data of each
        self._failure_reason = ""
        self._disk_error: VolumeError | None = None  # where that is one of the local volume
        self._is_writing = False  # here, where the disk may be slower than the other array
        self._early_reply: Frame | LinkDown | None = None  # that came meanwhile
        self.command_count = 0
        """How many it has."""
        self.length_bytes = 0
        self.is_sent = False
        """True when nothing can be added any more, which may be as soon as a disk has held a write up."""

    def write(
        self,
        offset_bytes: int,
        data: Buffer,
        result: T,
        *,
        alone: bool = False,
        part: Buffer | None = None,
    ) -> Completion[T] | None:
        """One more, made here. None: it has to wait for blocks, marks or the medium, and nothing was begun.

        ``alone``: it will be the only one, and leaves before that, so that both arrays write at the same time. ``part``
        is what the other array gets of it, if not the data.
        """
        replica, held, regions, length = self._replica, self._locked_ranges, self._regions, len(data)
        if not self._direct.can_write_now(offset_bytes, data):
            return None
        ranges, marks, end = replica.range_lock, replica.dirty, offset_bytes + length
        last = held[-1] if held else None
        adjoins = last is not None and last.end == offset_bytes and ranges.try_extend(last, end)
        taken = last if adjoins else ranges.try_acquire_exclusive(offset_bytes, end)
        if taken is None:
            return None
        touched = marks.bitmap.regions(offset_bytes, length)
        counted = bool(regions) and regions[-1] == touched
        if not counted and not marks.try_begin_write(touched):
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
        self._parts.append(data if part is None else part)
        self.length_bytes += length
        later: Completion[T] = Completion()
        if self._deferred is not None:
            self._deferred.append((offset_bytes, data))
            self._completions.append((later, result))
            if alone:
                self.send()
            return later
        self._is_writing = True
        if alone and not replica.identity.uses_leases:  # there the other array's hosts read at once what it gets
            self.send()
        self._completions.append((later, result))
        self._write_local(len(self._completions) - 1, offset_bytes, data)
        self._is_writing = False
        if alone and not self.is_sent:
            self.send()
        if self._early_reply is not None:
            replica.link.call_soon(partial(self._on_reply, self._early_reply))
        return later

    def _write_local(self, number: int, offset_bytes: int, data: Buffer) -> None:
        try:
            self._direct.write_now(offset_bytes, data)
        except Exception as error:
            self._fail(number, error)

    def _fail(self, number: int, error: Exception) -> None:
        """Some of it may be here by now, and whoever asked need not try again."""
        self._completions[number] = self._completions[number][0], error
        self._failure_reason = f"the local volume fails: {error}"
        self._disk_error = error if isinstance(error, VolumeError) else None

    def send(self) -> None:
        """Nothing is added any more."""
        self.is_sent = True
        if self._deferred:
            self._is_writing = True
            self._replica.link.call_soon(partial(self._write_deferred, self._deferred))
        if not (self._deferred and self._writes_local_first):
            self._send()

    def _write_deferred(self, due: list[tuple[int, Buffer]]) -> None:
        medium = self._replica.watched_disk
        if medium.is_stalled or not self._direct.can_write_now(*due[0]):  # any more
            self._owner.spawn(self._write_deferred_async(due))
            return
        visit = medium.begin_io(self._on_disk_timeout)
        for number, write in enumerate(due):
            if not visit.has_timed_out:
                self._write_local(number, *write)
        medium.end_io(visit)
        if not visit.has_timed_out:
            self._on_local_done()

    async def _write_deferred_async(self, due: list[tuple[int, Buffer]]) -> None:
        """The disk makes others wait."""
        for number, write in enumerate(due):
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
        """This half has what was due, or never will."""
        self._is_writing = False
        if self._writes_local_first:
            self._send()
        elif self._early_reply is not None:
            self._on_reply(self._early_reply)

    @property
    def _writes_local_first(self) -> bool:
        """True where hosts at the other array may read it as soon as that has it."""
        return self._is_forwarded or self._replica.identity.uses_leases

    def _send(self) -> None:
        replica = self._replica
        if self._failure_reason or replica.peer.pair is None:
            self._on_reply(LinkDown("the other array does not serve the pair any more"))
            return
        extents = [(held.first, held.end - held.first) for held in self._locked_ranges]
        parts, self._parts = self._parts, []
        try:
            if self._is_forwarded:
                frame = forwarded_frame(replica.peer.pair.ldev, replica.record.committed.epoch, parts)
            else:
                frame = writes_frame(replica.peer.pair.ldev, replica.record.committed.epoch, extents, parts)
            replica.link.send_request(frame, self._on_reply)
        except Exception as error:  # whatever it is: it is at this half only
            self._on_reply(LinkDown(f"a write cannot be sent: {error!r}"))

    def _on_reply(self, reply: Frame | LinkDown) -> None:
        """The other array has answered, or will not."""
        if self._is_writing:
            self._early_reply = reply
            return
        replica, marks = self._replica, self._replica.dirty
        if self._failure_reason or type(reply) is not Frame or reply.flags != _DONE:
            if isinstance(reply, Frame):
                replica.peer.note_rejection(reply)
            # In a task of its own: whoever waits may give up, but the pair has to know.
            self._owner.spawn(self._finish_unmirrored(self._failure_reason or describe_mirror_failure(reply)))
            return
        try:
            for later, result in self._completions:  # first: hosts wait for it, and for nothing of the rest
                later.complete(result)
        finally:
            for regions in self._regions:
                marks.end_write(regions, equal=True)
            for held in self._locked_ranges:
                replica.range_lock.release(held)
            if marks.needs_premark or marks.needs_checkpoint:
                self._owner.spawn(self._maintain_bitmap())
            else:
                replica.host_gate.leave()

    async def _maintain_bitmap(self) -> None:
        """Nobody waits for it: what has been written is marked."""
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
        for later, result in self._completions:
            worse = isinstance(result, Exception) and not isinstance(refused, InTransition)
            later.complete(result if refused is None or worse else refused)
