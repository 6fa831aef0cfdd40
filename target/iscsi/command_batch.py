"""A batch of fast-path commands that completes asynchronously, tracked without per-command objects. [C]"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from operator import itemgetter
from struct import Struct
from typing import Final, Protocol

from storage_model.standards.iscsi_bhs import WRITE
from storage_model.volume import Buffer, Writes
from target.iscsi.outstanding_commands import OutstandingCommand, OutstandingCommands
from target.scsi.unit.task import ScsiTask, TaskOutcome

_unpack_tags: Final = Struct(">16xI28x").iter_unpack
_FIRST: Final = itemgetter(0)


class BatchConnection(Protocol):
    """The connection on which a batch was received; see ``Connection``."""

    @property
    def can_respond(self) -> bool: ...


@dataclass(frozen=True, slots=True)
class BatchCallbacks:
    """The transport's handlers for the end of a batch."""

    on_batch_done: Callable[[], None]
    """Called when the responses of a whole batch have been queued."""
    on_command_done: Callable[[OutstandingCommand, TaskOutcome | Exception], None]
    """Called for each command of a batch that was split."""
    on_retry: Callable[[Sequence[OutstandingCommand]], None]
    """Receives commands that must be executed again individually."""


class CommandBatch:
    """A ``TaskBatch`` of commands of one kind. It is split into individual commands only if :attr:`tasks` is accessed.

    ``headers`` holds the concatenated BHSs, and ``writes`` the offsets and data in that order. ``data_in_bytes`` is the
    total length of the reads. The commands count as outstanding from now on.
    """

    __slots__ = (
        "_callbacks",
        "_commands",
        "_connection",
        "_data_in_bytes",
        "_headers",
        "_outstanding",
        "_tags",
        "_writes",
    )

    def __init__(
        self,
        connection: BatchConnection,
        outstanding: OutstandingCommands,
        callbacks: BatchCallbacks,
        headers: bytes,
        writes: Writes = (),
        data_in_bytes: int = 0,
    ) -> None:
        self._connection = connection
        self._outstanding = outstanding
        self._callbacks = callbacks
        self._headers = headers
        self._writes = writes
        self._data_in_bytes = data_in_bytes
        self._tags = list(map(_FIRST, _unpack_tags(headers)))
        self._commands: list[OutstandingCommand] | None = None
        outstanding.add_batch(self._tags, data_in_bytes)

    def __len__(self) -> int:
        return len(self._tags)

    @property
    def is_split(self) -> bool:
        return self._commands is not None

    @property
    def tasks(self) -> Sequence[ScsiTask]:
        return [command.task for command in self._split()]

    def complete_all(self, data_in: Sequence[Buffer] | None) -> None:
        self._outstanding.end_batch(self._tags, self._data_in_bytes)
        if self._connection.can_respond:
            self._outstanding.send_batch_responses(self._tags, self._headers[8:16], data_in)
        self._callbacks.on_batch_done()

    def complete_each(self, outcomes: Sequence[TaskOutcome | Exception | None]) -> None:
        for command, outcome in zip(self._split(), outcomes, strict=True):
            length = command.expected_length if command.flags & WRITE else 0
            self._callbacks.on_command_done(command, outcome or TaskOutcome(transfer_length_bytes=length))

    def retry_individually(self) -> None:
        self._callbacks.on_retry(self._split_with_data())

    def requeue(self) -> None:
        """Queue the commands for the general path, because the device server has not accepted the batch."""
        self._outstanding.requeue(self._split_with_data())

    def _split(self) -> list[OutstandingCommand]:
        if self._commands is None:
            self._commands = self._outstanding.split_batch(self._tags, self._headers)
        return self._commands

    def _split_with_data(self) -> list[OutstandingCommand]:
        data, commands = memoryview(b"".join([data for _, data in self._writes])), self._split()
        for command in commands if data else ():
            command.task.data_out, data = data[: command.expected_length], data[command.expected_length :]
        return commands
