"""Fakes for an array's I/O: its end of the replication link and backing stores without latency."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from storage_model.protocol.hello_frames import VERSIONS
from storage_model.protocol.link_frames import Frame, FrameType
from storage_model.volume import MAX_STATUS_EXTENTS, Buffer, Extent, MediumFailure, Writes
from target.replication.control.auto_resync import ResyncBackoff
from target.replication.link.interface import LinkDown
from target.replication.link.scheduler import LinkScheduler, Traffic, Transfer
from target.replication.replica.replica import Replica
from target.runtime.eager import EagerFuture
from target.volume import Volume
from tests.campaigns.model_check.stepped_loop import SteppedLoop

BLOCK = 512


class LinkEnd:
    """A fake ``ReplicationLink``. Request numbers are reused as early as possible, so that equal states match."""

    version = VERSIONS[-1]

    def __init__(self, loop: SteppedLoop, carry: Callable[[Frame], None]) -> None:
        self._loop = loop
        self._carry = carry
        self.is_up = False
        self.scheduler = LinkScheduler()
        self._waiting: dict[int, Callable[[Frame | LinkDown], None]] = {}
        self._asked: dict[int, int] = {}
        self._handlers: dict[int, asyncio.Task[None]] = {}

    def request(self, frame: Frame) -> Awaitable[Frame]:
        future: EagerFuture[Frame] = EagerFuture(loop=self._loop)
        self.send_request(frame, future.complete)
        return future

    def send_request(self, frame: Frame, on_reply: Callable[[Frame | LinkDown], None]) -> None:
        if not self.is_up:
            self._loop.call_soon(on_reply, LinkDown("the link is down"))
            return
        frame.request = next(number for number in range(1, 1 << 16) if number not in self._waiting)
        self._waiting[frame.request] = on_reply
        self._carry(frame)

    def call_soon(self, call: Callable[[], None]) -> None:
        self._loop.call_soon(call)

    def on_answer_ready(self, request: int) -> None:
        pass

    def send(self, frame: Frame) -> None:
        if frame.type is FrameType.ANSWER:
            number = self._asked.pop(frame.request, None)
            if number is None:
                return  # the request's connection has been lost
            frame.request = number
        if self.is_up:
            self._carry(frame)

    def asked(self, number: int) -> int:
        """Register an incoming request and return the local number that its handler replies to."""
        self._handlers = {ours: task for ours, task in self._handlers.items() if not task.done()}
        ours = next(ours for ours in range(1, 1 << 16) if ours not in self._handlers and ours not in self._asked)
        self._asked[ours] = number
        return ours

    def handling(self, ours: int, task: asyncio.Task[None]) -> None:
        self._handlers[ours] = task

    def answered(self, frame: Frame) -> None:
        on_reply = self._waiting.pop(frame.request, None)
        if on_reply is not None:
            on_reply(frame)

    def fail(self) -> None:
        self.is_up = False
        waiting = self._waiting
        self._waiting = {}
        self._asked.clear()
        for on_reply in waiting.values():
            self._loop.call_soon(on_reply, LinkDown("the link is down"))


class NoBackoff(ResyncBackoff):
    """A backoff without history or probe; otherwise no state would ever repeat. It only ever delays a resync."""

    def on_link_up(self) -> None:
        pass

    async def wait(self, find_due: Callable[[], Sequence[Replica]], *, is_retry: bool) -> bool:
        return True


class FullLinkScheduler(LinkScheduler):
    """A link scheduler at which every transfer waits until ``pass_time`` returns, in any order."""

    def __init__(self, pass_time: Callable[[float], Awaitable[None]]) -> None:
        super().__init__()
        self.pass_time = pass_time

    def try_admit(self, length_bytes: int) -> bool:
        return False

    def transfer(self, pair: str, traffic: Traffic) -> Transfer:
        return _DelayedTransfer(self, (pair, traffic))


class _DelayedTransfer(Transfer):
    _scheduler: FullLinkScheduler

    async def admit(self, length_bytes: int, *, is_divisible: bool = False) -> int:
        await self._scheduler.pass_time(0.0)
        return length_bytes


class NumberVolume(Volume):
    """A volume of one block whose content is a number, without latency.

    Writes reach the disk immediately and survive a crash. After :meth:`fails`, the next flush reports that all writes
    since then were lost.
    """

    has_fast_path = True
    has_lost_writes = is_plain = False
    flushed = -1
    """The content that survives a power loss; -1 if all writes survive."""

    def __init__(self, content: int) -> None:
        self.content = self.disk = content
        self.size_bytes = self.block_length = BLOCK
        self.has_lost_writes = False
        self._kept: int | None = None
        self._rewritten = False

    def fails(self) -> None:
        """Lose all writes from now until a flush reports the failure."""
        self._kept = self.disk

    def clear_lost_writes(self) -> bool:
        had_lost_writes = self.has_lost_writes
        self.has_lost_writes = False
        self._rewritten = False
        return had_lost_writes

    def _put(self, content: int) -> None:
        self.content = self.disk = content
        self._rewritten = self.has_lost_writes

    async def read(self, offset_bytes: int, length_bytes: int) -> Buffer:
        return bytes([self.content]) * length_bytes

    async def write(self, offset_bytes: int, data: Buffer, *, fua: bool = False) -> None:
        self._put(data[0])

    def write_now(self, writes: Writes) -> bool:
        self._put(writes[-1][1][0])
        return True

    async def unmap(self, offset_bytes: int, length_bytes: int) -> None:
        self._put(0)

    async def flush(self) -> None:
        if self._kept not in (None, self.content):
            self.disk = self._kept
            self._kept = None
            self.has_lost_writes = True
            self._rewritten = False
        if self.has_lost_writes and not self._rewritten:
            raise MediumFailure("the disk has not kept what was written")
        self.clear_lost_writes()

    async def block_status(
        self, offset_bytes: int, length_bytes: int, limit: int = MAX_STATUS_EXTENTS
    ) -> Sequence[Extent]:
        return [Extent(offset_bytes, length_bytes, bool(self.content))]

    async def close(self) -> None:
        pass


class PlainNumber(NumberVolume):
    """A volume that lets transports start writes on the fast path."""

    is_plain = True


class CachedNumber(NumberVolume):
    """A volume with a page cache: a power loss or a remount discards unflushed writes."""

    def __init__(self, content: int, flushed: int) -> None:
        super().__init__(content)
        self.flushed = flushed

    async def write(self, offset_bytes: int, data: Buffer, *, fua: bool = False) -> None:
        await super().write(offset_bytes, data)
        if fua:
            await self.flush()

    async def flush(self) -> None:
        await super().flush()
        self.flushed = self.content


class SlowNumber(NumberVolume):
    """A volume whose reads take their data immediately but return it after a delay."""

    def __init__(self, content: int, pass_time: Callable[[float], Awaitable[None]]) -> None:
        super().__init__(content)
        self._pass_time = pass_time

    async def read(self, offset_bytes: int, length_bytes: int) -> Buffer:
        data = await super().read(offset_bytes, length_bytes)
        await self._pass_time(0.0)
        return data
