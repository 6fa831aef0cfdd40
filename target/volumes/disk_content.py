"""The partition table or file system of a disk, which ``blkid`` recognizes in a copy of the disk's start. [IO]

``blkid`` assumes that a file has 512-byte blocks, and does not report partitions. The block size and the end of the
partitions are therefore read here, from the structures in chapter 5 of the UEFI specification.
"""

import os
import struct
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from storage_model.errors import UserError
from target.api.commands.events import make_printable
from target.volumes.image_tools import BLKID
from target.volumes.store_access import access_store

SAMPLE_MIB = 16
"""The length of the copy. It includes the start of a partition at block 2048, also with 4096-byte blocks."""
_MAX_PADDED_BYTES = 1 << 30
_BLOCK_SIZES = (512, 4096)
_NOT_RECOGNIZED = (2, 8)  # blkid's statuses for no signature, and for conflicting ones
_PROTECTIVE_TYPE = 0xEE


@dataclass(frozen=True, slots=True)
class DiskContent:
    """A partition table, a file system, or another format that ``blkid`` knows, such as LUKS or LVM."""

    description: str
    block_sizes: tuple[int, ...] = _BLOCK_SIZES
    """The block sizes with which hosts can read it, in ascending order."""
    needed_bytes: int = 0
    """The least size of a disk that holds it, or 0 if that is unknown."""
    is_block_size_unknown: bool = False
    """True if only one of ``block_sizes`` is right."""


async def identify_content(sample: Path, disk_bytes: int) -> DiskContent | None:
    """Return the partition table, file system or other format on a disk, or None if none is recognized.

    ``sample`` is a file with a copy of the start of the disk. This function pads that file for the probes.
    """
    start = await access_store(sample, partial(_pad_and_read, sample, disk_bytes))
    has_mbr = start[510:512] == b"\x55\xaa"
    slots = struct.iter_unpack("<4xB3xII", start[446:510])  # the MBR's partition table
    entries = [(kind, first, count) for kind, first, count in slots if has_mbr and kind]

    # A GPT header is in block 1, so its offset reveals the block size. If the MBR lists only ordinary partitions, and
    # no protective one, the GPT header is left over from an earlier use of the disk.
    is_gpt_stale = bool(entries) and all(kind != _PROTECTIVE_TYPE for kind, _, _ in entries)
    for block in _BLOCK_SIZES:
        if has_mbr and not is_gpt_stale and start.startswith(b"EFI PART", block):
            (backup_header_lba,) = struct.unpack_from("<Q", start, block + 32)
            return DiskContent("GPT partition table", (block,), (backup_header_lba + 1) * block)

    # blkid recognizes the rest: a file system or another format on the whole disk, or else a partition table.
    tags = await _probe(sample, 0)
    if kind := tags.get("TYPE"):
        is_file_system = tags.get("USAGE") == "filesystem"
        largest_block = max(512, int(tags.get("BLOCK_SIZE", 4096)))
        block_sizes = tuple(block for block in _BLOCK_SIZES if block <= largest_block)
        description = f"{kind} file system" if is_file_system else f"{kind} header"
        return DiskContent(description, block_sizes, int(tags.get("FSSIZE", 0)))  # FSSIZE is from util-linux 2.39

    if (table := tags.get("PTTYPE")) == "dos":
        return await _identify_mbr(sample, disk_bytes, [(first, count) for _, first, count in entries])
    return None if table in (None, "PMBR") else DiskContent(f"{table} partition table")


async def _identify_mbr(sample: Path, disk_bytes: int, partitions: list[tuple[int, int]]) -> DiskContent:
    """An MBR does not record its block size, so look for the content of its first partition with each size."""
    description = "MBR partition table"
    if not partitions:
        return DiskContent(description)

    starts = [first for first, _ in partitions]
    blocks = max(first + count for first, count in partitions)
    for block in _BLOCK_SIZES:
        offset = min(starts) * block
        is_other_partition = block > 512 and offset // 512 in starts
        if offset < min(disk_bytes, SAMPLE_MIB << 20) and not is_other_partition and await _probe(sample, offset):
            return DiskContent(description, (block,), blocks * block)

    # No content was recognized, but the disk may be too small for these partitions with 4096-byte blocks.
    if blocks * 4096 > disk_bytes:
        return DiskContent(description, (512,), blocks * 512)
    return DiskContent(description, is_block_size_unknown=True)


def _pad_and_read(sample: Path, disk_bytes: int) -> bytes:
    """Return the first two blocks. The padding is a hole, without which ``blkid`` skips formats such as ZFS."""
    os.truncate(sample, min(disk_bytes, _MAX_PADDED_BYTES))
    with sample.open("rb") as file:
        return file.read(8192).ljust(8192, b"\0")


async def _probe(sample: Path, offset: int) -> dict[str, str]:
    """Return the tags that ``blkid`` finds at a byte offset. Raises UserError."""
    lines: list[str] = []
    status, message = await BLKID.run("-p", "-o", "export", "-O", str(offset), sample, on_line=lines.append)
    if status in _NOT_RECOGNIZED:
        return {}
    if status:
        raise UserError(f"--from: {message}", fix="check that blkid is the one of util-linux")

    assignments = [line.partition("=") for line in lines]
    return {name: make_printable(value) for name, _, value in assignments}
