"""INQUIRY vital product data (VPD) pages (SPC-4 7.8, SBC-3 6.6)."""

import pytest

from storage_model.standards.scsi_pages import BLOCK_LIMITS, Association, DesignatorType, decode_designators
from tests.conformance.scsi.bench import make_bench
from tests.support.fake_disk import FakeDisk

pytestmark = pytest.mark.sample("one case")


async def page(bench, code):
    data = await bench.good(bytes((0x12, 1, code, 0xFF, 0xFF, 0)))
    assert data[0] == 0 and data[1] == code
    assert int.from_bytes(data[2:4], "big") == len(data) - 4
    return data


async def test_supported_pages_are_sorted_and_readable(bench):
    codes = (await page(bench, 0x00))[4:]
    assert codes == bytes((0x00, 0x80, 0x83, 0x86, 0x88, 0x8F, 0xB0, 0xB1, 0xB2))
    for code in codes:
        await page(bench, code)


@pytest.mark.parametrize("code", [0x01, 0x81, 0x84, 0x8E, 0xB3, 0xFF])
async def test_other_pages_are_refused(bench, code):
    assert (await bench.refused(bytes((0x12, 1, code, 0, 0xFF, 0)))).asc_ascq == 0x2400


async def test_page_80h_contains_the_serial_number(bench):
    assert (await page(bench, 0x80))[4:] == b"30095-0"


async def test_designators_name_unit_port_and_device(bench):
    designators = decode_designators(await page(bench, 0x83))
    unit = {d.designator_type: d.value for d in designators if d.association == Association.LOGICAL_UNIT}
    assert len(unit[DesignatorType.NAA]) == 16 and unit[DesignatorType.NAA][0] >> 4 == 6
    company_id = int.from_bytes(unit[DesignatorType.NAA][:4]) >> 4 & 0xFFFFFF
    assert company_id >> 16 & 0x03 == 0x02  # locally administered, not a group address
    assert unit[DesignatorType.T10_VENDOR_ID].startswith(b"PAIRVOL ")
    # Linux would prefer this designator, while udev and multipath-tools use NAA, giving one disk two identifiers.
    assert DesignatorType.SCSI_NAME_STRING not in unit
    port = {d.designator_type: d.value for d in designators if d.association == Association.TARGET_PORT}
    assert port[DesignatorType.RELATIVE_TARGET_PORT] == b"\0\0\0\x01"
    assert port[DesignatorType.SCSI_NAME_STRING].rstrip(b"\0").endswith(b",t,0x0001")


async def test_equal_identities_give_equal_unit_designators(bench):
    before = decode_designators(await page(bench, 0x83))
    bench.lu.identity = type(bench.lu.identity)("30095-0")
    assert decode_designators(await page(bench, 0x83)) == before
    bench.lu.identity = type(bench.lu.identity)("30095-1")
    assert decode_designators(await page(bench, 0x83)) != before


async def test_reported_maximum_transfer_length_is_enforced(bench):
    limits = BLOCK_LIMITS.parse((await page(bench, 0xB0))[4:])
    assert len(await page(bench, 0xB0)) == 64
    assert limits.wsnz == 1
    too_long = limits.maximum_transfer_length + 1
    bench.lu.block_count = 1 << 32
    assert (await bench.refused(b"\x88\0" + bytes(8) + too_long.to_bytes(4, "big"))).asc_ascq == 0x2400


@pytest.mark.parametrize(("block_length", "physical"), [(512, 512), (512, 131072), (4096, 4096)])
async def test_block_limits_do_not_suggest_raid_stripes(block_length, physical):
    """Linux exports these limits as io_min and io_opt; mkfs.ext4 and mkfs.xfs assume RAID if they differ.

    mkfs.xfs warns about a stripe unit without a stripe width unless the unit is the physical sector size.
    """
    bench = make_bench(FakeDisk(1 << 20, block_length), physical_block_length=physical)
    limits = BLOCK_LIMITS.parse((await page(bench, 0xB0))[4:])
    assert limits.optimal_transfer_length_granularity * block_length == physical
    assert limits.optimal_transfer_length == 0
