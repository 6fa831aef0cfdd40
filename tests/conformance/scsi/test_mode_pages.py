"""MODE SENSE and MODE SELECT (SPC-4 6.9 to 6.12; caching SBC-3 6.5.5, control SPC-4 7.5.8)."""

import pytest

from storage_model.standards.scsi_sense import DESCRIPTOR_CURRENT
from storage_model.standards.scsi_task import ScsiStatus
from tests.conformance.scsi.bench import make_cached_bench

pytestmark = pytest.mark.sample("one case")

SENSE_6_ALL = "1a 00 3f 00 ff 00"
SENSE_6_CONTROL = "1a 08 0a 00 ff 00"
SENSE_6_CACHING = "1a 08 08 00 ff 00"


def select(page, *, pf=0x10):
    return bytes((0x15, pf, 0, 0, 4 + len(page), 0)), bytes(4) + page


async def control(bench, byte, bit):
    page = bytearray((await bench.good(SENSE_6_CONTROL))[4:])
    page[byte] ^= bit
    await bench.good(*select(bytes(page)))


async def test_mode_sense_6_returns_header_block_descriptor_and_pages(bench):
    data = await bench.good(SENSE_6_ALL)
    assert data[0] == len(data) - 1 and data[2] == 0x10 and data[3] == 8
    assert data[4:12] == (2048).to_bytes(4, "big") + (512).to_bytes(4, "big")
    assert data[12] == 0x01


async def test_mode_sense_10_returns_a_long_lba_descriptor(bench):
    data = await bench.good("5a 10 3f 00 00 00 00 00 ff 00")
    assert int.from_bytes(data[:2], "big") == len(data) - 2
    assert data[4] == 1 and data[8:24] == (2048).to_bytes(8, "big") + bytes(4) + (512).to_bytes(4, "big")


@pytest.mark.parametrize("cdb", ["1a 00 03 00 ff", "1a 00 0a 02 ff", "5a 00 3e 00 00 00 00 00 ff"])
async def test_unknown_page_is_rejected(bench, cdb):
    assert (await bench.refused(cdb)).asc_ascq == 0x2400


async def test_request_for_saved_values_is_rejected(bench):
    assert (await bench.refused("1a 00 ff 00 ff")).asc_ascq == 0x3900


async def test_data_is_truncated_to_the_allocation_length(bench):
    for length in range(0, 80, 7):
        outcome = await bench.run(bytes((0x1A, 0, 0x3F, 0, length, 0)))
        assert len(outcome.data_in) == min(length, 4 + 8 + 12 + 16 + 20 + 12 + 12)


async def test_d_sense_changes_the_sense_format_and_raises_unit_attention(bench):
    await control(bench, 2, 0x04)
    outcome = await bench.run("ff")
    assert outcome.sense[0] == DESCRIPTOR_CURRENT
    assert (await bench.refused("00", nexus=bench.nexus_b)).asc_ascq == 0x2A01
    await bench.good("00")


async def test_software_write_protect_rejects_writes_until_cleared(bench):
    await control(bench, 4, 0x08)
    assert (await bench.good(SENSE_6_CONTROL))[2] & 0x80
    sense = await bench.refused("2a 00 00000000 00 0001", b"x" * 512)
    assert (sense.sense_key, sense.asc_ascq) == (0x7, 0x2702)
    await bench.good("28 00 00000000 00 0001")
    await control(bench, 4, 0x08)
    await bench.good("2a 00 00000000 00 0001", b"x" * 512)


async def test_write_cache_off_makes_writes_durable(cached_bench):
    await cached_bench.good("2a 00 00000000 00 0001", b"x" * 512)
    page = bytearray((await cached_bench.good(SENSE_6_CACHING))[4:])
    page[2] &= ~0x04
    await cached_bench.good(*select(bytes(page)))
    await cached_bench.good("2a 00 00000000 00 0001", b"x" * 512)
    assert [(call.length_bytes, call.fua) for call in cached_bench.volume.calls_of("write")] == [
        (512, False),
        (512, True),
    ]


