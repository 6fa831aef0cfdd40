"""Helpers that add a volume and a pair to running arrays by a configuration reload."""

import asyncio

from storage_model.standards.scsi_task import ScsiStatus
from tests.support.array_process import reload_by_signal
from tests.support.hand_written_sites import ArrayUnderTest, HandWrittenSites
from tests.support.operated_array import OperatedArray

VOLUME = '[[volumes]]\nname = "later"\nlun = 7\nsize = "{}MiB"\nfile = "later.vol"\n'
PAIR = '[[pairs]]\nname = "later"\nvolume = "later"\n'
NOT_READY = b"\2"


async def reload(array: ArrayUnderTest, *sections: str) -> str:
    """Reload with ``sections`` appended to the initial configuration; return the log line with the result."""
    first = array.config.read_text().split("# later\n")[0]
    array.config.write_text("# later\n".join([first, "".join(sections)]))
    return await reload_by_signal(array)


async def write(array: OperatedArray, lun: int, lba: int, data: bytes) -> None:
    """Write ``data``, retrying on TASK SET FULL and NOT READY for up to 20 s, as an initiator would."""
    async with asyncio.timeout(20):
        outcome = await array.write(lun, lba, data)
        while outcome.status == ScsiStatus.TASK_SET_FULL or outcome.sense[2:3] == NOT_READY:
            outcome = await array.write(lun, lba, data)
    assert outcome.status == 0, outcome.sense.hex()


async def both_linked(arrays: HandWrittenSites) -> None:
    for array in (arrays.a, arrays.b):
        await array.until_linked(7)
