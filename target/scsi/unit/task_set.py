"""The task set of one logical unit: task ordering and aborts (SAM-5 7 and 8). [C]"""

from asyncio import Event
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager

from storage_model.nexus import ITNexus
from storage_model.standards.scsi_task import TaskAttribute
from target.scsi.unit.task import ABORTED_OUTCOME, ScsiTask, TaskBatch, Timing

MAX_TASKS = 2048
"""Maximum number of tasks per LU; further commands get TASK SET FULL. Far larger than a CmdSN window."""


class TaskSet:
    """The commands that have entered the device server and have not completed.

    An abort only flags a task. The task ends when its handler returns, because a write that a thread has started cannot
    be cancelled. Use :meth:`call_when_ended` to be sure that no late write follows.
    """

    __slots__ = (
        "_batched_count",
        "_batches",
        "_limit",
        "_tasks",
        "_watchers",
        "dormant",
        "holds",
        "ordered",
        "stalled",
    )

    def __init__(self) -> None:
        self._tasks: dict[int, ScsiTask] = {}  # keyed by id(), because tags are unique only per nexus
        self._batches: dict[TaskBatch, None] = {}  # batches that have not been split
        self._batched_count = 0  # number of tasks in those batches
        self._watchers: list[tuple[set[int], Callable[[], None]]] = []
        self.dormant: set[int] = set()
        """The id() of each task that waits for older tasks, for a hold or for an injected fault."""
        self.holds: list[Event] = []
        """One event for each planned pair change in progress. A new command of a host waits for the latest."""
        self._limit = MAX_TASKS
        self.ordered: list[ScsiTask] = []
        """The ORDERED tasks that have not completed. Later tasks wait for them (SAM-5 8.7)."""
        self.stalled: dict[int, ScsiTask] = {}
        """Tasks, by id(), that normally bypass the task set but were added because they stalled or await a retry."""

    def __len__(self) -> int:
        return len(self._tasks) + self._batched_count

    @property
    def is_full(self) -> bool:
        return len(self._tasks) + self._batched_count >= self._limit

    def close(self) -> None:
        """Reject new commands with TASK SET FULL, which initiators retry, until :meth:`open` is called."""
        self._limit = 0

    def open(self) -> None:
        """Accept new commands again after :meth:`close`."""
        self._limit = MAX_TASKS

    def add(self, task: ScsiTask) -> None:
        """Add a task. The caller has checked :attr:`is_full`."""
        if task.attribute is not TaskAttribute.SIMPLE:
            self._split_batches()  # batched tasks are older and must precede this one
        self._tasks[id(task)] = task
        if self.stalled:
            self.stalled.pop(id(task), None)  # it is an ordinary task from now on
        if task.attribute is TaskAttribute.ORDERED:
            self.ordered.append(task)

    def remove(self, task: ScsiTask) -> None:
        key = id(task)
        del self._tasks[key]
        if task.attribute is TaskAttribute.ORDERED:
            self.ordered = [other for other in self.ordered if other is not task]
        if self._watchers:
            self._notify(key)

    def add_batch(self, batch: TaskBatch) -> None:
        """Add a batch of SIMPLE tasks."""
        self._batches[batch] = None
        self._batched_count += batch.command_count

    def remove_batch(self, batch: TaskBatch) -> bool:
        """Remove a batch. Return False if it was split, in which case its tasks must be removed individually."""
        if batch not in self._batches:
            return False
        del self._batches[batch]
        self._batched_count -= batch.command_count
        return True

    def split_batch(self, batch: TaskBatch) -> Sequence[ScsiTask]:
        """Return the individual tasks of a batch, and track them individually from now on."""
        if batch in self._batches:
            self._split_batches()
        return batch.tasks

    def _split_batches(self) -> None:
        """Replace every batch in the set with its individual tasks."""
        batches = self._batches
        self._batches = {}
        self._batched_count = 0
        for batch in batches:
            for task in batch.tasks:
                self.add(task)

    def add_stalled(self, tasks: Iterable[ScsiTask]) -> list[ScsiTask]:
        """Add commands that are blocked in synchronous disk I/O, so that aborts and ORDERED tasks wait for them.

        Returns the tasks that were not in the set yet. Remove each of those with :meth:`remove_stalled`.
        """
        held = [task for task in tasks if id(task) not in self._tasks]
        for task in held:
            self.add(task)
            self.stalled[id(task)] = task
        return held

    def mark_for_retry(self, tasks: Iterable[ScsiTask]) -> None:
        """Flag tasks of the set that will be resubmitted individually. They stay in the set until they complete."""
        self.stalled.update({id(task): task for task in tasks})

    def remove_stalled(self, task: ScsiTask) -> None:
        """Remove a task if it was added by :meth:`add_stalled` or flagged by :meth:`mark_for_retry`."""
        if self.stalled.pop(id(task), None) is not None:
            self.remove(task)

    def list_timings(self) -> list[Timing]:
        """Return the timing of each read, write and flush of a host that is not in a batch."""
        return [task.timing for task in self._tasks.values() if task.timing is not None]

    def find_blockers(self, task: ScsiTask) -> list[ScsiTask]:
        """Return the older tasks that must complete before ``task`` may start (SAM-5 8.7.2, 8.7.3).

        An ORDERED task waits for all older tasks, a SIMPLE task for older ORDERED tasks, and HEAD OF QUEUE for none.
        """
        if task.attribute is TaskAttribute.HEAD_OF_QUEUE:
            return []
        older = []
        for other in self._tasks.values():
            if other is task:
                break
            if task.attribute is TaskAttribute.ORDERED or other.attribute is TaskAttribute.ORDERED:
                older.append(other)
        return older

    def find(self, nexus: ITNexus, tag: int) -> ScsiTask | None:
        self._split_batches()
        for task in self._tasks.values():
            if task.tag == tag and task.nexus == nexus:
                return task
        return None

    def is_dormant(self, task: ScsiTask) -> bool:
        return id(task) in self.dormant

    @contextmanager
    def keeping_dormant(self, task: ScsiTask) -> Iterator[None]:
        """Flag a task that waits in the block without accessing the LU, so that other commands need not wait for it."""
        self.dormant.add(id(task))
        try:
            yield
        finally:
            self.dormant.discard(id(task))

    def find_by_nexus(self, nexus: ITNexus) -> list[ScsiTask]:
        return [task for task in self.all() if task.nexus == nexus]

    def all(self) -> list[ScsiTask]:
        self._split_batches()
        return list(self._tasks.values())

    def call_when_ended(self, tasks: list[ScsiTask], notify: Callable[[], None]) -> None:
        """Call ``notify`` once, when all ``tasks`` have left the set; immediately if none is in the set."""
        waiting = {id(task) for task in tasks if self._tasks.get(id(task)) is task}
        if waiting:
            self._watchers.append((waiting, notify))
        else:
            notify()

    def _notify(self, key: int) -> None:
        watchers = self._watchers
        self._watchers = []
        for waiting, notify in watchers:
            waiting.discard(key)
            if waiting:
                self._watchers.append((waiting, notify))
            else:
                notify()


def abort(tasks: Iterable[ScsiTask], *, has_status: bool = False) -> None:
    """Flag tasks as aborted, so that they start no more writes.

    With ``has_status``, each gets TASK ABORTED when it has ended, so its retry cannot overtake it. A task that its own
    initiator aborts gets no status, whichever abort came first.
    """
    for task in tasks:
        if not has_status:
            task.abort_outcome = None
        elif not task.is_aborted:
            task.abort_outcome = ABORTED_OUTCOME
        task.is_aborted = True
        for callback in task.abort_callbacks:
            callback()
