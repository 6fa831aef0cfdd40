"""Throttling, persistence and shutdown of background SANITIZE and FORMAT UNIT operations. [IO]"""

import asyncio
import logging

from storage_model.pair.states import PairRole
from target.scsi.unit.background_operation import BackgroundOperation
from target.scsi.unit.logical_unit import LogicalUnit
from target.scsi.unit.sanitize_state import MediumOperation
from target.state.metadata_store import MetadataStore

log = logging.getLogger("pairvol.array")


class SanitizeThrottle:
    """A bandwidth limit in bytes per second, shared by all operations of an array."""

    def __init__(self, bytes_per_second: int) -> None:
        self._seconds_per_byte = 1 / bytes_per_second
        self._free_at = 0.0

    async def __call__(self, length_bytes: int) -> None:
        now = asyncio.get_running_loop().time()
        self._free_at = max(self._free_at, now) + length_bytes * self._seconds_per_byte
        await asyncio.sleep(self._free_at - now)


class VolumeOperationStore:
    """The ``OperationStore`` of one volume, backed by its row in the metadata database."""

    def __init__(self, store: MetadataStore, volume_id: str) -> None:
        self._store = store
        self.volume_id = volume_id

    async def save(self, operation: MediumOperation | None) -> None:
        await self._store.save_operation(self.volume_id, operation)


class SanitizeStore:
    """The array's SANITIZE and FORMAT UNIT state, kept across restarts.

    ``bytes_per_second`` limits their total rate.
    """

    def __init__(self, store: MetadataStore, bytes_per_second: int) -> None:
        self._store = store
        self._throttle = SanitizeThrottle(bytes_per_second)
        self._detached: dict[str, MediumOperation] = {}  # by volume ID, for removed volumes that may be added again

    def attach(self, unit: LogicalUnit, volume_name: str, volume_id: str, file: str | None) -> None:
        """Restore a logical unit's unfinished SANITIZE or FORMAT UNIT, if any. Call before the unit is served.

        Such an operation blocks host access; :meth:`resume` continues it. Operations are keyed by volume ID, so they
        follow a renamed volume. ``file`` is None for a volume in memory.
        """
        unit.throttle = self._throttle
        if file is None:
            return  # the data does not survive a restart, so the operation need not either

        unit.operation_store = VolumeOperationStore(self._store, volume_id)
        operation = self._detached.pop(volume_id, None) or self._store.load_operations().get(volume_id)
        if operation is None:
            return

        reason = None
        if operation.size_bytes > unit.block_count * unit.block_length:
            reason = f"it was started on {operation.size_bytes} bytes, but {file} is now smaller"
        elif unit.pair is not None and unit.pair.status().role is not PairRole.SMPL:
            reason = "the volume is now paired"
        if reason is not None:
            log.error(
                "volume %s: cannot resume the unfinished %s: %s; it is marked as failed, and host access is blocked",
                volume_name,
                operation.method.label,
                reason,
            )
            operation = operation.as_failed()

        unit.operation = BackgroundOperation(unit, operation)

    def resume(self, unit: LogicalUnit) -> None:
        """Continue the unit's unfinished SANITIZE or FORMAT UNIT, if any. Call once the volume is writable."""
        if unit.operation is not None and not unit.operation.is_running:
            unit.operation.resume()

    async def detach(self, unit: LogicalUnit) -> None:
        """Stop the unit's running SANITIZE or FORMAT UNIT and remember its progress. Call before closing the volume."""
        if unit.operation is not None:
            await unit.operation.stop()
        if unit.operation is not None and isinstance(unit.operation_store, VolumeOperationStore):
            self._detached[unit.operation_store.volume_id] = unit.operation.operation
