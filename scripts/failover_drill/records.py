"""Numbered one-block records that make a lost or torn write detectable.

Block ``n`` of a data volume holds record ``n``; record 0 is the volume's label. A record repeats a header with the
volume, the writing host and the record number, and ends with a CRC-32 of the preceding bytes.
"""

import struct
import zlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

RECORD_BYTES = 512
_HEADER = struct.Struct(">8sHHQ")
_CHECKSUM = struct.Struct(">I")
_MAGIC = b"PVRECORD"
LABEL = 0


@dataclass(frozen=True, slots=True)
class Record:
    """One record. ``volume`` is the patent's volume number (such as 70), and ``host`` is the writer's site number."""

    volume: int
    host: int
    sequence: int

    def encode(self) -> bytes:
        """Return the record as a 512-byte block."""
        header = _HEADER.pack(_MAGIC, self.volume, self.host, self.sequence)
        body_length = RECORD_BYTES - _CHECKSUM.size
        body = (header * (body_length // len(header) + 1))[:body_length]
        return body + _CHECKSUM.pack(zlib.crc32(body))

    @classmethod
    def decode(cls, block: bytes | memoryview) -> "Record | None":
        """Decode one block. Return None if it holds no record or a torn one."""
        data = bytes(block)
        if len(data) != RECORD_BYTES or data[:8] != _MAGIC:
            return None
        record = cls(*_HEADER.unpack_from(data)[1:])
        return record if data == record.encode() else None


def records_in(data: bytes | memoryview, volume: int, first_block: int) -> Iterator[Record | None]:
    """Yield the record of each block of ``data``, which starts at LBA ``first_block``; None if invalid or misplaced."""
    for start in range(0, len(data), RECORD_BYTES):
        record = Record.decode(data[start : start + RECORD_BYTES])
        expected = (volume, first_block + start // RECORD_BYTES)
        yield record if record is not None and (record.volume, record.sequence) == expected else None


class AcknowledgementLog:
    """A log of acknowledged writes: one unbuffered line per record, appended after the write's GOOD status.

    The log is a local file of the host, so it survives a SIGKILL of the application.
    """

    def __init__(self, path: Path) -> None:
        self._file = path.open("ab", buffering=0)

    def acknowledge(self, record: Record) -> None:
        self._file.write(f"{record.volume} {record.host} {record.sequence}\n".encode())

    def close(self) -> None:
        self._file.close()


def read_acknowledgements(paths: Iterable[Path]) -> dict[int, set[int]]:
    """Return the acknowledged record numbers by volume from the hosts' logs, ignoring lines truncated by a kill."""
    acknowledged: dict[int, set[int]] = {}
    for path in paths:
        for line in path.read_text().splitlines(keepends=True):
            fields = line.split()
            if line.endswith("\n") and len(fields) == 3:
                acknowledged.setdefault(int(fields[0]), set()).add(int(fields[2]))
    return acknowledged
