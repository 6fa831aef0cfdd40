"""EXTENDED COPY copies exactly the blocks that its segment descriptors specify (SPC-4 6.4, 6.4.6.5)."""

from dataclasses import replace

import pytest

from storage_model.standards.scsi_copy import CopyRequest
from storage_model.standards.scsi_pages import Designator, DesignatorType
from tests.conformance.scsi.copy_bench import PATTERN, SIZE, THIS_UNIT_CSCD_ID, CopyBench, segment
from tests.support.scsi_codecs import encode_copy_request

pytestmark = pytest.mark.sample("one case")


async def test_blocks_are_copied_between_lus():
    bench = await CopyBench().fill()
    await bench.good(segment(0, 1, blocks=5, source_lba=3, destination_lba=10))
    assert await bench.content(1) == bytes(5120) + PATTERN[1536:4096] + bytes(SIZE - 5120 - 2560)
    assert await bench.content(0) == PATTERN


async def test_segment_larger_than_one_chunk_is_copied():
    bench = await CopyBench().fill()
    await bench.good(segment(0, 1, blocks=SIZE // 512))
    assert await bench.content(1) == PATTERN


async def test_segments_are_processed_in_order():
    bench = await CopyBench().fill()
    await bench.good(segment(0, 1, 1, 0, 0), segment(1, 1, 1, 0, 1), segment(1, 2, 8, 0, 0))
    assert (await bench.content(1))[:1024] == PATTERN[:512] * 2
    assert (await bench.content(2))[:1024] == PATTERN[:512] * 2


async def test_512_byte_blocks_are_copied_to_4096_byte_blocks():
    bench = await CopyBench().fill()
    await bench.good(segment(0, 2, blocks=16, source_lba=1, destination_lba=2))
    assert (await bench.content(2))[8192:16384] == PATTERN[512 : 512 + 8192]


async def test_dc_counts_blocks_of_the_destination():
    """SPC-4 6.4.6.5: with DC 1, BLOCK DEVICE NUMBER OF BLOCKS refers to the destination."""
    bench = await CopyBench().fill()
    await bench.good(replace(segment(0, 2, blocks=2), counts_destination=True))
    assert await bench.content(2) == PATTERN[:8192] + bytes(SIZE - 8192)


async def test_inexact_segment_is_rejected_before_any_write():
    """Without PAD or CAT the result is UNEXPECTED INEXACT SEGMENT (26h/0Ah)."""
    bench = await CopyBench().fill()
    assert str(await bench.refused(segment(0, 2, blocks=9))) == "Ah 26h/0Ah"
    assert await bench.content(2) == bytes(SIZE)


@pytest.mark.parametrize(("source_lba", "destination_lba"), [(0, 1), (1, 0), (0, 2049), (2049, 0)])
async def test_overlapping_copy_within_one_lu_copies_the_original_data(source_lba, destination_lba):
    """This also holds if the ranges overlap by more than one chunk."""
    bench = await CopyBench().fill()
    await bench.units[0].volume.write(0, b"".join(bytes((lba % 251,)) * 512 for lba in range(SIZE // 512)))
    before = await bench.content(0)
    blocks = 5000
    await bench.good(segment(0, 0, blocks, source_lba, destination_lba))
    wanted = bytearray(before)
    wanted[destination_lba * 512 : (destination_lba + blocks) * 512] = before[
        source_lba * 512 : (source_lba + blocks) * 512
    ]
    assert await bench.content(0) == wanted


async def test_cscd_id_ffff_refers_to_the_addressed_lu():
    """SPC-4 table 150."""
    bench = await CopyBench().fill()
    await bench.good(segment(THIS_UNIT_CSCD_ID, 1, blocks=2))
    assert (await bench.content(1))[:1024] == PATTERN[:1024]


async def test_no_parameter_list_is_no_error():
    outcome = await CopyBench().copy(b"")
    assert outcome.status == 0 and not outcome.sense


async def test_no_segments_and_no_blocks_are_no_error():
    bench = await CopyBench().fill()
    await bench.good()
    await bench.good(segment(0, 1, blocks=0))
    assert await bench.content(1) == bytes(SIZE)


async def test_naa_designator_identifies_the_lu():
    """Copy tools use the NAA designator of VPD page 83h, which fits the 20 bytes of a CSCD descriptor."""
    bench = await CopyBench().fill()
    designators = bench.units[1].identity.unit_designators()
    value = next(one.value for one in designators if one.designator_type == DesignatorType.NAA)
    named = bench.cscd(1, designator=Designator(DesignatorType.NAA, value))
    request = CopyRequest([bench.cscd(0), named], [segment(0, 1, 1)])
    assert (await bench.copy(encode_copy_request(request))).status == 0
    assert (await bench.content(1))[:512] == PATTERN[:512]
