"""The parts of a qcow2 image that ``qemu-img`` does not report, as in QEMU's docs/interop/qcow2.txt. [IO]"""

import os
import re
import struct
import zlib

_DATA_FILE = 1 << 2  # of the incompatible features
_NOT_DEFLATE = 1 << 3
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

    # Walk the L2 tables. Of the compressed clusters, only the last one in the file can determine its size.
    needed_bytes = l1_offset + l1_bytes
    last_cluster = (0, 0)  # its start and its end in the file
    l1_table = os.pread(descriptor, l1_bytes, l1_offset).ljust(l1_bytes, b"\0")
    for (l1_entry,) in struct.iter_unpack(">Q", l1_table):
        if l2_offset := l1_entry & _OFFSET_MASK:
            l2_table = os.pread(descriptor, 1 << cluster_bits, l2_offset)
            needed_bytes = max(needed_bytes, l2_offset + (1 << cluster_bits))
            # The slice has the first byte of each L2 entry, which contains the flag for a compressed cluster.
            for match in _COMPRESSED.finditer(l2_table[::entry_bytes]):
                start = match.start() * entry_bytes
                last_cluster = max(last_cluster, _locate_compressed(l2_table[start : start + 8], cluster_bits))

    # ``end`` is rounded up to a sector, but an intact file may have only one byte of that sector. Allow that if the
    # cluster decompresses completely, or if it does not use deflate and so cannot be tested here.
    offset, end = last_cluster
    if _get_features(header) & _NOT_DEFLATE or _can_inflate(os.pread(descriptor, end - offset, offset), cluster_bits):
        end -= 511
    return max(needed_bytes, end)


def _locate_compressed(l2_entry: bytes, cluster_bits: int) -> tuple[int, int]:
    """Return the file offsets of the start of a compressed cluster, and of the end of its last sector."""
    offset_bits = 70 - cluster_bits
    further_sectors, offset = divmod(int.from_bytes(l2_entry) % (1 << 62), 1 << offset_bits)
    return offset, (offset // 512 + further_sectors + 1) * 512


def _can_inflate(data: bytes, cluster_bits: int) -> bool:
    """Return True if ``data`` yields a whole cluster. QEMU would inflate zeros in place of missing bytes."""
    try:
        return len(zlib.decompressobj(-zlib.MAX_WBITS).decompress(data, 1 << cluster_bits)) == 1 << cluster_bits
    except zlib.error:
        return False


def _get_features(header: bytes) -> int:
    return int.from_bytes(header[72:80]) if int.from_bytes(header[4:8]) >= 3 else 0
