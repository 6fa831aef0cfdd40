"""A device profile: the replies with which a disk describes itself, and its login keys.

The replies are the only source of the block size, limits, provisioning and cache type. ``pairvol capture`` writes a
profile, ``attachment.py`` adds it to a volume's configuration, and ``emulation.py`` turns it into the values
of a logical unit.
"""

from collections.abc import Callable, Iterator, Mapping
from types import MappingProxyType
from typing import Annotated, Any

from storage_model.errors import UserError
from storage_model.formats import FrozenStruct
from storage_model.standards.scsi_cdb import OperationCode
from storage_model.standards.scsi_mode import NO_PAGE, SUBPAGE_FORMAT, ModePage
from storage_model.standards.scsi_pages import (
    LBPME,
    PERIPHERAL_DISK,
    Association,
    Designator,
    VpdPage,
    decode_designators,
    split_designators,
    split_records,
    split_vpd_pages,
    vpd_page,
)
from target.configuration.login import LoginConfig
from target.configuration.schema import Converted, Table
from target.scsi.unit.features import ListedCommand
from target.scsi.unit.limits import BlockLimits

_MIN_INQUIRY_BYTES = 36
_MIN_MODE_PAGE_BYTES: Mapping[int, int] = {ModePage.CACHING: 3, ModePage.CONTROL: 6}
_NO_PAGES: Mapping[int, bytes] = MappingProxyType({})
LBPU = 0x80
_UNMAP_LIMITS_END = 24
_CTDP = 0x02
_SERVACTV = 0x01


class ModeData(FrozenStruct, frozen=True):
    """The DEVICE-SPECIFIC PARAMETER of a MODE SENSE reply, and its complete pages, keyed like ``ModePage``."""

    device_specific: int
    pages: Mapping[int, bytes]


def split_identification(body: bytes) -> tuple[list[bytes], bytes]:
    """Return the complete designation descriptors in page 83h, and the bytes after them.

    Some disks from before SPC-2 put a bare NAA identifier there. Others cut off the last descriptor.
    """
    descriptors: list[bytes] = []
    if is_bare_identifier(body):
        return descriptors, body
    while len(body) >= 4 and len(body) >= 4 + body[3]:
        descriptors.append(body[: 4 + body[3]])
        body = body[4 + body[3] :]
    return descriptors, body


def is_bare_identifier(body: bytes) -> bool:
    """Return True if page 83h starts with an NAA identifier, which has no zero in a descriptor's reserved byte."""
    return len(body) in (8, 16) and body[0] >> 4 in (5, 6) and (body[2] != 0 or body[3] > len(body) - 4)


def split_ports(body: bytes) -> Iterator[tuple[bytes, list[bytes]]]:
    """Yield the first 4 bytes and the designators of each port in VPD page 88h (SPC-4 7.8.14). Raises ValueError."""

    def find_designators(port: bytes) -> int:
        return 12 + int.from_bytes(port[6:8])  # after the initiator's TransportID

    def measure(port: bytes) -> int:
        start = find_designators(port)
        return start + int.from_bytes(port[start - 2 : start])

    for port in split_records(body, "port descriptor", measure):
        yield port[:4], split_designators(port[find_designators(port) :])


def _decode_inquiry(data: bytes) -> bytes:
    # Linux requests only the minimum from a USB disk, so sysfs has no more, whatever ADDITIONAL LENGTH announces.
    announced = max(5 + int.from_bytes(data[4:5]), _MIN_INQUIRY_BYTES)
    if len(data) not in (announced, _MIN_INQUIRY_BYTES):
        raise ValueError(f"it has {len(data)} bytes instead of {announced}")
    if data[0] != PERIPHERAL_DISK:
        raise ValueError(f"peripheral device type {data[0]:02X}h is not a disk (00h)")
    return data


