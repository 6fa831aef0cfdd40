"""A single array in a child process, with helpers to connect to it, read its log and stop it."""

import os
import re
import signal
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

from initiator_shim.initiator.transport import DEFAULT_ISID, IscsiSession
from initiator_shim.named_commands import build_command
from storage_model.standards.scsi_pages import Association, decode_designators
from target.testing.harness.arrays import ArrayProgram
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import TEST_UNIT_READY

STOP_SECONDS = 6.0
"""Limit for an array's exit after a signal on a busy machine. An array that waited for a logout would take 10 s."""
HOST = "iqn.2026-11.org.example:host"


class ArrayProcess(ArrayProgram):
    """An array with the checks that tests of a single array share."""

    def __init__(self, directory: Path, *arguments: str, name: str = "array", wrapper: Sequence[str] = ()) -> None:
        super().__init__(directory, *arguments, name=name, wrapper=wrapper)

    def log_of(self, name: str) -> list[str]:
        """Return the log lines about connection ``name`` (``address:port``), except for normal login and close."""
        about = re.compile(rf" (INFO|WARNING|ERROR|CRITICAL) \S+ {re.escape(name)}\b")
        regular = (": logged in", ": connection closed")
        return [line for line in self.log.splitlines() if about.search(line) and not any(w in line for w in regular)]

    async def connect(self, initiator_name: str = HOST, isid: bytes = DEFAULT_ISID) -> IscsiSession:
        """Log in and clear the power-on unit attention of LUN 0."""
        session = await super().connect(initiator_name, isid)
        await session.execute(0, TEST_UNIT_READY)
        return session

    async def assert_serving(self) -> None:
        """Assert that a new initiator can log in and that TEST UNIT READY returns GOOD."""
        session = await self.connect("iqn.2026-11.org.example:healthy", bytes.fromhex("00023d0000fe"))
        assert (await session.execute(0, TEST_UNIT_READY)).status == 0
        await session.logout()

    async def end_by(self, number: signal.Signals) -> float:
        """Send the signal and return the seconds until the array exits. Assert status 0 and no logged traceback."""
        started = time.monotonic()
        os.kill(self.process.pid, number)
        await wait_until(lambda: not self.process.running, within=10, what=f"the array's end by {number.name}")
        seconds = time.monotonic() - started
        assert self.process.exit_status == 0, self.log
        assert "Traceback" not in self.log, self.log
        return seconds


@asynccontextmanager
async def running_array(directory: Path, *arguments: str, name: str = "array") -> AsyncIterator[ArrayProcess]:
    """Run an array for the duration of a ``with`` block; it must then exit cleanly on SIGTERM."""
    array = ArrayProcess(directory, *(arguments or ("--portal", "127.0.0.1:0", "--volume", "64MiB")), name=name)
    try:
        yield await array.start()
        if array.process.running:
            await array.end_by(signal.SIGTERM)
    finally:
        await array.stop()


async def identity(session: IscsiSession, lun: int) -> tuple[object, ...]:
    """Return the LU's Unit Serial Number VPD page and its logical unit designators."""
    pages = [
        (await session.execute(lun, *build_command("INQUIRY", page_code=page, read=1024))).data_in
        for page in (0x80, 0x83)
    ]
    unit = (one for one in decode_designators(pages[1]) if one.association == Association.LOGICAL_UNIT)
    return bytes(pages[0]), *unit


async def reload_by_signal(array: ArrayProgram) -> str:
    """Send SIGHUP, and return the log line with the result of the reload."""
    before = len(array.log)
    os.kill(array.process.pid, signal.SIGHUP)

    def find_result() -> str:
        return next((line for line in array.log[before:].splitlines() if "onfiguration " in line), "")

    return await wait_until(find_result, what="the result of the reload")
