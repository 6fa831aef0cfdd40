"""The demo's check for lost records."""

from contextlib import closing
from pathlib import Path

import pytest

from target.demo.application import Application, Records
from target.demo.disk import DemoDisk
from target.demo.transcript import CheckFailed, Transcript
from target.testing.harness.arrays import ArrayProgram
from target.testing.harness.processes import running


async def test_lost_record_fails_the_check(tmp_path: Path) -> None:
    transcript = Transcript(is_verbose=False)
    records = Records()
    async with running(ArrayProgram(tmp_path, "--portal=127.0.0.1:0", "--volume=1M", name="array")) as array:
        with closing(await array.connect("iqn.2026-11.org.example:host")) as session:
            disk = DemoDisk(session, 0)
            application = Application("host", disk, records)
            await application.wait_for_progress()
            await application.stop()
            await records.check_readable(disk, "berlin", transcript)

            await disk.write(0, "")
            await disk.write(application.written - 1, await disk.read(1))
            with pytest.raises(CheckFailed, match="2 are lost"):
                await records.check_readable(disk, "berlin", transcript)
