"""UNMAP, WRITE SAME, GET LBA STATUS (SBC-3 5.28, 5.40, 5.4)."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from storage_model.standards.scsi_cdb import OperationCode as Code
from storage_model.standards.scsi_cdb import encode_block_cdb
from target.testing.harness.waiting import wait_until
from tests.conformance.scsi.provisioning import fill, read, status
from tests.support.scsi_codecs import unmap_parameter_list

pytestmark = pytest.mark.sample("one case")


def unmap_cdb(length):
    return b"\x42" + bytes(6) + length.to_bytes(2, "big") + b"\0"


async def unmap(bench, *ranges):
    parameters = unmap_parameter_list(ranges)
    return await bench.run(unmap_cdb(len(parameters)), parameters)


async def test_unmapped_blocks_read_as_zeros_and_are_deallocated(bench):
    await fill(bench)
    assert (await unmap(bench, (1, 3), (10, 1))).status == 0
    assert await read(bench, 0, 12) == b"f" * 512 + bytes(1536) + b"f" * 512 * 6 + bytes(512) + b"f" * 512
    assert await status(bench, 0) == [(0, 1, 0), (1, 3, 1), (4, 6, 0), (10, 1, 1), (11, 53, 0), (64, 1984, 1)]
    assert await status(bench, 2, 24) == [(2, 2, 1)]


async def test_unmap_with_one_invalid_range_unmaps_nothing(bench):
    await fill(bench)
    parameters = unmap_parameter_list([(0, 1), (2047, 2)])
    assert (await bench.refused(unmap_cdb(len(parameters)), parameters)).asc_ascq == 0x2100
    assert await read(bench, 0, 1) == b"f" * 512


async def test_unmap_with_too_many_descriptors_is_rejected(bench):
    too_many = unmap_parameter_list([(0, 1)] * 257)
    assert (await bench.refused(unmap_cdb(len(too_many)), too_many)).asc_ascq == 0x2600


@pytest.mark.parametrize("length", range(1, 8))
async def test_unmap_list_shorter_than_its_header_is_rejected(bench, length):
    assert (await bench.refused(unmap_cdb(length), bytes(length))).asc_ascq == 0x1A00


async def test_unmap_with_short_data_out_is_rejected(bench):
    assert (await bench.refused(unmap_cdb(24), bytes(23))).asc_ascq == 0x1A00


async def test_unmap_without_descriptors_succeeds(bench):
    await bench.good(unmap_cdb(0))
    await bench.good(unmap_cdb(8), bytes(8))


@pytest.mark.parametrize("code", [Code.WRITE_SAME_10, Code.WRITE_SAME_16], ids=lambda code: code.name)
async def test_write_same_writes_the_pattern_and_unmaps_only_zeros(bench, code):
    await bench.good(encode_block_cdb(code, 3, 5), b"s" * 512)
    assert await read(bench, 2, 7) == bytes(512) + b"s" * 2560 + bytes(512)
    await bench.good(encode_block_cdb(code, 4, 2, 0x08), bytes(512))
    assert await status(bench, 3, 40) == [(3, 1, 0), (4, 2, 1)]
    await bench.good(encode_block_cdb(code, 4, 2, 0x08), b"t" * 512)
    assert await read(bench, 4, 2) == b"t" * 1024


@pytest.mark.parametrize("code", [Code.WRITE_SAME_10, Code.WRITE_SAME_16], ids=lambda code: code.name)
async def test_write_same_with_invalid_fields_or_data_length_is_rejected(bench, code):
    assert (await bench.refused(encode_block_cdb(code, 0, 0), b"s" * 512)).asc_ascq == 0x2400  # WSNZ
    assert (await bench.refused(encode_block_cdb(code, 0, 1, 0x10), b"s" * 512)).asc_ascq == 0x2400  # ANCHOR
    for sent in (0, 511, 513, 1024):
        assert (await bench.refused(encode_block_cdb(code, 0, 1), b"s" * sent)).asc_ascq == 0x2400


async def test_write_same_with_ndob_writes_zeros_or_unmaps(bench):
    await fill(bench)
    await bench.good(encode_block_cdb(Code.WRITE_SAME_16, 0, 8, 0x01))
    await bench.good(encode_block_cdb(Code.WRITE_SAME_16, 8, 8, 0x09))
    assert await read(bench, 0, 17) == bytes(8192) + b"f" * 512
    assert await status(bench, 0, 40) == [(0, 8, 0), (8, 8, 1)]


async def test_lba_status_beyond_the_capacity_is_rejected(bench):
    assert (await bench.refused(b"\x9e\x12" + (2048).to_bytes(8, "big") + b"\0\0\x04\0\0\0")).asc_ascq == 0x2100


async def test_lba_status_queries_only_the_extents_that_fit_the_allocation_length(bench):
    bench.volume.block_status = query = AsyncMock(wraps=bench.volume.block_status)
    await status(bench, 0, 8 + 3 * 16)
    query.assert_awaited_once_with(0, 2048 * 512, 3)


async def test_ranges_of_one_unmap_wait_for_the_disk_together(bench):
    await fill(bench)
    bench.volume.hold("flush")
    unmapping = asyncio.create_task(unmap(bench, *((2 * number, 1) for number in range(20))))
    await wait_until(lambda: len(bench.volume.held("flush")) == 8, what="eight flushes")
    assert len(bench.volume.calls_of("unmap")) == 8

    bench.volume.release()
    assert (await unmapping).status == 0
    assert await read(bench, 0, 40) == (bytes(512) + b"f" * 512) * 20


async def test_adjacent_ranges_are_unmapped_in_one_call(bench):
    """Each range costs a file system call, and the file system can free only whole pages."""
    await fill(bench)
    assert (await unmap(bench, (8, 1), (9, 3), (12, 0), (12, 4), (2, 1), (1, 1), (20, 2))).status == 0
    unmapped = [(call.offset_bytes // 512, call.length_bytes // 512) for call in bench.volume.calls_of("unmap")]
    assert unmapped == [(8, 8), (2, 1), (1, 1), (20, 2)]
