"""Parameter data for INQUIRY, VPD pages, capacity and provisioning (SPC-4 6 to 7, SBC-3 5 to 6).

These formats are not on the data path, so target and initiator share their ``construct`` declarations.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from enum import IntEnum
from hashlib import sha256

import construct as c

from storage_model.standards.iscsi_codes import lun_from_bytes, lun_to_bytes
from storage_model.standards.named_code import NamedCode

# INQUIRY

STANDARD_INQUIRY_LENGTH = 96
PERIPHERAL_DISK = 0x00
PERIPHERAL_NOT_CAPABLE = 0x7F
"""Qualifier 011b, type 1Fh: no logical unit can be here (SPC-4 table 142)."""

VERSION_SPC_4 = 0x06
VERSION_DESCRIPTORS = (0x00A0, 0x0960, 0x0460, 0x04C0)
"""SAM-5, iSCSI, SPC-4, SBC-3 (SPC-4 table 146), no particular revision claimed."""

STANDARD_INQUIRY = c.Struct(
    "peripheral" / c.Int8ub,
    "removable" / c.Int8ub,
    "version" / c.Int8ub,
    "response_data_format" / c.Int8ub,
    "additional_length" / c.Int8ub,
    "flags" / c.Bytes(3),
    "vendor" / c.Bytes(8),
    "product" / c.Bytes(16),
    "revision" / c.Bytes(4),
    "vendor_specific" / c.Padding(20),
    "clocking" / c.Padding(2),
    "version_descriptors" / c.Array(8, c.Int16ub),
    "reserved" / c.Padding(22),
)


def ascii_field(text: str, length: int) -> bytes:
    """Return left-aligned, space-padded ASCII (SPC-4 4.3.1), truncated to ``length``. Non-printables become ``?``."""
    printable = "".join(ch if " " <= ch <= "~" else "?" for ch in text)
    return printable[:length].ljust(length).encode("ascii")


def standard_inquiry(
    vendor: str, product: str, revision: str, *, removable: bool = False, present: bool = True, ports: int = 1
) -> bytes:
    """Encode standard INQUIRY data (SPC-4 6.4.2).

    ``present`` is False for a LUN without a logical unit. ``ports`` is the number of target ports.
    """
    return bytes(
        STANDARD_INQUIRY.build(
            {
                "peripheral": PERIPHERAL_DISK if present else PERIPHERAL_NOT_CAPABLE,
                "removable": 0x80 if removable else 0,
                "version": VERSION_SPC_4,
                "response_data_format": 0x12,  # HISUP: LUNs are reported hierarchically; format 2 is the only one
                "additional_length": STANDARD_INQUIRY_LENGTH - 5,
                # TPGS 11b: implicit and explicit asymmetric access; 3PC; MULTIP; CMDQUE. No SCC, PROTECT or ENCSERV.
                "flags": bytes((0x38, 0x10 if ports > 1 else 0x00, 0x02)),
                "vendor": ascii_field(vendor, 8),
                "product": ascii_field(product, 16),
                "revision": ascii_field(revision, 4),
                "version_descriptors": [*VERSION_DESCRIPTORS, 0, 0, 0, 0],
            }
        )
    )


class VpdPage(IntEnum):
    """Vital product data page codes (SPC-4 7.8, SBC-3 6.6)."""

    SUPPORTED_PAGES = 0x00
    UNIT_SERIAL_NUMBER = 0x80
    DEVICE_IDENTIFICATION = 0x83
    EXTENDED_INQUIRY = 0x86
    SCSI_PORTS = 0x88
    THIRD_PARTY_COPY = 0x8F
    BLOCK_LIMITS = 0xB0
    BLOCK_DEVICE_CHARACTERISTICS = 0xB1
    LOGICAL_BLOCK_PROVISIONING = 0xB2


def vpd_page(page_code: int, body: bytes) -> bytes:
    """Prefix ``body`` with the four-byte VPD page header."""
    return bytes((PERIPHERAL_DISK, page_code)) + len(body).to_bytes(2, "big") + body


class DesignatorType(NamedCode):
    """The DESIGNATOR TYPE field (SPC-4 table 589)."""

    VENDOR_SPECIFIC = 0
    T10_VENDOR_ID = 1
    EUI_64 = 2
    NAA = 3
    RELATIVE_TARGET_PORT = 4
    TARGET_PORT_GROUP = 5
    LOGICAL_UNIT_GROUP = 6
    SCSI_NAME_STRING = 8


class Association(NamedCode):
    """The ASSOCIATION field: the kind of entity that a designator identifies (SPC-4 table 588)."""

    LOGICAL_UNIT = 0
    TARGET_PORT = 1
    TARGET_DEVICE = 2


_PROTOCOL_ISCSI = 0x5
_BINARY = 1
_CODE_SET: dict[int, int] = {
    DesignatorType.VENDOR_SPECIFIC: 2,
    DesignatorType.T10_VENDOR_ID: 2,
    DesignatorType.SCSI_NAME_STRING: 3,
}


@dataclass(frozen=True, slots=True)
class Designator:
    """One designation descriptor of VPD page 83h (SPC-4 7.8.6); ``value`` is at most 255 bytes."""

    designator_type: int
    value: bytes
    association: int = Association.LOGICAL_UNIT
    code_set: int = field(default=0, compare=False)
    """The CODE SET field, or 0 for the usual one of the type."""

    @property
    def is_text(self) -> bool:
        return self._get_code_set() != _BINARY

    def _get_code_set(self) -> int:
        return self.code_set or _CODE_SET.get(self.designator_type, _BINARY)

    def encode(self) -> bytes:
        # PIV marks the protocol identifier as valid. It may be set only for ports and devices.
        port_or_device = self.association != Association.LOGICAL_UNIT
        return (
            bytes(
                (
                    (_PROTOCOL_ISCSI << 4 if port_or_device else 0) | self._get_code_set(),
                    (0x80 if port_or_device else 0) | self.association << 4 | self.designator_type,
                    0,
                    len(self.value),
                )
            )
            + self.value
        )


def decode_designators(page: bytes) -> list[Designator]:
    """Decode the designators of a complete VPD page 83h. A truncated last descriptor is ignored."""
    rest = bytes(page[4 : 4 + int.from_bytes(page[2:4], "big")])
    designators = []
    while len(rest) >= 4 and len(rest) >= 4 + rest[3]:
        designators.append(Designator(rest[1] & 0x0F, rest[4 : 4 + rest[3]], rest[1] >> 4 & 0x3, rest[0] & 0x0F))
        rest = rest[4 + rest[3] :]
    return designators


def split_records(data: bytes, noun: str, measure: Callable[[bytes], int]) -> list[bytes]:
    """Split ``data`` into records. ``measure`` returns the length of the first. Raises ValueError if one is cut off."""
    records = []
    while data:
        if (length := measure(data)) > len(data):
            raise ValueError(f"the {noun} that starts with {data[:4].hex(' ')} has {len(data)} of its {length} bytes")
        records.append(data[:length])
        data = data[length:]
    return records


def split_vpd_pages(data: bytes) -> list[bytes]:
    """Return the VPD pages in ``data``, with their headers. Raises ValueError."""
    return split_records(data, "page", lambda page: 4 + int.from_bytes(page[2:4]))


def split_designators(body: bytes) -> list[bytes]:
    """Return the encoded designation descriptors in ``body``. Raises ValueError."""
    return split_records(body, "designator", lambda rest: 4 + int.from_bytes(rest[3:4]))


def name_string(name: str) -> bytes:
    """Encode a SCSI name string: UTF-8, NUL-terminated, padded to a multiple of four bytes (SPC-4 7.8.6.11)."""
    encoded = name.encode() + b"\0"
    return encoded.ljust(-(-len(encoded) // 4) * 4, b"\0")


_LOCAL_COMPANY_ID = 0x025056
"""The company ID in NAA 6h designators. Its "locally administered" bit (02h) is set, so no company can own it."""
_NAA_6_VENDOR_DIGITS = 25


def unit_designators(unique_name: str) -> tuple[Designator, ...]:
    """Derive the designators of a logical unit deterministically from ``unique_name``.

    udev's scsi_id, multipath-tools and the Linux kernel all prefer NAA 6h, IEEE Registered Extended (SPC-4 7.8.6.6.5),
    unless there is a SCSI name string. Its 100 vendor-specific bits are a hash of the name.
    """
    digest = sha256(unique_name.encode()).hexdigest()[:_NAA_6_VENDOR_DIGITS]
    t10 = ascii_field("PAIRVOL", 8) + unique_name.encode("ascii", "replace")[:200]
    return (
        Designator(DesignatorType.NAA, bytes.fromhex(f"6{_LOCAL_COMPANY_ID:06x}{digest}")),
        Designator(DesignatorType.T10_VENDOR_ID, t10),
    )


def _port_name(target_iqn: str, relative_target_port: int) -> Designator:
    """Return the name designator of a target port. Its portal group tag is its relative ID (RFC 7143 §4.4.4)."""
    name = name_string(f"{target_iqn},t,0x{relative_target_port:04x}")
    return Designator(DesignatorType.SCSI_NAME_STRING, name, Association.TARGET_PORT)


def port_designators(target_iqn: str, relative_target_port: int) -> tuple[Designator, ...]:
    """Return the designators of a target port, its group and the target device (SPC-4 7.8.6).

    Each port forms its own target port group with the same number.
    """
    port_number = relative_target_port.to_bytes(4, "big")
    return (
        Designator(DesignatorType.RELATIVE_TARGET_PORT, port_number, Association.TARGET_PORT),
        Designator(DesignatorType.TARGET_PORT_GROUP, port_number, Association.TARGET_PORT),
        _port_name(target_iqn, relative_target_port),
        Designator(DesignatorType.SCSI_NAME_STRING, name_string(target_iqn), Association.TARGET_DEVICE),
    )


def scsi_ports(target_iqn: str, relative_target_ports: Iterable[int]) -> bytes:
    """Encode the body of VPD page 88h: every target port and its name, without initiator ports (SPC-4 7.8.14)."""
    body = b""
    for port in relative_target_ports:
        name = _port_name(target_iqn, port).encode()
        body += b"\0\0" + port.to_bytes(2, "big") + b"\0" * 6 + len(name).to_bytes(2, "big") + name
    return body


EXTENDED_INQUIRY_BODY = bytes((0x00, 0x07, 0x01, 0x01)) + b"\0" * 56
"""The body of the Extended INQUIRY Data VPD page (SPC-4 7.8.7).

