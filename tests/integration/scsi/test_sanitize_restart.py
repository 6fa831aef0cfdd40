"""SANITIZE in an array process: other LUNs stay available, and it resumes after a crash or a stop."""

import signal
from pathlib import Path

import pytest

from initiator_shim.initiator.task import ScsiOutcome
from initiator_shim.initiator.transport import IscsiSession
from initiator_shim.named_commands import build_command
from storage_model.standards.scsi_sanitize import Overwrite
from storage_model.standards.scsi_sense import SenseData, decode_sense
from target.testing.harness.waiting import wait_until
from tests.support.array_process import ArrayProcess
from tests.support.cdbs import TEST_UNIT_READY, read_cdb, write_cdb

MIB = 1 << 20
SIZE = 16 * MIB
# One pass takes 2 s. The array is stopped in the second pass and must not repeat the first.
ARGUMENTS = (
    *("--portal", "127.0.0.1:0", "--background-rate", "8MiB"),
    *("--volume", "16MiB,name=sanitized", "--volume", "16MiB,name=other"),
)
PATTERN = b"\x5a\xa5"


async def started(directory: Path, name: str) -> ArrayProcess:
    return await ArrayProcess(directory, *ARGUMENTS, "--state-dir", str(directory / "state"), name=name).start()


async def sense_of(session: IscsiSession) -> SenseData:
    outcome = await session.execute(0, *build_command("REQUEST SENSE", read=252))
    return decode_sense(outcome.data_in)


async def start_sanitizing(session: IscsiSession) -> None:
    for lba in range(0, SIZE // 512, 2048):
        cdb = write_cdb(lba, 2048)
        assert not (await session.execute(0, cdb, b"secret!!" * (MIB // 8))).status
    data = Overwrite(PATTERN, 2).encode()
    assert not (
        await session.execute(
            0, build_command("SANITIZE/OVERWRITE", immed=True, parameter_list_length=len(data)).cdb, data
        )
    ).status


async def is_half_done(session: IscsiSession) -> bool:
    sense = await sense_of(session)
    assert str(sense) == "2h 04h/1Bh" and sense.progress is not None
    return sense.progress > 0x8800


async def read(session: IscsiSession, lun: int, lba: int, blocks: int) -> ScsiOutcome:
    cdb = read_cdb(lba, blocks)
    return await session.execute(lun, cdb, data_in_length=blocks * 512)


@pytest.mark.slow
@pytest.mark.parametrize("end", [signal.SIGKILL, signal.SIGTERM])
async def test_sanitize_resumes_after_a_restart(tmp_path: Path, end: signal.Signals) -> None:
    array = await started(tmp_path, "array")
    try:
        session = await array.connect()
        await start_sanitizing(session)
        await wait_until(lambda: is_half_done(session), within=20, what="more than 50 % progress")
        await session.execute(1, TEST_UNIT_READY)
        assert (await read(session, 1, 0, 8)).data_in == bytes(4096), "the other unit is served"
        assert decode_sense((await read(session, 0, 0, 8)).sense).progress
        if end is signal.SIGKILL:
            await array.process.kill()
        else:
            session.close()
            await array.end_by(end)
        assert b"secret" not in (tmp_path / "state" / "sanitized.img").read_bytes(), "the first pass is on the medium"
        array = await started(tmp_path, "again")
        session = await array.connect()
        assert ((await sense_of(session)).progress or 0) >= 0x8000, "not from the beginning"
        assert str(decode_sense((await read(session, 0, 0, 8)).sense)) == "2h 04h/1Bh"
        await wait_until(lambda: "overwriting completed" in array.log, within=20, what="the end of the sanitize")
        assert (await read(session, 0, 0, 256)).data_in == PATTERN * (256 * 256)
        assert (tmp_path / "state" / "sanitized.img").read_bytes() == PATTERN * (SIZE // 2)
        session.close()
        await array.end_by(signal.SIGTERM)
        assert "started at 50 %" in array.log
        array = await started(tmp_path, "third")
        assert "sanitize" not in array.log, "it was done, and is not done again"
    finally:
        await array.process.end()
