"""The recognition of SCSI replies by their contents, and the repair of their lengths.

Each ``split_`` function returns the parts of a reading, or an empty list if it is not that kind of reply.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass, replace

from storage_model.standards.scsi_mode import NO_PAGE
from storage_model.standards.scsi_pages import PERIPHERAL_DISK, VpdPage
from target.emulator.device_profiles.dumps import Reading
from target.emulator.device_profiles.profile import measure_command, measure_mode_page, split_identification

MODE_HEADER = "the mode header"
CAPACITY_10 = "READ CAPACITY(10) data"
CAPACITY_16 = "READ CAPACITY(16) data"
PAGE_CONTROLS = ("current", "changeable", "default", "saved")
_MIN_INQUIRY_BYTES = 36
_DISK_TYPES = (PERIPHERAL_DISK, 0x0E, 0x14)  # also RBC and host managed zoned disks
_MAX_MODE_PAGE_BYTES = 0x400
_MAX_VPD_BYTES = 0x2000
_PAGE_CONTROL = re.compile(
    r"page.control: (current|changeable|default|saved)|(current|changeable|default|saved) page.control"
    r"|sg_modes.{0,200}\s(?:--control[= ]|-c ?)([0-3])"
)


@dataclass(frozen=True, slots=True)
class Part:
    """A reply, or one of its pages. ``shown`` is the start of ``data`` that the dump has; the rest was filled in."""

    name: str
    data: bytes
    shown: bytes
    repairs: tuple[str, ...] = ()
    page_control: str | None = None

    def with_repair(self, repair: str) -> "Part":
        return replace(self, repairs=(*self.repairs, repair))


def _fit(name: str, data: bytes, length: int) -> Part:
    """Return ``data`` as a part of ``length`` bytes."""
    part = Part(name, data[:length].ljust(length, b"\0"), data[:length])
    if len(data) < length:
        return part.with_repair(f"filled in the last {length - len(data)} of the {length} bytes of {name} with zeros")
    if any(data[length:]):
        return part.with_repair(f"ignored {len(data) - length} bytes after the {length} that {name} announces")
    return part


def _is_inquiry(data: bytes) -> bool:
    if len(data) < 16 or (data[2] == 0 and (data[1] & 0x7F or data[3] > 2)):  # the header of a VPD page
        return False
    if data[3] & 0x0F > 2 and (data[1] & 0x7F or data[2] > 0x0F):  # a wrong RESPONSE DATA FORMAT, and more
        return False
    names = data[8:32]
    has_names = re.fullmatch(rb"[ -~][\0 -~]*", names) and re.search(rb"[A-Za-z]", names)
    return bool(has_names) or (len(data) == data[4] + 5 >= _MIN_INQUIRY_BYTES and data[3] & 0x0F == 2)


def split_inquiry(reading: Reading) -> list[Part]:
    data = reading.data
    if not _is_inquiry(data):
        return []

    name = "the INQUIRY data"
    length = data[4] + 5
    part = _fit(name, data, max(length, _MIN_INQUIRY_BYTES))
    if len(data) < _MIN_INQUIRY_BYTES:
        repair = f"filled in {name} from byte {len(data)} on, with spaces up to the revision and zeros after it"
        part = Part(name, data.ljust(_MIN_INQUIRY_BYTES).ljust(length, b"\0"), data, (repair,))

    if data[0] != PERIPHERAL_DISK:  # so that a disk is preferred among the readings
        part = part.with_repair(f"kept the device type {data[0]:02X}h")
    return [part.with_repair(f"kept the ADDITIONAL LENGTH of {data[4]}") if length < _MIN_INQUIRY_BYTES else part]


def split_capacity(reading: Reading) -> list[Part]:
    def is_block_length(field: bytes) -> bool:
        length = int.from_bytes(field)
        return len(field) == 4 and ((256 <= length <= 4224 and not length % 8) or length in (8192, 16384, 32768))

    data = reading.data
    if is_block_length(data[8:12]) and not data[0] and not data[1] and not any(data[20:32]) and data[3:8] != bytes(5):
        return [_fit(CAPACITY_16, data, 32)]
    if is_block_length(data[4:8]) and not any(data[8:]):
        return [_fit(CAPACITY_10, data, 8)]
    return []


def _measure_vpd_page(data: bytes, listed: bytes) -> int:
    """Return the length of the VPD page at the start of ``data``, or 0. ``listed`` is the body of page 00h."""
    length = 4 + int.from_bytes(data[2:4])
    if len(data) < 4 or data[0] not in _DISK_TYPES:
        return 0
    if data[1] == VpdPage.SUPPORTED_PAGES:
        codes = data[4:length].rstrip(b"\0")
        is_list = len(set(codes)) >= len(codes) - 1 and (max(codes, default=0) >= 0x80 or length == len(data) <= 5)
        return length if is_list and length <= 4 + 256 else 0
    is_plausible = length <= max(len(data), _MAX_VPD_BYTES) and (data[1] >= 0x80 or data[1] in listed)
    return length if is_plausible else 0


def split_vpd(reading: Reading) -> list[Part]:
    """Split consecutive VPD pages. A page with a code below 80h counts only if page 00h has listed it."""
    data = reading.data
    if _is_inquiry(data):
        return []

    parts: list[Part] = []
    listed = b""
    start = 0
    while length := _measure_vpd_page(data[start:], listed):
        if data[start + 1] == VpdPage.SUPPORTED_PAGES:
            listed = data[start + 4 : start + length]
        end = _find_next_vpd_page(reading, start, length, listed)
        if not parts and data[1] not in set(VpdPage) and any(data[length:end]):  # more likely mode data
            return []
        parts.append(_make_vpd_part(data[start:end], length))
        start = end
    return parts


def _find_next_vpd_page(reading: Reading, start: int, length: int, listed: bytes) -> int:
    """Return the end of the page at ``start``. If its length is wrong, the next page starts at the start of a row."""
    data = reading.data
    end = start + length
    if end == len(data) or (data[end : end + 1] == data[start : start + 1] and _measure_vpd_page(data[end:], listed)):
        return end
    for row in reading.headings:
        header = data[row : row + 4]
        if row > start and 4 < _measure_vpd_page(header, b"") < 0x400 and header[1] != data[start + 1]:
            return row
    return len(data)


def _make_vpd_part(data: bytes, length: int) -> Part:
    name = f"page {data[1]:02X}h"
    part = _fit(name, data, length)
    if data[0] != PERIPHERAL_DISK:
        part = part.with_repair(f"changed the device type of {name} from {data[0]:02X}h to 00h")
    if data[1] == VpdPage.DEVICE_IDENTIFICATION and (rest := split_identification(part.data[4:])[1]):
        part = part.with_repair(f"kept the last {len(rest)} bytes of {name}, which are not a designation descriptor")
    return part


def find_page_control(text: str) -> str | None:
    """Return the last of ``PAGE_CONTROLS`` that a heading or a command line of sg_modes in ``text`` names."""
    names = ["".join(groups) for groups in _PAGE_CONTROL.findall(text.lower())]
    return None if not names else PAGE_CONTROLS[int(names[-1])] if names[-1].isdigit() else names[-1]


def split_mode(reading: Reading) -> list[Part]:
    """Split mode data into its header and pages. Return [] if ``reading`` is not mode data.

    The dump does not state its format, so these are tried in order: the output of sg_modes, pages without a header,
    MODE SENSE(10), and MODE SENSE(6). The header's part has only the DEVICE-SPECIFIC PARAMETER byte.
    """
    data = reading.data

    # sg_modes prints a line with "page_control" above each page. No header gives the length, so assume the maximum.
    line_above = reading.headings[0].rpartition("\n")[2]
    if "page_control" in line_above:
        pages = list(_split_mode_pages(reading, 0, _MAX_MODE_PAGE_BYTES))
        dumped_bytes = sum(len(page.shown) for page in pages)  # without the padding of a truncated page
        if dumped_bytes != len(data):
            return []
        # The vendor-specific page 00h comes last, so it can be first only if it is alone.
        return pages if len(pages) == 1 or data[0] != NO_PAGE else []

    # Pages without a header: they must fill the dump exactly, and start with a standard page code.
    pages = list(_split_mode_pages(reading, 0, len(data)))
    is_exact = sum(len(each.data) for each in pages) == len(data)
    if is_exact and 0 < data[0] & 0x3F < 0x20 and all(len(each.data) >= 8 for each in pages):
        return pages

    if len(data) == 4 and not data[0]:  # Linux logs only the first half of the long header
        data += bytes(4)

    # The header of MODE SENSE(10) has MODE DATA LENGTH (bytes 0-1), MEDIUM TYPE (2; zero for a disk), DEVICE-SPECIFIC
    # PARAMETER (3), LONGLBA (4), a reserved byte, and BLOCK DESCRIPTOR LENGTH (6-7; a small multiple of 8).
    is_long = len(data) >= 8 and data[0] < 0x10 and not data[2] and data[4] <= 1 and not any((*data[5:7], data[7] % 8))
    if is_long and (parts := _split_mode_reply(reading, data[3:4], 8 + data[7], 2 + int.from_bytes(data[:2]))):
        return parts

    # MODE SENSE(6) has one byte each for the data length, medium type, device-specific parameter and descriptor length.
    if len(data) >= 4 and data[0] >= 3 and not data[1] and not data[3] % 8:
        return _split_mode_reply(reading, data[2:3], 4 + data[3], 1 + data[0])
    return []


def _split_mode_reply(reading: Reading, device_specific: bytes, start: int, length: int) -> list[Part]:
    """Return the header and the pages of a MODE SENSE reply, or [] if the data contradicts that header.

    According to the header, the pages begin at byte ``start``, and the reply has ``length`` bytes.
    """
    data = reading.data
    has_reserved_bits = device_specific[0] & 0x6F  # a disk defines only WP and DPOFUA
    # Tolerate reserved bits only if the length is exact, and a length that ends before the pages only if data follows.
    if (has_reserved_bits and length != len(data)) or (length < start and not any(data[start:])):
        return []

    header = Part(MODE_HEADER, device_specific, device_specific, (), find_page_control(reading.headings[0]))
    pages = list(_split_mode_pages(reading, start, length))
    end = start + sum(len(each.data) for each in pages)
    has_pages = any(len(each.data) > 2 for each in pages)
    # Reject data that has no page with contents, or that stops parsing as pages before the announced end.
    if (any(data[start:]) and not has_pages) or (end < length and any(data[end + 1 :])):
        return []

    if end < length:
        header = header.with_repair(f"omitted the mode pages in the last {length - end} of {length} bytes")
    if any(data[end:]):
        header = header.with_repair(f"ignored {len(data) - end} bytes after the last mode page")
    return [header, *pages]


def _split_mode_pages(reading: Reading, start: int, length: int) -> Iterator[Part]:
    """Yield the mode pages from byte ``start``, until the data no longer looks like a page.

    ``length`` is the size of the reply according to its header. The dump may be shorter or longer than that.
    """
    data = reading.data
    control = find_page_control(reading.headings[0])
    while len(data) - start >= 2:
        rest = data[start:]
        size = measure_mode_page(rest)
        is_cut_off = size > len(rest)
        is_vendor_page = rest[0] & 0x3F == NO_PAGE
        # A user may have added pages after the reply. They must be complete, not empty, and not the unformatted page
        # 00h.
        if start >= length and (is_cut_off or size <= 2 or is_vendor_page):
            return
        # A truncated page is filled with zeros below, but only if it fits into the reply and is not page 00h.
        if is_cut_off and (start + size > length or is_vendor_page):
            return

        control = find_page_control(reading.headings.get(start, "")) or control
        subpage = f"/{rest[1]:02X}h" if rest[0] & 0x40 else ""
        page = _fit(f"page {rest[0] & 0x3F:02X}h{subpage}", rest[:size], size)
        if not subpage and size != 2 + rest[1]:
            page = page.with_repair(f"took the last {size} bytes as the vendor-specific page 00h")
        if start < length < start + size:
            page = page.with_repair(f"kept all of {page.name}, although MODE DATA LENGTH ends inside it")
        yield replace(page, page_control=control)
        start += size


def split_commands(reading: Reading) -> list[Part]:
    """Return the complete descriptors in a reply to REPORT SUPPORTED OPERATION CODES, as one part."""
    data = reading.data
    length = 4 + int.from_bytes(data[:4])

    # Advance over the descriptors whose CDB LENGTH and flags are plausible.
    end = 4
    while end + 8 <= len(data) and 6 <= int.from_bytes(data[end + 6 : end + 8]) <= 260 and data[end + 5] < 0x80:
        if end + measure_command(data[end:]) > len(data):
            break
        end += measure_command(data[end:])

    if end == 4 or length > 0x10000 or length % 4 or (end < length and len(data) - end >= 20):
        return []
    part = _fit("the command list", data if end >= length else data[:end], end)
    return [part.with_repair(f"omitted the commands in the last {length - end} bytes") if end < length else part]
