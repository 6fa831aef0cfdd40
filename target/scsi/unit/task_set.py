"""The task set of one logical unit, and what task management does to it (SAM-5 7 and 8)."""

from collections.abc import Callable, Iterable, Sequence
from typing import Final

from storage_model.nexus import ITNexus
from storage_model.standards.scsi_task import TaskAttribute
from target.scsi.unit.task import ScsiTask, TaskBatch

MAX_TASKS = 2048
"""Commands in one task set; the next is answered TASK SET FULL. Well above what the CmdSN windows let in."""

# Each access to a member of an enumeration runs a function of Python 3.11.
_ORDERED: Final = TaskAttribute.ORDERED
_SIMPLE: Final = TaskAttribute.SIMPLE


class TaskSet:
    """Commands that have entered the device server and not ended yet.

    Aborting marks a task; it ends when its handler returns, since a write that a thread has begun cannot be called
    back. Whoever must know that nothing is written late waits with :meth:`call_when_ended`.
    """

    __slots__ = ("_batched_count", "_batches", "_limit", "_tasks", "_watchers", "dormant", "ordered", "stalled")

    def __init__(self) -> None:
        self._tasks: dict[int, ScsiTask] = {}  # by id(): a task is itself, and tags are unique per nexus only
        self._batches: dict[TaskBatch, None] = {}  # whose tasks nobody has asked for
        self._batched_count = 0  # so many tasks
        self._watchers: list[tuple[set[int], Callable[[], None]]] = []
        self._limit = MAX_TASKS
        self.ordered: list[ScsiTask] = []
        """ORDERED tasks that have not ended: while there is one, later tasks wait (SAM-5 8.7)."""
        self.dormant: list[ScsiTask] = []
        self.stalled: dict[int, ScsiTask] = {}
        """Those that would end at once and need not enter, if no disk held them up."""

    def __len__(self) -> int:
        return len(self._tasks) + self._batched_count

    @property
    def is_full(self) -> bool:
        return len(self._tasks) + self._batched_count >= self._limit

    def close(self) -> None:
        """Answer every new command with TASK SET FULL, which initiators retry, until :meth:`open`."""
        self._limit = 0

    def open(self) -> None:
        """Let commands in again."""
        self._limit = MAX_TASKS

    def add(self, task: ScsiTask) -> None:
        """Only when the set is not full."""
        if task.attribute is not _SIMPLE:
            self._split_batches()  # those in there are older
        self._tasks[id(task)] = task
        if self.stalled:
            self.stalled.pop(id(task), None)  # it does not end at once after all
        if task.attribute is _ORDERED:
            self.ordered.append(task)

    def remove(self, task: ScsiTask) -> None:
        key = id(task)
        del self._tasks[key]
        if task.attribute is _ORDERED:
            self.ordered = [other for other in self.ordered if other is not task]
        if self._watchers:
            self._notify(key)

    def add_batch(self, run: TaskBatch) -> None:
        """Simple tasks, like :meth:`enter` for each of them."""
        if run.is_split:  # a disk has held them up
            for task in run.tasks:
                self.add(task)
        else:
            self._batches[run] = None
            self._batched_count += len(run)

    def remove_batch(self, run: TaskBatch) -> bool:
        """False: its tasks are here, each by itself, and leave so."""
        if run not in self._batches:
            return False
        del self._batches[run]
        self._batched_count -= len(run)
        return True

    def split_batch(self, run: TaskBatch) -> Sequence[ScsiTask]:
        """Each by itself, from now on."""
        if run in self._batches:
            self._split_batches()
        return run.tasks

    def _split_batches(self) -> None:
        """Somebody asks for tasks."""
        runs, self._batches, self._batched_count = self._batches, {}, 0
        for run in runs:
            for task in run.tasks:
                self.add(task)

    def add_stalled(self, tasks: Iterable[ScsiTask]) -> list[ScsiTask]:
        """A disk holds them up. Until :meth:`let_go` those that are answered are here as if they had entered.

        All others had.
        """
        held = [task for task in tasks if id(task) not in self._tasks]
        for task in held:
            self.add(task)
            self.stalled[id(task)] = task
        return held

    def mark_for_retry(self, tasks: Iterable[ScsiTask]) -> None:
        """They are here, and stay until they end: once each has been handed over by itself."""
        self.stalled.update({id(task): task for task in tasks})

    def remove_stalled(self, task: ScsiTask) -> None:
        """The disk has answered."""
        if self.stalled.pop(id(task), None) is not None:
            self.remove(task)

    def find_blockers(self, task: ScsiTask) -> list[ScsiTask]:
        """Older tasks that must end before ``task`` starts (SAM-5 8.7.2, 8.7.3).

        An ORDERED task waits for all older ones; a SIMPLE one for the older ORDERED ones; HEAD OF QUEUE for none.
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
        return any(other is task for other in self.dormant)

    def find_by_nexus(self, nexus: ITNexus) -> list[ScsiTask]:
        return [task for task in self.all() if task.nexus == nexus]

    def all(self) -> list[ScsiTask]:
        self._split_batches()
        return list(self._tasks.values())

    def call_when_ended(self, tasks: list[ScsiTask], notify: Callable[[], None]) -> None:
        """Call ``notify`` once, when every one of ``tasks`` has left; at once if none is here."""
        waiting = {id(task) for task in tasks if self._tasks.get(id(task)) is task}
        if waiting:
            self._watchers.append((waiting, notify))
        else:
            notify()

    def _notify(self, key: int) -> None:
        watchers, self._watchers = self._watchers, []
        for waiting, notify in watchers:
            waiting.discard(key)
            if waiting:
                self._watchers.append((waiting, notify))
            else:
                notify()


def abort(tasks: list[ScsiTask]) -> set[ITNexus]:
    """Mark tasks aborted: they write nothing more and are not answered. Returns the nexuses they belong to."""
    for task in tasks:
        task.is_aborted = True
        if task.on_abort is not None:
            task.on_abort()
    return {task.nexus for task in tasks}
