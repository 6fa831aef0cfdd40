"""WRITE BUFFER and READ BUFFER, echo mode (SPC-4 6.49.9, 6.18.7, 6.18.8)."""

import pytest

from storage_model.nexus import ITNexus
from target.scsi.unit.diagnostic_buffers import MAX_ECHO_BUFFERS
from tests.conformance.scsi.buffers import read_buffer, write_buffer

pytestmark = pytest.mark.sample("one case")

CAPACITY = 4096


async def test_descriptor_reports_ebos_and_capacity(bench):
    """SPC-4 6.18.8."""
    assert await bench.good(read_buffer(0x0B, 4)) == b"\x01\0" + CAPACITY.to_bytes(2, "big")


@pytest.mark.parametrize("length", [0, 1, 4, CAPACITY])
async def test_read_returns_the_data_written_by_the_nexus(bench, length):
    data = bytes(i % 253 for i in range(length))
    await bench.good(write_buffer(0x0A, length), data)
    assert await bench.good(read_buffer(0x0A, 0xFFFFFF)) == data
    assert await bench.good(read_buffer(0x0A, 3)) == data[:3]


async def test_buffer_id_and_offset_are_ignored(bench):
    await bench.good(write_buffer(0x0A, 2, buffer_id=7, offset=99), b"ab")
    assert await bench.good(read_buffer(0x0A, 2, buffer_id=3, offset=1)) == b"ab"


async def test_read_before_write_is_a_command_sequence_error(bench):
    """SPC-4 6.18.7: a write by another nexus does not count."""
    await bench.good(write_buffer(0x0A, 1), b"a", nexus=bench.nexus_b)
    sense = await bench.refused(read_buffer(0x0A, 1))
    assert (sense.sense_key, sense.asc_ascq) == (0x5, 0x2C00)


async def test_write_beyond_the_capacity_is_rejected(bench):
    sense = await bench.refused(write_buffer(0x0A, CAPACITY + 1), bytes(CAPACITY + 1))
    assert (sense.asc_ascq, sense.field_pointer) == (0x2400, 6)


async def test_each_nexus_has_its_own_buffer(bench):
    await bench.good(write_buffer(0x0A, 1), b"a")
    await bench.good(write_buffer(0x0A, 1), b"b", nexus=bench.nexus_b)
    assert await bench.good(read_buffer(0x0A, 1)) == b"a"


async def test_evicted_buffer_returns_echo_buffer_overwritten(bench):
    """SPC-4 6.18.7: EBOS requires this sense code. The number of buffers across all nexuses is limited."""
    await bench.good(write_buffer(0x0A, 1), b"a")
    for number in range(MAX_ECHO_BUFFERS):
        bench.lu.diagnostic_buffers.write_echo(ITNexus(f"iqn.2026-11.org.example:{number}", bytes(6)), b"o")
    sense = await bench.refused(read_buffer(0x0A, 1))
    assert (sense.sense_key, sense.asc_ascq) == (0xB, 0x3F0F)
    assert (await bench.refused(read_buffer(0x0A, 1))).asc_ascq == 0x2C00
    await bench.good(write_buffer(0x0A, 1), b"b")
    assert await bench.good(read_buffer(0x0A, 1)) == b"b"


async def test_nexus_loss_discards_the_buffer(bench):
    """SAM-5 6.3.4."""
    await bench.good(write_buffer(0x0A, 1), b"a")
    await bench.server.nexus_lost(bench.nexus_a)
    bench.server.nexus_established(bench.nexus_a)
    bench.lu.unit_attentions.take(bench.nexus_a)
    assert (await bench.refused(read_buffer(0x0A, 1))).asc_ascq == 0x2C00
