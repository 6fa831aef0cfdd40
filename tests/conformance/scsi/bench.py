"""Test bench: a device server with one fake disk and two I_T nexuses, driven by CDBs."""

from dataclasses import dataclass, field

from storage_model.nexus import ITNexus
from storage_model.options.write_cache import CacheSetting
from storage_model.standards.scsi_sense import SenseData, decode_sense
from storage_model.standards.scsi_task import ScsiStatus, TaskFunction
from target.catalog.tuning import Tuning
from target.scsi.device_server import DeviceServer
from target.scsi.unit.logical_unit import LogicalUnit, UnitIdentity
from target.scsi.unit.task import ScsiTask, TaskOutcome
from tests.support.fake_disk import FakeDisk

BLOCK = 512
BLOCKS = 2048
NEXUS_A = ITNexus("iqn.2026-11.org.example:a", b"\x80\0\0\0\0\x01")
NEXUS_B = ITNexus("iqn.2026-11.org.example:b", b"\x80\0\0\0\0\x02")
ABORTING_FUNCTIONS = (
    TaskFunction.ABORT_TASK,
    TaskFunction.ABORT_TASK_SET,
    TaskFunction.CLEAR_TASK_SET,
    TaskFunction.LOGICAL_UNIT_RESET,
    TaskFunction.TARGET_WARM_RESET,
    TaskFunction.TARGET_COLD_RESET,
)
"""The task management functions that abort tasks (SAM-5 7), from the narrowest scope to the widest."""


@dataclass
class Bench:
    """A device server with one LU, and methods that send commands to it.

    ``run`` returns the outcome. ``good`` asserts GOOD and returns the Data-In. ``refused`` asserts CHECK CONDITION and
    returns the decoded sense data.
    """

    server: DeviceServer
    lu: LogicalUnit
    volume: FakeDisk
    nexus_a: ITNexus = NEXUS_A
    nexus_b: ITNexus = NEXUS_B
    block: int = BLOCK
    blocks: int = BLOCKS
    tag: int = field(default=0)

    def task(self, cdb: bytes | str, data_out: bytes = b"", nexus: ITNexus = NEXUS_A, lun: int = 0) -> ScsiTask:
        self.tag += 1
        raw = bytes.fromhex(cdb) if isinstance(cdb, str) else cdb
        return ScsiTask(nexus, lun, self.tag, raw.ljust(16, b"\0"), data_out, 1 << 24)

    async def run(self, cdb: bytes | str, data_out: bytes = b"", nexus: ITNexus = NEXUS_A, lun: int = 0) -> TaskOutcome:
        return await self.server.execute(self.task(cdb, data_out, nexus, lun))

    async def good(self, cdb: bytes | str, data_out: bytes = b"", nexus: ITNexus = NEXUS_A) -> bytes:
        outcome = await self.run(cdb, data_out, nexus)
        assert outcome.status is ScsiStatus.GOOD, outcome
        return bytes(outcome.data_in)

    async def refused(self, cdb: bytes | str, data_out: bytes = b"", nexus: ITNexus = NEXUS_A) -> SenseData:
        outcome = await self.run(cdb, data_out, nexus)
        assert outcome.status is ScsiStatus.CHECK_CONDITION, outcome
        assert not outcome.data_in
        return decode_sense(outcome.sense)


def make_bench(volume: FakeDisk | None = None, **options: object) -> Bench:
    volume = volume or FakeDisk(BLOCKS * BLOCK, BLOCK)
    lu = LogicalUnit(0, volume, UnitIdentity("30095-0"), **options)  # type: ignore[arg-type]
    server = DeviceServer({0: lu})
    for nexus in (NEXUS_A, NEXUS_B):
        server.nexus_established(nexus)
        lu.unit_attentions.take(nexus)
    return Bench(server, lu, volume)


def make_cached_bench() -> Bench:
    """Return a bench with the write cache on. By default every write has FUA, whatever its command."""
    return make_bench(tuning=Tuning(write_cache=CacheSetting.ON))


def stalled_disk(size_bytes: int = BLOCKS * BLOCK) -> FakeDisk:
    """Return a disk that holds all writes until ``release``."""
    disk = FakeDisk(size_bytes, BLOCK)
    disk.hold("write")
    return disk
