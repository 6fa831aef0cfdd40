"""SYNCHRONIZE CACHE 10 and 16 (SBC-3 5.26, 5.27)."""

import pytest

from storage_model.standards.scsi_cdb import OperationCode as Code
from storage_model.standards.scsi_cdb import encode_block_cdb
from tests.support.fake_disk import Call

pytestmark = pytest.mark.sample("one case")

CODES = [Code.SYNCHRONIZE_CACHE_10, Code.SYNCHRONIZE_CACHE_16]


@pytest.mark.parametrize("code", CODES, ids=lambda code: code.name)
@pytest.mark.parametrize("flags", [0x00, 0x02], ids=["", "IMMED"])
@pytest.mark.parametrize(("lba", "count"), [(0, 0), (5, 0), (5, 7), (2047, 1)])
async def test_volume_is_flushed_before_the_status(bench, code, flags, lba, count):
    """A length of 0 extends to the end of the medium. IMMED permits an earlier status, but the target still waits."""
    await bench.good(encode_block_cdb(code, lba, count, flags))
    assert bench.volume.calls == [Call("flush")]


@pytest.mark.parametrize("code", CODES, ids=lambda code: code.name)
async def test_range_beyond_the_capacity_is_rejected(bench, code):
    assert (await bench.refused(encode_block_cdb(code, 2047, 2))).asc_ascq == 0x2100
    assert not bench.volume.calls


async def test_failed_flush_returns_write_error(bench):
    """SBC-3 5.26: this is how the failure of an earlier cached write is reported."""
    bench.volume.fail("flush")
    for code in CODES:
        sense = await bench.refused(encode_block_cdb(code, 0, 0))
        assert (sense.sense_key, sense.asc_ascq) == (0x3, 0x0C00)
