"""The identities that follow from the forms of a WWID, and their stored text."""

import pytest

from storage_model.disk_identity import DiskIdentity, parse_wwid
from storage_model.errors import UserError
from storage_model.pair.record import derive_wwid, shorten_wwid
from storage_model.standards.scsi_pages import Designator


@pytest.mark.parametrize(
    ("wwid", "descriptors"),
    [
        *((f"3{naa}{'0' * 15}", b"\1\3\0\x08" + bytes([naa << 4]) + bytes(7)) for naa in (2, 3, 5)),
        *(("2" + "61" * length, bytes([1, 2, 0, length]) + b"a" * length) for length in (8, 12, 16)),
        ("1IET_00010001", b"\2\1\0\x10IET     00010001"),
        ("1IET     00010001", b"\2\1\0\x10IET     00010001"),
        ("1SYNOLOGYa_b", b"\2\1\0\x0bSYNOLOGYa_b"),
        ("8iqn.2020-01.a", b"\3\x08\0\x10iqn.2020-01.a\0\0\0"),
        ("0QEMU_QEMU_HARDDISK_d0", b"\2\0\0\x0bHARDDISK_d0"),
        ("SLIO-ORG_sbd_0a1b", b""),
    ],
)
def test_stored_identity_has_the_designator_of_the_wwid(wwid: str, descriptors: bytes) -> None:
    identity = DiskIdentity.decode(parse_wwid(wwid).encode())
    assert identity is not None and identity.linux_wwid == "_".join(wwid.split())
    assert b"".join(map(Designator.encode, identity.designators)) == descriptors


@pytest.mark.parametrize("wwid", ["", "mpatha", "6" * 32, "3" + "6" * 31, "2abc", "1A_$(id)", "1A_ä", "1" * 300, "Sx"])
def test_text_that_is_no_wwid_is_refused(wwid: str) -> None:
    with pytest.raises(UserError, match="multipath -ll"):
        parse_wwid(wwid)


def test_naa_is_stored_as_in_the_previous_release() -> None:
    assert parse_wwid("35001405a1b2c3d4e").encode() == "naa.5001405a1b2c3d4e"


def test_unusual_code_set_is_kept() -> None:
    identity = DiskIdentity.decode(DiskIdentity(b"V       P".ljust(24), b"", (Designator(0, b"a", 0, 1),)).encode())
    assert identity is not None and identity.linux_wwid == "0V_P_61"


def test_successor_of_a_long_wwid_follows_from_the_form_at_the_vault() -> None:
    wwid = parse_wwid("1IET_00010001").encode()
    assert shorten_wwid(wwid) != wwid
    assert derive_wwid(shorten_wwid(wwid), 1, "1") == derive_wwid(wwid, 1, "1")
