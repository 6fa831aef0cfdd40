"""The record of the changes to an array's volumes, and of the times at which hosts could rely on them. [IO]

A filter below each write cache sees the data of every change, whichever command has made it. Durability is a matter of
commands, so each runs in a task of its own, whose context tells the filter about it. The record has only what SBC
promises: this array flushes more than a host may count on.
"""

import asyncio
import os
import shutil
import tempfile
import weakref
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from itertools import count
from pathlib import Path
from typing import override

from storage_model import requests
from storage_model.errors import UserError
from storage_model.standards.scsi_cdb import FUA, decode_block_cdb
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import MAX_STATUS_EXTENTS, Buffer, Extent
from target.array.serving.served_volume import ServedVolume
from target.emulator.crash_states.model import LUN_SPAN, PIECE_BYTES, Stage, Write
from target.emulator.faults.write_cache import WriteCache
from target.iscsi.request_history import describe_command
from target.scsi.unit.command_context import CommandContext
from target.scsi.unit.logical_unit import LogicalUnit
from target.scsi.unit.task import TaskOutcome
from target.volume import VolumeFilter

_IMMED = 0x02
_LARGE_FILES = "/var/tmp"  # noqa: S108 - only for mkdtemp; /tmp is often in memory


class Record:
    """The events and marks of a workload, and a temporary directory with their data. Both end with this object."""

    def __init__(self) -> None:
        self.events: list[Write | Stage] = []
        self.marks: list[object] = []

        is_default = "TMPDIR" not in os.environ and os.access(_LARGE_FILES, os.W_OK)
        self.directory = Path(tempfile.mkdtemp(prefix="pairvol-crash-", dir=_LARGE_FILES if is_default else None))
        weakref.finalize(self, shutil.rmtree, self.directory, ignore_errors=True)
        self.path = self.directory / "record"
        self._file = open(self.path, "w+b")  # noqa: SIM115 - the next line closes it
        weakref.finalize(self, self._file.close)
        self._length_bytes = 0

    def add_data(self, data: bytes) -> int:
        """Append ``data``, and return its position. Zeros take no space. Raises OSError."""
        position = self._length_bytes
        self._length_bytes += len(data)
        if data != bytes(len(data)):
            self._file.seek(position)
            self._file.write(data)
            self._file.flush()
        return position

    def read_data(self, position: int | None, length_bytes: int) -> bytes:
        """Return the data at ``position``, or zeros for None. Thread-safe."""
        data = b"" if position is None else os.pread(self._file.fileno(), length_bytes, position)
        return data.ljust(length_bytes, b"\0")


@dataclass(slots=True)
class _Command:
    """A host's command. Without a ``context``, it stands for a change or a flush that no command is waiting for."""

    context: CommandContext | None
    arrival: int
    writes: dict[Write, bool] = field(default_factory=dict)
    """Each write of the command, with its FUA."""
    has_flushed: bool = False
    has_ended: bool = False


_running: ContextVar[_Command | None] = ContextVar("running command", default=None)


