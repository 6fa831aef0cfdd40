"""The shim's trace: a log line for each step of a RESERVE, and for each reset. [C]"""

import logging
from contextlib import suppress

from initiator_shim.arbitration import Decision
from initiator_shim.config import TraceLevel
from initiator_shim.initiator.command_executor import CommandExecutor
from initiator_shim.initiator.session_errors import SessionError
from initiator_shim.initiator.task import ScsiOutcome
from initiator_shim.pair_client import report_pair_status
from storage_model.protocol.pair_cdb import PAIR_CONTROL_IN
from storage_model.protocol.pair_status import PairStatus
from storage_model.requests import format_outcome, identify_command
from storage_model.standards.scsi_sense import Sense
from storage_model.standards.scsi_task import ScsiStatus, TaskFunction
from storage_model.volume import Buffer

log = logging.getLogger("pairvol.trace")

_STATUS_TIMEOUT_SECONDS = 1.0


class ShimTrace:
    """The trace of one shim. ``host`` is always an initiator name."""

    def __init__(self, level: TraceLevel) -> None:
        self._level = level
        self.site = "an unknown site"
        """The site of the shim's array, once the shim has connected to it."""

    def on_reset(self, host: str, function: TaskFunction, lun: int | None) -> None:
        unit = "" if lun is None else f"LUN {lun} "
        self._log_step(f"{host} {unit}{function.name.replace('_', ' ')}: passed to the array")

    def on_refused(self, host: str, lun: int, status: int, sense: bytes) -> None:
        """Log a RESERVE that the array has refused, which needs no arbitration."""
        self._log_step(f"{host} LUN {lun} RESERVE: {_format_status(status, sense)}, from the array")

    def on_held(self, host: str, lun: int) -> None:
        self._log_step(f"{host} LUN {lun} RESERVE: granted by the array, and held for arbitration")

    def watch(self, control: CommandExecutor) -> CommandExecutor:
        """Return an executor for the commands of an arbitration."""
        return _TracedExecutor(control, self) if self._level is TraceLevel.STEPS else control

    def on_command(self, lun: int, cdb: bytes, result: str) -> None:
        self._log_step(f"LUN {lun} {identify_command(cdb)} [{cdb.hex(' ')}]: {result}")

    def on_decision(self, host: str, lun: int, decision: Decision) -> None:
        if self._level is not TraceLevel.OFF:
            status = "GOOD" if decision.has_won else "RESERVATION CONFLICT"
            log.info("shim at %s: %s LUN %d RESERVE: %s to the host: %s", self.site, host, lun, status, decision.reason)

    async def log_new_state(self, control: CommandExecutor, lun: int, decision: Decision) -> None:
        """Read and log the pair's state, unless the arbitration cannot have changed it."""
        if self._level is TraceLevel.STEPS and decision.is_arbitrated and not decision.is_renewal:
            with suppress(SessionError):  # the control session logs its own failure
                status = await report_pair_status(control, lun, _STATUS_TIMEOUT_SECONDS)
                self._log_step(f"pair {status.pair_name}: now {status.summary}")

    def _log_step(self, text: str) -> None:
        if self._level is TraceLevel.STEPS:
            log.info("shim at %s: %s", self.site, text)


class _TracedExecutor:
    """A ``CommandExecutor`` that reports each command to ``trace``."""

    def __init__(self, executor: CommandExecutor, trace: ShimTrace) -> None:
        self._executor = executor
        self._trace = trace

    async def execute(
        self, lun: int, cdb: bytes, data_out: Buffer = b"", data_in_length: int = 0, timeout: float = 30.0
    ) -> ScsiOutcome:
        try:
            outcome = await self._executor.execute(lun, cdb, data_out, data_in_length, timeout)
        except SessionError as error:
            self._trace.on_command(lun, cdb, f"ended without status: {error}")
            raise

        result = _format_status(outcome.status, outcome.sense)
        if cdb[0] == PAIR_CONTROL_IN and outcome.status == ScsiStatus.GOOD:
            with suppress(ValueError):  # the arbitration reports malformed data
                result += f": {PairStatus.decode(outcome.data_in).summary}"
        self._trace.on_command(lun, cdb, result)
        return outcome


def _format_status(status: int, sense: bytes) -> str:
    try:
        return format_outcome(ScsiStatus(status), Sense(sense) if sense else None)
    except ValueError:
        return f"status {status:02X}h"
