"""The command counters by which a volume with long commands detects that another volume is in use.

Only short reads and writes count as use, because their hosts wait for each of them. Two volumes that both stream data
therefore do not slow each other down, and neither do the sessions of one volume. The counters need no clock: a reader
compares a counter with the value that it saw last.

A read that the peer must confirm is the exception. Its CONFIRM frame queues behind all long writes on the link, so it
counts as a neighbour's command for every volume, including its own.
"""

from dataclasses import dataclass
from functools import partial
from typing import Final

MAX_SHORT_BYTES: Final = (64 << 10) - 1
"""The longest transfer of a short command. The pieces of a long write are longer, so the peer does not count them."""
MAX_UNDIVIDED_BYTES: Final = 128 << 10
"""The longest write that never yields to another volume. The fast path combines short writes up to this size."""
_COMMANDS_PER_CONFIRM: Final = 4
"""The weight of a CONFIRM. It must outlast the long writes that are already queued, or the next read waits again."""


@dataclass(slots=True)
class UnitActivity:
    """The counters of one logical unit. Only :class:`ArrayActivity` uses the fields."""

    short_commands: int = 0
    seen_neighbour_commands: int = 0


class ArrayActivity:
    """The counters of all logical units of an array. A batch of the fast path counts as one command."""

    __slots__ = ("_short_commands", "contentions")

    def __init__(self) -> None:
        self._short_commands = 0
        self.contentions = 0
        """The number of long commands that have followed a short command to another volume."""

    def note_command(self, unit: UnitActivity, length_bytes: int) -> None:
        """Count a command that transfers ``length_bytes`` to or from ``unit``."""
        if length_bytes > MAX_SHORT_BYTES:
            count = self.count_neighbour_commands(unit)
            if count != unit.seen_neighbour_commands:
                unit.seen_neighbour_commands = count
                self.contentions += 1
        elif length_bytes:
            unit.short_commands += 1
            self._short_commands += 1

    def note_confirm(self, length_bytes: int) -> None:
        """Count the CONFIRM of a read of ``length_bytes``. Longer reads are a stream, like the writes beside them."""
        if 0 < length_bytes <= MAX_UNDIVIDED_BYTES:
            self._short_commands += _COMMANDS_PER_CONFIRM

    def count_neighbour_commands(self, unit: UnitActivity) -> int:
        """Return the number of short commands that all other logical units have received."""
        return self._short_commands - unit.short_commands


class VolumeActivity:
    """The methods of :class:`ArrayActivity` for the logical unit that has the counters ``unit``."""

    __slots__ = ("count_neighbour_commands", "note_command", "note_confirm")

    def __init__(self, array: ArrayActivity, unit: UnitActivity) -> None:
        # These are bound instead of wrapped, because a wrapper would add a call to each mirrored write.
        self.note_command: Final = partial(array.note_command, unit)
        self.note_confirm: Final = array.note_confirm
        self.count_neighbour_commands: Final = partial(array.count_neighbour_commands, unit)
