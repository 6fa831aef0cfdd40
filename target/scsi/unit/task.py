"""What crosses between the transport and the SCSI side: a command with its data, and its outcome (SAM-5 5.1)."""

from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol, TypeAlias

from storage_model.nexus import ITNexus
from storage_model.standards.scsi_task import ScsiStatus, TaskAttribute
from storage_model.volume import Buffer, FileRange
from target.runtime.completion import Completion


@dataclass(slots=True)
class ScsiTask:
    """One SCSI command as the transport delivers it: the CDB and all the Data-Out that the initiator sends.

    ``tag`` is the Initiator Task Tag, unique in its nexus while the task lives. ``data_in_length`` is how many bytes
    the initiator will accept (its Expected Data Transfer Length for a read, 0 when it expects none).
    """

    nexus: ITNexus
    lun: int
    tag: int
    cdb: bytes
    data_out: Buffer = b""
    data_in_length: int = 0
    attribute: TaskAttribute = TaskAttribute.SIMPLE
    is_aborted: bool = field(default=False, init=False)
    on_abort: Callable[[], None] | None = field(default=None, init=False)
    """Called when it is aborted, for a command that waits for something which may take long."""
    peer_heartbeat: int | None = field(default=None, init=False)
    """Of a command that has waited here: the newest one heard of the other array when it came. So that array knows how
    old it is, should it be forwarded."""
    can_zero_copy: bool = field(default=False, init=False)
    """The transport can send Data-In out of a file, and the initiator waits for it before it relies on any order."""


class CopyManagerTask(ScsiTask):
    """A command that the copy manager sends to a unit for ``nexus``: it hears no unit attention meant for the host."""

    __slots__ = ()


@dataclass(slots=True)
class TaskOutcome:
    """How a task ended. The transport cuts ``data_in`` to what the initiator accepts and reports the residual.

    ``transfer_length_bytes`` is what the CDB alone would have moved (Data-In bytes before truncation, or Data-Out bytes
    that the CDB asks for), so that the transport can tell residual overflow from underflow.
    """

    status: ScsiStatus = ScsiStatus.GOOD
    data_in: Buffer = b""
    sense: bytes = b""
    transfer_length_bytes: int = 0
    file_range: FileRange | None = None
    """Instead of ``data_in``, for a task that ``can_zero_copy``; to be sent or read before anything else is done."""


class TaskBatch(Protocol):
    """Writes that were begun together and end together. They are one thing until somebody asks for one of them."""

    def __len__(self) -> int: ...

    @property
    def is_split(self) -> bool:
        """True once :attr:`tasks` was asked for."""
        ...

    @property
    def tasks(self) -> Sequence[ScsiTask]:
        """Each by itself, and for good."""
        ...

    def complete_all(self) -> None:
        """All of them have ended, well, and none was asked for."""
        ...

    def retry_individually(self) -> None:
        """Some of them cannot be written: hand each over by itself, now."""
        ...

    def complete_each(self, outcomes: Sequence[TaskOutcome | Exception | None]) -> None:
        """So have :attr:`tasks`, each with an outcome of its own; None: it is written."""
        ...


TaskResult: TypeAlias = TaskOutcome | Completion[TaskOutcome] | Coroutine[Any, Any, TaskOutcome]
"""The outcome of a command, when nothing has to be waited for; else what brings it."""
