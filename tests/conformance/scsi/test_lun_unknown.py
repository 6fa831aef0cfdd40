"""Commands to an unknown LUN return LOGICAL UNIT NOT SUPPORTED (SAM-5 4.7, SPC-4 annex F)."""

import pytest

from storage_model.standards.scsi_sense import decode_sense
from storage_model.standards.scsi_task import ScsiStatus

pytestmark = pytest.mark.sample("one case")


@pytest.mark.parametrize("cdb", ["00", "28 00 00000000 00 0001", "25", "12 01 00 00 ff", "1a 00 3f 00 ff", "c0"])
async def test_command_to_unknown_lun_is_rejected(bench, cdb):
    outcome = await bench.run(cdb, lun=3)
    assert outcome.status is ScsiStatus.CHECK_CONDITION
    sense = decode_sense(outcome.sense)
    assert (sense.sense_key, sense.asc_ascq) == (0x5, 0x2500)
