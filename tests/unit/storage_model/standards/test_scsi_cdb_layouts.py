"""The layouts of block commands, against CDBs that sg3_utils 1.46 sends."""

import pytest

from storage_model.standards import scsi_cdb as cdb
from storage_model.standards.scsi_cdb import OperationCode


@pytest.mark.parametrize(
    ("code", "flags", "lba", "blocks", "sent"),
    [
        (OperationCode.READ_6, 0, 0x110203, 0x21, "08 110203 21 00"),
        (OperationCode.READ_10, cdb.FUA, 0x01020304, 0x1112, "28 08 01020304 00 1112 00"),
        (OperationCode.READ_12, cdb.FUA, 0x01020304, 0x1112, "a8 08 01020304 00001112 00 00"),
        (OperationCode.READ_16, cdb.FUA, 0x0102030405, 0x1112, "88 08 0000000102030405 00001112 00 00"),
    ],
)
def test_block_cdb_is_what_sg_dd_sends(code: int, flags: int, lba: int, blocks: int, sent: str) -> None:
    """The encoder and the decoder of each size: ``sg_dd cdbsz=SIZE iflag=fua``."""
    assert cdb.encode_block_cdb(code, lba, blocks, flags) == bytes.fromhex(sent)
    assert cdb.decode_block_cdb(bytes.fromhex(sent)) == (flags, lba, blocks)


def test_group_number_is_where_sg3_utils_sends_it() -> None:
    """``sg_sync --group=5`` and ``sg_write_same --16 --grpnum=5``. READ(12) is written from its table in SBC-3."""
    assert cdb.BLOCK_CDB_10.parse(bytes.fromhex("35 02 01020304 05 1112 00")).group_number == 5
    assert cdb.BLOCK_CDB_12.parse(bytes.fromhex("a8 08 01020304 11121314 05 00")).group_number == 5
    assert cdb.BLOCK_CDB_16.parse(bytes.fromhex("93 08 0102030405060708 11121314 05 00")).group_number == 5


def test_provisioning_flags_are_what_sg3_utils_sends() -> None:
    """Byte 1 from ``sg_write_same`` with ``--anchor``, ``--unmap`` or ``--ndob``, and from ``sg_unmap --anchor``."""
    assert (cdb.ANCHOR, cdb.UNMAP_BIT, cdb.NDOB, cdb.UNMAP_ANCHOR) == (0x10, 0x08, 0x01, 0x01)
