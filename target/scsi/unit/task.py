"""The interface types between transport and device server: a SCSI command and its outcome (SAM-5 5.1)."""

from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from math import inf
from typing import Any, Final, Protocol

from storage_model.nexus import ITNexus
from storage_model.standards.scsi_cdb import OperationCode
from storage_model.standards.scsi_task import ScsiStatus, TaskAttribute
from storage_model.volume import Buffer, FileRange
from target.runtime.completion import Completion
from target.runtime.io_counters import OperationCounters

OUTCOME_UNKNOWN: Final = ScsiStatus.TASK_ABORTED
"""The status of a command that may have taken effect. SCSI has no such status, so a transport drops the connection."""
PEER_NEXUS = ITNexus("iqn.2026-11.org.pairvol:other-array", bytes(6), 0)
"""The dummy I_T nexus under which forwarded commands run. The peer has checked the real sender's rights."""
type Timing = tuple[OperationCounters, int, float]
"""Commands in flight: the counters that get them when they end, their bytes, and their start in monotonic seconds."""


@dataclass(slots=True)
class ScsiTask:
    """One SCSI command as the transport delivers it, with the CDB and the complete Data-Out buffer.

    ``tag`` is the Initiator Task Tag, which is unique within the nexus while the task exists. ``data_in_length`` is the
    number of bytes that the initiator accepts: the Expected Data Transfer Length of a read, otherwise 0.
    """

    nexus: ITNexus
    lun: int
    tag: int
    cdb: bytes
    data_out: Buffer = b""
    data_in_length: int = 0
    attribute: TaskAttribute = TaskAttribute.SIMPLE
    is_aborted: bool = field(default=False, init=False)
    abort_callbacks: tuple[Callable[[], None], ...] = field(default=(), init=False)
    """See :meth:`calling_on_abort`."""
    abort_outcome: TaskOutcome | None = field(default=None, init=False)
    """The status that the initiator gets although the task is aborted, because it did not ask for the abort."""
    peer_heartbeat: int | None = field(default=None, init=False)
    """The number of the latest heartbeat from the peer array when this command's host last proved to use this path.

    Set only for commands that wait or are forwarded. The peer derives the age of a forwarded command from this number.
    """
    faults: tuple[str, ...] | None = field(default=None, init=False)
    """The injected faults that hit this command. None until it has been matched, which happens at most once."""
    first_sampled_at: float = field(default=inf, init=False)
    """The monotonic time at which the health monitor first found this write in flight."""
    timing: Timing | None = field(default=None, init=False)
    """Set while a host's read, write or flush is in flight. A retry keeps the original start."""
    can_zero_copy: bool = field(default=False, init=False)
    """True if Data-In may be sent directly from a file (zero-copy).

    The file is read only at transmission, so the data may include later writes. The transport sets this only if it
    supports zero-copy and the initiator does not rely on task attributes to order its commands.
    """

    @contextmanager
    def calling_on_abort(self, callback: Callable[[], None]) -> Iterator[None]:
        """Call ``callback`` if the task is aborted during the block, so that a command can interrupt a long wait."""
        self.abort_callbacks += (callback,)
        try:
            yield
        finally:
            self.abort_callbacks = tuple(each for each in self.abort_callbacks if each is not callback)

    def find_abort_outcome(self, outcome: TaskOutcome) -> TaskOutcome | None:
        """Return the outcome for the initiator of this aborted task, whose handler has returned ``outcome``, or None.

        An initiator repeats a command after TASK ABORTED. It must not repeat a COMPARE AND WRITE that has written,
        because the miscompare would tell it that another host holds the lock that it has just taken.
        """
        if self.abort_outcome is None:
            return None
        has_swapped = self.cdb[0] == OperationCode.COMPARE_AND_WRITE and outcome.status is ScsiStatus.GOOD
        return outcome if has_swapped or outcome.is_unknown else self.abort_outcome


class CopyManagerTask(ScsiTask):
    """A READ or WRITE that the copy manager issues on behalf of ``nexus``. It does not consume unit attentions."""

    __slots__ = ()


@dataclass(slots=True)
class TaskOutcome:
    """The result of a task. The transport truncates ``data_in`` to the expected length and reports the residual.

    ``transfer_length_bytes`` is the transfer size that the CDB implies: Data-In before truncation, or the requested
    Data-Out. The transport uses it to distinguish residual overflow from underflow.
    """

    status: ScsiStatus = ScsiStatus.GOOD
    data_in: Buffer = b""
    sense: bytes = b""
    transfer_length_bytes: int = 0
    file_range: FileRange | None = None
    """Replaces ``data_in`` if the task has ``can_zero_copy``. Must be sent or read before any other work runs."""

    @property
    def is_unknown(self) -> bool:
        """True if the status means ``OUTCOME_UNKNOWN``, and not TASK ABORTED, which has the same value."""
        return self.status is OUTCOME_UNKNOWN and self is not ABORTED_OUTCOME and type(self) is not InjectedOutcome


ABORTED_OUTCOME: Final = TaskOutcome(ScsiStatus.TASK_ABORTED)
"""The outcome of a command that another I_T nexus has aborted (SAM-5 5.6)."""


@dataclass(slots=True)
class InjectedOutcome(TaskOutcome):
    """An outcome that a fault has produced. Its status is sent even if it equals ``OUTCOME_UNKNOWN``."""

    bad_digest: str = ""
    """The kind of digest that the transport must falsify, "header" or "data". Empty for neither."""


class TaskBatch(Protocol):
    """Commands that start and complete together. Per-command ``ScsiTask`` objects are created only on demand."""

    command_count: int

    @property
    def tasks(self) -> Sequence[ScsiTask]:
        """The individual tasks. The first access splits the batch permanently."""
        ...

    def complete_all(self, data_in: Sequence[Buffer] | None) -> None:
        """Complete a batch that was not split with GOOD status. For reads, ``data_in`` has the data of each command."""
        ...

    def retry_individually(self) -> None:
        """Resubmit each command immediately on the general path, because the batch as a whole failed."""
        ...

    def complete_each(self, outcomes: Sequence[TaskOutcome | Exception | None]) -> None:
        """Complete each of :attr:`tasks` with its own outcome. An outcome of None means GOOD without Data-In."""
        ...


type TaskResult = TaskOutcome | Completion[TaskOutcome] | Coroutine[Any, Any, TaskOutcome]
"""The outcome of a command that completed synchronously, or an awaitable for the outcome."""


class StartWrites(Protocol):
    """``Volume.submit_writes``, bound to its writes."""

    def __call__(self, done: Callable[[Exception | None], None], /) -> bool: ...
