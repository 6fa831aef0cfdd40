"""During a sanitize operation, an LU reports progress and accepts only status commands (SBC-3 4.11.2)."""

import pytest

from storage_model.standards.scsi_sanitize import Overwrite
from storage_model.standards.scsi_sense import decode_sense
from storage_model.standards.scsi_task import ScsiStatus
from target.scsi.commands.table import COMMAND_ROWS
from target.testing.harness.waiting import wait_until
from tests.conformance.scsi.bench import NEXUS_B
from tests.conformance.scsi.copy_bench import CopyBench, segment, segment_error
from tests.conformance.scsi.sanitize_bench import READ_ONE, REQUEST_SENSE, STEPS, SanitizeBench, Steps

pytestmark = pytest.mark.sample("one case")

IN_PROGRESS = "2h 04h/1Bh"
ALLOWED = {
    "INQUIRY",
    "REPORT_LUNS",
    "REQUEST_SENSE",
    "LOG_SENSE",
    "REPORT_SUPPORTED_OPERATION_CODES",
    "REPORT_SUPPORTED_TASK_MANAGEMENT_FUNCTIONS",
    "REPORT_TARGET_PORT_GROUPS",
    "REPORT_STATUS",
    "REPORT_ARRAY",
    "REPORT_PAIR_NAMES",
}


@pytest.fixture
async def unit():
    unit = await SanitizeBench().fill()
    await unit.overwrite(Overwrite(b"\xaa", 2))
    await unit.at_step()
    yield unit
    unit.steps.allow(2 * STEPS)
    await unit.done()


@pytest.mark.parametrize("row", COMMAND_ROWS, ids=lambda row: row.name)
async def test_only_the_allowed_commands_are_accepted(unit, row):
    cdb = bytes((row.operation_code, row.service_action or 0)).ljust(16, b"\0")
    outcome = await unit.bench.run(cdb, nexus=NEXUS_B)
    if row.name in ALLOWED:
        assert outcome.status is ScsiStatus.GOOD or str(decode_sense(outcome.sense)) != IN_PROGRESS
    else:
        assert str(decode_sense(outcome.sense)) == IN_PROGRESS


def test_allowed_names_exist_in_the_command_table():
    assert {row.name for row in COMMAND_ROWS} >= ALLOWED


async def test_request_sense_and_check_conditions_report_progress(unit):
    """Progress is in 65536ths of the whole operation, here two passes of four steps."""
    for done in range(1, 6):
        sense_data = decode_sense(await unit.bench.good(REQUEST_SENSE))
        assert (str(sense_data), sense_data.progress) == (IN_PROGRESS, (done - 1) * 65536 // 8)
        refused = await unit.bench.refused(READ_ONE)
        assert (str(refused), refused.progress) == (IN_PROGRESS, (done - 1) * 65536 // 8)
        unit.steps.allow(1)
        while unit.lu.operation.build_sense().progress == sense_data.progress:
            await unit.lu.operation.wait_for_progress()
        await unit.at_step()


async def test_second_sanitize_is_rejected(unit):
    assert str(decode_sense((await unit.overwrite(nexus=NEXUS_B)).sense)) == IN_PROGRESS


async def test_extended_copy_from_or_to_the_lu_is_aborted():
    """The copy manager's reads and writes get the same checks as host commands."""
    bench = CopyBench()
    bench.units[1].throttle = steps = Steps()
    await bench.run("48 81 0000000000 0005", Overwrite(b"x").encode(), lun=1)
    await wait_until(lambda: steps.waiting)
    sense_data = await bench.refused(segment(1, 0, 1))
    assert str(sense_data) == "Ah 0Dh/01h" and str(decode_sense(segment_error(sense_data).sense)) == IN_PROGRESS
    sense_data = await bench.refused(segment(0, 1, 1))
    assert str(sense_data) == "Ah 0Dh/01h" and str(decode_sense(segment_error(sense_data).sense)) == IN_PROGRESS
    steps.allow(4)
    await wait_until(lambda: bench.units[1].operation is None)


async def test_invalid_cdb_field_takes_precedence_over_sanitize_in_progress(unit):
    assert str(await unit.bench.refused("28 80 00000000 00 0001")) == "5h 24h/00h"
