"""A segment error returns COPY ABORTED with the segment number, the failing LU and the cause (SPC-4 6.4.3.3)."""

from dataclasses import replace

import pytest

from storage_model.standards.scsi_copy import CopyRequest
from storage_model.standards.scsi_pages import Designator, DesignatorType
from storage_model.standards.scsi_sense import decode_sense
from storage_model.volume import SpaceExhausted
from tests.conformance.scsi.copy_bench import PATTERN, SIZE, CopyBench, segment, segment_error, sense
from tests.support.scsi_codecs import encode_copy_request

pytestmark = pytest.mark.sample("one case")

LAST = SIZE // 512
GOOD = segment(0, 1, 4)


@pytest.mark.parametrize(
    ("bad", "code", "byte"),
    [
        (segment(3, 1, 1), "08h/04h", 4),  # CSCD index out of range: UNREACHABLE COPY TARGET
        (segment(0, 0x07FF, 1), "08h/04h", 6),
        (segment(0, 1, 2, LAST - 1, 0), "00h/00h", 12),  # beyond the last block of the source
        (segment(0, 1, 2, 0, LAST - 1), "00h/00h", 20),
        (segment(0, 1, 1, (1 << 64) - 1, 0), "00h/00h", 12),
    ],
)
async def test_invalid_segment_is_reported_with_its_number_and_field(bad, code, byte):
    bench = await CopyBench().fill()
    sense_data = await bench.refused(GOOD, bad)
    assert (str(sense_data), segment_error(sense_data).number) == (f"Ah {code}", 1)
    assert (await bench.content(1))[:2048] == PATTERN[:2048], "the segment before was copied"
    raw = (await bench.copy(bench.request(GOOD, bad))).sense
    assert raw[15] == 0xA0 and raw[16:18] == byte.to_bytes(2, "big"), "SKSV, SD: a byte of the segment descriptor"


@pytest.mark.parametrize(
    ("changes", "code"),
    [
        ({"designator": Designator(DesignatorType.NAA, b"\x30" + bytes(7))}, "0Dh/02h"),  # no such unit
        ({"null": True}, "0Dh/02h"),
        ({"peripheral_type": 1}, "0Dh/03h"),  # the LU is not a tape
        ({"block_length": 4096}, "0Dh/03h"),  # the LU has 512-byte blocks
    ],
)
async def test_cscd_that_does_not_match_an_lu_aborts_the_copy(changes, code):
    bench = await CopyBench().fill()
    request = CopyRequest([bench.cscd(0), bench.cscd(1, **changes)], [segment(0, 1, 1)])
    assert str(sense(await bench.copy(encode_copy_request(request)))) == f"Ah {code}"
    request = CopyRequest([bench.cscd(0, **changes), bench.cscd(1)], [segment(0, 1, 1)])
    assert str(sense(await bench.copy(encode_copy_request(request)))) == f"Ah {code}"


async def test_cscd_block_length_of_zero_is_not_checked():
    bench = await CopyBench().fill()
    request = CopyRequest([bench.cscd(0), bench.cscd(1, block_length=0)], [segment(0, 1, 1)])
    assert not (await bench.copy(encode_copy_request(request))).status


@pytest.mark.parametrize("descriptor_format", [False, True])
async def test_destination_error_is_reported_as_third_party_device_failure(descriptor_format):
    """The sense data includes the destination's status and sense data, and the number of unwritten blocks."""
    bench = await CopyBench().fill()
    bench.disks[1].fail("write", SpaceExhausted("full"), after=2)
    bench.units[0].uses_descriptor_sense = descriptor_format
    sense_data = await bench.refused(segment(0, 1, LAST))
    assert str(sense_data) == "Ah 0Dh/01h"
    assert sense_data.information == LAST - 2 * 2048
    assert (
        segment_error(sense_data).number,
        segment_error(sense_data).at_destination,
        segment_error(sense_data).status,
    ) == (
        0,
        True,
        0x02,
    )
    assert str(decode_sense(segment_error(sense_data).sense)) == "7h 27h/07h"


async def test_source_error_is_reported_as_third_party_device_failure():
    bench = await CopyBench().fill()
    bench.disks[0].fail("read")
    sense_data = await bench.refused(replace(segment(0, 1, 8), source_lba=1))
    assert (str(sense_data), sense_data.information) == ("Ah 0Dh/01h", 8)
    assert (segment_error(sense_data).at_destination, segment_error(sense_data).status) == (False, 0x02)
    assert str(decode_sense(segment_error(sense_data).sense)) == "3h 11h/00h"