class WriteRecorder:
    """The recording of ``volumes``, each of which has a write cache, from :meth:`start` until :meth:`stop`."""

    def __init__(self, volumes: Sequence[ServedVolume]) -> None:
        self.record = Record()
        self.problem: UserError | None = None
        """The reason why the record lacks a change."""
        self.configs = {each.unit.lun: each.config for each in volumes}
        units = [each.unit for each in volumes]
        self._caches = {unit: unit.base_volume for unit in units if isinstance(unit.base_volume, WriteCache)}
        self._identities = _identify(volumes)
        self._clock = count(1)
        self._sizes: dict[int, int] = {}
        self._unflushed: dict[int, list[Write]] = {lun: [] for lun in self.configs}

    async def start(self) -> None:
        """Copy the data that the volumes have at one instant, and begin. Raises VolumeError or OSError."""
        async with AsyncExitStack() as locks:
            for cache in self._caches.values():
                await locks.enter_async_context(cache.lock)
            for unit, cache in self._caches.items():
                await self._copy_data(unit.lun, cache)

            self._add_stage()
            for unit, cache in self._caches.items():
                cache.backing = _RecordingFilter(cache, self, unit)

    async def _copy_data(self, lun: int, cache: WriteCache) -> None:
        end = 0
        while end < cache.size_bytes:
            for extent in await cache.block_status(end, cache.size_bytes - end):
                end = extent.offset_bytes + extent.length_bytes
                for offset in range(extent.offset_bytes, end, PIECE_BYTES) if extent.is_mapped else ():
                    data = bytes(await cache.read(offset, min(PIECE_BYTES, end - offset)))
                    if data != bytes(len(data)):
                        start = lun * LUN_SPAN + offset
                        self.record.events.append(Write("", start, start + len(data), self.record.add_data(data)))

    async def stop(self, volumes: Sequence[ServedVolume]) -> None:
        """End the recording. ``volumes`` are those that the array has now."""
        if _identify(volumes) != self._identities:
            self.problem = UserError(
                "a volume was added, removed or restored during the recording", fix="do that before record_writes()"
            )

        for cache in self._caches.values():
            async with cache.lock:
                assert isinstance(cache.backing, _RecordingFilter)
                cache.backing = cache.backing.backing
        self._add_stage()

    def mark(self, value: object) -> None:
        self.record.marks.append(value)
        self._add_stage()

    def _add_stage(self) -> None:
        self._sizes = {unit.lun: cache.size_bytes for unit, cache in self._caches.items()}
        self.record.events.append(Stage(next(self._clock), len(self.record.marks), tuple(self._sizes.items())))

    # Commands

    async def run(
        self, context: CommandContext, start: Callable[[], Awaitable[TaskOutcome] | TaskOutcome]
    ) -> TaskOutcome:
        """Call ``start`` for a command that the task attributes allow to start, and return its outcome.

        The task starts one iteration of the event loop later, so commands that were received together overlap, as they
        would in a disk.
        """
        command = _Command(context, next(self._clock))

        async def execute() -> TaskOutcome:
            _running.set(command)
            try:
                result = TaskOutcome(ScsiStatus.BUSY) if context.task.is_aborted else start()  # BUSY is never sent
                return result if isinstance(result, TaskOutcome) else await result
            finally:
                self._end(command, context.lu.lun)

        return await asyncio.create_task(execute())

    def _end(self, command: _Command, lun: int) -> None:
        """Complete the writes of ``command``, and make those durable that its status vouches for."""
        now = next(self._clock)
        command.has_ended = True
        is_answered = command.context is None or not command.context.task.is_aborted

        for write, fua in command.writes.items():
            write.completion = now
            if is_answered and (fua or command.has_flushed):
                write.durable_at = now
            else:
                self._unflushed[write.start // LUN_SPAN].append(write)

        if is_answered and command.has_flushed:
            for start, end in _list_flushed_ranges(command.context, lun):
                unflushed: list[Write] = []
                for write in self._unflushed[lun]:
                    if max(start, write.start) < min(end, write.end) and write.completion < command.arrival:
                        unflushed += self._split(write, start, end)
                        write.durable_at = now
                    else:
                        unflushed.append(write)
                self._unflushed[lun] = unflushed

    def _split(self, write: Write, start: int, end: int) -> list[Write]:
        """Reduce ``write`` to the physical blocks that overlap a range, and return its other parts as new writes."""
        step = write.tear_bytes
        if not step or start <= write.start < write.end <= end:
            return []

        def copy_part(low: int, high: int) -> list[Write]:
            position = None if write.position is None else write.position + low - write.start
            return [replace(write, start=low, end=high, position=position)] if low < high else []

        start, end = max(start - start % step, write.start), min(end + -end % step, write.end)
        before, after = copy_part(write.start, start), copy_part(end, write.end)
        if write.position is not None:
            write.position += start - write.start
        write.start, write.end = start, end

        index = self.record.events.index(write)
        self.record.events[index : index + 1] = [*before, write, *after]
        return before + after

    def _find_command(self) -> _Command:
        """Return the running command. SANITIZE and FORMAT UNIT can continue in the context of one that has ended."""
        command = _running.get()
        return _Command(None, next(self._clock)) if command is None or command.has_ended else command

    # The calls of the filters

    def add_flush(self, unit: LogicalUnit) -> None:
        command = self._find_command()
        command.has_flushed = True
        if command.context is None:
            self._end(command, unit.lun)

    def add_write(self, unit: LogicalUnit, span: range, data: Buffer | None, *, fua: bool, is_atomic: bool) -> None:
        """Record that the bytes ``span`` of ``unit`` now have ``data``, or are unmapped if that is None."""
        try:
            position = None if data is None else self.record.add_data(bytes(data))
        except OSError as error:  # the workload must not notice
            self.problem = explain_file_error(error)
            return
        if span.stop > self._sizes[unit.lun]:
            self._add_stage()

        command = self._find_command()
        context = command.context
        if is_atomic and context is not None:  # a disk may cache it like any other write
            fua = bool(context.cdb[1] & FUA) or unit.volume is not unit.base_volume

        # A long command changes its range in several calls.
        start = unit.lun * LUN_SPAN + span.start
        last = self.record.events[-1]
        is_adjacent = isinstance(last, Write) and last.end == start and command.writes.get(last) == fua
        if isinstance(last, Write) and is_adjacent and (last.position is None) == (position is None):
            last.end += len(span)
            return

        name = "direct write" if context is None else requests.identify_command(context.cdb).name
        tear_bytes = 0 if is_atomic else unit.physical_block_length
        write = Write(name + " with FUA" * fua, start, start + len(span), position, tear_bytes, command.arrival)
        self.record.events.append(write)
        command.writes[write] = fua
        if context is None:
            self._end(command, unit.lun)


def _identify(volumes: Sequence[ServedVolume]) -> dict[int, object]:
    return {each.unit.lun: (each.unit.base_volume, each.unit.identity) for each in volumes}


def explain_file_error(error: OSError) -> UserError:
    return UserError(
        f"cannot store the data of the crash states: {error.strerror}",
        fix=f"set TMPDIR, by default {_LARGE_FILES}, to a directory with room for three copies of the volumes' data",
    )


def _list_flushed_ranges(context: CommandContext | None, lun: int) -> list[tuple[int, int]]:
    """Return the addresses that a command which has flushed the volume guarantees to be on the medium."""
    base = lun * LUN_SPAN
    if context is None:
        return [(base, base + LUN_SPAN)]

    request = describe_command(context.task)
    ranges = list(request.ranges) or [(0, context.lu.block_count)]
    if request.type in requests.FLUSHES:
        flags, lba, blocks = decode_block_cdb(context.cdb)
        ranges = [] if flags & _IMMED else [(lba, blocks or context.lu.block_count - lba)]

    length = context.lu.block_length
    return [(base + lba * length, base + (lba + blocks) * length) for lba, blocks in ranges]


class _RecordingFilter(VolumeFilter):
    """The new backing volume of ``cache``, whose lock keeps the record in the order in which changes take effect."""

    def __init__(self, cache: WriteCache, recorder: WriteRecorder, unit: LogicalUnit) -> None:
        super().__init__(cache.backing)
        self._recorder = recorder
        self._unit = unit

    @override
    async def read(self, offset_bytes: int, length_bytes: int) -> Buffer:
        return await self.backing.read(offset_bytes, length_bytes)

    @override
    async def block_status(
        self, offset_bytes: int, length_bytes: int, limit: int = MAX_STATUS_EXTENTS
    ) -> Sequence[Extent]:
        return await self.backing.block_status(offset_bytes, length_bytes, limit)

    @override
    async def write(self, offset_bytes: int, data: Buffer, *, fua: bool = False) -> None:
        await self.backing.write(offset_bytes, data, fua=fua)
        span = range(offset_bytes, offset_bytes + len(data))
        self._recorder.add_write(self._unit, span, data, fua=fua, is_atomic=False)

    @override
    async def write_atomic(self, offset_bytes: int, data: Buffer) -> None:
        await self.backing.write_atomic(offset_bytes, data)
        span = range(offset_bytes, offset_bytes + len(data))
        self._recorder.add_write(self._unit, span, data, fua=True, is_atomic=True)

    @override
    async def unmap(self, offset_bytes: int, length_bytes: int) -> None:
        await self.backing.unmap(offset_bytes, length_bytes)
        span = range(offset_bytes, offset_bytes + length_bytes)
        self._recorder.add_write(self._unit, span, None, fua=False, is_atomic=False)

    @override
    async def flush(self) -> None:
        await self.backing.flush()
        self._recorder.add_flush(self._unit)

    @override
    async def replace_key(self) -> None:
        await self.backing.replace_key()
        self._recorder.problem = UserError(
            f"LUN {self._unit.lun}: a cryptographic erase cannot be recorded", fix="send it before record_writes()"
        )
