"""REZERO UNIT, SEEK(6) and SEEK(10) (SCSI-2). Legacy guests send them, and LIO and tgt return GOOD."""

import pytest

from storage_model.standards.scsi_task import ScsiStatus
from tests.conformance.scsi.bench import make_bench

pytestmark = pytest.mark.sample("one case")

LAST = 2047


def seek_6(lba: int) -> bytes:
    return b"\x0b" + lba.to_bytes(3, "big") + bytes(2)


def seek_10(lba: int) -> bytes:
    return b"\x2b\0" + lba.to_bytes(4, "big") + bytes(4)


async def test_rezero_unit_succeeds(bench):
    assert await bench.good("01") == b""


@pytest.mark.parametrize("seek", [seek_6, seek_10])
async def test_seek_succeeds_only_within_the_capacity(bench, seek):
    for lba in (0, LAST):
        assert await bench.good(seek(lba)) == b""
    sense = await bench.refused(seek(LAST + 1))
    assert (sense.sense_key, sense.asc_ascq) == (0x5, 0x2100)


async def test_seek_to_the_highest_encodable_lba_is_rejected(bench):
    for cdb in (seek_6((1 << 21) - 1), seek_10((1 << 32) - 1)):
        assert (await bench.refused(cdb)).asc_ascq == 0x2100


@pytest.mark.parametrize("cdb", ["01", "0b", "2b"])
async def test_commands_fail_without_a_medium(cdb):
    bench = make_bench(removable=True)
    await bench.good("1b 00 00 00 02")  # eject
    assert (await bench.refused(cdb)).asc_ascq == 0x3A00


@pytest.mark.parametrize("cdb", ["01", "0b", "2b"])
async def test_commands_succeed_on_a_write_protected_lu(write_protected_bench, cdb):
    assert (await write_protected_bench.run(cdb)).status is ScsiStatus.GOOD
