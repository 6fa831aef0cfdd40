"""Batches of reads that miss the page cache, without a thread handoff for each read. [IO]

A worker thread needs the interpreter lock before and after each system call, and a busy event loop can keep it waiting
for milliseconds, although an SSD takes only tens of microseconds. So the kernel's readahead fetches all extents of a
batch in parallel, and the event loop copies them out of the page cache. A thread waits for one extent at a time, only
to signal that the disk has made progress.

Recent kernels start the readahead when a read with RWF_NOWAIT fails. Linux 5.9 to 6.12 need POSIX_FADV_WILLNEED.
"""

import asyncio
import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, cast

from storage_model.volume import Buffer, MediumFailure, NotStarted
from target.runtime.loop_handoff import Handoff
from target.runtime.worker_threads import WorkerThreads

BATCH_TIMEOUT_SECONDS: Final = 0.01
"""How long the reads of a batch wait for each other, about one seek. Then each is retried individually."""


class _Batch:
    """The reads of one ``submit`` call."""

    __slots__ = ("done", "extents", "has_timed_out", "missing", "results", "timer")

    def __init__(
        self, extents: Sequence[tuple[int, int]], done: Callable[[Sequence[Buffer] | Exception], None]
    ) -> None:
        self.extents = extents
        self.done = done
        self.results: list[Buffer | None] = [None] * len(extents)
        self.missing = list(range(len(extents)))  # indexes of the extents without a result
        self.timer: asyncio.TimerHandle | None = None
        self.has_timed_out = False


class UncachedReads:
    """``Volume.submit_reads`` for one file.

    ``read_now`` reads from the page cache or returns None. ``read_blocking`` runs in one of the ``workers``, and raises
    MediumFailure. A batch of several reads fails with NotStarted after ``BATCH_TIMEOUT_SECONDS``, so that one slow read
    does not delay the others.
    """

    def __init__(
        self,
        descriptor: int,
        handoff: Handoff,
        workers: WorkerThreads,
        read_now: Callable[[int, int], Buffer | None],
        read_blocking: Callable[[int, int], Buffer],
    ) -> None:
        self._descriptor = descriptor
        self._handoff = handoff
        self._workers = workers
        self._read_now = read_now
        self._read_blocking = read_blocking
        self._loop = asyncio.get_running_loop()
        self._timed_out_count = 0  # batches that have timed out, but still occupy a thread or its queue

    def submit(self, extents: Sequence[tuple[int, int]], done: Callable[[Sequence[Buffer] | Exception], None]) -> bool:
        """Start a batch. Return False while the disk is too slow for batches."""
        if self._timed_out_count:
            return False
        self._loop.call_soon(self._start, _Batch(extents, done))
        return True

    def _start(self, batch: _Batch) -> None:
        if not self._collect(batch):
            return
        if len(batch.extents) > 1:
            batch.timer = self._loop.call_later(BATCH_TIMEOUT_SECONDS, self._time_out, batch)
        if len(batch.missing) > 1:
            missing = [batch.extents[index] for index in batch.missing]
            self._handoff.run_watched(partial(self._start_readahead, missing))
        self._wait(batch)

    def _collect(self, batch: _Batch) -> bool:
        """Copy the extents that are cached by now. Return True if some are missing, else complete the batch."""
        extents = batch.extents
        results = batch.results
        read_now = self._read_now
        for index in batch.missing:
            results[index] = read_now(*extents[index])
        batch.missing = [index for index in batch.missing if results[index] is None]
        if batch.has_timed_out:  # a read has blocked, and another thread has run the event loop meanwhile
            self._timed_out_count -= 1
            return False
        if batch.missing:
            return True
        _complete(batch, cast(list[Buffer], results))
        return False

    def _start_readahead(self, extents: Sequence[tuple[int, int]]) -> None:
        """Have the kernel read the extents in the background, except for the first run of adjacent ones.

        That run is left to an ordinary read, because only those make the kernel detect a sequential stream. The call
        can block on file system metadata or a full device queue.
        """
        run_end = extents[0][0]
        with suppress(OSError):  # the read reports any error
            for offset, length in extents:
                if offset == run_end:
                    run_end += length
                else:
                    os.posix_fadvise(self._descriptor, offset, length, os.POSIX_FADV_WILLNEED)

    def _wait(self, batch: _Batch) -> None:
        """Read the first missing extent in a thread."""
        index = batch.missing.pop(0)
        batch.missing.reverse()  # a disk that works in order has completed all extents once it has the last one
        try:
            reading = self._workers.run(partial(self._read_blocking, *batch.extents[index]))
        except OSError:
            reading = self._loop.create_future()
            reading.set_exception(MediumFailure("the volume is closed"))
        reading.add_done_callback(partial(self._on_read, batch, index))

    def _on_read(self, batch: _Batch, index: int, reading: asyncio.Future[Buffer]) -> None:
        error = reading.exception()
        if batch.has_timed_out:
            self._timed_out_count -= 1
        elif error is not None:
            _complete(batch, cast(Exception, error))
        else:
            batch.results[index] = reading.result()
            if self._collect(batch):
                self._wait(batch)

    def _time_out(self, batch: _Batch) -> None:
        batch.has_timed_out = True
        self._timed_out_count += 1
        batch.done(NotStarted("the disk is too slow for a batch of reads"))


def _complete(batch: _Batch, result: Sequence[Buffer] | Exception) -> None:
    if batch.timer is not None:
        batch.timer.cancel()
    batch.done(result)
