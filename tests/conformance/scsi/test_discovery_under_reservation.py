"""Commands that a standby host sends only at disk discovery succeed while another host holds the reservation.

Linux reads the mode pages at discovery, not at takeover. After RESERVATION CONFLICT it would assume that the disk has
no write cache and never flush it.
"""

import pytest

from storage_model.standards.scsi_mode import CACHING_WCE, ModePage
from storage_model.standards.scsi_task import ScsiStatus

pytestmark = pytest.mark.sample("one case")

RESERVE = "16"
PERSISTENT = [("5f 00 00 00 00 00000018 00", 0, 1), ("5f 01 03 00 00 00000018 00", 1, 0)]
"""(CDB, key, service action key) for REGISTER, then for RESERVE with Exclusive Access."""


async def reserve(bench, persistent):
    if not persistent:
        await bench.good(RESERVE)
        return
    for cdb, key, action_key in PERSISTENT:
        await bench.good(cdb, key.to_bytes(8) + action_key.to_bytes(8) + bytes(8))


@pytest.mark.parametrize("persistent", [False, True], ids=["RESERVE", "PERSISTENT RESERVE"])
async def test_caching_page_is_readable_by_another_nexus(bench, persistent):
    await reserve(bench, persistent)
    byte, bit = CACHING_WCE
    six = await bench.good("1a 08 08 00 20 00", nexus=bench.nexus_b)
    ten = await bench.good("5a 08 08 00 00 00 00 00 20 00", nexus=bench.nexus_b)
    for header, data in ((4, six), (8, ten)):
        assert data[header] == ModePage.CACHING
        assert data[header + byte] & bit


@pytest.mark.parametrize("persistent", [False, True], ids=["RESERVE", "PERSISTENT RESERVE"])
@pytest.mark.parametrize(
    "cdb",
    [
        pytest.param("12 01 b0 00 ff 00", id="INQUIRY"),
        pytest.param("a0 00 00 000000 00000100 00 00", id="REPORT LUNS"),
        pytest.param("25", id="READ CAPACITY(10)"),
        pytest.param("9e 10 0000000000000000 00000020 00 00", id="READ CAPACITY(16)"),
        pytest.param("1a 00 3f 00 04 00", id="MODE SENSE, whether it is write-protected"),
        pytest.param("1a 00 0a 00 ff 00", id="MODE SENSE of the Control page"),
        pytest.param("4d 00 40 00 00 00 00 00ff 00", id="LOG SENSE"),
        pytest.param("a3 0a 00000000 000000ff 00 00", id="REPORT TARGET PORT GROUPS"),
        pytest.param("a3 0c 01 93 0000 000000ff 00 00", id="REPORT SUPPORTED OPERATION CODES, of WRITE SAME"),
        pytest.param("a3 0d 00 00 0000 000000ff 00 00", id="REPORT SUPPORTED TASK MANAGEMENT FUNCTIONS"),
    ],
)
async def test_discovery_commands_succeed_for_another_nexus(bench, persistent, cdb):
    await reserve(bench, persistent)
    await bench.good(cdb, nexus=bench.nexus_b)


@pytest.mark.parametrize("cdb", ["1a 00 3f 00 ff 00", "5a 00 3f 00 00 00 00 00ff 00"], ids=["6", "10"])
async def test_mode_sense_of_all_pages_conflicts_only_under_scsi2_reserve(bench, cdb):
    """SPC-2 table 10 and libiscsi's tests require the conflict. No host needs all pages to discover the disk."""
    await reserve(bench, False)
    assert (await bench.run(cdb, nexus=bench.nexus_b)).status is ScsiStatus.RESERVATION_CONFLICT
    await bench.good("17")
    await reserve(bench, True)
    await bench.good(cdb, nexus=bench.nexus_b)


@pytest.mark.parametrize("cdb", ["85", "a1"], ids=["ATA PASS-THROUGH(16)", "ATA PASS-THROUGH(12)"])
async def test_unsupported_command_returns_invalid_opcode_instead_of_conflict(bench, cdb):
    await reserve(bench, False)
    assert (await bench.refused(cdb, nexus=bench.nexus_b)).asc_ascq == 0x2000


async def test_mode_select_by_another_nexus_conflicts(bench):
    await reserve(bench, False)
    outcome = await bench.run("15 10 00 00 04 00", bytes(4), bench.nexus_b)
    assert outcome.status is ScsiStatus.RESERVATION_CONFLICT, "MODE SELECT"
