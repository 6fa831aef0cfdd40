"""The layouts of mode pages, against the tables of SPC-4 7.5 and SBC-3 6.5."""

from storage_model.standards import scsi_mode as mode
from storage_model.standards.scsi_mode import ModePage


def test_mode_pages_follow_the_standard() -> None:
    """``sg_modes --all`` finds the same six pages in the default values."""
    expected = {  # the default values, and the changeable bits
        ModePage.READ_WRITE_ERROR_RECOVERY: ("010a" + "00" * 10, "010a" + "00" * 10),
        ModePage.DISCONNECT_RECONNECT: ("020e" + "00" * 14, "020e" + "00" * 14),
        ModePage.CACHING: ("0812 04" + "00" * 17, "0812 04" + "00" * 17),
        ModePage.CONTROL: ("0a0a 00 10 00 40 0000 ffff 0000", "0a0a 04 00 08 00 0000 0000 0000"),
        ModePage.CONTROL_EXTENSION: ("4a01001c 01" + "00" * 27, "4a01001c" + "00" * 28),
        ModePage.INFORMATIONAL_EXCEPTIONS: ("1c0a" + "00" * 10, "1c0a" + "00" * 10),
    }
    assert [layout.page for layout in mode.MODE_PAGES] == list(expected)
    for layout, (default, changeable) in zip(mode.MODE_PAGES, expected.values(), strict=True):
        assert (layout.default, layout.changeable) == (bytes.fromhex(default), bytes.fromhex(changeable))


def test_mode_bits_follow_the_standard() -> None:
    assert (mode.WRITE_PROTECT, mode.DPOFUA) == (0x80, 0x10)  # SBC-3 6.5.1
    assert (mode.CACHING_WCE, mode.CONTROL_D_SENSE, mode.CONTROL_SWP) == ((2, 0x04), (2, 0x04), (4, 0x08))