def _decode_capacity(data: bytes) -> bytes:
    if len(data) == 8:  # READ CAPACITY(10)
        data = bytes(4) + data + bytes(20)
    if len(data) != 32:
        raise ValueError(f"it has {len(data)} bytes instead of 8 or 32")
    if (block_length := int.from_bytes(data[8:12])) not in (512, 4096):
        raise ValueError(f"pairvol lacks blocks of {block_length} bytes, and supports 512 and 4096")
    return data


def _decode_vpd(data: bytes) -> Mapping[int, bytes]:
    bodies = _index([(page[1], page[4:]) for page in split_vpd_pages(data)])
    if len(bodies) > 1 and bodies.get(VpdPage.SUPPORTED_PAGES) == b"":  # an empty list would hide the other pages
        raise ValueError("it has 4 zero bytes outside its pages, such as padding or an offset")
    list(split_ports(bodies.get(VpdPage.SCSI_PORTS, b"")))
    return MappingProxyType(bodies)


def _measure_mode_page(rest: bytes) -> int:
    """Return the length of the mode page at the start of ``rest``."""
    if rest[0] & SUBPAGE_FORMAT:
        return 4 + int.from_bytes(rest[2:4])
    length = 2 + int.from_bytes(rest[1:2])
    return min(length, len(rest)) if rest[0] & 0x3F == NO_PAGE else length  # that page need not have a length field


def _decode_mode(data: bytes) -> ModeData:
    if len(data) >= 4 and data[0] == len(data) - 1:  # MODE SENSE(6)
        medium_type, device_specific = data[1:3]
        header_bytes, descriptor_bytes = 4, data[3]
    elif len(data) >= 8 and int.from_bytes(data[:2]) == len(data) - 2:  # MODE SENSE(10)
        medium_type, device_specific = data[2:4]
        header_bytes, descriptor_bytes = 8, int.from_bytes(data[6:8])
    else:
        raise ValueError(f"it has {len(data)} bytes, but no mode header with that MODE DATA LENGTH")

    start = header_bytes + descriptor_bytes
    if medium_type or descriptor_bytes % 8 or start > len(data) or len(data) > 0xFF00:
        raise ValueError(f"{data[:8].hex(' ')} is not the mode header of {len(data)} bytes from a disk")

    records = split_records(data[start:], "page", _measure_mode_page)
    pages = _index([(page[0] & 0x3F | (page[1] << 8 if page[0] & SUBPAGE_FORMAT else 0), page) for page in records])
    for code, page in pages.items():
        if len(page) < _MIN_MODE_PAGE_BYTES.get(code, 0):
            raise ValueError(f"page {code:02X}h has only {len(page)} bytes")
    return ModeData(device_specific, pages)


def _measure_command(rest: bytes) -> int:
    """Return the length of the command descriptor at the start of ``rest``."""
    return 20 if int.from_bytes(rest[5:6]) & _CTDP else 8


def _decode_commands(data: bytes) -> tuple[ListedCommand, ...]:
    records = split_records(data[4:], "command", _measure_command)
    if not records or any(int.from_bytes(each[6:8]) > 260 for each in records):
        raise ValueError("it is not a list of command descriptors")
    return tuple(
        ListedCommand(
            operation_code=each[0],
            service_action=int.from_bytes(each[2:4]) if each[5] & _SERVACTV else None,
            usage=each[:1].ljust(int.from_bytes(each[6:8]), b"\0"),
        )
        for each in records
    )


def _index(pages: list[tuple[int, bytes]]) -> dict[int, bytes]:
    index: dict[int, bytes] = {}
    for code, page in pages:
        if index.setdefault(code, page) != page:
            raise ValueError(f"page {code & 0xFF:02X}h occurs twice")
    return index


def _reply(decode: Callable[[bytes], object]) -> Converted:
    """Return the annotation of a key whose value is a reply in plain hexadecimal. ``decode`` raises ValueError."""

    def parse(text: str, where: str) -> object:
        try:
            return decode(bytes.fromhex(text))
        except ValueError as error:
            raise UserError(f"{where}: {error}", fix="give the complete reply, or omit the key") from None

    return Converted(parse)


