"""A batch of fast-path writes that completes asynchronously, tracked without per-command objects. [C]"""

from collections.abc import Callable, Sequence
from struct import Struct
from typing import Final, Protocol, TypeAlias

from target.iscsi.outstanding_commands import Command
from target.scsi.unit.task import ScsiTask, TaskOutcome

_unpack_tags: Final = Struct(">16xI28x").iter_unpack

CommandCallback: TypeAlias = Callable[[Command, TaskOutcome | Exception], None]


class BatchOwner(Protocol):
    """The connection that tracks a batch's Initiator Task Tags and sends its responses; see ``Connection``."""

    def add_batch(self, tags: Sequence[int]) -> None: ...
    def split_batch(self, tags: Sequence[int], headers: bytes) -> list[Command]: ...
    def complete_batch(self, tags: Sequence[int], *, silently: bool) -> None: ...


class PendingWrites:
    """A ``TaskBatch`` of writes, which is split into individual commands only if :attr:`tasks` is accessed.

    ``headers`` holds the concatenated BHSs and ``data`` the concatenated write data. ``on_batch_done`` is called when
    an unsplit batch completes, and ``on_command_done`` for each command of a split batch. ``on_retry`` receives
    commands that must be executed again individually.
    """

    __slots__ = (
        "_commands",
        "_connection",
        "_data",
        "_headers",
        "_on_batch_done",
        "_on_command_done",
        "_on_retry",
        "_tags",
    )

    def __init__(
        self,
        connection: BatchOwner,
        headers: bytes,
        data: bytes,
        on_command_done: CommandCallback,
        on_batch_done: Callable[[], None],
        on_retry: Callable[[Sequence[Command]], None],
    ) -> None:
        self._connection = connection
        self._headers = headers
        self._data = data
        self._tags = [tag for (tag,) in _unpack_tags(headers)]
        self._on_command_done = on_command_done
        self._on_batch_done = on_batch_done
        self._on_retry = on_retry
        self._commands: list[Command] | None = None
        connection.add_batch(self._tags)

    def __len__(self) -> int:
        return len(self._tags)

    @property
    def is_split(self) -> bool:
        return self._commands is not None

    def cancel(self) -> None:
        """Release the batch's tags without sending responses, because none of its writes was started."""
        self._connection.complete_batch(self._tags, silently=True)

    @property
    def tasks(self) -> Sequence[ScsiTask]:
        if self._commands is None:
            self._commands = self._connection.split_batch(self._tags, self._headers)
        return [command.task for command in self._commands]

    def complete_all(self) -> None:
        self._connection.complete_batch(self._tags, silently=False)
        self._on_batch_done()

    def retry_individually(self) -> None:
        data, commands = memoryview(self._data), self._commands or ()
        for command in commands:
            command.task.data_out, data = data[: command.expected_length], data[command.expected_length :]
        self._on_retry(commands)

    def complete_each(self, outcomes: Sequence[TaskOutcome | Exception | None]) -> None:
        for command, outcome in zip(self._commands or (), outcomes, strict=True):
            self._on_command_done(command, outcome or TaskOutcome(transfer_length_bytes=command.expected_length))