It reports no protection checks, the task attributes HEAD OF QUEUE, ORDERED and SIMPLE, a volatile cache (V_SUP), and
LUICLR.
"""

BLOCK_LIMITS = c.Struct(
    "wsnz" / c.Int8ub,
    "maximum_compare_and_write_length" / c.Int8ub,
    "optimal_transfer_length_granularity" / c.Int16ub,
    "maximum_transfer_length" / c.Int32ub,
    "optimal_transfer_length" / c.Int32ub,
    "maximum_prefetch_length" / c.Int32ub,
    "maximum_unmap_lba_count" / c.Int32ub,
    "maximum_unmap_block_descriptor_count" / c.Int32ub,
    "optimal_unmap_granularity" / c.Int32ub,
    "unmap_granularity_alignment" / c.Int32ub,
    "maximum_write_same_length" / c.Int64ub,
    "maximum_atomic_transfer_length" / c.Int32ub,
    "atomic_alignment" / c.Int32ub,
    "atomic_transfer_length_granularity" / c.Int32ub,
    "maximum_atomic_transfer_length_with_atomic_boundary" / c.Int32ub,
    "maximum_atomic_boundary_size" / c.Int32ub,
)
"""The body of the Block Limits VPD page (SBC-4 6.6.4). Lengths are in logical blocks."""


def block_device_characteristics(*, block_erase: bool, cryptographic_erase: bool) -> bytes:
    """Encode the body of the Block Device Characteristics VPD page for a non-rotating medium (SBC-3 6.6.2).

    The arguments set WABEREQ and WACEREQ to 01b, which means that reads succeed after that kind of SANITIZE.
    """
    after_sanitize = (0x40 if block_erase else 0x00) | (0x10 if cryptographic_erase else 0x00)
    return bytes((0x00, 0x01, 0x00, after_sanitize)) + b"\0" * 56


THIN_PROVISIONING_BODY = b"\x00\xe6\x02\x00"
"""The body of the Logical Block Provisioning VPD page for a thin LU (SBC-3 6.6.5).

