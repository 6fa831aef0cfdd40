"""WRITE BUFFER and READ BUFFER, data mode and descriptor mode (SPC-4 6.49.5, 6.18.4, 6.18.5)."""

import pytest

from tests.conformance.scsi.buffers import read_buffer, write_buffer

pytestmark = pytest.mark.sample("one case")

CAPACITY = 64 << 10


async def test_descriptor_reports_the_capacity(bench):
    """OFFSET BOUNDARY is 0, which allows any byte offset."""
    assert await bench.good(read_buffer(3, 4)) == b"\0" + CAPACITY.to_bytes(3, "big")


async def test_descriptor_of_unknown_buffer_is_all_zeros(bench):
    """SPC-4 6.18.5."""
    assert await bench.good(read_buffer(3, 4, buffer_id=1)) == bytes(4)


async def test_written_data_is_readable_by_every_nexus(bench):
    await bench.good(write_buffer(2, 5, offset=7), b"hello")
    assert await bench.good(read_buffer(2, 8, offset=6)) == b"\0hello\0\0"
    assert await bench.good(read_buffer(2, 8, offset=6), nexus=bench.nexus_b) == b"\0hello\0\0"


async def test_buffer_is_initially_zero(bench):
    assert await bench.good(read_buffer(2, CAPACITY)) == bytes(CAPACITY)


async def test_read_is_truncated_at_the_end_of_the_buffer(bench):
    await bench.good(write_buffer(2, 2, offset=CAPACITY - 2), b"zz")
    assert await bench.good(read_buffer(2, 0xFFFFFF, offset=CAPACITY - 3)) == b"\0zz"


@pytest.mark.parametrize(
    ("offset", "length", "pointer"), [(CAPACITY, 1, 3), (CAPACITY - 1, 2, 6), (0, CAPACITY + 1, 6)]
)
async def test_write_beyond_the_buffer_is_rejected(bench, offset, length, pointer):
    sense = await bench.refused(write_buffer(2, length, offset=offset), b"x" * length)
    assert (sense.asc_ascq, sense.field_pointer) == (0x2400, pointer)
    assert not any(await bench.good(read_buffer(2, CAPACITY)))


async def test_data_out_shorter_than_the_list_length_is_rejected(bench):
    assert (await bench.refused(write_buffer(2, 8), bytes(7))).asc_ascq == 0x1A00


async def test_other_buffers_are_refused(bench):
    assert (await bench.refused(write_buffer(2, 1, buffer_id=1), b"x")).field_pointer == 2
    assert (await bench.refused(read_buffer(2, 1, buffer_id=1))).field_pointer == 2


READ_MODES = {0x02, 0x03, 0x0A, 0x0B}
WRITE_MODES = {0x02, 0x0A}


async def test_other_modes_are_refused(bench):
    """SPC-4 tables 228 and 300: microcode (04h to 07h, 0Dh to 0Fh), expander and vendor modes are unsupported."""
    for mode in range(32):
        for cdb, data, modes in ((read_buffer(mode, 1), b"", READ_MODES), (write_buffer(mode, 1), b"x", WRITE_MODES)):
            if mode in modes:
                continue
            sense = await bench.refused(cdb, data)
            assert (sense.asc_ascq, sense.field_pointer, sense.bit_pointer) == (0x2400, 1, 4), f"{mode:02X}h"
