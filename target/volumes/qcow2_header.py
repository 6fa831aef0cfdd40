"""The parts of a qcow2 image that ``qemu-img`` does not report, as in QEMU's docs/interop/qcow2.txt. [IO]"""

import os
import re
import struct

_DATA_FILE = 1 << 2  # of the incompatible features
_EXTENDED_L2 = 1 << 4
_HEADER_BYTES = 80
_OFFSET_MASK = (1 << 56) - (1 << 9)
_COMPRESSED = re.compile(rb"[\x40-\x7f]")  # the first byte of an L2 entry with bit 62


def has_references(header: bytes) -> bool:
    """Return True if the image has a backing file or a data file."""
    return any(header[8:16]) or bool(_get_features(header) & _DATA_FILE)


def measure_tables(descriptor: int) -> int:
    """Return the least file size in bytes that holds the L1 and L2 tables and the compressed clusters. Blocks.

    QEMU reads zeros after the end of a file. ``qemu-img check`` overlooks that if less than one cluster is missing, and
    ``qemu-img map`` shows only uncompressed data. QEMU must have accepted the header, which limits the tables' sizes.
    """
    header = os.pread(descriptor, _HEADER_BYTES, 0).ljust(_HEADER_BYTES, b"\0")
    cluster_bits = int.from_bytes(header[20:24])
    l1_bytes = int.from_bytes(header[36:40]) * 8
    l1_offset = int.from_bytes(header[40:48])
    entry_bytes = 16 if _get_features(header) & _EXTENDED_L2 else 8
    needed_bytes = l1_offset + l1_bytes
    l1_table = os.pread(descriptor, l1_bytes, l1_offset).ljust(l1_bytes, b"\0")
    for (l1_entry,) in struct.iter_unpack(">Q", l1_table):
        if l2_offset := l1_entry & _OFFSET_MASK:
            l2_table = os.pread(descriptor, 1 << cluster_bits, l2_offset)
            needed_bytes = max(needed_bytes, l2_offset + (1 << cluster_bits))
            for match in _COMPRESSED.finditer(l2_table[::entry_bytes]):
                start = match.start() * entry_bytes
                needed_bytes = max(needed_bytes, _find_last_sector(l2_table[start : start + 8], cluster_bits) + 1)
    return needed_bytes


def _find_last_sector(l2_entry: bytes, cluster_bits: int) -> int:
    """Return the file offset of the last sector of a compressed cluster. The file may end inside that sector."""
    offset_bits = 70 - cluster_bits
    further_sectors, offset = divmod(int.from_bytes(l2_entry) % (1 << 62), 1 << offset_bits)
    return (offset // 512 + further_sectors) * 512


def _get_features(header: bytes) -> int:
    return int.from_bytes(header[72:80]) if int.from_bytes(header[4:8]) >= 3 else 0
