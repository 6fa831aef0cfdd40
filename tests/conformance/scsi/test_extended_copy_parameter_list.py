"""An invalid EXTENDED COPY parameter list is rejected before any data is copied (SPC-4 6.4.3, 6.4.5, 6.4.6)."""

import struct

import pytest

from storage_model.standards.scsi_copy import (
    MAXIMUM_CSCD_DESCRIPTORS,
    MAXIMUM_DESCRIPTOR_LIST_LENGTH,
    MAXIMUM_SEGMENT_DESCRIPTORS,
    ListIdUsage,
)
from tests.conformance.scsi.copy_bench import SIZE, CopyBench, segment, sense

pytestmark = pytest.mark.sample("one case")

# offsets of the first CSCD and segment descriptors
CSCD = 16
SEGMENT = 16 + 3 * 32


@pytest.fixture
def bench():
    return CopyBench()


async def refused(bench, data):
    sense_data = sense(await bench.copy(data))
    assert await bench.content(1) == bytes(SIZE)
    return sense_data


@pytest.mark.parametrize("length", range(1, 16 + 3 * 32 + 28))
async def test_truncated_list_is_a_parameter_list_length_error(bench, length):
    whole = bench.request(segment(0, 1, 1))
    assert len(whole) == 16 + 3 * 32 + 28
    assert str(await refused(bench, whole[:length])) == "5h 1Ah/00h"


async def test_data_out_shorter_than_the_list_length_is_rejected(bench):
    task = bench.task(bench.request(segment(0, 1, 1)))
    task.data_out = task.data_out[:-1]
    assert str(sense(await bench.server.execute(task))) == "5h 1Ah/00h"


@pytest.mark.parametrize(
    ("offset", "value", "code", "pointer"),
    [
        (1, 0x08, "26h/00h", 1),  # LIST ID USAGE 01b
        (1, 0x18, "26h/00h", 0),  # LIST ID USAGE 11b with a nonzero list identifier
        (3, 95, "26h/00h", 2),  # CSCD DESCRIPTOR LIST LENGTH ends inside the third descriptor
        (11, 27, "26h/00h", 8),
        (15, 1, "1Ah/00h", None),  # inline data is announced but missing
        (CSCD, 0xE0, "26h/07h", CSCD),  # a Fibre Channel descriptor
        (CSCD, 0x02, "26h/07h", CSCD),
        (CSCD + 5, 0x13, "26h/00h", CSCD + 5),  # ASSOCIATION: a target port's designator
        (CSCD + 7, 21, "26h/00h", CSCD + 7),
        (SEGMENT, 0x00, "26h/09h", SEGMENT),  # block to stream
        (SEGMENT, 0xE4, "26h/09h", SEGMENT),
        (SEGMENT + 3, 0x17, "26h/00h", SEGMENT + 2),
    ],
)
async def test_invalid_field_is_reported_with_sense_code_and_pointer(bench, offset, value, code, pointer):
    data = bytearray(bench.request(segment(0, 1, 1)))
    data[offset] = value
    sense_data = await refused(bench, data)
    assert (str(sense_data), sense_data.field_pointer) == (f"5h {code}", pointer)
    assert sense_data.in_parameter_list is (pointer is not None)


async def test_inline_data_is_rejected(bench):
    """MAXIMUM INLINE DATA LENGTH is 0, so the result is INLINE DATA LENGTH EXCEEDED (26h/0Bh)."""
    data = bytearray(bench.request(segment(0, 1, 1)) + b"x")
    data[15] = 1
    assert str(await refused(bench, bytes(data))) == "5h 26h/0Bh"


def lists(bench, cscds, segments):
    whole = bench.request(segment(0, 1, 1))
    one_cscd = whole[CSCD : CSCD + 32]
    one_segment = whole[SEGMENT:]
    header = struct.pack(">BBH4xII", 1, 0, 32 * cscds, 28 * segments, 0)
    return header + one_cscd * cscds + one_segment * segments


async def test_too_many_descriptors_are_rejected(bench):
    assert str(await refused(bench, lists(bench, MAXIMUM_CSCD_DESCRIPTORS + 1, 1))) == "5h 26h/06h"
    assert str(await refused(bench, lists(bench, 1, MAXIMUM_SEGMENT_DESCRIPTORS + 1))) == "5h 26h/08h"


async def test_list_over_the_maximum_descriptor_list_length_is_rejected(bench):
    data = lists(bench, MAXIMUM_CSCD_DESCRIPTORS + 1, MAXIMUM_SEGMENT_DESCRIPTORS + 1)
    assert len(data) > 16 + MAXIMUM_DESCRIPTOR_LIST_LENGTH
    assert str(await refused(bench, data)) == "5h 1Ah/00h"


async def test_maximum_number_of_descriptors_is_accepted(bench):
    data = lists(bench, MAXIMUM_CSCD_DESCRIPTORS, MAXIMUM_SEGMENT_DESCRIPTORS)
    assert not (await bench.copy(data)).status


async def test_lu_id_type_is_ignored(bench):
    data = bytearray(bench.request(segment(0, 1, 1)))
    data[CSCD + 1] |= 0x80
    assert not (await bench.copy(bytes(data))).status


async def test_list_without_identifier_is_accepted(bench):
    assert not (await bench.copy(bench.request(segment(0, 1, 1), usage=ListIdUsage.NO_LIST_ID, list_id=0))).status
