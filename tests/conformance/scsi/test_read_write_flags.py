"""DPO, FUA, RDPROTECT and WRPROTECT of READ and WRITE (SBC-3 5.10, 5.31)."""

import pytest

from storage_model.standards.scsi_cdb import OperationCode as Code
from storage_model.standards.scsi_cdb import encode_block_cdb

pytestmark = pytest.mark.sample("one case")

READS = [Code.READ_10, Code.READ_12, Code.READ_16]
WRITES = [Code.WRITE_10, Code.WRITE_12, Code.WRITE_16]
VERIFIES = [Code.WRITE_AND_VERIFY_10, Code.WRITE_AND_VERIFY_12, Code.WRITE_AND_VERIFY_16]
DPO = 0x10
FUA = 0x08


def operations(bench):
    return ["write through" if call.fua else call.operation for call in bench.volume.calls]


@pytest.mark.parametrize("code", READS, ids=lambda code: code.name)
async def test_read_with_fua_flushes_first(bench, code):
    """SBC-3 table 46: the data must come from the medium, so cached data is written back first."""
    await bench.good(encode_block_cdb(code, 0, 1, FUA))
    assert operations(bench) == ["flush", "read"]


@pytest.mark.parametrize("code", WRITES, ids=lambda code: code.name)
async def test_write_with_fua_writes_through(cached_bench, code):
    """SBC-3 table 86: the data must be on the medium before the status is sent."""
    await cached_bench.good(encode_block_cdb(code, 0, 1, FUA), bytes(512))
    await cached_bench.good(encode_block_cdb(code, 0, 1), bytes(512))
    assert operations(cached_bench) == ["write through", "write"]


@pytest.mark.parametrize("code", VERIFIES, ids=lambda code: code.name)
async def test_write_and_verify_always_writes_through(cached_bench, code):
    """SBC-3 5.34: the command verifies the medium, not the cache."""
    await cached_bench.good(encode_block_cdb(code, 0, 1, 0x02), bytes(512))
    assert operations(cached_bench) == ["write through", "read"]


@pytest.mark.parametrize("code", [*READS, *WRITES, *VERIFIES], ids=lambda code: code.name)
async def test_disable_page_out_is_accepted(bench, code):
    data = b"" if code in READS else bytes(512)
    await bench.good(encode_block_cdb(code, 0, 1, DPO), data)


PROTECTED = [*READS, *WRITES, *VERIFIES, Code.VERIFY_10, Code.VERIFY_12, Code.VERIFY_16, Code.WRITE_SAME_10]


@pytest.mark.parametrize("code", [*PROTECTED, Code.WRITE_SAME_16], ids=lambda code: code.name)
@pytest.mark.parametrize("protect", range(1, 8))
async def test_protection_information_is_refused(bench, code, protect):
    """SBC-3 tables 47, 87: the medium has no protection information, so only 000b is valid."""
    sense = await bench.refused(encode_block_cdb(code, 0, 1, protect << 5), bytes(512))
    assert (sense.sense_key, sense.asc_ascq, sense.field_pointer) == (0x5, 0x2400, 1)
    assert not bench.volume.calls
