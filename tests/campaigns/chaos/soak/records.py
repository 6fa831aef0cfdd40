"""The numbered records that a host writes, and the checks of a disk that holds them.

A host writes one record at a time into a ring of slots, so each point in time is described by one number. The guests
import this module too, so it uses only the standard library.
"""

import os
import struct
from dataclasses import dataclass
from pathlib import Path

BLOCK_BYTES = 4096
SLOT_BYTES = 64 << 10
SLOTS = 1024
RING_BYTES = SLOTS * SLOT_BYTES
_STRIDE = 389
"""Distance between the slots of consecutive records. It is coprime to SLOTS, so each slot has its turn."""
_BLOCKS = (1, 1, 1, 2, 1, 4, 1, 16)
"""The lengths of the records, by slot."""
_STAMP = struct.Struct(">IIQ")
"""Host, block of the record, and record number. A block repeats its stamp."""


@dataclass(frozen=True)
class Ring:
    """The part of a volume that belongs to host number ``host``. Records count from 1; all others are zeros."""

    host: int

    def locate(self, number: int) -> tuple[int, int]:
        """Return the offset and the length of a record, in bytes."""
        slot = number * _STRIDE % SLOTS
        return (self.host - 1) * RING_BYTES + slot * SLOT_BYTES, _BLOCKS[slot % len(_BLOCKS)] * BLOCK_BYTES

    def encode(self, number: int) -> bytes:
        _, length = self.locate(number)
        if number < 1:
            return bytes(length)
        stamps = (_STAMP.pack(self.host, block, number) for block in range(length // BLOCK_BYTES))
        return b"".join(stamp * (BLOCK_BYTES // _STAMP.size) for stamp in stamps)

    def find_lost(self, replica: Path, acknowledged: int) -> list[int]:
        """Return the records up to ``acknowledged`` whose slot has older data. The host may be writing meanwhile."""
        with replica.open("rb", buffering=0) as file:
            recent = range(max(1, acknowledged - SLOTS + 1), acknowledged + 1)
            return [number for number in recent if not self._has_reached(file.fileno(), number)]

    def find_instant(self, image: Path) -> int | None:
        """Return the last record of an image, or None if the image is not of one point in time.

        The last record may be incomplete, because its write may have been in flight.
        """
        with image.open("rb", buffering=0) as file:
            found = [os.pread(file.fileno(), *reversed(self.locate(number))) for number in range(SLOTS)]
        last = max(_STAMP.unpack_from(data, offset)[2] for data in found for offset in range(0, len(data), BLOCK_BYTES))
        if any(found[number % SLOTS] != self.encode(number) for number in range(last - SLOTS + 1, last)):
            return None
        versions = found[last % SLOTS], self.encode(last), self.encode(last - SLOTS)
        return last if all(block in valid for block, *valid in zip(*map(_split, versions), strict=True)) else None

    def _has_reached(self, descriptor: int, number: int) -> bool:
        offset, length = self.locate(number)
        stamps = map(_STAMP.unpack_from, _split(os.pread(descriptor, length, offset)))
        return all(host == self.host and found >= number for host, _, found in stamps)


def _split(data: bytes) -> list[bytes]:
    return [data[offset : offset + BLOCK_BYTES] for offset in range(0, len(data), BLOCK_BYTES)]
