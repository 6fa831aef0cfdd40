"""The fault ``reply``, and the option ``page``."""

import pytest

from pairvol.testing import IscsiArray, ScsiStatus, UserError

pytestmark = pytest.mark.sample("none")

DATA = bytes(range(256)) * 4
VENDOR_CDB = "e7 ff ff ff ff ff"


@pytest.mark.parametrize(
    ("on", "cdb", "length"),
    [
        ("INQUIRY", "12 00 00 0104 00", 260),
        ("INQUIRY", "12 00 00 0000 00", 0),
        ("MODE SENSE", "1a 00 0a 01 04 00", 4),
        ("MODE SENSE", "5a 00 08 00 000000 0108 00", 264),
        ("READ BUFFER", "3c 02 00 000000 010000 00", 1024),
        ("REPORT LUNS", "a0 00 00 000000 00000010 00 00", 16),
        ("READ", "28 00 00000000 00 0001 00", 512),
        ("0x9e/0x13", "9e 13 0000000000000000 00000020 00 00", 32),
        ("0xc0/0x1e", "c0 1e 00 00 20 00", 1024),
        ("0xe7", VENDOR_CDB, 1024),
    ],
)
def test_reply_is_cut_to_the_length_in_the_cdb(iscsi_array: IscsiArray, on: str, cdb: str, length: int) -> None:
    iscsi_array.reply(on, data=DATA)
    reply = iscsi_array.device().send(cdb, read=2048)
    assert (reply.is_good, reply.data, reply.residual) == (True, DATA[:length], 2048 - length)


def test_page_selects_the_reply(iscsi_array: IscsiArray) -> None:
    iscsi_array.reply("INQUIRY", data=b"st")
    iscsi_array.reply("INQUIRY", page=0xC0, data=b"c0")
    iscsi_array.reply("MODE SENSE", page=(0x0A, 1), data=b"ex")
    iscsi_array.fail(on="MODE SENSE", page=0x0A)
    cdbs = "12 00 00 0002 00", "12 01 c0 0002 00", "12 01 80 0002 00", "1a 00 8a 01 02 00", "1a 00 0a 00 02 00"
    disk = iscsi_array.device()
    assert [disk.send(cdb, read=2).data for cdb in cdbs] == [b"st", b"c0", b"\0\x80", b"ex", b""]


def test_unimplemented_command_is_rejected_unless_the_reply_hits(iscsi_array: IscsiArray) -> None:
    iscsi_array.reply(0xE7, host="a", lun=0, after=1, times=1)
    a = iscsi_array.device(host="a")
    b = iscsi_array.device(host="b")
    replies = [disk.send(VENDOR_CDB, write=b"data") for disk in (a, b, a, a)]
    assert [each.sense for each in replies] == ["5/20/00", "5/20/00", None, "5/20/00"] and replies[2].residual == 0


def test_reply_bypasses_no_unit_attention_or_reservation(iscsi_array: IscsiArray) -> None:
    fault = iscsi_array.reply(0xE7)
    disk = iscsi_array.device()
    iscsi_array.unit_attention("2A/09")
    assert disk.send(VENDOR_CDB).sense == "6/2A/09"
    assert iscsi_array.device(host="b").send("RESERVE(6)").is_good
    assert (disk.send(VENDOR_CDB).status, fault.hits) == (ScsiStatus.RESERVATION_CONFLICT, 0)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("reply=00", "such as on=INQUIRY"),
        ("reply=0,on=INQUIRY", "pairs of hexadecimal digits"),
        pytest.param(f"reply={'00' * 65537},on=INQUIRY", "at most 65536", id="too long"),
        ("reply,on=write", "reply cannot be combined with on=write"),
        ("reply,on=0xc0", "own pair control"),
        ("reply,on=0xc1", "own pair control"),
        ("reply,on=0xe7/0x01", "use on=0xE7"),
        ("fail,on=read,page=1", "page cannot be combined"),
        ("fail,on=MODE SENSE,page=0x83", "at most 63"),
    ],
)
def test_invalid_reply_is_rejected_with_the_fix(iscsi_array: IscsiArray, text: str, message: str) -> None:
    with pytest.raises(UserError, match=message):
        iscsi_array.fault(text)
