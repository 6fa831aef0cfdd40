"""Group commit: writes that queue up behind a slow commit share the next one, and so share its fsync. [IO]"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Generic, TypeVar

Statement = TypeVar("Statement")

_MAX_WRITES = 64
"""The limit for one commit, so that it fits into the space that is reserved for the write-ahead log."""


@dataclass(slots=True)
class _Write(Generic[Statement]):
    statements: Sequence[Statement]
    is_done: bool = False
    error: Exception | None = None


class GroupCommit(Generic[Statement]):
    """Merges queued writes, in order. ``commit`` executes statements in one durable transaction, and blocks."""

    def __init__(self, commit: Callable[[Sequence[Statement]], None]) -> None:
        self._commit = commit
        self._queue: deque[_Write[Statement]] = deque()  # one entry per job that the worker thread has yet to run

    def enqueue(self, statements: Sequence[Statement]) -> Callable[[], None]:
        """Queue a write, and return the job that completes it. One thread must run all the jobs, in order.

        The job blocks until the write is durable. If a commit fails, the jobs of all its writes raise the error.
        """
        write = _Write(statements)
        self._queue.append(write)
        return partial(self._complete, write)

    def _complete(self, write: _Write[Statement]) -> None:
        while not write.is_done:
            writes = [self._queue.popleft() for _ in range(min(len(self._queue), _MAX_WRITES))]
            error = None
            try:
                self._commit([statement for each in writes for statement in each.statements])
            except Exception as raised:
                error = raised
            for each in writes:
                each.is_done, each.error = True, error
        if write.error is not None:
            raise write.error
