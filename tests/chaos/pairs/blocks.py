"""Numbered, self-describing blocks, and a model of the allowed contents of each block.

Each block has one writer, which rewrites it only after its previous write has completed or been abandoned. A block must
therefore contain its last acknowledged write, or a later write whose outcome is unknown.
"""

import struct
import zlib
from collections.abc import Iterable

from tests.chaos.pairs.volumes import BLOCK

_HEAD = struct.Struct("!8sHHQQ")
_MAGIC = b"torture!"
_CRC_BYTES = 4
_UNKNOWN_MAX = 100_000


def encode(volume: int, writer: int, lba: int, number: int) -> bytes:
    """Build a block that records its volume, writer, LBA and write number, followed by a CRC-32."""
    body = _HEAD.pack(_MAGIC, volume, writer, lba, number).ljust(BLOCK - _CRC_BYTES, bytes([(lba + number) & 0xFF]))
    return body + zlib.crc32(body).to_bytes(_CRC_BYTES)


def decode(block: bytes) -> tuple[int, int, int, int] | None:
    """Return (volume, writer, LBA, write number): all 0 for a zeroed block, or None if the block is corrupt."""
    if not any(block):
        return 0, 0, 0, 0
    body = block[:-_CRC_BYTES]
    crc = block[-_CRC_BYTES:]
    if zlib.crc32(body).to_bytes(_CRC_BYTES) != crc:
        return None
    magic, volume, writer, lba, number = _HEAD.unpack_from(body)
    return (volume, writer, lba, number) if magic == _MAGIC else None


class VolumeBlocks:
    """Model of one volume: the writer of each LBA, and the numbers of the writes that the LBA may contain."""

    def __init__(self, volume: int) -> None:
        self.volume = volume
        self.acknowledged = 0
        self._writer: dict[int, int] = {}
        self._possible: dict[int, set[int]] = {}
        self._at_split: dict[int, set[int]] | None = None
        self._splitting = False

    def begin(self, writer: int, lbas: range, number: int) -> None:
        """Record a write before it is sent. ``number`` must increase with each write of a writer."""
        for lba in lbas:
            assert self._writer.setdefault(lba, writer) == writer, "each block has one writer"
            self._possible.setdefault(lba, {0}).add(number)
            if self._at_split is not None and self._splitting:
                self._at_split.setdefault(lba, {0}).add(number)
            assert len(self._possible[lba]) <= _UNKNOWN_MAX

    def acknowledge(self, lbas: range, number: int) -> None:
        """Record that a write returned GOOD, so that earlier writes to its blocks must never reappear."""
        self.acknowledged += 1
        for lba in lbas:
            self._possible[lba] = {possible for possible in self._possible[lba] if possible >= number}

    def refuse(self, lbas: range, number: int) -> None:
        """Record that a write was rejected before any data was written."""
        for lba in lbas:
            self._possible[lba].discard(number)

    def split_for_writes(self) -> None:
        """Snapshot the allowed contents before a split with a writable S-VOL.

        A later resync may roll blocks back to this snapshot. Writes that start before :meth:`is_split` is called are
        added to it, because they may still reach both replicas.
        """
        self._splitting = True
        self._at_split = {lba: set(possible) for lba, possible in self._possible.items()}

    def is_split(self) -> None:
        """Record that the split has completed."""
        self._splitting = False

    @property
    def diverged(self) -> bool:
        return self._at_split is not None

    def discard(self, writers: Iterable[int]) -> None:
        """Allow these writers' blocks to roll back to the split, before a resync that may or may not succeed."""
        assert self._at_split is not None
        discarded = set(writers)
        for lba, possible in self._possible.items():
            if self._writer[lba] in discarded:
                possible |= self._at_split.get(lba, {0})

    def reunited(self) -> None:
        """Record that the resync has completed and the replicas no longer diverge."""
        self._at_split = None

    def wrong(self, lba: int, block: bytes) -> str:
        """Return a description of the violation, or "" if ``block`` is allowed at this LBA."""
        possible = self._possible.get(lba, {0})
        found = decode(block)
        if found is None:
            return f"block {lba} is damaged: {block[:32].hex()}…"
        volume, writer, at, number = found
        if number and (volume, writer, at) != (self.volume, self._writer.get(lba), lba):
            return f"block {lba} has write {number} of writer {writer} to block {at} of LUN {volume}"
        if number not in possible:
            expected = sorted(possible)
            more = ", …" if len(expected) > 4 else ""
            return f"block {lba} has write {number}, not {', '.join(map(str, expected[:4]))}{more}"
        return ""

    def check(self, content: bytes) -> list[str]:
        """Check every written block in the volume's contents, and return the violations."""
        blocks = range(len(content) // BLOCK)
        wrong = (self.wrong(lba, content[lba * BLOCK : (lba + 1) * BLOCK]) for lba in blocks if lba in self._possible)
        return [text for text in wrong if text]

    @property
    def written(self) -> int:
        """Number of blocks with at least one attempted write."""
        return len(self._possible)