async def test_writes_stay_durable_until_the_host_that_saw_the_write_cache_off_logs_out(cached_bench):
    async def is_write_durable():
        await cached_bench.good("2a 00 00000000 00 0001", b"x" * 512)
        return cached_bench.volume.calls_of("write")[-1].fua

    on = (await cached_bench.good(SENSE_6_CACHING))[4:]
    await cached_bench.good(*select(on[:2] + bytes([on[2] & ~0x04]) + on[3:]))
    await cached_bench.refused("00", nexus=cached_bench.nexus_b)  # MODE PARAMETERS CHANGED
    await cached_bench.good(SENSE_6_CACHING, nexus=cached_bench.nexus_b)
    await cached_bench.good(*select(on))
    assert (await cached_bench.good(SENSE_6_CACHING))[4:] == on and await is_write_durable()
    await cached_bench.server.nexus_lost(cached_bench.nexus_b)
    assert await is_write_durable()
    cached_bench.server.nexus_established(cached_bench.nexus_b)
    await cached_bench.server.nexus_lost(cached_bench.nexus_b, logged_out=True)
    assert not await is_write_durable()


async def test_writes_stay_durable_after_a_restart_for_the_host_that_saw_the_write_cache_off(cached_bench):
    on = (await cached_bench.good(SENSE_6_CACHING))[4:]
    await cached_bench.good(*select(on[:2] + bytes([on[2] & ~0x04]) + on[3:]))
    await cached_bench.good(SENSE_6_CACHING)
    host = cached_bench.nexus_a.initiator_name
    restarted = make_cached_bench()
    await restarted.server.nexus_lost(cached_bench.nexus_a)
    restarted.server.attachments.restore([(0, host, cached_bench.server.attachments.get(0, host))])
    restarted.server.nexus_established(cached_bench.nexus_a)
    await restarted.refused("00")  # POWER ON
    assert (await restarted.good(SENSE_6_CACHING))[4:] == on
    await restarted.good("2a 00 00000000 00 0001", b"x" * 512)
    assert restarted.volume.calls_of("write")[-1].fua


async def test_change_to_unchangeable_field_rejects_the_whole_list(bench):
    page = bytearray((await bench.good(SENSE_6_CONTROL))[4:])
    page[2] ^= 0x04
    page[8] ^= 0xFF
    sense = await bench.refused(*select(bytes(page)))
    assert (sense.asc_ascq, sense.field_pointer, sense.in_parameter_list) == (0x2600, 12, True)
    assert not bench.lu.uses_descriptor_sense


@pytest.mark.parametrize(
    ("cdb", "data", "code"),
    [
        ("15 00 00 00 10", bytes(16), 0x2400),  # PF 0
        ("15 11 00 00 10", bytes(16), 0x2400),  # SP: saving is not supported
        ("15 10 00 00 03", bytes(3), 0x1A00),
        ("15 10 00 00 10", bytes(15), 0x1A00),
        ("15 10 00 00 05", bytes(4) + b"\x0a", 0x1A00),
        ("15 10 00 00 06", bytes(4) + b"\x0a\x0b", 0x2600),
        ("15 10 00 00 08", bytes(4) + b"\x03\x02\0\0", 0x2600),
        ("15 10 00 00 08", b"\0\0\0\x07" + bytes(4), 0x2600),
        ("15 10 00 00 0c", b"\0\0\0\x08" + bytes(5) + b"\x00\x10\x00", 0x2600),  # another block length
        ("55 10 00000000 00 0007", bytes(7), 0x1A00),
    ],
)
async def test_invalid_mode_select_is_rejected(bench, cdb, data, code):
    assert (await bench.refused(cdb, data)).asc_ascq == code


async def test_every_truncation_of_a_valid_list_returns_a_status(bench):
    page = (await bench.good(SENSE_6_ALL))[4:]
    parameters = b"\0\0\0\x08" + page
    for length in range(len(parameters) + 1):
        outcome = await bench.run(bytes((0x15, 0x10, 0, 0, length, 0)), parameters[:length])
        assert outcome.status in (ScsiStatus.GOOD, ScsiStatus.CHECK_CONDITION)


async def test_a_reset_restores_the_defaults(bench):
    await control(bench, 2, 0x04)
    bench.lu.reset(0x2903)
    assert not bench.lu.uses_descriptor_sense


async def test_hardware_write_protection_sets_wp_and_rejects_writes(write_protected_bench):
    bench = write_protected_bench
    assert (await bench.good(SENSE_6_ALL))[2] & 0x80
    for cdb in ("2a 00 00000000 00 0001", "42 00 0000000000 0008", "41 00 00000000 00 0001", "89"):
        sense = await bench.refused(cdb, b"x" * 512)
        assert (sense.sense_key, sense.asc_ascq) == (0x7, 0x2700)
    await bench.good("35")
