"""What SANITIZE and FORMAT UNIT need of the array: a pace, notes that survive a restart, an end in time. [IO]"""

import asyncio
import logging

from storage_model.pair.states import PairRole
from target.scsi.unit.background_operation import BackgroundOperation
from target.scsi.unit.logical_unit import LogicalUnit
from target.scsi.unit.sanitize_state import MediumOperation
from target.state.metadata_store import MetadataStore

log = logging.getLogger("pairvol.array")


class SanitizeThrottle:
    """At most so many bytes per second, of all the operations that share it."""

    def __init__(self, bytes_per_second: int) -> None:
        self._seconds_per_byte = 1 / bytes_per_second
        self._free_at = 0.0

    async def __call__(self, length_bytes: int) -> None:
        now = asyncio.get_running_loop().time()
        self._free_at = max(self._free_at, now) + length_bytes * self._seconds_per_byte
        await asyncio.sleep(self._free_at - now)


class VolumeOperationStore:
    """The row of the metadata that belongs to the medium with this identity."""

    def __init__(self, store: MetadataStore, medium: str) -> None:
        self._store = store
        self.volume_id = medium

    async def save(self, operation: MediumOperation | None) -> None:
        await self._store.save_operation(self.volume_id, operation)


class SanitizeStore:
    """Keeps the operations of one array over a restart; ``bytes_per_second`` bounds what all of them together write."""

    def __init__(self, store: MetadataStore, bytes_per_second: int) -> None:
        self._store = store
        self._throttle = SanitizeThrottle(bytes_per_second)
        self._detached: dict[str, MediumOperation] = {}  # of volumes that were removed, which may come back

    def attach(self, unit: LogicalUnit, volume_name: str, medium: str, file: str | None) -> None:
        """Before the unit serves. What was left undone keeps hosts out from now on; ``resume`` goes on with it.

        ``medium`` is its identity: whatever the volume is called now, it is this one that was to be erased. Without a
        ``file`` it is in memory.
        """
        unit.throttle = self._throttle
        if file is None:
            return  # its data do not survive a restart: neither does what is done to them
        unit.operation_store = VolumeOperationStore(self._store, medium)
        operation = self._detached.pop(medium, None) or self._store.load_operations().get(medium)
        if operation is None:
            return
        reason = None
        if operation.size_bytes > unit.block_count * unit.block_length:
            reason = f"was begun on {operation.size_bytes} bytes and is not finished: {file}"
        elif unit.pair is not None and unit.pair.status().role is not PairRole.SMPL:
            reason = "is not finished, and the volume is half of a pair now: it"
        if reason is not None:
            log.error("volume %s: %s %s is locked away, not written", volume_name, operation.method.value, reason)
            operation = operation.as_failed()
        unit.operation = BackgroundOperation(unit, operation)

    def resume(self, unit: LogicalUnit) -> None:
        """Once its volume can be written."""
        if unit.operation is not None and not unit.operation.is_running:
            unit.operation.resume()

    async def detach(self, unit: LogicalUnit) -> None:
        """Before the volume is closed: stop where it is."""
        if unit.operation is not None:
            await unit.operation.stop()
        if unit.operation is not None and isinstance(unit.operation_store, VolumeOperationStore):
            self._detached[unit.operation_store.volume_id] = unit.operation.operation
