"""Background execution of SANITIZE and FORMAT UNIT (SBC-3 4.11.2). [C]

The operation belongs to the logical unit, not to the command that started it. Aborts, resets and nexus loss do not stop
it. After a restart of the array it resumes from the last checkpoint.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Protocol

from storage_model.errors import CheckCondition
from storage_model.standards.scsi_cdb import MaintenanceIn, OperationCode
from storage_model.standards.scsi_sense import SenseKey
from storage_model.volume import InStandby, InTransition, VolumeError
from target.scsi.unit.command_row import CommandRow
from target.scsi.unit.sanitize_state import EraseMethod, MediumOperation
from target.volume import Volume

log = logging.getLogger("pairvol.scsi")

WRITE_CHUNK_BYTES = 1 << 20
"""Size of each write. Other logical units are served between writes."""
UNMAP_CHUNK_BYTES = 256 << 20
"""Size of each unmap. Larger than a write, because an unmap moves no data."""
CHECKPOINT_BYTES = 256 << 20
"""Interval between checkpoints, and therefore the most work that a restart repeats."""
_RETRY_THROTTLE_BYTES = 1 << 20

type ThrottleFunction = Callable[[int], Awaitable[None]]
"""A rate limiter that waits until the given number of additional bytes may be written."""


class OperationStore(Protocol):
    """Storage that keeps the SANITIZE or FORMAT UNIT progress of one logical unit across restarts."""

    async def save(self, operation: MediumOperation | None) -> None:
        """Store the operation durably, or delete the record if ``operation`` is None. Raises ``VolumeError``."""
        ...


class NullOperationStore:
    """An ``OperationStore`` that stores no record, for volumes whose data does not survive a restart either."""

    async def save(self, operation: MediumOperation | None) -> None:
        return


async def no_throttle(length_bytes: int) -> None:
    """Yield to the event loop without limiting the rate."""
    await asyncio.sleep(0)


_C = OperationCode
# SBC-3 5.3.1
_ALLOWED_DURING_FORMAT = {(_C.INQUIRY, None), (_C.REPORT_LUNS, None), (_C.REQUEST_SENSE, None)}
# SBC-3 4.11.2, plus reports that reveal no data from the medium.
_ALLOWED_DURING_SANITIZE = _ALLOWED_DURING_FORMAT | {
    (_C.MAINTENANCE_IN, MaintenanceIn.REPORT_SUPPORTED_OPERATION_CODES),
    (_C.MAINTENANCE_IN, MaintenanceIn.REPORT_SUPPORTED_TASK_MANAGEMENT_FUNCTIONS),
    (_C.MAINTENANCE_IN, MaintenanceIn.REPORT_TARGET_PORT_GROUPS),
}


class UnitSnapshots(Protocol):
    """The snapshots of a logical unit, as a SANITIZE or FORMAT UNIT sees them. The coroutines raise ``VolumeError``."""

    async def list_lasting(self) -> list[str]:
        """Return the names of the snapshots that only an administrator or the retention may delete."""
        ...

    async def has_room_for_all_data(self) -> bool:
        """Return True if the old data fits into the snapshots even if the whole volume is overwritten."""
        ...

    async def erase(self) -> None:
        """Delete the data of all snapshots, including temporary ones and those whose deletion is unfinished."""
        ...


class ErasableUnit(Protocol):
    """The attributes of ``LogicalUnit`` that a background operation uses."""

    lun: int
    block_length: int
    base_volume: Volume  # an operation flushes at its checkpoints, and before it completes
    operation: BackgroundOperation | None
    operation_store: OperationStore
    throttle: ThrottleFunction
    snapshots: UnitSnapshots | None


class BackgroundOperation:
    """One SANITIZE or FORMAT UNIT operation. It is ``lu.operation`` from before its first write until it succeeds."""

    def __init__(self, lu: ErasableUnit, operation: MediumOperation) -> None:
        self._lu = lu
        self.operation = operation
        self._done_bytes = operation.done_bytes
        self._task: asyncio.Task[None] | None = None
        self._progress_event = asyncio.Event()

    @property
    def is_running(self) -> bool:
        return self._task is not None and not self._task.done()

    @property
    def is_stopped(self) -> bool:
        """True if :meth:`stop` cancelled the operation before it finished."""
        return self._task is not None and self._task.cancelled()

    @property
    def has_failed(self) -> bool:
        return self.operation.has_failed

    def build_sense(self) -> CheckCondition:
        """Return the error for commands that this operation blocks; REQUEST SENSE reports the same data.

        The error is NOT READY with a progress indication, or MEDIUM ERROR after a failure (SBC-3 4.11.2, 4.11.3,
        5.3.1).
        """
        operation = self.operation
        if operation.has_failed:
            return CheckCondition(SenseKey.MEDIUM_ERROR, operation.corrupted_asc)
        progress = operation.progress(self._done_bytes)
        return CheckCondition(SenseKey.NOT_READY, operation.in_progress_asc, progress=progress)

    def check_command(self, row: CommandRow) -> None:
        """Raise ``CheckCondition`` if the command is not allowed during this operation or after its failure."""
        code = row.operation_code
        has_failed = self.operation.has_failed
        if code == _C.PAIR_CONTROL_IN:  # hosts and the peer must always get the pair status
            return

        if self.operation.is_sanitize:
            # Only another SANITIZE clears a failed sanitize operation; FORMAT UNIT does not (SBC-3 4.11.3).
            is_retry = has_failed and code == _C.SANITIZE
            is_allowed = is_retry or code == _C.LOG_SENSE or (code, row.service_action) in _ALLOWED_DURING_SANITIZE
        elif has_failed:  # a failed format blocks only medium access
            is_allowed = code in (_C.SANITIZE, _C.FORMAT_UNIT) or not row.touches_medium
        else:
            is_allowed = (code, row.service_action) in _ALLOWED_DURING_FORMAT
        if not is_allowed:
            raise self.build_sense()

    async def wait_for_progress(self) -> None:
        """Wait until the operation completes a chunk or ends, or until :meth:`wake_waiters` is called."""
        if self.is_running:
            await self._progress_event.wait()

    def wake_waiters(self) -> None:
        """Wake all callers of :meth:`wait_for_progress`, so that an abort need not wait for a slow chunk."""
        self._progress_event.set()
        self._progress_event = asyncio.Event()

    async def begin(self, blockers: Awaitable[None]) -> None:
        """Block new commands, await ``blockers`` (the commands in flight), persist the operation and start it.

        Raises ``VolumeError`` if the record cannot be saved, in which case the operation has not started.
        """
        lu = self._lu
        previous = self._lu.operation
        lu.operation = self  # first, to block new commands

        try:
            await blockers
            await lu.operation_store.save(self.operation)
        except BaseException:
            lu.operation = previous
            raise

        self.resume()

    def resume(self) -> None:
        """Continue from the recorded progress. A failed operation is not restarted and keeps blocking the LU."""
        self._lu.operation = self
        if self.has_failed:
            log.error("LUN %d: %s failed earlier; %s", self._lu.lun, self.operation.method.label, self._recovery_hint)
            return
        log.info("LUN %d: %s started%s", self._lu.lun, self.operation.method.label, self._format_progress())
        self._task = asyncio.create_task(self._run())

    async def stop(self) -> None:
        """Cancel the operation because the array stops serving the volume. The stored checkpoint is kept."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    async def _run(self) -> None:
        lu = self._lu
        try:
            await self._process_with_retry()
            await lu.operation_store.save(None)
            lu.operation = None
            log.info("LUN %d: %s completed", lu.lun, self.operation.method.label)
        except Exception as error:  # a volume error, a pair error or a bug: each leaves the operation incomplete
            await self._fail(error)
        finally:
            self._progress_event.set()

    async def _process_with_retry(self) -> None:
        """Run the passes, and retry from the last checkpoint after errors that a host would also retry."""
        while True:
            try:
                return await self._process_passes()
            except InTransition, InStandby:
                self._done_bytes = self.operation.done_bytes  # only flushed progress counts
                await self._lu.throttle(_RETRY_THROTTLE_BYTES)

    async def _fail(self, error: Exception) -> None:
        """Log and persist the failure of the SANITIZE or FORMAT UNIT, which then keeps blocking the LU."""
        self.operation = self.operation.as_failed()
        log.error(
            "LUN %d: %s failed%s: %r; %s",
            self._lu.lun,
            self.operation.method.label,
            self._format_progress(),
            error,
            self._recovery_hint,
        )

        try:
            await self._lu.operation_store.save(self.operation)
        except VolumeError as save_error:
            # The last checkpoint is still stored, so a restart retries the operation, which is equally safe.
            log.error(
                "LUN %d: cannot record the failure of %s: %s; the operation resumes after a restart",
                self._lu.lun,
                self.operation.method.label,
                save_error,
            )

    async def _process_passes(self) -> None:
        """Erase the volume from the current position to the end of the last pass, with checkpoints for a restart."""
        lu = self._lu
        operation = self.operation
        if operation.is_sanitize and lu.snapshots is not None:
            await lu.snapshots.erase()  # first, or the passes would copy the data to them
        if operation.is_sanitize:
            await lu.base_volume.erase_atomic_journal()  # it may have a copy of written data

        checkpoint_bytes = logged_bytes = self._done_bytes
        while self._done_bytes < operation.total_bytes:
            pass_index, position = divmod(self._done_bytes, operation.size_bytes)
            length = await self._process_chunk(pass_index, position)
            self._done_bytes += length

            # Flush each pass before the next, or the write cache would merge the passes into one.
            end_of_pass = self._done_bytes % operation.size_bytes == 0
            if end_of_pass or self._done_bytes - checkpoint_bytes >= CHECKPOINT_BYTES:
                await lu.base_volume.flush()  # a checkpoint must cover only durable progress
                checkpoint_bytes = self._done_bytes
                self.operation = operation.with_progress(checkpoint_bytes)
                await lu.operation_store.save(self.operation)

            if (self._done_bytes - logged_bytes) * 10 >= operation.total_bytes:  # every 10 %
                logged_bytes = self._done_bytes
                log.info("LUN %d: %s in progress%s", lu.lun, operation.method.label, self._format_progress())
            self.wake_waiters()

    async def _process_chunk(self, pass_index: int, position: int) -> int:
        """Erase the next chunk at byte ``position``: replace the key, unmap, or overwrite. Return its length."""
        lu = self._lu
        operation = self.operation
        remaining = operation.size_bytes - position

        if operation.method is EraseMethod.CRYPTOGRAPHIC_ERASE:
            await lu.base_volume.replace_key()
            return remaining

        if not operation.pattern:
            length = min(UNMAP_CHUNK_BYTES, remaining)
            await lu.base_volume.unmap(position, length)
            await no_throttle(length)  # only yields, because an unmap moves no data
            return length

        length = min(WRITE_CHUNK_BYTES, remaining)
        block = operation.pattern_block(pass_index, lu.block_length)
        await lu.base_volume.write(position, block * (length // lu.block_length))
        await lu.throttle(length)
        return length

    def describe_failure(self) -> str:
        """Return the failure of the operation with its consequence, or "" if it has not failed."""
        return f"{self.operation.method.label} has failed; {self._recovery_hint}" if self.has_failed else ""

    @property
    def _recovery_hint(self) -> str:
        command = "SANITIZE" if self.operation.is_sanitize else "FORMAT UNIT"
        return f"reads and writes fail with MEDIUM ERROR until a new {command} succeeds"

    def _format_progress(self) -> str:
        return f" at {100 * self._done_bytes // self.operation.total_bytes} %" if self._done_bytes else ""
