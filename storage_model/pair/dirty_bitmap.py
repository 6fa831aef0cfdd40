"""The dirty bitmap (Hitachi: differential bitmap): the regions of a volume that may differ from the peer's replica.

A region's bit is set before a write can make the replicas differ, and cleared once they are known to be equal. This
module is only the data structure; ``target.replication.replica.dirty_regions`` saves its pages.

Each page is one integer. Empty pages are absent and full pages share one object, so the time and memory that a long run
of equal bits takes do not depend on the bits. A 10 TiB volume has 168 million regions, but only 40,960 pages.
"""

import zlib
from collections.abc import Collection, Iterable, Iterator

REGION_BYTES = 64 * 1024
PAGE_BYTES = 512
"""The bitmap is saved in pages: one page covers 4,096 regions, 256 MiB of volume."""

PAGE_REGIONS = PAGE_BYTES * 8
_FULL = (1 << PAGE_REGIONS) - 1
_EMPTY_BYTES = bytes(PAGE_BYTES)
_FULL_BYTES = b"\xff" * PAGE_BYTES
_EMPTY_TAG = b"\0"
_FULL_TAG = b"\1"
_MIXED_TAG = b"\2"
_COMPRESS_PAGES = 1024


class DirtyBitmap:
    """A set of dirty regions.

    Region ``r`` is bit ``r & 7`` of byte ``r >> 3``. It covers ``REGION_BYTES`` bytes from offset ``r * REGION_BYTES``.
    """

    __slots__ = ("_count", "_pages", "region_count")

    def __init__(self, size_bytes: int) -> None:
        self.region_count = -(-size_bytes // REGION_BYTES)
        self._pages: dict[int, int] = {}
        self._count = 0

    def __len__(self) -> int:
        """Return the number of dirty regions."""
        return self._count

    def __contains__(self, region: int) -> bool:
        return bool(self._pages.get(region // PAGE_REGIONS, 0) >> region % PAGE_REGIONS & 1)

    def __iter__(self) -> Iterator[int]:
        run = self.next_run(0)
        while run:
            yield from run
            run = self.next_run(run.stop)

    @staticmethod
    def regions(offset_bytes: int, length_bytes: int) -> range:
        """Return the regions that a byte range touches. An empty byte range touches none."""
        if length_bytes <= 0:
            return range(0)
        return range(offset_bytes // REGION_BYTES, (offset_bytes + length_bytes - 1) // REGION_BYTES + 1)

    @classmethod
    def from_ranges(cls, size_bytes: int, ranges: Iterable[tuple[int, int]]) -> DirtyBitmap:
        """Return the regions that byte ranges, given as (offset, length), touch within the first ``size_bytes``."""
        bitmap = cls(size_bytes)
        for offset_bytes, length_bytes in ranges:
            bitmap.set_range(cls.regions(offset_bytes, min(length_bytes, size_bytes - offset_bytes)))
        return bitmap

    @property
    def page_count(self) -> int:
        """The number of pages that cover the volume."""
        return -(-self.region_count // PAGE_REGIONS)

    @property
    def size_bytes(self) -> int:
        """The size of the volume, rounded up to whole regions."""
        return self.region_count * REGION_BYTES

    @property
    def used_pages(self) -> Collection[int]:
        """The numbers of the pages that have a dirty region."""
        return self._pages.keys()

    def copy(self) -> DirtyBitmap:
        """Return a bitmap with the same bits."""
        other = DirtyBitmap(self.size_bytes)
        other._pages = self._pages.copy()
        other._count = self._count
        return other

    def resize(self, size_bytes: int) -> None:
        """Cover a volume of ``size_bytes``. Added regions are clean."""
        region_count = -(-size_bytes // REGION_BYTES)
        self.clear_range(range(region_count, self.region_count))
        self.region_count = region_count

    def set_each(self, regions: Iterable[int]) -> None:
        """Set the bits of ``regions``. This runs for every host write."""
        if type(regions) is range and len(regions) > 2 and regions.step == 1:
            self.set_range(regions)
            return

        pages = self._pages
        for region in regions:
            page = region // PAGE_REGIONS
            bit = 1 << region % PAGE_REGIONS
            bits = pages.get(page, 0)
            if not bits & bit:
                pages[page] = bits | bit
                self._count += 1

    def clear(self, region: int) -> bool:
        """Clear the bit of ``region``. Return True if it was set."""
        page = region // PAGE_REGIONS
        bit = 1 << region % PAGE_REGIONS
        bits = self._pages.get(page, 0)
        if not bits & bit:
            return False

        if bits == bit:
            del self._pages[page]
        else:
            self._pages[page] = bits ^ bit
        self._count -= 1
        return True

    def set_range(self, regions: range) -> None:
        """Set the bits of the adjacent ``regions``."""
        self._set_bits(_masks(regions))

    def clear_range(self, regions: range) -> None:
        """Clear the bits of the adjacent ``regions``."""
        self._clear_bits(_masks(regions))

    def move_range(self, regions: range, to: DirtyBitmap) -> None:
        """Clear the bits of the adjacent ``regions``, and set in ``to`` those that were set."""
        pages = self._pages
        moved = [
            (page, pages[page] if mask is _FULL else pages[page] & mask)
            for page, mask in _masks(regions)
            if page in pages
        ]
        to._set_bits(moved)
        self._clear_bits(moved)

    def set_all_dirty(self) -> None:
        """Set every region's bit."""
        self.set_range(range(self.region_count))

    def clear_all(self) -> None:
        """Clear every region's bit."""
        self._pages = {}
        self._count = 0

    def union(self, other: DirtyBitmap) -> None:
        """Set all bits that are set in ``other``, which must not be larger."""
        self._set_bits(other._pages.items())

    def subtract(self, other: DirtyBitmap) -> None:
        """Clear all bits that are set in ``other``."""
        self._clear_bits(other._pages.items())

    def _set_bits(self, masks: Iterable[tuple[int, int]]) -> None:
        for page, mask in masks:
            bits = self._pages.get(page, 0)
            added = mask & ~bits if bits else mask
            if added:
                self._pages[page] = mask if mask is _FULL or not bits else bits | mask
                self._count += _count_bits(added)

    def _clear_bits(self, masks: Iterable[tuple[int, int]]) -> None:
        for page, mask in masks:
            bits = self._pages.get(page, 0)
            removed = bits if mask is _FULL else bits & mask
            if removed:
                if removed == bits:
                    del self._pages[page]
                else:
                    self._pages[page] = bits ^ removed
                self._count -= _count_bits(removed)

    def next_dirty(self, start: int, stop: int | None = None) -> int | None:
        """Return the first dirty region at or after ``start`` and before ``stop``, or None."""
        if not self._pages:
            return None

        stop = self.region_count if stop is None else stop
        first = start // PAGE_REGIONS
        for page in filter(self._pages.__contains__, range(first, -(-stop // PAGE_REGIONS))):
            skipped = start % PAGE_REGIONS if page == first else 0
            if bits := self._pages[page] >> skipped:
                region = page * PAGE_REGIONS + skipped + _lowest_bit(bits)
                return region if region < stop else None
        return None

    def next_run(self, start: int, max_regions: int | None = None) -> range:
        """Return the first adjacent dirty regions at or after ``start``, at most ``max_regions``. Empty if none."""
        first = self.next_dirty(start)
        if first is None:
            return range(0)

        # Extend the run page by page. It ends at the first clear bit, which is the lowest set bit of the inverse.
        end = first
        limit = self.region_count if max_regions is None else first + max_regions
        while end < limit:
            bits = self._pages.get(end // PAGE_REGIONS, 0)
            skipped = end % PAGE_REGIONS
            length = PAGE_REGIONS - skipped if bits is _FULL else _lowest_bit(~(bits >> skipped))
            end += length
            if skipped + length < PAGE_REGIONS:
                break
        return range(first, min(end, limit))

    def get_bits(self, first: int, end: int) -> int:
        """Return the bits of the regions from ``first``, which is bit 0, to at least ``end``."""
        page, skipped = divmod(first, PAGE_REGIONS)
        if end <= (page + 1) * PAGE_REGIONS:
            return self._pages.get(page, 0) >> skipped
        pages = range(page, -(-end // PAGE_REGIONS))
        if self._pages.keys().isdisjoint(pages):
            return 0
        return int.from_bytes(b"".join(map(self.page_bytes, pages)), "little") >> skipped

    def add_bits(self, first: int, bits: int) -> None:
        """Set the regions of ``bits``, whose bit 0 is region ``first``. It has at most ``PAGE_REGIONS`` bits."""
        page, skipped = divmod(first, PAGE_REGIONS)
        self._set_bits([(page, (bits << skipped) & _FULL), (page + 1, bits >> (PAGE_REGIONS - skipped))])

    def to_bytes(self) -> bytes:
        """Return the bitmap as a whole number of pages."""
        return b"".join(map(self.page_bytes, range(self.page_count)))

    def load(self, bits: bytes) -> None:
        """Replace the bitmap with stored ``bits``. Bits beyond the volume are ignored.

        Raises ValueError if ``bits`` is too short.
        """
        needed = self.page_count * PAGE_BYTES
        if len(bits) < needed:
            raise ValueError(f"a bitmap of {len(bits)} bytes is too short: this volume needs {needed} bytes")
        self.clear_all()
        used = (page for page in range(self.page_count) if not bits.startswith(_EMPTY_BYTES, page * PAGE_BYTES))
        self._set_bits((page, _parse_page(bits, page * PAGE_BYTES)) for page in used)
        self._clear_padding()

    def _clear_padding(self) -> None:
        self.clear_range(range(self.region_count, self.page_count * PAGE_REGIONS))

    def compress(self) -> bytes:
        """Return the bitmap for the link: with zlib, a tag for each page, and the bits of each partly dirty page."""
        stream = zlib.compressobj(1)
        end = max(self._pages, default=-1) + 1

        parts = []
        for first in range(0, end, _COMPRESS_PAGES):
            pages = map(self._pages.get, range(first, min(first + _COMPRESS_PAGES, end)))
            parts.append(stream.compress(b"".join(map(_encode_tagged_page, pages))))
        return b"".join([*parts, stream.flush()])

    @classmethod
    def decompress(cls, compressed: bytes, size_bytes: int) -> DirtyBitmap:
        """Parse the output of :meth:`compress`. Bits beyond ``size_bytes`` are ignored. Raises ValueError."""
        bitmap = cls(size_bytes)

        # Inflate no more than the volume can need: a tag and the bits for each of its pages.
        stream = zlib.decompressobj()
        limit = bitmap.page_count * (PAGE_BYTES + 1)
        try:
            data = stream.decompress(compressed, limit)
        except zlib.error as error:
            raise ValueError(str(error)) from None
        if not stream.eof and len(data) < limit:
            raise ValueError("it is truncated")

        bitmap._set_bits(_parse_tagged_pages(data, bitmap.page_count))
        bitmap._clear_padding()
        return bitmap

    def page_bytes(self, page: int) -> bytes:
        """Return one page as it is stored."""
        return encode_page(self._pages.get(page, 0))


class BitmapUnion:
    """A read-only view of the regions that are set in any of several bitmaps of the same size."""

    __slots__ = ("parts",)
    regions = staticmethod(DirtyBitmap.regions)

    def __init__(self, *parts: DirtyBitmap) -> None:
        self.parts = parts

    def __bool__(self) -> bool:
        return any(self.parts)

    def __len__(self) -> int:
        return len(self.copy())

    def __contains__(self, region: int) -> bool:
        return any(region in part for part in self.parts)

    def __iter__(self) -> Iterator[int]:
        return iter(self.copy())

    @property
    def region_count(self) -> int:
        """The number of regions of the volume."""
        return self.parts[0].region_count

    def page_bits(self, page: int) -> int:
        """Return the bits of one page."""
        bits = 0
        for part in self.parts:
            if more := part._pages.get(page):
                bits = bits | more if bits else more
        return bits

    def copy(self) -> DirtyBitmap:
        """Return the regions as one bitmap."""
        union = self.parts[0].copy()
        for part in self.parts[1:]:
            union.union(part)
        return union


def encode_page(bits: int) -> bytes:
    """Return the stored form of a page with the given ``bits``."""
    return _EMPTY_BYTES if not bits else _FULL_BYTES if bits is _FULL else bits.to_bytes(PAGE_BYTES, "little")


def _encode_tagged_page(bits: int | None) -> bytes:
    if not bits:
        return _EMPTY_TAG
    if bits is _FULL or bits == _FULL:
        return _FULL_TAG
    return _MIXED_TAG + encode_page(bits)


def _masks(regions: range) -> Iterator[tuple[int, int]]:
    """Yield each page that has some of the adjacent ``regions``, with their bits."""
    if not regions:
        return
    first, low = divmod(regions.start, PAGE_REGIONS)
    last, high = divmod(regions.stop - 1, PAGE_REGIONS)
    if first == last:
        yield first, (2 << high) - (1 << low)
        return
    yield first, _FULL >> low << low
    for page in range(first + 1, last):
        yield page, _FULL
    yield last, (2 << high) - 1


def _count_bits(bits: int) -> int:
    return PAGE_REGIONS if bits is _FULL else bits.bit_count()


def _lowest_bit(bits: int) -> int:
    return (bits & -bits).bit_length() - 1


def _parse_page(data: bytes, at: int) -> int:
    return _FULL if data.startswith(_FULL_BYTES, at) else int.from_bytes(data[at : at + PAGE_BYTES], "little")


def _parse_tagged_pages(data: bytes, page_count: int) -> Iterator[tuple[int, int]]:
    """Yield the number and the bits of each page of a decompressed bitmap that is not empty. Raises ValueError."""
    at = 0
    for page in range(page_count):
        tag = data[at : at + 1]
        at = at + 1
        if not tag:
            return  # the sender omits the empty pages at the end

        if tag == _FULL_TAG:
            yield page, _FULL
        elif tag == _MIXED_TAG and at + PAGE_BYTES <= len(data):
            yield page, _parse_page(data, at)
            at += PAGE_BYTES
        elif tag != _EMPTY_TAG:
            raise ValueError(f"page {page} is malformed")
