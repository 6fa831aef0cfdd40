"""A reader of the vault that had no format number, whose recovery points were snapshots of hidden volumes. [IO]

Each volume of a source had a *vault volume*: a file in the state directory, with a drop-in that has the key ``backup``.
A recovery point was a row of the table ``snapshot`` for each of its volumes. A region of such a snapshot is in the
first side file, from its own on, that has the region, and otherwise in the volume's file.

The functions block, and change nothing. They raise OSError, sqlite3.Error, or ValueError for a damaged record.
"""

import errno
import json
import os
import struct
import tomllib
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from storage_model.checksum import crc32c
from target.migrations.database_reading import open_read_only

REGION_BYTES = 1 << 16
METADATA_FILE = "metadata.sqlite"
_SECTOR_BYTES = 512
_REGIONS_PER_SECTOR = 4032
_PAIR = struct.Struct("<II")
_DATA_ENTRY = 1
_ZEROS_ENTRY = 2

type Record = dict[str, Any]
"""The JSON of a row of the table ``snapshot``."""


def count_regions(size_bytes: int) -> int:
    return -(-size_bytes // REGION_BYTES)


@dataclass(frozen=True)
class VaultVolume:
    """A vault volume, and its files."""

    name: str
    drop_in: Path
    file: Path

    @property
    def side_files(self) -> Path:
        return Path(f"{os.path.realpath(self.file)}.snapshots")


def list_vault_volumes(state_dir: Path) -> dict[str, VaultVolume]:
    """Return the vault volumes by name."""
    volumes = {}
    for drop_in in sorted(state_dir.glob("config.d/volume-vault.*.toml")):
        for entry in tomllib.loads(drop_in.read_text(encoding="utf-8")).get("volumes", ()):
            if "backup" in entry:
                volumes[entry["name"]] = VaultVolume(entry["name"], drop_in, state_dir / entry["file"])
    return volumes


def read_catalog(state_dir: Path) -> tuple[str, list[Record]]:
    """Return the prefix of the names of the array's side files, and the records of its points, oldest first."""
    with closing(open_read_only(state_dir / METADATA_FILE)) as database:
        (identity,) = database.execute("SELECT identity FROM array").fetchone()
        rows = database.execute("SELECT record FROM snapshot ORDER BY number, rowid").fetchall()

    records = (json.loads(text) for (text,) in rows)
    return identity[:8], [each for each in records if each["kind"] == "recovery point"]


class Place(NamedTuple):
    """The data of a region. It is shorter than a region at the end of a volume, and is then followed by zeros."""

    file: Path
    offset: int
    length: int

    def read(self) -> bytes:
        """Return the region with its zeros, or fewer bytes if the file is too short."""
        with open(self.file, "rb", buffering=0) as file:
            return os.pread(file.fileno(), self.length, self.offset) + bytes(REGION_BYTES - self.length)


class RegionDamaged(Exception):
    """A region of a snapshot is missing, or has a wrong checksum."""


class _SideFile:
    """The side file of the snapshot ``record``. The constructor raises RegionDamaged if its bitmap is damaged."""

    def __init__(self, path: Path, record: Record) -> None:
        self._path = path
        self._size_bytes: int = record["size_bytes"]
        region_count = count_regions(self._size_bytes)
        sector_count = -(-region_count // _REGIONS_PER_SECTOR)
        self._entries_at = count_regions(sector_count * _SECTOR_BYTES) * REGION_BYTES
        self._data_at = self._entries_at + count_regions(region_count * _PAIR.size) * REGION_BYTES

        seed = crc32c(struct.pack("<8sQdQ", b"PVSNAP01", record["number"], record["created_at"], self._size_bytes))
        self.bits = bytearray()
        with open(path, "rb") as file:
            for index in range(sector_count):
                sector = file.read(_SECTOR_BYTES).ljust(_SECTOR_BYTES, b"\0")
                checksum, count = _PAIR.unpack_from(sector)
                if checksum != crc32c(sector[_PAIR.size :], crc32c(_PAIR.pack(index, count), seed)):
                    raise RegionDamaged
                self.bits += sector[_PAIR.size :]

    def __contains__(self, region: int) -> bool:
        return region >> 3 < len(self.bits) and bool(self.bits[region >> 3] >> (region & 7) & 1)

    def locate(self, region: int) -> tuple[Path, int]:
        return self._path, self._data_at + region * REGION_BYTES

    def read(self, region: int) -> bytes:
        with open(self._path, "rb", buffering=0) as file:
            entry = os.pread(file.fileno(), _PAIR.size, self._entries_at + region * _PAIR.size)
            length = _measure(region, self._size_bytes)
            if entry == _PAIR.pack(_ZEROS_ENTRY, 0):
                return bytes(length)
            data = os.pread(file.fileno(), length, self.locate(region)[1])
        if entry != _PAIR.pack(_DATA_ENTRY, crc32c(data, region & 0xFFFFFFFF)):
            raise RegionDamaged
        return data


class Snapshots:
    """The snapshots ``records`` of one vault volume, oldest first. They are addressed by their numbers.

    A missing file or an I/O error counts as damage, and is added to ``errors``.
    """

    def __init__(self, volume: VaultVolume, prefix: str, records: Sequence[Record], errors: list[OSError]) -> None:
        self._file = volume.file
        self._errors = errors
        self._sizes = {each["number"]: each["size_bytes"] for each in records}
        self._side_files: dict[int, _SideFile] = {}  # oldest first
        self._allocated = 0

        try:
            self._allocated = _find_allocated(volume.file, max(self._sizes.values()))
            for record in reversed(records):  # a damaged side file makes all older snapshots unusable
                if record["state"] not in ("invalid", "removing"):
                    pattern = f"{prefix}-*.{record['number']}"
                    path = max(volume.side_files.glob(pattern), default=volume.side_files / pattern.replace("*", "0"))
                    self._side_files = {record["number"]: _SideFile(path, record), **self._side_files}
        except OSError as error:
            self._note(error, volume.file)
        except RegionDamaged:
            pass

    def _note(self, error: OSError, path: Path) -> None:
        error.filename = error.filename or str(path)
        if error.errno not in (errno.ENOENT, errno.EIO):
            raise error
        if not self._errors:
            self._errors.append(error)

    def is_readable(self, number: int) -> bool:
        return number in self._side_files

    def list_changes(self, earlier: int | None, number: int) -> list[int]:
        """Return the regions in which a snapshot may differ from an ``earlier`` one, or else from zeros."""
        used = self._allocated
        changed = 0
        for each, file in self._side_files.items():
            bits = int.from_bytes(file.bits, "little")
            used |= bits
            if earlier is not None and earlier <= each < number:
                changed |= bits

        first_added = 0 if earlier is None else self._sizes[earlier] // REGION_BYTES
        changed |= used >> first_added << first_added
        return list(_list_bits(changed & ((1 << count_regions(self._sizes[number])) - 1)))

    def _find(self, number: int, region: int) -> _SideFile | None:
        return next((file for each, file in self._side_files.items() if each >= number and region in file), None)

    def locate(self, number: int, region: int) -> Place:
        """Return the place of a region that is neither zeros nor damaged."""
        side_file = self._find(number, region)
        path, offset = side_file.locate(region) if side_file else (self._file, region * REGION_BYTES)
        return Place(path, offset, _measure(region, self._sizes[number]))

    def read(self, number: int, region: int) -> bytes:
        """Return a region of a snapshot, padded with zeros. Raises RegionDamaged."""
        side_file = self._find(number, region)
        place = self.locate(number, region)
        try:
            data = side_file.read(region)[: place.length].ljust(REGION_BYTES, b"\0") if side_file else place.read()
        except OSError as error:
            self._note(error, place.file)
            raise RegionDamaged from None
        if len(data) != REGION_BYTES:
            raise RegionDamaged
        return data


def _measure(region: int, size_bytes: int) -> int:
    return min(REGION_BYTES, size_bytes - region * REGION_BYTES)


def _list_bits(bits: int) -> Iterator[int]:
    for index, byte in enumerate(bits.to_bytes(-(-bits.bit_length() // 8), "little")):
        if byte:
            yield from (8 * index + bit for bit in range(8) if byte >> bit & 1)


def _find_allocated(path: Path, volume_bytes: int) -> int:
    """Return the bitmap of the regions of a volume that are not holes in its file, which may have been truncated."""
    with open(path, "rb", buffering=0) as file:
        size_bytes = os.fstat(file.fileno()).st_size
        bits = bytearray(count_regions(size_bytes) // 8 + 1)
        end = 0
        while end < size_bytes:
            try:
                start = os.lseek(file.fileno(), end, os.SEEK_DATA)
            except OSError as error:
                if error.errno != errno.ENXIO:  # only holes follow
                    raise
                break
            end = os.lseek(file.fileno(), start, os.SEEK_HOLE)
            for region in range(start // REGION_BYTES, count_regions(end)):
                bits[region >> 3] |= 1 << (region & 7)

    missing = (1 << count_regions(volume_bytes)) - (1 << size_bytes // REGION_BYTES) if size_bytes < volume_bytes else 0
    return int.from_bytes(bits, "little") | missing
