"""The results of a device's methods. Bits have the names of the standards, and lengths are in logical blocks.

pyscsi decodes each reply that it gets right. Its Block Limits page has two wrong fields, so our layout decodes that.
"""

from dataclasses import dataclass
from typing import Self

from pyscsi.pyscsi.scsi_cdb_getlbastatus import GetLBAStatus
from pyscsi.pyscsi.scsi_cdb_inquiry import Inquiry
from pyscsi.pyscsi.scsi_cdb_readcapacity16 import ReadCapacity16

from storage_model.reservations.persistent import ReservationType
from storage_model.standards.scsi_pages import BLOCK_LIMITS, LBA_STATUS_DEALLOCATED

_UGAVALID = 1 << 31
_LBA_STATUS_ANCHORED = 2


@dataclass(frozen=True, slots=True)
class InquiryData:
    """Standard INQUIRY data (SPC-4 6.4.2). The three names have no padding."""

    vendor: str
    product: str
    revision: str
    peripheral_qualifier: int
    device_type: int
    version: int
    rmb: bool
    tpgs: int
    multip: bool

    @classmethod
    def decode(cls, data: bytes) -> Self:
        fields = Inquiry.unmarshall_datain(data)
        return cls(
            vendor=decode_text(fields["t10_vendor_identification"]),
            product=decode_text(fields["product_identification"]),
            revision=decode_text(fields["product_revision_level"]),
            peripheral_qualifier=fields["peripheral_qualifier"],
            device_type=fields["peripheral_device_type"],
            version=fields["version"],
            rmb=bool(fields["rmb"]),
            tpgs=fields["tpgs"],
            multip=bool(fields["multip"]),
        )


@dataclass(frozen=True, slots=True)
class Capacity:
    """READ CAPACITY(16) data (SBC-3 5.16.2). ``blocks`` is the last LBA plus 1, and the two sizes are in bytes."""

    blocks: int
    block_size: int
    physical_block_size: int
    lowest_aligned_lba: int
    lbpme: bool
    lbprz: bool

    @classmethod
    def decode(cls, data: bytes) -> Self:
        fields = ReadCapacity16.unmarshall_datain(data)
        return cls(
            blocks=fields["returned_lba"] + 1,
            block_size=fields["block_length"],
            physical_block_size=fields["block_length"] << fields["lbppbe"],
            lowest_aligned_lba=fields["lowest_aligned_lba"],
            lbpme=bool(fields["lbpme"]),
            lbprz=bool(fields["lbprz"]),
        )


@dataclass(frozen=True, slots=True)
class BlockLimits:
    """The Block Limits VPD page (SBC-4 6.6.4). The fields that a short page lacks are 0.

    ``unmap_granularity_alignment`` is None unless UGAVALID is set.
    """

    wsnz: bool
    maximum_compare_and_write_length: int
    optimal_transfer_length_granularity: int
    maximum_transfer_length: int
    optimal_transfer_length: int
    maximum_unmap_lba_count: int
    maximum_unmap_block_descriptor_count: int
    optimal_unmap_granularity: int
    unmap_granularity_alignment: int | None
    maximum_write_same_length: int
    maximum_atomic_transfer_length: int

    @classmethod
    def decode(cls, page: bytes) -> Self:
        fields = BLOCK_LIMITS.parse(page[4:].ljust(BLOCK_LIMITS.sizeof(), b"\0"))
        alignment = fields.unmap_granularity_alignment
        fields.unmap_granularity_alignment = alignment & ~_UGAVALID if alignment & _UGAVALID else None
        fields.wsnz = bool(fields.wsnz & 1)
        return cls(**{name: fields[name] for name in cls.__dataclass_fields__})


@dataclass(frozen=True, slots=True)
class Provisioning:
    """The Logical Block Provisioning VPD page (SBC-3 6.6.5). ``provisioning_type`` is 0 for full, and 2 for thin."""

    lbpu: bool
    lbpws: bool
    lbpws10: bool
    lbprz: bool
    anc_sup: bool
    provisioning_type: int

    @classmethod
    def decode(cls, page: bytes) -> Self:
        fields = Inquiry.unmarshall_datain(page, evpd=1)
        return cls(
            lbpu=bool(fields["lbpu"]),
            lbpws=bool(fields["lpbws"]),  # pyscsi's spelling
            lbpws10=bool(fields["lbpws10"]),
            lbprz=bool(fields["lbprz"]),
            anc_sup=bool(fields["anc_sup"]),
            provisioning_type=fields["provisioning_type"],
        )


@dataclass(frozen=True, slots=True)
class LbaStatus:
    """A range of blocks with the same PROVISIONING STATUS (SBC-3 5.4.2)."""

    lba: int
    blocks: int
    status: int

    @property
    def is_mapped(self) -> bool:
        """False if the blocks are deallocated or anchored."""
        return self.status not in (LBA_STATUS_DEALLOCATED, _LBA_STATUS_ANCHORED)

    @classmethod
    def decode_list(cls, data: bytes) -> list[Self]:
        """Decode GET LBA STATUS data. A truncated last descriptor is ignored."""
        complete = data[: 8 + max(len(data) - 8, 0) // 16 * 16]
        descriptors = GetLBAStatus.unmarshall_datain(complete)["lbas"]
        return [cls(each["lba"], each["num_blocks"], each["p_status"]) for each in descriptors]


@dataclass(frozen=True, slots=True)
class Reservation:
    """A persistent reservation (SPC-4 6.15.3). ``key`` is the holder's, or 0 if all registrants are holders."""

    key: int
    pr_type: ReservationType


def decode_text(field: bytes) -> str:
    """Return an ASCII field without its padding."""
    return field.decode("ascii", "replace").strip(" \0")
