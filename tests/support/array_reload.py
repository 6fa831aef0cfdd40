"""A single array in a child process or in the test's process, and reloads of its configuration."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from initiator_shim.initiator.transport import IscsiSession
from target.array.array import Array
from target.array.reload import Reloader
from target.configuration.config import ArrayConfig
from target.health.monitor import HealthMonitor
from tests.support.array_process import ArrayProcess, reload_by_signal
from tests.support.cdbs import READ_CAPACITY_10

ARRAY = '[array]\nportals = ["127.0.0.1:0"]\n'
VOLUME = '[[volumes]]\nname = "v{0}"\nlun = {0}\nfile = "v{0}.img"\nsize = "{1}MiB"\n'


@asynccontextmanager
async def started_array(config: ArrayConfig) -> AsyncIterator[Array]:
    """Run an array in this process for the duration of a ``with`` block."""
    array = Array.open(config, HealthMonitor)
    await array.start()
    try:
        yield array
    finally:
        await array.stop()


async def reload_array(array: Array, config: ArrayConfig) -> None:
    """Reload an array of this process as if its configuration file now held ``config``. Raises UserError."""
    await Reloader(array, lambda sources: config).reapply()


@dataclass
class Served:
    array: ArrayProcess
    config: Path
    session: IscsiSession

    async def reload(self, *sections: str) -> str:
        """Rewrite the configuration file, send SIGHUP, and return the log line with the result."""
        self.config.write_text(ARRAY + "".join(sections))
        return await reload_by_signal(self.array)

    async def sense(self, lun: int, cdb: bytes = bytes(6)) -> str:
        """Execute ``cdb`` and return the sense key and ASC/ASCQ in hex, or an empty string for GOOD."""
        outcome = await self.session.execute(lun, cdb, data_in_length=512 if cdb[0] else 0)
        return f"{outcome.sense[2]:x} {outcome.sense[12:14].hex()}" if outcome.status != 0 else ""

    async def capacity(self, lun: int) -> int:
        outcome = await self.session.execute(lun, READ_CAPACITY_10, data_in_length=8)
        assert outcome.status == 0
        return (int.from_bytes(outcome.data_in[:4]) + 1) * 512
