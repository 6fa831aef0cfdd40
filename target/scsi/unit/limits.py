"""The limits that a logical unit reports in its Block Limits VPD page, and enforces (SBC-4 6.6.4)."""

from dataclasses import asdict, dataclass, fields, replace
from typing import Final, Self

from storage_model.standards.scsi_pages import BLOCK_LIMITS

MAXIMUM_TRANSFER_BYTES: Final = 32 << 20
"""Maximum data transfer of one command, whatever the LU reports. It bounds the memory per command."""
MAXIMUM_COMPARE_AND_WRITE_BLOCKS = 255
MAXIMUM_ATOMIC_WRITE_BYTES = 1 << 20
"""Maximum size of one WRITE ATOMIC. The data is written twice and held in memory until both writes finish."""
MAXIMUM_UNMAP_BYTES = 512 << 20
MAXIMUM_UNMAP_DESCRIPTORS = 256
MAXIMUM_WRITE_SAME_BYTES = 128 << 20
"""Maximum size of one WRITE SAME, chosen so that a non-zero pattern is written in well under a second."""
_UNMAP_GRANULARITY_BYTES = 4096
"""The granularity at which file systems punch holes. A smaller range is zeroed but stays allocated."""


@dataclass(frozen=True, slots=True)
class BlockLimits:
    """The fields of ``BLOCK_LIMITS``. Lengths are in logical blocks, and 0 means that no limit is reported."""

    wsnz: int = 0
    maximum_compare_and_write_length: int = 0
    optimal_transfer_length_granularity: int = 0
    maximum_transfer_length: int = 0
    optimal_transfer_length: int = 0
    maximum_prefetch_length: int = 0
    maximum_unmap_lba_count: int = 0
    maximum_unmap_block_descriptor_count: int = 0
    optimal_unmap_granularity: int = 0
    unmap_granularity_alignment: int = 0
    maximum_write_same_length: int = 0
    maximum_atomic_transfer_length: int = 0
    atomic_alignment: int = 0
    atomic_transfer_length_granularity: int = 0
    maximum_atomic_transfer_length_with_atomic_boundary: int = 0
    maximum_atomic_boundary_size: int = 0

    @classmethod
    def decode(cls, body: bytes) -> Self:
        """Parse the body of the VPD page. The fields that a short page lacks are 0."""
        values = BLOCK_LIMITS.parse(body.ljust(BLOCK_LIMITS.sizeof(), b"\0"))
        return cls(*(values[field.name] for field in fields(cls)))

    def with_maximum_transfer(self, blocks: int) -> Self:
        """Return the limits with this maximum transfer length, and with no other transfer length above it."""
        return replace(
            self,
            maximum_transfer_length=blocks,
            optimal_transfer_length=min(self.optimal_transfer_length, blocks),
            maximum_compare_and_write_length=min(self.maximum_compare_and_write_length, blocks),
            maximum_atomic_transfer_length=min(self.maximum_atomic_transfer_length, blocks),
        )

    def encode(self) -> bytes:
        """Return the body of the VPD page."""
        return bytes(BLOCK_LIMITS.build(asdict(self)))


def default_limits(block_length: int, physical_block_length: int, *, is_thin: bool, is_atomic: bool) -> BlockLimits:
    """Return pairvol's own limits for an LU with these block lengths, in bytes."""
    physical_blocks = physical_block_length // block_length
    limits = BlockLimits(
        maximum_compare_and_write_length=MAXIMUM_COMPARE_AND_WRITE_BLOCKS,
        # Linux derives io_min and io_opt from the two optimal values, and mkfs treats those as RAID stripe unit and
        # width. A volume has no stripes, so report one physical block, and no optimal transfer length.
        optimal_transfer_length_granularity=physical_blocks,
        maximum_transfer_length=MAXIMUM_TRANSFER_BYTES // block_length,
        maximum_prefetch_length=MAXIMUM_TRANSFER_BYTES // block_length,
        maximum_write_same_length=MAXIMUM_WRITE_SAME_BYTES // block_length,
    )

    if is_thin:
        limits = replace(
            limits,
            wsnz=1,
            maximum_unmap_lba_count=MAXIMUM_UNMAP_BYTES // block_length,
            maximum_unmap_block_descriptor_count=MAXIMUM_UNMAP_DESCRIPTORS,
            optimal_unmap_granularity=max(_UNMAP_GRANULARITY_BYTES // block_length, 1),
            unmap_granularity_alignment=0x80000000,  # UGAVALID, alignment 0
        )

    if is_atomic:  # an atomic write covers whole physical blocks, and has no atomic boundaries (SBC-4 4.29)
        alignment = physical_blocks if physical_blocks > 1 else 0
        limits = replace(
            limits,
            maximum_atomic_transfer_length=MAXIMUM_ATOMIC_WRITE_BYTES // block_length,
            atomic_alignment=alignment,
            atomic_transfer_length_granularity=alignment,
        )
    return limits
