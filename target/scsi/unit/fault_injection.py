"""Fault injection into the commands of a logical unit, for testing initiators. [C]

FAIL and FULL are injected by a filter on the volume, which sees every block that a command accesses. BUSY and DELAY are
injected before the command handler runs. An LU without faults has neither hook.
"""

from asyncio import Event
from collections.abc import Callable, Iterable, Sequence
from typing import Protocol

from storage_model.errors import CheckCondition
from storage_model.fault import Access, Fault, FaultKind
from storage_model.standards.scsi_sense import AscAscq, SenseKey
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import AtomicVolume, Buffer, EncryptingVolume, Extent, MediumFailure, SpaceExhausted, Volume
from target.scsi.unit.task import ScsiTask, TaskOutcome


class Timer(Protocol):
    """A cancellable timer, such as ``asyncio.TimerHandle``."""

    def cancel(self) -> None: ...


CallLater = Callable[[float, Callable[[], None]], Timer]
"""The signature of ``loop.call_later``."""


class FaultInjector:
    """The active faults of one logical unit, in matching order. Calls ``on_exhausted`` when the last one expires."""

    def __init__(self, faults: Iterable[Fault], call_later: CallLater, on_exhausted: Callable[[], None]) -> None:
        self.active = list(faults)
        self._call_later = call_later
        self._on_exhausted = on_exhausted

    def wrap(self, volume: Volume) -> Volume:
        """Wrap ``volume`` in a filter that injects errors. Atomic writes and key replacement remain available."""
        if isinstance(volume, EncryptingVolume):
            return _FaultyKeyedVolume(volume, self)
        return _FaultyAtomicVolume(volume, self) if isinstance(volume, AtomicVolume) else _FaultyVolume(volume, self)

    async def inject_delay_or_busy(self, task: ScsiTask, *, writes: bool) -> TaskOutcome | None:
        """Apply DELAY and BUSY faults before a command executes. Return the BUSY outcome, or None to continue.

        Raises ``CheckCondition`` if the task is aborted during a delay.
        """
        access = Access.WRITE if writes else Access.READ
        for fault in [each for each in self.active if each.kind is FaultKind.DELAY and each.applies_to(access)]:
            self._consume(fault)
            await self._delay(task, fault.seconds)
        busy = next((each for each in self.active if each.kind is FaultKind.BUSY and each.applies_to(access)), None)
        if busy is None:
            return None
        self._consume(busy)
        return TaskOutcome(ScsiStatus.BUSY)

    async def _delay(self, task: ScsiTask, seconds: float) -> None:
        delay_ended = Event()
        timer, task.on_abort = self._call_later(seconds, delay_ended.set), delay_ended.set
        try:
            await delay_ended.wait()
        finally:
            timer.cancel()
            task.on_abort = None
        if task.is_aborted:
            raise CheckCondition(SenseKey.ABORTED_COMMAND, AscAscq.NO_ADDITIONAL_SENSE)  # never sent to the initiator

    def inject_error(self, access: Access, lba: int, blocks: int, block_length: int) -> None:
        """Raise the error of the first FAIL or FULL fault that matches this access and block range, if any."""
        for fault in self.active:
            if fault.kind in (FaultKind.FAIL, FaultKind.FULL) and fault.applies_to(access):
                first = fault.first_block(lba, blocks)
                if first is None:
                    continue
                self._consume(fault)
                if fault.kind is FaultKind.FULL:
                    raise SpaceExhausted("injected fault")
                failed_lba = None if access is Access.FLUSH else first
                if fault.sense is not None:
                    raise CheckCondition(*fault.sense, information=failed_lba)
                offset_bytes = None if failed_lba is None else failed_lba * block_length
                raise MediumFailure("injected fault", offset_bytes=offset_bytes)

    def _consume(self, fault: Fault) -> None:
        """Count one hit of the fault and remove it when exhausted. The order of the list is preserved."""
        index = next((at for at, each in enumerate(self.active) if each is fault), None)
        if index is not None:  # None: the fault was exhausted during a delay
            remaining = fault.consume_one()
            self.active[index : index + 1] = [] if remaining is None else [remaining]
            if not self.active:
                self._on_exhausted()


class _FaultyVolume:
    """A ``Volume`` filter that injects errors. It offers no fast-path interface, so that no command bypasses it."""

    def __init__(self, volume: Volume, faults: FaultInjector) -> None:
        self._volume = volume
        self._faults = faults

    @property
    def size_bytes(self) -> int:
        return self._volume.size_bytes

    @property
    def block_length(self) -> int:
        return self._volume.block_length

    def _check(self, access: Access, offset_bytes: int, length_bytes: int) -> None:
        block_length = self._volume.block_length
        self._faults.inject_error(access, offset_bytes // block_length, -(-length_bytes // block_length), block_length)

    async def read(self, offset_bytes: int, length_bytes: int) -> Buffer:
        self._check(Access.READ, offset_bytes, length_bytes)
        return await self._volume.read(offset_bytes, length_bytes)

    async def write(self, offset_bytes: int, data: Buffer, *, fua: bool = False) -> None:
        self._check(Access.WRITE, offset_bytes, len(data))
        await self._volume.write(offset_bytes, data, fua=fua)

    async def flush(self) -> None:
        self._check(Access.FLUSH, 0, 1)
        await self._volume.flush()

    async def unmap(self, offset_bytes: int, length_bytes: int) -> None:
        self._check(Access.WRITE, offset_bytes, length_bytes)
        await self._volume.unmap(offset_bytes, length_bytes)

    async def block_status(self, offset_bytes: int, length_bytes: int) -> Sequence[Extent]:
        return await self._volume.block_status(offset_bytes, length_bytes)

    async def close(self) -> None:
        await self._volume.close()


class _FaultyAtomicVolume(_FaultyVolume):
    """The fault filter for an ``AtomicVolume``."""

    async def write_atomic(self, offset_bytes: int, data: Buffer) -> None:
        self._check(Access.WRITE, offset_bytes, len(data))
        assert isinstance(self._volume, AtomicVolume)
        await self._volume.write_atomic(offset_bytes, data)

    async def erase_atomic_journal(self) -> None:
        assert isinstance(self._volume, AtomicVolume)
        await self._volume.erase_atomic_journal()


class _FaultyKeyedVolume(_FaultyAtomicVolume):
    """The fault filter for an ``EncryptingVolume``."""

    async def replace_key(self) -> None:
        assert isinstance(self._volume, EncryptingVolume)
        await self._volume.replace_key()
