"""The dirty bitmap (Hitachi: differential bitmap): the regions of a volume that may differ from the peer's replica.

A region's bit is set before a write can make the replicas differ, and cleared once they are known to be equal. This
module is only the data structure; ``target.remote_copy.dirty_regions`` saves its pages.
"""

from collections.abc import Iterable, Iterator

REGION_BYTES = 64 * 1024
PAGE_BYTES = 512
"""The bitmap is saved in pages: one page covers 4,096 regions, 256 MiB of volume."""


class DirtyBitmap:
    """A set of dirty regions that also tracks which of its pages have changed since the last save.

    Region ``r`` is bit ``r & 7`` of byte ``r >> 3``. It covers ``REGION_BYTES`` bytes from offset ``r * REGION_BYTES``.
    """

    __slots__ = ("_bits", "_count", "_unsaved", "region_count")

    def __init__(self, size_bytes: int) -> None:
        self.region_count = -(-size_bytes // REGION_BYTES)
        page_count = -(-self.region_count // (PAGE_BYTES * 8))
        self._bits = bytearray(page_count * PAGE_BYTES)
        self._count = 0
        self._unsaved: set[int] = set()

    def __len__(self) -> int:
        """Return the number of dirty regions."""
        return self._count

    def __contains__(self, region: int) -> bool:
        return bool(self._bits[region >> 3] & (1 << (region & 7)))

    @staticmethod
    def regions(offset_bytes: int, length_bytes: int) -> range:
        """Return the regions that a byte range touches. An empty byte range touches none."""
        if length_bytes <= 0:
            return range(0)
        return range(offset_bytes // REGION_BYTES, (offset_bytes + length_bytes - 1) // REGION_BYTES + 1)

    def set_dirty(self, region: int) -> bool:
        """Set the bit of ``region``. Return True if it was clear."""
        byte, bit = region >> 3, 1 << (region & 7)
        if self._bits[byte] & bit:
            return False
        self._bits[byte] |= bit
        self._count += 1
        self._unsaved.add(byte // PAGE_BYTES)
        return True

    def clear(self, region: int) -> bool:
        """Clear the bit of ``region``. Return True if it was set."""
        byte, bit = region >> 3, 1 << (region & 7)
        if not self._bits[byte] & bit:
            return False
        self._bits[byte] &= ~bit
        self._count -= 1
        self._unsaved.add(byte // PAGE_BYTES)
        return True

    def set_all_dirty(self) -> None:
        """Set every region's bit."""
        self._replace(((1 << self.region_count) - 1).to_bytes(len(self._bits), "little"))

    def set_dirty_from(self, region: int) -> None:
        """Set the bits of ``region`` and of all later regions."""
        new = (1 << self.region_count) - (1 << min(region, self.region_count))
        self._replace((int.from_bytes(self._bits, "little") | new).to_bytes(len(self._bits), "little"))

    def clear_all(self) -> None:
        """Clear every region's bit."""
        self._replace(bytes(len(self._bits)))

    def union(self, bits: bytes) -> None:
        """Set all bits that are set in ``bits``, the :meth:`to_bytes` of another bitmap.

        Raises ValueError if the sizes differ.
        """
        if len(bits) != len(self._bits):
            raise ValueError(
                f"a bitmap of {len(bits)} bytes has the wrong size: this volume's dirty bitmap needs"
                f" {len(self._bits)} bytes"
            )
        merged = int.from_bytes(self._bits, "little") | int.from_bytes(bits, "little")
        self._replace(merged.to_bytes(len(self._bits), "little"))

    def to_bytes(self) -> bytes:
        """Return the bitmap as a whole number of pages."""
        return bytes(self._bits)

    def load(self, bits: bytes) -> None:
        """Replace the bitmap with stored ``bits`` and treat all pages as saved.

        Raises ValueError if the sizes differ.
        """
        if len(bits) != len(self._bits):
            raise ValueError(
                f"a bitmap of {len(bits)} bytes has the wrong size: this volume's dirty bitmap needs"
                f" {len(self._bits)} bytes"
            )
        self._replace(bits)
        self._unsaved.clear()

    def next_dirty(self, start: int) -> int | None:
        """Return the first dirty region at or after ``start``, or None."""
        region = start
        while region < self.region_count:
            if not region & 7:
                region = self._skip_clear_bytes(region)
                if region >= self.region_count:
                    return None
            if region in self:
                return region
            region += 1
        return None

    def _skip_clear_bytes(self, region: int) -> int:
        byte = region >> 3
        rest = memoryview(self._bits)[byte : byte + PAGE_BYTES]
        while len(rest) and not any(rest):
            byte += len(rest)
            rest = memoryview(self._bits)[byte : byte + PAGE_BYTES]
        while byte < len(self._bits) and not self._bits[byte]:
            byte += 1
        return byte << 3

    def __iter__(self) -> Iterator[int]:
        region = self.next_dirty(0)
        while region is not None:
            yield region
            region = self.next_dirty(region + 1)

    def take_unsaved(self) -> dict[int, bytes]:
        """Return the pages that have changed since the last call, by page number, and treat them as saved."""
        pages = {page: bytes(self._bits[page * PAGE_BYTES : (page + 1) * PAGE_BYTES]) for page in self._unsaved}
        self._unsaved.clear()
        return pages

    def requeue_unsaved(self, pages: Iterable[int]) -> None:
        """Treat ``pages`` as unsaved again, because saving them failed."""
        self._unsaved.update(pages)

    def _replace(self, bits: bytes) -> None:
        for page in range(len(bits) // PAGE_BYTES):
            start, end = page * PAGE_BYTES, (page + 1) * PAGE_BYTES
            if self._bits[start:end] != bits[start:end]:
                self._unsaved.add(page)
        self._bits[:] = bits
        self._count = int.from_bytes(bits, "little").bit_count()
