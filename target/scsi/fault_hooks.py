"""The points at which the emulator injects faults into SCSI commands and logical units."""

from collections.abc import Awaitable, Callable, Sequence

from storage_model.errors import CheckCondition
from target.api.array_report import FaultReport
from target.scsi.unit.command_context import CommandContext
from target.scsi.unit.command_row import CommandRow
from target.scsi.unit.task import ScsiTask, TaskOutcome
from target.volume import Volume

type Execute = Callable[[], Awaitable[TaskOutcome] | TaskOutcome]
"""A function that repeats the admission check of the command and starts it."""


class FaultHooks:
    """The hooks of an array that cannot have faults. ``target.emulator.hooks`` overrides them.

    ``active`` is empty unless commands must pass :meth:`inject`, as while a fault can still fire. The I/O path only
    tests that, which needs no call.
    """

    def __init__(self, active: Sequence[object] = ()) -> None:
        self.active = active

    @property
    def allows_set_faults(self) -> bool:
        """True if initiators may set faults with the SET FAULTS command."""
        return False

    def set_faults(self, lun: int, text: str) -> None:
        """Replace the faults of ``lun`` with those in ``text``, one per line. Raises UserError."""
        raise AssertionError("the caller must test allows_set_faults")

    def remove_faults(self, lun: int) -> None:
        """Remove the faults that were set for ``lun``."""

    def list_faults(self, lun: int) -> tuple[FaultReport, ...]:
        """Return the faults that apply to ``lun``, including those for all LUNs."""
        return ()

    def covers_lun(self, lun: int) -> bool:
        """Return True if an active fault can match a command for ``lun``, which must then avoid the fast path."""
        return False

    def is_exempt(self, initiator_name: str) -> bool:
        """Return True if faults are set, but must not affect this initiator."""
        return False

    def admit_unsupported(self, task: ScsiTask, rejection: CheckCondition) -> CommandRow:
        """Return a row for an unsupported command to which a fault supplies the reply, or raise ``rejection``."""
        raise rejection

    def inject(self, context: CommandContext, execute: Execute) -> Awaitable[TaskOutcome] | None:
        """Return the outcome of an admitted command if a fault hits it or a test records it, and otherwise None."""
        return None

    def wrap_volume(self, volume: Volume) -> Volume:
        """Return the volume that an unshared LU must use, so that a simulated power cut can discard its writes."""
        return volume
