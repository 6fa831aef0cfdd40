"""Test bench that runs SANITIZE and FORMAT UNIT one step at a time, under the control of ``Steps.allow``."""

import asyncio

from storage_model.nexus import ITNexus
from storage_model.standards.scsi_sanitize import Overwrite
from storage_model.volume import MediumFailure
from target.scsi.unit.sanitize_state import MediumOperation
from target.scsi.unit.task import TaskOutcome
from target.testing.harness.waiting import wait_until
from target.volume import Volume
from tests.conformance.scsi.bench import BLOCK, NEXUS_A, Bench, make_bench
from tests.support.fake_disk import FakeDisk

STEPS = 4
SIZE = STEPS << 20
READ_ONE = "28 00 00000000 00 0001"
WRITE_ONE = "2a 00 00000000 00 0001"
REQUEST_SENSE = "03 00 00 00 fc 00"


class FakeOperationStore:
    """In-memory stand-in for the metadata record of the operation. ``save`` fails while ``broken`` is set."""

    def __init__(self) -> None:
        self.current: MediumOperation | None = None
        self.saved: list[MediumOperation | None] = []
        self.broken = False

    async def save(self, operation: MediumOperation | None) -> None:
        if self.broken:
            raise MediumFailure("metadata")
        self.current = operation
        self.saved.append(operation)


class Steps:
    """A throttle that admits one step (1 MiB) per permit."""

    def __init__(self) -> None:
        self._permits = asyncio.Semaphore(0)
        self.waiting = 0

    async def __call__(self, length_bytes: int) -> None:
        self.waiting += 1
        await self._permits.acquire()
        self.waiting -= 1

    def allow(self, steps: int) -> None:
        for _ in range(steps):
            self._permits.release()


class SanitizeBench:
    """A bench whose LU takes four steps per pass. ``fill`` fills the volume with ``k``."""

    def __init__(self, volume: Volume | None = None, **options: object) -> None:
        # The options have different types.
        self.bench: Bench = make_bench(volume or FakeDisk(SIZE, BLOCK), **options)  # type: ignore[arg-type]
        self.lu = self.bench.lu
        self.store = FakeOperationStore()
        self.steps = Steps()
        self.lu.operation_store = self.store
        self.lu.throttle = self.steps

    async def fill(self) -> SanitizeBench:
        await self.bench.volume.write(0, b"k" * SIZE)
        return self

    async def overwrite(
        self, request: Overwrite | None = None, *, immed: bool = True, ause: bool = False, nexus: ITNexus = NEXUS_A
    ) -> TaskOutcome:
        data = (request or Overwrite(b"\xaa")).encode()
        flags = (0x80 if immed else 0) | (0x20 if ause else 0) | 0x01
        cdb = bytes((0x48, flags, 0, 0, 0, 0, 0)) + len(data).to_bytes(2, "big") + b"\0"
        return await self.bench.run(cdb, data, nexus)

    async def at_step(self) -> None:
        """Wait until the operation blocks before its next step."""
        await wait_until(lambda: self.steps.waiting > 0, within=5, what="a step of the operation")

    async def done(self) -> None:
        await wait_until(lambda: self.lu.operation is None, within=5, what="the operation's end")

    async def failed(self) -> None:
        def has_failed() -> bool:
            return self.lu.operation is not None and self.lu.operation.has_failed

        await wait_until(has_failed, within=5, what="the operation's failure")

    async def content(self) -> bytes:
        return bytes(await self.bench.volume.read(0, SIZE))
