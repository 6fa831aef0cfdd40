"""Mode pages: their default values and the bits that MODE SELECT may change (SPC-4 7.5, SBC-3 6.5).

To add a page, add a line to :data:`MODE_PAGES` and update ``test_mode_sense_pages_and_subpages.py``.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum, IntEnum


class ModePage(IntEnum):
    """Page code in the low byte, subpage code above it."""

    READ_WRITE_ERROR_RECOVERY = 0x01
    DISCONNECT_RECONNECT = 0x02
    CACHING = 0x08
    CONTROL = 0x0A
    CONTROL_EXTENSION = 0x010A
    INFORMATIONAL_EXCEPTIONS = 0x1C


NO_PAGE = 0x00
"""The vendor-specific page code. MODE SENSE returns only the header and the block descriptor for it.

Linux requests it to read the write protection bit if a disk rejects ``ALL_PAGES``.
"""
ALL_PAGES = 0x3F
ALL_SUBPAGES = 0xFF
SUBPAGE_FORMAT = 0x40
"""The SPF bit in the first byte of a page: the header has a subpage code and a two-byte length."""
WRITE_PROTECT = 0x80
"""The WP bit in the header of the mode data."""
DPOFUA = 0x10
"""The bit in the header of the mode data with which a disk reports that it supports DPO and FUA."""

CACHING_WCE = (2, 0x04)
CONTROL_D_SENSE = (2, 0x04)
CONTROL_SWP = (4, 0x08)
"""The (byte offset, bit mask) in their mode pages of WCE, D_SENSE and SWP, which MODE SELECT may change."""
CONTROL_TAS = (5, 0x40)
"""The position of TAS. If it is set, a command that another I_T nexus aborts gets TASK ABORTED (SAM-5 5.6)."""


class ModeField(Enum):
    """The fields of mode pages that a test reads and sets by name, as (page, byte offset, bit mask).

    WP and DPOFUA are in the header of MODE SENSE(10) data, and are read-only.
    """

    WP = (NO_PAGE, 3, WRITE_PROTECT)
    DPOFUA = (NO_PAGE, 3, DPOFUA)
    AWRE = (ModePage.READ_WRITE_ERROR_RECOVERY, 2, 0x80)
    ARRE = (ModePage.READ_WRITE_ERROR_RECOVERY, 2, 0x40)
    WCE = (ModePage.CACHING, *CACHING_WCE)
    RCD = (ModePage.CACHING, 2, 0x01)
    TST = (ModePage.CONTROL, 2, 0xE0)
    D_SENSE = (ModePage.CONTROL, *CONTROL_D_SENSE)
    QERR = (ModePage.CONTROL, 3, 0x06)
    UA_INTLCK_CTRL = (ModePage.CONTROL, 4, 0x30)
    SWP = (ModePage.CONTROL, *CONTROL_SWP)
    TAS = (ModePage.CONTROL, *CONTROL_TAS)
    DEXCPT = (ModePage.INFORMATIONAL_EXCEPTIONS, 2, 0x08)
    MRIE = (ModePage.INFORMATIONAL_EXCEPTIONS, 3, 0x0F)


@dataclass(frozen=True, slots=True)
class ModePageLayout:
    """A mode page: its default bytes, header included, and the bits that MODE SELECT may change."""

    page: int
    """The page and subpage code, combined as in ``ModePage``."""
    default: bytes
    changeable: bytes

    @property
    def page_code(self) -> int:
        return self.page & 0xFF

    @property
    def subpage(self) -> int:
        return self.page >> 8

    @property
    def header_length(self) -> int:
        return 4 if self.subpage else 2


def _layout(page: ModePage, default: str, length: int, *changeable: tuple[int, int]) -> ModePageLayout:
    """Build a page layout. ``default`` is hexadecimal and is padded with zeros. PS is 0: pages cannot be saved."""
    code = page & 0xFF
    subpage = page >> 8
    if subpage:
        header = bytes((SUBPAGE_FORMAT | code, subpage)) + (length - 4).to_bytes(2, "big")
    else:
        header = bytes((code, length - 2))
    may_change = bytearray(header.ljust(length, b"\0"))
    for byte, bit in changeable:
        may_change[byte] |= bit
    return ModePageLayout(page, (header + bytes.fromhex(default)).ljust(length, b"\0"), bytes(may_change))


MODE_PAGES: Sequence[ModePageLayout] = (
    # SBC-3 6.5.8: no automatic reallocation, retries or recovered errors. The backing store handles those.
    _layout(ModePage.READ_WRITE_ERROR_RECOVERY, "", 12),
    # SPC-4 7.5.10: no limits. Burst lengths are negotiated at login (RFC 7143 13.13, 13.14).
    _layout(ModePage.DISCONNECT_RECONNECT, "", 16),
    # SBC-3 6.5.6: the write-back cache is enabled, so hosts must use SYNCHRONIZE CACHE or FUA.
    _layout(ModePage.CACHING, "04", 20, CACHING_WCE),
    # SPC-4 7.5.8: QUEUE ALGORITHM MODIFIER 1 (SIMPLE commands may be reordered), QERR 0, unlimited busy timeout. TAS is
    # fixed at 1, because an initiator would otherwise wait for its timeout if another one aborts its command.
    _layout(ModePage.CONTROL, "00100040 0000ffff", 12, CONTROL_D_SENSE, CONTROL_SWP),
    # SPC-4 7.5.9: IALUAE, because a failover changes ALUA states implicitly. No priorities, no sense length limit.
    _layout(ModePage.CONTROL_EXTENSION, "01", 32),
    # SPC-4 7.5.11: MRIE 0, so exceptions are reported only in log page 2Fh. DEXCPT 0, because smartd skips a disk that
    # has disabled them.
    _layout(ModePage.INFORMATIONAL_EXCEPTIONS, "", 12),
)
"""The supported mode pages, in ascending order of page and subpage code, as MODE SENSE returns them."""
