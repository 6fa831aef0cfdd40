"""A shim in a child process, and hosts that log in through it."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from initiator_shim.initiator.transport import IscsiSession
from storage_model.standards.scsi_sense import SenseKey
from storage_model.standards.scsi_task import ScsiStatus
from target.testing.harness.arrays import ArrayProgram, Shim
from tests.support.cdbs import TEST_UNIT_READY

GOOD = ScsiStatus.GOOD
CHECK_CONDITION = ScsiStatus.CHECK_CONDITION
RESERVATION_CONFLICT = ScsiStatus.RESERVATION_CONFLICT
PLAIN_TARGET = "iqn.2026-11.org.pairvol:plain"


@asynccontextmanager
async def plain_array(directory: Path) -> AsyncIterator[int]:
    """Run an array without pairs and yield its port."""
    arguments = ["--portal", "127.0.0.1:0", "--volume", "64MiB", "--volume", "16MiB,block=4096", "--iqn", PLAIN_TARGET]
    array = await ArrayProgram(directory, *arguments, name="array").start()
    try:
        yield array.port
    finally:
        await array.stop()


class ShimUnderTest(Shim):
    """A shim that a test's hosts log in through."""

    async def host(self, name: str = "host", number: int = 1, *, digests: bool = False) -> IscsiSession:
        """Log in through the shim and clear unit attentions; ``number`` selects the ISID."""
        initiator_name = f"iqn.2026-11.org.example:{name}"
        isid = b"\x80" + number.to_bytes(5)
        session = await IscsiSession.connect(*self.address, self.iqn, initiator_name, isid, 5.0, digests=digests)
        for lun in range(len(self.urls)):
            while (outcome := await session.execute(lun, TEST_UNIT_READY)).status == CHECK_CONDITION:
                if outcome.sense[2] & 0xF != SenseKey.UNIT_ATTENTION:
                    break
        return session


@asynccontextmanager
async def shim(directory: Path, array_port: int, *options: str, name: str = "shim") -> AsyncIterator[ShimUnderTest]:
    arguments = ["--listen", "127.0.0.1:0", "--array", f"127.0.0.1:{array_port}", "--name", name, *options]
    running = await ShimUnderTest(directory, *arguments, name=name).start()
    try:
        yield running
    finally:
        await running.stop()