It reports no threshold, and sets LBPU, LBPWS, LBPWS10, LBPRZ (unmapped blocks read as zeros) and ANC_SUP.
"""

FULL_PROVISIONING_BODY = b"\x00\x00\x00\x00"
"""The Logical Block Provisioning page body for a fully provisioned LU, which cannot unmap (SBC-3 6.6.5)."""

# Capacity and provisioning

READ_CAPACITY_10 = c.Struct("last_lba" / c.Int32ub, "block_length" / c.Int32ub)
READ_CAPACITY_16 = c.Struct(
    "last_lba" / c.Int64ub,
    "block_length" / c.Int32ub,
    "protection" / c.Int8ub,
    "exponents" / c.Int8ub,
    "provisioning" / c.Int16ub,
    "reserved" / c.Padding(16),
)
LBPME = 0x8000
LBPME_LBPRZ = 0xC000
"""READ CAPACITY(16) byte 14: provisioning is managed, unmapped blocks read as zeros (SBC-3 5.16.2)."""

LBA_STATUS_MAPPED = 0
LBA_STATUS_DEALLOCATED = 1
_LBA_STATUS_DESCRIPTOR = c.Struct("lba" / c.Int64ub, "blocks" / c.Int32ub, "status" / c.Int8ub, c.Padding(3))


def lba_status(descriptors: Iterable[tuple[int, int, int]]) -> bytes:
    """Encode GET LBA STATUS parameter data from (LBA, blocks, provisioning status) tuples (SBC-3 5.4.2)."""
    body = b"".join(_LBA_STATUS_DESCRIPTOR.build({"lba": a, "blocks": n, "status": s}) for a, n, s in descriptors)
    return (len(body) + 4).to_bytes(4, "big") + b"\0" * 4 + body


def unmap_parameter_list(ranges: Iterable[tuple[int, int]]) -> bytes:
    """Encode an UNMAP parameter list from (LBA, blocks) tuples (SBC-3 5.28.2)."""
    body = b"".join(lba.to_bytes(8) + blocks.to_bytes(4) + bytes(4) for lba, blocks in ranges)
    return (len(body) + 6).to_bytes(2) + len(body).to_bytes(2) + bytes(4) + body


def report_luns(luns: Iterable[int]) -> bytes:
    """Encode REPORT LUNS parameter data (SPC-4 6.35)."""
    body = b"".join(lun_to_bytes(lun) for lun in luns)
    return len(body).to_bytes(4, "big") + b"\0" * 4 + body


def decode_luns(data: bytes) -> list[int]:
    """Return the LUNs in REPORT LUNS parameter data, in ascending order. A truncated last entry is ignored."""
    entries = data[8 : 8 + int.from_bytes(data[:4])]
    return sorted(lun_from_bytes(entries[at : at + 8]) for at in range(0, len(entries) - 7, 8))
