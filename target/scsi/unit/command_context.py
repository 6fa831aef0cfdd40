"""The argument of every command handler, and helpers that build ILLEGAL REQUEST errors."""

from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

from storage_model.errors import CheckCondition
from storage_model.nexus import ITNexus
from storage_model.protocol.pair_cdb import PairControlOut
from storage_model.site_names import SiteNames
from storage_model.standards.scsi_pages import Designator
from storage_model.standards.scsi_sense import AscAscq, SenseKey
from storage_model.volume import Buffer
from target.api.array_report import ArrayReport
from target.scsi.unit.alua import TargetPortGroups
from target.scsi.unit.attachments import Attachments
from target.scsi.unit.command_row import CommandRow
from target.scsi.unit.logical_unit import LogicalUnit
from target.scsi.unit.nexus_table import NexusTable
from target.scsi.unit.task import ScsiTask, TaskOutcome
from target.scsi.unit.transports import Transports

type PairControlAudit = Callable[[ITNexus, LogicalUnit, PairControlOut], Callable[[BaseException | str | None], None]]
"""Called at the start of a PAIR CONTROL OUT. The returned function is called at its end, with its error or None."""


class FaultSetter(Protocol):
    """The part of ``target.scsi.fault_hooks.FaultHooks`` that SET FAULTS needs."""

    @property
    def allows_set_faults(self) -> bool: ...
    def set_faults(self, lun: int, text: str) -> None: ...


class CommandServer(Protocol):
    """The part of the device server that command handlers may use."""

    clock: Callable[[], float]
    """Returns monotonic seconds."""
    should_log: Callable[[str], bool]
    """Returns False if the initiator of this name has exceeded the rate limit of the log."""

    @property
    def nexuses(self) -> NexusTable: ...

    @property
    def transports(self) -> Transports: ...

    @property
    def command_rows(self) -> Sequence[CommandRow]:
        """The command table, ordered by operation code and service action."""
        ...

    @property
    def sites(self) -> SiteNames:
        """The configured names of both sites."""
        ...

    @property
    def build_report(self) -> Callable[[ITNexus], ArrayReport]:
        """A function that builds the REPORT ARRAY data, limited to the information that a nexus may see."""
        ...

    @property
    def audit_pair_control(self) -> PairControlAudit: ...

    @property
    def faults(self) -> FaultSetter: ...

    @property
    def attachments(self) -> Attachments:
        """The disks that hosts may have cached."""
        ...

    async def execute(self, task: ScsiTask) -> TaskOutcome:
        """Execute a command as if an initiator had sent it. Errors are returned in the outcome, not raised."""
        ...

    def report_conflict(self, lu: LogicalUnit, task: ScsiTask) -> TaskOutcome:
        """Return the outcome for a command that conflicts with a reservation: RESERVATION CONFLICT or BUSY."""
        ...

    def port_designators(self, relative_target_port: int) -> tuple[Designator, ...]: ...

    def scsi_ports(self) -> bytes:
        """Return the body of the SCSI Ports VPD page (88h)."""
        ...

    @property
    def port_groups(self) -> TargetPortGroups: ...

    @property
    def peer_portals(self) -> Mapping[str, int]:
        """The group tags of the peer's portals, by address, if it has the same target name."""

    @property
    def peer_port_groups(self) -> TargetPortGroups:
        """The target port groups of the peer array."""
        ...


class CommandContext:
    """A command that has passed the admission checks. ``cdb`` is at least as long as its operation code requires."""

    __slots__ = ("cdb", "lu", "row", "server", "task")

    def __init__(self, server: CommandServer, lu: LogicalUnit, task: ScsiTask, cdb: bytes, row: CommandRow) -> None:
        self.server = server
        self.lu = lu
        self.task = task
        self.cdb = cdb
        self.row = row

    def data_in(self, data: bytes, allocation_length: int) -> TaskOutcome:
        """Return GOOD status with ``data``, truncated to the ALLOCATION LENGTH (SPC-4 4.2.5.6)."""
        cut = data[:allocation_length]
        return TaskOutcome(data_in=cut, transfer_length_bytes=len(cut))

    def parameter_list(self, length: int) -> Buffer:
        """Return the first ``length`` bytes of the Data-Out buffer.

        Raises ``CheckCondition`` with PARAMETER LIST LENGTH ERROR if the initiator sent fewer (SPC-4 4.2.5.5).
        """
        data = self.task.data_out
        if len(data) < length:
            raise CheckCondition(SenseKey.ILLEGAL_REQUEST, AscAscq.PARAMETER_LIST_LENGTH_ERROR)
        return memoryview(data)[:length]


def invalid_field(byte: int, bit: int | None = None) -> CheckCondition:
    """Build INVALID FIELD IN CDB for the field at ``byte``. ``bit`` is the leftmost bit of a field within a byte."""
    return CheckCondition(SenseKey.ILLEGAL_REQUEST, AscAscq.INVALID_FIELD_IN_CDB, field_pointer=byte, bit_pointer=bit)


def invalid_parameter(byte: int) -> CheckCondition:
    """Build INVALID FIELD IN PARAMETER LIST for the field at offset ``byte`` of the list."""
    return CheckCondition(
        SenseKey.ILLEGAL_REQUEST,
        AscAscq.INVALID_FIELD_IN_PARAMETER_LIST,
        field_pointer=byte,
        in_parameter_list=True,
    )


def unsupported_command(operation_code_known: bool) -> CheckCondition:
    """Build the error for an unknown operation code, or for an unknown service action (SPC-4 4.2.5.2)."""
    if operation_code_known:
        return invalid_field(1, 4)
    return CheckCondition(SenseKey.ILLEGAL_REQUEST, AscAscq.INVALID_COMMAND_OPERATION_CODE, field_pointer=0)
