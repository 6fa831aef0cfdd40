"""Sanitize failure mode: data stays inaccessible until the mode is exited (SBC-3 4.11.3, 5.24.2.5)."""

import asyncio

import pytest

from storage_model.standards.scsi_sense import decode_sense
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import MediumFailure, SpaceExhausted
from tests.conformance.scsi.sanitize_bench import READ_ONE, REQUEST_SENSE, SIZE, STEPS, WRITE_ONE, SanitizeBench

pytestmark = pytest.mark.sample("one case")

FAILED = "3h 31h/03h"
EXIT = "48 1f"


async def failed_unit(*, ause: bool, error: Exception | None = None) -> SanitizeBench:
    unit = await SanitizeBench().fill()
    unit.bench.volume.fail("write", error, at=1 << 20)
    unit.steps.allow(STEPS)
    outcome = await unit.overwrite(immed=False, ause=ause)
    assert str(decode_sense(outcome.sense)) == FAILED, "SANITIZE COMMAND FAILED"
    unit.bench.volume.repair()
    return unit


@pytest.mark.parametrize("error", [MediumFailure("injected"), SpaceExhausted("full"), OSError("a bug")])
async def test_failure_is_returned_to_sanitize_and_later_commands(error):
    unit = await failed_unit(ause=False, error=error)
    for cdb in ("00", READ_ONE, WRITE_ONE, "1a 00 3f 00 ff", "1b 00 00 00 01", "04", "35"):
        assert str(await unit.bench.refused(cdb, bytes(512))) == FAILED
    assert str(decode_sense(await unit.bench.good(REQUEST_SENSE))) == FAILED
    await unit.bench.good("12 00 00 00 60")
    assert unit.store.current is not None and unit.store.current.has_failed


async def test_only_a_successful_sanitize_exits_restricted_failure_mode():
    unit = await failed_unit(ause=False)
    assert str(await unit.bench.refused(EXIT)) == "5h 24h/00h"
    unit.steps.allow(STEPS)
    outcome = await unit.overwrite(immed=False, ause=True)
    assert str(decode_sense(outcome.sense)) == "5h 24h/00h", "AUSE cannot leave the restricted mode"
    assert (await unit.overwrite(immed=False)).status is ScsiStatus.GOOD
    await unit.bench.good(READ_ONE)
    assert await unit.content() == b"\xaa" * SIZE and unit.store.current is None


async def test_exit_failure_mode_exits_unrestricted_failure_mode():
    unit = await failed_unit(ause=True)
    await unit.bench.good(EXIT)
    await unit.bench.good(READ_ONE)
    assert unit.store.current is None


async def test_exit_without_a_failure_is_no_error():
    await SanitizeBench().bench.good(EXIT)


async def test_exit_with_a_parameter_list_is_rejected():
    assert str(await SanitizeBench().bench.refused("48 1f 0000000000 0008", bytes(8))) == "5h 24h/00h"


async def test_operation_that_cannot_be_persisted_does_not_start():
    """The operation could not be resumed after a restart."""
    unit = await SanitizeBench().fill()
    unit.store.broken = True
    assert str(decode_sense((await unit.overwrite()).sense)) == "4h 44h/00h"
    assert unit.lu.operation is None and await unit.content() == b"k" * SIZE
    await unit.bench.good(READ_ONE)


async def test_failure_mode_remains_if_metadata_cannot_be_written():
    unit = await failed_unit(ause=True)
    unit.store.broken = True
    assert (await unit.overwrite()).status is ScsiStatus.CHECK_CONDITION
    assert str(await unit.bench.refused(READ_ONE)) == FAILED
    assert (await unit.bench.run(EXIT)).status is ScsiStatus.CHECK_CONDITION
    assert str(await unit.bench.refused(READ_ONE)) == FAILED


async def test_exit_does_not_clear_a_concurrently_started_operation():
    """A new operation starts while the exit is being persisted. The LU must stay inaccessible throughout."""
    unit = await failed_unit(ause=True)
    save = unit.store.save
    permits = asyncio.Semaphore(0)

    async def slow(operation):
        await permits.acquire()
        await save(operation)

    unit.store.save = slow  # type: ignore[method-assign]
    leaving = asyncio.create_task(unit.bench.run(EXIT))
    await asyncio.sleep(0)
    again = asyncio.create_task(unit.overwrite(ause=True))
    await asyncio.sleep(0)
    permits.release()
    assert (await leaving).status is ScsiStatus.GOOD
    assert not unit.lu.is_accessible
    for _ in range(STEPS):
        permits.release()
    assert (await again).status is ScsiStatus.GOOD
    unit.steps.allow(STEPS)
    await unit.done()
