"""REQUEST SENSE (SPC-4 6.39)."""

import pytest

from storage_model.standards.scsi_sense import AscAscq, decode_sense
from storage_model.standards.scsi_target_port_groups import AccessState
from storage_model.standards.scsi_task import ScsiStatus
from tests.conformance.scsi.target_ports import PORT_2_A, with_two_ports

pytestmark = pytest.mark.sample("one case")


async def test_no_sense_when_nothing_is_pending(bench):
    data = await bench.good("03 00 00 00 fc 00")
    assert len(data) == 18 and data[0] == 0x70
    assert (decode_sense(data).sense_key, decode_sense(data).asc_ascq) == (0, 0)


async def test_desc_bit_selects_descriptor_format(bench):
    assert (await bench.good("03 01 00 00 fc 00"))[0] == 0x72


async def test_unit_attention_is_returned_as_data_and_cleared(bench):
    bench.lu.unit_attentions.establish(AscAscq.BUS_DEVICE_RESET_FUNCTION_OCCURRED)
    sense = decode_sense(await bench.good("03 00 00 00 fc 00"))
    assert (sense.sense_key, sense.asc_ascq) == (0x6, 0x2903)
    await bench.good("00 00 00 00 00 00")


async def test_unknown_lun_returns_lu_not_supported_as_data(bench):
    outcome = await bench.run("03 00 00 00 fc 00", lun=9)
    assert outcome.status is ScsiStatus.GOOD
    assert decode_sense(bytes(outcome.data_in)).asc_ascq == 0x2500


@pytest.mark.parametrize(
    ("state", "asc_ascq"), [(AccessState.STANDBY, 0x040B), (AccessState.UNAVAILABLE, 0x040C)], ids=str
)
async def test_standby_or_unavailable_port_reports_its_state(bench, state, asc_ascq):
    """REQUEST SENSE returns the same sense as TEST UNIT READY on that port. The other port stays ready."""
    with_two_ports(bench, port_2=state)
    sense = decode_sense(await bench.good("03 00 00 00 fc 00", nexus=PORT_2_A))
    assert (sense.sense_key, sense.asc_ascq) == (0x2, asc_ascq)
    assert (await bench.refused("00", nexus=PORT_2_A)).asc_ascq == asc_ascq
    assert decode_sense(await bench.good("03 00 00 00 fc 00")).sense_key == 0
