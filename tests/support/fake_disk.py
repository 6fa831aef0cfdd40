"""The fake disk: an in-memory volume that records its calls, and that a test can stall, fail or cut the power of."""

import asyncio
import math
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

from storage_model.volume import Buffer, FileRange, MediumFailure, Writes
from target.volumes.memory_volume import MemoryVolume

type Operation = Literal["read", "write", "flush", "unmap"]
SECTOR_BYTES = 4096


class Call(NamedTuple):
    """One operation that the disk was asked to execute."""

    operation: Operation
    offset_bytes: int = 0
    length_bytes: int = 0
    fua: bool = False


@dataclass
class _Fault:
    error: Exception
    at: int | None
    after: int
    times: float


@dataclass
class _Change:
    """A write, or an unmap if ``data`` is None."""

    call: Call
    data: bytes | None
    is_durable: bool


class FakeDisk(MemoryVolume):
    """A volume with a volatile write cache. Until a test configures it, no call suspends or fails.

    If ``delay`` is given, it is awaited before and after each operation, and in the middle of an atomic write.
    """

    needs_write_through = True

    def __init__(
        self, size_bytes: int, block_length: int = 512, *, delay: Callable[[], Awaitable[None]] | None = None
    ) -> None:
        super().__init__(size_bytes, block_length)
        self.calls: list[Call] = []
        """Every call in the order of arrival, including those that are held or have failed."""
        self.on_call: Callable[[Call], object] = lambda call: None
        """Called when a call arrives."""
        self.unreadable: set[int] = set()
        """Byte offsets of the 4 KiB sectors that cannot be read until they are rewritten."""
        self.is_busy = False
        """Whether writes decline the fast path."""
        self._delay = delay
        self._holds: dict[Operation, float] = {}
        self._held: list[tuple[Operation, asyncio.Future[None]]] = []
        self._has_held = asyncio.Event()
        self._faults: dict[Operation, _Fault] = {}
        self._changes: list[_Change] = []
        self._unflushed: list[_Change] = []

    # Control by the test

    def hold(self, operation: Operation, *, times: float = math.inf) -> None:
        """Stall the next ``times`` calls until ``release``. A held read already has its data; others have no effect."""
        self._holds[operation] = times

    def held(self, operation: Operation) -> list[asyncio.Future[None]]:
        """Return a future for each stalled call, oldest first. Its result resumes the call, its exception fails it."""
        return [future for each, future in self._held if each == operation and not future.done()]

    async def until_held(self, operation: Operation) -> None:
        """Wait until a call is stalled. Raise TimeoutError after 10 s."""
        async with asyncio.timeout(10):
            while not self.held(operation):
                self._has_held.clear()
                await self._has_held.wait()

    def release(self, operation: Operation | None = None) -> None:
        """Resume the stalled calls and stop holding new ones, for one operation or for all."""
        for each in [operation] if operation else list(self._holds):
            self._holds.pop(each, None)
            for future in self.held(each):
                future.set_result(None)

    def fail(
        self,
        operation: Operation,
        error: Exception | None = None,
        *,
        at: int | None = None,
        after: int = 0,
        times: float = math.inf,
    ) -> None:
        """Let ``after`` calls succeed, then fail ``times`` calls with ``error``, which defaults to ``MediumFailure``.

        If ``at`` is given, only the calls that cover this byte offset count. A failed call has no effect.
        """
        self._faults[operation] = _Fault(error or MediumFailure("EIO"), at, after, times)

    def repair(self) -> None:
        """Undo every ``fail``."""
        self._faults.clear()

    def power_cut(self, survives: Callable[[], bool] = lambda: False) -> None:
        """Discard each write and unmap that no flush or FUA has made durable, unless ``survives`` returns True."""
        self._changes = [change for change in self._changes if change.is_durable or survives()]
        self._unflushed = []
        _run(super().unmap(0, self.size_bytes))
        for change in self._changes:
            change.is_durable = True
            self._apply(change)

    def enable_fast_path(self) -> None:
        """Accept synchronous I/O, like a cached file. Call before the disk is attached."""
        self.read_now, self.write_now = self._read_now, self._write_now
        self.file_range_now = lambda offset_bytes, length_bytes: FileRange(-1, offset_bytes, length_bytes)
        self.has_fast_path = True

    def calls_of(self, operation: Operation) -> list[Call]:
        return [call for call in self.calls if call.operation == operation]

    def contents(self, offset_bytes: int = 0, length_bytes: int | None = None) -> bytes:
        """Return the data that a read would, by default up to the end. Bypass holds, faults and ``calls``."""
        return bytes(_run(super().read(offset_bytes, length_bytes or self.size_bytes - offset_bytes)))

    # The volume

    @property
    def is_stalled(self) -> bool:
        return bool(self.held("write") or self.held("unmap"))

    async def read(self, offset_bytes: int, length_bytes: int) -> Buffer:
        call = self._record(Call("read", offset_bytes, length_bytes))
        await self._pause()
        if any(offset_bytes - SECTOR_BYTES < each < offset_bytes + length_bytes for each in self.unreadable):
            raise MediumFailure("EIO")
        data = await super().read(offset_bytes, length_bytes)
        await self._admit(call)
        return data

    async def write(self, offset_bytes: int, data: Buffer, *, fua: bool = False) -> None:
        await self._admit(call := self._record(Call("write", offset_bytes, len(data), fua)))
        self._store(call, bytes(data))
        await self._pause()

    async def write_atomic(self, offset_bytes: int, data: Buffer) -> None:
        half = len(data) // 2 // self.block_length * self.block_length if self._delay else 0
        if half:
            await self.write(offset_bytes, data[:half])
        await self.write(offset_bytes + half, data[half:])

    async def unmap(self, offset_bytes: int, length_bytes: int) -> None:
        await self._admit(call := self._record(Call("unmap", offset_bytes, length_bytes)))
        self._store(call, None)
        await self._pause()

    async def flush(self) -> None:
        """Make durable the changes that completed before this call."""
        covered = list(self._unflushed)
        await self._admit(self._record(Call("flush")))
        for change in covered:
            change.is_durable = True
        self._unflushed = [change for change in self._unflushed if not change.is_durable]

    async def close(self) -> None:
        """Keep the contents, so that the disk can be attached again."""

    def commit_now(self, writes: Writes) -> bool:
        """Decline, as a busy disk does, so that holds and faults apply to each durable write."""
        return False

    def skip_flush(self) -> bool:
        """Decline, so that ``calls`` has each flush."""
        return False

    def _read_now(self, offset_bytes: int, length_bytes: int) -> Buffer | None:
        self._raise_fault(self._record(Call("read", offset_bytes, length_bytes)))
        return self.contents(offset_bytes, length_bytes)

    def _write_now(self, writes: Writes) -> bool:
        """Refuse writes that are held or have a fault, which then applies when the caller repeats them."""
        calls = [Call("write", offset, len(data)) for offset, data in writes]
        if self.is_busy or self._holds.get("write") or any(map(self._find_fault, calls)):
            return False
        for call, (_, data) in zip(calls, writes, strict=True):
            self._store(self._record(call), bytes(data))
        return True

    def _record(self, call: Call) -> Call:
        self.calls.append(call)
        self.on_call(call)
        return call

    async def _pause(self) -> None:
        if self._delay:
            await self._delay()

    async def _admit(self, call: Call) -> None:
        """Apply the delay, the hold and the fault, in this order."""
        await self._pause()
        if self._holds.get(call.operation):
            self._holds[call.operation] -= 1
            future: asyncio.Future[None] = asyncio.Future()
            self._held.append((call.operation, future))
            self._has_held.set()
            await future
        self._raise_fault(call)

    def _find_fault(self, call: Call) -> _Fault | None:
        fault = self._faults.get(call.operation)
        is_hit = fault and fault.times and (fault.at is None or 0 <= fault.at - call.offset_bytes < call.length_bytes)
        return fault if is_hit else None

    def _raise_fault(self, call: Call) -> None:
        if (fault := self._find_fault(call)) is None:
            return
        if fault.after:
            fault.after -= 1
        else:
            fault.times -= 1
            raise fault.error.with_traceback(None)

    def _store(self, call: Call, data: bytes | None) -> None:
        change = _Change(call, data, is_durable=call.fua)
        self._changes.append(change)
        self._unflushed.append(change)
        self._apply(change)
        if data is not None:
            self.unreadable -= {
                each for each in self.unreadable if 0 <= each - call.offset_bytes <= len(data) - SECTOR_BYTES
            }

    def _apply(self, change: _Change) -> None:
        _, offset_bytes, length_bytes, _ = change.call
        _run(
            super().unmap(offset_bytes, length_bytes)
            if change.data is None
            else super().write(offset_bytes, change.data)
        )


def _run[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Return the result of a method of ``MemoryVolume``, none of which suspends."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        result: T = stop.value
        return result
    raise AssertionError("MemoryVolume has suspended")