class DeviceProfile(Table, frozen=True, kw_only=True):
    """The keys of a device profile. For an omitted key, the volume behaves as it does without a profile."""

    keep_identifiers: bool = False
    """Whether volumes report the profile's serial number and WWID, instead of their own in the same format."""
    inquiry: Annotated[bytes, _reply(_decode_inquiry)] = b""
    capacity: Annotated[bytes, _reply(_decode_capacity)] = b""
    """In the format of READ CAPACITY(16). Emulation ignores the number of blocks."""
    vpd: Annotated[Mapping[int, bytes], _reply(_decode_vpd)] = _NO_PAGES
    """The pages without their headers, by page code."""
    mode: Annotated[ModeData | None, _reply(_decode_mode)] = None
    changeable: Annotated[ModeData | None, _reply(_decode_mode)] = None
    commands: Annotated[tuple[ListedCommand, ...], _reply(_decode_commands)] = ()
    login: LoginConfig = LoginConfig()

    def __hash__(self) -> int:
        return hash(self.inquiry)  # a VolumeConfig must be hashable, and mappings are not

    def check(self) -> None:
        for code, mask in (self.changeable.pages if self.changeable else {}).items():
            if self.mode is None or len(mask) != len(self.mode.pages.get(code, mask)):
                raise UserError(
                    f"{self.origin.label('changeable')}: page {code & 0xFF:02X}h has no page of equal length in mode",
                    fix="take both keys from the same disk, or omit changeable",
                )

    @property
    def vpd_codes(self) -> set[int]:
        """The VPD pages that the disk lists. Without page 00h, the profile's pages add to those of pairvol."""
        return set(self.vpd.get(VpdPage.SUPPORTED_PAGES, (*VpdPage, *self.vpd)))

    @property
    def designators(self) -> list[Designator]:
        """The designators of the logical unit in page 83h, without those of its ports and its target."""
        descriptors, _ = split_identification(self.vpd.get(VpdPage.DEVICE_IDENTIFICATION, b""))
        page = vpd_page(VpdPage.DEVICE_IDENTIFICATION, b"".join(descriptors))
        return [each for each in decode_designators(page) if each.association == Association.LOGICAL_UNIT]

    @property
    def has_unmap(self) -> bool:
        """False if the command list, LBPU or else the block limits show that the disk lacks UNMAP (SBC-3 6.6.4)."""
        if self.commands and all(each.operation_code != OperationCode.UNMAP for each in self.commands):
            return False
        if provisioning := self.vpd.get(VpdPage.LOGICAL_BLOCK_PROVISIONING):
            return bool(int.from_bytes(provisioning[1:2]) & LBPU)
        if len(limits := self.vpd.get(VpdPage.BLOCK_LIMITS, b"")) >= _UNMAP_LIMITS_END:
            return BlockLimits.decode(limits).maximum_unmap_lba_count > 0
        return VpdPage.LOGICAL_BLOCK_PROVISIONING in self.vpd_codes

    @property
    def volume_fields(self) -> dict[str, Any]:
        """The fields of ``VolumeConfig`` that follow from the replies (SPC-4 6.4.2, SBC-3 5.16.2, 6.6.5)."""
        fields: dict[str, Any] = {"removable": bool(self.inquiry[1] & 0x80)} if self.inquiry else {}
        if self.capacity:
            fields["block_length"] = int.from_bytes(self.capacity[8:12])
            fields["physical_block_length"] = fields["block_length"] << (self.capacity[13] & 0x0F)
            fields["is_thin"] = bool(int.from_bytes(self.capacity[14:16]) & LBPME)
        elif provisioning := self.vpd.get(VpdPage.LOGICAL_BLOCK_PROVISIONING):
            fields["is_thin"] = bool(int.from_bytes(provisioning[1:2]) & 0xE0)  # LBPU, LBPWS, LBPWS10
        elif not self.has_unmap:
            fields["is_thin"] = False
        return fields
