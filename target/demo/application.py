"""A simulated application that writes numbered records, and the check that none of them is lost. [IO]"""

import asyncio
import itertools
import time
from contextlib import suppress

from initiator_shim.initiator.session_errors import SessionError
from storage_model.standards.scsi_task import ScsiStatus
from target.demo.disk import DemoDisk, ReadFailed
from target.demo.sites import TIMEOUT_SECONDS
from target.demo.transcript import Transcript
from target.testing.harness.waiting import wait_until

_WRITE_INTERVAL_SECONDS = 0.02
_READ_RETRY_SECONDS = 0.1
_RECORDS_PER_STEP = 10


class Records:
    """The records of one volume, from both hosts. Record ``n`` is in block ``n``, and is written only once."""

    def __init__(self) -> None:
        self.numbers = itertools.count()
        self.acknowledged: dict[int, str] = {}

    async def check_readable(self, disk: DemoDisk, host: str, transcript: Transcript) -> None:
        """Check that ``disk`` has every record that was acknowledged so far. Raises CheckFailed."""
        expected = dict(self.acknowledged)
        lost = [number for number, text in expected.items() if await _read_record(disk, number) != text]
        transcript.check(f"{host} reads all {len(expected)} acknowledged records", not lost, f"{len(lost)} are lost")


async def _read_record(disk: DemoDisk, number: int) -> str:
    """Read a block, with retries: an overloaded machine can drop the link, and a secondary then awaits its resync."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        with suppress(ReadFailed):
            return await disk.read(number)
        await asyncio.sleep(_READ_RETRY_SECONDS)
    return await disk.read(number)


class Application:
    """A task that writes records until :meth:`stop`, or until its session ends. It continues after a failed write."""

    def __init__(self, host: str, disk: DemoDisk, records: Records) -> None:
        self.written = 0
        self._host = host
        self._disk = disk
        self._records = records
        self._is_stopped = False
        self._task = asyncio.create_task(self._run())

    async def wait_for_progress(self, records: int = _RECORDS_PER_STEP) -> None:
        """Wait until this many more ``records`` are acknowledged. Raises WaitTimeout."""
        goal = self.written + records
        await wait_until(
            lambda: self.written >= goal, within=TIMEOUT_SECONDS, what=f"successful writes by {self._host}"
        )

    async def stop(self) -> None:
        """Stop after the write in flight, so that its acknowledgement counts."""
        self._is_stopped = True
        await self._task

    async def _run(self) -> None:
        with suppress(SessionError):
            while not self._is_stopped:
                await self._write_record(next(self._records.numbers))
                await asyncio.sleep(_WRITE_INTERVAL_SECONDS)

    async def _write_record(self, number: int) -> None:
        text = f"record {number} from {self._host}"
        outcome = await self._disk.write(number, text)
        if outcome.status == ScsiStatus.GOOD:
            self._records.acknowledged[number] = text
            self.written += 1
