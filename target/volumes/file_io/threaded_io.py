"""The I/O of a file that runs in worker threads, and the record of what it may have changed. [IO]"""

from asyncio import get_running_loop
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from time import monotonic

from storage_model.volume import MediumFailure, VolumeError
from target.runtime.loop_handoff import current_handoff
from target.runtime.worker_threads import WorkerThreads
from target.volumes.durability.lost_writes import LostWrites
from target.volumes.file_io.blocking_io import to_volume_error
from target.volumes.file_io.dead_handles import FileHandle, read_death
from target.volumes.opening.open_file import OpenFile


class ThreadedIo:
    """The blocking work on ``file``, by default in one of the ``workers``. The coroutines raise VolumeError.

    A thread outlasts an aborted command, so the thread itself records the end of a write.
    """

    def __init__(
        self,
        file: OpenFile,
        workers: WorkerThreads,
        handle: FileHandle,
        losses: LostWrites,
    ) -> None:
        self._file = file
        self._workers = workers
        self._handle = handle
        self._losses = losses
        self.changing_since: dict[Callable[[], None], float] = {}  # by write: when it was queued or started
        self.durable_writes: set[Callable[[], None]] = set()  # queued or running

    def has_write_older_than(self, seconds: float) -> bool:
        """Return True if a write that is not durable has been queued, or running, for longer."""
        writes = self.changing_since.copy()
        return bool(writes) and monotonic() - min(writes.values()) > seconds

    async def modify(self, offset_bytes: int, length_bytes: int, work: Callable[[], None]) -> None:
        """Run a write or unmap in a worker thread, and track its range as unflushed."""
        self._handle.raise_if_dead()  # a write that never begins is not lost
        unflushed = self._losses.unflushed
        ranges = [(offset_bytes, length_bytes)]
        change = unflushed.record_writes(ranges)
        losses = unflushed.loss_count
        self.changing_since[work] = monotonic()  # other volumes may occupy all threads of the disk

        try:
            await self.run(partial(self._run_change, offset_bytes, length_bytes, work), writes=True)
        except BaseException as error:
            unflushed.abandon(ranges)
            if isinstance(error, VolumeError):
                self.changing_since.pop(work, None)  # it may not have reached a thread
            raise
        unflushed.end_writes(ranges, change, losses)

    async def modify_durably(
        self, offset_bytes: int, length_bytes: int, work: Callable[[], None], threads: WorkerThreads | None = None
    ) -> None:
        """Run a durable write, such as one with FUA, in a worker thread.

        It fails after a concurrent writeback error and, like a flush, while any range of the volume is lost.
        """

        def run_and_end() -> None:
            try:
                work()
            except OSError, VolumeError:
                with suppress(RuntimeError):  # the loop is closed
                    loop.call_soon_threadsafe(self._losses.collect_errors)  # the command may have been aborted
                raise
            finally:
                self._file.changed_at = monotonic()
                if self._file.on_changed is not None:
                    self._file.note_change(offset_bytes, length_bytes)
                self.durable_writes.discard(work)  # here, because the thread outlasts an aborted command

        self._handle.raise_if_dead()
        loop = get_running_loop()
        unflushed = self._losses.unflushed
        self.durable_writes.add(work)

        with unflushed.unacknowledged([(offset_bytes, length_bytes)]):
            try:
                await self.run_sync(run_and_end, threads)
            except VolumeError:
                self.durable_writes.discard(work)  # it may not have reached a thread
                raise

        unflushed.record_durable_write(offset_bytes, length_bytes)
        self._losses.raise_if_any()

    async def run_sync(
        self, work: Callable[[], None], threads: WorkerThreads | None, *, can_block: bool = False
    ) -> None:
        """Run a flush or a durable write, and record the writeback errors that it has found.

        The stale pages of such an error are evicted before the command ends. They would outlive a killed process, whose
        successor knows only the lost ranges.
        """
        losses = self._losses
        loss_count = losses.unflushed.loss_count
        try:
            await self.run(work, writes=True, threads=threads, can_block=can_block)
        except VolumeError:
            await self._evict_stale_pages()
            raise

        losses.collect_errors()
        if loss_count != losses.unflushed.loss_count:
            await self._evict_stale_pages()

    async def _evict_stale_pages(self) -> None:
        if self._losses.stale_pages.ranges and not self._handle.death:
            with suppress(OSError):  # the volume is closed, or no thread can be started
                await self._workers.run(self._losses.evict_and_drain)
        self._losses.collect_errors()

    async def run[T](
        self, work: Callable[[], T], *, writes: bool, threads: WorkerThreads | None = None, can_block: bool = False
    ) -> T:
        """Return the result of ``work``, after evicting any stale pages. After an error, test the handle.

        With ``can_block``, the work runs in the caller's callback, if the event loop has the handoff.
        """
        if self._file.descriptor < 0:
            raise MediumFailure(f"{self._file.path} is closed")
        if self._handle.death:  # saves a Python call for each request
            self._handle.raise_if_dead()
        if self._losses.stale_pages.ranges:
            work = partial(self._losses.stale_pages.evict_and_run, work)

        try:
            if can_block and (handoff := current_handoff()) is not None:
                return handoff.run_in_idle_time(work)
            return await (self._workers if threads is None else threads).run(work)
        except (OSError, VolumeError) as error:
            # A write may be partly applied, and callers test a failed disk with a flush.
            self._losses.unflushed.require_flush()
            self._losses.collect_errors()  # before the wait below, so that it fails no write that starts later
            self._handle.note_death(read_death(error))
            await self._handle.check()
            if isinstance(error, VolumeError):
                raise
            raise to_volume_error(error, self._file.path, writes=writes) from error

    def _run_change(self, offset_bytes: int, length_bytes: int, work: Callable[[], None]) -> None:
        """Run the write or unmap ``work``, and record its start time, from which a hang is detected."""
        self.changing_since[work] = monotonic()
        try:
            work()
        finally:
            self._file.changed_at = monotonic()
            if self._file.on_changed is not None:
                self._file.note_change(offset_bytes, length_bytes)
            del self.changing_since[work]
