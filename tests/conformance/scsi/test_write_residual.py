"""Data-Out whose length differs from the CDB's: GOOD and the residual show what was written (RFC 7143 §11.4.5.1).

libiscsi's Write10, Write12, Write16 and WriteVerify*.Residuals require GOOD for whole blocks and for no data. For 200
bytes they have accepted two results since 2021: GOOD, or 5h 0Eh/03h with no data written.
"""

import asyncio

import pytest

from storage_model.standards.scsi_cdb import OperationCode as Code
from storage_model.standards.scsi_cdb import encode_block_cdb
from storage_model.standards.scsi_task import ScsiStatus

pytestmark = pytest.mark.sample("one case")

WRITES = [
    Code.WRITE_6,
    Code.WRITE_10,
    Code.WRITE_12,
    Code.WRITE_16,
    Code.WRITE_AND_VERIFY_10,
    Code.WRITE_AND_VERIFY_12,
    Code.WRITE_AND_VERIFY_16,
]


@pytest.mark.parametrize("code", WRITES, ids=lambda code: code.name)
@pytest.mark.parametrize(
    ("count", "sent", "written"),
    [(1, 0, 0), (1, 200, 200), (2, 512, 512), (1, 1024, 512), (2, 900, 900), (2, 1023, 1023)],
)
async def test_only_received_bytes_within_the_transfer_length_are_written(bench, code, count, sent, written):
    await bench.good(encode_block_cdb(Code.WRITE_10, 0, 3), b"a" * 1536)
    outcome = await bench.run(encode_block_cdb(code, 0, count), b"b" * sent)
    assert outcome.status is ScsiStatus.GOOD and outcome.transfer_length_bytes == 512 * count
    after = await bench.good(encode_block_cdb(Code.READ_10, 0, 3))
    assert after == b"b" * written + b"a" * (1536 - written)


async def test_write_and_verify_compares_only_the_received_bytes(bench):
    """BYTCHK 01b (SBC-3 5.34)."""
    await bench.good(encode_block_cdb(Code.WRITE_AND_VERIFY_16, 0, 2, 0x02), b"b" * 700)
    assert await bench.good(encode_block_cdb(Code.READ_10, 0, 2)) == b"b" * 700 + bytes(324)


async def test_partial_block_write_honors_fua(cached_bench):
    await cached_bench.good(encode_block_cdb(Code.WRITE_10, 0, 2, 0x08), b"b" * 700)
    assert [(call.length_bytes, call.fua) for call in cached_bench.volume.calls_of("write")] == [
        (512, True),
        (512, True),
    ]


async def test_partial_block_write_does_not_undo_a_concurrent_write(slow_bench, slow_volume):
    """The read-modify-write is atomic, so another write to the block is ordered before or after it."""
    part = asyncio.create_task(slow_bench.run(encode_block_cdb(Code.WRITE_10, 8, 1), b"p" * 200))
    await slow_volume.until_held("write")
    whole = asyncio.create_task(slow_bench.run(encode_block_cdb(Code.WRITE_10, 8, 1), b"w" * 512, slow_bench.nexus_b))
    await asyncio.sleep(0)
    slow_volume.release()
    for outcome in await asyncio.gather(part, whole):
        assert outcome.status is ScsiStatus.GOOD
    assert await slow_bench.good(encode_block_cdb(Code.READ_10, 8, 1)) == b"w" * 512


@pytest.mark.parametrize("code", [Code.VERIFY_10, Code.VERIFY_12, Code.VERIFY_16], ids=lambda code: code.name)
@pytest.mark.parametrize(("byte_check", "sent"), [(0x02, 0), (0x02, 512), (0x02, 1000), (0x06, 0), (0x06, 511)])
async def test_verify_with_short_data_out_is_rejected(bench, code, byte_check, sent):
    """GOOD would confirm blocks that were never compared (SBC-3 5.29)."""
    sense = await bench.refused(encode_block_cdb(code, 0, 2, byte_check), bytes(sent))
    assert (sense.sense_key, sense.asc_ascq) == (0x5, 0x0E03)


@pytest.mark.parametrize(
    ("cdb", "right"),
    [
        ("89 00 0000000000000000 000000 01", 1024),  # COMPARE AND WRITE
        ("9c 00 0000000000000000 0000 0002", 1024),  # WRITE ATOMIC(16)
        ("41 00 00000000 00 0002", 512),  # WRITE SAME
        ("93 00 0000000000000000 00000002", 512),
        ("42 00 00000000 00 0018", 24),  # UNMAP
        ("15 10 0000 0c", 12),  # MODE SELECT
        ("55 10 0000000000 0010", 16),
        ("3b 02 00 000000 000200", 512),  # WRITE BUFFER
        ("5f 00 00 0000 00000018", 24),  # PERSISTENT RESERVE OUT
        ("83 00 0000000000000000 00000010", 16),  # EXTENDED COPY
        ("a4 0a 00000000 00000008", 8),  # SET TARGET PORT GROUPS
        ("48 01 0000000000 0008", 8),  # SANITIZE, OVERWRITE
        ("c1 03 00 00 00000000 0000 00000010", 16),  # PAIR CONTROL OUT with a claim
    ],
)
async def test_partial_parameter_list_or_pattern_is_rejected(bench, cdb, right):
    """SPC-4 4.2.5.5."""
    await bench.good(encode_block_cdb(Code.WRITE_10, 0, 3), b"a" * 1536)
    for sent in (0, right // 2, right - 1):
        sense = await bench.refused(cdb, bytes(sent))
        assert (sense.sense_key, sense.asc_ascq) in ((0x5, 0x1A00), (0x5, 0x2400)), sent
    assert await bench.good(encode_block_cdb(Code.READ_10, 0, 3)) == b"a" * 1536
