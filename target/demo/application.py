"""A simulated application that writes numbered records, and the check that none of them is lost. [IO]"""

import asyncio
import itertools
import time

from initiator_shim.initiator.session_errors import SessionError
from storage_model.standards.scsi_task import ScsiStatus
from target.demo.disk import DemoDisk, format_outcome
from target.demo.sites import TIMEOUT_SECONDS
from target.demo.transcript import Transcript
from target.harness.waiting import wait_until

_WRITE_INTERVAL_SECONDS = 0.01
_RECORDS_PER_STEP = 25


class Records:
    """The records of one volume, from both hosts. Record ``n`` is in block ``n``, and is written only once."""

    def __init__(self) -> None:
        self.numbers = itertools.count()
        self.acknowledged: dict[int, str] = {}

    async def check_readable(self, disk: DemoDisk, site: str, transcript: Transcript) -> None:
        """Check that ``disk`` has every record that was acknowledged so far. Raises CheckFailed."""
        expected = dict(self.acknowledged)
        lost = [number for number, text in expected.items() if await disk.read(number) != text]
        transcript.check(f"{site} has all {len(expected)} acknowledged records", not lost, f"{len(lost)} are lost")


class Application:
    """A task that writes records until :meth:`stop`, or until its session ends. It continues after a failed write."""

    def __init__(self, host: str, disk: DemoDisk, records: Records) -> None:
        self.written = 0
        self.slowest_write_seconds = 0.0
        self.error = ""
        """The result of the latest write that failed."""
        self._host = host
        self._disk = disk
        self._records = records
        self._is_stopped = False
        self._task = asyncio.create_task(self._run())

    async def wait_for_progress(self) -> None:
        """Wait until some more records are acknowledged. Raises WaitTimeout."""
        goal = self.written + _RECORDS_PER_STEP
        await wait_until(
            lambda: self.written >= goal, within=TIMEOUT_SECONDS, what=f"successful writes by {self._host}"
        )

    async def wait_for_error(self) -> str:
        """Wait until a write has failed, and return its result. Raises WaitTimeout."""
        return await wait_until(lambda: self.error, what=f"a rejected write by {self._host}")

    async def stop(self) -> None:
        """Stop after the write in flight, so that its acknowledgement counts."""
        self._is_stopped = True
        await self._task

    async def _run(self) -> None:
        try:
            while not self._is_stopped:
                await self._write_record(next(self._records.numbers))
                await asyncio.sleep(_WRITE_INTERVAL_SECONDS)
        except SessionError as error:
            self.error = str(error)

    async def _write_record(self, number: int) -> None:
        text = f"record {number} from {self._host}"
        started_at = time.monotonic()
        outcome = await self._disk.write(number, text)
        self.slowest_write_seconds = max(self.slowest_write_seconds, time.monotonic() - started_at)
        if outcome.status == ScsiStatus.GOOD:
            self._records.acknowledged[number] = text
            self.written += 1
        else:
            self.error = format_outcome(outcome)
