"""The emulator's implementations of the core's hooks. The base classes document the methods."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING

from storage_model.errors import CheckCondition
from target.api.array_report import FaultReport
from target.emulator import storage_network
from target.emulator.checks.results import CheckResults
from target.emulator.checks.scsi import FindDisk
from target.emulator.faults.injector import FaultInjector
from target.emulator.faults.iscsi_effects import RequestFaults
from target.emulator.faults.scsi_effects import inject_faults, make_row_for_reply
from target.emulator.faults.syntax import parse_faults
from target.emulator.faults.write_cache import WriteCache
from target.iscsi.connection import Connection
from target.iscsi.portal_hooks import ConnectionDriver, PortalHooks, TrafficObserver
from target.scsi.fault_hooks import Execute, FaultHooks
from target.scsi.unit.command_context import CommandContext
from target.scsi.unit.command_row import CommandRow
from target.scsi.unit.task import CopyManagerTask, ScsiTask, TaskOutcome
from target.volume import Volume

if TYPE_CHECKING:
    from target.emulator.crash_states.recorder import WriteRecorder
    from target.iscsi.trace_output import Trace


class EmulatorFaultHooks(FaultHooks):
    """The connection of ``faults`` to the device server."""

    def __init__(self, faults: FaultInjector) -> None:
        super().__init__(faults.active)
        self._faults = faults
        self.recorder: WriteRecorder | None = None

    def set_recorder(self, recorder: WriteRecorder | None) -> None:
        """Pass the hosts' commands through ``recorder``, or end that."""
        self.recorder = recorder
        self.active = self._faults.active if recorder is None else [recorder]

    @property
    def allows_set_faults(self) -> bool:
        return self._faults.environment.allows_set_faults

    def set_faults(self, lun: int, text: str) -> None:
        self._faults.replace(lun, parse_faults(text, "line", lun))

    def remove_faults(self, lun: int) -> None:
        self._faults.remove(self._faults.list_for_lun(lun))

    def list_faults(self, lun: int) -> tuple[FaultReport, ...]:
        applicable = (each for each in self._faults.faults if each.fault.match.lun in (None, lun))
        return tuple(FaultReport(str(each.fault), each.hits, each.is_active) for each in applicable)

    def covers_lun(self, lun: int) -> bool:
        return not self._faults.covered_luns.isdisjoint((None, lun))

    def is_exempt(self, initiator_name: str) -> bool:
        return self._faults.is_exempt(initiator_name)

    def admit_unsupported(self, task: ScsiTask, rejection: CheckCondition) -> CommandRow:
        return make_row_for_reply(self._faults, task, rejection)

    def inject(self, context: CommandContext, execute: Execute) -> Awaitable[TaskOutcome] | None:
        if self.recorder is not None and not isinstance(context.task, CopyManagerTask):  # a part of EXTENDED COPY
            return self.recorder.run(context, partial(self._start, context, execute))
        return inject_faults(self._faults, context, execute)

    def _start(self, context: CommandContext, execute: Execute) -> Awaitable[TaskOutcome] | TaskOutcome:
        return inject_faults(self._faults, context, execute) or execute()

    def wrap_volume(self, volume: Volume) -> Volume:
        return WriteCache(volume) if self._faults.emulates_write_cache else volume


class EmulatorPortalHooks(PortalHooks):
    """The connection of ``faults`` to the portal.

    With ``checks``, initiators are checked, also against the limits of the LU that ``find_disk`` returns for a LUN.
    """

    def __init__(
        self, faults: FaultInjector, checks: CheckResults | None, find_disk: FindDisk, trace: Trace | None = None
    ) -> None:
        self.history = faults.history
        self.trace = trace
        self._faults = faults
        self._checks = checks
        self._find_disk = find_disk

    def create_request_filter(
        self, connection: Connection, driver: ConnectionDriver, clock: Callable[[], float]
    ) -> RequestFaults:
        return RequestFaults(self._faults, connection, driver, clock)

    def locate_portal(self, initiator_name: str, address: str, reached_at: str | None) -> str:
        return storage_network.locate_portal(initiator_name, address, reached_at)

    def create_observer(self, portal_group_tag: int) -> TrafficObserver | None:
        if self._checks is None:
            return None
        from target.emulator.checks.observer import ConnectionObserver  # only an array that checks needs it

        return ConnectionObserver(self._checks, self._find_disk, portal_group_tag)
